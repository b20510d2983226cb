//! Tests of named records under concurrent creation, crashes and partitions (NAMES.md section 1).
//!
//! Every confirmed registration must appear in all later responses, and one owner must have them
//! all in the end. Each UA's REGISTERs are numbered, and the highest number wins.

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::time::Duration;
use rand::RngExt as _;

use super::checker::{Log, TestOutput};
use super::scenario::policy;
use super::world::{Event, MS, Response, Scheduled, World, own_ballot};
use crate::Sabotage;
use crate::context::MemberShard;
use crate::effect::Effect;
use crate::named_record::{AgedState, NamedRecordMerge};
use crate::policy::AckPolicy;
use crate::view::MemberState;
use crate::wire::{Ending, Frame, LocateResult, Located, RelayPayload};

const NAME: CallId = CallId {
    position: 0x1234_5678_9abc_def0,
    nonce: 1,
};
/// A named record that expires quickly.
const BRIEF: CallId = CallId { nonce: 2, ..NAME };

/// The latest REGISTER number of each UA.
type Registrations = BTreeMap<u32, u32>;

/// The merge rules of the test records.
#[derive(Debug)]
pub(super) struct TestMerge;

fn read(state: &[u8]) -> Registrations {
    let words = state.as_chunks::<8>().0.iter();
    let words = words.map(|word| split(u64::from_be_bytes(*word)));
    words.collect()
}

fn write(content: &Registrations) -> Bytes {
    let words = content.iter().map(|(ua, nth)| step_of(*ua, *nth));
    let bytes: Vec<u8> = words.flat_map(u64::to_be_bytes).collect();
    bytes.into()
}

fn step_of(ua: u32, nth: u32) -> u64 {
    u64::from(ua) << 32 | u64::from(nth)
}

fn split(step: u64) -> (u32, u32) {
    let nth = u32::try_from(step & u64::from(u32::MAX)).unwrap();
    (u32::try_from(step >> 32).unwrap(), nth)
}

/// Returns whether `one` contains all of `other`.
fn has_all(one: &Registrations, other: &Registrations) -> bool {
    let known = |ua| one.get(ua).copied().unwrap_or(0);
    other.iter().all(|(ua, nth)| known(ua) >= *nth)
}

impl NamedRecordMerge for TestMerge {
    fn join(&self, _: u8, one: AgedState<'_>, other: AgedState<'_>) -> Bytes {
        let mut all = read(one.state);
        for (ua, nth) in read(other.state) {
            let known = all.entry(ua).or_default();
            *known = nth.max(*known);
        }
        write(&all)
    }
    fn has_all(&self, _: u8, one: AgedState<'_>, other: AgedState<'_>) -> bool {
        has_all(&read(one.state), &read(other.state))
    }
    fn inherit(&self, _: u8, state: AgedState<'_>) -> Bytes {
        Bytes::copy_from_slice(state.state)
    }
    fn lasts_ms(&self, kind: u8, _: &[u8]) -> u32 {
        if kind == 2 { 60_000 } else { u32::MAX }
    }
}

/// The registrations that were confirmed to UAs.
#[derive(Debug, Default)]
pub(super) struct ConfirmedRegistrations {
    confirmed: BTreeMap<CallId, Registrations>,
    /// Responses may lack confirmed registrations, because there is a partition.
    partitioned: bool,
    violations: Vec<String>,
}

/// Builds a message for a call or a named record.
pub(super) fn message(key: CallId, step: u64, member: MemberId) -> RelayPayload {
    let body = Bytes::copy_from_slice(&step.to_be_bytes());
    if !key.is_name() {
        return RelayPayload::Signal {
            requester: member,
            shard: 0,
            request_id: step,
            body,
        };
    }
    let flow = Flow {
        connection: None,
        ingress: member.node,
        listener: 0,
        remote: ([192, 0, 2, 1], 5_060).into(),
        advertise: "192.0.2.2".into(),
    };
    RelayPayload::Sip { flow, bytes: body }
}

impl World {
    /// Handles a REGISTER or a read on the record's owner.
    pub(super) fn register(&mut self, nth: usize, key: CallId, message: RelayPayload) {
        let now = self.node_now(nth);
        let bytes = match message {
            RelayPayload::Sip { bytes, .. } => bytes,
            RelayPayload::Signal { request_id, .. } => {
                self.responses
                    .insert(request_id, (Response::Served, self.now));
                return;
            }
        };
        let step = u64::from_be_bytes(bytes[..].try_into().unwrap());
        let (ua, number) = split(step);
        let cluster = self.cluster(nth);
        let Some((state, _)) = cluster.owned(key).state(now) else {
            return;
        };
        let mut content = read(&state);
        if content.get(&ua) < Some(&number) {
            content.insert(ua, number);
            cluster
                .owned_mut(key)
                .replicate(write(&content), Ending::No, now);
        }

        let steps = content.iter().map(|(ua, nth)| step_of(*ua, *nth));
        let log = Log {
            steps: steps.collect(),
            ended: false,
        };
        let output = TestOutput {
            ballot: own_ballot(cluster, key),
            step,
            log,
        };
        cluster.owned_mut(key).hold(output, false, now);
        self.note(Some(key), || format!("node{nth}: registers {ua}/{number}"));
    }

    /// Checks a released output.
    pub(super) fn on_release(&mut self, key: CallId, output: TestOutput) {
        if !key.is_name() {
            return self.checker.on_release(key, output);
        }
        let content: Registrations = output.log.steps.iter().map(|step| split(*step)).collect();
        let known = self.registrations.confirmed.entry(key).or_default();
        if !self.registrations.partitioned && !has_all(&content, known) {
            let what = format!("{:?}: {content:?} after {known:?}", output.ballot);
            self.registrations.violations.push(what);
        }
        for (ua, nth) in content {
            let before = known.entry(ua).or_default();
            *before = nth.max(*before);
        }
    }

    /// Returns the owner's state, if the record has one owner and is fully replicated.
    fn settled_state(&mut self, key: CallId) -> Option<Registrations> {
        let [owner] = self.owners(key)[..] else {
            return None;
        };
        let settled = self.is_settled(key);
        let now = self.node_now(owner);
        let (state, _) = self.cluster(owner).owned(key).state(now)?;
        settled.then(|| read(&state))
    }

    fn confirmed(&self, key: CallId) -> Registrations {
        let confirmed = self.registrations.confirmed.get(&key);
        confirmed.cloned().unwrap_or_default()
    }

    /// Waits until the record has settled, and checks that it has all confirmed registrations.
    fn check(&mut self, key: CallId) -> Result<(), String> {
        let confirmed = self.confirmed(key);
        for _ in 0..240 {
            if confirmed.is_empty() {
                return Ok(());
            }
            if let Some(wrong) = self.registrations.violations.first() {
                return Err(wrong.clone());
            }
            self.run_for(MS * 500);
            if self
                .settled_state(key)
                .is_some_and(|content| has_all(&content, &confirmed))
            {
                return Ok(());
            }
        }
        Err(format!(
            "{confirmed:?} was confirmed\n{}",
            self.describe(key)
        ))
    }

    /// Gives each member that was declared Down a new incarnation, as membership would.
    fn rejoin(&mut self) {
        let is_down = |member: MemberId, world: &Self| {
            let mut nodes = world.nodes.iter();
            nodes.any(|node| {
                let known = node.members.get(&member.node);
                known.is_some_and(|(id, state)| *id == member && !state.is_live())
            })
        };
        let lost = self.up().into_iter();
        let lost: Vec<usize> = lost
            .filter(|nth| is_down(self.nodes[*nth].member, self))
            .collect();
        for nth in &lost {
            for remote in (0..self.nodes.len()).filter(|remote| remote != nth) {
                self.reset(*nth, remote);
            }
            let now = self.node_now(*nth);
            let node = &mut self.nodes[*nth];
            node.sessions.clear();
            node.member.incarnation.number += 1;
            let member = node.member;
            node.members
                .insert(member.node, (member, MemberState::Alive));
            if let Some(cluster) = &mut node.cluster {
                cluster.on_renamed(member, now);
            }
            node.publish_view(now);
            self.drain(*nth);
        }
        for nth in lost {
            let member = self.nodes[nth].member;
            for remote in (0..self.nodes.len()).filter(|remote| *remote != nth) {
                self.event(remote, MS * 5, Event::Learn(member, MemberState::Alive));
                self.at(self.now + MS * 20, Scheduled::Link(nth, remote));
            }
        }
    }
}

/// A UA registers at each member at the same time. One record results, with all registrations.
#[test]
fn concurrent_creation_yields_one_record() {
    for seed in 0..30 {
        let mut world = World::new(4, policy(3, AckPolicy::One), seed, Sabotage::default());
        for nth in 0..4_u32 {
            let step = step_of(nth, 1);
            world.event(nth as usize, MS, Event::Message(NAME, step, None));
        }
        world.run_for(MS * 500);
        world
            .check(NAME)
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(world.registrations.confirmed[&NAME].len(), 4, "seed {seed}");
        let first = world.cluster(0).cx.view().places(NAME.position, 1)[0];
        let owner = world.owners(NAME)[0];
        assert_eq!(
            world.nodes[owner].member, first,
            "the first member at the position owns it"
        );
        let routes = (0..4).map(|nth| world.cluster(nth).table_sizes().lookups);
        assert_eq!(routes.sum::<usize>(), 0, "no route is cached: seed {seed}");
    }
}

#[test]
fn expired_record_is_removed_and_can_be_recreated() {
    let mut world = World::new(3, policy(2, AckPolicy::All), 1, Sabotage::default());
    for nth in 1..3 {
        world.event(1, MS, Event::Message(BRIEF, step_of(0, nth), None));
        world.run_for(MS * 500);
        world.check(BRIEF).unwrap();
        world.run_for(Duration::from_secs(200));
        assert_eq!(world.holders(BRIEF), 0, "{}", world.describe(BRIEF));
        world.registrations.confirmed.clear();
    }
}

/// A replica reports the ballot that it has promised, and that claim may have been aborted. The
/// reader's route then outranks every record.
#[test]
fn read_finds_the_last_replica_despite_a_route_with_a_higher_ballot() {
    let mut world = World::new(5, policy(3, AckPolicy::All), 1, Sabotage::default());
    world.event(0, MS, Event::Message(NAME, step_of(0, 1), None));
    world.run_for(MS * 500);
    world.check(NAME).unwrap();
    let owner = world.owners(NAME)[0];
    let others = (0..5).filter(|nth| *nth != owner);
    let (replicas, readers): (Vec<_>, Vec<_>) =
        others.partition(|nth| world.cluster(*nth).records().get(NAME).is_some());
    let reader = readers[0];
    let read = |world: &mut World, request_id| {
        let now = world.node_now(reader);
        let signal = message(
            CallId {
                nonce: 1_000,
                ..NAME
            },
            request_id,
            world.nodes[reader].member,
        );
        world
            .cluster(reader)
            .routing()
            .route(NAME, None, signal, now);
        world.drain(reader);
    };
    read(&mut world, 1);
    let ballot = Ballot {
        epoch: 9,
        owner: world.nodes[owner].member,
    };
    let located = Frame::Located(Located {
        key: NAME,
        result: LocateResult::Owner { ballot },
    });
    let session = world.nodes[reader].sessions[&ballot.owner];
    world.inject(reader, ballot.owner, session, &located);
    world.run_for(MS * 500);
    for nth in [owner, replicas[0]] {
        world.crash(nth, MS * 5_000);
    }
    read(&mut world, 2);
    world.run_for(MS * 2_000);
    assert_eq!(world.responses[&2].0, Response::Served);
}

/// A member that is behind with thousands of claims must not be flooded with retransmissions.
#[test]
fn claim_retransmissions_back_off_under_load() {
    let mut policy = policy(2, AckPolicy::All);
    policy.silence = Duration::from_secs(5);
    let mut world = World::new(2, policy, 1, Sabotage::default());
    let (now, me) = (world.node_now(0), world.nodes[0].member);
    let other = MemberShard::first(world.nodes[1].member);
    let cluster = world.cluster(0);
    for nth in 0..10_000 {
        assert_eq!(cluster.is_congested(), nth >= 512);
        let position = u64::MAX / 10_000 * nth;
        let key = CallId { position, ..NAME };
        cluster
            .routing()
            .route(key, None, message(key, nth, me), now);
    }
    let mut sent = 0;
    for now in (0..100).map(|nth| now + MS * 10 * nth) {
        // Pings take another stream, so their echoes can overtake the promises.
        cluster.cx.detector.on_echo(other, now, now);
        cluster.on_timeout(now);
        while let Some(effect) = cluster.poll_effect(now) {
            if let Effect::Frame { frame, .. } = effect {
                sent += u64::from(matches!(frame, Frame::Claim(_)));
            }
        }
    }
    let begun = cluster.stats().claimed;
    assert!(begun < sent && sent < 2 * begun, "{sent} for {begun}");
}

/// The faults injected in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Faults {
    /// One member at a time crashes and restarts.
    Crashes,
    /// Links are reset, and members are paused or partitioned.
    Partitions,
}

fn run(seed: u64, faults: Faults, verbose: bool) -> Result<usize, String> {
    let policy = match seed % 3 {
        0 => policy(2, AckPolicy::All),
        1 => policy(3, AckPolicy::One),
        _ => policy(3, AckPolicy::All),
    };
    let mut world = World::new(
        4 + usize::from(seed.is_multiple_of(2)),
        policy,
        seed,
        Sabotage::default(),
    );
    world.verbose = verbose;
    let (mut number, mut confirmed) = (0, 0);
    for _ in 0..12 {
        for _ in 0..world.rng.random_range(1..6) {
            number += 1;
            let ua = world.rng.random_range(0..3);
            let nth = world.rng.random_range(0..world.nodes.len());
            let after = MS * world.rng.random_range(0..400);
            world.event(nth, after, Event::Message(NAME, step_of(ua, number), None));
        }
        let after = MS * world.rng.random_range(0..400);
        world.run_for(after);
        let victim = world.rng.random_range(0..world.nodes.len());
        if faults == Faults::Crashes {
            world.crash(victim, MS * 300);
            world.run_for(MS * 1_500);
            let checked = world.check_without(victim);
            checked.map_err(|error| format!("{}{error}", world.trace_of(Some(NAME))))?;
            world.start(victim, MS * 100);
        } else {
            world.registrations.partitioned = true;
            world.disturb(victim);
        }
        world.run_for(MS * 500);
        world.rejoin();
        let checked = world.check(NAME);
        checked.map_err(|error| format!("{}{error}", world.trace_of(Some(NAME))))?;
        world.registrations.partitioned = false;
        confirmed = world
            .responses
            .values()
            .filter(|(what, _)| *what == Response::Served)
            .count();
    }
    Ok(confirmed)
}

impl World {
    /// Makes `victim` unreachable for a while, and may declare it Down.
    fn disturb(&mut self, victim: usize) {
        let span = MS * self.rng.random_range(100..4_000);
        let other = (victim + 1) % self.nodes.len();
        match self.rng.random_range(0..5) {
            0 => self.pause(victim, span),
            1 => self.reset(victim, other),
            2 => self.cut(victim, other, span),
            what => {
                let side = [victim, other];
                let side = if what == 3 { &side[..1] } else { &side[..] };
                self.partition(side, span);
                if self.rng.random_range(0..2) == 0 {
                    self.declare_down(side);
                }
            }
        }
        let uas = self.rng.random_range(1..4);
        for ua in 0..uas {
            // UAs register at random nodes, on both sides.
            let nth = self.rng.random_range(0..self.nodes.len());
            let number = 1_000 + u32::try_from(self.responses.len()).unwrap();
            let after = MS * self.rng.random_range(0..3_000);
            self.event(
                nth,
                after,
                Event::Message(NAME, step_of(ua + 3, number), None),
            );
        }
        self.run_for(span + MS * 200);
    }

    /// Checks that a surviving member has all confirmed registrations.
    fn check_without(&mut self, dead: usize) -> Result<(), String> {
        let confirmed = self.confirmed(NAME);
        let kept = (0..self.nodes.len()).filter(|nth| *nth != dead).any(|nth| {
            let record = self.cluster(nth).records().get(NAME);
            let content = record.map(|(record, _)| read(&record.state));
            content.is_some_and(|content| has_all(&content, &confirmed))
        });
        let nothing = confirmed.is_empty();
        (kept || nothing)
            .then_some(())
            .ok_or_else(|| format!("{confirmed:?} was confirmed, and is lost"))
    }
}

fn check(faults: Faults, usual: u64) {
    let mut confirmed = 0;
    for seed in super::fuzz::seeds(usual) {
        match run(seed, faults, false) {
            Ok(answers) => confirmed += answers,
            Err(_) => panic!("seed {seed}: {}", run(seed, faults, true).unwrap_err()),
        }
    }
    assert!(confirmed > 0);
}

#[test]
fn single_crash_loses_no_confirmed_registration() {
    check(Faults::Crashes, 60);
}

/// After a partition or a false Down, one owner remains, with the registrations of both sides.
#[test]
fn healed_partition_merges_both_sides() {
    check(Faults::Partitions, 60);
}
