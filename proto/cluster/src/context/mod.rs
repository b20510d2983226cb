//! State shared by all handlers of the cluster layer.
//!
//! Each submodule owns one piece of that state. [`ClusterContext`] holds the pieces, and has the
//! operations that need several of them. It knows a call only by its key, which includes the call's
//! *position* on the hash ring.
//!
//! # Predicates about members and the majority
//!
//! The predicates combine the following evidence about another member. Those that take a key
//! examine only the shard of that member which handles the key.
//!
//! - It is *gone* if the view has it as Down or departed, or has a later incarnation of its node.
//! - It is *silent* if it owes this member a reply and the failure detector's timeout has expired.
//! - It is *unconfirmed* if it has echoed no new timestamp in the current grace period, which
//!   begins when this member has stalled, has received from no other (was *isolated*), or has
//!   rejoined.
//! - It has a *path* if it responds through a third member, the *witness*.
//! - Its port is *closed* if its host has refused a connection, so its process has probably
//!   stopped.
//!
//! The majority is counted in the *settled view*, the last view in which all members responded, and
//! includes this member. While at most half of that view responds, this member has *contact* if an
//! endpoint has reached it since it lost the others. Contact that begins late counts only after a
//! delay, and none counts while this member has *stepped aside*, that is, stopped serving SIP
//! because it is cut off (`readiness.rs`).
//!
//! In the table, the first row of a predicate gives its meaning, and further rows contrast it with
//! its neighbours.
//!
//! | Predicate | Meaning and difference |
//! |---|---|
//! | `is_absent` | The member is gone or silent. |
//! | | A path makes no difference, so this suits replication, which uses only direct links. |
//! | `is_present` | The member is linked and not absent. |
//! | | A member without a link is neither present nor absent until it is silent or gone. |
//! | `is_cut_off` | The shard is silent and has no path. The view is not consulted. |
//! | | It is false during the first search for a path, unless the member's port is closed. |
//! | `is_unreachable` | The member is gone, or its shard is cut off. |
//! | | It implies `is_absent`, but an absent member may still respond through a witness. |
//! | `is_reachable` | The member is not unreachable, and is linked, has a path or is silent. |
//! | | Unlike `is_present`, it includes a silent member whose path is in use or being sought. |
//! | `may_reply` | The member is reachable, or is unconfirmed and not gone. |
//! | | Unlike `is_reachable`, it includes a member whose link is not back after a local stall. |
//! | `may_be_partitioned` | Its process is in the view, has not left and has no closed port. |
//! | | It does not test for absence, so it is also true of a member that responds. |
//! | `may_run_unseen` | Another node's member is absent, but not known to have restarted or left. |
//! | | Like `may_be_partitioned`, it is false if the port is closed, but it tests for absence. |
//! | | For a member in the view, `Connectivity::may_run_unseen` also requires `is_unreachable`. |
//! | `has_stopped` | The member's node has left, or is Down with its port closed. |
//! | | A closed port alone is not enough, although it makes the previous two false. |
//! | `holds_majority` | More than half of the settled view responds, or it has just two members. |
//! | | Only the shards for the key count. Paths count, and unconfirmed shards do not. |
//! | `is_in_minority` | At most half of the settled view responds, except for one of two. |
//! | | Unlike in `holds_majority`, any shard of a member counts. `Connectivity` has this one. |
//! | `Initiative::lacks_strict_majority` | At most half responded at the last count. |
//! | | Unlike the previous one, it is true for one of two, unless the other's port is closed. |
//! | `Connectivity::may_be_split` | This is the exported name of the previous one. |
//! | `may_act` | This member holds the majority, and may act without a message from an endpoint. |
//! | | For a call, one of two also needs contact while `Initiative::lacks_strict_majority` holds. |
//! | | For a call, it is also false for 2 s after a heal in which others may have adopted calls. |
//! | `may_act_for` | This member holds the majority, or the given owner has restarted or left. |
//! | | Unlike `may_act`, it needs no contact and does not wait after a heal. |
//! | `is_connected` | This member may act, or has contact. |
//! | | Unlike `may_act`, it accepts contact in a minority of any size. It does not test a link. |
//! | `seems_disconnected` | This member has no contact, and has lost all others or stepped aside. |
//! | | Members that are about to become silent count as lost. It needs a shard that can probe. |
//! | | It is not the negation of `is_connected`: two of five without contact satisfy neither. |
//!
//! A member that has lost the others may be the one whose network has failed, while they continue
//! its calls. It therefore acts on its own *initiative*, for example to run a call's timers, only
//! if `may_act` holds (PROTOCOL.md rule 36). The queries about that mutate the context, because
//! they recount the members and may request a probe of the endpoints.

mod ack_validity;
mod clocks;
mod durable_writes;
mod effect_queue;
pub(crate) mod failure_detector;
mod heartbeats;
mod indirect_paths;
mod initiative;
mod known_apps;
mod links;
mod majority;
mod outages;
mod readiness;
mod release;
pub(crate) mod replication_stream;
mod shard_map;
pub(crate) mod stall;
mod streams;
mod takeover_log;
mod timers;
mod topology;
mod virtual_ip;
mod waiters;
mod witnesses;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::rng::Rng;
use callring_base::time::{Duration, Instant};
pub(crate) use heartbeats::is_within;
use smallvec::SmallVec;

use self::durable_writes::DurableWrites;
use self::effect_queue::EffectQueue;
use self::failure_detector::FailureDetector;
use self::indirect_paths::IndirectPaths;
use self::initiative::Initiative;
pub(crate) use self::known_apps::AppId;
use self::known_apps::KnownApps;
use self::links::LinkHandler;
use self::majority::Majority;
use self::readiness::Readiness;
pub(crate) use self::release::{ENDED, ReleaseMark};
use self::streams::Streams;
use self::takeover_log::TakeoverLog;
pub(crate) use self::timers::ClusterTimer;
use self::timers::Timers;
use self::topology::Topology;
pub(crate) use self::topology::{MemberShard, ViewChange};
use self::waiters::Waiters;
use self::witnesses::WitnessHandler;
use crate::effect::Effect;
use crate::named_record::RecordKinds;
use crate::policy::Replication;
use crate::sabotage::{Break, Sabotage};
use crate::stats::Stats;
use crate::view::{MemberState, View};
use crate::wire::{Ending, Frame, Members, PLACEHOLDER_OWNER, Record};
use crate::work_queue::{Work, WorkQueue};

/// Maintenance starts on calls while fewer than this many wait for members. New calls and requests
/// queue behind those on the links, so this bounds the delay that a takeover or repair causes. The
/// target refreshes that follow a takeover can fill 256 places.
const WORK_WINDOW: usize = 640;
/// The window grows by this much per millisecond of latency, up to the maximum, so that distant
/// members are kept as busy as near ones.
const WORK_WINDOW_PER_MS: usize = 128;
const WORK_WINDOW_MAX: usize = 2_048;
/// The number of waiting calls above which REGISTERs and handovers are delayed. It amounts to a few
/// milliseconds of work.
const CONGESTED_WAITERS: usize = 1_024;
/// How many members are pinged at once to check that this one is not isolated.
const ISOLATION_PROBES: usize = 4;
/// How often a call is re-evaluated while this member may not act for it, in nanoseconds.
const RECHECK_INTERVAL_NS: u64 = 500_000_000;
/// The interval between scans for replicas whose owner is gone and has not been replaced. The
/// member that should take over may have died too, or the majority may be back.
pub(crate) const RESCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a record must be sent at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    Immediate,
    /// No output waits for the ack, so on a busy stream the record may wait for the next batch.
    MayLinger,
}

/// A record that this member has given up, and must report to the call's next owner.
#[derive(Debug)]
pub(crate) struct DiscardedRecord {
    pub(crate) record: Record,
    /// The lowest ballot that the next owner can have.
    pub(crate) next_ballot: Ballot,
}

/// The state shared by all handlers. `HeldOutput` is the type of the outputs, such as SIP messages,
/// that wait until their call's state is replicated.
#[derive(Debug)]
pub(crate) struct ClusterContext<HeldOutput> {
    pub(crate) policy: Replication,
    /// How each kind of named record is merged. A *named record* (`is_name`, NAMES.md), such as a
    /// user's registrations, has a key that any member can compute.
    pub(crate) kinds: RecordKinds,
    /// The applications of the owned calls (rule 40).
    pub(crate) apps: KnownApps,
    pub(crate) sabotage: Sabotage,
    pub(crate) topology: Topology,
    pub(crate) majority: Majority,
    /// Whether this member has lost the majority, and whether endpoints still reach it (rule 36).
    pub(crate) initiative: Initiative,
    /// Whether this member has stepped aside (rule 39).
    pub(crate) readiness: Readiness,
    pub(crate) detector: FailureDetector,
    /// The paths through witnesses to silent members (rule 35).
    pub(crate) paths: IndirectPaths,
    pub(crate) streams: Streams,
    /// The commits and acks that wait for the store.
    pub(crate) writes: DurableWrites,
    pub(crate) waiters: Waiters,
    pub(crate) timers: Timers,
    pub(crate) work: WorkQueue,
    pub(crate) effects: EffectQueue<HeldOutput>,
    pub(crate) takeovers: TakeoverLog,
    /// This shard had a record or a pending release at the last heartbeat.
    sends_heartbeats: bool,
    /// The number of outputs that wait for replication, over all calls.
    pub(crate) held_outputs: usize,
    /// Whether to emit [`Effect::Superseded`] for a record that a higher ballot has superseded.
    pub(crate) reports_superseded: bool,
    /// Whether to fill `discarded` instead of emitting [`Effect::EndedHere`].
    pub(crate) reports_discarded: bool,
    /// The records that this member has given up, and whose latest versions the next owner may lack
    /// (rule 22).
    pub(crate) discarded: VecDeque<DiscardedRecord>,
    pub(crate) stats: Stats,
    pub(crate) rng: Rng,
}

/// Returns the earlier of two optional deadlines.
fn earlier(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    match (first, second) {
        (Some(first), Some(second)) if second.as_nanos() < first.as_nanos() => Some(second),
        _ => first.or(second),
    }
}

impl<HeldOutput> ClusterContext<HeldOutput> {
    /// Creates the context of a shard that has no links.
    pub(crate) fn new(
        view: Arc<View>,
        shard: u16,
        policy: Replication,
        kinds: RecordKinds,
        rng: Rng,
    ) -> Self {
        Self {
            detector: FailureDetector::new(policy.silence),
            policy,
            kinds,
            apps: KnownApps::default(),
            sabotage: Sabotage::default(),
            topology: Topology::new(view),
            majority: Majority::default(),
            paths: IndirectPaths::default(),
            initiative: Initiative::default(),
            readiness: Readiness::default(),
            streams: Streams::default(),
            writes: DurableWrites::default(),
            waiters: Waiters::default(),
            timers: Timers::default(),
            work: WorkQueue::default(),
            effects: EffectQueue::new(shard),
            takeovers: TakeoverLog::default(),
            sends_heartbeats: false,
            held_outputs: 0,
            reports_superseded: false,
            reports_discarded: false,
            discarded: VecDeque::new(),
            stats: Stats::default(),
            rng,
        }
    }

    pub(crate) fn me(&self) -> MemberId {
        self.topology.me
    }

    pub(crate) fn view(&self) -> &View {
        &self.topology.view
    }

    pub(crate) fn links(&mut self) -> LinkHandler<'_, HeldOutput> {
        LinkHandler {
            detector: &mut self.detector,
            streams: &mut self.streams,
            effects: &mut self.effects,
            stats: &mut self.stats,
        }
    }

    pub(crate) fn witnesses(&mut self) -> WitnessHandler<'_, HeldOutput> {
        WitnessHandler { cx: self }
    }

    /// Returns whether a test breaks this rule on purpose. This is fault
    /// injection, and is always false in a release.
    pub(crate) fn breaks(&self, rule: Break) -> bool {
        self.sabotage.breaks(rule)
    }

    /// Returns whether `rank` is above `baseline`. Ranks compare by ballot (epoch and owner), then
    /// by version (rule 2).
    pub(crate) fn is_newer(&self, rank: (Ballot, Version), baseline: (Ballot, Version)) -> bool {
        if self.breaks(Break::VersionBeforeBallot) {
            let (ballot, version) = rank;
            let (baseline_ballot, baseline_version) = baseline;
            return (version, ballot) > (baseline_version, baseline_ballot);
        }
        rank > baseline
    }

    /// Returns whether frames to `member` take the direct link, and it has yet to echo `stamp`.
    pub(crate) fn awaits_echo(&self, member: MemberId, key: CallId, stamp: Instant) -> bool {
        let shard = self.topology.shard_of(member, key);
        self.detector.owes_reply(shard)
            && !self.detector.echoed_since(shard, stamp)
            && self.witness(member, key).is_none()
    }

    /// Returns the time allowed for a claim over the link to `member`. A change of owner takes up
    /// to four round trips, and each can take twice the estimate.
    pub(crate) fn claim_timeout(&self, member: MemberId, key: CallId) -> Duration {
        let rtt = self.detector.rtt(self.topology.shard_of(member, key));
        rtt.unwrap_or_default() * 8
    }

    /// Returns how long an owner that has learnt of a higher ballot waits for a record of that
    /// ballot before it claims the call again (rule 15).
    pub(crate) fn fenced_wait(&self) -> Duration {
        self.policy.silence * 2
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let local = earlier(self.timers.next_deadline(), self.detector.next_wakeup());
        if self.detector.is_isolated() {
            // An isolated member sends nothing, so the streams and paths have no deadline.
            return local;
        }

        let sending = earlier(
            self.streams.lingering,
            self.paths.next_deadline(&self.detector),
        );
        earlier(local, sending)
    }

    // ---- views and links ----

    /// Returns the members that have a stream, and are gone in `view`.
    pub(crate) fn linked_members_gone_in(&self, view: &View) -> BTreeSet<MemberId> {
        self.streams
            .shards()
            .map(|shard| shard.member)
            .filter(|member| view.is_gone(*member))
            .collect()
    }

    /// Installs a new view, and returns what has changed.
    pub(crate) fn set_view(&mut self, view: Arc<View>, now: Instant) -> ViewChange {
        if self.awaits_first_member() || !view.awaited().is_empty() {
            self.timers.set_unless_pending(now, ClusterTimer::Readiness);
        }
        self.paths.on_view(now);
        self.majority
            .port_closed
            .retain(|member| view.member(*member).is_some());

        self.topology.set_view(view, now)
    }

    /// Starts a session with each shard of `member`.
    pub(crate) fn link_up(&mut self, member: MemberId, session: u64, shards: u16, now: Instant) {
        let previous_shards = self.topology.shards.insert(member, shards);
        // Drop the streams to shards that the member no longer has.
        if previous_shards != Some(shards) {
            self.streams
                .senders
                .retain(|to| to.member != member || to.shard < shards);
        }

        for shard in 0..shards {
            self.links().up(MemberShard { member, shard }, session, now);
        }

        self.timers
            .set_unless_pending(now, ClusterTimer::Heartbeats);
        self.timers.set_unless_pending(now, ClusterTimer::Readiness);
    }

    /// Drops the state about a member that is gone. If it is Down only in this member's view, it
    /// keeps its session, which it would continue on its return (rule 37).
    pub(crate) fn forget(&mut self, member: MemberId) {
        self.detector.forget(member);
        self.paths.forget(member);

        let is_linked = self.streams.session(MemberShard::first(member)).is_some();
        if self.view().is_finally_gone(member) || !is_linked {
            self.streams.forget(member);
            self.topology.shards.remove(&member);
        }
    }

    /// Handles a refused connection to `member`. Returns the shards that became silent.
    pub(crate) fn on_port_closed(&mut self, member: MemberId, now: Instant) -> Vec<MemberShard> {
        self.majority.port_closed.insert(member);
        self.majority.port_closed_at = Some(now);
        self.settle_view();
        self.recount_majority(now);
        self.detector.on_port_closed(member, now)
    }

    /// Notes a received frame. Returns whether its sender was silent.
    pub(crate) fn on_received(&mut self, from: MemberShard, now: Instant) -> bool {
        // A frame that was in flight when the port was found closed disproves nothing.
        let is_in_flight = |at| now.since(at) < self.policy.silence / 4;
        if !self.majority.port_closed_at.is_some_and(is_in_flight) {
            self.majority.port_closed.remove(&from.member);
        }

        self.links().on_received(from, now)
    }

    // ---- presence ----

    /// Returns the session with the shard of `member` that handles `key`.
    pub(crate) fn session(&self, member: MemberId, key: CallId) -> Option<u64> {
        self.streams.session(self.topology.shard_of(member, key))
    }

    /// Returns whether `member` is gone according to membership, or silent to this member.
    pub(crate) fn is_absent(&self, member: MemberId, key: CallId) -> bool {
        self.view().is_gone(member) || self.detector.is_silent(self.topology.shard_of(member, key))
    }

    /// Returns whether `member` is absent and does not respond through a witness either (rule 35).
    pub(crate) fn is_unreachable(&self, member: MemberId, key: CallId) -> bool {
        self.view().is_gone(member) || self.is_cut_off(self.topology.shard_of(member, key))
    }

    /// Returns whether the host of `member` has reported that its cluster port is closed.
    pub(crate) fn is_port_closed(&self, member: MemberId) -> bool {
        self.majority.port_closed.contains(&member)
    }

    /// Returns whether `shard` is silent and has no indirect path. A search for one is awaited
    /// unless the member's port is closed.
    pub(crate) fn is_cut_off(&self, shard: MemberShard) -> bool {
        let is_closed = || self.is_port_closed(shard.member);
        self.detector.is_silent(shard)
            && !self.paths.is_proven(shard)
            && (!self.paths.is_searching(shard) || is_closed())
    }

    /// Returns the witness through which frames for `key` are sent to `member`, if they are.
    pub(crate) fn witness(&self, member: MemberId, key: CallId) -> Option<MemberShard> {
        let shard = self.topology.shard_of(member, key);
        self.paths.witness(shard, &self.detector)
    }

    /// Returns whether `member` is present, or may respond through a witness.
    pub(crate) fn is_reachable(&self, member: MemberId, key: CallId) -> bool {
        let shard = self.topology.shard_of(member, key);
        // A silent shard needs no session. Unless it is unreachable, a witness may forward to it.
        let has_route = self.streams.session(shard).is_some()
            || self.detector.is_silent(shard)
            || self.paths.is_proven(shard);
        has_route && !self.is_unreachable(member, key)
    }

    /// Returns whether `member` is linked and not absent.
    pub(crate) fn is_present(&self, member: MemberId, key: CallId) -> bool {
        self.session(member, key).is_some() && !self.is_absent(member, key)
    }

    /// Returns whether `member` is reachable, or may be alive but has not yet responded in this
    /// grace period.
    pub(crate) fn may_reply(&self, member: MemberId, key: CallId) -> bool {
        let shard = || self.topology.shard_of(member, key);
        self.is_reachable(member, key)
            || (!self.view().is_gone(member) && self.detector.is_unconfirmed(shard()))
    }

    /// Returns whether the process of `member` may still be running. The caller must establish
    /// separately that it does not respond.
    pub(crate) fn may_be_partitioned(&self, member: MemberId) -> bool {
        let is_closed = self.majority.port_closed.contains(&member);
        !is_closed && self.majority.may_be_running(self.view(), member)
    }

    /// Returns whether membership reports the member as gone, or has forgotten it.
    pub(crate) fn is_gone_or_forgotten(&self, shard: MemberShard) -> bool {
        let is_linked = self.streams.session(shard).is_some();
        let is_forgotten = self.view().node(shard.member.node).is_none() && !is_linked;
        is_forgotten || self.view().is_gone(shard.member)
    }

    /// Returns whether an ack of `key` that echoed `stamp` is still valid (rule 6, NAMES.md N9).
    pub(crate) fn is_ack_valid(
        &self,
        from: MemberId,
        key: CallId,
        stamp: Instant,
        now: Instant,
    ) -> bool {
        let shard = self.topology.shard_of(from, key);
        if self.detector.is_ack_valid(shard, stamp, now) {
            return true;
        }

        // An ack of a named record also survives a gap between echoes, unless the replica has
        // reported that it found this member silent.
        let is_valid = |session| self.streams.ack_validity.is_valid(shard, session, stamp);
        key.is_name()
            && self.detector.has_recent_echo(shard, now)
            && self.streams.session(shard).is_some_and(is_valid)
    }

    // ---- the majority ----

    /// Updates the view that defines the majority.
    pub(crate) fn settle_view(&mut self) {
        if self.readiness.distrusts_closed_ports() {
            self.majority.port_closed.clear();
        }

        let needs_frame = false;
        let responds = |member| {
            !self.topology.view.is_gone(member)
                && self.streams.responds(member, &self.detector, needs_frame)
        };
        if self.majority.settle(&self.topology, responds) {
            // The majority is back because the view has shrunk, and not because a frame has
            // arrived. Only a scan of the calls then releases the outputs that have waited for the
            // majority.
            self.work.add(Work::StartRepairScan);
        }
    }

    /// Returns whether the shards that handle `key` respond on a majority. Without one no timer may
    /// end a call, because another member may have taken it over.
    pub(crate) fn holds_majority(&self, key: CallId) -> bool {
        self.majority.is_held(&self.topology, |member| {
            let shard = self.topology.shard_of(member, key);
            let is_indirect = self.detector.is_silent(shard)
                && self
                    .paths
                    .witnessed(member, &self.detector)
                    .any(|other| other == shard);
            !self.view().is_gone(member) && (self.detector.is_responsive(shard) || is_indirect)
        })
    }

    /// Returns whether too few members respond to act for the cluster, regardless of the call. One
    /// of two members is not in a minority in this sense, unlike in that of
    /// `Initiative::lacks_strict_majority`.
    pub(crate) fn is_in_minority(&self) -> bool {
        let responds = |member| self.responds(member);
        !self.majority.is_held(&self.topology, responds)
    }

    /// Returns whether some shard of `member` responds, on its link or through a witness.
    fn responds(&self, member: MemberId) -> bool {
        if self.view().is_gone(member) {
            return false;
        }

        // A member that is Down in this view alone keeps its session (rule 37). Once it is no
        // longer marked Down, that session proves nothing, because the member may have restarted.
        // Only a frame from it therefore ends the minority.
        let needs_frame = self.initiative.lacks_strict_majority();
        self.streams.responds(member, &self.detector, needs_frame)
            || self
                .paths
                .witnessed(member, &self.detector)
                .next()
                .is_some()
    }

    /// Returns whether `owner` has restarted or left, and so cannot be across a partition.
    fn has_restarted_or_left(&self, owner: MemberId) -> bool {
        self.view().node(owner.node).is_some_and(|current_info| {
            let current = current_info.id.incarnation;
            let has_restarted =
                current > owner.incarnation && current.boot != owner.incarnation.boot;
            has_restarted || current_info.state == MemberState::Left
        })
    }

    /// Returns whether this member may respond in place of `owner`: the owner has restarted or
    /// left, or this member holds the majority.
    pub(crate) fn may_act_for(&self, owner: MemberId, key: CallId) -> bool {
        self.has_restarted_or_left(owner) || self.holds_majority(key)
    }

    // ---- initiative (rule 36) ----

    /// Counts the responding members of the settled view, and passes the result to `initiative`.
    pub(crate) fn recount_majority(&mut self, now: Instant) {
        let responds = |member| self.responds(member);
        let count = self.majority.count(&self.topology, responds);
        self.initiative.update(count, self.majority.total(), now);
    }

    /// Returns whether this member may act for a call without a message from an endpoint.
    pub(crate) fn may_act(&mut self, key: CallId, now: Instant) -> bool {
        let holds_majority = self.holds_majority(key);
        if !holds_majority || key.is_name() || self.sabotage.breaks(Break::ActsWhileCutOff) {
            return holds_majority;
        }

        // One of two members always holds the majority, so only contact with endpoints shows that
        // it is not the one that is cut off.
        if self.majority.is_of_two() {
            self.recount_majority(now);
        }
        if self.initiative.lacks_strict_majority() && self.majority.is_of_two() {
            self.initiative.check_contact()
        } else {
            // After a heal, an owner on the other side needs time to fence this member.
            !self.initiative.must_wait_after_heal(now)
        }
    }

    /// Returns whether this is one of two members, and acts for calls although the other is lost.
    pub(crate) fn continues_without_other(&mut self, key: CallId, now: Instant) -> bool {
        let is_lost = |member| self.is_unreachable(member, key);
        let is_alone = self.majority.total() <= 2 && self.topology.live_others().all(is_lost);
        is_alone && !key.is_name() && self.may_act(key, now)
    }

    /// Returns whether this member is in contact with the majority or with endpoints.
    pub(crate) fn is_connected(&mut self, key: CallId, now: Instant) -> bool {
        self.may_act(key, now) || self.initiative.check_contact()
    }

    /// Returns whether no other node responds, and no endpoint has since they stopped.
    pub(crate) fn seems_disconnected(&mut self, now: Instant) -> bool {
        self.recount_majority(now);
        let is_falling_silent =
            !self.initiative.lacks_strict_majority() && self.detector.is_falling_silent(now);
        self.initiative.seems_disconnected(is_falling_silent)
            && !self.sabotage.breaks(Break::ActsWhileCutOff)
    }

    /// Returns whether this member may claim a call of `owner` without a message from an endpoint.
    /// Unlike `may_act`, it can hold without the majority if the owner has restarted or left.
    pub(crate) fn may_claim(&mut self, owner: MemberId, key: CallId, now: Instant) -> bool {
        let is_broken = self.sabotage.breaks(Break::ActsWhileCutOff);
        let is_own = owner.node == self.me().node;
        if is_own && (is_broken || key.is_name()) {
            return true;
        }

        // An owner that has restarted or left cannot be serving the call across a partition. After
        // a long minority, however, a member on the other side may have taken the call over.
        if self.has_restarted_or_left(owner) {
            if is_broken || !self.initiative.must_wait_after_heal(now) {
                return true;
            }

            // The owner's node is on this side of the partition, and the number of responding
            // members is stable, so the partition is not healing.
            let is_back = self.responding_incarnation(owner, key).is_some();
            if is_back && self.initiative.is_minority_stable(now) {
                return true;
            }
        }

        self.may_act(key, now)
    }

    /// Returns whether a claim that lacks the promise of a running member must wait, because most
    /// members may be serving the call.
    pub(crate) fn must_await_majority(&mut self, now: Instant) -> bool {
        self.recount_majority(now);
        self.initiative.is_briefly_outnumbered(now) && !self.sabotage.breaks(Break::ActsWhileCutOff)
    }

    /// Returns whether this member has lacked the majority recently, and so waits for links that
    /// have failed again. That includes the time before a minority begins, because one shard of a
    /// member can become silent before the others.
    pub(crate) fn awaits_flapping_link(&mut self, now: Instant) -> bool {
        let may_wait = self.must_await_majority(now) || !self.initiative.lacks_strict_majority();
        may_wait && self.majority.total() > 2 && self.initiative.is_flapping(now)
    }

    /// Schedules another evaluation of a call for which this member could not act. The time is
    /// rounded up to a multiple of the interval, so that repeated attempts set only one timer.
    pub(crate) fn recheck_call_later(&mut self, key: CallId, now: Instant) {
        let next = (now.as_nanos() / RECHECK_INTERVAL_NS + 1) * RECHECK_INTERVAL_NS;
        self.timers.revisit(Instant::from_nanos(next), key);
    }

    // ---- members that may be running a call across a partition (rules 20 and 22) ----

    /// Returns whether `member` is absent although its process may be running. The placeholder
    /// owner of a stored record never is.
    pub(crate) fn may_run_unseen(&self, member: MemberId, key: CallId) -> bool {
        self.is_absent(member, key)
            && member != PLACEHOLDER_OWNER
            && member.node != self.me().node
            && !self.has_restarted_or_left(member)
            && !self.majority.port_closed.contains(&member)
    }

    /// Returns whether this member has learnt of no other since its start. It may have restarted
    /// behind a partition.
    pub(crate) fn has_started_alone(&self) -> bool {
        self.policy.copies > 1
            && !self.initiative.has_met_others
            && self.view().members().len() <= 1
    }

    /// Returns whether the node of `member` has left, or is down with its port closed.
    pub(crate) fn has_stopped(&self, member: MemberId) -> bool {
        let current_info = self.view().node(member.node);
        current_info.is_some_and(|info| self.majority.has_stopped(info))
    }

    /// Returns the current incarnation of the node of `member`, if that responds.
    pub(crate) fn responding_incarnation(&self, member: MemberId, key: CallId) -> Option<MemberId> {
        let current = self.view().node(member.node)?.id;
        let shard = self.topology.shard_of(current, key);
        let responds = self.detector.is_responsive(shard) && self.detector.has_responded(shard);
        (self.is_present(current, key) && responds).then_some(current)
    }

    // ---- calls that wait for members ----

    /// Pings `member`, and wakes `key` when it responds or becomes silent. Returns the timestamp
    /// whose echo proves liveness.
    pub(crate) fn ping_and_watch(
        &mut self,
        member: MemberId,
        key: CallId,
        now: Instant,
    ) -> Instant {
        // A fenced owner's replica names this member, from which no reply would ever arrive.
        if member == self.me() {
            return now;
        }

        let shard = self.topology.shard_of(member, key);
        self.waiters.insert(shard, key);
        self.witnesses().expedite(shard, now);
        self.links().ping(shard, now)
    }

    /// Checks that this member is not isolated. Returns whether any member has echoed a timestamp
    /// from `since` or later, or none is left that could. Otherwise pings some. To an isolated
    /// member the others become silent one by one, and until the last has, it cannot tell that the
    /// fault is its own (rule 12).
    pub(crate) fn check_any_echo_since(
        &mut self,
        since: Instant,
        key: CallId,
        now: Instant,
    ) -> bool {
        let others: Vec<_> = self
            .topology
            .live_others()
            .filter(|member| !self.is_absent(*member, key))
            .collect();
        let has_echoed = |member: &MemberId| {
            let shard = self.topology.shard_of(*member, key);
            self.detector.echoed_since(shard, since)
        };
        if others.is_empty() || others.iter().any(has_echoed) {
            return true;
        }

        for member in others.into_iter().take(ISOLATION_PROBES) {
            self.ping_and_watch(member, key, now);
        }
        false
    }

    /// Wakes `key` when `member` responds or becomes silent. Does nothing if the member is gone.
    pub(crate) fn watch(&mut self, member: MemberId, key: CallId) {
        if !self.view().is_gone(member) {
            let shard = self.topology.shard_of(member, key);
            self.waiters.insert(shard, key);
        }
    }

    /// Returns how many calls may wait for members before maintenance slows down.
    pub(crate) fn work_window(&self) -> usize {
        let latency = self.streams.clocks.longest_latency();
        let latency_ms = usize::try_from(latency.as_millis()).unwrap_or_default();
        (WORK_WINDOW + latency_ms * WORK_WINDOW_PER_MS).min(WORK_WINDOW_MAX)
    }

    /// Returns how many calls, up to `limit`, maintenance may start on now. Silent members send no
    /// replies, and calls that wait for them do not count. The budget never drops to zero, because
    /// an awaited member may never reply.
    pub(crate) fn work_budget(&self, limit: usize) -> usize {
        let room = self.work_window().saturating_sub(self.active_waits());
        room.clamp(limit / 32, limit)
    }

    /// Returns how many calls wait for members that are not silent.
    pub(crate) fn active_waits(&self) -> usize {
        self.waiters.count(|shard| !self.detector.is_silent(shard))
    }

    /// Returns whether so many calls are waiting that deferrable work should not start.
    pub(crate) fn is_congested(&self) -> bool {
        self.active_waits() >= CONGESTED_WAITERS
    }

    // ---- replicas ----

    /// Returns the *arbiters* for `position`: the members that the ring assigns to it, which decide
    /// who serves a new INVITE.
    pub(crate) fn arbiters_at(&self, position: u64) -> SmallVec<MemberId, 4> {
        self.view().holders(position, self.policy.copies)
    }

    /// Proposes a replica set. Members of `keep` stay unless they are absent, and the ring supplies
    /// the rest. The proposal takes effect only once a record lists it (rule 3).
    pub(crate) fn propose_replicas(&self, key: CallId, keep: &Members) -> Members {
        let count = self.policy.copies.saturating_sub(1);
        let mut members: Members = keep
            .iter()
            .copied()
            .filter(|member| !self.is_absent(*member, key))
            .collect();
        members.truncate(count);

        let missing = count.saturating_sub(members.len());
        let avoid = |member| members.contains(&member) || self.is_absent(member, key);
        let proposed = self.topology.ring_candidates(key, missing, avoid);
        members.extend(proposed);

        // Do this last. The ring proposes a member of another site first, whatever is listed
        // already, so adding one before that step would result in two.
        if let Some(off_site) = self.missing_off_site(key, &members) {
            members.insert(0, off_site);
            members.truncate(count);
        }

        members
    }

    /// Returns a candidate replica in another site if `members` has none, so that the call can
    /// survive the loss of this site (rule 32). Named records are exempt, because their ring
    /// positions already span sites.
    pub(crate) fn missing_off_site(&self, key: CallId, members: &Members) -> Option<MemberId> {
        let is_off_site = |member: &MemberId| self.view().is_off_site(*member);
        if !self.view().has_sites() || key.is_name() || members.iter().any(is_off_site) {
            return None;
        }

        let avoid = |member| !is_off_site(&member) || self.is_absent(member, key);
        self.topology
            .ring_candidates(key, 1, avoid)
            .first()
            .copied()
    }

    /// Returns the first member at the record's position that is neither unreachable nor in
    /// `excluded` (NAMES.md N2).
    pub(crate) fn first_reachable_on_ring(
        &self,
        key: CallId,
        excluded: &[MemberId],
    ) -> Option<MemberId> {
        let is_available =
            |member: &MemberId| *member == self.me() || !self.is_unreachable(*member, key);
        self.view()
            .places(key.position, usize::MAX)
            .into_iter()
            .find(|member| is_available(member) && !excluded.contains(member))
    }

    /// Queues the latest version of `key` for `member`, and wakes the call on its reply.
    ///
    /// A record still lists a member that is gone while its replica set changes. Expecting that
    /// member's ack would recreate the state that [`Self::forget`] has dropped, and the failure
    /// detector would list it as silent until the next view.
    pub(crate) fn enqueue_record(
        &mut self,
        member: MemberId,
        key: CallId,
        urgency: Urgency,
        now: Instant,
    ) {
        if self.view().is_gone(member) {
            return;
        }

        let shard = self.topology.shard_of(member, key);
        let stream = self.streams.to(shard);
        match urgency {
            Urgency::Immediate => stream.enqueue(key),
            Urgency::MayLinger => stream.enqueue_lazily(key, now),
        }

        if stream.session().is_none() {
            // An ack is still due: having no link for `silence` counts as silence.
            self.detector.expect_reply(shard, now);
        }

        self.watch(member, key);
    }

    /// Sends the records queued for `member` at once, because an output waits for its ack of `key`.
    pub(crate) fn expedite(&mut self, member: MemberId, key: CallId) {
        let shard = self.topology.shard_of(member, key);
        if let Some(stream) = self.streams.senders.get_mut(shard) {
            stream.expedite();
        }
    }

    /// *Releases* a replica: allows `member` to drop its replica of `key`, up to `mark`.
    pub(crate) fn release_replica(
        &mut self,
        member: MemberId,
        key: CallId,
        mark: ReleaseMark,
        now: Instant,
    ) {
        // A member that was declared down may rejoin with its replica, and gets the release then.
        let member = self.topology.live_incarnation(member).unwrap_or(member);
        if member == self.me() || !self.topology.may_return(member) {
            return;
        }

        let to = self.topology.shard_of(member, key);
        self.streams.releases.insert(to, key, mark);

        // Without the majority, the release for a silent member waits until that member responds.
        // If the links have failed in one direction only, it would still receive the release, and
        // drop a replica that its side of the partition needs (rule 18).
        let responds = |other| !self.is_absent(other, key);
        if responds(member) || self.majority.count(&self.topology, responds).is_majority {
            self.streams.send_releases(to, now);
        }
    }

    /// Releases a replica whose replacements have acknowledged the record. If they may have yet to
    /// store it, the release is delayed, or a power cut could leave the call in the owner's store
    /// alone (rule 18).
    pub(crate) fn release_replaced_replica(
        &mut self,
        member: MemberId,
        key: CallId,
        mark: ReleaseMark,
        now: Instant,
    ) {
        if self.writes.acks_precede_writes() && member != self.me() && !self.is_absent(member, key)
        {
            let to = self.topology.shard_of(member, key);
            let due = now + release::STORE_DELAY;
            self.streams.releases.delay(to, key, mark, due);
        } else {
            self.release_replica(member, key, mark, now);
        }
    }

    /// Releases the replicas that `record` lists, up to `mark`.
    pub(crate) fn release_listed(&mut self, record: &Record, mark: ReleaseMark, now: Instant) {
        for member in record.listed() {
            self.release_replica(member, record.key, mark, now);
        }
    }

    /// Releases the replicas of `former` if this node owned it. The new owner may not know all of
    /// them.
    pub(crate) fn release_former_replicas(&mut self, former: &Record, now: Instant) {
        if former.ballot.owner.node == self.me().node {
            self.release_listed(former, former.rank(), now);
        }
    }

    /// Schedules a scan for calls to take over if a replica's `owner` is gone. The record may have
    /// been in flight during the scan that followed the owner's failure.
    pub(crate) fn scan_if_orphaned(&mut self, owner: MemberId, now: Instant) {
        if self.view().is_gone(owner) {
            self.timers
                .set_unless_pending(now + RESCAN_INTERVAL, ClusterTimer::Adopt);
        }
    }

    // ---- outputs ----

    /// Queues the whole `record` for the shard, which sends it to an owner of at least
    /// `next_ballot`. That owner may lack versions of it (rule 22).
    pub(crate) fn report_discarded(&mut self, record: Record, next_ballot: Ballot) {
        self.discarded.push_back(DiscardedRecord {
            record,
            next_ballot,
        });
    }

    /// Reports `former` to the owner of `ballot` only if an endpoint ended the call in it, so that
    /// the call is not resurrected (rule 22). An end caused by a timer is not reported.
    pub(crate) fn report_ended(&mut self, former: &Record, ballot: Ballot) {
        if former.end != Ending::ByEndpoint {
            return;
        }

        if self.reports_discarded {
            self.report_discarded(former.clone(), ballot);
        } else if ballot.owner != self.me() {
            let key = former.key;
            self.effects.push(Effect::EndedHere { key, ballot });
        }
    }

    /// Reports a call's `former` record if `ballot` is higher than its own. The shard then notifies
    /// the new owner of legs that it may not know (rule 29). If discarded records are reported,
    /// this includes `report_ended` (rule 22).
    pub(crate) fn report_superseded(&mut self, former: &Record, ballot: Ballot) {
        if former.ballot >= ballot || former.key.is_name() {
            return;
        }

        if self.reports_discarded {
            self.report_ended(former, ballot);
        }

        // The owner of `former`, if it is in contact, reports the whole record itself, and the call
        // may yet continue from that record.
        let owner = former.ballot.owner;
        let is_same_process =
            |current: MemberId| current.incarnation.boot == owner.incarnation.boot;
        let is_reported = self.reports_discarded
            && owner.node != self.me().node
            && owner.node != ballot.owner.node
            && self
                .responding_incarnation(owner, former.key)
                .is_some_and(is_same_process);

        if self.reports_superseded && !is_reported {
            let former = Box::new(former.clone());
            self.effects.push(Effect::Superseded { former, ballot });
        }
    }

    /// Sends a frame to the shard of `to` that handles `key`.
    pub(crate) fn send(&mut self, to: MemberId, key: CallId, frame: Frame) {
        self.send_shard(self.topology.shard_of(to, key), frame);
    }

    /// Sends a frame to a shard, through its witness if the direct link has failed.
    pub(crate) fn send_shard(&mut self, to: MemberShard, frame: Frame) {
        if let Some(witness) = self.paths.witness(to, &self.detector) {
            return self.witnesses().send_through(witness, to, &frame);
        }

        // Rule 26: an isolated member sends nothing, so that the others take over.
        if !self.detector.is_isolated() {
            self.effects.send(to, frame);
        }
    }
}
