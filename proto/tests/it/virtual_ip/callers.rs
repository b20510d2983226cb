//! A caller on TCP whose call rings when the holder of the virtual IP fails (FLOWS.md F5.3).

use std::time::Duration;

use callring_proto::base::flow::{Flow, Transport};
use callring_proto::io::{FlowEnd, Input};
use callring_testkit::{ANSWER, CALLER, MS, OFFER, SECOND, Sent, VIRTUAL_IP, request, response};

use super::{Site, TRUNK, source};

const FIRST_HOLDER: usize = 0;

/// Starts a call that rings at the trunk, from a caller whose Via has `sent_by`.
fn ringing_call(sent_by: &str) -> Site {
    let mut site = Site::new(Some(FIRST_HOLDER));
    let invite = request("INVITE", "c", 1, "i", &format!("X-Target: sip:b@{TRUNK}\n"));
    let invite = String::from_utf8(invite.sdp(OFFER).bytes().to_vec()).unwrap();
    let invite = invite.replace(&format!("/UDP {CALLER}"), &format!("/TCP {sent_by}"));
    site.send(CALLER, Transport::Tcp, VIRTUAL_IP, invite.into());
    site.world.advance(100 * MS);

    callee_responds(&mut site, 180, "");
    site.world.advance(SECOND);
    site
}

fn callee_responds(site: &mut Site, status: u16, body: &str) {
    let invite = site.world.latest("INVITE").message;
    let extra = format!("To-tag: b\nContact: <sip:b@{TRUNK}>\n");
    let bytes = response(&invite, status, &extra, body);
    site.send(TRUNK, Transport::Udp, VIRTUAL_IP, bytes);
}

fn kill_holder(site: &mut Site) {
    site.world.kill(FIRST_HOLDER);
    site.world.lose(FIRST_HOLDER);
}

/// Returns whether a 200 leaves for the caller within `span`, on a connection from the virtual IP.
fn is_answered_within(site: &mut Site, span: Duration) -> bool {
    site.world.advance(span);
    let is_answer = |sent: &Sent| {
        sent.label() == "200 INVITE"
            && sent.conn.as_ref().is_some_and(Flow::is_ours)
            && source(sent) == VIRTUAL_IP
            && site.can_leave(sent)
    };
    site.world.sent.iter().any(is_answer)
}

#[test]
fn answer_reaches_the_caller_before_the_failed_holder_is_declared_down() {
    for next_holder in [1, 2] {
        for ringing in [Duration::ZERO, 2 * SECOND] {
            let mut site = ringing_call(CALLER);
            kill_holder(&mut site);
            site.world.advance(500 * MS);
            site.move_to(Some(next_holder));
            site.world.advance(ringing);

            callee_responds(&mut site, 200, ANSWER);
            let is_answered = is_answered_within(&mut site, SECOND);
            assert!(is_answered, "holder {next_holder}, after {ringing:?}");
        }
    }
}

#[test]
fn unacknowledged_answer_is_repeated_at_once_on_the_new_connection() {
    let mut site = ringing_call(CALLER);
    callee_responds(&mut site, 200, ANSWER);
    // The next retransmission is due 7.5 s after the first 200.
    site.world.advance(4 * SECOND);

    let flow = site.world.latest("200 INVITE").conn.expect("a connection");
    let cause = FlowEnd::Closed;
    let closed = Input::ConnectionClosed { flow, cause };
    site.world.input(FIRST_HOLDER, closed);
    assert!(is_answered_within(&mut site, 100 * MS));
}

#[test]
fn caller_behind_nat_is_not_connected_to() {
    let mut site = ringing_call("10.1.1.1:5060");
    kill_holder(&mut site);
    site.move_to(Some(1));
    site.world.advance(SECOND);

    callee_responds(&mut site, 200, ANSWER);
    assert!(!is_answered_within(&mut site, 3 * SECOND));
}

#[test]
fn connection_is_kept_while_its_silent_member_has_the_address() {
    let mut site = ringing_call(CALLER);
    kill_holder(&mut site);
    site.world.advance(3 * SECOND);

    let mut connections = site.world.sent.iter().filter_map(|sent| sent.conn.as_ref());
    assert!(connections.all(|flow| !flow.is_ours()));
}
