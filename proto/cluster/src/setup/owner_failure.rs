//! Handles an owner that fails during call setup (SIP.md S3.3).
//!
//! The owner of a new call reserves its INVITE with the arbiters. Each reservation carries a
//! *fallback response*, a complete 500. If no member has a record of the call, an arbiter sends
//! that response, so that the caller does not wait for ever. If there is a record, the lookup that
//! finds it makes one of its replicas take over. The arbiters act one after another, in ring order.
//!
//! A caller without any response retransmits, and a retransmission starts the call again on another
//! member. The fallback response waits for that unless the owner has *refreshed* the reservation by
//! sending it again, which it does only after a provisional response.
//!
//! The table in `context/mod.rs` defines `is_cut_off`, `is_reachable` and `is_in_minority`.
//!
//! `sabotage.breaks(..)` is fault injection by tests, and is always false in a release.

use std::collections::VecDeque;

use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId, NodeId};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};

use super::confirm_silence::{Absence, MIN_ABSENCE, UnsettledScan};
use super::contact_gaps::ContactGaps;
use super::pending::Arbiters;
use super::reservations::{Fallback, ReservationEntry, Transmissions};
use super::{ExpectedReply, SetupHandler, TransactionKey};
use crate::context::MemberShard;
use crate::effect::Effect;
use crate::message_queue::RoutedMessage;
use crate::sabotage::Break;
use crate::wire::{Frame, InviteOutcome, OutcomeBatch, RelayPayload, Reservation};
use crate::work_queue::{RateLimit, Work};

/// How much longer each arbiter waits than the one before it.
const DELAY_PER_ARBITER: Duration = Duration::from_secs(1);
/// The interval between lookups of a call's record.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(4);
/// The maximum number of lookups started per owner and tick.
const LOOKUPS_PER_TICK: usize = 64;
/// This long after its grant, a call without a record has sent a provisional response, at the
/// latest its 100 Trying after 200 ms (SIP.md S3.5).
const PROVISIONAL_WITHIN: Duration = Duration::from_millis(250);
/// How long a caller without a response gets to reach another member. Its last retransmission is
/// sent after 31.5 s, and an owner that stalls for 64*T1 relies on the response having been sent.
const RETRANSMISSION_WAIT: Duration = Duration::from_millis(31_750);
/// How long the reservations of an owner that is gone are kept: 64*T1, and the time that the
/// arbiters need for their fallback responses.
const FORGET_AFTER: Duration = Duration::from_secs(42);
/// How often an owner sends the reservations of its ringing calls again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(8);
/// For how long after a call was known to be unanswered a lookup is conclusive: 64*T1, less the
/// time that a frame can wait in a link.
const CONFIRMED_FOR: Duration = Duration::from_secs(24);
/// When the fallback response is sent. The schedule is fixed because the ACK may reach any member.
const SEND_SCHEDULE: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_millis(500),
    Duration::from_millis(1_500),
];

/// Returns an empty message whose only purpose is to trigger a takeover.
fn takeover_trigger() -> RelayPayload {
    RelayPayload::Sip {
        flow: Flow {
            connection: None,
            ingress: NodeId(0),
            listener: 0,
            remote: std::net::SocketAddr::from(([0, 0, 0, 0], 0)),
            advertise: "".into(),
        },
        bytes: bytes::Bytes::new(),
    }
}

fn is_takeover_trigger(message: &RelayPayload) -> bool {
    matches!(message, RelayPayload::Sip { bytes, .. } if bytes.is_empty())
}

/// The granted reservations that may need a refresh, each with its due time, earliest first.
#[derive(Debug, Default)]
pub(super) struct Refreshes {
    /// The first refresh of each reservation.
    first: VecDeque<(Instant, CallId)>,
    /// The further ones, which have a longer interval.
    later: VecDeque<(Instant, CallId)>,
}

impl Refreshes {
    pub(super) fn on_granted(&mut self, key: CallId, now: Instant) {
        self.first.push_back((now + PROVISIONAL_WITHIN, key));
    }

    fn pop_due(&mut self, now: Instant) -> Option<CallId> {
        let queue = [&mut self.first, &mut self.later]
            .into_iter()
            .find(|queue| queue.front().is_some_and(|(at, _)| *at <= now))?;
        queue.pop_front().map(|(_, key)| key)
    }
}

impl<HeldOutput> SetupHandler<'_, HeldOutput> {
    /// Sends the reservations of ringing calls to their arbiters again. Only this shows an arbiter
    /// that the caller has had a provisional response, and that no outcome has been missed.
    ///
    /// `is_local_only` returns whether this member owns a call that has no record. Other calls are
    /// not refreshed, because another member may have taken them over and answered them.
    pub(super) fn refresh_reservations(
        &mut self,
        is_local_only: impl Fn(CallId) -> bool,
        now: Instant,
    ) {
        while let Some(key) = self.setup.refreshes.pop_due(now) {
            let Some(own) = self
                .setup
                .own
                .get(&key)
                .filter(|own| own.is_ringing() && is_local_only(key))
            else {
                continue;
            };

            // `replaces` names the call whose reservation is replaced. Its own key marks a refresh.
            let refresh = Reservation {
                replaces: Some(key),
                ..own.reservation.clone()
            };
            for member in own.arbiters.clone() {
                if member != self.cx.me() && self.cx.is_reachable(member, key) {
                    self.queue_reservation(member, ExpectedReply::ObjectionOnly, refresh.clone());
                }
            }
            self.setup
                .refreshes
                .later
                .push_back((now + REFRESH_INTERVAL, key));
        }
    }

    /// Returns whether this arbiter may have missed the call's *outcome*, the owner's report of its
    /// final response. The call may then have been answered, ended and forgotten unnoticed.
    fn may_have_missed_outcome(&self, entry: &ReservationEntry, now: Instant) -> bool {
        let hides = |gaps: &ContactGaps| gaps.may_hide_outcome(entry.confirmed_at, now);
        let not_found_at = entry
            .fallback
            .as_ref()
            .and_then(|fallback| fallback.not_found_at);
        let unanswered_at =
            not_found_at.map_or(entry.confirmed_at, |at| at.max(entry.confirmed_at));

        // Refreshes have stopped for so long that the outcome may have been lost unnoticed.
        let is_unconfirmed = now.since(unanswered_at) >= CONFIRMED_FOR;
        let was_cut_off = hides(&self.setup.gaps);
        let had_lost_owner = self.setup.owner_gaps.get(&entry.owner).is_some_and(hides);
        is_unconfirmed || was_cut_off || had_lost_owner
    }

    /// Checks the owners of the reservations held here for failure.
    pub(super) fn check_owners(&mut self, now: Instant) {
        let owners: Vec<MemberShard> = self.setup.table.owners().collect();
        self.setup.absent.retain(|shard, _| owners.contains(shard));
        self.setup
            .owner_gaps
            .retain(|shard, _| owners.contains(shard));

        let me = self.cx.me();
        for owner in owners.into_iter().filter(|owner| owner.member != me) {
            self.check_owner(owner, now);
        }
    }

    /// Tracks the absence of one owner, and handles its reservations once that is confirmed.
    fn check_owner(&mut self, owner: MemberShard, now: Instant) {
        let is_gone = self.cx.is_gone_or_forgotten(owner);
        if !is_gone && !self.cx.is_cut_off(owner) {
            // The owner responds. If it was absent, outcomes may have been missed meanwhile.
            if let Some(absence) = self.setup.absent.remove(&owner) {
                let until = self.setup.ticked_at.unwrap_or(now);
                let gaps = self.setup.owner_gaps.entry(owner).or_default();
                gaps.add(absence.since, until);
            }
            return;
        }

        let since = self
            .setup
            .absent
            .entry(owner)
            .or_insert_with(|| Absence::new(now))
            .since;
        // An owner that has rejoined was running throughout, and may have answered calls meanwhile.
        if is_gone && self.has_rejoined(owner.member) {
            self.setup
                .owner_gaps
                .entry(owner)
                .or_default()
                .add(since, now);
        }

        let Some(key) = self.setup.table.any_call_of(owner) else {
            return;
        };
        if !self.confirm_absence(owner, key, now) {
            return;
        }

        // An owner that is only silent counts as failed from `MIN_ABSENCE` on.
        let absent_for = now.since(since);
        if !is_gone {
            self.handle_failed_owner(owner, absent_for - MIN_ABSENCE, now);
        } else if absent_for < FORGET_AFTER {
            self.handle_failed_owner(owner, absent_for, now);
        } else {
            self.forget_reservations_of(owner);
        }
    }

    /// Returns whether a member that is gone was only cut off, and is live as a new incarnation.
    fn has_rejoined(&self, member: MemberId) -> bool {
        let view = self.cx.view();
        view.node(member.node).is_some_and(|current| {
            view.is_live(current.id) && current.id.incarnation.boot == member.incarnation.boot
        })
    }

    fn forget_reservations_of(&mut self, owner: MemberShard) {
        let transactions: Vec<TransactionKey> = self.setup.table.transactions_of(owner).collect();
        for transaction in transactions {
            self.setup.table.remove(transaction);
        }
    }

    /// Returns the reservations of an absent owner that may need a fallback response. A busy owner
    /// leaves very many that have an outcome, so they are scanned only once per `LOOKUP_INTERVAL`.
    fn unsettled_transactions(&mut self, owner: MemberShard, now: Instant) -> Vec<TransactionKey> {
        let Some(absence) = self.setup.absent.get_mut(&owner) else {
            return Vec::new();
        };
        if let Some(scan) = &absence.unsettled
            && now.since(scan.at) < LOOKUP_INTERVAL
        {
            return scan.transactions.clone();
        }

        let table = &self.setup.table;
        let is_unsettled = |transaction: &TransactionKey| {
            table
                .get(*transaction)
                .is_some_and(|entry| entry.outcome.is_none() || entry.fallback_sent().is_some())
        };
        let transactions: Vec<TransactionKey> =
            table.transactions_of(owner).filter(is_unsettled).collect();
        absence.unsettled = Some(UnsettledScan {
            transactions: transactions.clone(),
            at: now,
        });
        transactions
    }

    /// Retransmits the fallback responses for the calls of an owner that has counted as failed for
    /// `failed_for`, and starts lookups for its other unsettled calls.
    fn handle_failed_owner(&mut self, owner: MemberShard, failed_for: Duration, now: Instant) {
        let mut lookups_started = 0;
        for transaction in self.unsettled_transactions(owner, now) {
            let Some(entry) = self.setup.table.get(transaction) else {
                continue;
            };
            let key = entry.key;

            if let Some(sent) = entry.fallback_sent() {
                let next = SEND_SCHEDULE.get(usize::from(sent.count));
                if next.is_some_and(|after| now.since(sent.first_at) >= *after) {
                    self.send_fallback(key);
                }
                continue;
            }

            if lookups_started >= LOOKUPS_PER_TICK || !self.is_lookup_due(entry, failed_for, now) {
                continue;
            }

            lookups_started += 1;
            if let Some(entry) = self.setup.table.by_key_mut(key) {
                entry.fallback.get_or_insert_default().looked_up_at = Some(now);
            }
            self.look_up_record(key, owner.member, now);
        }
    }

    /// Returns whether to look up the record of a call whose owner has counted as failed for
    /// `failed_for`.
    fn is_lookup_due(&self, entry: &ReservationEntry, failed_for: Duration, now: Instant) -> bool {
        if entry.outcome.is_some() {
            return false;
        }

        if let Some(fallback) = &entry.fallback
            && let Some(looked_up_at) = fallback.looked_up_at
            && now.since(looked_up_at) < LOOKUP_INTERVAL
        {
            // A recent lookup is repeated early only if the response has become due since.
            let due = self.fallback_due(entry);
            let has_become_due = looked_up_at < due && due <= now;
            if !has_become_due {
                return false;
            }
        }

        // Each arbiter waits for those before it, so that normally only one responds.
        self.arbiters_ahead(entry.key)
            .is_some_and(|arbiters_ahead| failed_for >= DELAY_PER_ARBITER * arbiters_ahead)
    }

    /// Returns from when the fallback response may be sent. Until then the caller may still be
    /// retransmitting.
    fn fallback_due(&self, entry: &ReservationEntry) -> Instant {
        // A refresh shows that the caller has had a provisional response, and no longer
        // retransmits.
        if entry.is_refreshed || self.cx.breaks(Break::FallbackAtOnce) {
            return entry.since;
        }

        let arbiters_ahead = self.arbiters_ahead(entry.key).unwrap_or(0);
        entry.since + RETRANSMISSION_WAIT + DELAY_PER_ARBITER * arbiters_ahead
    }

    /// Returns how many reachable arbiters precede this member, or `None` if it is an arbiter in
    /// neither the current nor the previous view.
    fn arbiters_ahead(&self, key: CallId) -> Option<u32> {
        let copies = self.cx.policy.copies;
        let arbiters: Arbiters = self
            .cx
            .topology
            .recent_holders(key.position, copies)
            .collect();

        let own_index = arbiters
            .iter()
            .position(|arbiter| *arbiter == self.cx.me())?;
        let preceding = arbiters[..own_index]
            .iter()
            .filter(|arbiter| self.cx.is_reachable(**arbiter, key))
            .count();
        u32::try_from(preceding).ok()
    }

    /// Starts an ordinary lookup for the call's record. A member that has one takes over, because
    /// the owner is silent.
    fn look_up_record(&mut self, key: CallId, owner: MemberId, now: Instant) {
        let routed = RoutedMessage::for_call_setup(takeover_trigger(), now);
        self.cx.work.add(Work::Route {
            key,
            hint: Some(owner),
            routed,
            rate_limit: RateLimit::BySender,
        });
    }

    /// Handles a lookup that found no record of `key`. `may_return` means that a store that has not
    /// been loaded may hold one.
    pub(crate) fn on_record_not_found(
        &mut self,
        key: CallId,
        routed: RoutedMessage,
        may_return: bool,
        now: Instant,
    ) {
        if !routed.not_found_is_final && now.since(routed.since) >= T1_X64 {
            // It could start a call that its sender has abandoned.
            self.cx.stats.dropped += 1;
            return;
        }

        if is_takeover_trigger(&routed.message) {
            return self.on_failed_call_not_found(key, now);
        }

        if self.is_relayed_too_long_ago(&routed, now) {
            self.cx.stats.dropped += 1;
            // The node that received a request on a connection can reject it. A datagram is
            // retransmitted.
            if !routed.is_datagram() {
                let message = routed.message;
                self.cx.effects.push(Effect::Unroutable { message });
            }
            return;
        }

        // In a minority, the lookup has not reached most members, so the call may still exist.
        let cut_off = may_return || self.cx.is_in_minority();
        self.cx.effects.push(Effect::NotFound {
            key,
            message: routed.message,
            cut_off,
        });
    }

    /// Sends the fallback response for a failed owner's call that has no record, if that is due
    /// and safe.
    fn on_failed_call_not_found(&mut self, key: CallId, now: Instant) {
        let me = self.cx.me();
        let other_arbiters: Arbiters = self
            .cx
            .arbiters_at(key.position)
            .into_iter()
            .filter(|arbiter| *arbiter != me && self.cx.is_reachable(*arbiter, key))
            .collect();
        let Some(entry) = self.setup.table.by_key(key) else {
            return;
        };
        let owner = entry.owner;

        // During the lookup the transaction may have completed, or the owner may have responded.
        if entry.outcome.is_some() || entry.fallback_sent().is_some() {
            return;
        }

        if self.may_have_missed_outcome(entry, now) {
            tracing::debug!(
                ?key,
                "no fallback response: the call may have been answered"
            );
            return self.setup.table.set_outcome(key, InviteOutcome::Over, now);
        }

        let is_due = now >= self.fallback_due(entry) && self.confirm_absence(owner, key, now);
        if let Some(entry) = self.setup.table.by_key_mut(key) {
            let fallback = entry.fallback.get_or_insert_default();
            fallback.not_found_at = Some(now);
            fallback.sent = is_due.then_some(Transmissions {
                first_at: now,
                count: 0,
            });
        }
        if !is_due {
            return;
        }

        self.cx.stats.setups_lost += 1;
        self.send_fallback(key);
        for member in other_arbiters {
            // The owner may only have stalled, and will then ask these arbiters.
            let calls = vec![(key, InviteOutcome::Refused)];
            self.cx
                .send(member, key, Frame::Outcomes(OutcomeBatch { calls }));
        }
    }

    /// Emits the fallback response of a call that has no record, if it has become due.
    pub(super) fn send_fallback(&mut self, key: CallId) {
        let Some(entry) = self.setup.table.by_key_mut(key) else {
            return;
        };
        let Some(Fallback {
            sent: Some(sent),
            response,
            ..
        }) = entry.fallback.as_deref_mut()
        else {
            return;
        };

        sent.count = sent.count.saturating_add(1);
        self.cx.effects.push(Effect::FallbackResponse {
            key,
            response: response.clone(),
        });
    }
}
