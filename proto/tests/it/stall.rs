//! Fencing after a process pause: an owner whose call was taken over sends nothing new when it
//! resumes, neither its own BYE nor a response to a queued request.
//!
//! Its queued inputs arrive in a seeded order that preserves each sender's order, with its timers
//! firing at any point between them.

use std::collections::BTreeMap;

use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::rng::{self, Rng};
use callring_proto::cluster::policy::{AckPolicy, Replication};
use callring_proto::cluster::wire::{self, Address, Frame, ReservationResult, Verdict, Verdicts};
use callring_proto::io::Input;
use callring_proto::sip::{Message, Method};
use callring_testkit::{MS, SECOND, World, member, request};
use rand::RngExt as _;

/// Interleaves the inputs randomly, preserving each sender's order.
fn shuffle(waiting: &mut Vec<Input>, rng: &mut Rng) {
    let mut senders: BTreeMap<MemberId, Vec<Input>> = BTreeMap::new();
    for input in waiting.drain(..).rev() {
        let from = match &input {
            Input::Frame { from, .. } => *from,
            _ => member(0),
        };
        senders.entry(from).or_default().push(input);
    }
    let mut senders: Vec<Vec<Input>> = senders.into_values().collect();
    while !senders.is_empty() {
        let next = rng.random_range(0..senders.len());
        waiting.extend(senders[next].pop());
        senders.retain(|sender| !sender.is_empty());
    }
}

fn run(seed: u8) {
    let mut rng = rng::from_seed([seed; 32]);
    let replication = Replication {
        copies: 2 + usize::from(seed % 2),
        ack: [AckPolicy::One, AckPolicy::All][usize::from(seed / 2 % 2)],
        ..Replication::default()
    };
    let mut world = World::with_policy(5, &replication);
    world.send(0, "INVITE", "c", 1, "i", "X-Hang-Up: 3000\n");
    world.advance(100 * MS);
    let tag = world.ack(0, "c", "ia");
    world.advance(MS * rng.random_range(1..200));
    let frozen = world.sent.len();
    world.freeze(0);
    let info = request("INFO", "c", 2, "info", &tag);
    world.datagram(rng.random_range(1..5), &info);
    let sent = world.advance(MS * rng.random_range(2_500..3_500));
    assert!(sent.contains("200 INFO"), "seed {seed}: {sent}");
    let bye = world
        .sent
        .iter()
        .position(|sent| *sent.message.method() == Method::Bye);
    if let Some(bye) = bye.filter(|bye| world.sent[*bye].message.is_request()) {
        let bye = world.sent[bye].message.clone();
        world.respond(rng.random_range(1..5), &bye, 200, "", "");
        world.advance(MS * rng.random_range(0..20));
    }
    let resumed = world.sent.len();
    let (timers, batch) = (rng.random_range(0..100), rng.random_range(1..64));
    world.thaw(0, (timers, batch), |waiting| shuffle(waiting, &mut rng));
    world.advance(SECOND * 4);
    for one in &world.sent[resumed..] {
        let name = |message: &Message| {
            (
                message.status(),
                message.cseq_number(),
                message.method().clone(),
            )
        };
        let mut before = world.sent[frozen..resumed].iter();
        let repeats = before.any(|before| name(&before.message) == name(&one.message));
        let first_bye = bye.is_none() && *one.message.method() == Method::Bye;
        assert!(
            repeats || first_bye,
            "seed {seed}: node {} sends {} after {resumed} messages",
            one.node,
            one.label()
        );
    }
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn resumed_owner_sends_nothing_new() {
    (0..=255).for_each(run);
}

/// The owner stalls during ringing until the other members have sent the caller a final response.
#[test]
fn a_call_that_rang_and_was_ended_elsewhere_is_not_answered() {
    for copies in [2, 3] {
        let mut world = World::with_copies(3, copies);
        world.send(0, "INVITE", "c", 1, "i", "X-Ring: 6000\n");
        assert_eq!(world.advance(1_500 * MS), "180 INVITE");
        world.freeze(0);
        let sent = world.advance(SECOND * 5);
        assert!(sent.contains("500 INVITE"), "copies {copies}: {sent}");
        world.thaw(0, (0, 1), |_| {});
        let sent = world.advance(SECOND * 20);
        assert!(!sent.contains("200 INVITE"), "copies {copies}: {sent}");
        assert_eq!(world.owners(), [0_usize; 0], "copies {copies}");
    }
}

/// The caller sends a re-INVITE to the stalled owner, fails over, and then ends the call.
#[test]
fn queued_copy_of_an_accepted_request_is_not_rejected() {
    let mut world = World::new(3);
    let tag = world.establish("");
    world.freeze(0);
    for node in [0, 1] {
        world.send(node, "INVITE", "c", 2, "re", &tag);
    }
    assert!((0..100).any(|_| world.advance(10 * MS).contains("200 INVITE")));
    world.send(1, "ACK", "c", 2, "ack", &tag);
    world.send(1, "BYE", "c", 3, "bye", &tag);
    assert!(world.advance(20 * SECOND).contains("200 BYE"));

    world.thaw(0, (0, 1), |_| {});
    assert_eq!(world.advance(3 * SECOND), "");

    // A request that an endpoint still retransmits gets its rejection.
    world.send(0, "INFO", "c", 4, "info", &tag);
    assert_eq!(world.advance(SECOND), "481 INFO");
}

/// Node 0 stalls while its callee rings, and a successor receives the callee's 200.
fn answered_by_successor(call: &str) -> (World, CallId) {
    let mut world = World::early(3);
    let dial = "X-Dial: sip:b@192.0.2.20:5080\nX-Ring-Timeout: 3\n";
    world.send(0, "INVITE", call, 1, "i", dial);
    assert_eq!(world.advance(20 * MS), "INVITE");
    let invite = world.sent[0].message.clone();
    let callee = "To-tag: b\nContact: <sip:b@192.0.2.20:5080>\n";
    world.respond(0, &invite, 180, callee, "");
    assert_eq!(world.advance(50 * MS), "180 INVITE");
    world.freeze(0);
    world.respond(1, &invite, 200, callee, "");
    assert!((0..1_000).any(|_| world.advance(MS).contains("200 INVITE")));
    world.ack(1, call, "a");
    let key = world.key_of(call);
    (world, key)
}

fn assert_established(world: &mut World, call: &str) {
    world.advance(4 * SECOND);
    let tag = world.tag_line();
    world.send(1, "INFO", call, 2, "info", &tag);
    let sent = world.advance(100 * MS);
    assert!(sent.contains("200 INFO"), "{call}: {sent}");
}

/// A local ring timeout is not an end signalled by a UA (PROTOCOL.md rule 22).
#[test]
fn resumed_owners_ring_timeout_does_not_end_call() {
    let (mut world, _) = answered_by_successor("c");
    world.advance(4 * SECOND);
    world.thaw(0, (0, 1), |_| {});
    assert_established(&mut world, "c");
}

/// Nor is a reservation revoked by an arbiter. The Call-ID determines which member that is.
#[test]
fn resumed_owners_lost_reservation_does_not_end_call() {
    for call in ["a", "b", "c", "d"] {
        let (mut world, key) = answered_by_successor(call);
        let result = ReservationResult::Taken {
            key: CallId { nonce: 1, ..key },
            owner: member(2),
        };
        let verdicts = vec![Verdict { key, result }];
        let address = Address {
            from_shard: 0,
            to_shard: 0,
        };
        let bytes = wire::encode(address, &Frame::Verdicts(Verdicts { verdicts }));
        let frames = [1, 2].map(|replica| Input::Frame {
            from: member(replica),
            session: 1,
            bytes: bytes.clone(),
        });
        world.thaw(0, (2, 1), |waiting| drop(waiting.splice(..0, frames)));
        assert_established(&mut world, call);
    }
}
