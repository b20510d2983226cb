//! Scenarios for the broken rules that the simulator detects rarely or never, because another rule
//! usually hides the fault. Each returns whether its rule held.

use callring_base::time::Duration;

use super::scenario::{
    KEY, assert_answered, ballot_of, bystander, inject_frame, is_answered, record_at, send_step,
    with_call,
};
use super::world::{MS, World};
use crate::policy::AckPolicy;
use crate::wire::{Batch, Frame, Promise, PromiseRecord, Record, Release};
use crate::{Break, Sabotage};

/// Takes a cluster with a call on node 0, and the call's two replicas.
type Scenario = fn(&mut World, &[usize]) -> bool;

#[test]
fn each_scenario_fails_only_with_its_rule_broken() {
    let scenarios: [(Break, Scenario); 9] = [
        (Break::FirstPromiseWins, claim_waits_for_every_promise),
        (Break::VersionBeforeBallot, ballot_outranks_version),
        (Break::AskTheRing, claim_reads_a_replica_off_the_ring),
        (Break::AckOfAnyBallot, ack_of_another_ballot_is_ignored),
        (Break::StaleAckCounts, stale_ack_releases_nothing),
        (Break::NoOldList, old_replica_stays_until_commit),
        (Break::LateRecordRecreates, released_replica_stays_deleted),
        (Break::AnySession, batch_of_another_session_is_ignored),
        (Break::NoLeaseFloor, successor_starts_above_the_lease),
    ];
    for (rule, scenario) in scenarios {
        for (sabotage, holds) in [
            (Sabotage::default(), true),
            (Sabotage::breaking(rule), false),
        ] {
            let (mut world, replicas) = with_call(10, 3, AckPolicy::One);
            (0..10).for_each(|nth| world.cluster(nth).cx.sabotage = sabotage);
            assert_eq!(scenario(&mut world, &replicas), holds, "{rule:?}");
        }
    }
}

/// Returns a batch with the first record that `from` sends to `to`.
fn first_batch(world: &World, from: usize, to: usize, record: Record) -> Batch {
    Batch {
        session: world.net.session(from, to).expect("a link"),
        stamp: 0,
        first: 0,
        records: vec![record],
    }
}

fn inject_record(world: &mut World, from: usize, to: usize, record: Record) {
    let batch = first_batch(world, from, to, record);
    inject_frame(world, from, to, Frame::Batch(batch));
}

fn ballot_outranks_version(world: &mut World, replicas: &[usize]) -> bool {
    let mut record = record_at(world, 0);
    (record.ballot, record.version) = (ballot_of(world, replicas[1], 2), 0);
    inject_record(world, replicas[1], replicas[0], record);
    record_at(world, replicas[0]).ballot.epoch == 2
}

fn claim_reads_a_replica_off_the_ring(world: &mut World, replicas: &[usize]) -> bool {
    let places = world.cluster(0).cx.view().places(KEY.position, 10);
    let place = |nth: &usize| places.iter().position(|at| *at == world.nodes[*nth].member);
    let distant = (1..10).max_by_key(place).expect("a member");
    let mut record = record_at(world, 0);
    record.members[1] = world.nodes[distant].member;
    world.crash(0, Duration::from_secs(5));
    for (to, version) in [(replicas[0], 2), (distant, 50)] {
        record.version = version;
        inject_record(world, replicas[1], to, record.clone());
    }
    send_step(world, replicas[0], 2);
    assert_answered(world, 2, 500);
    record_at(world, replicas[0]).version > 50
}

fn claim_waits_for_every_promise(world: &mut World, replicas: &[usize]) -> bool {
    let claimant = replicas[0];
    for nth in (0..10).filter(|nth| *nth != claimant) {
        world.cut(claimant, nth, MS * 30);
    }
    world.claim(claimant, KEY);
    world.run_for(MS);
    let promise = Promise {
        key: KEY,
        ballot: ballot_of(world, claimant, 2),
        record: PromiseRecord::Unknown,
    };
    let from = bystander(world, replicas);
    inject_frame(world, from, claimant, Frame::Promise(promise));
    record_at(world, claimant).ballot.epoch == 1
}

fn ack_of_another_ballot_is_ignored(world: &mut World, replicas: &[usize]) -> bool {
    let (member, earlier) = (world.nodes[replicas[0]].member, ballot_of(world, 0, 0));
    let (now, cluster) = (world.node_now(0), world.cluster(0));
    let owned = cluster.records.owned_mut(KEY).expect("the owner");
    !owned.note_ack(&cluster.cx, member, earlier, 2, now)
}

/// The acks arrive after more than half of `silence`, and no later ping reaches the replicas.
fn stale_ack_releases_nothing(world: &mut World, replicas: &[usize]) -> bool {
    replicas.iter().for_each(|nth| world.cut(*nth, 0, MS * 38));
    send_step(world, 0, 2);
    world.run_for(MS * 5);
    replicas.iter().for_each(|nth| world.cut(0, *nth, MS * 60));
    !is_answered(world, 2, 40)
}

fn old_replica_stays_until_commit(world: &mut World, replicas: &[usize]) -> bool {
    for nth in (1..10).filter(|nth| *nth != replicas[0]) {
        world.cut(0, nth, MS * 40);
    }
    world.replace(0, KEY, replicas[0]);
    world.run_for(MS * 25);
    world.cluster(replicas[0]).records().get(KEY).is_some()
}

fn released_replica_stays_deleted(world: &mut World, replicas: &[usize]) -> bool {
    let record = record_at(world, 0);
    let (key, (ballot, version)) = (KEY, record.rank());
    let release = Release {
        key,
        ballot,
        version,
    };
    inject_frame(world, 0, replicas[0], Frame::Release(release));
    inject_record(world, replicas[1], replicas[0], record);
    world.cluster(replicas[0]).records().get(KEY).is_none()
}

fn batch_of_another_session_is_ignored(world: &mut World, replicas: &[usize]) -> bool {
    let (from, mut record) = (bystander(world, replicas), record_at(world, 0));
    record.version = 50;
    let mut batch = first_batch(world, from, replicas[0], record);
    batch.session += 1;
    inject_frame(world, from, replicas[0], Frame::Batch(batch));
    record_at(world, replicas[0]).version < 50
}

fn successor_starts_above_the_lease(world: &mut World, replicas: &[usize]) -> bool {
    let lease = record_at(world, 0).lease;
    world.crash(0, Duration::from_secs(5));
    send_step(world, replicas[0], 2);
    assert_answered(world, 2, 500);
    world.cseq_floor >= lease
}
