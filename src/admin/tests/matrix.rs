//! Tests every route against every reason for rejection.

use axum::http::header::WWW_AUTHENTICATE;
use callring_testkit::text::{CapturedLog, assert_ends_with};
use tower::ServiceExt as _;

use super::super::service::fake::key;
use super::*;

const OPEN: [&str; 2] = ["/healthz", "/readyz"];
const READS: [&str; 9] = [
    "/v1/watch",
    "/metrics",
    "/v1/status",
    "/v1/members",
    "/v1/drain",
    "/v1/safe-to-stop",
    "/v1/ring",
    "/v1/calls",
    "/v1/calls/KEY",
];
const CHANGES: [&str; 5] = [
    "/v1/drain",
    "/v1/undrain",
    "/v1/leave",
    "/v1/calls/KEY/hangup",
    "/v1/calls/KEY/signal",
];

/// A header, an invalid value for it, and the expected status.
type Fault = (&'static str, &'static str, u16);

const FAULTS: [Fault; 9] = [
    ("host", "evil.example", 403),
    ("host", "", 403),
    ("host", "10.0.0.1.evil.example", 403),
    ("origin", "https://evil.example", 403),
    ("origin", "null", 403),
    ("origin", "https://10.0.0.1:1", 403),
    ("sec-fetch-site", "cross-site", 403),
    ("authorization", "", 401),
    ("authorization", "Bearer all-0123456789abcdee", 401),
];

fn path(route: &str) -> String {
    route.replace("KEY", &key(1).to_string())
}

async fn status(method: &str, route: &str, faults: &[(&str, &str)], body: &str) -> u16 {
    let bearer = format!("Bearer {ALL}");
    let mut headers = vec![
        ("host", "10.0.0.1:8060"),
        ("authorization", bearer.as_str()),
        ("content-type", "application/json"),
    ];
    for (name, value) in faults {
        headers.retain(|(present, _)| present != name);
        if !value.is_empty() {
            headers.push((name, value));
        }
    }
    let app = app(Access::new("sip-1", tokens()));
    let response = app.oneshot(request(method, &path(route), &headers, body));
    let response = response.await.unwrap();
    let challenged = response.headers().contains_key(WWW_AUTHENTICATE);
    assert_eq!(challenged, response.status() == 401, "{route}");
    response.status().as_u16()
}

/// Sends each route once without a fault, and once with each fault alone.
#[tokio::test(start_paused = true)]
async fn every_route_is_guarded() {
    let open = OPEN.map(|route| ("GET", route));
    let reads = READS.map(|route| ("GET", route));
    let changes = CHANGES.map(|route| ("POST", route));
    for (method, route) in open.into_iter().chain(reads).chain(changes) {
        let at = format!("{method} {route}");
        assert_eq!(status(method, route, &[], "[1]").await, 200, "{at}");
        for (name, value, refused) in FAULTS {
            let needs_none = name == "authorization" && OPEN.contains(&route);
            let expected = if needs_none { 200 } else { refused };
            let found = status(method, route, &[(name, value)], "[1]").await;
            assert_eq!(found, expected, "{at} with {name}: {value}");
        }
        let own_page = [
            ("origin", "https://10.0.0.1:8060"),
            ("sec-fetch-site", "same-origin"),
        ];
        assert_eq!(status(method, route, &own_page, "[1]").await, 200, "{at}");
    }
}

/// A GET, an HTML form and a read-only token cannot change anything.
#[tokio::test(start_paused = true)]
async fn mutations_need_post_marker_and_write_token() {
    let read = format!("Bearer {READ}");
    let read = [("authorization", read.as_str())];
    for route in CHANGES {
        let got = if route == "/v1/drain" { 200 } else { 405 };
        assert_eq!(status("GET", route, &[], "").await, got, "{route}");
        assert_eq!(status("PUT", route, &[], "").await, 405, "{route}");
        assert_eq!(status("POST", route, &read, "").await, 403, "{route}");
        for kind in ["", "text/plain", "application/x-www-form-urlencoded"] {
            let found = status("POST", route, &[("content-type", kind)], "").await;
            assert_eq!(found, 403, "{route} {kind}");
        }
        let marked = [("content-type", ""), ("x-callring", "1")];
        assert_eq!(status("POST", route, &marked, "1").await, 200, "{route}");
    }
    for route in READS {
        assert_eq!(status("GET", route, &read, "").await, 200, "{route}");
        let posted = if route == "/v1/drain" { 200 } else { 405 };
        assert_eq!(status("POST", route, &[], "").await, posted, "{route}");
    }
    let large = format!("\"{}\"", "x".repeat(17_000));
    assert_eq!(
        status("POST", "/v1/calls/KEY/signal", &[], &large).await,
        413
    );
}

/// Each mutation logs the user, address, path and outcome. No log line contains a token.
#[tokio::test(start_paused = true)]
async fn changes_are_logged() {
    let log = CapturedLog::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(move || writer.clone());
    // With only one subscriber, `tracing` permanently disables a call site that another test
    // reaches first.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _logging = tracing::subscriber::set_default(subscriber.finish());
    for route in CHANGES {
        status("POST", route, &[], "[1]").await;
    }
    let unknown = format!("/v1/calls/{}/hangup", key(2));
    status("POST", &unknown, &[], "").await;
    let unknown = [("authorization", "Bearer nobodys-0123456789")];
    status("POST", "/v1/leave", &unknown, "").await;
    status("GET", "/v1/status", &[], "").await;
    let lines = log.lines();
    let text = lines.join("\n");
    assert_eq!(lines.len(), 7, "{text}");
    for (line, route) in lines.iter().zip(CHANGES) {
        let path = path(route);
        let expected =
            format!("remote=192.0.2.1:4711 by=\"ann\" path={path} status=200 outcome=done");
        assert!(line.ends_with(&expected), "{line}");
    }
    assert_ends_with(&lines[5], "status=409 outcome=no such call");
    assert!(
        lines[6].contains("refused") && lines[6].contains("401"),
        "{text}"
    );
    assert!(!text.contains("0123456789"), "{text}");
}
