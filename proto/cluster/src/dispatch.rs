//! The dispatcher of the cluster layer: inputs in, effects out.
//!
//! It makes no protocol decisions. It passes each input to a handler, along with the tables that
//! the handler may use. `run_pending` then runs the work that handlers have queued for each other.
//! Rule numbers refer to PROTOCOL.md.
//!
//! `cx.breaks(..)` is fault injection by tests, and is always false in a release.

use std::sync::Arc;

use callring_base::ids::{CallId, MemberId, NodeId};
use callring_base::limits::T1_X64;
use callring_base::map::KeyedState;
use callring_base::rng::Rng;
use callring_base::time::{Duration, Instant};

use crate::claim::ClaimHandler;
use crate::context::stall::{GracePeriod, RECONNECT_TIME, StallCheck};
use crate::context::{ClusterContext, ClusterTimer, MemberShard, ViewChange};
use crate::effect::Effect;
use crate::lookups::{LookupHandler, Lookups};
use crate::maintenance::{Maintenance, MaintenanceHandler};
use crate::message_queue::{MessageQueue, is_sip};
use crate::named_record::{NamedRecordMerge, RecordKinds};
use crate::owner::OwnedCall;
use crate::ownership::OwnerHandler;
use crate::policy::Replication;
use crate::records::{RecordTable, Role};
use crate::recovery::{AbsentStores, PendingRecords, RecoveryHandler, RecoveryReply};
use crate::replica::{DeferredClaims, PendingMerges, ReplicaHandler};
use crate::sabotage::{Break, Sabotage};
use crate::setup::{SetupHandler, SetupState};
use crate::view::View;
use crate::wire::{
    Address, Forwarded, Frame, NotOwner, Pong, Promise, Relay, RelayPayload, ReservationResult,
};
use crate::work_queue::Work;

/// A datagram from a member that has owed a reply for this long, beyond its round-trip time, has
/// waited in the link, and its call may have another owner now. It is dropped. A sender that still
/// owns the call retransmits.
const STALE_EGRESS: Duration = Duration::from_secs(1);

/// Returns whether `frame` returns one of this member's timestamps, which proves that the link
/// works in both directions.
fn is_echo(frame: &Frame) -> bool {
    matches!(frame, Frame::Ack(_) | Frame::Pong(_))
}

/// The ownership protocol for all calls of one shard, as a sans-IO state machine. `HeldOutput` is
/// the type of the outputs, such as SIP messages, that wait until their call's state is replicated
/// (output commit).
///
/// Pass it views, link events, frames and timeouts. After each input, drain `poll_effect` and read
/// `next_deadline`.
#[derive(Debug)]
pub struct Cluster<HeldOutput> {
    pub(super) cx: ClusterContext<HeldOutput>,
    pub(super) records: RecordTable<HeldOutput>,
    pub(super) lookups: Lookups,
    /// Other members' claims that wait for local evidence about the owner.
    pub(super) deferred_claims: DeferredClaims,
    /// The merge requests that await an ack. They concern named records (`is_name`, NAMES.md), such
    /// as a user's registrations.
    merges: PendingMerges,
    pub(super) setup: SetupState,
    maintenance: Maintenance,
    /// The records that were loaded from the store, and are not restored or dropped yet.
    pub(super) recovering: PendingRecords,
    /// Whether a call that no member has may still return from a store.
    absent_stores: AbsentStores,
}

impl<HeldOutput> Cluster<HeldOutput> {
    /// Creates the empty state of one `shard`. `kinds` defines how named records are merged.
    #[must_use]
    pub fn new(
        view_and_shard: (Arc<View>, u16),
        policy: Replication,
        kinds: &'static dyn NamedRecordMerge,
        mut rng: Rng,
    ) -> Self {
        use rand::Rng as _;

        let (view, shard) = view_and_shard;
        let hasher = KeyedState::new(rng.next_u64(), rng.next_u64());

        Self {
            cx: ClusterContext::new(view, shard, policy, RecordKinds(kinds), rng),
            records: RecordTable::new(hasher),
            lookups: Lookups::new(hasher),
            deferred_claims: DeferredClaims::default(),
            merges: PendingMerges::default(),
            setup: SetupState::new(hasher),
            maintenance: Maintenance::default(),
            recovering: PendingRecords::default(),
            absent_stores: AbsentStores::default(),
        }
    }

    /// Breaks protocol rules on purpose, to check that the tests detect it.
    pub fn sabotage(&mut self, sabotage: Sabotage) {
        self.cx.sabotage = sabotage;
        self.cx.reports_discarded &= !sabotage.breaks(Break::BallotDecidesState);
    }

    // ---- handlers ----

    pub(super) fn owner(&mut self) -> OwnerHandler<'_, HeldOutput> {
        OwnerHandler {
            cx: &mut self.cx,
            records: &mut self.records,
        }
    }

    pub(super) fn claimant(&mut self) -> ClaimHandler<'_, HeldOutput> {
        ClaimHandler {
            cx: &mut self.cx,
            records: &mut self.records,
        }
    }

    pub(super) fn lookups(&mut self) -> LookupHandler<'_, HeldOutput> {
        LookupHandler {
            cx: &mut self.cx,
            records: &mut self.records,
            lookups: &mut self.lookups,
            recovering: &mut self.recovering,
        }
    }

    pub(super) fn setup_handler(&mut self) -> SetupHandler<'_, HeldOutput> {
        SetupHandler {
            cx: &mut self.cx,
            setup: &mut self.setup,
        }
    }

    fn replicas(&mut self) -> ReplicaHandler<'_, HeldOutput> {
        ReplicaHandler {
            cx: &mut self.cx,
            records: &mut self.records,
            deferred_claims: &mut self.deferred_claims,
            merges: &mut self.merges,
            recovering: &self.recovering,
        }
    }

    pub(super) fn maintenance(&mut self) -> MaintenanceHandler<'_, HeldOutput> {
        MaintenanceHandler {
            cx: &mut self.cx,
            records: &mut self.records,
            jobs: &mut self.maintenance,
        }
    }

    pub(super) fn recovery(&mut self) -> RecoveryHandler<'_, HeldOutput> {
        RecoveryHandler {
            cx: &mut self.cx,
            records: &mut self.records,
            recovering: &mut self.recovering,
        }
    }

    // ---- inputs ----

    /// Handles a change of membership or metadata.
    pub fn on_view(&mut self, view: Arc<View>, now: Instant) {
        let gone = self.cx.linked_members_gone_in(&view);
        let ViewChange { joined, moved } = self.cx.set_view(view, now);
        if joined {
            // A new member may have records that lookups did not find.
            self.lookups.clear_not_found();
        }
        if moved {
            // Give open reservations their new arbiters first. One whose arbiters are all gone
            // would otherwise be granted without any.
            let me = self.cx.me().node;
            let belongs_to_this_node = |key| self.records.belongs_to_node(key, me);
            SetupHandler {
                cx: &mut self.cx,
                setup: &mut self.setup,
            }
            .on_ring_change(belongs_to_this_node, now);
        }

        if self.records.store_tracker.is_some() {
            let gone_nodes = gone.iter().map(|member| member.node);
            self.absent_stores.on_view(self.cx.view(), gone_nodes, now);
        }

        for member in gone {
            self.cx.forget(member);
            self.maintenance().clear_failure_hint(member);
            self.wake_member_waiters(member, now);
        }
        for member in self.cx.topology.revived() {
            // Nothing was replicated to it while it was Down.
            self.maintenance().start_resend(member, now);
            self.maintenance().start_anti_entropy_catch_up(now);
        }

        self.cx.streams.redirect_releases(&self.cx.topology, now);
        self.cx.settle_view();
        self.cx.recount_majority(now);
        self.maintenance().note_draining(now);

        if moved {
            self.maintenance().start_repair_scan(now);
            self.maintenance().scan_for_orphans(now);
            self.maintenance().plan_replica_rebalance(now);
        }

        self.run_pending(now);
    }

    /// Continues as the new incarnation `me`, because this member was declared Down while it was
    /// running, and claims its calls again. It keeps all records (rules 15 and 22).
    pub fn on_renamed(&mut self, me: MemberId, now: Instant) {
        let is_owned_or_claimed =
            |role: &Role<HeldOutput>| matches!(role, Role::Owned(_) | Role::Claiming(_));
        let owned = self
            .records
            .keys_where(|_, entry| is_owned_or_claimed(&entry.role));

        self.cx.topology.rejoin_as(me, now);
        // The links of the new incarnation must reconnect before any member can count as silent
        // (rule 26).
        self.start_grace_period(GracePeriod::after_stall(RECONNECT_TIME, now), now);

        for key in owned {
            let Some(ballot) = self.records.get(key).map(|entry| entry.promised) else {
                continue;
            };

            let is_new =
                |owned: &OwnedCall<HeldOutput>| owned.is_local_only() || owned.is_tentative();
            if self.records.owned(key).is_some_and(is_new) || self.setup.is_undecided(key) {
                // Nothing depends on its record yet, so it simply moves to the new incarnation.
                if let Some(entry) = self.records.get_mut(key) {
                    entry.promised.owner = me;
                }
                if let Some(owned) = self.records.owned_mut(key) {
                    owned.set_owner(me);
                }
                continue;
            }

            // The others treat the old incarnation as gone. The call therefore becomes a replica,
            // from which the new incarnation claims it.
            self.claimant().abort_claim(key, ballot, now);
            self.owner().yield_to(key, ballot, now);
            self.maintenance().schedule_reclaim(key);
        }

        self.maintenance().adopt_some(now);
        self.run_pending(now);
    }

    /// Handles a new link to `member`.
    pub fn on_link_up(&mut self, member: MemberId, session: u64, shards: u16, now: Instant) {
        self.cx.link_up(member, session, shards, now);
        for shard in 0..shards {
            self.resend_reservations(MemberShard { member, shard }, now);
        }

        self.maintenance().start_resend(member, now);
        self.maintenance().start_anti_entropy_catch_up(now);
        // The member may have been in the view for long, but can hold replicas only now.
        self.maintenance().start_repair_scan(now);
        self.maintenance().plan_replica_rebalance(now);
        self.wake_member_waiters(member, now);
    }

    /// Handles the end of the link of `session`.
    pub fn on_link_down(&mut self, member: MemberId, session: u64, now: Instant) {
        self.cx.links().down(member, session, now);
        if self.cx.view().is_gone(member) {
            self.cx.forget(member);
        }
    }

    /// Handles a refused connection to `member`. Its outstanding replies will never arrive, and the
    /// refusal proves that this member is not isolated.
    pub fn on_connection_refused(&mut self, member: MemberId, now: Instant) {
        for shard in self.cx.on_port_closed(member, now) {
            self.on_silent(shard, now);
        }
        self.maintenance().on_failure_hint(member, None, now);
        self.run_pending(now);
    }

    /// Handles a frame from a shard of another member.
    pub fn on_frame(
        &mut self,
        from: MemberId,
        session: u64,
        address: Address,
        frame: Frame,
        now: Instant,
    ) {
        let shard = MemberShard {
            member: from,
            shard: address.from_shard,
        };

        // Rule 1: ignore frames from an incarnation that is gone.
        if self.cx.view().is_finally_gone(from) {
            return;
        }
        if let Frame::Isolated(isolated) = frame {
            return self.cx.links().on_isolated(shard, isolated.session, now);
        }

        let was_unresponsive = || !self.cx.detector.is_responsive(shard);
        self.cx
            .streams
            .outages
            .on_frame(from.node, session, was_unresponsive, now);

        // This must be decided before the frame updates the failure detector.
        let is_stale = self.is_stale_egress(shard, &frame, now);
        let is_echo = is_echo(&frame);
        let was_silent = self.note_sign_of_life(shard, session, &frame, now);

        if !is_stale {
            self.handle_frame(shard, session, frame, now);
        }

        // If this member has stopped serving SIP because it was cut off, the echo may let it resume
        // at once, without waiting for the next check.
        if is_echo && self.cx.readiness.on_echo(from) && self.cx.readiness.is_aside() {
            self.cx.try_complete_readiness_round(now);
        }
        if was_silent {
            self.on_responding_again(shard, now);
        }

        self.run_pending(now);
    }

    /// Passes a frame from the direct link to the failure detector, if it counts as a sign of life.
    /// Returns whether that has ended the silence of its sender.
    fn note_sign_of_life(
        &mut self,
        shard: MemberShard,
        session: u64,
        frame: &Frame,
        now: Instant,
    ) -> bool {
        let is_echo = is_echo(frame);
        // A keep-alive is a ping of another session, from a shard that is blocked and cannot echo.
        let is_keep_alive = matches!(frame, Frame::Ping(ping) if ping.session != session);

        // If the link has failed only towards the sender, its frames still arrive but its acks
        // never will. It must then become silent, so that it is replaced.
        if !is_keep_alive && self.cx.detector.check_one_way(shard, is_echo, now) {
            return false;
        }
        if !self.cx.paths.on_direct_frame(shard, is_echo) {
            return false;
        }

        self.cx.on_received(shard, now)
    }

    /// Returns whether `frame` is a datagram that has waited too long; see [`STALE_EGRESS`].
    fn is_stale_egress(&self, from: MemberShard, frame: &Frame, now: Instant) -> bool {
        if !matches!(frame, Frame::Egress(egress) if !egress.flow.is_stream()) {
            return false;
        }

        let rtt = self.cx.detector.rtt(from).unwrap_or_default();
        self.cx.detector.is_overdue(from, STALE_EGRESS + rtt, now)
    }

    /// Handles a frame that has arrived on the direct link or through a third member.
    fn handle_frame(&mut self, shard: MemberShard, session: u64, frame: Frame, now: Instant) {
        let from = shard.member;
        match frame {
            Frame::Batch(batch) => {
                let pending = self.recovering.calls_in(&batch);
                self.replicas().on_batch(shard, session, batch, now);
                for key in pending {
                    self.recovery().on_replicated(key, now);
                }
            }
            Frame::Ack(_)
            | Frame::Ping(_)
            | Frame::Pong(_)
            | Frame::AntiEntropySummary(_)
            | Frame::Gaps(_)
            | Frame::Missed(_) => self.on_session_frame(shard, session, frame, now),
            Frame::FailureHint(hint) => {
                self.maintenance()
                    .on_failure_hint(hint.member, Some(from), now);
            }
            Frame::Release(release) => self.replicas().on_release(shard, release, now),
            Frame::Locate(locate) => self.replicas().on_locate(shard, locate.key, now),
            Frame::LocateAll(query) => self.replicas().on_locate_all(shard, query, now),
            Frame::Unknown(unknown) => {
                for key in &unknown.keys {
                    self.recovery()
                        .on_reply(from, *key, RecoveryReply::Unknown, now);
                }
                self.lookups().on_unknown(from, unknown, now);
            }
            Frame::Located(located) => {
                let reply = RecoveryReply::from(&located.result);
                self.recovery().on_reply(from, located.key, reply, now);
                self.replicas().on_located(from, &located, now);
                self.lookups().on_located(from, located, now);
            }
            Frame::TakeOver(take_over) => {
                let is_recovering = self.recovering.holds_messages_for(take_over.key);
                self.claimant()
                    .on_take_over(shard, &take_over, is_recovering, now);
            }
            Frame::Claim(claim) => self.replicas().on_claim(from, &claim, now),
            Frame::Promise(promise) => self.on_promise(from, promise, now),
            Frame::ClaimRejection(rejection) => {
                // A rejection that matches no claim declines a call, or responds to a takeover
                // request.
                if !self.claimant().on_rejection(from, &rejection, now)
                    && !self.maintenance().on_declined(from, &rejection)
                {
                    self.lookups().on_takeover_rejected(from, &rejection, now);
                }
            }
            Frame::HandoverRequest(request) => {
                self.maintenance().on_handover_request(from, request);
            }
            Frame::Relay(relay) if relay.key == Forwarded::KEY => {
                self.on_forwarded(shard, session, &relay, now);
            }
            Frame::Relay(relay) => self.lookups().on_relay(from, relay, 0, now),
            Frame::LateRelay(late) => {
                self.lookups()
                    .on_relay(from, late.relay, late.waited_ms, now);
            }
            Frame::NotOwner(not_owner) => self.on_not_owner(from, &not_owner, now),
            Frame::MergeRequest(request) => self.replicas().on_merge_request(shard, &request, now),
            Frame::MergeAck(ack) => {
                self.recovery().on_merge_ack(&ack, now);
                self.replicas().on_merge_ack(&ack, now);
            }
            Frame::Egress(egress) => self.cx.effects.push(Effect::Egress(egress)),
            Frame::SignalAnswer(answer) => self.cx.effects.push(Effect::SignalAnswer(answer)),
            Frame::Queues(body) => self.cx.effects.push(Effect::Queues {
                from,
                shard: shard.shard,
                body,
            }),
            other => self.on_setup_frame(shard, other, now),
        }
    }

    /// Handles a frame that a third member, the *witness*, forwards because the direct link has
    /// failed (rule 35).
    fn on_forwarded(&mut self, sender: MemberShard, session: u64, relay: &Relay, now: Instant) {
        match self.cx.witnesses().on_forwarded(sender, relay, now) {
            Some((origin, Frame::Pong(_))) => self.wake_waiters(origin, now),
            Some((origin, Frame::Claim(claim))) => {
                self.replicas().on_claim(origin.member, &claim, now);
                self.cx.witnesses().repeat_release(origin, claim.key);
            }
            Some((origin, frame)) => self.handle_frame(origin, session, frame, now),
            None => {}
        }
    }

    fn on_promise(&mut self, from: MemberId, promise: Promise, now: Instant) {
        if self.cx.detector.has_time_passed(now) {
            // The promise may have waited in a buffer during a stall that is not detected yet.
            self.detect_stall(now);
        }
        self.claimant().on_promise(from, promise, now);
    }

    /// Handles a frame of call setup (SIP.md S3).
    fn on_setup_frame(&mut self, from: MemberShard, frame: Frame, now: Instant) {
        // Maintenance sends the same queries about silent members, to decide when to take their
        // calls over.
        if let Frame::SilenceReply(reply) = frame {
            self.maintenance().on_silence_reply(from.member, reply, now);
        }

        // If a call's first record is overdue, another member may have started the call again. An
        // arbiter's objection then makes this call give way (S3.9).
        if let Frame::Verdicts(verdicts) = &frame {
            for verdict in &verdicts.verdicts {
                let owned = self.records.owned(verdict.key);
                if verdict.result != ReservationResult::Granted
                    && owned.is_some_and(|owned| owned.is_first_record_overdue(&self.cx, now))
                {
                    self.setup.mark_tentative(verdict.key);
                }
            }
        }

        self.setup_handler().on_frame(from, frame, now);
    }

    /// Handles the first frame from a shard that was silent.
    fn on_responding_again(&mut self, shard: MemberShard, now: Instant) {
        tracing::debug!(?shard, "member is responding again");
        self.maintenance().clear_failure_hint(shard.member);
        self.wake_waiters(shard, now);
        self.resend_reservations(shard, now);
        // It can hold replicas of under-replicated calls again.
        self.maintenance().start_repair_scan(now);
    }

    /// Handles a frame that counts only in the current session of its link.
    fn on_session_frame(&mut self, shard: MemberShard, session: u64, frame: Frame, now: Instant) {
        match frame {
            Frame::Ack(ack) if ack.session == session => {
                self.cx.links().on_echo(shard, session, ack.echo, now);
                self.owner().on_ack(shard, &ack, now);
                self.wake_on_echo(shard, now);
            }
            Frame::Ping(ping) if ping.session == session => {
                self.cx.streams.clocks.on_stamp(shard, ping.stamp, now);
                // The shard's own thread replies, so a hung shard is silent.
                let pong = Frame::Pong(Pong {
                    session,
                    echo: ping.stamp,
                });
                self.cx.streams.to(shard).push_control(pong);
            }
            Frame::Pong(pong) if pong.session == session => {
                self.cx.links().on_echo(shard, session, pong.echo, now);
                self.cx.on_pong(shard, now);
                self.wake_on_echo(shard, now);
            }
            Frame::AntiEntropySummary(summary) if summary.session == session => {
                self.maintenance().on_summary(shard, &summary);
            }
            Frame::Gaps(gaps) if gaps.session == session => {
                self.maintenance().on_gaps(shard, &gaps, now);
            }
            Frame::Missed(missed) if missed.session == session => {
                self.cx.streams.ack_validity.on_missed(shard, session, now);
            }
            _ => {} // From an earlier session (rule 18).
        }
    }

    /// Handles a hint that `node` has failed: a client has lost its connection to it, or an address
    /// that it may have had has moved.
    pub fn on_failure_hint(&mut self, node: NodeId, now: Instant) {
        self.cx.initiative.on_address_arrived(now);
        let member = self.cx.view().node(node).map(|info| info.id);
        if let Some(member) = member {
            self.maintenance().on_failure_hint(member, None, now);
        }
    }

    /// Handles the move to this node of an address that `node` may have had. This is rare and
    /// clients are waiting, so the others are notified before `node` is found silent, and all probe
    /// it in parallel.
    pub fn on_address_taken(&mut self, node: NodeId, now: Instant) {
        self.on_failure_hint(node, now);
        let member = self.cx.view().node(node).map(|info| info.id);
        if let Some(member) = member.filter(|member| *member != self.cx.me()) {
            self.maintenance().send_failure_hint(member, None);
        }
    }

    /// Handles the reply to a relayed message or merge request that reached a non-owner.
    fn on_not_owner(&mut self, from: MemberId, not_owner: &NotOwner, now: Instant) {
        self.replicas().on_merge_rejected(from, not_owner);
        self.lookups().on_not_owner(from, not_owner, now);
    }

    /// Runs all timers that are due.
    pub fn on_timeout(&mut self, now: Instant) {
        let stalled = self.detect_stall(now);
        let cut_off = self.cx.witnesses().on_timeout(stalled, now);
        let timeouts = self.cx.detector.expire(stalled, now);

        if timeouts.isolated {
            tracing::debug!("no member is responding; their state is unknown");
            self.start_grace_period(GracePeriod::for_isolation(now), now);
        }

        for shard in timeouts.ping_again {
            self.cx.links().send_ping(shard, now);
        }
        for shard in timeouts.silent.into_iter().chain(cut_off) {
            self.on_silent(shard, now);
        }

        while let Some(timer) = self.cx.timers.pop_due(now) {
            self.on_timer(timer, now);
            self.run_pending(now);
        }
    }

    fn on_timer(&mut self, timer: ClusterTimer, now: Instant) {
        match timer {
            ClusterTimer::Revisit(key) => self.advance(key, now),
            ClusterTimer::Purge(key) => self.purge(key, now),
            ClusterTimer::Repair => self.maintenance().repair_some(now),
            ClusterTimer::Heartbeats => {
                let is_empty = self.records.is_empty() && self.setup.is_idle();
                if is_empty && self.lookups.len() == 0 {
                    self.cx.waiters.clear();
                }
                self.cx.send_heartbeats(is_empty, now);
            }
            ClusterTimer::Readiness => {
                let has_stepped_aside = self.cx.check_readiness(now);
                if has_stepped_aside {
                    self.drop_waiting_messages(|_, message| is_sip(message), now);
                }
            }
            ClusterTimer::HandOver => self.maintenance().hand_over_some(now),
            ClusterTimer::Adopt => self.maintenance().adopt_some(now),
            ClusterTimer::RebalanceReplicas => self.maintenance().rebalance_replicas_some(now),
            ClusterTimer::RebalanceOwners => self.maintenance().rebalance_owners_some(now),
            ClusterTimer::AntiEntropy => self.maintenance().send_summaries(now),
            ClusterTimer::Setup => self.tick_setup(now),
            ClusterTimer::TakeoverLog => self.cx.takeovers.flush(&self.cx.topology.view),
            ClusterTimer::Resend => self.maintenance().resend_some(now),
            ClusterTimer::Merges => self.replicas().send_due_merges(now),
            ClusterTimer::Queries => self.lookups().send_batched(now),
            ClusterTimer::Expire => self.maintenance().expire_some(now),
            ClusterTimer::Recovery => self.recovery().recover_some(now),
            ClusterTimer::Suspicions => self.maintenance().send_silence_queries(now),
            ClusterTimer::WithheldAcks => self.cx.ping_withholding(now),
            ClusterTimer::Waiters => {
                let woken = self.cx.waiters.next_batch();
                self.cx.waiters.schedule(&mut self.cx.timers, now);
                for key in woken {
                    self.advance(key, now);
                }
            }
        }
    }

    fn resend_reservations(&mut self, to: MemberShard, now: Instant) {
        let me = self.cx.me().node;
        let belongs_to_this_node = |key| self.records.belongs_to_node(key, me);
        SetupHandler {
            cx: &mut self.cx,
            setup: &mut self.setup,
        }
        .resend_reservations(to, belongs_to_this_node, now);
    }

    fn tick_setup(&mut self, now: Instant) {
        let is_local_only = |key| {
            self.records
                .owned(key)
                .is_some_and(OwnedCall::is_local_only)
        };
        SetupHandler {
            cx: &mut self.cx,
            setup: &mut self.setup,
        }
        .tick(is_local_only, now);
    }

    /// Removes the record of an ended call if that is due (rule 20).
    fn purge(&mut self, key: CallId, now: Instant) {
        if let Some(owned) = self.records.owned_mut(key)
            && let Some(mark) = owned.purge(&mut self.cx, now)
        {
            self.records.remove(key);
            self.records.set_release_mark(key, mark);
        }
    }

    /// Returns when [`Cluster::on_timeout`] must next be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.cx.next_deadline()
    }

    /// Returns the next effect. Replication batches are formed here, from all changes since the
    /// last drain.
    pub fn poll_effect(&mut self, now: Instant) -> Option<Effect<HeldOutput>> {
        if self.cx.detector.has_time_passed(now) {
            // The process may have stalled in the middle of an iteration, holding old inputs.
            self.detect_stall(now);
            self.run_pending(now);
        }

        if self.cx.effects.is_empty() && !self.cx.detector.is_isolated() {
            self.setup_handler().flush();
            let record_for = |key, member| {
                let owned = self.records.owned(key)?;
                owned
                    .record()
                    .lists(member)
                    .then(|| owned.record_with_age(now))
            };
            self.cx.links().flush(record_for, now);
        }

        self.cx.effects.poll()
    }

    // ---- stalls and silence ----

    /// Checks how late this shard is running, and starts a grace period after a long stall. Returns
    /// whether it has stalled for long enough that others may have waited for it.
    fn detect_stall(&mut self, now: Instant) -> bool {
        let deadline = self.cx.next_deadline();
        let StallCheck { stalled, grace } = self.cx.detector.detect_stall(deadline, now);
        if let Some(grace) = grace {
            self.start_grace_period(grace, now);
        }
        stalled
    }

    /// Starts a *grace period*, in which the other members get time to respond before they count as
    /// silent (rules 26 and 27). It starts when this process has not run for a while, receives
    /// nothing although two or more members owe it a reply, or rejoins as a new incarnation. Its
    /// timeouts prove nothing then.
    fn start_grace_period(&mut self, grace: GracePeriod, now: Instant) {
        if self.cx.breaks(Break::WakeKnowsAll) {
            return self.cx.detector.assume_alone();
        }

        self.cx.links().start_grace_period(grace, now);
        self.cx.paths.start_grace_period(now);
        self.cx.recount_majority(now);
        self.setup_handler().give_up_backlog(&grace, now);

        let is_local_only = |key| {
            self.records
                .owned(key)
                .is_some_and(OwnedCall::is_local_only)
        };
        let has_outlasted_transactions = grace.follows_stall_of(T1_X64);
        SetupHandler {
            cx: &mut self.cx,
            setup: &mut self.setup,
        }
        .reopen_reservations(has_outlasted_transactions, is_local_only, now);

        if has_outlasted_transactions {
            // The senders of the queued messages have timed out. A REGISTER that is served so late
            // could undo a newer one, because its old CSeq would count as a restart of the UA
            // (NAMES.md N13).
            self.drop_waiting_messages(|key, message| key.is_name() || is_sip(message), now);
        }
    }

    /// Aborts all claims, and drops the matching messages that wait for an owner. Another member
    /// may serve their retransmissions (rules 26 and 39).
    fn drop_waiting_messages(&mut self, matches: fn(CallId, &RelayPayload) -> bool, now: Instant) {
        let has_queue = |role: &Role<HeldOutput>| match role {
            Role::Claiming(_) => true,
            Role::Owned(owned) => !owned.is_running(),
            Role::Replica(_) | Role::None => false,
        };

        for key in self.records.keys_where(|_, entry| has_queue(&entry.role)) {
            if let Some(claim) = self.records.claiming(key) {
                let ballot = claim.replica().record.ballot;
                self.claimant().abort_claim(key, ballot, now);
            } else if let Some(owned) = self.records.owned_mut(key) {
                self.cx.stats.dropped += owned.drop_queued(|message| matches(key, message));
            }
        }

        // This moves the messages of those claims to the lookups.
        self.run_pending(now);
        self.cx.stats.dropped += self.lookups.drop_messages_of_all_keys(matches);
    }

    /// Handles a shard that has become silent, or to which no indirect path was found.
    fn on_silent(&mut self, shard: MemberShard, now: Instant) {
        tracing::debug!(?shard, "member is not responding");
        self.cx.witnesses().log_path(shard);
        self.cx.streams.send_missed(shard);

        self.cx.recount_majority(now);
        self.maintenance().suspect(shard, now);
        self.maintenance()
            .confirm_failure_if_silent(shard.member, now);
        self.wake_waiters(shard, now);
        self.maintenance().start_repair_scan(now);
        self.setup_handler().resubmit_requests(now);
        self.run_pending(now);
    }

    // ---- queued work ----

    /// Runs queued work until none is left.
    pub(super) fn run_pending(&mut self, now: Instant) {
        while let Some(work) = self.cx.work.next() {
            match work {
                Work::Advance(key) => self.advance(key, now),
                Work::StartRepairScan => self.maintenance().start_repair_scan(now),
                Work::AdvanceIfAwaited(key) => {
                    if self.lookups.has(key) || self.deferred_claims.has(key) {
                        self.advance(key, now);
                    }
                }
                Work::Claim {
                    key,
                    queue,
                    handover_from,
                } => self.claimant().try_claim(key, queue, handover_from, now),
                Work::AdvanceLookup(key) => self.lookups().advance_lookup(key, now),
                Work::Route {
                    key,
                    hint,
                    routed,
                    rate_limit,
                } => self
                    .lookups()
                    .route_message(key, hint, rate_limit, routed, now),
                Work::RouteLater { key, queue, ballot } => {
                    self.lookups().route_later(key, queue, ballot, now);
                }
                Work::RelayVia(key, via) => self.lookups().relay_via(key, via, now),
                // The record was loaded from the store during the lookup, so the message is routed
                // again.
                Work::ReportNotFound(key, routed) if self.is_stored_only(key) => {
                    self.cx.work.route_all(key, vec![routed]);
                }
                Work::ReportNotFound(key, routed) => {
                    let may_return = self.absent_stores.may_hold_calls(
                        self.cx.view(),
                        self.cx.policy.copies,
                        now,
                    );
                    if may_return {
                        // A cached negative result would become a 481 once the store is back.
                        self.lookups.clear_not_found();
                    }
                    self.setup_handler()
                        .on_record_not_found(key, routed, may_return, now);
                }
                Work::RequestMerge(key, to) => self.replicas().request_merge(key, to, now),
                Work::InheritReservation(key) => self.setup_handler().inherit_reservation(key, now),
                Work::ArbitrateAgain(key, since) => {
                    self.setup_handler().arbitrate_again(key, since, now);
                }
                Work::ResumeFirstCommit(key) => self.owner().on_granted(key, now),
                Work::StopArbitration(key) => self.setup_handler().stop_arbitration(key),
            }
        }
    }

    /// Returns whether the call is known here only from a stored record that is not restored yet.
    fn is_stored_only(&self, key: CallId) -> bool {
        self.recovering.holds_messages_for(key) && !self.records.has_role(key)
    }

    /// Re-evaluates everything about `key` that may be waiting for another member.
    fn advance(&mut self, key: CallId, now: Instant) {
        match self.records.role_mut(key) {
            Some(Role::Owned(owned)) => {
                owned.advance(&mut self.cx, now);
                owned.seek_reader(&mut self.cx, now);
                // A member whose claim this owner has rejected accepts no more records of the
                // current ballot. This member therefore claims its own call again, above the
                // rejected ballot.
                if let Some(ballot) = owned.ballot_to_supersede(now) {
                    if !key.is_name() && !self.cx.may_act(key, now) {
                        return self.cx.recheck_call_later(key, now);
                    }
                    self.owner().yield_to(key, ballot, now);
                    self.claimant()
                        .start_claim(key, MessageQueue::default(), None, now);
                }
            }
            Some(Role::Claiming(_)) => self.claimant().advance_claim(key, now),
            Some(Role::Replica(_) | Role::None) | None => {}
        }

        self.replicas().advance_deferred_claims(key, now);
        // A former owner of a named record that is still sending its state to the new owner does
        // not claim the record back. It claims only if those merge requests find no owner.
        if !self.merges.has(key) {
            self.claimant().reclaim_or_expire(key, now);
        }
        self.lookups().advance_lookup(key, now);
        self.setup_handler().advance_reservation(key, now);
    }

    /// Re-evaluates the calls that wait for a member shard.
    pub(super) fn wake_waiters(&mut self, shard: MemberShard, now: Instant) {
        for key in self.cx.waiters.wake(shard) {
            self.cx.work.add(Work::Advance(key));
        }
        self.cx.waiters.schedule(&mut self.cx.timers, now);
        self.run_pending(now);
    }

    /// Wakes the calls that wait for an echo. After an outage, a link delivers many old echoes
    /// together, which share one wakeup.
    fn wake_on_echo(&mut self, shard: MemberShard, now: Instant) {
        if self.cx.detector.has_recent_echo(shard, now) || !self.cx.detector.owes_reply(shard) {
            return self.wake_waiters(shard, now);
        }
        self.cx.waiters.wake_later(shard);
        self.cx.waiters.schedule(&mut self.cx.timers, now);
    }

    fn wake_member_waiters(&mut self, member: MemberId, now: Instant) {
        for shard in self.cx.waiters.shards(member) {
            self.wake_waiters(shard, now);
        }
    }
}
