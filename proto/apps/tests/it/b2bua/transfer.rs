//! Attended transfer through the B2BUA, where each UA knows a different ID for the dialog to
//! replace (RFC 3891). The tests refer a third UA into an established call.

use callring_apps::routing::{Plan, Router};
use callring_proto::app::{Message, Method, Reply, Source};
use callring_proto::sip::HeaderName;
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, OFFER, OTHER, SECOND, request};

/// Returns an established call's dialog ID as the callee knows it, and as the caller gives it out.
fn dialog_ids(shard: &B2buaFixture) -> (String, String) {
    let ack = shard.last_request(CALLEE, &Method::Ack);
    let callee = format!(
        "{};to-tag=b;from-tag={}",
        ack.call_id(),
        ack.from_tag().unwrap()
    );
    let caller = format!("c;to-tag={};from-tag=a", shard.tag_of_caller());
    (callee, caller)
}

fn invite_with_replaces(shard: &mut B2buaFixture, to: &str, replaces: &str) -> String {
    let extra = format!("Require: replaces\nReplaces: {replaces}\n");
    let invite = request("INVITE", "third", 1, "other", &extra)
        .sent_by(OTHER)
        .sdp(OFFER);
    let invite = invite.uri(&format!("sip:{to}")).to(&format!("<sip:{to}>"));
    shard.receive(OTHER, invite.from(&format!("<sip:d@{OTHER}>")).bytes())
}

fn refer_to(name: &str) -> String {
    let name = name.replace(';', "%3B").replace('=', "%3D");
    format!("<sip:b@{CALLEE}?Replaces={name}&Require=replaces>")
}

/// Sends a REFER from the caller that names its own dialog.
fn send_refer(shard: &mut B2buaFixture) {
    let extra = format!("Refer-To: {}\r\n", refer_to(&dialog_ids(shard).1));
    assert_eq!(shard.caller("REFER", 2, &extra, ""), "REFER to callee");
    shard.reply(CALLEE, &Method::Refer, 202, "");
}

/// An eavesdropper that knows the dialog ID gets the same response as for an ended call.
#[test]
fn replaces_from_unknown_source_without_refer_gets_481() {
    for long_ago in [false, true] {
        for by_callee_name in [false, true] {
            let mut shard = B2buaFixture::answered();
            let (callee, caller) = dialog_ids(&shard);
            if long_ago {
                send_refer(&mut shard);
                shard.advance(SECOND * 33);
            }
            let named = if by_callee_name { &callee } else { &caller };
            let sent = invite_with_replaces(&mut shard, "one@192.0.2.1", named);
            assert_eq!(sent, "481 INVITE to other");
            assert_eq!(shard.caller("INFO", 3, "", ""), "INFO to callee");
        }
    }
}

#[test]
fn replaces_from_a_peer_needs_no_refer() {
    struct Peers;
    impl Router for Peers {
        fn route(&self, invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
            callring_testkit::route(invite, source)
        }

        fn peer_from<'a>(&'a self, _: Source<'a>) -> Option<&'a str> {
            Some("exchange")
        }
    }
    let mut shard = B2buaFixture::with(Peers);
    shard.caller("INVITE", 1, "", OFFER);
    shard.reply(CALLEE, &Method::Invite, 200, ANSWER);
    let (_, caller) = dialog_ids(&shard);
    let sent = invite_with_replaces(&mut shard, "192.0.2.1", &caller);
    assert_eq!(sent, "INVITE to callee");
}

#[test]
fn replaces_reaches_the_other_leg() {
    for by_callee_name in [false, true] {
        let mut shard = B2buaFixture::answered();
        let (callee, caller) = dialog_ids(&shard);
        let named = if by_callee_name { &callee } else { &caller };
        send_refer(&mut shard);
        // No route matches the address in our Contact.
        let sent = invite_with_replaces(&mut shard, "192.0.2.1", named);
        assert_eq!(sent, "INVITE to callee");
        let invite = shard.last_request(CALLEE, &Method::Invite);
        assert_eq!(invite.header_named("Replaces"), Some(callee.as_str()));
        assert_eq!(invite.header_named("Require"), Some("replaces"));
        assert_eq!(invite.request_uri(), format!("sip:b@{CALLEE}"));
        let sent = shard.respond(CALLEE, &invite, 200, ANSWER);
        assert_eq!(sent, "ACK to callee, 200 INVITE to other");
    }
}

#[test]
fn ended_call_cannot_be_replaced() {
    let mut shard = B2buaFixture::answered();
    let (_, caller) = dialog_ids(&shard);
    shard.caller("BYE", 2, "", "");
    shard.reply(CALLEE, &Method::Bye, 200, "");
    let mut sent = invite_with_replaces(&mut shard, "192.0.2.1", &caller);
    sent += &shard.advance(SECOND * 6);
    assert!(sent.contains("481 INVITE to other"), "{sent}");
    // Another system's dialog ID is forwarded unchanged.
    let mut shard = B2buaFixture::new();
    let foreign = "x@192.0.2.77;to-tag=1;from-tag=2;early-only";
    let sent = invite_with_replaces(&mut shard, "one@192.0.2.1", foreign);
    assert_eq!(sent, "INVITE to callee");
    let invite = shard.last_request(CALLEE, &Method::Invite);
    assert_eq!(invite.header_named("Replaces"), Some(foreign));
}

#[test]
fn replaces_in_refer_to_is_translated() {
    let mut shard = B2buaFixture::answered();
    let (callee, _) = dialog_ids(&shard);
    send_refer(&mut shard);
    let refer = shard.last_request(CALLEE, &Method::Refer);
    assert_eq!(
        refer.header_named("Refer-To"),
        Some(refer_to(&callee).as_str())
    );
}

#[test]
fn supported_replaces_is_forwarded() {
    for (supported, expected) in [("100rel, replaces", true), ("100rel", false)] {
        let mut shard = B2buaFixture::new();
        let invite = shard.dial(&format!("Supported: {supported}\r\n"), OFFER);
        assert_eq!(invite.lists(HeaderName::Supported, "replaces"), expected);
    }
}

/// RFC 5589 7.3: the transferee calls our Contact, which has no user part.
#[test]
fn replaces_needs_no_user_part() {
    let route = |invite: &Message, source: Source<'_>| {
        callring_testkit::route(invite, source).map_err(|_| Reply::new(484))
    };
    let mut shard = B2buaFixture::with(route).established();
    let (_, caller) = dialog_ids(&shard);
    send_refer(&mut shard);
    let sent = invite_with_replaces(&mut shard, "192.0.2.1", &caller);
    assert_eq!(sent, "INVITE to callee");
}
