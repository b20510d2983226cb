//! Goal: by a signal both phones agree on their media anew, whatever comes between. Method: as in
//! the file above.

use callring_proto::app::Method;

use callring_testkit::{ANSWER, CALLEE, CALLER, Desk, OFFER, SECOND};

const SIGNAL: &str = r#"{"reinvite":{}}"#;

/// The callee has made its offer, and the caller is asked with it.
fn offered() -> Desk {
    let mut desk = Desk::answered();
    assert_eq!(desk.signal(SIGNAL), "INVITE to callee");
    let invite = desk.asked(CALLEE, &Method::Invite);
    assert!(invite.body().is_empty(), "it makes the offer");
    assert_eq!(
        desk.answers(CALLEE, &invite, 200, ANSWER),
        "INVITE to caller"
    );
    let invite = desk.asked(CALLER, &Method::Invite);
    assert_eq!(invite.body(), ANSWER.as_bytes());
    desk
}

#[test]
fn the_offer_of_one_phone_is_answered_by_the_other() {
    let mut desk = offered();
    assert_eq!(desk.signal(SIGNAL), "", "one at a time");
    let invite = desk.asked(CALLER, &Method::Invite);
    let said = desk.answers(CALLER, &invite, 200, OFFER);
    assert_eq!(said, "ACK to caller, ACK to callee");
    assert!(desk.asked(CALLER, &Method::Ack).body().is_empty());
    let ack = desk.asked(CALLEE, &Method::Ack);
    assert_eq!(ack.body(), OFFER.as_bytes());
    assert_eq!(desk.pass(SECOND * 60), "");
    assert_eq!(desk.signal(SIGNAL), "INVITE to callee", "and again");
}

#[test]
fn who_refuses_is_asked_again_later() {
    let mut desk = offered();
    let invite = desk.asked(CALLER, &Method::Invite);
    let said = desk.answers(CALLER, &invite, 491, "");
    assert_eq!(said, "ACK to caller, ACK to callee");
    // The callee hears what it has had before: its session goes on.
    assert!(!desk.asked(CALLEE, &Method::Ack).body().is_empty());
    assert!(desk.pass(SECOND * 4).starts_with("INVITE to callee"));
    for tries in 2..=4 {
        let invite = desk.asked(CALLEE, &Method::Invite);
        assert_eq!(desk.answers(CALLEE, &invite, 488, ""), "ACK to callee");
        let said = desk.pass(SECOND * 4);
        assert_eq!(
            said.starts_with("INVITE to callee"),
            tries < 4,
            "{tries}: {said}"
        );
    }
    assert_eq!(
        desk.signal(SIGNAL),
        "INVITE to callee",
        "another signal counts"
    );
}

/// Goal: what a phone refuses as UPDATE though its Allow has that, it is asked by re-INVITE.
#[test]
fn a_phone_that_knows_no_update_after_all_is_asked_otherwise() {
    let mut desk = Desk::answered();
    let allow = "Allow: INVITE, ACK, BYE, UPDATE\r\nContent-Length: 0\r\n\r\n";
    assert_eq!(desk.callee_says("UPDATE", 7, allow), "200 UPDATE to callee");
    assert_eq!(desk.caller("UPDATE", 2, "", OFFER), "UPDATE to callee");
    let update = desk.asked(CALLEE, &Method::Update);
    assert_eq!(desk.answers(CALLEE, &update, 405, ""), "INVITE to callee");
    let invite = desk.asked(CALLEE, &Method::Invite);
    assert_eq!(invite.body(), OFFER.as_bytes());
    let said = desk.answers(CALLEE, &invite, 200, ANSWER);
    assert_eq!(said, "ACK to callee, 200 UPDATE to caller");
    assert_eq!(desk.newest().body(), ANSWER.as_bytes());
    assert_eq!(
        desk.caller("UPDATE", 3, "", OFFER),
        "INVITE to callee",
        "it is remembered"
    );
}
