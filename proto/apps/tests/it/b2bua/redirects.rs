//! Goal: a callee that sends calls elsewhere is followed only where a route says so, only to where
//! calls go anyway, and not for ever; otherwise the caller hears where the callee may be.

use std::net::IpAddr;

use callring_apps::b2bua::{Plan, Redirects, Router};
use callring_proto::app::{Message, Method, Reply, Source};
use callring_proto::sip::ResponseBuilder;

use callring_testkit::{ANSWER, CALLEE, Desk, OFFER, OTHER};

struct Table(Redirects);

impl Router for Table {
    fn route(&self, _: &Message, _: Source<'_>) -> Result<Plan, Reply> {
        let targets = vec![format!("sip:a@{CALLEE}")];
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

/// The callee's last INVITE is answered by 302 with this Contact.
fn moves(desk: &mut Desk, who: &str, contact: &str) -> String {
    let invite = desk.asked(who, &Method::Invite);
    let reply = ResponseBuilder::new(&invite, 302)
        .to_tag("b")
        .contact(contact);
    desk.receive(who, reply.build().expect("a response"))
}

fn desk(redirects: Redirects) -> Desk {
    let mut desk = Desk::with(Table(redirects));
    desk.caller("INVITE", 1, "", OFFER);
    desk
}

#[test]
fn who_is_elsewhere_is_called_there() {
    let mut desk = desk(Redirects::Follow);
    let contacts = format!(
        "<sip:out@198.51.100.1>, \"a, <b>\" <sip:later@{CALLEE}>;q=0.2, <sip:c@{OTHER}?Subject=x>"
    );
    assert_eq!(
        moves(&mut desk, CALLEE, &contacts),
        "ACK to callee, INVITE to other"
    );
    let invite = desk.asked(OTHER, &Method::Invite);
    assert_eq!(invite.request_uri(), format!("sip:c@{OTHER}"));
    // Back to where it came from is no way on; what is left is tried.
    let said = moves(&mut desk, OTHER, &format!("<sip:a@{CALLEE}>"));
    assert_eq!(said, "ACK to other, INVITE to callee");
    let invite = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(invite.request_uri(), format!("sip:later@{CALLEE}"));
    let said = desk.answers(CALLEE, &invite, 200, ANSWER);
    assert_eq!(said, "ACK to callee, 200 INVITE to caller");
}

/// Goal: where the call was sent on to somebody busy, busy is what the caller hears.
#[test]
fn a_redirection_that_was_followed_is_no_answer() {
    let mut desk = desk(Redirects::Follow);
    let said = moves(&mut desk, CALLEE, &format!("<sip:later@{CALLEE}>"));
    assert_eq!(said, "ACK to callee, INVITE to callee");
    let invite = desk.asked(CALLEE, &Method::Invite);
    let said = desk.answers(CALLEE, &invite, 486, "");
    assert_eq!(said, "ACK to callee, 486 INVITE to caller");
}

#[test]
fn who_is_not_to_be_followed_is_told_of() {
    for (redirects, contact) in [
        (Redirects::Pass, "<sip:c@192.0.2.30:5090>"),
        (Redirects::Follow, "<sip:c@198.51.100.1>"),
        (Redirects::Follow, "<tel:+4930123>"),
    ] {
        let mut desk = desk(redirects);
        let said = moves(&mut desk, CALLEE, contact);
        assert_eq!(said, "ACK to callee, 302 INVITE to caller");
        assert_eq!(desk.newest().header_named("Contact"), Some(contact));
    }
}

#[test]
fn a_call_that_is_sent_on_and_on_ends() {
    let mut desk = desk(Redirects::Follow);
    for hop in 0..20 {
        let said = moves(&mut desk, CALLEE, &format!("<sip:{hop}@{CALLEE}>"));
        if said.contains("302") {
            assert_eq!(hop, 7);
            return;
        }
        assert_eq!(said, "ACK to callee, INVITE to callee");
    }
    panic!("it goes on for ever");
}
