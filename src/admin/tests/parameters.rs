//! Tests which fields of a POST are ignored, and which are rejected.

use axum::body::to_bytes;
use callring_testkit::text::assert_contains;
use tower::ServiceExt as _;

use super::super::service::fake::key;
use super::*;

async fn post(route: &str, body: &str) -> (u16, String) {
    let headers = [("host", "localhost"), ("x-callring", "1")];
    let response = app(Access::default()).oneshot(request("POST", route, &headers, body));
    let (head, body) = response.await.unwrap().into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    (head.status.as_u16(), String::from_utf8_lossy(&body).into())
}

/// Reads the paths from the source, so that a new route is covered too.
fn post_paths() -> Vec<&'static str> {
    let sources = [
        include_str!("../server.rs"),
        include_str!("../queues/routes.rs"),
        include_str!("../../capture/admin.rs"),
        include_str!("../../media/src/admin.rs"),
        include_str!("../../registrar/admin.rs"),
        include_str!("../../trace/admin.rs"),
    ];
    let routes = sources
        .iter()
        .flat_map(|text| text.split(".route(\"").skip(1));
    let posts = routes.filter(|rest| {
        rest.lines()
            .next()
            .is_some_and(|line| line.contains("post("))
    });
    let paths = Vec::from_iter(posts.filter_map(|rest| rest.split('"').next()));
    assert!(paths.len() >= 19, "{paths:?}");
    paths
}

fn valid_query(path: &str) -> &'static str {
    match path {
        "/v1/members/forget" | "/v1/peers/register" => "name=x",
        "/v1/peers/drain" | "/v1/peers/undrain" => "address=192.0.2.1",
        "/v1/media/drain" | "/v1/media/undrain" => "engine=192.0.2.1:2223",
        "/v1/revoke" => "line=x",
        "/v1/sources/ban" | "/v1/sources/unban" => "source=192.0.2.1&seconds=1",
        "/v1/conferences/control" => "name=x&action=end",
        "/v1/queues/agents" => "name=x&agent=sip:a@192.0.2.1&state=paused",
        "/v1/queues/remove" => "name=x",
        "/v1/unregister" => "user=a@example.com&contact=sip:a@192.0.2.1",
        "/v1/trace/follow" => "from=a",
        _ => "",
    }
}

#[tokio::test(start_paused = true)]
async fn extra_fields_change_no_response() {
    for path in post_paths() {
        let route = path.replace("{key}", &key(1).to_string());
        let route = format!("{route}?{}", valid_query(path));
        let plain = post(&route, "[1]").await;
        assert!(!plain.1.contains("parameter"), "{route}: {plain:?}");

        let extended = format!("{route}&reason=a&note=b&ts=1&tag=c&tag=d");
        assert_eq!(post(&extended, "[1]").await, plain, "{route}");

        if path != "/v1/capture" && !path.ends_with("/signal") {
            for body in [r#"{"reason":"a","note":{},"time":1}"#, "by=ann", "\0"] {
                assert_eq!(post(&route, body).await, plain, "{route} {body}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn body_may_repeat_the_query() {
    assert_eq!(
        post("/v1/leave?hang_up=true", r#"{"hang_up":true}"#)
            .await
            .0,
        200
    );
}

#[tokio::test(start_paused = true)]
async fn mistyped_or_misplaced_parameter_is_rejected() {
    for (route, body, error) in [
        ("leave?hangup=true", "", "mean hang_up"),
        ("leave?hnag-up=true", "", "mean hang_up"),
        ("leave", r#"{"hangUp":true}"#, "mean hang_up"),
        ("leave", r#"{"hang_up":true}"#, "the body has"),
        ("leave?hang_up=false", "hang_up=true", "the body has"),
        ("leave?hang_up=true&hang_up=false", "", "two values"),
        ("members/forget", r#"{"name":"c"}"#, "the body has"),
        ("peers/drain?address=::1&move_calls=true", "", "mean move"),
        ("unregister?user=a@b", r#"{"contact":"c"}"#, "the body has"),
        ("unregister?user=a@b&uri=c", "", "parameter uri"),
        ("trace/follow?to=a&form=b", "", "mean from"),
        ("drain?address=192.0.2.1", "", "/v1/peers"),
        ("undrain", r#"{"engine":"a"}"#, "/v1/media"),
        ("reload?all=true", "", "/v1/members/reload"),
    ] {
        let (status, text) = post(&format!("/v1/{route}"), body).await;
        assert_eq!(status, 400, "{route} {body}");
        assert_contains(&text, error);
    }
}
