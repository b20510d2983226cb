//! A leg in a room gets the steps and events that its options and the room's host require.

use callring_apps::conference::{
    Exit, JoinError, Participant, ROOM_FULL, RecordingPhase, Room, RoomState, Rooms, Seat,
};
use callring_apps::media_commands::{DELIVER_RECORDING, RecordingDelivery, StreamPhase};
use callring_proto::base::ids::CallId;
use serde_json::{Value, json};

use super::fixture::{AppFixture, ROOM_ID, settings};

fn enter(mut options: Value) -> Value {
    options["name"] = "r".into();
    json!([{"conference": options}])
}

fn in_room(options: Value) -> AppFixture {
    let mut app = AppFixture::up(settings(true), enter(options));
    app.steps();
    app.expect_event("conference_joined room=r participants=1 conference_id=0000000000000007");
    app.guest_enters("r");
    app.expect_event("conference_started leg=caller");
    app.steps();
    app
}

fn seated(app: &mut AppFixture) -> Participant {
    app.steps();
    app.rooms().open().next().unwrap().1.seats[&1]
        .participant
        .clone()
}

fn control(app: &mut AppFixture, room: [&str; 2], action: &str) {
    app.signal(&json!({"media_room": room, "leg": null, "action": action}).to_string());
}

#[test]
fn music_plays_until_the_start_and_on_hold() {
    let mut app = AppFixture::up(settings(true), enter(json!({"music": "waltz"})));
    assert_eq!(app.steps(), "Answer(1) Stream(1) Pause(1) Play(1, waltz)");
    app.expect_event("conference_joined");
    app.guest_enters("r");
    assert_eq!(app.steps(), "Pause(1) Stop(1) Stream(1)");
    app.on("conference_started", enter(json!({"hold": true})));
    assert_eq!(app.steps(), "Pause(1) Play(1, waltz)");
    assert!(seated(&mut app).is_held);
    app.signal("1");
    app.on("signal", json!([{"stop": {"what": "play"}}]));
    assert!(seated(&mut app).is_held);
    control(&mut app, ["menu", "r"], "unhold");
    assert_eq!(app.steps(), "Stop(1) Stream(1)");
}

#[test]
fn next_host_gets_the_options_and_the_start_but_no_old_prompt() {
    let mut app = in_room(json!({"play": "welcome"}));
    app.signal("1");
    app.on("signal", enter(json!({"coach": {"leg": "desk"}})));
    control(&mut app, ["menu", "r"], "mute");
    *app.rooms() = Rooms::default();
    app.signal_stream(1);
    let participant = seated(&mut app);
    assert!(participant.is_muted && participant.state.has_started && participant.prompt.is_none());
    assert_eq!(participant.coaches.unwrap().1, "desk");
    assert_eq!(app.event(), Value::Null);
}

#[test]
fn control_of_another_room_or_application_changes_nothing() {
    let mut app = in_room(json!({}));
    control(&mut app, ["menu", "other"], "remove");
    control(&mut app, ["other", "r"], "remove");
    assert_eq!(app.event(), Value::Null);
    control(&mut app, ["menu", "r"], "remove");
    app.expect_event(r#"conference_left why=removed legs={"caller":"up"}"#);
}

#[test]
fn call_continues_if_the_room_is_full() {
    let mut app = AppFixture::up(settings(true), json!([{"answer": {}}]));
    for token in [8, 9] {
        join(app.rooms(), token, |_| {}).unwrap();
    }
    app.signal("1");
    app.on("signal", enter(json!({"max": 2})));
    app.steps();
    app.expect_event(r#"conference_left why=full legs={"caller":"up"}"#);
    assert_eq!((app.steps(), app.event()), (String::new(), Value::Null));
}

#[test]
fn last_call_reports_the_end_and_uploads_the_recording() {
    let mut app = in_room(json!({"record": true}));
    app.guest_leaves();
    app.bye();
    for event in [
        "conference_left why=left",
        "left",
        "conference_ended room=r",
    ] {
        app.expect_event(event);
    }
    let run = app.take(DELIVER_RECORDING).unwrap();
    let delivery = RecordingDelivery::decode(&run.task.payload).unwrap();
    assert_eq!((&*delivery.name, &*delivery.place), ("r", "conference:[7]"));
    app.finish(&run, &0);
    app.over();
}

#[test]
fn exit_ends_the_room_only_if_requested() {
    for ends in [false, true] {
        let mut app = in_room(json!({"end_on_exit": ends}));
        app.bye();
        app.expect_event("conference_left");
        app.expect_event("left");
        assert_eq!(app.rooms().open().count(), usize::from(!ends));
        app.over();
    }
}

#[test]
fn command_that_crosses_a_removal_or_the_end_does_not_enter_again() {
    for why in ["removed", "ended"] {
        let mut app = in_room(json!({"muted": true}));
        app.command(enter(json!({"coach": {"leg": "agent"}})));
        app.signal("1");
        match why {
            "removed" => control(&mut app, ["menu", "r"], "remove"),
            _ => drop(app.end_room("r")),
        }
        app.on("signal", enter(json!({"muted": false})));
        assert_eq!(app.steps().rsplit(' ').next(), Some("CloseStream(1)"));

        // Once the application knows of the exit, the command is an entry.
        app.on(&format!("conference_left why={why}"), enter(json!({})));
        assert!(app.steps().contains("Stream(1)"));
    }
}

fn recording_phase(app: &mut AppFixture) -> RecordingPhase {
    app.steps();
    app.rooms().open().next().unwrap().1.state.recording.phase
}

#[test]
fn recording_of_a_room_is_paused_resumed_and_stopped() {
    let mut app = in_room(json!({"record": true}));
    for (commands, phase) in [
        (json!([{"pause_recording": {}}]), RecordingPhase::Paused),
        (
            json!([{"resume_recording": {"name": "r"}}]),
            RecordingPhase::Running,
        ),
        (
            json!([{"pause_recording": {"name": "other"}}]),
            RecordingPhase::Running,
        ),
        (
            json!([{"pause_recording": {"name": "r"}}]),
            RecordingPhase::Paused,
        ),
        (enter(json!({"record": true})), RecordingPhase::Running),
        (enter(json!({"record": false})), RecordingPhase::Stopped),
    ] {
        app.command(commands);
        assert_eq!(recording_phase(&mut app), phase);
    }

    let run = app.take(DELIVER_RECORDING).unwrap();
    let (delivery, source) = RecordingDelivery::decode_with_source(&run.task.payload).unwrap();
    assert_eq!(
        (&*delivery.place, source.finished),
        ("conference:[7]", Some(1))
    );
}

#[test]
fn entry_neither_stops_nor_resumes_a_recording() {
    let mut app = in_room(json!({"record": true}));
    for (records, phase) in [
        (false, RecordingPhase::Running),
        (true, RecordingPhase::Paused),
    ] {
        let options = json!({"name": "r", "record": records});
        app.command(json!([{"stop": {}}, {"conference": options}]));
        for event in ["conference_left", "conference_joined", "conference_started"] {
            app.expect_event(event);
        }
        assert_eq!(recording_phase(&mut app), phase);
        app.command(json!([{"pause_recording": {}}]));
    }
}

#[test]
fn change_of_a_leg_that_leaves_in_the_same_response_takes_effect() {
    for exit in [json!({"hangup": {}}), json!({"stop": {}})] {
        let mut app = in_room(json!({"record": true}));
        let stop = json!({"conference": {"name": "r", "record": false}});
        app.command(json!([stop, exit]));

        let (_, room) = app.rooms().open().next().unwrap();
        assert_eq!(room.state.recording_phase(), RecordingPhase::Stopped);
        assert_eq!(room.seats.len(), 1);
        assert!(app.take(DELIVER_RECORDING).is_some());
    }
}

#[test]
fn prompt_of_a_leg_that_leaves_in_the_same_response_is_played() {
    let mut app = in_room(json!({}));
    let play = json!({"conference": {"name": "r", "play": "bye.wav"}});
    app.command(json!([play, {"hangup": {}}]));

    let (_, room) = app.rooms().open().next().unwrap();
    assert_eq!(room.effects.prompts.len(), 1);
}

#[test]
fn next_host_keeps_a_recording_paused() {
    let mut app = in_room(json!({"record": true}));
    app.command(json!([{"pause_recording": {}}]));
    *app.rooms() = Rooms::default();
    app.signal_stream(1);
    assert_eq!(recording_phase(&mut app), RecordingPhase::Paused);
}

#[test]
fn error_names_the_invalid_option() {
    for (options, reason) in [
        (json!({"max": 251}), "max: expected 2 to 250"),
        (json!({"mute": true}), "unknown field `mute`"),
        (
            json!({"coach": {"call": "x", "leg": "a"}}),
            "expected a call key",
        ),
        (json!({"coach": {}}), "missing field `leg`"),
        (json!({"play": "dtmf:1"}), "play: a room cannot play DTMF"),
        (
            json!({"bot": {"url": "http://a/"}}),
            "bot: url: expected wss://",
        ),
    ] {
        let error = callring_apps::remote::check_commands(&enter(options).to_string()).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

fn call(token: u64) -> CallId {
    CallId {
        position: token,
        nonce: 999,
    }
}

/// Seats the participant of another call at the time 0. A new room gets the ID 100 + `token`.
fn join(
    rooms: &mut Rooms,
    token: u64,
    change: impl FnOnce(&mut Seat),
) -> Result<StreamPhase, JoinError> {
    let participant = Participant {
        room: "r".into(),
        starts: true,
        max: 3,
        ..Participant::default()
    };
    let mut seat = Seat {
        call: call(token),
        line: 1,
        version: (1, 1).into(),
        participant,
    };
    change(&mut seat);
    rooms.join("menu", token, seat, 100 + token, true, 0)?;
    Ok(rooms.status(token).unwrap().0)
}

fn returning(seat: &mut Seat) {
    seat.participant.state.id = ROOM_ID;
}

fn exit_from(id: u64) -> Exit {
    Exit {
        app: "menu".into(),
        room: "r".into(),
        number: 0,
        state: RoomState {
            id,
            ..RoomState::default()
        },
        ends: false,
    }
}

fn outcome(rooms: &Rooms, token: u64, id: u64) -> Option<Vec<u64>> {
    rooms.outcome(call(token), &exit_from(id))
}

/// Reports the exit of the participant with this token from the room 101.
fn leave(rooms: &mut Rooms, token: u64, now: u64) -> Option<Vec<u64>> {
    if let Some(seat) = rooms.note_exit(call(token), &exit_from(101), 1, now) {
        rooms.remove(seat, true, now);
    }
    outcome(rooms, token, 101)
}

#[test]
fn room_starts_with_two_speakers_of_which_one_may_start_it() {
    let rooms = &mut Rooms::default();
    let waits = |seat: &mut Seat| seat.participant.starts = false;
    assert_eq!(join(rooms, 1, waits), Ok(StreamPhase::Waiting));
    assert_eq!(join(rooms, 2, waits), Ok(StreamPhase::Waiting));
    let coaches = |seat: &mut Seat| seat.participant.coaches = Some((call(1), String::new()));
    assert_eq!(join(rooms, 3, coaches), Ok(StreamPhase::Waiting));
    rooms.remove(2, true, 0);
    assert_eq!(join(rooms, 4, |_| {}), Ok(StreamPhase::Connected));
}

#[test]
fn full_room_admits_only_returning_participants_and_keeps_the_oldest_id() {
    let rooms = &mut Rooms::default();
    (1..=3).for_each(|token| assert!(join(rooms, token, |_| {}).is_ok()));
    assert_eq!(
        join(rooms, 4, |seat| seat.participant.max = 250),
        Err(JoinError::Full)
    );
    assert!(join(rooms, 4, returning).is_ok());
    assert_eq!(rooms.status(1).unwrap().1.state.id, ROOM_ID);
    // The latest to enter has taken the place of the one that was still moving.
    let full = StreamPhase::Failed(ROOM_FULL.into());
    let is_evicted = |token| rooms.status(token).unwrap().0 == full;
    assert_eq!([1, 2, 3, 4].map(is_evicted), [false, false, true, false]);
}

#[test]
fn step_of_a_fenced_owner_cannot_make_a_coach_audible() {
    let rooms = &mut Rooms::default();
    let coaches = |seat: &mut Seat| {
        (seat.version, seat.participant.coaches) = ((2, 5).into(), Some((call(9), "a".into())));
    };
    join(rooms, 1, coaches).unwrap();
    assert!(join(rooms, 2, |seat| seat.call = call(1)).is_err());
    assert_eq!(
        rooms.update(1, (1, 9).into(), &Participant::default()),
        None
    );
    // A later step replaces the seat.
    join(rooms, 3, |seat| {
        (seat.call, seat.version) = (call(1), (3, 6).into());
    })
    .unwrap();
    assert_eq!(
        Vec::from_iter(rooms.open().flat_map(|(_, room)| room.seats.keys())),
        [&3]
    );
}

#[test]
fn ended_room_stays_ended_and_its_name_is_free() {
    let rooms = &mut Rooms::default();
    rooms.end(("menu", "r"), ROOM_ID, 0);
    assert_eq!(join(rooms, 1, returning), Ok(StreamPhase::Closed));
    assert_eq!(join(rooms, 2, |_| {}), Ok(StreamPhase::Waiting));
    assert_eq!(rooms.find(("other", "r"), Room::is_open), None);
}

#[test]
fn only_the_last_exit_ends_a_room_and_none_during_a_move() {
    let rooms = &mut Rooms::default();
    (1..=2).for_each(|token| assert!(join(rooms, token, |_| {}).is_ok()));
    (1..=2).for_each(|token| rooms.remove(token, true, 0).unwrap());
    assert_eq!(
        [1, 2].map(|token| outcome(rooms, token, 101)),
        [Some(vec![]), Some(vec![101])]
    );
    for (now, expected) in [(2_000, None), (4_000, Some(vec![ROOM_ID]))] {
        let rooms = &mut Rooms::default();
        join(rooms, 1, returning).unwrap();
        rooms.remove(1, true, now);
        assert_eq!(outcome(rooms, 1, ROOM_ID), expected);
    }
}

#[test]
fn step_that_its_exit_has_overtaken_does_not_keep_the_room_from_ending() {
    // The leg is entering, or a successor is checking its seat.
    for is_seated in [false, true] {
        let rooms = &mut Rooms::default();
        join(rooms, 1, |_| {}).unwrap();
        if is_seated {
            join(rooms, 2, |_| {}).unwrap();
        }
        assert_eq!(leave(rooms, 2, 0), Some(vec![]));
        let late = join(rooms, 3, |seat| seat.call = call(2));
        assert_eq!(leave(rooms, 1, 0), Some(vec![101]));
        assert_eq!(late, Err(JoinError::Superseded));
    }
}

#[test]
fn exit_bars_neither_a_later_owner_nor_a_new_entry_and_is_forgotten() {
    let rooms = &mut Rooms::default();
    (1..=3).for_each(|token| assert_eq!(leave(rooms, token, 0), None));
    assert!(join(rooms, 1, |seat| seat.version = (2, 1).into()).is_ok());
    assert!(join(rooms, 2, |seat| seat.participant.number = 1).is_ok());
    leave(rooms, 4, 60_000);
    assert!(join(rooms, 3, |_| {}).is_ok());
}
