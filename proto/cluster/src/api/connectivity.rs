//! The shard's API for the other members and the majority (PROTOCOL.md rules 26, 36 and 39).

use callring_base::ids::{CallId, MemberId, NodeId};
use callring_base::limits::T1;
use callring_base::minority::MinorityPolicy;
use callring_base::time::{Duration, Instant};
use serde::{Deserialize, Serialize};

use crate::context::{ClusterContext, ClusterTimer, MemberShard};
use crate::dispatch::Cluster;
use crate::view::MemberState;
use crate::wire::{Frame, Members};

/// The time for which a member has responded neither on its link nor through a third member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// For how long a reply has been due.
    pub duration: Duration,
    /// Whether the member's host has reported that its cluster port is closed.
    pub is_port_closed: bool,
}

/// Which members respond to this one, and whether they are the majority. The table in
/// `context/mod.rs` defines the predicates.
#[derive(Debug)]
pub struct Connectivity<'a, HeldOutput> {
    pub(super) cx: &'a ClusterContext<HeldOutput>,
}

impl<HeldOutput> Connectivity<'_, HeldOutput> {
    /// Returns whether more than half of the members respond, counting this one. The count uses the
    /// last view in which all members responded. One of two is enough. Without a majority no timer
    /// may end a call, because another member may have taken it over.
    #[must_use]
    pub fn holds_majority(&self, key: CallId) -> bool {
        self.cx.holds_majority(key)
    }

    /// Returns whether another member could replicate this member's calls and take them over.
    #[must_use]
    pub fn has_successors(&self) -> bool {
        self.cx.policy.copies > 1
            && self
                .cx
                .view()
                .live()
                .any(|info| info.id != self.cx.me() && info.takes_calls())
    }

    /// Returns whether too few members respond to act for the cluster, regardless of the call. One
    /// of two members is not in a minority in this sense; `may_be_split` covers that case.
    #[must_use]
    pub fn is_in_minority(&self) -> bool {
        self.cx.is_in_minority()
    }

    /// Returns whether this member has recently stalled or received nothing, and still gives the
    /// others time to respond before it takes them for failed (PROTOCOL.md rule 26).
    #[must_use]
    pub fn is_in_grace_period(&self) -> bool {
        self.cx.detector.is_in_grace_period()
    }

    /// Returns the members that have a *silent* shard: one whose reply to this member is overdue.
    #[must_use]
    pub fn silent_members(&self) -> Vec<MemberId> {
        let mut members: Vec<MemberId> = self
            .cx
            .detector
            .silent()
            .map(|shard| shard.member)
            .collect();
        members.dedup();
        members
    }

    /// Returns whether the member on `node` has a silent shard, or is down and may return.
    #[must_use]
    pub fn is_absent(&self, node: NodeId) -> bool {
        self.cx.view().node(node).is_some_and(|info| {
            let mut silent = self.cx.detector.silent();
            info.state == MemberState::Down || silent.any(|shard| shard.member == info.id)
        })
    }

    /// Returns each member's smoothed round-trip time in microseconds.
    #[must_use]
    pub fn round_trips(&self) -> Vec<(MemberId, u64)> {
        let micros = |rtt: Duration| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX);
        let trip = |to: MemberShard| Some((to.member, micros(self.cx.detector.rtt(to)?)));
        let mut trips: Vec<_> = self.cx.streams.shards().filter_map(trip).collect();
        trips.dedup_by_key(|(member, _)| *member);
        trips
    }

    /// Returns the live member on `node`, if it responds on its link or through a third member.
    /// Both its first shard and the shard for `key` are checked, because the latter may be the only
    /// one that is being probed.
    #[must_use]
    pub fn reachable(&self, node: NodeId, key: Option<CallId>) -> Option<MemberId> {
        let member = self.cx.view().node(node)?.id;
        let first = MemberShard::first(member);
        let shard = key.map_or(first, |key| self.cx.topology.shard_of(member, key));

        let is_linked = self.cx.streams.session(first).is_some()
            || self.cx.paths.witness(shard, &self.cx.detector).is_some();
        let is_silent = self.cx.is_cut_off(first) || self.cx.is_cut_off(shard);

        (self.cx.view().is_live(member) && is_linked && !is_silent).then_some(member)
    }

    /// Returns the outage of the member on `node`, if one of its shards is unreachable (rule 35).
    #[must_use]
    pub fn outage(&self, node: NodeId, now: Instant) -> Option<Outage> {
        let member = self.cx.view().node(node)?.id;
        let detector = &self.cx.detector;
        let due_since = detector
            .silent()
            .filter(|shard| shard.member == member && self.cx.is_cut_off(*shard))
            .filter_map(|shard| detector.due_since(shard))
            .min()?;

        Some(Outage {
            duration: now.since(due_since),
            is_port_closed: self.cx.is_port_closed(member),
        })
    }

    /// Returns the members that are down, but may be the majority on the other side of a partition.
    #[must_use]
    pub fn separated_members(&self) -> Vec<NodeId> {
        // With the majority, the calls of members that are down are taken over on this side, and
        // their new owners list them.
        if !self.cx.is_in_minority() {
            return Vec::new();
        }

        self.cx
            .view()
            .members()
            .iter()
            .filter(|member| member.state == MemberState::Down && !self.cx.has_stopped(member.id))
            .map(|member| member.id.node)
            .collect()
    }

    /// Returns whether the member that `hint` names is unreachable but may be running. One that
    /// responds through a third member does not count, because a lookup can ask it. The hint comes
    /// from one of callring's tags or branches, and is the lowest 16 bits of the owner's node ID.
    #[must_use]
    pub fn may_run_unseen(&self, hint: u16, key: CallId) -> bool {
        let is_named = |node: &NodeId| node.0 & 0xffff == u64::from(hint);
        let named = self
            .cx
            .view()
            .members()
            .iter()
            .find(|info| is_named(&info.id.node));
        if let Some(named) = named.map(|info| info.id) {
            return self.cx.is_unreachable(named, key) && self.cx.may_run_unseen(named, key);
        }
        // The view lacks that node. It may have been Down before this member started.
        self.cx.has_started_alone() || self.cx.view().absentees.iter().any(is_named)
    }

    /// Returns whether any node that this member knows of is unreachable but may be running.
    #[must_use]
    pub fn may_any_run_unseen(&self, key: CallId) -> bool {
        let view = self.cx.view();
        let may_run =
            |member| self.cx.is_unreachable(member, key) && self.cx.may_run_unseen(member, key);
        !view.absentees.is_empty() || view.members().iter().any(|info| may_run(info.id))
    }

    /// Returns whether at most half of the members responded at the last count. Unlike
    /// `is_in_minority`, this is true for one of two members, unless the other's host has refused a
    /// connection.
    #[must_use]
    pub fn may_be_split(&self) -> bool {
        self.cx.initiative.lacks_strict_majority()
    }

    /// Returns whether a live member has owed a reply for T1/2. That member may be taking calls
    /// over already, although this one has not found it silent yet, because false alarms lengthen
    /// this member's timeout.
    #[must_use]
    pub fn has_overdue_member(&self, key: CallId, now: Instant) -> bool {
        let topology = &self.cx.topology;
        topology
            .live_others()
            .map(|member| topology.shard_of(member, key))
            .any(|shard| self.cx.detector.is_overdue(shard, T1 / 2, now))
    }

    /// Returns whether this member is cut off, and leaves the endpoints to the others.
    #[must_use]
    pub fn is_aside(&self) -> bool {
        self.cx.readiness.is_aside()
    }

    /// Returns whether this member's endpoints may have moved to other members: it is stepping
    /// aside, or serves again without the majority and no endpoint has reached it since.
    #[must_use]
    pub fn may_have_lost_endpoints(&self) -> bool {
        self.cx.readiness.may_have_lost_endpoints()
    }

    /// Returns whether this member has stepped aside, and serves again without the majority.
    #[must_use]
    pub fn has_returned_alone(&self) -> bool {
        self.cx.readiness.returned_at().is_some()
    }

    /// Returns since when [`Connectivity::may_be_split`] has been true.
    #[must_use]
    pub fn split_since(&self) -> Option<Instant> {
        self.cx.initiative.minority_since()
    }

    /// Returns whether this member has regained the majority after `since`, that is, whether a
    /// period in which `may_be_split` held has ended since then. Unlike `has_returned_alone`, this
    /// is unrelated to stepping aside.
    #[must_use]
    pub fn has_returned_since(&self, since: Instant) -> bool {
        self.cx.initiative.has_regained_since(since)
    }

    /// Like [`Connectivity::has_returned_since`], but ignores a minority as brief as one late
    /// response can cause.
    #[must_use]
    pub fn was_cut_off_since(&self, since: Instant) -> bool {
        self.cx.initiative.has_had_long_minority_since(since)
    }

    /// Returns whether the policy requires replicas, and no other member can hold one for this call
    /// now.
    #[must_use]
    pub fn is_alone(&self, key: CallId) -> bool {
        self.cx.policy.copies > 1 && self.cx.propose_replicas(key, &Members::new()).is_empty()
    }
}

/// The operations on [`Connectivity`] that send a ping, recount the members or note contact with
/// endpoints.
#[derive(Debug)]
pub struct ConnectivityMut<'a, HeldOutput> {
    pub(super) cluster: &'a mut Cluster<HeldOutput>,
}

impl<HeldOutput> ConnectivityMut<'_, HeldOutput> {
    /// Pings a member, so that [`Connectivity::reachable`] soon reflects a failure.
    pub fn ping(&mut self, node: NodeId, key: CallId, now: Instant) {
        if let Some(member) = self.cluster.connectivity().reachable(node, Some(key)) {
            self.cluster.cx.ping_and_watch(member, key, now);
        }
    }

    /// Pings one shard of a member, so that a path through a witness is found if the direct link
    /// has failed.
    pub fn ping_shard(&mut self, member: MemberId, shard: u16, now: Instant) {
        // The low bits of a position select the shard.
        let key = CallId {
            position: shard.into(),
            nonce: 0,
        };
        if member != self.cluster.cx.me() {
            self.ping(member.node, key, now);
        }
    }

    /// Sends a frame to one shard of another member, through a witness if necessary.
    pub fn send(&mut self, member: MemberId, shard: u16, frame: Frame) {
        self.cluster
            .cx
            .send_shard(MemberShard { member, shard }, frame);
    }

    /// Returns whether this member may act for a call without a message from an endpoint.
    pub fn may_act(&mut self, key: CallId, now: Instant) -> bool {
        self.cluster.cx.may_act(key, now)
    }

    /// Returns whether this member is in contact with the majority or with endpoints, so that the
    /// end of a call here is not merely the result of its isolation.
    pub fn is_connected(&mut self, key: CallId, now: Instant) -> bool {
        self.cluster.cx.is_connected(key, now)
    }

    /// A member that is cut off *steps aside*: it stops serving SIP. This sets whether it then
    /// waits for the majority, or serves again alone when the others have had time to
    /// reconnect (rule 39).
    pub fn set_minority_policy(&mut self, policy: MinorityPolicy) {
        self.cluster.cx.readiness.policy = policy;
    }

    /// Notes that no other member was found at the start.
    pub fn start_without_seeds(&mut self) {
        self.cluster.cx.start_without_seeds();
    }

    /// Returns whether this member is stepping aside, or serves again without the majority and has
    /// since had no contact with members or endpoints.
    pub fn is_out_of_service(&mut self) -> bool {
        let is_falling_silent = false;
        self.cluster.connectivity().is_aside()
            || (self.cluster.connectivity().has_returned_alone()
                && self
                    .cluster
                    .cx
                    .initiative
                    .seems_disconnected(is_falling_silent))
    }

    /// Notes that an endpoint of some call has sent a message to this node.
    pub fn on_endpoint_contact(&mut self, now: Instant) {
        self.cluster.cx.readiness.is_reached_by_endpoint = true;
        self.assume_contact(now);
    }

    /// Counts as having contact, like `on_endpoint_contact`, but without a message from an
    /// endpoint. `may_have_lost_endpoints` is not affected.
    pub fn assume_contact(&mut self, now: Instant) {
        let has_begun = self.cluster.cx.initiative.on_contact(now);
        if !has_begun {
            return;
        }

        // Claims and commits that were withheld for lack of contact may proceed now.
        for shard in Vec::from_iter(self.cluster.cx.detector.silent()) {
            self.cluster.wake_waiters(shard, now);
        }
        self.cluster.maintenance().scan_for_orphans(now);
        self.cluster.maintenance().start_repair_scan(now);
        // The scan for calls whose owner is gone may be waiting for its next pass, because its last
        // one could claim nothing. Run it now.
        self.cluster.cx.timers.set(now, ClusterTimer::Adopt);
    }

    /// Returns whether the shard should probe some endpoints now.
    pub fn poll_contact_probe(&mut self, now: Instant) -> bool {
        self.cluster.cx.initiative.poll_probe(now)
    }
}
