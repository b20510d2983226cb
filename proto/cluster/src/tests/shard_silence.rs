//! Tests that silence is judged per shard, both for egress and for adoption.
//!
//! One shard is driven manually. The other member has two shards, and a third member provides the
//! majority.

use std::sync::Arc;

use callring_base::ids::{Ballot, CallId, MemberId, NodeId};
use callring_base::rng;
use callring_base::time::{Duration, Instant};

use super::named_record::TestMerge;
use crate::Cluster;
use crate::context::MemberShard;
use crate::policy::Replication;
use crate::test_fixtures::{alive, member_id};
use crate::view::{MemberInfo, Metadata, View};
use crate::wire::{Address, Batch, Frame, Ping, Record};

fn info(name: &str) -> MemberInfo {
    let id = MemberId {
        node: NodeId::of(name),
        ..member_id(0)
    };
    let meta = Metadata {
        shards: 2,
        ..Metadata::default()
    };
    alive(id, meta)
}

/// Returns this member's shard, the other member, and a key on that member's second shard.
fn linked() -> (Cluster<()>, MemberId, CallId) {
    let (me, other) = (info("n1"), info("n2"));
    let member = other.id;
    let view = View::new(1, me.id, vec![me, other, info("n3")]);
    let policy = Replication::default();
    let rng = rng::from_seed([1; 32]);
    let mut cluster = Cluster::<()>::new((Arc::new(view), 0), policy, &TestMerge, rng);
    cluster.on_link_up(member, 1, 2, Instant::START);
    let nonce = 1_001;
    let mut keys = (0..64).map(|position| CallId {
        position: u64::wrapping_mul(position, 0x9e37_79b9_7f4a_7c15),
        nonce,
    });
    let key = keys.find(|key| key.shard(2) == 1);
    (cluster, member, key.expect("a key of the second shard"))
}

#[test]
fn member_is_unreachable_if_the_calls_shard_is_silent() {
    let (mut cluster, member, key) = linked();
    let (node, key, now) = (member.node, Some(key), Instant::START);
    assert_eq!(cluster.connectivity().reachable(node, key), Some(member));
    while cluster.poll_effect(now).is_some() {}
    for shard in 0..2 {
        cluster
            .cx
            .detector
            .on_received(MemberShard { member, shard }, now);
    }
    let now = now + Duration::from_millis(300);
    cluster
        .cx
        .ping_and_watch(member, key.expect("a key of the second shard"), now);
    for step in 1..50 {
        let now = now + Duration::from_millis(10) * step;
        cluster
            .cx
            .detector
            .on_received(MemberShard::first(member), now);
        cluster.on_timeout(now);
        while cluster.poll_effect(now).is_some() {}
    }
    assert_eq!(
        cluster.connectivity().reachable(node, key),
        None,
        "the call's shard is silent"
    );
    let other = cluster.connectivity().reachable(node, None);
    assert_eq!(other, Some(member), "the first shard responds");
}

/// The member owes an echo throughout, and becomes silent once the keep-alives stop.
#[test]
fn keep_alives_prevent_silence_and_echo_nothing() {
    let (mut cluster, member, key) = linked();
    // A keep-alive is a ping of another session than the link's.
    let keep_alive = Frame::Ping(Ping {
        session: 2,
        stamp: 0,
    });
    let at = |ms| Instant::START + Duration::from_millis(ms);
    while cluster.poll_effect(at(0)).is_some() {}
    for ms in (10..=2_200).step_by(10) {
        for from_shard in (0..2).filter(|_| ms <= 2_000) {
            let address = Address {
                from_shard,
                to_shard: 0,
            };
            cluster.on_frame(member, 1, address, keep_alive.clone(), at(ms));
            assert_eq!(
                cluster.connectivity().reachable(member.node, Some(key)),
                Some(member)
            );
            assert!(cluster.poll_effect(at(ms)).is_none(), "nothing replies");
        }
        cluster.on_timeout(at(ms));
        while cluster.poll_effect(at(ms)).is_some() {}
    }
    let shard = MemberShard { member, shard: 1 };
    assert!(!cluster.cx.detector.echoed_since(shard, at(0)));
    assert_eq!(
        cluster.connectivity().reachable(member.node, Some(key)),
        None
    );
}

/// Shards become silent one by one, so the first must not stand for all.
#[test]
fn calls_of_each_abandoned_shard_are_adopted() {
    const LEFT: u64 = 210;
    for (is_slower, silence) in [(false, 50), (true, 100)] {
        let (mut cluster, member, key) = linked();
        let at = |ms| Instant::START + Duration::from_millis(ms);
        let record = Record {
            ballot: Ballot {
                epoch: 1,
                owner: member,
            },
            version: 1,
            members: [cluster.cx.me()].into_iter().collect(),

            state: "a call".into(),
            ..Record::empty(key)
        };
        let batch = Frame::Batch(Batch {
            session: 1,
            stamp: 0,
            first: 0,
            records: vec![record],
        });
        let address = Address {
            from_shard: 1,
            to_shard: 0,
        };
        cluster.on_frame(member, 1, address, batch, at(0));
        let [first, second] = [0, 1].map(|shard| MemberShard { member, shard });
        let third = cluster.cx.topology.shard_of(info("n3").id, key);
        if is_slower {
            // A false alarm doubles its timeout.
            cluster.cx.detector.set_silent(second);
        }
        for ms in 0..LEFT + silence + 3 {
            let answer = if ms < LEFT { 3 } else { 1 };
            for shard in [third, first, second].into_iter().take(answer) {
                cluster.cx.detector.on_received(shard, at(ms));
                cluster
                    .cx
                    .links()
                    .on_echo(shard, 1, at(ms).as_nanos(), at(ms));
            }
            if ms == LEFT {
                assert_eq!(cluster.cx.detector.silent().count(), 0);
                cluster.on_failure_hint(member.node, at(ms));
            }
            cluster.on_timeout(at(ms));
            while cluster.poll_effect(at(ms)).is_some() {}
        }
        assert_eq!(cluster.cx.stats.adopted, 1, "{is_slower}");
    }
}

#[test]
fn node_that_only_others_have_reported_as_absent_may_be_running() {
    let (cluster, _, key) = linked();
    assert!(!cluster.connectivity().may_any_run_unseen(key));
    let view = View::new(1, info("n1").id, vec![info("n1"), info("n2")]);
    let view = Arc::new(view.with_absentees(vec![info("n3").id.node]));
    let (policy, rng) = (Replication::default(), rng::from_seed([1; 32]));
    let cluster = Cluster::<()>::new((view, 0), policy, &TestMerge, rng);
    assert!(cluster.connectivity().may_any_run_unseen(key));
}
