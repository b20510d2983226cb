//! Calls, in-dialog requests and the expiry of a binding agree on where a phone is (SIP.md S6).

use callring_proto::app::{Apps, Method};
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, OFFER, authorization, request, response};

use crate::b2bua::registered::setup_with;

const SOURCE: &str = "9.9.9.9:31000";

/// A phone's Via and Contact, the address at which it receives requests, and its granted expiry.
const PHONES: [(&str, &str, &str, &str); 10] = [
    ("9.9.9.9:31000;rport", SOURCE, SOURCE, "600"),
    ("10.0.0.5;rport", "10.0.0.5", SOURCE, "60"),
    ("10.0.0.5;rport", SOURCE, SOURCE, "60"),
    ("9.9.9.9:5060;rport", "9.9.9.9:5060", SOURCE, "60"),
    ("9.9.9.9;rport", "9.9.9.9", SOURCE, "60"),
    ("9.9.9.9:31000;rport", "9.9.9.9", SOURCE, "60"),
    ("0.0.0.0:5076;rport", "0.0.0.0:5076", SOURCE, "60"),
    ("192.0.0.4:31000;rport", "192.0.0.4:31000", SOURCE, "60"),
    ("25.1.2.3;rport", "25.1.2.3", SOURCE, "60"),
    ("9.9.9.9:5060", "9.9.9.9:5060", "9.9.9.9:5060", "600"),
];

fn requests_at(shard: &B2buaFixture, address: &str) -> Vec<String> {
    let sent = shard.sent_to(address);
    let requests = sent.iter().filter(|message| message.is_request());
    requests
        .map(|request| request.method().to_string())
        .collect()
}

#[test]
fn caller_receives_the_bye() {
    for (via, contact, address, _) in PHONES {
        let (mut shard, contact) = (B2buaFixture::new(), format!("<sip:a@{contact}>"));
        let invite = shard.request("INVITE", 1, "").sent_by(via).sdp(OFFER);
        shard.receive(SOURCE, invite.contact(&contact).bytes());
        shard.reply(CALLEE, &Method::Invite, 200, ANSWER);
        // The phone corrects its Via from our response, which does not refresh the target.
        for (method, cseq) in [("ACK", 1), ("OPTIONS", 2)] {
            let next = shard.request(method, cseq, "").sent_by(address);
            shard.receive(SOURCE, next.contact("").bytes());
        }
        shard.callee("BYE", 1, "");
        assert_eq!(requests_at(&shard, address), ["BYE"], "{via} {contact}");
    }
}

#[test]
fn registered_phone_receives_invite_ack_and_bye() {
    for (via, contact, address, expires) in PHONES {
        let (mut shard, contact) = (setup_with("", Apps::from), format!("<sip:b@{contact}>"));
        let register = |cseq: u32, extra: &str| {
            let register = request("REGISTER", "r", cseq, &cseq.to_string(), extra).sent_by(via);
            register.to("<sip:b@example.com>").contact(&contact).bytes()
        };
        shard.receive(SOURCE, register(1, ""));
        let credentials = authorization(shard.last_sent(), "REGISTER", ("b", "builder"));
        shard.receive(SOURCE, register(2, &credentials));
        let granted = shard.last_sent().contact().unwrap().params.value("expires");
        assert_eq!(granted, Some(expires), "{via} {contact}");
        shard.caller("INVITE", 1, "", OFFER);
        let invite = shard.last_request(address, &Method::Invite);
        let extra = format!("To-tag: b\nContact: {contact}");
        shard.receive(SOURCE, response(&invite, 180, &extra, ""));
        shard.receive(SOURCE, response(&invite, 200, &extra, ANSWER));
        shard.caller("ACK", 1, "", "");
        shard.caller("BYE", 2, "", "");
        assert_eq!(
            requests_at(&shard, address),
            ["INVITE", "ACK", "BYE"],
            "{via} {contact}"
        );
    }
}

#[test]
fn unroutable_contact_in_the_2xx_to_a_reinvite_is_not_used() {
    let mut shard = B2buaFixture::answered();
    shard.caller("INVITE", 2, "", OFFER);
    let invite = shard.last_request(CALLEE, &Method::Invite);
    let sent = shard.receive(
        CALLEE,
        response(&invite, 200, "Contact: <sip:b@0.0.0.0>", ANSWER),
    );
    assert!(sent.contains("ACK to callee"), "{sent}");
}

#[test]
fn notify_keep_alive_gets_200() {
    for (event, status) in [
        ("Event: keep-alive\n", 200),
        ("o: Keep-Alive;x\n", 200),
        ("Event: refer\n", 481),
    ] {
        let sent = B2buaFixture::new().caller("NOTIFY", 1, event, "");
        assert_eq!(sent, format!("{status} NOTIFY to caller"));
    }
}
