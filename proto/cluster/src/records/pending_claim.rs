//! The state of a *claim*, this member's attempt to become the owner of a call at a new ballot:
//! which members it asks, their promises and the resulting decision (PROTOCOL.md rules 10, 12, 13
//! and 14).
//!
//! No quorum decides a claim. It succeeds only when every member that was asked has promised or is
//! unreachable, because any one of them may have the only copy of the latest version. A promise
//! with a newer record can list further members, which are then asked too. A promise with a release
//! mark can show that the best record is obsolete.
//!
//! The *best* record is the one with the highest rank: ballot first, and then version.
//!
//! `cx.breaks(..)` and `cx.breaks(..)` are fault injection by tests, and are always false
//! in a release.

use callring_base::ids::{Ballot, MemberId};
use callring_base::limits::CSEQ_LEASE;
use callring_base::time::{Duration, Instant, millis};
use smallvec::SmallVec;

use super::replica::Replica;
use crate::context::{ClusterContext, ENDED, ReleaseMark};
use crate::lineage::{Lineage, Step};
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::owner::WonClaim;
use crate::sabotage::Break;
use crate::wire::{Claim, Frame, Members, PLACEHOLDER_OWNER, PromiseRecord, Record};

/// The retransmission interval of a claim, for members that have not promised.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);
/// The interval grows by one step for each this many calls that wait for members. Replies are then
/// late rather than lost, and retransmissions would delay them further.
const WAITERS_PER_BACKOFF_STEP: usize = 256;
/// A handover request expires if the owner has not promised within this time.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(500);
/// An undecided claim is aborted after this long. The next message for the call starts a new one.
/// A slow link extends both timeouts.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(4);
/// If a promise arrives within this time of the claim, its time in transit is negligible for the
/// age of its record.
const PROMISE_WAIT_MAX: Duration = Duration::from_millis(200);

/// The transmission of a claim to one member.
#[derive(Clone, Copy, Debug)]
struct Transmission {
    to: MemberId,
    /// The timestamp of the ping that accompanied it.
    stamp: Instant,
}

/// A promise from a member whose replica has been released.
#[derive(Clone, Copy, Debug)]
struct ReleasedReplica {
    member: MemberId,
    mark: ReleaseMark,
}

/// A claim by this member that is not decided yet.
#[derive(Debug)]
pub(crate) struct PendingClaim {
    ballot: Ballot,
    /// The local replica when the claim began. It is restored if the claim fails.
    ///
    /// If the record may not exist, this is an empty *placeholder*, and the claim creates the
    /// record unless a member has it. That applies to a named record (`is_name`, NAMES.md), whose
    /// promised states are merged, and to a call that an external client originates (rule 30).
    replica: Replica,
    /// The highest-ranked record received.
    best: Replica,
    /// The members that have been sent the claim.
    asked: Members,
    /// The transmissions whose ping may not have been echoed yet. They are not repeated until then.
    in_flight: SmallVec<Transmission, 4>,
    retransmit_at: Instant,
    /// The members that have promised.
    promised_by: Members,
    /// Members that promised with a release mark in place of a record (rule 13).
    released: SmallVec<ReleasedReplica, 2>,
    /// Members that promised with a record, and so have a replica.
    holders: Members,
    /// Ask all members, because a newer record than the local replica may be anywhere.
    ask_all: bool,
    /// The owner that requested a handover. It must promise before the others are asked (rule 16).
    handover_from: Option<MemberId>,
    /// The messages that wait for the outcome.
    queue: MessageQueue,
    /// When the latest message arrived, including duplicates.
    last_arrival: Option<Instant>,
    /// When the claim began.
    since: Instant,
}

/// Which of the required members a claim is sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipients {
    /// Those that have not been asked yet.
    Unasked,
    /// Also those that have been asked and have not promised.
    WithoutPromise,
}

/// The status of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimStatus {
    /// Promises are outstanding.
    Open,
    /// All required members have promised.
    Won,
    /// The claim has failed, and the owner of this ballot keeps the call.
    Lost(Ballot),
    /// The best replica is at or below this release mark.
    Obsolete(ReleaseMark),
    /// An earlier call with this key reached this epoch and has ended. A new one must start above
    /// it.
    EpochUsed(u32),
}

impl PendingClaim {
    pub(crate) fn new(
        replica: Replica,
        ballot: Ballot,
        ask_all: bool,
        queue: MessageQueue,
        handover_from: Option<MemberId>,
        now: Instant,
    ) -> Self {
        Self {
            ballot,
            best: replica.clone(),
            replica,
            asked: Members::new(),
            in_flight: SmallVec::new(),
            retransmit_at: now + RETRANSMIT_INTERVAL,
            promised_by: Members::new(),
            released: SmallVec::new(),
            holders: Members::new(),
            ask_all,
            handover_from,
            last_arrival: queue.iter().map(|routed| routed.since).max(),
            queue,
            since: now,
        }
    }

    pub(crate) fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Returns the local replica, including updates from an owner that requested a handover.
    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the highest-ranked record received.
    pub(crate) fn best(&self) -> &Record {
        &self.best.record
    }

    /// Returns whether the owner requested this handover and has not promised yet. It serves the
    /// call until then.
    pub(crate) fn awaits_owner_promise(&self) -> bool {
        self.handover_from.is_some()
    }

    /// Queues a message for the call. Returns `false` if the queue is full.
    pub(crate) fn enqueue(&mut self, routed: RoutedMessage) -> bool {
        self.last_arrival = self.last_arrival.max(Some(routed.since));
        self.queue.push(routed)
    }

    /// Stores a newer record from the owner that requested the handover, as any replica does.
    pub(crate) fn update_replica(&mut self, record: Record, now: Instant) {
        if record.rank() > self.replica.record.rank() {
            self.replica = Replica { record, at: now };
            self.best = self.replica.clone();
        }
    }

    /// Reverts to the ballot of the local replica, for [`Break::ResumeFenced`].
    pub(crate) fn revert_to_replica_ballot(&mut self) {
        self.ballot = self.replica.record.ballot;
    }

    /// Sends the claim, and schedules its retransmission.
    pub(crate) fn send_claims<HeldOutput>(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        recipients: Recipients,
        now: Instant,
    ) {
        let key = self.replica.record.key;
        let ballot = self.ballot;
        let retransmit = recipients == Recipients::WithoutPromise;
        let mut targets = self.required_members(cx);

        // Until the echo, the claim or its reply may be waiting behind other frames.
        self.in_flight
            .retain(|sent| cx.awaits_echo(sent.to, key, sent.stamp));
        targets.retain(|member| {
            let was_asked = self.asked.contains(member);
            let is_in_flight = self.in_flight.iter().any(|sent| sent.to == *member);
            !was_asked || (retransmit && !self.promised_by.contains(member) && !is_in_flight)
        });

        for member in targets {
            let stamp = cx.ping_and_watch(member, key, now);
            self.in_flight.push(Transmission { to: member, stamp });
            cx.send(member, key, Frame::Claim(Claim { key, ballot }));
            if !self.asked.contains(&member) {
                self.asked.push(member);
            }
        }

        let backoff_steps =
            u32::try_from(cx.active_waits() / WAITERS_PER_BACKOFF_STEP + 1).unwrap_or(u32::MAX);
        self.retransmit_at = now + (RETRANSMIT_INTERVAL * backoff_steps).min(CLAIM_TIMEOUT);
        cx.timers.revisit(self.retransmit_at, key);
    }

    /// Returns the other members that may have a record of the call, in ID order.
    fn required_members<HeldOutput>(&self, cx: &ClusterContext<HeldOutput>) -> Members {
        let key = self.replica.record.key;
        let mut members: Members = self.best.record.listed().collect();
        // Twice the replication factor, because the replacements of silent replicas follow them on
        // the ring.
        let mut ring_holders = cx.policy.copies * 2;
        if cx.breaks(Break::AskTheRing) {
            members.clear();
            ring_holders = cx.policy.copies;
        }

        members.extend(self.owner());
        members.extend(cx.topology.recent_holders(key.position, ring_holders));
        members.extend(cx.topology.members_without_metadata(key));
        if self.ask_all {
            members.extend(cx.view().live().map(|info| info.id));
        }

        members.sort_unstable();
        members.dedup();
        members.retain(|member| *member != cx.me() && !cx.view().is_gone(*member));

        // Rule 16: no other member would promise before the owner has.
        if let Some(owner) = self.handover_from {
            members.retain(|member| *member == owner);
        }
        members
    }

    /// Returns the last known owner, or `None` if no record is known.
    fn owner(&self) -> Option<MemberId> {
        let best = &self.best.record;
        (!best.is_placeholder()).then_some(best.ballot.owner)
    }

    /// Returns whether a promise has a later state whose age is unknown. The call's timers are
    /// derived from that age (rule 24). A promise has no timestamp, and may have waited in a buffer
    /// for as long as this member was stalled or received nothing.
    pub(crate) fn has_unknown_age<HeldOutput>(
        &self,
        cx: &ClusterContext<HeldOutput>,
        promised: &PromiseRecord,
        now: Instant,
    ) -> bool {
        let PromiseRecord::Known(record) = promised else {
            return false;
        };

        let best = &self.best.record;
        let may_have_waited =
            now.since(self.since) > PROMISE_WAIT_MAX && cx.detector.must_abstain(now);
        if !may_have_waited || best.key.is_name() {
            return false;
        }

        record.rank() > best.rank() && record.bare_state() != best.bare_state()
    }

    /// Records a promise.
    pub(crate) fn add_promise<HeldOutput>(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        from: MemberId,
        record: PromiseRecord,
        now: Instant,
    ) {
        if !self.promised_by.contains(&from) {
            self.promised_by.push(from);
        }

        match record {
            PromiseRecord::Known(record) => self.add_promised_record(cx, from, record, now),
            PromiseRecord::Released { ballot, version } => {
                self.released.push(ReleasedReplica {
                    member: from,
                    mark: (ballot, version),
                });
            }
            PromiseRecord::Unknown => {}
        }
    }

    /// Compares the record in a promise with the best one so far. A newer record may list further
    /// members, which are then asked too.
    fn add_promised_record<HeldOutput>(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        from: MemberId,
        mut record: Record,
        now: Instant,
    ) {
        self.holders.push(from);

        let shard = cx.topology.shard_of(from, record.key);
        let latency_ms = millis(cx.streams.clocks.latency(shard));
        record.age_ms = record.age_ms.saturating_add(latency_ms);

        // A record from a store names no real owner, so its ballot cannot be compared with another
        // of the same epoch. The versions decide then (rule 31).
        let best = &self.best.record;
        let is_stored = [record.ballot.owner, best.ballot.owner].contains(&PLACEHOLDER_OWNER);
        let is_newer = if is_stored && record.ballot.epoch == best.ballot.epoch {
            record.version > best.version
        } else {
            cx.is_newer(record.rank(), best.rank())
        };

        let mut promised = Replica { record, at: now };
        if !is_stored && !cx.breaks(Break::RecordDatedAtArrival) {
            promised.raise_age_to(&self.best, now);
            self.best.raise_age_to(&promised, now);
        }

        if self.replica.record.key.is_name() {
            // NAMES.md N3: merge all promised states.
            let state = self.best.merge(&promised, cx.kinds, now);
            let higher = if is_newer { &promised } else { &self.best };
            self.best = higher.clone().with_state(state, now);
        } else if is_newer {
            self.best = promised;
        }

        if is_newer {
            self.send_claims(cx, Recipients::Unasked, now);
        }
    }

    /// Returns the owner that requested this handover, until it has promised.
    pub(crate) fn awaited_owner(&self) -> Option<MemberId> {
        self.handover_from
    }

    /// Notes the promise of that owner, after which the other members can be asked (rule 16).
    pub(crate) fn on_owner_promised(&mut self) {
        self.handover_from = None;
    }

    /// Checks whether all required members have promised (rule 12), and retransmits the claim when
    /// due.
    pub(crate) fn evaluate<HeldOutput>(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        now: Instant,
    ) -> ClaimStatus {
        let key = self.replica.record.key;
        let best = self.best.record.ballot;

        // Rule 12: another claim has already reached this epoch.
        if best.epoch >= self.ballot.epoch {
            return ClaimStatus::Lost(best);
        }
        if let Some(mark) = self.obsoleting_mark()
            && !cx.breaks(Break::ClaimObsolete)
        {
            return ClaimStatus::Obsolete(mark);
        }

        let missing = self.missing_promises(cx);
        let has_promise = !self.promised_by.is_empty();
        let wins_by_sabotage = cx.breaks(Break::FirstPromiseWins) && has_promise;
        // Without any promise, this member may be the one that is isolated. An echo from any other
        // member rules that out.
        let is_complete =
            missing.is_empty() && (has_promise || cx.check_any_echo_since(self.since, key, now));
        if is_complete && self.best.record.is_placeholder() && !key.is_name() {
            return self.evaluate_new_call(cx);
        }
        if wins_by_sabotage || (is_complete && !self.must_postpone_win(cx, now)) {
            return ClaimStatus::Won;
        }

        if now.since(self.since) >= self.timeout(cx, &missing) {
            return ClaimStatus::Lost(self.replica.record.ballot);
        }

        // A complete claim that was postponed watches all the members that it has asked. The calls
        // that watch unresponsive members are woken once endpoints prove to reach this member.
        let awaited = if is_complete { &self.asked } else { &missing };
        for member in awaited {
            cx.watch(*member, key);
        }

        if now >= self.retransmit_at {
            self.send_claims(cx, Recipients::WithoutPromise, now);
        }
        ClaimStatus::Open
    }

    /// Returns how long the claim may stay undecided while the promises of `missing` are awaited.
    fn timeout<HeldOutput>(&self, cx: &ClusterContext<HeldOutput>, missing: &Members) -> Duration {
        // A handover times out sooner. The owner has then either kept the call or is silent, in
        // which case an ordinary claim will do.
        let min_timeout = if self.awaits_owner_promise() {
            HANDOVER_TIMEOUT
        } else {
            CLAIM_TIMEOUT
        };

        let key = self.replica.record.key;
        missing
            .iter()
            .map(|member| cx.claim_timeout(*member, key))
            .fold(min_timeout, Duration::max)
    }

    /// Returns whether a claim that has the promises of the reachable members must still wait. The
    /// unreachable ones may be the majority, or may be the ones that reach endpoints (rule 36).
    fn must_postpone_win<HeldOutput>(
        &self,
        cx: &mut ClusterContext<HeldOutput>,
        now: Instant,
    ) -> bool {
        let key = self.best.record.key;
        if key.is_name() {
            return false;
        }

        let other_may_serve = self
            .asked
            .iter()
            .any(|member| !self.promised_by.contains(member) && cx.may_run_unseen(*member, key));
        let is_outnumbered = other_may_serve && cx.must_await_majority(now);
        is_outnumbered || cx.seems_disconnected(now) || self.awaits_retransmission(cx)
    }

    /// Returns whether the claim must wait for a sign that endpoints still reach this member.
    ///
    /// This member may have lost its whole network just after the queued datagrams arrived. The
    /// owner may then still be running, and serve their retransmissions. A retransmission that
    /// arrives here would rule that out.
    fn awaits_retransmission<HeldOutput>(&self, cx: &mut ClusterContext<HeldOutput>) -> bool {
        let best = &self.best.record;
        let Some(last_arrival) = self.last_arrival else {
            return false;
        };

        let owner_may_run = cx.may_run_unseen(best.ballot.owner, best.key);
        let has_only_datagrams = self.queue.iter().all(RoutedMessage::is_datagram);
        if !owner_may_run || !has_only_datagrams || cx.breaks(Break::ActsWhileCutOff) {
            return false;
        }

        cx.initiative.may_be_disconnected_since(last_arrival)
    }

    /// Decides a claim that would create an originated call, because no member that has replied has
    /// its record. It needs the majority, and an epoch above that of any earlier call with this key
    /// (rule 30).
    fn evaluate_new_call<HeldOutput>(&self, cx: &ClusterContext<HeldOutput>) -> ClaimStatus {
        let used_epoch = self
            .released
            .iter()
            .map(|released| {
                let (ballot, _) = released.mark;
                ballot.epoch
            })
            .max();
        match used_epoch.filter(|epoch| *epoch >= self.ballot.epoch) {
            Some(epoch) => ClaimStatus::EpochUsed(epoch),
            None if cx.holds_majority(self.best.record.key) => ClaimStatus::Won,
            None => ClaimStatus::Lost(Ballot::default()),
        }
    }

    /// Returns the release mark that makes the best replica obsolete, if any (rule 13). It must
    /// come from a member that the record names, or be the mark of a purged tombstone.
    fn obsoleting_mark(&self) -> Option<ReleaseMark> {
        let best = &self.best.record;
        if best.key.is_name() || best.is_placeholder() {
            // A named record is merged instead (NAMES.md N6), and a new call has no replica.
            return None;
        }

        // Rule 31: if the best record is from a store, the members that had later versions may have
        // lost them. Only the end of the call makes it obsolete then.
        let is_stored = best.ballot.owner == PLACEHOLDER_OWNER;
        for &ReleasedReplica { member, mark } in &self.released {
            let (ballot, version) = mark;
            let is_holder = best.members.contains(&member) || best.ballot.owner == member;
            let has_moved_on = is_holder && !is_stored && mark >= best.rank();
            let has_ended = version == ENDED && ballot >= best.ballot;
            if has_moved_on || has_ended {
                return Some(mark);
            }
        }

        None
    }

    /// Returns the members whose promise is missing. These include all that were asked, not only
    /// those listed: a stale replica lists the wrong members, and only the ring leads to the right
    /// ones.
    fn missing_promises<HeldOutput>(&self, cx: &ClusterContext<HeldOutput>) -> Members {
        let best = &self.best.record;
        let listed = best.listed().filter(|_| !cx.breaks(Break::AskTheRing));

        listed
            .chain(self.owner())
            .chain(self.asked.iter().copied())
            .filter(|member| *member != cx.me() && !self.promised_by.contains(member))
            .filter(|member| !cx.is_unreachable(*member, best.key))
            .collect()
    }

    /// Builds the first record of the new ballot. It lists the previous replicas as `old`, so that
    /// they must acknowledge it too (rule 14). Its `lease` of CSeq numbers is one block above that
    /// of the best record (rule 23).
    pub(crate) fn win<HeldOutput>(self, cx: &ClusterContext<HeldOutput>, now: Instant) -> WonClaim {
        let me = cx.me();
        let owner = self.owner();
        let owner_has_promised = owner.is_none_or(|owner| self.promised_by.contains(&owner));

        let mut best = self.best.record_with_age(now);
        if best.is_placeholder() && best.key.is_name() {
            // The record may have existed here before and expired. Starting from the clock avoids
            // its earlier versions (NAMES.md N2).
            best.version = now.as_nanos();
        } else if best.key.is_name() && !owner_has_promised {
            // NAMES.md N10: the previous owner may have granted refreshes without replicating them.
            best.state = cx.kinds.inherit(best.key, self.best.state_with_age(now));
            best.age_ms = 0;
        }
        let is_existing_call = !best.is_placeholder() && !best.key.is_name();
        let lineage = is_existing_call.then(|| successor_lineage(cx, &best));

        let listed: Members = best.listed().filter(|member| *member != me).collect();
        let members = cx.propose_replicas(best.key, &listed);

        // Collect the other members that may have a replica, to be released later. A later
        // incarnation of a member that is gone may have kept its replica.
        let (gone, old): (Members, Members) =
            listed.into_iter().partition(|old| cx.view().is_gone(*old));
        let mut stray = self.holders;
        stray.extend(gone);
        stray.extend(owner);
        if !self.replica.is_placeholder() {
            stray.push(self.replica.record.ballot.owner);
        }
        stray.retain(|member| *member != PLACEHOLDER_OWNER);

        let taken_from = owner.filter(|owner| *owner != me && !owner_has_promised);
        WonClaim {
            record: Record {
                ballot: self.ballot,
                members,
                old,
                lease: best.lease.saturating_add(CSEQ_LEASE),
                state: best.bare_state(),
                ..best
            },
            lineage,
            stray,
            taken_from,
            queue: self.queue,
        }
    }

    /// Aborts the claim, and returns the local replica and the queued messages.
    pub(crate) fn abort(mut self) -> (Replica, Vec<RoutedMessage>) {
        let queue = self.queue.take();
        (self.replica, queue)
    }
}

/// Returns the lineage with which a new ballot continues the call of the `best` record. A lineage
/// lists the versions that a record descends from, and the absent members that may have the call.
fn successor_lineage<HeldOutput>(cx: &ClusterContext<HeldOutput>, best: &Record) -> Lineage {
    let mut lineage = Lineage::of(best);
    lineage.add(Step::new(best.rank()));

    // Note the former owner and replicas that may be running the call across a partition. If the
    // call has ended, its owner has the tombstone and will not continue it.
    let owner = (!best.has_ended()).then_some(best.ballot.owner);
    for holder in best.listed().chain(owner) {
        if cx.may_run_unseen(holder, best.key) {
            lineage.add_absent(holder);
        }
    }

    lineage.absent.retain(|member| member.node != cx.me().node);
    lineage
}
