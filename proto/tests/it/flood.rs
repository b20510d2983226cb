//! Overload: a flood from one source causes only that source's new calls to be rejected, and
//! established calls keep working.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use callring_proto::base::ids::CallId;
use callring_proto::base::limits::{
    HELD_OUTPUTS_MAX, HELD_OUTPUTS_PER_CALL_MAX, SETUPS_PER_SOURCE_MAX,
};
use callring_proto::base::rng;
use callring_proto::cluster::policy::{AckPolicy, Replication};
use callring_proto::io::Input;
use callring_proto::sip::HeaderName;
use callring_proto::sip::locator::Locator;
use callring_testkit::{MS, Request, SECOND, ShardFixture, World, request, sealer};

/// A request of the call `number` from `source`.
fn from(source: &str, method: &str, number: u32, extra: &str) -> Request {
    let (call, branch) = (format!("{number}@{source}"), format!("{number}x{source}"));
    let request = request(method, &call, 1, &branch, extra).tag("77");
    request.sent_by(&format!("{source}:5070"))
}

/// Sends 40 INVITEs, numbered from `first`, and checks that they get 503 with varying Retry-After.
fn assert_rejected(uas: &mut ShardFixture, first: u32) {
    let mut pauses = BTreeSet::new();
    for number in first..first + 40 {
        assert_eq!(uas.raw(from(NEAR, "INVITE", number, RING)), "503 INVITE");
        let pause = uas.world.last().header(HeaderName::RetryAfter).unwrap();
        pauses.insert(pause.parse::<u32>().unwrap());
    }
    assert!(pauses.len() > 3, "not all at once: {pauses:?}");
    assert!(pauses.iter().all(|pause| (5..15).contains(pause)));
}

const NEAR: &str = "192.0.2.9";

const RING: &str = "X-Ring: 1\r\n";

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn source_exhausts_only_its_own_quota() {
    let mut uas = ShardFixture::default();
    for number in 0..SETUPS_PER_SOURCE_MAX {
        assert_eq!(uas.raw(from(NEAR, "INVITE", number, RING)), "180 INVITE");
    }
    assert_rejected(&mut uas, 100_000);
    // An ended call frees its slot.
    let cancel = from(NEAR, "CANCEL", 7, "");
    assert_eq!(uas.raw(cancel), "200 CANCEL, 487 INVITE");
    let next = from(NEAR, "INVITE", 200_000, RING);
    assert_eq!(uas.raw(next), "180 INVITE");
    // Another source is unaffected.
    uas.flow.remote = "192.0.2.77:5070".parse().unwrap();
    let other = from("192.0.2.77", "INVITE", 1, "");
    assert_eq!(uas.raw(other), "180 INVITE, 200 INVITE");
    let most = usize::try_from(SETUPS_PER_SOURCE_MAX).unwrap();
    assert_eq!(uas.shard().table_sizes().setups, most + 1);
    // All slots are eventually released.
    uas.advance(Duration::from_secs(4_000));
}

// A dead replica blocks one call's responses. Requests beyond the limit get 500.
#[test]
fn one_call_holds_a_bounded_number_of_outputs() {
    let replication = Replication {
        copies: 2,
        ack: AckPolicy::All,
        ..Replication::default()
    };
    let mut world = World::with_policy(2, &replication);
    let tag = world.establish("");
    world.kill(1);
    let most = u32::try_from(HELD_OUTPUTS_PER_CALL_MAX).unwrap();
    for number in 0..most + 3 {
        let branch = format!("f{number}");
        world.send(0, "INFO", "c", 2 + number, &branch, &tag);
    }
    assert_eq!(world.advance(MS), "500 INFO, 500 INFO, 500 INFO");
    // A retransmission of a held request keeps waiting, and a BYE is accepted.
    world.send(0, "INFO", "c", 5, "f3", &tag);
    world.send(0, "BYE", "c", 2 + most + 3, "b", &tag);
    assert_eq!(world.advance(MS), "");
}

// A replica hangs, and responses in established calls fill the gate at once.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn full_gate_rejects_new_calls_and_serves_existing_ones() {
    let mut world = World::with_copies(2, 2);
    let calls = HELD_OUTPUTS_MAX / HELD_OUTPUTS_PER_CALL_MAX + 1;
    for number in 0..calls {
        let call = format!("n{number}");
        world.send(0, "INVITE", &call, 1, &call, "");
    }
    world.advance(100 * MS);
    let answers = world.sent.iter().map(|sent| &sent.message);
    let tags: BTreeMap<String, String> = answers
        .filter_map(|answer| Some((answer.call_id().to_owned(), answer.to_tag()?.to_owned())))
        .collect();
    assert_eq!(tags.len(), calls);
    for (call, tag) in &tags {
        world.send(0, "ACK", call, 1, "a", &format!("To-tag: {tag}\n"));
    }
    world.advance(SECOND);
    world.kill(1);
    let most = u32::try_from(HELD_OUTPUTS_PER_CALL_MAX).unwrap();
    let ask = |world: &mut World, tag: &str, call: &str, number: u32| {
        let branch = format!("{call}f{number}");
        let text = request("INFO", call, number, &branch, &format!("To-tag: {tag}\n"));
        world.datagram(0, &text);
    };
    let (last, last_tag) = tags.last_key_value().unwrap();
    for (call, tag) in tags.iter().filter(|(call, _)| *call != last) {
        (2..most + 2).for_each(|number| ask(&mut world, tag, call, number));
    }
    world.send(0, "INVITE", "new", 1, "new", "");
    assert_eq!(world.advance(Duration::ZERO), "503 INVITE");
    let rejection = world.last();
    assert!(rejection.header(HeaderName::RetryAfter).is_some());
    ask(&mut world, last_tag, last, 2);
    let sent = world.advance(Duration::ZERO);
    assert_eq!(sent, "", "it waits and is not rejected");
    // A retransmission shows the last member that its own network works.
    world.advance(500 * MS);
    ask(&mut world, last_tag, last, 2);
    let output = world.advance(SECOND);
    assert_eq!(output.matches("200 INFO").count(), HELD_OUTPUTS_MAX + 1);
    world.send(0, "INVITE", "late", 1, "late", "");
    assert!(
        world.advance(SECOND).contains("200 INVITE"),
        "the gate is empty"
    );
}

// The runtime signals overload. Existing calls are served, and new ones get varying Retry-After
// values.
#[test]
fn overloaded_shard_rejects_new_calls_and_serves_existing_ones() {
    let mut uas = ShardFixture::default();
    assert_eq!(uas.raw(from(NEAR, "INVITE", 1, RING)), "180 INVITE");
    uas.world.input(0, Input::Overloaded(true));
    assert_rejected(&mut uas, 2);
    assert_eq!(uas.raw(from(NEAR, "INVITE", 1, RING)), "180 INVITE");
    let cancel = from(NEAR, "CANCEL", 1, "");
    assert_eq!(uas.raw(cancel), "200 CANCEL, 487 INVITE");
    uas.world.input(0, Input::Overloaded(false));
    assert_eq!(uas.raw(from(NEAR, "INVITE", 50, RING)), "180 INVITE");
}

/// Sends `count` requests that need the other member, which does not reply for `delay`. Checks that
/// less than a third of the due retransmissions are sent, and returns the responses.
fn over_slow_link(count: usize, delay: Duration, build: impl Fn(&str) -> Request) -> String {
    let replication = Replication {
        copies: 2,
        silence: 2 * delay,
        ..Replication::default()
    };
    let mut world = World::with_policy(2, &replication);
    world.advance(30 * SECOND);
    world.establish("");
    world.cut(1, 0);
    world.frame_bytes = 0;
    for number in 0..count {
        world.datagram(0, build(&format!("n{number}")));
    }
    world.advance(50 * MS);
    let first = std::mem::take(&mut world.frame_bytes);
    world.advance(delay);
    let (again, rounds) = (world.frame_bytes, delay.as_millis() as usize / 100);
    assert!(again > 0 && again < first * rounds / 3, "{first}, {again}");
    world.uncut();
    world.advance(10 * SECOND)
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn unanswered_reservations_do_not_congest_the_link() {
    let responses = over_slow_link(1_000, 2 * SECOND, |call| {
        request("INVITE", call, 1, call, RING)
    });
    assert_eq!(responses.matches("180 INVITE").count(), 1_000);
}

#[test]
fn unanswered_lookups_do_not_congest_the_link() {
    let sealer = sealer();
    let responses = over_slow_link(2_000, 3 * SECOND, |name| {
        let (id, mut rng) = (name.as_bytes(), rng::from_seed([0; 32]));
        let call = CallId {
            position: sealer.position(id),
            nonce: 999,
        };
        let tag = sealer.seal_tag(id, Locator { call, hint: 0 }, &mut rng);
        request("BYE", name, 2, name, "").to_tag(&tag)
    });
    assert_eq!(responses.matches("481 BYE").count(), 2_000);
}

#[test]
fn unanswered_transaction_queries_do_not_congest_the_link() {
    over_slow_link(1_000, SECOND, |call| request("CANCEL", call, 1, call, ""));
}
