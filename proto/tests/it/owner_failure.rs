//! The owner dies at each step of a call flow, and the UA sees no protocol violation (SIP.md S4;
//! flows from RFC 3665 and RFC 5407).
//!
//! Each flow starts at node 0, and a strict UA continues at another node. Afterwards the call must
//! still work, with CSeq, RSeq and `o=` versions in order.

use callring_proto::base::limits::CSEQ_LEASE;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::shard::Scope;
use callring_proto::sip::HeaderName;
use callring_testkit::{MS, OFFER, SECOND, StrictUa, World, request};

/// When the owner dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashPoint {
    /// Before the flow begins.
    Before,
    /// The flow has started, but nothing is replicated.
    Unreplicated,
    /// The change is replicated, but no SIP message has been sent.
    Replicated,
    /// The SIP message was sent and lost.
    SentAndLost,
    /// The SIP message reached the UA.
    Delivered,
    /// The flow has completed.
    After,
}

const CRASH_POINTS: [CrashPoint; 6] = [
    CrashPoint::Before,
    CrashPoint::Unreplicated,
    CrashPoint::Replicated,
    CrashPoint::SentAndLost,
    CrashPoint::Delivered,
    CrashPoint::After,
];

/// The caller's second offer.
const HOLD: &str =
    "v=0\r\no=- 1 2 IN IP4 192.0.2.9\r\ns=-\r\nt=0 0\r\nm=audio 4000 RTP/AVP 0\r\na=sendonly\r\n";
const ALLOW: &str = "Allow: INVITE, ACK, BYE, CANCEL, UPDATE, PRACK, INFO\nX-Sdp: 1\n";

const TIMER: &str = "Supported: timer\nSession-Expires: 90;refresher=uac\n";

/// Starts a call flow at the given node.
type CallFlow = fn(&mut StrictUa, &mut World, usize);

fn world(when: ReplicateFrom, extra: &str) -> World {
    let mut world = World::with_scope(Scope::Cluster, when);
    let invite = request("INVITE", "c", 1, "i", &format!("{ALLOW}{extra}"));
    world.datagram(0, invite.sdp(OFFER));
    world.advance(100 * MS);
    world
}

fn answered(extra: &str) -> World {
    let mut world = world(ReplicateFrom::Confirmed, extra);
    world.ack(0, "c", "ia");
    world.advance(SECOND);
    world
}

/// Starts the flow, kills the owner at the given step and continues at node 1.
fn run_with_crash(world: &mut World, flow: CallFlow, crash: CrashPoint) -> StrictUa {
    let mut phone = StrictUa::new(world);
    if crash == CrashPoint::Before {
        world.kill(0);
        phone.node = 1;
    }
    let node = phone.node;
    flow(&mut phone, world, node);
    let span = match crash {
        CrashPoint::Before => 0,
        CrashPoint::Unreplicated => {
            world.lose(0);
            0
        }
        CrashPoint::Replicated => 1,
        CrashPoint::SentAndLost | CrashPoint::Delivered => 3,
        CrashPoint::After => 900,
    };
    phone.drops_input = !matches!(crash, CrashPoint::Delivered | CrashPoint::After);
    phone.run(world, span * MS);
    phone.drops_input = false;
    world.kill(0);
    phone.node = 1;
    phone.run(world, 300 * MS);
    world.declare_down(0);
    phone.run(world, SECOND * 12);
    phone
}

fn assert_no_violations(world: &World, phone: &StrictUa, what: &str) {
    let sent = world.labels();
    assert_eq!(phone.violations(world), [""; 0], "{what}: {sent:?}");
    assert_eq!(world.violations(), [""; 0], "{what}: {sent:?}");
}

/// Sends a request and checks the final response that it gets.
fn assert_response(world: &mut World, phone: &mut StrictUa, expected: &str, what: &str) {
    phone.send(world, &expected[4..], "", "");
    phone.run(world, SECOND * 2);
    assert_eq!(phone.finals.last().unwrap(), expected, "{what}");
}

/// Runs `flow` with the owner dying at each step. Checks the last final response and the request
/// that the UA receives, if given.
fn check(name: &str, extra: &str, flow: CallFlow, response: &str, method: &str) {
    for crash in CRASH_POINTS {
        let what = format!("{name}, {crash:?}");
        let mut world = answered(extra);
        let mut phone = run_with_crash(&mut world, flow, crash);
        if !response.is_empty() {
            assert_eq!(phone.finals.last().unwrap(), response, "{what}");
        }
        if !method.is_empty() && crash != CrashPoint::Before && crash != CrashPoint::Unreplicated {
            assert!(phone.has_received(method), "{what}");
        }
        if phone.is_over() {
            assert_response(&mut world, &mut phone, "481 INFO", &what);
        } else {
            assert_response(&mut world, &mut phone, "200 INFO", &what);
            assert_response(&mut world, &mut phone, "200 BYE", &what);
        }
        assert_no_violations(&world, &phone, &what);
    }
}

#[test]
fn an_owner_dies_in_a_re_invite_of_the_phone() {
    let offer: CallFlow = |phone, world, _| phone.send(world, "INVITE", "", HOLD);
    check("re-INVITE", "", offer, "200 INVITE", "");
    let none: CallFlow = |phone, world, _| phone.send(world, "INVITE", "", "");
    check("re-INVITE without an offer", "", none, "200 INVITE", "");
}

#[test]
fn an_owner_dies_in_an_update_of_the_phone() {
    let offer: CallFlow = |phone, world, _| phone.send(world, "UPDATE", "", HOLD);
    check("UPDATE", "", offer, "200 UPDATE", "");
    let refresh: CallFlow = |phone, world, _| phone.send(world, "UPDATE", TIMER, "");
    check("session refresh", TIMER, refresh, "200 UPDATE", "");
}

#[test]
fn an_owner_dies_in_an_info_or_a_bye_of_the_phone() {
    let info: CallFlow = |phone, world, _| phone.send(world, "INFO", "", "");
    check("INFO", "", info, "200 INFO", "");
    let bye: CallFlow = |phone, world, _| phone.send(world, "BYE", "", "");
    check("BYE", "", bye, "200 BYE", "");
}

#[test]
fn an_owner_dies_in_a_request_of_its_own() {
    let invite: CallFlow = |_, world, node| world.signal(node, "INVITE a=sendonly");
    check("own re-INVITE", "", invite, "", "INVITE");
    let update: CallFlow = |_, world, node| world.signal(node, "UPDATE a=sendonly");
    check("own UPDATE", "", update, "", "UPDATE");
    let info: CallFlow = |_, world, node| world.signal(node, "INFO");
    check("own INFO", "", info, "", "INFO");
}

#[test]
fn an_owner_dies_when_byes_cross() {
    let cross: CallFlow = |phone, world, node| {
        world.signal(node, "{\"hangup\":{}}");
        phone.send(world, "BYE", "", "");
    };
    check("BYEs that cross", "", cross, "200 BYE", "");
}

#[test]
fn an_owner_dies_at_a_cancel() {
    for crash in CRASH_POINTS {
        let what = format!("CANCEL, {crash:?}");
        let mut world = world(ReplicateFrom::Early, "X-Ring: 60000\n");
        let flow: CallFlow = |phone, world, _| phone.cancel(world);
        let phone = run_with_crash(&mut world, flow, crash);
        let mut finals = phone.finals.clone();
        finals.sort();
        assert_eq!(finals, ["200 CANCEL", "487 INVITE"], "{what}");
        assert_no_violations(&world, &phone, &what);
    }
}

#[test]
fn an_owner_dies_at_a_prack() {
    let extra = "Supported: 100rel\nX-Reliable: wanted\nX-Twice: 1\nX-Media: 1\nX-Ring: 8000\n";
    let flow: CallFlow = |phone, world, _| {
        let mut sent = world.sent.iter();
        let rseq = sent.find_map(|sent| sent.message.header(HeaderName::RSeq));
        let rack = format!("RAck: {} 1 INVITE\n", rseq.expect("an RSeq"));
        phone.send(world, "PRACK", &rack, "");
    };
    for crash in CRASH_POINTS {
        let what = format!("PRACK, {crash:?}");
        let mut world = world(ReplicateFrom::Early, extra);
        let mut phone = run_with_crash(&mut world, flow, crash);
        assert_eq!(phone.finals, ["200 PRACK"], "{what}");
        // The queued 183 follows the PRACK, and then nothing blocks the 200.
        let sent = world.labels();
        for label in ["183 INVITE", "200 INVITE"] {
            assert!(sent.contains(&label.to_owned()), "{what}: {sent:?}");
        }
        world.ack(1, "c", "ia");
        assert_response(&mut world, &mut phone, "200 BYE", &what);
        assert_no_violations(&world, &phone, &what);
    }
}

/// A dead replica stays listed until a member joins that can replace it. The change of the replica
/// set must not make it silent again, which `callring status` would report until the next view.
#[test]
fn replaced_member_that_is_gone_is_not_silent() {
    let mut world = World::new(4);
    world.declare_down(3);
    world.establish("");
    world.crash(1);
    world.advance(5 * SECOND);
    assert_eq!(world.summary(0).under_replicated, 1);
    world.join(3);
    world.advance(5 * SECOND);
    let summary = world.summary(0);
    assert_eq!((summary.under_replicated, summary.silent), (0, Vec::new()));
}

/// One replica commits a version, but a further block of CSeq numbers needs both (PROTOCOL.md rule
/// 23). Requests that waited for it leave without another input.
#[test]
fn requests_beyond_the_lease_wait_for_a_slow_replica() {
    let mut world = World::new(3);
    world.establish("");
    let send_info = |world: &mut World| {
        world.signal(0, "INFO");
        let sent = world.advance(5 * MS);
        if sent == "INFO" {
            let info = world.last().clone();
            world.respond(0, &info, 200, "", "");
        }
        sent
    };
    for _ in 1..CSEQ_LEASE {
        assert_eq!(send_info(&mut world), "INFO");
    }
    world.freeze(2);
    assert_eq!(send_info(&mut world), "INFO", "the last of the block");
    assert_eq!(send_info(&mut world), "");
    world.thaw(2, (0, 1), |_| {});
    assert_eq!(world.advance(100 * MS), "INFO");
    assert_eq!(world.last().cseq_number(), CSEQ_LEASE + 1);
}
