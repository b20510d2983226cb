//! Conversations in text, machine detection and long spoken prompts, as commands and in TwiML.

use callring_apps::conversation::{ConversationReport, Inputs};
use callring_apps::detection::{AnsweredBy, DetectionStage};
use callring_apps::media_commands::StreamPhase;
use callring_apps::remote::check_commands;
use callring_proto::app::Method::Invite;
use callring_testkit::{ANSWER, CALLEE};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use super::twiml_call::TwimlCall;

const BOT: &str = "wss://bot.example.com/";

fn detecting(has_media: bool, detect: &Value) -> AppFixture {
    let mut app = AppFixture::called(settings(has_media));
    let dial = json!({"dial": {"to": format!("sip:{CALLEE}"), "join": "caller", "detect": detect}});
    app.on("incoming", json!([dial]));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.shard.caller("ACK", 1, "", "");
    app.expect_event("answered");
    app
}

#[test]
fn long_text_is_played_sentence_by_sentence_with_one_event() {
    let sentences = ["first", "second", "third", "last"].map(|word| {
        format!("This is the {word} sentence of a greeting that takes rather long to speak.")
    });
    let mut app = AppFixture::up(settings(true), json!([{"say": sentences.join(" ")}]));
    app.pass(7);
    assert!(app.event().is_null());
    app.pass(2);
    app.expect_event("played why=end");

    let steps = app.steps();
    let positions = sentences.map(|text| steps.find(&format!("say:{text})")));
    assert!(positions[0].is_some() && positions.is_sorted(), "{steps}");
}

#[test]
fn new_host_continues_with_the_language_that_the_bot_has_chosen() {
    let command = json!({"conversation": {"url": BOT, "language": "en", "interruptible": "dtmf"}});
    let mut app = AppFixture::up(settings(true), json!([command]));
    let mut progress = ConversationReport::default();
    progress.languages.tts = Some("de".into());
    app.report.conversation = Some(progress.clone());
    app.stream_enters(StreamPhase::Connected);
    app.report.conversation = None;

    app.lose_stream();
    let options = app.stream_options.conversation.take().unwrap();
    assert_eq!(options.progress, progress);
    assert_eq!(options.greeting_interrupted_by, Inputs::Dtmf);
    assert!(app.event().is_null());
}

#[test]
fn detection_remembers_a_mailbox_for_its_next_host() {
    let mut app = detecting(true, &json!({"message_end": true}));
    let id = *app.host.streams.keys().last().unwrap();
    app.report.detection = Some(DetectionStage::Greeting);
    app.set_phase(id.try_into().unwrap(), StreamPhase::Connected);
    app.report.detection = None;
    app.pass(2);

    app.host.streams.clear();
    app.signal_change(id.try_into().unwrap(), id);
    let options = app.stream_options.detection.unwrap();
    assert!(
        options.is_machine && options.max_ms <= 28_000,
        "{options:?}"
    );

    app.detect(AnsweredBy::MachineEndBeep);
    app.expect_event("detected leg=callee answered_by=machine_end_beep");
    assert!(app.host.streams.is_empty());
}

#[test]
fn detection_without_an_engine_reports_why() {
    let event = detecting(false, &json!({})).event();
    assert_eq!(event["answered_by"], "unknown", "{event}");
    assert!(event["error"].is_string());
}

#[test]
fn invalid_arguments_are_named() {
    for (command, name) in [
        (
            json!({"dial": {"to": "sip:a@b", "detect": {"max_s": 1}}}),
            "detect.max_s",
        ),
        (json!({"conversation": {"url": "https://bot/"}}), "url"),
        (
            json!({"conversation": {"url": BOT, "pause_s": 0}}),
            "pause_s",
        ),
        (
            json!({"conversation": {"url": BOT, "greeting": "a".repeat(9_999)}}),
            "greeting",
        ),
    ] {
        let error = check_commands(&json!([command]).to_string()).unwrap_err();
        assert!(error.contains(name), "{error}");
    }
}

#[test]
fn action_of_a_relay_gets_the_handover_or_the_error() {
    type End = fn(&mut AppFixture) -> String;
    let ends: [(End, _, _); 3] = [
        (|app| app.hand_over("sales"), "HandoffData", "sales"),
        (
            |app| app.stream_enters(StreamPhase::Closed),
            "ErrorCode",
            "64105",
        ),
        (|app| app.bye(), "SessionStatus", "completed"),
    ];
    for (end, name, value) in ends {
        let relay = format!("<ConversationRelay url='{BOT}' welcomeGreeting='Hello.'/>");
        let mut call = TwimlCall::incoming(&format!("<Connect action='/end'>{relay}</Connect>"));
        call.pass(1);
        call.app.stream_enters(StreamPhase::Connected);
        let options = call.app.stream_options.conversation.take().unwrap();
        assert_eq!(
            (&*options.greeting, options.reports_digits),
            ("Hello.", false)
        );

        end(&mut call.app);
        call.pass(1);
        let mut all = call.requests.iter().chain(&call.callbacks);
        let (_, parameters) = all.find(|(path, _)| path == "/end").unwrap();
        assert_eq!(parameters[name], value);
        assert_eq!(parameters["SessionId"], options.setup["sessionId"]);
    }
}

#[test]
fn detection_of_a_noun_reports_to_its_callback_while_the_legs_are_bridged() {
    let options = "machineDetection='Enable' amdStatusCallback='/detected'";
    let mut call = TwimlCall::incoming(&format!("<Dial><Sip {options}>sip:{CALLEE}</Sip></Dial>"));
    call.pass(1);
    call.callee_responds(200);
    call.pass(1);
    assert_eq!(call.app.snapshot()["legs"]["caller"], "up");

    call.app.detect(AnsweredBy::Human);
    call.pass(1);
    assert_eq!(call.reported("/detected", "AnsweredBy"), ["human"]);
}

#[test]
fn background_nouns_never_end_the_call() {
    let recording = "<Recording recordingStatusCallback='/recorded'/>";
    let mut call = TwimlCall::incoming(&format!(
        "<Start><Siprec name='a'/></Start><Start><Transcription/>{recording}</Start>\
         <Pause length='3'/><Stop><Siprec name='a'/></Stop><Redirect>/next</Redirect>"
    ));
    call.pass(5);

    assert_eq!(call.paths(), ["/voice", "/next"]);
    assert!(call.callbacks.iter().any(|(path, _)| path == "/recorded"));
    for noun in ["Siprec", "Transcription"] {
        assert!(call.warnings.iter().any(|text| text.contains(noun)));
    }
}

#[test]
fn background_noun_does_not_change_a_rejection() {
    let mut call = TwimlCall::incoming("<Start><Recording/></Start><Reject reason='busy'/>");
    call.pass(1);
    assert_eq!(call.reported("/status", "CallStatus"), ["busy"]);
}
