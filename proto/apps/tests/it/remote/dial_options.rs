//! Display names, early media, and legs that are kept when their partner ends.

use callring_apps::media_commands::MediaEvent;
use callring_apps::remote::Settings;
use callring_proto::app::Message;
use callring_proto::app::Method::{Bye, Info, Invite, Notify};
use callring_testkit::{ANSWER, CALLEE, CALLER, OFFER, OTHER};
use serde_json::{Value, json};

use super::fixture::{AppFixture, settings};

/// Returns a call whose caller is not answered, and for which `hosts` are dialled with `options`.
fn dialling(settings: Settings, hosts: &[&str], mut options: Value) -> AppFixture {
    let mut app = AppFixture::called(settings);
    options["to"] = hosts.iter().map(|host| format!("sip:b@{host}")).collect();
    options["join"] = "caller".into();
    app.on("incoming", json!([{ "dial": options }]));
    app
}

fn response_to_caller(app: &AppFixture, status: u16) -> Message {
    let mut sent = app.shard.sent_to(CALLER).into_iter();
    sent.rfind(|message| message.status() == Some(status))
        .unwrap()
}

#[test]
fn incoming_has_the_display_name_and_the_source() {
    let mut app = AppFixture::idle(settings(false));
    let invite = app.shard.request("INVITE", 1, "").body(OFFER).bytes();
    let invite = String::from_utf8_lossy(&invite).replace(r#""A""#, r#""J. \"Jo\" Doe""#);
    app.shard.receive(CALLER, invite.into());
    assert_eq!(app.event()["from_name"], r#"J. "Jo" Doe"#);
    assert_eq!(app.event()["from"], "sip:a@192.0.2.9");
    assert_eq!(app.event()["source"], json!(CALLER));
}

#[test]
fn dial_sets_the_display_name() {
    for (options, expected) in [
        (json!({"from": r#""A B" <sip:c@d>"#}), r#""A B" <sip:c@d>"#),
        (json!({"from": "<sip:c@d>"}), "<sip:c@d>"),
        (
            json!({"from": "sip:c@d", "from_name": r#"A" <sip:x@y>"#}),
            r#""A\" <sip:x@y>" <sip:c@d>"#,
        ),
        (
            json!({"from_name": "Sales"}),
            r#""Sales" <sip:a@192.0.2.9>"#,
        ),
    ] {
        let app = dialling(settings(false), &[CALLEE], options);
        let invite = app.shard.last_request(CALLEE, &Invite);
        let from = invite.header_named("From").unwrap();
        assert_eq!(from.split(";tag=").next(), Some(expected));
    }
}

#[test]
fn callee_that_answers_without_sdp_is_hung_up_and_the_next_target_is_dialled() {
    let mut app = dialling(settings(true), &[OTHER, CALLEE], json!({}));
    let sent = app.ua_responds(OTHER, &Invite, 200, "");
    assert!(sent.contains("BYE to other"), "{sent}");
    assert!(sent.contains("INVITE to callee"), "{sent}");

    app.ua_responds(CALLEE, &Invite, 200, "");
    app.expect_event("failed status=488");
}

#[test]
fn early_media_is_not_passed_by_default() {
    let mut app = dialling(settings(true), &[CALLEE], json!({}));
    let sent = app.ua_responds(CALLEE, &Invite, 183, ANSWER);
    assert_eq!(sent, "180 INVITE to caller");
}

#[test]
fn early_media_is_bridged_and_followed_by_ringback_for_the_next_target() {
    let mut app = dialling(
        settings(true),
        &[OTHER, CALLEE],
        json!({"early_media": true}),
    );
    let sent = app.ua_responds(OTHER, &Invite, 183, ANSWER);
    assert_eq!(sent, "183 INVITE to caller");
    assert_eq!(app.steps(), "Offer(3, Rtp) Answer(1) Accept(3) Join(1, 3)");
    app.expect_event(r#"ringing legs={"callee":"dialing","caller":"ringing"}"#);
    app.ua_responds(OTHER, &Invite, 486, "");
    assert_eq!(app.ua_responds(CALLEE, &Invite, 180, ""), "");
    assert!(app.steps().contains("Play(1, tone:ringing)"));
    app.pass(1);
    let sent = app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
    let [early, last] = [183, 200].map(|status| response_to_caller(&app, status));
    assert!(!early.sdp().is_empty() && early.sdp() == last.sdp());
    assert_eq!(app.steps(), "Stop(1) Accept(4) Join(1, 4)");
}

#[test]
fn caller_with_early_media_is_moved_after_the_answer_if_the_engine_failed() {
    let mut app = dialling(settings(true), &[CALLEE], json!({"early_media": true}));
    app.ua_responds(CALLEE, &Invite, 183, ANSWER);
    app.engines.live = 2;
    app.media_event(&MediaEvent::Lost {});
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    let [early, last] = [183, 200].map(|status| response_to_caller(&app, status));
    assert_eq!(early.sdp(), last.sdp());
    app.shard.caller("ACK", 1, "", "");
    for ua in [CALLER, CALLEE] {
        let offer = app.shard.last_request(ua, &Invite);
        assert!(String::from_utf8_lossy(offer.sdp()).contains("c=IN IP4 e2"));
    }
    assert!(app.steps().ends_with("Join(1, 3)"));
}

#[test]
fn early_media_without_an_engine_is_corrected_if_another_target_answers() {
    let mut app = dialling(
        settings(false),
        &[OTHER, CALLEE],
        json!({"early_media": true}),
    );
    let first = ANSWER.replace("audio 6", "audio 7000");
    let sent = app.ua_responds(OTHER, &Invite, 183, &first);
    assert_eq!(sent, "183 INVITE to caller");
    app.ua_responds(OTHER, &Invite, 486, "");
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    let port = |message: Message| String::from_utf8_lossy(message.sdp()).contains("audio 7000");
    assert!(port(response_to_caller(&app, 183)) && port(response_to_caller(&app, 200)));
    assert_eq!(app.shard.caller("ACK", 1, "", ""), "INVITE to caller");
    assert!(!port(app.shard.last_request(CALLER, &Invite)));
}

#[test]
fn kept_caller_outlives_the_callee_and_its_transfer_target() {
    let settings = Settings {
        dial_to: vec![regex_lite::Regex::new("^sip:b@").unwrap()],
        ..settings(true)
    };
    let mut app = dialling(settings, &[CALLEE], json!({"keep": "caller"}));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.shard.caller("ACK", 1, "", "");
    app.expect_event("answered");
    let refer = format!("Refer-To: <sip:b@{OTHER}>\r\nContent-Length: 0\r\n\r\n");
    app.shard.callee_raw("REFER", 1, &refer);
    app.expect_event("request method=REFER");
    app.ua_responds(CALLEE, &Notify, 200, "");
    app.ua_responds(OTHER, &Invite, 200, ANSWER);
    app.shard.callee("BYE", 2, "");
    app.on("answered", json!([{"hangup": {"leg": "callee2"}}]));
    app.expect_event("left leg=callee");
    app.expect_event(r#"left leg=callee2 legs={"caller":"up"}"#);
}

#[test]
fn keep_names_a_leg_of_the_join_and_does_not_keep_a_ringing_one() {
    let mut app = dialling(settings(true), &[CALLEE], json!({"keep": "desk"}));
    app.pass(1);
    let reason = r#"do[0]: dial: keep: expected "caller", "callee" or both"#;
    assert_eq!(app.event()["refused"], reason);

    let dial = json!({"to": format!("sip:{CALLEE}"), "join": "caller", "keep": "callee"});
    let mut app = AppFixture::up(settings(true), json!([{"answer": {}}, { "dial": dial }]));
    app.ua_responds(CALLEE, &Invite, 180, "");
    assert!(app.bye().contains("CANCEL to callee"));
}

#[test]
fn lost_server_is_redialled() {
    for media in [false, true] {
        let options = json!({"as": "bot", "on_lost": "redial", "headers": {"X-A": "1"}});
        let mut app = dialling(settings(media), &[CALLEE, OTHER], options);
        app.ua_responds(CALLEE, &Invite, 200, ANSWER);
        app.shard.caller("ACK", 1, "", "");
        app.on("answered", json!([{"request": {"method": "INFO"}}]));
        app.ua_responds(CALLEE, &Info, 481, "");
        app.expect_event("done");
        let invite = app.shard.last_request(OTHER, &Invite);
        assert_eq!(invite.header_named("X-Callring-Resumed"), Some("1"));
        assert_eq!(invite.header_named("X-A"), Some("1"));
        let sent = app.ua_responds(OTHER, &Invite, 200, &ANSWER.replace("audio 6", "audio 8"));
        assert_eq!(sent.contains("to caller"), !media, "{sent}");
        app.expect_event(&format!("redialled leg=bot number=1 to=sip:b@{OTHER}"));
        assert!(app.bye().contains("BYE to other"));
        app.ua_responds(CALLEE, &Bye, 481, "");
        app.ua_responds(OTHER, &Bye, 200, "");
        while app.event()["event"] == "left" {
            app.expect_event("left");
        }
        app.pass(1);
        assert_eq!(app.over()["legs"].as_array().unwrap().len(), 3);
    }
}

#[test]
fn caller_of_a_lost_server_gets_a_reason() {
    let mut app = dialling(settings(false), &[CALLEE], json!({}));
    app.ua_responds(CALLEE, &Invite, 200, ANSWER);
    app.shard.caller("ACK", 1, "", "");
    app.on("answered", json!([{"request": {"method": "INFO"}}]));
    app.ua_responds(CALLEE, &Info, 481, "");
    let bye = app.shard.last_request(CALLER, &Bye);
    assert!(bye.header_named("Reason").unwrap().contains("cause=41"));
}
