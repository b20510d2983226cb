//! Takeover: how a member becomes the owner of a call whose owner is silent (PROTOCOL.md rules 9,
//! 10, 13, 14 and 15).
//!
//! Any member may safely *claim* the call, that is, try to become its owner. To avoid competing
//! claims, that is left to the *successor*: the first replica in the record's list that is not
//! silent.
//!
//! A claim resembles the first phase of Paxos. The claimant chooses a ballot above every epoch that
//! it has seen, and asks all members that may have the call to promise it. Each promise carries
//! that member's record. When every member that responds has promised, the claimant continues the
//! call from the highest-ranked record. [`PendingClaim`] collects the promises, and this module
//! changes the member's role when the claim starts, succeeds or fails.
//!
//! `cx.breaks(..)` is fault injection by tests, and is always false in a release.

use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};

use crate::context::{ClusterContext, ENDED, MemberShard, ReleaseMark};
use crate::message_queue::{MessageQueue, WAIT_MAX};
use crate::owner::OwnedCall;
use crate::records::{ClaimStatus, PendingClaim, Recipients, RecordTable, Replica, Role};
use crate::sabotage::Break;
use crate::wire::{ClaimRejection, Frame, Promise, RejectionReason, TakeOver};
use crate::work_queue::Work;

/// The delay before a former owner retries a rejected claim.
const CLAIM_RETRY_DELAY: Duration = Duration::from_secs(1);
/// After a handover, in which a live owner asks its successor to claim, the former owner waits this
/// many times `fenced_wait`, provided that its successor responds (rule 16).
const HANDOVER_WAIT_FACTOR: u32 = 10;

/// Handles this member's claims, with access to the context and the record table.
#[derive(Debug)]
pub(super) struct ClaimHandler<'a, HeldOutput> {
    pub(super) cx: &'a mut ClusterContext<HeldOutput>,
    pub(super) records: &'a mut RecordTable<HeldOutput>,
}

impl<HeldOutput> ClaimHandler<'_, HeldOutput> {
    /// Handles a takeover request from a member that has a message for the call, and finds the
    /// owner silent (rule 9). This member checks the silence for itself. `is_recovering` means that
    /// the call was loaded from the store, and is not restored yet.
    pub(super) fn on_take_over(
        &mut self,
        shard: MemberShard,
        take_over: &TakeOver,
        is_recovering: bool,
        now: Instant,
    ) {
        // Without a rejection, the sender relays its messages here and they wait for the owner.
        let key = take_over.key;
        let reason = match self.records.role(key) {
            None | Some(Role::None) if is_recovering => None,
            None | Some(Role::None) => Some(RejectionReason::NoCopy),
            Some(Role::Owned(owned)) if owned.is_active() => Some(RejectionReason::Owner {
                ballot: owned.record().ballot,
            }),
            Some(Role::Owned(_) | Role::Claiming(_)) => None,
            Some(Role::Replica(replica)) if replica.record.ballot > take_over.ballot => {
                Some(RejectionReason::Promised {
                    ballot: replica.record.ballot,
                })
            }
            Some(Role::Replica(replica)) => {
                let owner = replica.record.ballot.owner;
                let backoff_until = self.records.backoff_until(key, self.cx);
                let is_backing_off = backoff_until.is_some_and(|until| now < until);
                if self.cx.is_unreachable(owner, key) && !is_backing_off {
                    self.start_claim(key, MessageQueue::default(), None, now);
                } else {
                    // The message that follows will wait for local evidence, so start probing now.
                    self.cx.ping_and_watch(owner, key, now);
                }
                None
            }
        };

        if let Some(reason) = reason {
            let rejection = ClaimRejection {
                key,
                ballot: take_over.ballot,
                reason,
            };
            self.cx.send_shard(shard, Frame::ClaimRejection(rejection));
        }
    }

    /// Starts a claim if something permits it (rule 36): a message from outside the cluster in
    /// `queue`, the owner's request for a handover, or `may_claim`, which normally requires the
    /// majority. A member that is cut off would otherwise take over calls that the others are still
    /// serving. A named record, such as a user's registrations, needs no permission.
    ///
    /// Otherwise the call is evaluated again later, and `queue` is dropped except for the signals
    /// that their senders do not repeat.
    pub(super) fn try_claim(
        &mut self,
        key: CallId,
        mut queue: MessageQueue,
        handover_from: Option<MemberId>,
        now: Instant,
    ) {
        let is_prompted = key.is_name() || handover_from.is_some() || queue.has_external();
        let owner = self
            .records
            .replica(key)
            .map(|replica| replica.record.ballot.owner);
        if is_prompted || owner.is_none_or(|owner| self.cx.may_claim(owner, key, now)) {
            return self.start_claim(key, queue, handover_from, now);
        }

        self.cx.recheck_call_later(key, now);

        // No claim starts, so SIP messages and repeated reports are left to their senders.
        let mut reports = queue.take();
        reports.retain(|routed| routed.is_sent_once() && now.since(routed.since) < WAIT_MAX);
        if !reports.is_empty() {
            self.cx.work.add(Work::RouteLater {
                key,
                queue: reports,
                ballot: Ballot::default(),
            });
        }
    }

    /// Starts a claim above every epoch seen (rule 10). It needs a local replica, except for two
    /// kinds of record that a claim can create: a named record (`is_name`, NAMES.md), and a call
    /// that an external client asks the cluster to originate (rule 30). A live owner's call is
    /// claimed only in a handover, and the owner, `handover_from`, is then asked first.
    pub(super) fn start_claim(
        &mut self,
        key: CallId,
        mut queue: MessageQueue,
        handover_from: Option<MemberId>,
        now: Instant,
    ) {
        if key.is_name() {
            self.records.entry(key, now); // NAMES.md N2: the claim may create it.
        }
        let Some(entry) = self.records.get_mut(key) else {
            return;
        };

        // Without a replica, a claim starts from a placeholder and may create the record.
        let replica = match std::mem::replace(&mut entry.role, Role::None) {
            Role::Replica(replica) => replica,
            Role::None if key.is_name() => Box::new(Replica::empty(key, now)),
            Role::None if queue.originate_payload().is_some() => {
                let payload = queue.originate_payload().cloned().unwrap_or_default();
                Box::new(Replica::empty(key, now).with_state(payload, now))
            }
            role => {
                // The call is owned or being claimed here already, or there is nothing to claim
                // from.
                entry.role = role;
                return self.cx.work.route_all(key, queue.take());
            }
        };

        let promised_epoch = if self.cx.breaks(Break::EpochOfTheCopy) {
            0
        } else {
            entry.promised.epoch
        };
        let highest_epoch = promised_epoch
            .max(replica.record.ballot.epoch)
            .max(entry.seen_epoch);
        let ballot = Ballot {
            epoch: highest_epoch.saturating_add(1),
            owner: self.cx.me(),
        };

        // If this member was declared down after it stored the replica, the call may have moved to
        // any other members since (rule 22).
        let may_be_stale = self.cx.topology.may_be_stale(replica.at);
        // Unlike a named record, an originated call can be far from its ring position.
        let is_originated = replica.is_placeholder() && !key.is_name();
        // The claimant of a higher ballot may have moved the call to members that are not listed
        // here.
        let has_promised_higher = entry.promised > replica.record.ballot;
        let ask_all = may_be_stale || is_originated || has_promised_higher;

        // In a handover, the owner serves the call until it has promised. Promising the new ballot
        // here already would reject its records and fence it (rule 16).
        if handover_from.is_none() {
            entry.promised = ballot;
        }
        entry.changed_at = now;
        let claim = PendingClaim::new(*replica, ballot, ask_all, queue, handover_from, now);
        entry.role = Role::Claiming(Box::new(claim));

        tracing::debug!(?key, ?ballot, "claim");
        self.cx.stats.claimed += 1;
        if self.cx.breaks(Break::ResumeFenced) && self.resume_fenced(key, now) {
            return;
        }

        if let Some(claim) = self.records.claiming_mut(key) {
            claim.send_claims(self.cx, Recipients::Unasked, now);
        }
        self.advance_claim(key, now);
    }

    /// Adds a member's promise to the claim in progress. A promise for another ballot is ignored.
    pub(super) fn on_promise(&mut self, from: MemberId, promise: Promise, now: Instant) {
        let key = promise.key;
        let claim = self.records.claiming_mut(key);
        let Some(claim) = claim.filter(|claim| claim.ballot() == promise.ballot) else {
            return;
        };

        if claim.has_unknown_age(self.cx, &promise.record, now) {
            // The next claim has another ballot, and so gets fresh promises.
            let ballot = claim.replica().record.ballot;
            return self.abort_claim(key, ballot, now);
        }

        claim.add_promise(self.cx, from, promise.record, now);
        if claim.awaited_owner() == Some(from) {
            claim.on_owner_promised();
            self.continue_handover(key, promise.ballot, now);
        }
        self.advance_claim(key, now);
    }

    /// Sends the claim to the other members once the owner that requested the handover has promised
    /// (rule 16).
    fn continue_handover(&mut self, key: CallId, ballot: Ballot, now: Instant) {
        let Some(entry) = self.records.get_mut(key) else {
            return;
        };

        // The ballot was not promised locally yet, so that the owner's records could still be
        // stored.
        if entry.promised.epoch >= ballot.epoch {
            let promised = entry.promised;
            return self.abort_claim(key, promised, now);
        }

        entry.promised = ballot;
        if let Role::Claiming(claim) = &mut entry.role {
            claim.send_claims(self.cx, Recipients::Unasked, now);
        }
    }

    /// Handles the rejection of a claim. Returns whether it matches a claim in progress.
    pub(super) fn on_rejection(
        &mut self,
        from: MemberId,
        rejection: &ClaimRejection,
        now: Instant,
    ) -> bool {
        let key = rejection.key;
        let claim = self.records.claiming(key);
        if claim.is_none_or(|claim| claim.ballot() != rejection.ballot) {
            return false;
        }

        self.cx.stats.claims_refused += 1;
        let ballot = match rejection.reason {
            RejectionReason::Alive { ballot }
            | RejectionReason::Owner { ballot }
            | RejectionReason::Promised { ballot } => ballot,
            // This is the reply to a takeover request, and names no ballot to yield to.
            RejectionReason::NoCopy => return true,
        };

        if let Some(entry) = self.records.get_mut(key) {
            // Two claims of one epoch reject each other, and their retries would collide again. The
            // one with the higher ballot therefore skips an epoch (rule 15).
            let wins_tie = ballot.epoch == rejection.ballot.epoch
                && ballot < rejection.ballot
                && matches!(rejection.reason, RejectionReason::Promised { .. });
            let epoch = if wins_tie {
                ballot.epoch.saturating_add(1)
            } else {
                ballot.epoch
            };
            entry.seen_epoch = entry.seen_epoch.max(epoch);
        }

        self.abort_claim(key, ballot, now);
        if key.is_name() {
            self.cx.work.add(Work::RequestMerge(key, ballot.owner));
        }

        let is_owner_alive = matches!(rejection.reason, RejectionReason::Alive { .. });
        if is_owner_alive && self.cx.is_unreachable(ballot.owner, key) {
            // Rule 11: the sender can reach the owner, so relay messages through it.
            self.cx.work.add(Work::RelayVia(key, from));
        }

        true
    }

    /// Re-evaluates a claim in progress.
    pub(super) fn advance_claim(&mut self, key: CallId, now: Instant) {
        let Some(claim) = self.records.claiming_mut(key) else {
            return;
        };
        match claim.evaluate(self.cx, now) {
            ClaimStatus::Open => {}
            ClaimStatus::Won => self.activate(key, now),
            ClaimStatus::Lost(ballot) => self.abort_claim(key, ballot, now),
            ClaimStatus::EpochUsed(epoch) => {
                let entry = self.records.entry(key, now);
                entry.seen_epoch = entry.seen_epoch.max(epoch);
                self.abort_claim(key, Ballot::default(), now);
            }
            ClaimStatus::Obsolete(mark) => self.drop_obsolete(key, mark, now),
        }
    }

    /// Becomes the owner. The old and the new replicas must acknowledge the first record of the new
    /// ballot before the call sends anything (rule 14).
    pub(super) fn activate(&mut self, key: CallId, now: Instant) {
        let Some(entry) = self.records.get_mut(key) else {
            return;
        };
        let Some(claim) = entry.take_claim(now) else {
            return;
        };

        self.cx
            .report_superseded(&claim.replica().record, claim.best().ballot);
        let won = claim.win(self.cx, now);
        let (ballot, version) = won.record.rank();
        tracing::debug!(?key, ?ballot, version, "taking over call");

        let mut owned = Box::new(OwnedCall::from_claim(won, now));
        owned.send_first_record(self.cx, now);
        entry.role = Role::Owned(owned);
        // Forget any earlier handover. Its successor does not have the versions that follow, so
        // yielding to that member again must not count as a handover.
        entry.handed_to = None;
        self.cx.work.add(Work::AdvanceLookup(key));
    }

    /// Aborts a claim, restores the replica, and routes the queued messages to the owner of
    /// `ballot`.
    pub(super) fn abort_claim(&mut self, key: CallId, ballot: Ballot, now: Instant) {
        let Some(entry) = self.records.get_mut(key) else {
            return;
        };
        let Some(claim) = entry.take_claim(now) else {
            return;
        };

        let (replica, queue) = claim.abort();
        // A replica of a named record stays until the owner has its state (NAMES.md N5).
        let may_drop = !key.is_name() || replica.is_placeholder();
        match entry.release_mark.as_deref().copied() {
            // During the claim, the owner has allowed replicas up to `mark` to be dropped.
            Some(mark) if may_drop && replica.record.rank() <= mark => {
                let (released_ballot, _) = mark;
                self.cx.report_superseded(&replica.record, released_ballot);
                self.records.set_release_mark(key, mark);
                self.cx.timers.revisit(now + T1_X64, key);
            }
            // The claim was to create the record, so only the promise remains, until it expires.
            _ if replica.is_placeholder() => {
                self.cx.timers.revisit(now + T1_X64, key);
            }
            _ => {
                let owner = replica.record.ballot.owner;
                entry.role = Role::Replica(Box::new(replica));
                if owner.node == self.cx.me().node {
                    // No other member claims a call whose owner is on this node, so this member
                    // must retry with a higher epoch (rule 12).
                    self.cx.timers.revisit(now + CLAIM_RETRY_DELAY, key);
                }
                // The scan for calls whose owner is gone skipped the call while it was being
                // claimed.
                self.cx.scan_if_orphaned(owner, now);
            }
        }

        tracing::debug!(?key, ?ballot, "claim aborted");
        self.cx.work.add(Work::RouteLater { key, queue, ballot });
    }

    /// Drops a replica that another member's release `mark` has shown to be obsolete, and keeps the
    /// promise (rule 13).
    ///
    /// That mark is adopted only if the call has ended. Otherwise this member marks just the rank
    /// of its own replica, because a third member may hold a later version that is still needed.
    fn drop_obsolete(&mut self, key: CallId, mark: ReleaseMark, now: Instant) {
        let entry = self.records.get_mut(key);
        let Some(claim) = entry.and_then(|entry| entry.take_claim(now)) else {
            return;
        };

        let (replica, queue) = claim.abort();
        let (released_ballot, released_version) = mark;
        self.cx.report_superseded(&replica.record, released_ballot);

        let own_mark = if released_version == ENDED {
            mark
        } else {
            replica.record.rank()
        };
        self.records.set_release_mark(key, own_mark);
        self.cx.timers.revisit(now + T1_X64, key);
        self.cx.work.route_all(key, queue);
    }

    /// Removes an entry that has held only a promise or release mark for 64*T1.
    fn drop_expired_entry(&mut self, key: CallId, now: Instant) {
        let is_expired = self.records.get(key).is_some_and(|entry| {
            matches!(entry.role, Role::None) && now.since(entry.changed_at) >= T1_X64
        });
        if is_expired {
            self.records.remove(key);
        }
    }

    /// Reclaims a call that this node has yielded to a higher ballot, if no record of that ballot
    /// has arrived (rule 15). Also removes the entry of `key` if it has no record and has expired.
    pub(super) fn reclaim_or_expire(&mut self, key: CallId, now: Instant) {
        self.drop_expired_entry(key, now);

        let Some(entry) = self.records.get(key) else {
            return;
        };
        let Role::Replica(replica) = &entry.role else {
            return;
        };
        if replica.record.ballot.owner.node != self.cx.me().node {
            return;
        }

        // This node is the former owner. It first gives the next one time to send its record.
        let pause = self.cx.fenced_wait();
        let until = entry
            .backoff_until(self.cx)
            .unwrap_or(entry.changed_at + pause);
        if now < until {
            return self.cx.timers.revisit(until, key);
        }

        // A responsive successor is only slow, and reclaiming the call would slow it further.
        let awaits_successor = entry.handover_successor().is_some_and(|successor| {
            let handover_timeout = self
                .cx
                .claim_timeout(successor, key)
                .max(pause * HANDOVER_WAIT_FACTOR);
            self.cx.is_present(successor, key) && now < entry.changed_at + handover_timeout
        });
        if awaits_successor {
            self.cx.timers.revisit(now + pause, key);
        } else {
            self.try_claim(key, MessageQueue::default(), None, now);
        }
    }

    /// For [`Break::ResumeFenced`]: resumes a formerly owned call as if it had not been fenced.
    /// Returns whether this member was its owner.
    fn resume_fenced(&mut self, key: CallId, now: Instant) -> bool {
        let me = self.cx.me();
        let Some(claim) = self.records.claiming_mut(key) else {
            return false;
        };
        if claim.replica().record.ballot.owner != me {
            return false;
        }

        claim.revert_to_replica_ballot();
        self.activate(key, now);
        if let Some(owned) = self.records.owned_mut(key) {
            owned.resume_fenced(self.cx, now);
        }
        true
    }
}
