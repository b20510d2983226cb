//! A webhook application receives every event of a call once and in order, and its outages and
//! errors affect callers as little as possible. The tests run one shard without sockets.

mod audio_model;
mod audio_model_sequences;
mod call_queues;
mod cdr;
mod clients;
mod conferences;
mod conversations;
mod dial_options;
mod dial_plan;
mod dialler;
mod dialling_from_rooms;
mod digits;
mod encryption;
mod failed_handlers;
pub(crate) mod fixture;
mod inactivity;
mod legs;
mod listeners;
mod loading;
mod media;
mod missing_bots;
mod prompts;
mod queues;
mod randomized;
mod recordings;
mod rooms;
mod schema;
mod speech;
mod spooled_recordings;
mod streams;
mod twiml;
mod twiml_call;
mod twiml_callbacks;
mod twiml_cluster;
mod twiml_queues;
mod twiml_rights;
mod twiml_sequences;
mod twiml_verbs;
mod validator;
mod voice_agents;

use callring_apps::remote::Settings;
use callring_apps::remote::task_payloads::{CallToCallSignal, DeliveryOutcome, SEND_SIGNAL};
use callring_proto::app::Method;
use callring_testkit::{ANSWER, CALLEE, OFFER};
use fixture::{AppFixture, settings};
use serde_json::{Value, json};

fn collect_one() -> Value {
    json!([{"collect": {"max": 1}}])
}

fn answered() -> AppFixture {
    AppFixture::up(settings(false), json!([{"answer": {}}]))
}

fn with_fallback(media: bool, commands: &Value) -> Settings {
    Settings {
        fallback: Some(commands.to_string()),
        hold: Some("hold".into()),
        ..settings(media)
    }
}

#[test]
fn state_and_version_are_returned_verbatim() {
    let fields = "X-A: 1\r\nx-a: 2\r\nP-Asserted-Identity: <sip:boss@x>\r\n";
    let mut app = AppFixture::invited(settings(false), fields, OFFER);
    let first = app.event();
    assert_eq!(first["headers"], json!({"x-a": "1, 2"}));
    assert_eq!(first["from"], "sip:a@192.0.2.9");
    let state = r#"{"z":123456789012345678901234567890,"a":1}"#;
    app.app_responds(&format!(
        r#"{{"state":{state},"version":"7","do":[{{"answer":{{}}}}]}}"#
    ));
    app.shard.caller("ACK", 1, "", "");
    app.press("5");
    assert_ne!(app.event()["id"], first["id"]);
    app.expect_event("request n=2 method=INFO body=5 state_version=7");
    app.pass(3);
    app.bye();
    let payload = &app.shard.tasks.last().unwrap().task.payload;
    assert!(String::from_utf8_lossy(payload).contains(state));
    app.expect_event("left n=3 leg=caller cause=bye legs={}");
    let leg = &app.over()["legs"][0];
    let time = |name: &str| leg[name].as_u64().unwrap();
    assert!((3_000..3_200).contains(&(time("ended_ms") - time("answered_ms"))));
}

#[test]
fn digits_queued_during_an_outage_are_delivered_after_hangup() {
    let mut app = AppFixture::up(settings(false), collect_one());
    let digits = "01234567890123456789012345678901";
    assert_eq!(app.press(digits), "200 INFO to caller");
    assert_eq!(app.press("9"), "500 INFO to caller");
    assert_eq!(app.bye(), "200 BYE to caller");
    let id = app.event()["id"].clone();
    app.complete_delivery(DeliveryOutcome::Later(100_000));
    app.pass(100);
    assert_eq!(app.event()["id"], id);
    for (n, digit) in (2..).zip(digits.chars()) {
        app.on(&format!("digits n={n} digits={digit}"), collect_one());
    }
    app.expect_event("left");
    app.over();
}

#[test]
fn collect_ends_at_max_terminator_or_timeout() {
    let three = || json!([{"collect": {"max": 3, "first_s": 4, "next_s": 2}}]);
    let mut app = AppFixture::up(settings(false), three());
    app.press("12345#6");
    app.on("digits digits=123 why=full", three());
    app.on("digits digits=45 why=end", three());
    app.pass(2);
    app.on("digits digits=6 why=time", three());
    app.pass(3);
    assert_eq!(app.event(), Value::Null);
    app.pass(1);
    app.on("digits digits= why=time", three());
    app.press("7");
    app.bye();
    app.expect_event("left digits=7");
    app.over();
}

#[test]
fn invalid_response_has_no_effect_and_the_retry_gives_the_reason() {
    let mut app = AppFixture::called(settings(false));
    for (state, command, reason) in [
        (1.into(), json!({"sing": {}}), "do[1]: sing: unknown name"),
        (1.into(), json!({"hangup": {"leg": "x"}}), "never had a leg"),
        (json!("x".repeat(16_384)), json!({"ring": {}}), "16 KiB"),
    ] {
        let answer = json!({"state": state, "do": [{"answer": {}}, command]});
        assert_eq!(app.app_responds(&answer.to_string()), "");
        app.pass(1);
        let again = app.event();
        assert_eq!([&again["n"], &again["state"]], [&json!(1), &json!({})]);
        assert!(
            again["refused"].as_str().unwrap().contains(reason),
            "{again}"
        );
    }
    assert_eq!(app.app_responds("<html>"), "503 INVITE to caller");
    app.expect_event("left n=2 cause=rejected");
    app.complete_delivery(DeliveryOutcome::Bug("404".into()));
    app.pass(1);
    assert_eq!(app.over()["legs"][0]["status"], 503);
}

#[test]
fn caller_gets_180_then_503_if_the_application_is_unresponsive() {
    let mut app = AppFixture::called(settings(false));
    assert!(app.pass(1).ends_with("180 INVITE to caller"));
    assert_eq!(app.pass(18), "");
    assert!(app.pass(1).starts_with("503 INVITE"));
    assert!(app.shard.last_sent().header_named("Retry-After").is_some());
    let late = json!([{"dial": {"to": format!("sip:{CALLEE}")}}]);
    assert_eq!(app.on("incoming fallback=true", late), "");
    app.expect_event("left");
    assert_eq!(app.over()["fallbacks"], 1);
}

#[test]
fn fallback_dial_bridges_the_caller_and_keeps_the_bridge() {
    let commands = json!([{"dial": {"to": format!("sip:{CALLEE}")}}]);
    let mut app = AppFixture::called(with_fallback(false, &commands));
    assert!(app.pass(20).contains("INVITE to callee"));
    let sent = app.ua_responds(CALLEE, &Method::Invite, 200, ANSWER);
    assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
    app.shard.caller("ACK", 1, "", "");
    assert_eq!(app.pass(100), "");
    assert!(app.bye().contains("BYE to callee"));
    app.pass(605);
    app.shard.is_empty();
}

#[test]
fn overload_rejection_leaves_no_state() {
    let mut app = AppFixture::called(settings(false));
    let sent = app.complete_delivery(DeliveryOutcome::Overloaded);
    assert_eq!(sent, "503 INVITE to caller");
    assert_eq!(app.event(), Value::Null);
    app.shard.is_empty();
}

#[test]
fn signal_is_delivered_once_and_only_within_its_application() {
    let mut bench = answered();
    for (app, id) in [("menu", "a"), ("menu", "a"), ("other", "b"), ("menu", "c")] {
        let signal = json!({"app": app, "signal_id": id, "body": {"hangup": {}}});
        assert_eq!(bench.shard.signal(&signal.to_string()), "");
    }
    bench.expect_event("signal signal_id=a");
    let tell = json!([{"tell": {"call": bench.event()["call"], "body": 7}}]);
    bench.on("signal signal_id=c", tell);
    let lost = bench.take(SEND_SIGNAL).unwrap();
    bench.pass(17);
    let again = bench.take(SEND_SIGNAL).unwrap();
    for run in [lost, again] {
        let payload: CallToCallSignal = postcard::from_bytes(&run.task.payload).unwrap();
        bench.shard.signal(&payload.body);
        bench.finish(&run, &());
    }
    bench.on("signal body=7", json!([{"timer": {"never": 500}}]));
    assert_eq!(bench.shard.signal(r#"{"hangup":{}}"#), "BYE to caller");
    bench.expect_event("left cause=hangup");
    bench.over();
}

#[test]
fn stopped_timer_does_not_fire_and_none_outlives_legless_s() {
    let timers = json!([{"answer": {}}, {"timer": {"b": 1, "a": 2, "far": 9_000}}]);
    let mut app = AppFixture::up(settings(false), timers);
    app.pass(3);
    app.on("timer name=b", json!([{"timer": {"a": null}}]));
    app.bye();
    app.expect_event("left");
    app.pass(598);
    assert_eq!(app.event(), Value::Null);
    app.pass(2);
    app.over();
}
