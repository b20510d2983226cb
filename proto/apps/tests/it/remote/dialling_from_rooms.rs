//! A leg that is dialled into a room waits there while it rings.

use callring_apps::conference::{RecordingPhase, Ringing};
use callring_apps::media_commands::{LineId, MediaEvent};
use callring_apps::remote::check_commands;
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};

/// The ID of the dialled leg's seat while it rings.
const RINGING_SEAT: LineId = 3;

fn dial(early_media: bool) -> Value {
    json!({"dial": {"to": format!("sip:{CALLEE}"), "as": "desk", "early_media": early_media}})
}

/// Starts a call whose caller is in the room and dials a leg into it.
fn dialling(mut options: Value, early_media: bool) -> AppFixture {
    options["name"] = "r".into();
    let mut app = AppFixture::up(settings(true), json!([{ "conference": options }]));
    let enter = json!({"conference": {"name": "r"}, "leg": "desk"});
    app.on("conference_joined", json!([dial(early_media), enter]));
    app
}

/// Returns what each seat has said of its ringing.
fn seats(app: &mut AppFixture) -> Vec<Option<Ringing>> {
    app.steps();
    let room = app.rooms().room_of(1).unwrap();
    let seats = room.seats.values();
    seats.map(|seat| seat.participant.ringing).collect()
}

#[test]
fn room_gets_ringback_and_early_media_only_on_request() {
    for (is_requested, expected) in [
        (
            true,
            [Ringing::Silent, Ringing::Ringback, Ringing::EarlyMedia],
        ),
        (false, [Ringing::Silent; 3]),
    ] {
        let mut app = dialling(json!({}), is_requested);
        assert_eq!(seats(&mut app), [None, Some(expected[0])]);
        app.ua_responds(CALLEE, &Invite, 180, "");
        assert_eq!(seats(&mut app), [None, Some(expected[1])]);
        app.ua_responds(CALLEE, &Invite, 183, ANSWER);
        assert_eq!(seats(&mut app), [None, Some(expected[2])]);

        app.ua_responds(CALLEE, &Invite, 200, ANSWER);
        assert_eq!(seats(&mut app), [None, None]);
        for event in ["ringing", "answered", "conference_joined participants=2"] {
            app.expect_event(event);
        }
    }
}

#[test]
fn end_of_the_room_cancels_a_ringing_leg() {
    for cause in ["end_on_exit", "last exit", "API"] {
        let mut app = dialling(json!({"end_on_exit": cause == "end_on_exit"}), false);
        app.ua_responds(CALLEE, &Invite, 180, "");
        app.expect_event("ringing");
        let mut sent = match cause {
            "API" => app.end_room("r"),
            _ => app.bye(),
        };

        sent += &app.signal_change(RINGING_SEAT, RINGING_SEAT.into());
        assert!(sent.contains("CANCEL to callee"), "{cause}: {sent}");
        while app.event()["leg"] != "desk" {
            app.app_responds("{}");
        }
        app.expect_event("conference_left why=ended");
        app.expect_event("left cause=hangup");
    }
}

#[test]
fn early_media_needs_a_leg_or_a_room() {
    let enter = |leg| json!({"conference": {"name": "r"}, "leg": leg});
    for commands in [json!([dial(true)]), json!([dial(true), enter("caller")])] {
        let error = check_commands(&commands.to_string()).unwrap_err();
        assert!(
            error.starts_with("do[0]: dial: early_media requires"),
            "{error}"
        );
    }
}

#[test]
fn room_gets_only_the_digits_that_are_passed_and_not_secret() {
    for (passes, is_secret, expected) in [
        (true, false, "Stream(1)5"),
        (true, true, ""),
        (false, false, ""),
    ] {
        let enter = json!({"conference": {"name": "r", "pass_digits": passes}});
        let commands = json!([enter, {"collect": {"secret": is_secret}}]);
        let mut app = AppFixture::up(settings(true), commands);
        app.steps();
        app.media_event(&MediaEvent::Key(1, '5', 1));
        assert_eq!(app.steps(), expected);
        app.press("5");
        assert_eq!(app.steps(), expected);
    }
}

#[test]
fn dialled_leg_removes_the_bot_only_when_it_enters() {
    let with_bot = json!([{"conference": {"name": "r", "bot": {}}}]);
    let mut app = AppFixture::up(settings(true), with_bot);
    let enter = json!({"conference": {"name": "r", "bot": null}, "leg": "desk"});
    app.on("conference_joined", json!([dial(false), enter]));
    assert!(app.rooms().room_of(1).unwrap().has_bot(1));

    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert!(!app.rooms().room_of(1).unwrap().has_bot(1));
}

fn recording_phase(app: &mut AppFixture) -> RecordingPhase {
    app.rooms().room_of(1).unwrap().state.recording_phase()
}

#[test]
fn changes_of_a_recording_keep_their_order_across_legs() {
    let record = |leg, is_on| json!({"conference": {"name": "r", "record": is_on}, "leg": leg});
    let pause = json!({"pause_recording": {}, "leg": "caller"});

    let mut app = dialling(json!({}), false);
    app.command(json!([record("desk", true), pause]));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert_eq!(recording_phase(&mut app), RecordingPhase::Paused);

    app.on(
        "answered",
        json!([record("desk", true), record("caller", false)]),
    );
    assert_eq!(recording_phase(&mut app), RecordingPhase::Stopped);

    let leave = json!({"stop": {}, "leg": "caller"});
    let commands = [leave, record("desk", false), record("caller", true)];
    app.on("conference_joined", json!(commands));
    assert_eq!(recording_phase(&mut app), RecordingPhase::Running);
}
