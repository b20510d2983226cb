//! Goal: a call whose phones are gone ends by itself, whether they know session timers or not
//! (RFC 4028); one whose phones are there goes on.

use callring_apps::B2bua;
use callring_proto::app::{Apps, Method};

use callring_testkit::{ANSWER, CALLEE, CALLER, Desk, OFFER, SECOND, route};

fn desk() -> Desk {
    let apps = Apps::from(B2bua::new(route)).session_expires(Some(1_800));
    let mut desk = Desk::running(apps);
    desk.caller("INVITE", 1, "", OFFER);
    let invite = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(invite.header_named("Session-Expires"), Some("1800"));
    desk.answers(CALLEE, &invite, 200, ANSWER);
    let said = desk.newest().header_named("Session-Expires");
    assert_eq!(said, Some("1800;refresher=uas"));
    desk.caller("ACK", 1, "", "");
    desk
}

#[test]
fn both_phones_are_asked_whether_they_are_there() {
    let mut desk = desk();
    assert_eq!(desk.pass(SECOND * 899), "");
    for _ in 0..3 {
        let said = desk.pass(SECOND * 2);
        assert!(said.contains("INVITE to caller"), "{said}");
        assert!(said.contains("INVITE to callee"), "{said}");
        for (who, body) in [(CALLER, OFFER), (CALLEE, ANSWER)] {
            let asked = desk.asked(who, &Method::Invite);
            let said = desk.answers(who, &asked, 200, body);
            assert!(said.starts_with("ACK to "), "{said}");
        }
        assert_eq!(desk.pass(SECOND * 898), "");
    }
}

/// A phone whose network was away for a minute has its call.
#[test]
fn a_phone_that_comes_back_goes_on() {
    let mut desk = desk();
    desk.pass(SECOND * 901);
    let asked = desk.asked(CALLER, &Method::Invite);
    desk.answers(CALLER, &asked, 200, OFFER);
    desk.pass(SECOND * 95);
    let asked = desk.asked(CALLEE, &Method::Invite);
    desk.answers(CALLEE, &asked, 200, ANSWER);
    assert_eq!(desk.pass(SECOND * 800), "");
}

#[test]
fn a_call_without_phones_ends_at_both_ends() {
    let mut desk = desk();
    desk.pass(SECOND * 901);
    let asked = desk.asked(CALLER, &Method::Invite);
    desk.answers(CALLER, &asked, 200, OFFER);
    // The callee's machine has lost its power: it is asked for as long as the session may live.
    let said = desk.pass(SECOND * 860);
    assert!(
        said.contains("INVITE to callee") && !said.contains("BYE"),
        "{said}"
    );
    let said = desk.pass(SECOND * 20);
    assert!(said.contains("BYE to callee"), "{said}");
    assert!(said.contains("BYE to caller"), "{said}");
    desk.is_empty();
}
