//! Subscriptions inside a bridged call: the outcome of a REFER, and other event packages.

use callring_apps::routing::Plan;
use callring_proto::app::{Message, Method, Reply, Source};
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, SECOND, response, route};

/// Lets the caller transfer the callee, and ends the call before the outcome is known.
pub(super) fn transfer_and_hang_up(shard: &mut B2buaFixture, by_caller: bool) {
    shard.caller("REFER", 2, "Refer-To: <sip:c@192.0.2.7>\r\n", "");
    let sent = shard.reply(CALLEE, &Method::Refer, 202, "");
    assert_eq!(sent, "202 REFER to caller, NOTIFY to caller");
    shard.reply(CALLER, &Method::Notify, 200, "");
    if by_caller {
        shard.caller("BYE", 3, "", "");
        shard.reply(CALLEE, &Method::Bye, 200, "");
    } else {
        shard.callee("BYE", 1, "");
        shard.reply(CALLER, &Method::Bye, 200, "");
    }
}

pub(super) fn assert_outcome_is_forwarded(shard: &mut B2buaFixture) {
    let last = "Event: refer\r\nSubscription-State: terminated\r\nc: message/sipfrag\r\n";
    let sent = shard.callee_with("NOTIFY", 2, last, "SIP/2.0 200 OK\r\n");
    assert_eq!(sent, "200 NOTIFY to callee, NOTIFY to caller");
    assert_eq!(shard.last_sent().header_named("Event"), Some("refer;id=2"));
    assert_eq!(shard.last_sent().body(), b"SIP/2.0 200 OK\r\n");
    shard.reply(CALLER, &Method::Notify, 200, "");
    assert_eq!(shard.advance(SECOND * 180), "");
    shard.is_empty();
}

#[test]
fn transfer_outcome_is_forwarded_after_bye() {
    for by_caller in [false, true] {
        for delay in [0, 170] {
            let mut shard = B2buaFixture::answered();
            transfer_and_hang_up(&mut shard, by_caller);
            assert_eq!(shard.advance(SECOND * delay), "");
            assert_outcome_is_forwarded(&mut shard);
        }
    }
}

#[test]
fn subscription_without_outcome_expires_after_bye() {
    let mut shard = B2buaFixture::answered();
    transfer_and_hang_up(&mut shard, true);
    assert_eq!(shard.advance(SECOND * 180), "");
    shard.is_empty();
}

fn route_with_pass_list(invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
    let mut plan = route(invite, source)?;
    plan.header_policy.pass = vec!["X-*".to_owned()];
    Ok(plan)
}

#[test]
fn subscribe_and_notify_pass_with_their_headers() {
    let mut shard = B2buaFixture::with(route_with_pass_list).established();
    let sent = shard.caller("SUBSCRIBE", 2, "Event: kpml\r\nExpires: 600\r\n", "");
    assert_eq!(sent, "SUBSCRIBE to callee");
    let subscribe = shard.last_sent().clone();
    assert_eq!(subscribe.header_named("Event"), Some("kpml"));
    assert_eq!(subscribe.expires(), Some(600));
    let sent = shard.receive(CALLEE, response(&subscribe, 200, "Expires: 300\n", ""));
    assert_eq!(sent, "200 SUBSCRIBE to caller");
    assert_eq!(shard.last_sent().expires(), Some(300));
    assert_eq!(shard.advance(SECOND * 60), "");

    let fields = "Event: kpml\r\nSubscription-State: active\r\nc: text/xml\r\n";
    assert_eq!(
        shard.callee_with("NOTIFY", 1, fields, "<a/>"),
        "NOTIFY to caller"
    );
    assert_eq!(
        shard.last_sent().header_named("Subscription-State"),
        Some("active")
    );
    assert_eq!(shard.last_sent().body(), b"<a/>");
    // The 481 ends the subscription, but not the call.
    assert_eq!(
        shard.reply(CALLER, &Method::Notify, 481, ""),
        "481 NOTIFY to callee"
    );
    assert_eq!(
        shard.caller("REFER", 3, "Refer-To: <sip:c@h>\r\n", ""),
        "REFER to callee"
    );
    assert_eq!(
        shard.last_sent().header_named("Refer-To"),
        Some("<sip:c@h>")
    );
}

#[test]
fn events_pass_while_the_callee_rings() {
    for (method, status) in [
        (Method::Notify, 200),
        (Method::Subscribe, 200),
        (Method::Subscribe, 489),
    ] {
        let mut shard = B2buaFixture::new();
        let invite = shard.dial("", OFFER);
        shard.respond(CALLEE, &invite, 180, "");
        let sent = shard.caller(method.as_str(), 2, "Event: hold\r\n", "");
        assert_eq!(sent, format!("{method} to callee"));
        let sent = shard.reply(CALLEE, &method, status, "");
        assert_eq!(sent, format!("{status} {method} to caller"));
        let sent = shard.respond(CALLEE, &invite, 200, ANSWER);
        assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
    }
}
