//! The verbs and the updates of a TwiML application, as its endpoints and its server observe them.

use callring_apps::media_commands::{DELIVER_RECORDING, RecordingDelivery, StreamPhase};
use callring_apps::remote::task_payloads::STREAM_SID_PARAMETER;
use callring_testkit::CALLEE;
use callring_twiml::{RecordingUpdate, Update, new_participant};

use super::twiml_call::{BASE, TwimlCall, form, twiml_settings};

const WAIT: &str = "<Pause length='60'/>";

fn dial() -> String {
    format!("<Dial><Sip>sip:{CALLEE}</Sip></Dial>")
}

fn running(verbs: &str) -> TwimlCall {
    let mut call = TwimlCall::incoming(verbs);
    call.pass(1);
    call
}

#[test]
fn token_after_an_update_does_not_depend_on_the_documents_before() {
    let token = |digits: &str| {
        let gather = "<Gather numDigits='1' action='/voice'/>";
        let mut call = running(gather);
        call.app.press(digits);
        call.pass(1);
        assert!(call.update("caller", &[("Url", &format!("{BASE}/moved"))]));
        call.pass(1);
        assert_eq!(call.paths().len(), 2 + digits.len());
        call.last_token.clone()
    };
    assert_eq!(token(""), token("1"));
}

#[test]
fn update_ends_an_open_request_whose_response_would_hang_up() {
    for (name, value, is_dialled) in [("Url", "/moved", true), ("Status", "completed", false)] {
        let mut call = running("<Gather numDigits='1' action='/choice'/>");
        call.pages.insert("/moved".into(), dial());
        call.is_slow = true;
        call.app.press("1");
        call.settle();

        let value = if is_dialled {
            format!("{BASE}{value}")
        } else {
            value.to_owned()
        };
        assert!(call.update("caller", &[(name, &value)]));
        call.is_slow = false;
        call.pass(1);

        let expected = ["/voice", "/choice", "/moved"];
        assert_eq!(call.paths(), expected[..2 + usize::from(is_dialled)]);
        assert_eq!(
            (call.ringing.len() == 1, call.has_ended()),
            (is_dialled, !is_dialled)
        );
        assert!(call.reported("/choice", "Digits").is_empty());
    }
}

#[test]
fn update_is_applied_before_the_events_that_are_queued_ahead_of_it() {
    let mut call = running("<Say>a</Say><Hangup/>");
    call.app.pass(2);
    assert_eq!(call.app.event()["event"], "played");
    assert!(call.update(
        "caller",
        &[("Twiml", &format!("<Response>{}</Response>", dial()))]
    ));
    call.pass(1);
    assert_eq!(call.ringing.len(), 1);
}

#[test]
fn update_of_a_leg_that_has_ended_is_rejected() {
    let mut call = running(&format!("{}{WAIT}", dial()));
    call.callee_responds(486);
    assert!(!call.update("dialled1", &[("Url", BASE)]));
    assert!(call.update("caller", &[("Url", BASE)]));
}

#[test]
fn callee_that_is_redirected_while_it_rings_leaves_its_dial_at_the_answer() {
    let mut call = running(&format!(
        "<Dial action='/after'><Sip>sip:{CALLEE}</Sip></Dial>"
    ));
    let room = "<Response><Dial><Conference>r</Conference></Dial></Response>";
    assert!(call.update("dialled1", &[("Twiml", room)]));
    call.settle();
    call.callee_responds(200);
    call.pass(1);

    assert_eq!(call.paths(), ["/voice", "/after"]);
    assert!(call.state().participant("dialled1", "r", "0").is_some());
}

#[test]
fn first_request_finds_its_call() {
    let mut call = TwimlCall::incoming("");
    call.is_slow = true;
    call.settle();
    assert_eq!(call.paths(), ["/voice"]);
    assert_eq!(call.state().calls()[0]["from"], "sip:a@192.0.2.9");
}

#[test]
fn hold_music_replaces_neither_silence_nor_the_ringing_tone() {
    let mut call = running("<Say>a</Say><Redirect>/think</Redirect>");
    call.pages.insert("/think".into(), dial());
    call.is_slow = true;
    call.pass(4);
    call.is_slow = false;
    call.pass(2);

    let steps = call.app.steps();
    assert!(
        steps.contains("tone:ringing") && !steps.contains("hold"),
        "{steps}"
    );
}

#[test]
fn invalid_parts_are_warnings_and_the_rest_runs() {
    let good = format!("<Sip>sip:{CALLEE}</Sip>");
    for (verbs, rings) in [
        (
            format!("<Dial action='/after'><Number/>{good}</Dial>"),
            true,
        ),
        (
            format!("<Dial action='/after'><Number>n/a</Number>{good}</Dial>"),
            true,
        ),
        (
            format!("<say>a</say><Play/><Play>ftp://a</Play><Dial>{good}</Dial>"),
            true,
        ),
        (
            format!(
                "<Connect><Stream url='x'/></Connect><Gather timeout='0'><Dial/></Gather><Dial>{good}</Dial>"
            ),
            true,
        ),
        (
            format!("<Dial><Sip statusCallback='x:'>sip:{CALLEE}</Sip></Dial>"),
            true,
        ),
        (
            format!("<Dial action='/after' callerId='a b'>{good}</Dial>"),
            false,
        ),
        ("<Dial action='/after'>n/a</Dial>".to_owned(), false),
        ("<Dial action='/after'/>".to_owned(), false),
    ] {
        let call = running(&verbs);
        assert!(!call.warnings.is_empty(), "{verbs}");
        assert_eq!(call.ringing.len(), usize::from(rings), "{verbs}");
        let status = call
            .requests
            .get(1)
            .map(|(_, params)| &*params["DialCallStatus"]);
        assert_eq!(status, (!rings).then_some("failed"), "{verbs}");
    }
}

#[test]
fn loop_of_verbs_that_take_no_time_is_paced_and_keeps_its_caller() {
    let mut call = running("<Connect><Stream url='wss://a'/></Connect><Redirect>/voice</Redirect>");
    for _ in 0..500 {
        call.app.stream_enters(StreamPhase::Closed);
        call.app.pass_ms(10);
        call.settle();
    }
    assert!(
        (12..30).contains(&call.requests.len()),
        "{}",
        call.requests.len()
    );
    assert!(!call.has_ended());
}

#[test]
fn call_that_is_cancelled_while_its_bot_connects_is_not_completed() {
    let mut call = TwimlCall::incoming("<Connect><Stream url='wss://a'/></Connect>");
    call.are_bots_slow = true;
    call.pass(1);
    assert!(call.app.shard.caller("CANCEL", 1, "", "").contains("487"));
    call.pass(1);
    assert_eq!(call.reported("/status", "CallStatus"), ["no-answer"]);
}

#[test]
fn duration_ends_at_the_hang_up_although_a_handler_is_slow() {
    let mut call = running("<Gather numDigits='1' action='/choice'/>");
    call.is_slow = true;
    call.app.press("1");
    call.pass(2);
    call.app.bye();
    call.pass(10);

    call.is_slow = false;
    call.pass(1);
    let seconds: u32 = call.reported("/status", "CallDuration")[0].parse().unwrap();
    assert!((3..=4).contains(&seconds), "{seconds}");
}

#[test]
fn bot_gets_the_stream_sid_of_the_callbacks() {
    let call = running("<Connect><Stream url='wss://a' statusCallback='/stream'/></Connect>");
    let (spec, _) = call.app.host.streams.values().next().unwrap();
    assert_eq!(
        call.reported("/stream", "StreamSid"),
        [&spec.parameters[STREAM_SID_PARAMETER]]
    );
}

#[test]
fn callback_of_a_recording_waits_for_its_upload_and_delays_no_other() {
    let mut call =
        running("<Record maxLength='2' recordingStatusCallback='/stored' action='/end'/>");
    call.is_storage_down = true;
    call.pass(9);
    assert_eq!(call.reported("/status", "CallStatus"), ["completed"]);
    assert!(call.reported("/stored", "RecordingSid").is_empty());

    call.is_storage_down = false;
    call.settle();
    assert_eq!(call.reported("/stored", "RecordingSid").len(), 1);
}

#[test]
fn skipped_pause_ends_a_part_and_adds_no_silence() {
    let mut call = running(&format!("<Say>a</Say>{WAIT}"));
    call.is_storage_down = true;
    let mut statuses = Vec::new();
    for pairs in [
        &[][..],
        &[("Status", "paused"), ("PauseBehavior", "skip")],
        &[("Status", "in-progress")],
        &[("Status", "paused"), ("PauseBehavior", "skip")],
        &[("Status", "stopped")],
    ] {
        let recording = RecordingUpdate {
            sid: format!("RE{}", "1".repeat(32)),
            form: form(pairs),
        };
        assert!(call.signal(&Update {
            leg: "caller".into(),
            recording: Some(recording),
            ..Update::default()
        }));
        call.pass(3);
        statuses.extend(
            call.state()
                .recordings("caller")
                .pop()
                .map(|mut it| it["status"].take()),
        );
    }
    assert_eq!(statuses, ["in-progress", "paused", "in-progress", "paused"]);

    let mut parts = Vec::new();
    while let Some(run) = call.app.take(DELIVER_RECORDING) {
        let (part, source) = RecordingDelivery::decode_with_source(&run.task.payload).unwrap();
        assert_eq!([source.leading_pause_ms, source.trailing_pause_ms], [0, 0]);
        parts.push(part.is_last);
        call.app.finish(&run, &0_u32);
    }
    assert_eq!(parts, [false, false, true]);
}

#[test]
fn participant_gets_its_hold_document_again_after_an_announcement() {
    let mut call = running(
        "<Dial hangupOnStar='true'><Conference waitUrl='/wait' statusCallback='/room' \
         statusCallbackEvent='join hold modify leave end'>r</Conference></Dial>",
    );
    call.pages
        .insert("/hold".into(), "<Say>a</Say><Play>b.wav</Play>".into());
    call.pages.insert("/news".into(), "<Say>c</Say>".into());
    let [hold, news] = ["/hold", "/news"].map(|path| format!("{BASE}{path}"));
    for pairs in [
        &[("Hold", "true"), ("HoldUrl", &hold)][..],
        &[("AnnounceUrl", &news), ("EndConferenceOnExit", "true")],
        &[("Hold", "false")],
    ] {
        assert!(call.update("caller", pairs));
        call.pass(7);
    }
    assert_eq!(
        call.paths(),
        ["/voice", "/wait", "/hold", "/news", "/hold", "/wait"]
    );
    assert_eq!(call.app.steps().matches("b.wav").count(), 2);

    call.app.press("*");
    call.pass(1);
    let events = call.reported("/room", "StatusCallbackEvent");
    let events = Vec::from_iter(events.iter().filter_map(|event| event.split('-').nth(1)));
    assert_eq!(events, ["join", "hold", "modify", "unhold", "leave", "end"]);
    assert_eq!(
        call.reported("/room", "SequenceNumber"),
        ["1", "2", "3", "4", "5", "6"]
    );
}

#[test]
fn new_participant_waits_in_its_room_while_it_rings() {
    let to = format!("sip:{CALLEE}");
    let order = new_participant(
        &twiml_settings(),
        "r",
        &form(&[("To", &to), ("From", "1")]),
        0,
    );
    let mut call = TwimlCall::outbound(&order.unwrap());
    call.pass(1);
    assert!(call.update("caller", &[("Muted", "true")]));
    call.settle();
    let mut described = || {
        let participant = call.state().participant("caller", "r", "0").unwrap();
        let seats = call
            .app
            .rooms()
            .open()
            .flat_map(|(_, room)| room.seats.values());
        let seats =
            Vec::from_iter(seats.map(|seat| (seat.participant.ringing, seat.participant.is_muted)));
        let described = format!("{} {seats:?}", participant["status"]);
        call.callee_responds(200);
        call.pass(1);
        described
    };
    assert_eq!(described(), r#""ringing" [(Some(Ringback), true)]"#);
    assert_eq!(described(), r#""connected" [(None, true)]"#);
}
