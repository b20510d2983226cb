//! What calls need to form a queue: many signals, and shared records.

use callring_proto::app::Method::{Cancel, Invite};
use callring_testkit::CALLEE;
use serde_json::{Value, json};

use super::answered;
use super::fixture::AppFixture;

/// Sends a signal, and returns whether it became an event.
fn signal(app: &mut AppFixture, id: u32) -> bool {
    let signal = json!({"app": "menu", "signal_id": id.to_string(), "body": id});
    app.shard.signal(&signal.to_string());
    let is_delivered = !app.event().is_null();
    if is_delivered {
        app.expect_event(&format!("signal body={id}"));
    }
    is_delivered
}

#[test]
fn call_accepts_fifty_signals_a_second_and_each_once() {
    let mut app = answered();
    for id in 0..1_500 {
        assert!(signal(&mut app, id), "{id}");
        assert!(!signal(&mut app, id.saturating_sub(999)), "{id}");
        app.pass_ms(20);
    }
}

#[test]
fn signal_is_rejected_rather_than_a_recent_id_forgotten() {
    let mut app = answered();
    assert_eq!((0..1_100).filter(|id| signal(&mut app, *id)).count(), 1_032);
    app.pass(10);
    assert!(!signal(&mut app, 0) && signal(&mut app, 1_099));
    app.pass(60);
    assert!(signal(&mut app, 1));
}

#[test]
fn shared_record_is_written_only_at_the_version_that_was_read() {
    let mut app = answered();
    let write = |value: Value, version: &Value| json!([{"shared": {"name": "line", "value": value, "if_version": version}}]);
    app.shard.signal("1");
    app.on("signal", write(json!(["a"]), &Value::Null));
    let first = app.event()["version"].clone();
    app.on(
        r#"shared written=true value=["a"]"#,
        write(json!(1), &Value::Null),
    );
    app.on(
        r#"shared written=false value=["a"]"#,
        write(json!(2), &first),
    );
    app.on("shared written=true value=2", write(Value::Null, &first));
    app.expect_event("shared written=false value=2");
    app.bye();
    let remove = json!([{"shared": {"name": "line", "value": null}}, {"shared": {"name": "line"}}]);
    app.on("left", remove);
    app.expect_event("shared written=true version=null");
    app.expect_event("shared written=false value=null");
    assert_eq!(app.event()["event"], "over");
}

#[test]
fn too_many_shared_commands_are_refused() {
    let mut app = answered();
    app.shard.signal("1");
    app.on("signal", json!(vec![json!({"shared": {"name": "a"}}); 17]));
    app.pass(1);
    assert!(
        app.event()["refused"]
            .to_string()
            .contains("do[16]: shared")
    );
}

#[test]
fn cancelled_legs_do_not_keep_a_ring_group_from_dialling() {
    let mut app = answered();
    for round in 0..100 {
        let dial = json!([{"dial": {"to": format!("sip:a@{CALLEE}"), "as": "agent"}}]);
        assert!(app.command(dial).contains("INVITE to callee"), "{round}");
        let invite = app.shard.last_request(CALLEE, &Invite);
        app.shard.respond(CALLEE, &invite, 100, "");

        app.command(json!([{"hangup": {}, "leg": "agent"}]));
        app.shard.reply(CALLEE, &Cancel, 200, "");
        app.shard.respond(CALLEE, &invite, 487, "");
        app.expect_event("left leg=agent");
    }
}
