//! Queries other members for a call that is unknown here, and decides when it does not exist.
//!
//! Queries are rate-limited, and only requests with an authentic call key in one of callring's own
//! tags or branches cause them.
//!
//! A lookup first queries the members that the hash ring assigns to the call, and then all members.
//! Concluding that a call does not exist is the delicate step, because the resulting 481 makes an
//! endpoint hang up. That needs a [`Denial`]: negative replies from enough members that one would
//! have had a replica. Without it the lookup is retried, and the endpoint gets no response and
//! retransmits.

use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

use super::LookupHandler;
use super::lookup::{LookupPhase, MemberList};
use crate::context::stall::ISOLATION_TIMEOUT;
use crate::message_queue::RoutedMessage;
use crate::wire::{ClaimRejection, LocateResult, Located, NotOwner, RejectionReason};

/// The retransmission interval of a query, for members that have not replied.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);
/// The delay before retrying a lookup for a call that only silent members can have.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// If messages have waited this long and no member has led to the last known owner, that owner is
/// forgotten. No change of owner takes so long.
const STALE_ROUTE_AFTER: Duration = Duration::from_secs(1);

/// How many members have replied that they lack the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Denial {
    /// Too few to conclude anything.
    None,
    /// Enough that one of them would have a replica if the call were fully replicated.
    ByMost,
    /// All live members.
    ByAll,
}

impl<HeldOutput> LookupHandler<'_, HeldOutput> {
    /// Waits for the replies of `members`, and resends the query if `retransmit` is set.
    fn await_replies(&mut self, key: CallId, members: &[MemberId], retransmit: bool, now: Instant) {
        for member in members {
            self.cx.watch(*member, key);
            if retransmit && self.lookups.batcher.retransmissions.take(now) {
                self.lookups.batcher.note_miss(now);
                self.send_query(*member, key, now);
            }
        }

        if retransmit && let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.asked_at = now;
            self.cx.timers.revisit(now + RETRANSMIT_INTERVAL, key);
        }
    }

    /// Returns the members most likely to have the record. A named record is never looked up at all
    /// members, so twice as many are returned for it. That covers the replacements of silent
    /// replicas, which follow those replicas on the ring.
    fn likely_members(&self, key: CallId) -> MemberList {
        let copies = self.cx.policy.copies.max(2);
        let count = copies.saturating_mul(if key.is_name() { 2 } else { 1 });
        self.cx
            .topology
            .recent_holders(key.position, count)
            .chain(self.cx.topology.members_without_metadata(key))
            .collect()
    }

    /// Queries the next, wider set of members, or concludes that the call does not exist.
    pub(super) fn query_members(&mut self, key: CallId, now: Instant) {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return;
        };

        // Wait for the replies of the current step before taking the next.
        let pending: MemberList = lookup
            .asked
            .iter()
            .copied()
            .filter(|member| {
                !lookup.answered.contains(member) && !self.cx.is_unreachable(*member, key)
            })
            .collect();
        if !pending.is_empty() {
            // Queries and replies can be lost with a link.
            let retransmit = now.since(lookup.asked_at) >= RETRANSMIT_INTERVAL;
            return self.await_replies(key, &pending, retransmit, now);
        }

        // No reply has led to an owner, so widen the query.
        match lookup.phase {
            LookupPhase::Idle | LookupPhase::Paused(_) | LookupPhase::Relayed(..) => {
                let holders = self
                    .likely_members(key)
                    .into_iter()
                    .chain(lookup.hint)
                    .collect();
                self.begin_step(key, LookupPhase::QueryingLikely, holders, now);
            }
            // A record that is created on demand is looked up only at its ring position.
            LookupPhase::QueryingLikely | LookupPhase::QueryingAll
                if self.routes_by_position(key) =>
            {
                self.on_named_not_found(key);
            }
            LookupPhase::QueryingLikely => {
                self.lookups.batcher.note_miss(now);
                if !lookup.is_sender_limited && !self.lookups.batcher.broadcasts.take(now) {
                    return self.drop_lookup(key, now);
                }

                let all = self.cx.view().live().map(|info| info.id).collect();
                self.begin_step(key, LookupPhase::QueryingAll, all, now);
            }
            LookupPhase::QueryingAll => self.on_no_owner_found(key, now),
        }
    }

    /// Enters `phase`, and queries the `targets` that this attempt has not asked yet.
    fn begin_step(&mut self, key: CallId, phase: LookupPhase, targets: MemberList, now: Instant) {
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        lookup.phase = phase;

        let mut unasked = MemberList::new();
        for member in targets {
            let is_duplicate = unasked.contains(&member) || lookup.asked.contains(&member);
            if member != self.cx.me() && !is_duplicate && !self.cx.view().is_gone(member) {
                unasked.push(member);
            }
        }
        lookup.asked_at = now;

        // Members that are already silent are queried but not waited for.
        let mut awaited = unasked.clone();
        awaited.retain(|member| !self.cx.is_unreachable(*member, key));
        for member in &unasked {
            self.send_query(*member, key, now);
        }
        let none_awaited = awaited.is_empty();
        if let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.asked.extend(awaited);
        }

        if none_awaited {
            self.query_members(key, now);
        } else {
            self.cx.timers.revisit(now + RETRANSMIT_INTERVAL, key);
        }
    }

    /// Evaluates the negative replies. Members that have not replied are ignored only if they are
    /// too few to hold all replicas, and became silent after responding earlier. A member that has
    /// never responded, as after a start, proves nothing, and neither does an unanswered query.
    fn denial(&self, key: CallId, now: Instant) -> Denial {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return Denial::None;
        };

        let others = self.cx.topology.live_others();
        let (answered, unanswered): (MemberList, MemberList) =
            others.partition(|member| lookup.answered.contains(member));

        // A member that was asked has become silent instead of replying. It may be the owner, and
        // may have replicated the call to another member just after that member's negative reply.
        if unanswered
            .iter()
            .any(|member| lookup.asked.contains(member))
        {
            return Denial::None;
        }

        if answered.is_empty() && unanswered.is_empty() {
            return self.denial_while_alone(now);
        }

        let has_responded = |member: &MemberId| {
            let shard = self.cx.topology.shard_of(*member, key);
            self.cx.detector.has_responded(shard)
        };
        let covers_a_replica = !answered.is_empty() && unanswered.len() < self.cx.policy.copies;
        if unanswered.is_empty() {
            Denial::ByAll
        } else if covers_a_replica && unanswered.iter().all(has_responded) {
            Denial::ByMost
        } else {
            Denial::None
        }
    }

    /// Decides whether the call may be denied if no other member is live. This member may just have
    /// started, and not yet have found the members that have the call.
    fn denial_while_alone(&self, now: Instant) -> Denial {
        let long_enough = |since| now.since(since) >= ISOLATION_TIMEOUT;
        let is_alone =
            self.cx.policy.copies <= 1 || self.cx.topology.alone_since().is_some_and(long_enough);
        let may_join = self.cx.has_started_alone() && self.cx.initiative.may_be_joining(now);

        if is_alone && !may_join {
            Denial::ByAll
        } else {
            Denial::None
        }
    }

    /// Retries the lookup later. Sending no response is safer than sending a 481, because the UA
    /// retransmits.
    pub(super) fn retry_later(&mut self, key: CallId, now: Instant) {
        let is_flood =
            self.lookups.known_owner(key).is_none() && self.lookups.batcher.is_active(now);
        let pause = if is_flood {
            RETRY_DELAY
        } else {
            self.cx.policy.silence
        };
        self.retry_in(key, pause, now);
    }

    /// Drops a lookup under overload, because a retry would add to the load. The UA retransmits. A
    /// call known to have existed is retried anyway.
    fn drop_lookup(&mut self, key: CallId, now: Instant) {
        if self.lookups.known_owner(key).is_some() {
            return self.retry_later(key, now);
        }

        self.cx.stats.dropped += self.lookups.close(key).take().len() as u64;
    }

    /// Ends the current attempt, and starts another after `pause`.
    fn retry_in(&mut self, key: CallId, pause: Duration, now: Instant) {
        let until = now + pause;
        if let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.end_attempt();
            lookup.excluded.clear();
            lookup.phase = LookupPhase::Paused(until);
            self.cx.timers.revisit(until, key);
        }
    }

    /// Handles a lookup in which all members have been queried, and none leads to an owner.
    pub(super) fn on_no_owner_found(&mut self, key: CallId, now: Instant) {
        let was_known = self.lookups.known_owner(key).is_some();
        let denial = match self.denial(key, now) {
            // In a cluster of two, no third member can reply in place of the unreachable one. The
            // caller must not wait until membership declares that member down.
            Denial::None if self.cx.continues_without_other(key, now) => Denial::ByMost,
            denial => denial,
        };

        // A call whose owner was once known may be changing owner, or too few members have replied.
        if was_known || denial == Denial::None {
            self.forget_unconfirmed_owner(key);
            if denial == Denial::ByAll {
                self.forget_stale_owner(key, now);
            }
            return self.retry_later(key, now);
        }

        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        let queue = lookup.queue.take();

        if denial == Denial::ByMost {
            return self.on_denied_by_most(key, queue, now);
        }

        self.lookups.open.remove(&key);
        self.lookups.not_found.add(key, now);
        self.cx.work.report_not_found(key, queue);
    }

    /// Handles a denial by most members. The silent ones may be partitioned off with all replicas,
    /// so a message whose sender would abandon the call on a 481 waits until membership declares
    /// those members down. Other messages, such as an INVITE, fail at once.
    fn on_denied_by_most(&mut self, key: CallId, queue: Vec<RoutedMessage>, now: Instant) {
        let (waiting, others): (Vec<_>, Vec<_>) = queue
            .into_iter()
            .partition(|routed| routed.not_found_is_final);

        if waiting.is_empty() {
            self.lookups.open.remove(&key);
        } else {
            if let Some(lookup) = self.lookups.open.get_mut(&key) {
                for routed in waiting {
                    lookup.queue.push(routed);
                }
            }
            self.retry_in(key, RETRY_DELAY, now);
        }

        self.cx.work.report_not_found(key, others);
    }

    /// Forgets the owner if it is absent and was the only source of information. It may have died
    /// before the call had a replica, so the other members' replies are evaluated again without it.
    fn forget_unconfirmed_owner(&mut self, key: CallId) {
        let is_unconfirmed = self.lookups.known_owner(key).is_some_and(|known_owner| {
            known_owner.members.is_empty() && self.cx.is_unreachable(known_owner.ballot.owner, key)
        });
        if is_unconfirmed && let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.known_owner = None;
        }
    }

    /// Forgets the last known owner if it still has not been reached after all members have replied
    /// repeatedly. The call may have been lost with its replicas. If a member has the record, its
    /// next reply names the owner again.
    fn forget_stale_owner(&mut self, key: CallId, now: Instant) {
        if let Some(lookup) = self.lookups.open.get_mut(&key)
            && now.since(lookup.since) >= STALE_ROUTE_AFTER
        {
            lookup.known_owner = None;
        }
    }

    // ---- replies ----

    /// Handles a member's reply to a query.
    pub(crate) fn on_located(&mut self, from: MemberId, located: Located, now: Instant) {
        let key = located.key;
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };

        if !lookup.answered.contains(&from) {
            lookup.answered.push(from);
        }
        lookup.is_record_found |= !matches!(located.result, LocateResult::Unknown { .. });

        match located.result {
            LocateResult::Owner { ballot } => {
                lookup.excluded.retain(|member| *member != from);
                lookup.reported_silent = None;
                lookup.note_ballot(ballot, None);
            }
            LocateResult::Copy {
                ballot,
                members,
                owner_silent,
            } => {
                lookup.note_ballot(ballot, Some(&members));
                let known_ballot = lookup.known_owner.as_ref().map(|known| known.ballot);
                if owner_silent && known_ballot == Some(ballot) {
                    // That replica would claim the call on its own evidence, so this member need
                    // not wait until the owner is silent to it too.
                    lookup.reported_silent = Some(ballot);
                }
            }
            LocateResult::Unknown { .. } => {}
        }

        if matches!(
            lookup.phase,
            LookupPhase::QueryingLikely | LookupPhase::QueryingAll
        ) {
            self.advance_lookup(key, now);
        }
    }

    /// Handles the reply that the member to which messages were relayed does not own the call.
    pub(crate) fn on_not_owner(&mut self, from: MemberId, not_owner: &NotOwner, now: Instant) {
        let key = not_owner.key;
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        if !matches!(lookup.phase, LookupPhase::Relayed(relayed) if relayed.to == from) {
            return;
        }

        lookup.end_attempt();
        lookup.excluded.push(from);

        let owner = lookup.known_owner.as_ref().map(|known| known.ballot.owner);
        match not_owner.ballot {
            Some(ballot) if ballot.owner != from => lookup.note_ballot(ballot, None),
            // The member has forgotten the call, so the route is obsolete.
            _ if owner == Some(from) => lookup.known_owner = None,
            _ => {}
        }

        self.advance_lookup(key, now);
    }

    /// Handles the rejection of a takeover request.
    pub(crate) fn on_takeover_rejected(
        &mut self,
        from: MemberId,
        rejection: &ClaimRejection,
        now: Instant,
    ) {
        let key = rejection.key;
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };

        match rejection.reason {
            RejectionReason::Owner { ballot } => lookup.note_ballot(ballot, None),
            RejectionReason::Promised { ballot } | RejectionReason::Alive { ballot } => {
                lookup.note_ballot(ballot, None);
                let queue = lookup.queue.take();
                self.route_later(key, queue, ballot, now);
            }
            RejectionReason::NoCopy => {
                lookup.excluded.push(from);
                lookup.end_attempt();
                self.advance_lookup(key, now);
            }
        }
    }
}
