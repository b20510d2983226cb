//! A B2BUA call is reduced to its key once both BYEs are complete, and still handles late messages.

use callring_proto::app::Method;
use callring_testkit::{ANSWER, B2buaFixture, CALLEE, OFFER, response};

fn ended_call() -> B2buaFixture {
    let mut fixture = B2buaFixture::answered();
    let calls = |fixture: &B2buaFixture| fixture.world.shards(0)[0].table_sizes().calls;
    fixture.caller("BYE", 2, "", "");
    assert_eq!(calls(&fixture), 1, "our BYE may need a retransmission");
    fixture.reply(CALLEE, &Method::Bye, 200, "");
    assert_eq!(calls(&fixture), 0);
    fixture
}

#[test]
fn retransmissions_are_handled_without_the_call() {
    let mut fixture = ended_call();
    assert_eq!(fixture.caller("BYE", 2, "", ""), "200 BYE to caller");
    assert_eq!(fixture.reply(CALLEE, &Method::Bye, 200, ""), "");
    let sent = fixture.reply(CALLEE, &Method::Invite, 200, ANSWER);
    assert_eq!(sent, "ACK to callee");
}

#[test]
fn late_answer_of_another_fork_gets_ack_and_bye() {
    let mut fixture = ended_call();
    let invite = fixture.last_request(CALLEE, &Method::Invite);
    let extra = format!("To-tag: fork\nContact: <sip:b@{CALLEE}>\n");
    let sent = fixture.receive(CALLEE, response(&invite, 200, &extra, ANSWER));
    assert_eq!(sent, "ACK to callee, BYE to callee");
}

// The callee's leg is removed while the caller's waits for a response.
#[test]
fn duplicate_answer_of_a_removed_leg_gets_no_second_bye() {
    let mut fixture = B2buaFixture::answered();
    fixture.caller("INVITE", 2, "", OFFER);
    let reinvite = fixture.last_request(CALLEE, &Method::Invite);
    fixture.reply(CALLEE, &Method::Invite, 200, ANSWER);
    fixture.caller("ACK", 2, "", "");
    fixture.caller("INFO", 3, "", "");
    fixture.caller("BYE", 4, "", "");
    fixture.reply(CALLEE, &Method::Info, 200, "");
    fixture.reply(CALLEE, &Method::Bye, 200, "");
    let extra = format!("Contact: <sip:b@{CALLEE}>\n");
    let sent = fixture.receive(CALLEE, response(&reinvite, 200, &extra, ANSWER));
    assert_eq!(sent, "ACK to callee");
}
