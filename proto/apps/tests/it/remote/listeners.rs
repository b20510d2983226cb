//! Listeners and bots continue while the source of their leg changes.

use callring_apps::media_commands::{MediaEvent, StreamPhase};
use callring_apps::remote::check_commands;
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use super::legs::dial_for_caller;

const BOT: &str = "wss://bot.example.com/";

fn listen(name: &str) -> Value {
    json!({"stream": {"name": name, "listen": "both"}})
}

fn room(name: &str, bot: &Value) -> Value {
    json!({"conference": {"name": name, "bot": bot}})
}

/// Responds to all queued events, and returns each with its `why` and `name`.
fn events(app: &mut AppFixture) -> Vec<String> {
    let next = || {
        let event = Some(app.event()).filter(|event| !event.is_null())?;
        app.app_responds("{}");
        let words = ["event", "why", "name"].map(|field| event[field].as_str());
        Some(Vec::from_iter(words.into_iter().flatten()).join(" "))
    };
    std::iter::from_fn(next).collect()
}

fn ends(app: &mut AppFixture) -> Vec<String> {
    let mut all = events(app);
    all.retain(|event| event.starts_with("streamed"));
    all
}

fn with_bot() -> AppFixture {
    let stream = json!({"stream": {"url": BOT, "parameters": {"customer": "17"}}});
    AppFixture::up(settings(true), json!([stream]))
}

#[test]
fn listener_outlasts_each_source_and_an_engine() {
    let mut app = AppFixture::up(settings(true), json!([listen("a"), {"stream": {}}]));
    app.command(json!([{"conference": {"name": "r"}}]));
    assert_eq!(ends(&mut app), ["streamed stopped"]);

    app.command(json!([dial_for_caller(&[CALLEE])]));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    events(&mut app);
    app.command(json!([{"hold": {}}, {"stop": {"what": "stream"}}]));
    app.engines.live = 2;
    app.media_event(&MediaEvent::Lost {});
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    assert_eq!(ends(&mut app), [""; 0]);
    assert_eq!((app.host.opened, app.host.streams.len()), (2, 1));

    app.bye();
    assert_eq!(ends(&mut app), ["streamed left a"]);
    assert!(app.host.streams.is_empty());
}

#[test]
fn listeners_start_and_end_without_the_room_and_each_other() {
    let mut app = AppFixture::up(settings(true), json!([{"conference": {"name": "r"}}]));
    events(&mut app);
    app.command(Value::from_iter(["a", "b", "c", "d", "e", "a"].map(listen)));
    assert_eq!(
        events(&mut app),
        ["streamed failed e", "streamed stopped a"]
    );

    app.command(json!([{"stop": {"what": "stream", "name": "c"}}]));
    let first = *app.host.streams.keys().next().unwrap();
    app.set_phase(first.try_into().unwrap(), StreamPhase::Closed);
    assert_eq!(
        events(&mut app),
        ["streamed stopped c", "streamed closed b"]
    );
    assert_eq!((app.host.streams.len(), app.rooms().open().count()), (2, 1));
}

#[test]
fn bot_keeps_its_stream_into_rooms_and_back() {
    let (mut app, bot) = (with_bot(), json!({"url": BOT}));
    app.command(json!([room("r", &bot)]));
    assert_eq!(
        events(&mut app),
        ["conference_joined", "conference_started"]
    );

    for command in [room("r", &bot), room("s", &bot), json!({ "stream": bot })] {
        app.command(json!([command]));
        assert_eq!(ends(&mut app), [""; 0]);
    }
    assert_eq!((app.host.opened, app.host.streams.len()), (1, 1));
    assert_eq!(app.rooms().open().count(), 0);
}

#[test]
fn other_bot_gets_a_new_stream() {
    for bot in [
        json!({}),
        json!({"url": BOT, "parameters": {"customer": "18"}}),
    ] {
        let mut app = with_bot();
        app.command(json!([room("r", &bot)]));
        assert_eq!(ends(&mut app), ["streamed stopped"]);
        assert!(app.host.streams.is_empty());
    }
}

#[test]
fn leg_stays_in_its_room_when_its_bot_closes() {
    let mut app = with_bot();
    app.command(json!([room("r", &json!({"url": BOT}))]));
    events(&mut app);
    app.stream_enters(StreamPhase::Closed);
    assert_eq!(events(&mut app), ["streamed closed"]);
    assert_eq!(app.rooms().open().count(), 1);
}

#[test]
fn another_leg_removes_the_bot() {
    for bot in [json!({"url": BOT}), json!({})] {
        let mut app = with_bot();
        let dial = json!({"dial": {"to": format!("sip:{CALLEE}")}});
        app.command(json!([room("r", &bot), dial]));
        events(&mut app);
        app.ua_responds(CALLEE, &Invite, 200, ANSWER);
        app.on("answered", json!([room("r", &Value::Null)]));
        app.expect_event("streamed leg=caller why=stopped");
    }
}

#[test]
fn only_a_listener_has_a_name() {
    let error = check_commands(r#"[{"stream": {"name": "a"}}]"#).unwrap_err();
    assert_eq!(error, "do[0]: stream: name requires listen");
}
