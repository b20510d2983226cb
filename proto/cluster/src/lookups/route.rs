//! Routes messages from any member to the owner of their call.
//!
//! A message for a call that is owned or being claimed here stays here. Any other waits in the
//! call's lookup, and goes to one of these members:
//!
//! 1. The owner, if it is known and reachable.
//! 2. Otherwise the *successor*, the first reachable replica in the record's list, which is asked
//!    to take the call over (PROTOCOL.md rule 9). If this member is the successor, it starts a
//!    claim.
//!
//! If neither is known, the other members are queried about the call first.
//!
//! A relayed message has no ack of its own. It is sent with a ping, and stays in the lookup until
//! the reply (the *echo*) arrives, so that it can be sent again if the link or the receiver fails.

use std::ops::Range;

use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::time::{Duration, Instant, millis};
use rand::RngExt as _;

use super::LookupHandler;
use super::lookup::{LookupPhase, RelayAttempt};
use super::named_record::creates_missing_record;
use crate::message_queue::{RoutedMessage, WAIT_MAX, is_sip};
use crate::records::{RecordEntry, Role};
use crate::view::{MemberInfo, View};
use crate::wire::{Frame, LateRelay, NotOwner, Relay, TakeOver};
use crate::work_queue::{RateLimit, Work};

/// The range of the random delay after a failed claim, in microseconds.
const RETRY_JITTER_US: Range<u64> = 2_000..12_000;
/// The maximum number of members that a relayed message may pass. It goes further only while
/// records are moving, and is then dropped.
const HOPS_MAX: u8 = 3;
/// How long a relayed message is kept for resending.
const RELAY_RETENTION: Duration = Duration::from_millis(250);
/// A SIP message that has waited for this many milliseconds is relayed with that time.
const LATE_MS: u32 = 20;
/// How long an idle lookup is cached as a route.
const ROUTE_RETENTION: Duration = Duration::from_secs(64);
/// The maximum number of lookups cached as routes. Beyond that, a lookup is removed as soon as it
/// is idle.
const LOOKUPS_MAX: usize = 65_536;

impl<HeldOutput> LookupHandler<'_, HeldOutput> {
    /// Routes the messages after a short random delay, so that two claimants do not collide again.
    /// `ballot` names the presumed owner, unless its epoch is 0.
    pub(crate) fn route_later(
        &mut self,
        key: CallId,
        queue: Vec<RoutedMessage>,
        ballot: Ballot,
        now: Instant,
    ) {
        if queue.is_empty() && !self.lookups.open.contains_key(&key) {
            return;
        }

        let pause = Duration::from_micros(self.cx.rng.random_range(RETRY_JITTER_US));
        let me = self.cx.me();
        let lookup = self.lookups.entry(key, None, now);
        if lookup.has_no_messages() {
            // `since` still refers to the earlier messages of this cached route. The new ones must
            // not time out because of those.
            let oldest = queue.iter().map(|routed| routed.since).min();
            lookup.since = lookup.since.max(oldest.unwrap_or(now));
        }

        // A ballot of epoch 0 names no owner.
        if ballot.owner != me && ballot.epoch > 0 {
            lookup.note_ballot(ballot, None);
        }

        lookup.end_attempt();
        lookup.phase = LookupPhase::Paused(now + pause);

        for routed in queue {
            if !lookup.queue.push(routed) {
                self.cx.stats.dropped += 1;
            }
        }
        self.cx.timers.revisit(now + pause, key);
    }

    /// Delivers one message locally, queues it, or relays it towards the call's owner.
    pub(crate) fn route_message(
        &mut self,
        key: CallId,
        hint: Option<MemberId>,
        rate_limit: RateLimit,
        routed: RoutedMessage,
        now: Instant,
    ) {
        let is_pending = self.recovering.holds_messages_for(key);
        let is_queued = match self.records.role_mut(key) {
            Some(Role::None) | None if is_pending => self.recovering.park(key, routed),
            Some(Role::Owned(owned)) if owned.is_running() => {
                if owned.awaits_report(now)
                    && let Some(until) = self.cx.streams.outages.hold_until(&routed, now)
                {
                    // A link has just recovered from a partition, in which the other side may have
                    // run this call too. The message waits for that side to report its state, which
                    // may replace the one here (rule 22).
                    self.cx.timers.revisit(until, key);
                    self.lookups.entry(key, None, now).queue.push(routed)
                } else {
                    return self.cx.effects.deliver(key, routed);
                }
            }
            Some(Role::Owned(owned)) => owned.enqueue(routed),
            Some(Role::Claiming(claim)) => claim.enqueue(routed),
            role @ (Some(Role::Replica(_) | Role::None) | None) => {
                let has_replica = matches!(role, Some(Role::Replica(_)));
                // The negative cache does not apply to a request that originates the call.
                let is_known_missing = !has_replica && self.lookups.not_found.has(key, now);
                if is_known_missing && !routed.message.is_originate_request() {
                    return self.cx.work.add(Work::ReportNotFound(key, routed));
                }
                self.add_to_lookup(key, hint, &routed, now)
            }
        };

        if !is_queued {
            self.cx.stats.dropped += 1;
        }
        if rate_limit == RateLimit::BySender
            && let Some(lookup) = self.lookups.open.get_mut(&key)
        {
            lookup.is_sender_limited = true;
        }
    }

    /// Queues a message in the lookup of its call, and relays it if the next hop is known. Returns
    /// `false` if the queue is full.
    fn add_to_lookup(
        &mut self,
        key: CallId,
        hint: Option<MemberId>,
        routed: &RoutedMessage,
        now: Instant,
    ) -> bool {
        let lookup = self.lookups.entry(key, hint, now);
        if lookup.queue.is_empty() {
            lookup.since = now;
            lookup.excluded.clear();
            if !matches!(
                lookup.phase,
                LookupPhase::Relayed(..) | LookupPhase::Paused(_)
            ) {
                lookup.end_attempt();
            }
        }
        lookup.used_at = now;

        // Many calls can query one named record (`is_name`), such as a user's registrations, at the
        // same time. Messages that have been relayed already then make room in a full queue.
        let is_sent = key.is_name() && matches!(lookup.phase, LookupPhase::Relayed(..));
        let is_queued = if is_sent {
            lookup.queue.push_sent(routed.clone())
        } else {
            lookup.queue.push(routed.clone())
        };

        match lookup.phase {
            LookupPhase::Relayed(relayed) if is_queued => {
                self.relay_one(key, relayed.to, routed, now);
            }
            LookupPhase::Relayed(_) => {}
            _ => self.advance_lookup(key, now),
        }
        is_queued
    }

    /// Caches an idle lookup as a route, if that is useful. Most named records are found through
    /// the ring or a local replica.
    fn cache_route(&mut self, key: CallId, now: Instant) {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return;
        };

        let until = lookup.used_at + ROUTE_RETENTION;
        let is_redundant =
            key.is_name() && (lookup.known_owner.is_none() || self.records.record(key).is_some());
        if is_redundant || now >= until || self.lookups.open.len() > LOOKUPS_MAX {
            self.lookups.open.remove(&key);
        } else {
            self.cx.timers.revisit(until, key);
        }
    }

    // ---- choosing the next hop ----

    /// Re-evaluates the lookup of `key`.
    pub(crate) fn advance_lookup(&mut self, key: CallId, now: Instant) {
        if !self.lookups.open.contains_key(&key) {
            return;
        }

        let replica_route = match self.records.role(key) {
            // This member has or claims the call now, so the messages are routed locally.
            Some(Role::Owned(_) | Role::Claiming(_)) => {
                return self.cx.work.route_all(key, self.lookups.close(key).take());
            }
            Some(Role::Replica(replica)) => {
                Some((replica.record.ballot, self.records.members_of(key, self.cx)))
            }
            Some(Role::None) | None => None,
        };

        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };
        if let Some((ballot, members)) = replica_route {
            lookup.note_ballot(ballot, Some(&members));
        }

        if lookup.queue.is_empty() {
            return self.cache_route(key, now);
        }

        if now.since(lookup.since) >= WAIT_MAX {
            self.cx.stats.dropped += lookup.queue.take().len() as u64;
            lookup.end_attempt();
            return self.cache_route(key, now);
        }

        match lookup.phase {
            LookupPhase::Paused(until) if now < until => {}
            LookupPhase::Relayed(relayed) => self.advance_relayed(key, relayed, now),
            _ => self.choose_next_hop(key, now),
        }
    }

    /// Returns whether relayed messages were not sent, or may have been lost because the link's
    /// session or the member that forwards frames (the *witness*) has changed.
    fn needs_resending(&self, key: CallId, sent: &RelayAttempt) -> bool {
        // A member that receives from no other is *isolated*, and sends nothing while that lasts,
        // so a resend would be of no use.
        let must_wait_to_send = sent.session.is_none() && self.cx.detector.is_isolated();
        (self.cx.session(sent.to, key) != sent.session && !must_wait_to_send)
            || sent.is_rerouted(self.cx.witness(sent.to, key))
    }

    /// Resends the relayed messages if they may be lost, and drops them once they have arrived.
    fn advance_relayed(&mut self, key: CallId, relayed: RelayAttempt, now: Instant) {
        let RelayAttempt { to, stamp, .. } = relayed;
        let needs_resending = self.needs_resending(key, &relayed);
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };

        let shard = self.cx.topology.shard_of(to, key);
        let has_arrived =
            self.cx.detector.echoed_since(shard, stamp) || self.cx.paths.echoed_since(shard, stamp);
        if self.cx.is_unreachable(to, key) {
            // The unanswered messages go to the next owner (SIP.md S3.6). If the receiver was not
            // the owner, it is skipped in the choice of a successor.
            lookup.end_attempt();
            let owner = lookup.known_owner.as_ref().map(|known| known.ballot.owner);
            if owner.is_some_and(|owner| owner != to) {
                lookup.excluded.push(to);
            }
            self.choose_next_hop(key, now);
        } else if needs_resending {
            lookup.end_attempt();
            self.choose_next_hop(key, now);
        } else if !has_arrived {
            self.cx.watch(to, key);
            self.cx.timers.revisit(now + RELAY_RETENTION, key);
        } else if now.since(stamp) < RELAY_RETENTION {
            // They have arrived, but are kept a little longer in case the receiver fails.
            self.cx.timers.revisit(stamp + RELAY_RETENTION, key);
        } else {
            lookup.queue.take();
            lookup.phase = LookupPhase::Idle;
            self.cache_route(key, now);
        }
    }

    /// Chooses where the queued messages go: to the owner, to its successor or into a claim. If
    /// neither is known, queries the other members.
    fn choose_next_hop(&mut self, key: CallId, now: Instant) {
        let Some(lookup) = self.lookups.open.get(&key) else {
            return;
        };
        let Some(known_owner) = lookup.known_owner.clone() else {
            if self.routes_by_position(key) {
                self.route_to_first_on_ring(key, now);
            } else {
                self.query_members(key, now);
            }
            return;
        };

        let has_replica = self.records.replica(key).is_some();
        let owner = known_owner.ballot.owner;
        // A replica that names this member as the owner remains after this member has yielded the
        // call.
        if has_replica && owner == self.cx.me() {
            match self.handed_to(key) {
                Some(successor) if !lookup.excluded.contains(&successor) => {
                    self.relay_all(key, successor, now);
                }
                _ => self.reclaim(key, now),
            }
            return;
        }

        let excluded = lookup.excluded.clone();
        // Another member's report that the owner is silent counts only without a replica. A replica
        // may have to claim the call, and so trusts only its own failure detector (rule 11).
        let is_reported_silent = !has_replica && lookup.reported_silent == Some(known_owner.ballot);
        let is_reachable = !is_reported_silent && !self.cx.is_unreachable(owner, key);
        if owner != self.cx.me() && !excluded.contains(&owner) && is_reachable {
            return self.relay_all(key, owner, now);
        }

        if known_owner.members.is_empty() {
            // Only the owner is known, and it is silent. Look for a replica.
            return self.query_members(key, now);
        }

        // Rule 9: the successor is the first listed member that is not silent.
        let successor = known_owner
            .members
            .iter()
            .copied()
            .find(|member| !excluded.contains(member) && !self.cx.is_unreachable(*member, key));
        match successor {
            Some(successor) if successor == self.cx.me() => self.take_over(key, now),
            Some(successor) => {
                let ballot = known_owner.ballot;
                self.cx
                    .send(successor, key, Frame::TakeOver(TakeOver { key, ballot }));
                self.relay_all(key, successor, now);
            }
            None => self.query_members(key, now),
        }
    }

    /// Returns the successor to which this member is handing the call over, unless that successor
    /// is unreachable.
    fn handed_to(&self, key: CallId) -> Option<MemberId> {
        let successor = self.records.get(key)?.handover_successor()?;
        (!self.cx.is_unreachable(successor, key)).then_some(successor)
    }

    /// Reclaims a call that this member has yielded to a higher ballot, once the new owner's record
    /// is overdue (rule 15).
    fn reclaim(&mut self, key: CallId, now: Instant) {
        let since = self.records.get(key).map_or(now, |entry| entry.changed_at);
        let until = since + self.cx.fenced_wait();
        if now >= until {
            self.take_over(key, now);
        } else if let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.end_attempt();
            lookup.phase = LookupPhase::Paused(until);
            self.cx.timers.revisit(until, key);
        }
    }

    /// Relays the queued messages through `via`, which can reach an owner that is silent to this
    /// member.
    pub(crate) fn relay_via(&mut self, key: CallId, via: MemberId, now: Instant) {
        if self.lookups.has_messages(key) {
            self.relay_all(key, via, now);
        }
    }

    /// Claims the call as its successor. Without a replica it queries the other members instead.
    fn take_over(&mut self, key: CallId, now: Instant) {
        let has_replica = self.records.replica(key).is_some();
        let Some(lookup) = self.lookups.open.get_mut(&key) else {
            return;
        };

        if !has_replica {
            lookup.excluded.push(self.cx.me());
            return self.query_members(key, now);
        }

        if let Some(until) = self.records.backoff_until(key, self.cx)
            && now < until
        {
            // Another member is claiming the call, so this one backs off. It checks again sooner,
            // because that member's first record may arrive before the back-off ends.
            let until = until.min(now + self.cx.policy.silence);
            lookup.end_attempt();
            lookup.phase = LookupPhase::Paused(until);
            return self.cx.timers.revisit(until, key);
        }

        self.cx
            .work
            .claim_with_messages(key, self.lookups.close(key));
    }

    /// Relays all queued messages.
    pub(super) fn relay_all(&mut self, key: CallId, to: MemberId, now: Instant) {
        self.await_receipt(key, to, now);
        let lookup = self.lookups.open.get(&key);
        for routed in lookup.into_iter().flat_map(|lookup| lookup.queue.iter()) {
            self.cx.stats.relayed += 1;
            let frame = relay(key, routed, self.cx.view(), now);
            self.cx.send(to, key, frame);
        }
    }

    /// Relays a further message to the member that the earlier ones were relayed to.
    fn relay_one(&mut self, key: CallId, to: MemberId, routed: &RoutedMessage, now: Instant) {
        let has_lost_earlier = self.lookups.open.get(&key).is_some_and(|lookup| {
            matches!(&lookup.phase, LookupPhase::Relayed(sent) if self.needs_resending(key, sent))
        });
        if has_lost_earlier || self.cx.is_unreachable(to, key) {
            return self.advance_lookup(key, now);
        }

        self.await_receipt(key, to, now);
        self.cx.stats.relayed += 1;
        let frame = relay(key, routed, self.cx.view(), now);
        self.cx.send(to, key, frame);
    }

    /// Pings the member that messages are about to be relayed to, and waits for its echo.
    fn await_receipt(&mut self, key: CallId, to: MemberId, now: Instant) {
        let stamp = self.cx.ping_and_watch(to, key, now);
        let witness = self.cx.witness(to, key);
        // An isolated member sends nothing on its direct links, so that the others take its calls
        // over (rule 26). The messages are then marked as unsent.
        let is_sent = witness.is_some() || !self.cx.detector.is_isolated();
        let session = if is_sent {
            self.cx.session(to, key)
        } else {
            None
        };

        if let Some(lookup) = self.lookups.open.get_mut(&key) {
            lookup.phase = LookupPhase::Relayed(RelayAttempt {
                to,
                stamp,
                session,
                witness,
            });
            self.cx.timers.revisit(now + RELAY_RETENTION, key);
        }
    }

    // ---- receiving relayed messages ----

    /// Routes a relayed message further, or replies that this member is not the owner.
    pub(crate) fn on_relay(&mut self, from: MemberId, relay: Relay, waited_ms: u32, now: Instant) {
        let key = relay.key;
        let hops = relay.hops.saturating_add(1);
        let role = self.records.role(key);
        let has_replica = matches!(role, Some(Role::Replica(_)));
        let creates_record = creates_missing_record(key, &relay.message);

        let is_local = matches!(role, Some(Role::Owned(_) | Role::Claiming(_)))
            || self.recovering.holds_messages_for(key);
        let may_forward = (has_replica || key.is_name() || creates_record) && hops <= HOPS_MAX;
        let routed = RoutedMessage {
            message: relay.message,
            hops,
            since: now,
            waited_ms,
            not_found_is_final: true,
        };

        if is_local || may_forward {
            self.route_message(key, None, RateLimit::Shared, routed, now);
        } else if !has_replica && creates_record {
            // The message has used up its hops, because the members disagree on which of them is
            // first on the ring for this key. This member therefore creates the record.
            self.claim_or_create(key, vec![routed]);
        } else {
            let ballot = self.records.get(key).map(RecordEntry::highest_ballot);
            self.cx
                .send(from, key, Frame::NotOwner(NotOwner { key, ballot }));
        }
    }
}

/// Builds the frame that relays a message.
fn relay(key: CallId, routed: &RoutedMessage, view: &View, now: Instant) -> Frame {
    let relay = Relay {
        key,
        hops: routed.hops,
        message: routed.message.clone(),
    };
    let waited_ms = millis(now.since(routed.since)).saturating_add(routed.waited_ms);

    // Any member may be the witness that forwards the frame, so all must be able to read it.
    let is_reader = |info: &MemberInfo| info.known && !info.meta.is_release_0_1();
    if waited_ms >= LATE_MS && is_sip(&relay.message) && view.live().all(is_reader) {
        Frame::LateRelay(LateRelay { relay, waited_ms })
    } else {
        Frame::Relay(relay)
    }
}
