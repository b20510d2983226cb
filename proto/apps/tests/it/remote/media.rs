//! The engine receives exactly the steps that commands and events require, in order, and a new
//! engine receives the steps that rebuild the session.

use callring_apps::media_commands::{DELIVER_RECORDING, MediaEvent};
use callring_apps::remote::Settings;
use callring_proto::app::Method::{Invite, Notify};
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER, OTHER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};
use super::legs::dial_for_caller;
use super::{collect_one, with_fallback};

fn menu() -> Value {
    json!([{"play": "menu"}, {"collect": {"max": 1, "first_s": 5}}])
}

#[test]
fn digit_interrupts_the_prompt_and_timeout_starts_after_it() {
    let mut app = AppFixture::up(settings(true), menu());
    assert_eq!(app.steps(), "Answer(1) Play(1, menu)");
    for _ in 0..2 {
        app.media_event(&MediaEvent::Key(1, '2', 77));
    }
    assert_eq!(app.steps(), "Stop(1)");
    app.on("digits digits=2", menu());
    app.pass(6);
    assert_eq!(app.event(), Value::Null);
    app.pass(1);
    app.on("digits why=time", json!([{"play": ["a", "b"]}]));
    app.pass(5);
    app.on(
        "played name=b ms=4000 why=end",
        json!([{"play": "missing"}]),
    );
    app.on("played why=failed", json!([{"hangup": {}}]));
    assert!(app.steps().ends_with("Free"));
    app.expect_event("left");
    app.over();
}

#[test]
fn waiting_caller_gets_hold_then_the_full_fallback_prompt() {
    let sorry = json!([{"play": "sorry"}, {"hangup": {}}]);
    let mut app = AppFixture::up(with_fallback(true, &sorry), collect_one());
    app.press("1");
    app.pass(4);
    assert_eq!(app.steps(), "Answer(1) Play(1, hold) Play(1, hold)");
    assert_eq!(app.pass(17), "");
    assert!(app.steps().ends_with("Play(1, sorry)"));
    assert!(app.pass(1).starts_with("BYE to caller"));
    app.expect_event("digits digits=1 fallback=true");
    app.expect_event("left");
    app.over();
}

#[test]
fn bridged_legs_separate_for_a_prompt_and_move_together() {
    let mut app = AppFixture::up(
        settings(true),
        json!([{"answer": {}}, dial_for_caller(&[CALLEE])]),
    );
    let sent = app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert_eq!(sent, "ACK to callee");
    assert_eq!(app.steps(), "Answer(1) Offer(3, Rtp) Accept(3) Join(1, 3)");
    let card = json!({"collect": {"secret": true, "leg": "caller", "first_s": 60}});
    app.on("answered", json!([card, {"play": "whisper"}]));
    app.pass(2);
    let steps = "Part(1, 3) Hide(1, true) Play(3, whisper) Stop(3) Join(1, 3)";
    assert_eq!(app.steps(), steps);
    app.expect_event("played leg=callee");
    app.engines.live = 0;
    assert_eq!(app.media_event(&MediaEvent::Lost {}) + &app.pass(5), "");
    app.engines.live = 2;
    let sent = app.pass(1);
    assert!(
        sent.starts_with("INVITE to caller, INVITE to callee"),
        "{sent}"
    );
    assert_eq!(app.steps(), "Move Hide(1, true) Join(1, 3)");
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.ua_responds(CALLER, &Invite, 491, "");
    assert!(app.pass(2).starts_with("INVITE to caller"));
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    assert_eq!(app.steps(), "Accept(3) Accept(1)");
    assert_eq!(app.event(), Value::Null, "the application notices nothing");
}

#[test]
fn leg_ringing_during_engine_failure_is_moved_after_answer() {
    let mut app = AppFixture::up(settings(true), json!([{"play": "wait"}]));
    app.shard.signal("1");
    app.on("signal", json!([dial_for_caller(&[CALLEE])]));
    app.steps();
    app.engines.live = 2;
    app.media_event(&MediaEvent::Lost {});
    app.ua_responds(CALLER, &Invite, 200, OFFER);
    assert_eq!(app.steps(), "Move Accept(1) Play(1, wait)");
    let sent = app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert!(sent.ends_with("INVITE to callee"), "{sent}");
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert_eq!(app.steps(), "Stop(1) Offer(3, Rtp) Join(1, 3) Accept(3)");
}

#[test]
fn new_call_is_rejected_without_an_engine() {
    let mut app = AppFixture::called(settings(true));
    app.engines.live = 0;
    assert_eq!(app.on("incoming", menu()), "503 INVITE to caller");
    app.expect_event("left");
    app.over();
}

#[test]
fn offerless_caller_answers_in_the_ack() {
    let mut app = AppFixture::invited(settings(true), "", "");
    app.on("incoming", menu());
    app.shard.caller("ACK", 1, "", OFFER);
    assert_eq!(app.steps(), "Offer(1, Rtp) Accept(1) Play(1, menu)");
}

#[test]
fn recording_starts_after_the_prompt_and_is_uploaded_after_hangup() {
    let commands = json!([{"play": "beep"}, {"record": {"name": "message"}}]);
    let mut app = AppFixture::up(settings(true), commands);
    assert_eq!(app.steps(), "Answer(1) Play(1, beep)");
    app.pass(5);
    app.bye();
    assert_eq!(app.steps(), "Stop(1) Record(3) Recorded(3) Free");
    app.expect_event("recorded name=message why=left");
    app.expect_event("left");
    app.take(DELIVER_RECORDING)
        .expect("the recording is delivered");
    app.pass(123);
    let again = app
        .take(DELIVER_RECORDING)
        .expect("the delivery is retried");
    app.finish(&again, &3_000_u32);
    assert_eq!(app.over()["recordings"], json!(["message"]));
}

/// Returns an answered call whose callee rings, with the resulting media steps still pending.
fn ringing(settings: Settings) -> AppFixture {
    let mut app = AppFixture::up(
        settings,
        json!([{"answer": {}}, dial_for_caller(&[CALLEE])]),
    );
    app.steps();
    app.is_slow = true;
    app.ua_responds(CALLEE, &Invite, 180, "");
    app.expect_event("ringing");
    app
}

fn talking(settings: Settings) -> AppFixture {
    let mut app = ringing(settings);
    app.is_slow = false;
    app.pass(1);
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.expect_event("answered");
    assert!(app.steps().ends_with("Join(1, 3)"));
    app
}

#[test]
fn ringback_tone_plays_for_a_minimum_time() {
    let mut app = ringing(settings(true));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.is_slow = false;
    assert_eq!(app.steps(), "Play(1, tone:ringing)");
    app.pass(1);
    assert_eq!(app.steps(), "Stop(1) Accept(3) Join(1, 3)");
}

#[test]
fn hold_defers_prompts_and_plays_music_to_the_partner() {
    let mut app = talking(with_fallback(true, &json!([])));
    app.shard
        .callee("INVITE", 1, &format!("{ANSWER}a=sendonly\r\n"));
    assert_eq!(app.steps(), "Answer(3) Part(1, 3) Play(1, hold)");
    app.shard.callee("ACK", 1, "");
    app.shard.signal("1");
    app.on("signal", json!([{"play": "news", "leg": "callee"}]));
    app.pass(1);
    assert_eq!(app.steps(), "");
    app.shard.callee("INVITE", 2, ANSWER);
    assert_eq!(app.steps(), "Answer(3) Stop(1) Play(3, news)");
}

#[test]
fn hold_without_music_gives_the_partner_silence_and_keeps_the_bridge() {
    let mut app = talking(settings(true));
    app.shard
        .callee("INVITE", 1, &format!("{ANSWER}a=sendonly\r\n"));
    assert_eq!(app.steps(), "Answer(3)");
    app.shard.callee("ACK", 1, "");
    app.pass(6);
    assert_eq!(app.steps(), "Play(1, tone:silence:60)");
    app.shard.callee("INVITE", 2, ANSWER);
    assert_eq!(app.steps(), "Answer(3) Stop(1)");
}

#[test]
fn blind_transfer_obeys_dial_to_and_rejoins_on_failure() {
    let refer = |user| format!("Refer-To: <sip:{user}@{OTHER}>\r\nContent-Length: 0\r\n\r\n");
    let unbounded = talking(settings(true))
        .shard
        .callee_raw("REFER", 1, &refer("b"));
    let mut app = talking(Settings {
        dial_to: vec![regex_lite::Regex::new("^sip:b@").unwrap()],
        ..settings(true)
    });
    let far = app.shard.callee_raw("REFER", 1, &refer("far"));
    assert_eq!([unbounded, far], ["603 REFER to callee"; 2]);
    for (cseq, status, event, line) in [(2, 503, "failed", 3), (3, 200, "answered", 7)] {
        let sent = app.shard.callee_raw("REFER", cseq, &refer("b"));
        assert!(sent.starts_with("202"), "{sent}");
        app.expect_event("request method=REFER leg=callee");
        app.ua_responds(CALLEE, &Notify, 200, "");
        app.ua_responds(OTHER, &Invite, status, ANSWER);
        let notify = app.shard.last_request(CALLEE, &Notify);
        assert!(
            notify
                .body()
                .starts_with(format!("SIP/2.0 {status}").as_bytes())
        );
        app.ua_responds(CALLEE, &Notify, 200, "");
        app.expect_event(&format!("{event} leg=callee2"));
        assert!(app.steps().ends_with(&format!("Join(1, {line})")));
    }
    assert_eq!(app.shard.callee("BYE", 4, ""), "200 BYE to callee");
}

/// Returns a call whose caller has answered with another payload type and received a re-INVITE.
fn renumbered_call() -> AppFixture {
    let mut app = AppFixture::invited(settings(true), "", "");
    app.on("incoming", json!([{"play": "menu"}]));
    let sent = app.shard.caller("ACK", 1, "", &pcmu_as(98)) + &app.run_engine();
    assert_eq!(sent, "INVITE to caller");
    let offer = app.shard.last_request(CALLER, &Invite);
    assert!(String::from_utf8_lossy(offer.body()).contains("RTP/AVP 98\r\n"));
    app
}

fn pcmu_as(number: u8) -> String {
    OFFER.replace(
        "RTP/AVP 0",
        &format!("RTP/AVP {number}\r\na=rtpmap:{number} PCMU/8000"),
    )
}

#[test]
fn renumbered_answer_is_followed_by_a_limited_number_of_offers() {
    for (status, body) in [(200, pcmu_as(98)), (488, String::new())] {
        let mut app = renumbered_call();
        assert_eq!(
            app.ua_responds(CALLER, &Invite, status, &body),
            "ACK to caller"
        );
        assert!(app.steps().ends_with("Play(1, menu)"), "{status}");
    }
    let mut app = renumbered_call();
    let is_last = |number: &u8| {
        !app.ua_responds(CALLER, &Invite, 200, &pcmu_as(*number))
            .contains("INVITE")
    };
    assert_eq!((101..120).find(is_last), Some(105));
}

#[test]
fn websocket_caller_without_an_offer_is_offered_webrtc() {
    let mut app = AppFixture::idle(settings(true));
    let invite = app.shard.request("INVITE", 1, "");
    let invite = invite.contact("<sip:a@192.0.2.9;transport=WSS>");
    app.shard.receive(CALLER, invite.bytes());
    app.on("incoming", menu());
    assert_eq!(app.steps(), "Offer(1, Webrtc)");
}
