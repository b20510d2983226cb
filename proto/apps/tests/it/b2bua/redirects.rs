//! A 3xx is followed only if the route allows it, only to permitted addresses, with the rights of
//! its sender, and a limited number of times. Otherwise it is forwarded to the caller.

use std::net::IpAddr;

use callring_apps::routing::{Plan, Redirects, Router};
use callring_proto::app::{Message, Method, Reply, Source};
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, CALLER, OFFER, OTHER, response};

struct Table(Redirects);

impl Router for Table {
    /// The caller reaches one target. The callees may call any URI but a premium number, and their
    /// short numbers lead to another server.
    fn route(&self, invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
        let targets = vec![match invite.request_uri() {
            _ if CALLER.starts_with(&format!("{}:", source.address)) => format!("sip:a@{CALLEE}"),
            uri if uri.starts_with("sip:0900") => return Err(Reply::new(404)),
            uri if uri.starts_with("sip:55@") => format!("sip:+493055@{OTHER}"),
            uri => uri.to_owned(),
        }];
        Ok(Plan {
            targets,
            redirects: self.0,
            ..Plan::default()
        })
    }

    fn peer_at(&self, address: IpAddr) -> Option<&str> {
        let known = address.to_string().starts_with("192.0.2.");
        known.then_some("office")
    }
}

/// Responds to the UA's last INVITE with a 302 and this Contact.
fn moves(shard: &mut B2buaFixture, ua: &str, contact: &str) -> String {
    let invite = shard.last_request(ua, &Method::Invite);
    let extra = format!("To-tag: b\nContact: {contact}");
    shard.receive(ua, response(&invite, 302, &extra, ""))
}

fn setup(redirects: Redirects) -> B2buaFixture {
    let mut shard = B2buaFixture::with(Table(redirects));
    shard.caller("INVITE", 1, "", OFFER);
    shard
}

#[test]
fn redirect_contacts_are_tried_by_q_value() {
    let mut shard = setup(Redirects::Follow);
    let contacts = format!(
        "<sip:out@198.51.100.1>, \"a, <b>\" <sip:later@{CALLEE}>;q=0.2, <sip:c@{OTHER}?Subject=x>"
    );
    let sent = moves(&mut shard, CALLEE, &contacts);
    assert_eq!(sent, "ACK to callee, INVITE to other");
    let invite = shard.last_request(OTHER, &Method::Invite);
    assert_eq!(invite.request_uri(), format!("sip:c@{OTHER}"));
    // A target that was already tried is skipped, and the remaining one is tried.
    let sent = moves(&mut shard, OTHER, &format!("<sip:a@{CALLEE}>"));
    assert_eq!(sent, "ACK to other, INVITE to callee");
    let invite = shard.last_request(CALLEE, &Method::Invite);
    assert_eq!(invite.request_uri(), format!("sip:later@{CALLEE}"));
    let sent = shard.respond(CALLEE, &invite, 200, ANSWER);
    assert_eq!(sent, "ACK to callee, 200 INVITE to caller");
}

/// If the redirect target is busy, the caller gets 486 and not the 302.
#[test]
fn followed_redirect_is_not_the_final_response() {
    let mut shard = setup(Redirects::Follow);
    let sent = moves(&mut shard, CALLEE, &format!("<sip:later@{CALLEE}>"));
    assert_eq!(sent, "ACK to callee, INVITE to callee");
    let sent = shard.reply(CALLEE, &Method::Invite, 486, "");
    assert_eq!(sent, "ACK to callee, 486 INVITE to caller");
}

#[test]
fn disallowed_redirect_is_forwarded_to_the_caller() {
    for (redirects, contact) in [
        (Redirects::Pass, "<sip:c@192.0.2.30:5090>"),
        (Redirects::Follow, "<sip:c@198.51.100.1>"),
        (Redirects::Follow, "<tel:+4930123>"),
    ] {
        let mut shard = setup(redirects);
        let sent = moves(&mut shard, CALLEE, contact);
        assert_eq!(sent, "ACK to callee, 302 INVITE to caller");
        assert_eq!(shard.last_sent().header_named("Contact"), Some(contact));
    }
}

#[test]
fn contact_is_dialled_only_as_the_routes_of_its_sender_allow() {
    let mut shard = setup(Redirects::Follow);
    let sent = moves(&mut shard, CALLEE, &format!("<sip:0900@{OTHER}>"));
    assert_eq!(sent, "ACK to callee, 480 INVITE to caller");

    let mut shard = setup(Redirects::Follow);
    moves(&mut shard, CALLEE, &format!("<sip:55@{OTHER}>"));
    let invite = shard.last_request(OTHER, &Method::Invite);
    assert_eq!(invite.request_uri(), format!("sip:+493055@{OTHER}"));
}

#[test]
fn redirect_chain_is_limited() {
    let mut shard = setup(Redirects::Follow);
    for hop in 0..20 {
        let sent = moves(&mut shard, CALLEE, &format!("<sip:{hop}@{CALLEE}>"));
        if sent.contains("302") {
            assert_eq!(hop, 7);
            return;
        }
        assert_eq!(sent, "ACK to callee, INVITE to callee");
    }
    panic!("it goes on for ever");
}
