//! B2BUA tests: responses, in-dialog requests and teardown are forwarded between the legs, and
//! targets are tried in order. They run one shard without sockets and play both UAs.

mod connected_phones;
mod credentials;
mod delayed_offer;
mod early;
mod endpoint;
mod events;
mod executed_transfers;
mod failover;
mod hooks;
mod identity;
mod interop;
mod pbx;
mod pbx_phones;
pub(crate) mod peers;
mod reasons;
mod redial;
mod redirects;
pub(crate) mod registered;
mod reinvite;
mod relayed;
mod ringing;
mod session_timers;
mod timeouts;
mod tls;
mod transfer;
mod trunks;

use callring_proto::app::{Message, Method, TaskError, TaskOutcome};
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, OTHER, SECOND};

#[test]
fn end_to_end_headers_are_forwarded_and_per_leg_headers_are_not() {
    let mut shard = B2buaFixture::new();
    let extra = "X-Account: 7\r\nRecord-Route: <sip:p;lr>\r\nSupported: 100rel, foo\r\n";
    let sent = shard.caller("INVITE", 1, extra, OFFER);
    assert_eq!(sent, "INVITE to callee");
    let invite = shard.last_request(CALLEE, &Method::Invite);
    assert_eq!(invite.header_named("X-Account"), Some("7"));
    assert_eq!(
        invite.header_named("From").unwrap().split(';').next(),
        Some("\"A\" <sip:a@192.0.2.9>")
    );
    assert_eq!(invite.header_named("To"), Some("<sip:ivr@192.0.2.1>"));
    assert_eq!(invite.header_named("Max-Forwards"), Some("69"));
    assert_eq!(invite.header_named("Record-Route"), None);
    assert_ne!(invite.header_named("Supported"), Some("100rel, foo"));
    assert_eq!(invite.body(), OFFER.as_bytes());
    let sent = shard.respond(CALLEE, &invite, 183, ANSWER);
    assert!(sent.starts_with("183 INVITE to caller"), "{sent}");
    // Early media is sent reliably if the caller supports it.
    let ringing = shard.last_sent();
    assert_eq!(ringing.header_named("X-Said"), Some("by the callee"));
    assert_eq!(ringing.header_named("Require"), Some("100rel"));
    assert_ne!(
        ringing.header_named("Contact"),
        Some("<sip:b@192.0.2.20:5080>")
    );
}

#[test]
fn route_header_policy_is_applied() {
    let mut shard = B2buaFixture::new();
    let extra = "X-Secret-Id: 7\r\nx-secret: 8\r\ns: hush\r\nX-Trunk: one\r\nX-Sec: 9\r\n";
    let invite = shard.dial(extra, OFFER);
    for (name, expected) in [
        ("X-Secret-Id", None),
        ("X-Secret", None),
        ("Subject", None),
        ("X-Sec", Some("9")),
        ("X-Trunk", Some("seven")),
    ] {
        assert_eq!(invite.header_named(name), expected, "{name}");
    }
    let trunks = invite.fields().filter(|field| field.name_text == "X-Trunk");
    assert_eq!(trunks.count(), 1, "an added header replaces the original");
}

/// A call that is routed back to this node gets 482 on its second pass, long before Max-Forwards
/// runs out. The test feeds the node's output for its own address back in.
#[test]
fn routing_loop_is_rejected_with_482() {
    let mut shard = B2buaFixture::new();
    shard.caller_to("me", "INVITE", 1, "", OFFER);
    let here = "192.0.2.1:5060";
    let invite = shard.last_request(here, &Method::Invite);
    assert_eq!(invite.request_uri(), "sip:me@192.0.2.1");
    let sent = shard.receive(here, invite.bytes().clone());
    assert_eq!(sent, "482 INVITE to other");
    let rejection = shard.last_sent();
    let sent = shard.receive(here, rejection.bytes().clone());
    assert_eq!(sent, "ACK to other, 482 INVITE to caller");
}

#[test]
fn bye_from_either_side_ends_both_legs() {
    let mut shard = B2buaFixture::answered();
    let sent = shard.caller("BYE", 2, "", "");
    assert_eq!(sent, "200 BYE to caller, BYE to callee");
    shard.reply(CALLEE, &Method::Bye, 200, "");
    shard.is_empty();
    let mut shard = B2buaFixture::answered();
    let sent = shard.callee("BYE", 1, "");
    assert_eq!(sent, "200 BYE to callee, BYE to caller");
    shard.reply(CALLER, &Method::Bye, 200, "");
    shard.is_empty();
}

#[test]
fn failure_status_decides_whether_next_target_is_tried() {
    for (status, tries_next) in [
        (503, true),
        (500, true),
        (480, true),
        (486, false),
        (603, false),
    ] {
        let mut shard = B2buaFixture::new();
        let invite = shard.dial("", OFFER);
        let sent = shard.respond(CALLEE, &invite, status, "");
        let expected = if tries_next {
            "ACK to callee, INVITE to other".to_owned()
        } else {
            format!("ACK to callee, {status} INVITE to caller")
        };
        assert_eq!(sent, expected);
        if tries_next {
            let invite = shard.last_request(OTHER, &Method::Invite);
            assert_eq!(invite.request_uri(), format!("sip:ivr@{OTHER}"));
            let sent = shard.respond(OTHER, &invite, 200, ANSWER);
            assert_eq!(sent, "ACK to other, 200 INVITE to caller");
        }
    }
}

/// The first target sends nothing for 4 seconds, then 180. The call moves on within seconds, and
/// the late target is cancelled.
#[test]
fn unresponsive_target_fails_over_to_the_next() {
    let mut shard = B2buaFixture::new();
    let invite = shard.dial("", OFFER);
    let sent = shard.advance(SECOND * 9 / 2);
    assert!(sent.ends_with("INVITE to other"), "{sent}");
    assert_eq!(shard.respond(CALLEE, &invite, 180, ""), "CANCEL to callee");
    shard.reply(CALLEE, &Method::Cancel, 200, "");
    shard.respond(CALLEE, &invite, 487, "");
    let sent = shard.reply(OTHER, &Method::Invite, 200, ANSWER);
    assert_eq!(sent, "ACK to other, 200 INVITE to caller");
}

#[test]
fn caller_gets_best_failure_after_all_targets_fail() {
    let mut shard = B2buaFixture::new();
    shard.caller("INVITE", 1, "", OFFER);
    // The ring timeout of 20 seconds applies even to a dead target.
    let sent = shard
        .advance(SECOND * 21)
        .replace(", OPTIONS to callee", "");
    assert!(sent.ends_with("INVITE to other"), "{sent}");
    let sent = shard.reply(OTHER, &Method::Invite, 503, "");
    assert_eq!(sent, "ACK to other, 408 INVITE to caller"); // RFC 3261 16.7
    // The first target responds late, and is cancelled.
    let late = shard.last_request(CALLEE, &Method::Invite);
    assert_eq!(shard.respond(CALLEE, &late, 180, ""), "CANCEL to callee");
    let sent = shard.respond(CALLEE, &late, 200, ANSWER);
    assert_eq!(sent, "ACK to callee, BYE to callee");
    // The callee retransmits nothing after the ACK, so our BYE must be retransmitted.
    assert!(shard.advance(SECOND).contains("BYE to callee"));
    assert_eq!(shard.reply(CALLEE, &Method::Bye, 200, ""), "");
    assert!(!shard.advance(SECOND * 10).contains("BYE"));
    shard.is_empty();
}

/// Starts a call whose route uses a webhook, and completes the webhook task with `outcome`.
fn webhook_call(outcome: TaskOutcome) -> (B2buaFixture, String) {
    let mut shard = B2buaFixture::new();
    let sent = shard.caller_to("asked", "INVITE", 1, "X-Account: 7\r\n", OFFER);
    assert_eq!(sent, "", "it waits for the answer");
    let sent = shard.complete_task(outcome);
    (shard, sent)
}

#[test]
fn routing_webhook_decides_the_route() {
    let answer = |text: &str| Ok(text.to_owned().into());
    let check = |outcome: TaskOutcome, expected: &str| {
        let shown = format!("{outcome:?}");
        assert_eq!(webhook_call(outcome).1, expected, "{shown}");
    };
    let other = format!(r#"{{"to":["sip:x@{OTHER}"],"ring_timeout_s":3}}"#);
    check(answer(&other), "INVITE to other");
    check(answer(r#"{"refuse":486}"#), "486 INVITE to caller");
    // An empty, invalid or missing response falls back to the route's targets.
    check(answer("{}"), "INVITE to callee");
    check(answer("[1"), "INVITE to callee");
    check(answer(r#"{"refuse":200}"#), "INVITE to callee");
    check(answer(r#"{"two":["sip:x@192.0.2.1"]}"#), "INVITE to callee");
    check(Err(TaskError::TimedOut), "INVITE to callee");

    let (mut shard, _) = webhook_call(answer(&other));
    assert_eq!(
        shard.last_request(OTHER, &Method::Invite).request_uri(),
        format!("sip:x@{OTHER}")
    );
    let sent = shard.advance(SECOND * 4);
    assert!(
        sent.contains("408 INVITE to caller"),
        "it rings for three seconds: {sent}"
    );
    let (shard, _) = webhook_call(answer(r#"{"refuse":480,"reason":"Gone Fishing"}"#));
    assert_eq!(shard.last_sent().reason(), "Gone Fishing");
    let payload = &shard.tasks[0].task.payload;
    let json = payload.iter().position(|byte| *byte == b'{').expect("JSON");
    let query: serde_json::Value = serde_json::from_slice(&payload[json..]).expect("JSON");
    let expected = serde_json::json!({
        "method": "INVITE",
        "uri": "sip:asked@192.0.2.1",
        "from": "sip:a@192.0.2.9",
        "to": "sip:asked@192.0.2.1",
        "call_id": "c",
        "source": "192.0.2.9",
        "peer": "carrier",
        "headers": [["Contact", "<sip:a@192.0.2.9:5070>"], ["X-Account", "7"]],
    });
    assert_eq!(query, expected);
}

#[test]
fn cancel_during_routing_webhook_prevents_dialling() {
    let mut shard = B2buaFixture::new();
    shard.caller_to("asked", "INVITE", 1, "", OFFER);
    let sent = shard.caller_to("asked", "CANCEL", 1, "", "");
    assert_eq!(sent, "200 CANCEL to caller, 487 INVITE to caller");
    assert_eq!(shard.complete_task(Ok("{}".into())), "");
    shard.caller_to("asked", "ACK", 1, "", "");
    shard.is_empty();
}

#[test]
fn unresolvable_target_is_skipped() {
    let mut shard = B2buaFixture::new();
    let sent = shard.caller_to("name", "INVITE", 1, "", OFFER);
    assert_eq!(sent, "INVITE to callee");
}

#[test]
fn unroutable_call_is_rejected_immediately() {
    let mut shard = B2buaFixture::new();
    let sent = shard.caller_to("nobody", "INVITE", 1, "", OFFER);
    assert_eq!(sent, "404 INVITE to caller");
}

#[test]
fn cancel_is_forwarded_to_the_callee() {
    let mut shard = B2buaFixture::new();
    let invite = shard.dial("", OFFER);
    let sent = shard.respond(CALLEE, &invite, 180, "");
    assert_eq!(sent, "180 INVITE to caller");
    let sent = shard.caller("CANCEL", 1, "", "");
    assert_eq!(
        sent,
        "200 CANCEL to caller, 487 INVITE to caller, CANCEL to callee"
    );
    shard.reply(CALLEE, &Method::Cancel, 200, "");
    assert_eq!(shard.respond(CALLEE, &invite, 487, ""), "ACK to callee");
    shard.is_empty();
}

#[test]
fn in_dialog_requests_are_forwarded_once() {
    let mut shard = B2buaFixture::answered();
    let hold = OFFER.replace("m=audio 4000", "m=audio 4002");
    assert_eq!(shard.caller("INVITE", 2, "", &hold), "INVITE to callee");
    let request = shard.last_request(CALLEE, &Method::Invite);
    let port = |message: &Message| String::from_utf8_lossy(message.body()).contains("m=audio 4002");
    assert!(port(&request) && request.to_tag() == Some("b"));
    // A retransmission is not forwarded.
    assert_eq!(shard.caller("INVITE", 2, "", &hold), "");
    let sent = shard.respond(CALLEE, &request, 200, &ANSWER.replace("audio 6", "audio 8"));
    assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
    assert!(String::from_utf8_lossy(shard.last_sent().body()).contains("audio 8"));
    shard.caller("ACK", 2, "", "");
    // In the other direction, with a rejection that leaves both sides unchanged.
    assert_eq!(shard.callee("INFO", 1, ""), "INFO to caller");
    let sent = shard.reply(CALLER, &Method::Info, 200, "");
    assert_eq!(sent, "200 INFO to callee");
    assert_eq!(shard.callee("INVITE", 2, &hold), "INVITE to caller");
    let sent = shard.reply(CALLER, &Method::Invite, 488, "");
    assert_eq!(sent, "ACK to caller, 488 INVITE to callee");
    let sent = shard.caller("BYE", 3, "", "");
    assert_eq!(sent, "200 BYE to caller, BYE to callee");
}

const TERMINATED: &str = "terminated;reason=noresource";

/// Sends the callee's NOTIFY for the last REFER that it received.
fn notify(shard: &mut B2buaFixture, cseq: u32, state: &str, line: &str) -> String {
    let refer = shard.last_request(CALLEE, &Method::Refer).cseq_number();
    let event = format!("Event: refer;id={refer}\r\nSubscription-State: {state}\r\n");
    let extra = event + "Content-Type: message/sipfrag\r\n";
    shard.callee_with("NOTIFY", cseq, &extra, line)
}

/// Responds to the latest NOTIFY to the caller, and returns its state and status line.
fn accept_notify(shard: &mut B2buaFixture) -> (String, String) {
    let notify = shard.last_request(CALLER, &Method::Notify);
    shard.respond(CALLER, &notify, 200, "");
    let state = notify
        .header_named("Subscription-State")
        .unwrap_or_default();
    let state = state.split(';').next().unwrap_or_default().to_owned();
    let line = String::from_utf8_lossy(notify.body()).trim().to_owned();
    (state, line)
}

// The final NOTIFY of the last REFER arrives before that REFER's response.
#[test]
fn refer_and_its_notifies_are_forwarded() {
    let mut shard = B2buaFixture::answered();
    let refer = "Refer-To: <sip:c@192.0.2.77>\r\nReferred-By: <sip:a@192.0.2.9>\r\n";
    assert_eq!(shard.caller("REFER", 2, refer, ""), "REFER to callee");
    let request = shard.last_request(CALLEE, &Method::Refer);
    assert_eq!(request.header_named("Refer-To"), Some("<sip:c@192.0.2.77>"));
    assert_eq!(
        request.header_named("Referred-By"),
        Some("<sip:a@192.0.2.9>")
    );
    let sent = shard.respond(CALLEE, &request, 202, "");
    assert_eq!(sent, "202 REFER to caller, NOTIFY to caller");
    let trying = ("active".to_owned(), "SIP/2.0 100 Trying".to_owned());
    assert_eq!(accept_notify(&mut shard), trying);
    let sent = notify(&mut shard, 1, "active;expires=60", "SIP/2.0 100 Trying");
    assert_eq!(sent, "200 NOTIFY to callee");
    let sent = notify(&mut shard, 2, TERMINATED, "SIP/2.0 200 OK");
    assert_eq!(sent, "200 NOTIFY to callee, NOTIFY to caller");
    let ok = ("terminated".to_owned(), "SIP/2.0 200 OK".to_owned());
    assert_eq!(accept_notify(&mut shard), ok);
    // One REFER is rejected, and another's final NOTIFY precedes its response.
    assert_eq!(shard.caller("REFER", 3, refer, ""), "REFER to callee");
    let sent = shard.reply(CALLEE, &Method::Refer, 603, "");
    assert_eq!(sent, "603 REFER to caller");
    assert_eq!(shard.caller("REFER", 4, refer, ""), "REFER to callee");
    let request = shard.last_request(CALLEE, &Method::Refer);
    let sent = notify(&mut shard, 3, TERMINATED, "SIP/2.0 486 Busy");
    assert_eq!(sent, "200 NOTIFY to callee");
    shard.respond(CALLEE, &request, 202, "");
    shard.advance(SECOND);
    let busy = ("terminated".to_owned(), "SIP/2.0 486 Busy".to_owned());
    assert_eq!(accept_notify(&mut shard), busy);
    shard.caller("BYE", 5, "", "");
    shard.reply(CALLEE, &Method::Bye, 200, "");
    shard.is_empty();
}

// Neither the initial INVITE nor the re-INVITE has SDP, so the offers are in the 200s.
#[test]
fn delayed_offer_is_answered_from_the_other_ack() {
    let mut shard = B2buaFixture::new();
    let sent = shard.caller("INVITE", 1, "", "");
    assert!(sent.ends_with("INVITE to callee"), "{sent}");
    let request = shard.last_request(CALLEE, &Method::Invite);
    assert_eq!(request.body(), b"");
    // An offer in a reliable 183 would need an answer before the caller could give one.
    assert_eq!(request.header_named("Supported"), Some("timer"));
    let sent = shard.respond(CALLEE, &request, 200, OFFER);
    assert_eq!(sent, "200 INVITE to caller", "no ACK without an answer");
    assert_eq!(shard.last_sent().body(), OFFER.as_bytes());
    let sent = shard.respond(CALLEE, &request, 200, OFFER);
    assert_eq!(sent, "", "nor for a retransmission");
    assert_eq!(shard.caller("ACK", 1, "", ANSWER), "ACK to callee");
    assert_eq!(
        shard.last_request(CALLEE, &Method::Ack).body(),
        ANSWER.as_bytes()
    );
    assert_eq!(shard.respond(CALLEE, &request, 200, OFFER), "ACK to callee");
    let sent = shard.callee("INVITE", 1, "");
    assert_eq!(sent, "INVITE to caller");
    let request = shard.last_request(CALLER, &Method::Invite);
    let again = OFFER.replace("m=audio 4000", "m=audio 4002");
    let sent = shard.respond(CALLER, &request, 200, &again);
    assert_eq!(sent, "200 INVITE to callee");
    let answer = ANSWER.replace("m=audio 6", "m=audio 8");
    assert_eq!(shard.callee("ACK", 1, &answer), "ACK to caller");
    let ack = shard.last_request(CALLER, &Method::Ack);
    assert!(String::from_utf8_lossy(ack.body()).contains("m=audio 8"));
    let sent = shard.caller("BYE", 2, "", "");
    assert_eq!(sent, "200 BYE to caller, BYE to callee");
    shard.reply(CALLEE, &Method::Bye, 200, "");
    shard.is_empty();
}

// The caller never sends its ACK.
#[test]
fn callee_is_released_if_its_offer_is_never_answered() {
    let mut shard = B2buaFixture::new();
    let request = shard.dial("", "");
    shard.respond(CALLEE, &request, 200, OFFER);
    let sent = shard.advance(SECOND * 33);
    let at = |what: &str| sent.find(what).unwrap_or_else(|| panic!("{what}: {sent}"));
    assert!(at("ACK to callee") < at("BYE to callee"));
    at("BYE to caller");
    shard.is_empty();
}

/// UAs use the Reason header (RFC 3326) to decide whether to show a missed call.
#[test]
fn reason_header_in_bye_and_cancel_is_forwarded() {
    const REASON: &str = "SIP;cause=200;text=\"Call completed elsewhere\"";
    let extra = format!("Reason: {REASON}\r\nX-Secret: 7\r\n");
    let check = |message: &Message| {
        assert_eq!(message.header_named("Reason"), Some(REASON));
        assert_eq!(message.header_named("X-Secret"), None);
    };
    let mut shard = B2buaFixture::new();
    let invite = shard.dial("", OFFER);
    // RFC 3261 9.1: the CANCEL waits for a provisional response.
    let sent = shard.caller("CANCEL", 1, &extra, "");
    assert_eq!(sent, "200 CANCEL to caller, 487 INVITE to caller");
    assert_eq!(shard.respond(CALLEE, &invite, 180, ""), "CANCEL to callee");
    check(&shard.last_request(CALLEE, &Method::Cancel));
    let mut shard = B2buaFixture::answered();
    shard.caller("BYE", 2, &extra, "");
    check(&shard.last_request(CALLEE, &Method::Bye));
    let mut shard = B2buaFixture::answered();
    shard.callee_with("BYE", 1, &extra, "");
    check(&shard.last_request(CALLER, &Method::Bye));
}
