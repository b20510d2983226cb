//! Takes over a call from another member, and re-addresses legs whose local address has gone.

use super::CallsHandler;
use super::target_refresh::{BATCH, RefreshReason};
use crate::io::Step;
use crate::shard::call_runner::PendingLeg;
use crate::shard::call_state::{ActiveCall, dialog_hash};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::Record;
use callring_sip::dialog::DialogState;
use callring_sip::effect::{EndCause, LegId};
use callring_sip::message::Message;
use callring_sip::method::Method;

impl CallsHandler<'_> {
    /// Restores a call from its record and completes what the previous owner left pending (SIP.md
    /// S4).
    pub(crate) fn take_over(
        &mut self,
        key: CallId,
        record: &Record,
        (cseq_floor, requested_at, taken_from): (u32, Option<Instant>, Option<MemberId>),
        now: Instant,
    ) {
        let age = Duration::from_millis(u64::from(record.age_ms));
        let mut call = match ActiveCall::decode(&record.state, age, &self.cx.apps, now) {
            Ok(call) => call,
            Err(error) => {
                // The record is kept, so that a member that can decode it may still take over.
                tracing::error!(
                    ?key,
                    %error,
                    "cannot take over a call: this node cannot decode its state"
                );
                return;
            }
        };
        tracing::debug!(?key, epoch = record.ballot.epoch, "adopted");
        self.trace_takeover(record, taken_from, requested_at.is_some());
        call.cseq_floor = cseq_floor;
        call.takeover_started = requested_at;
        call.index.invite = call.sip.invite_key().cloned();
        let ended = call.sip.ended().is_some();
        if ended && call.is_originated_once() {
            self.retain_tombstone(key, now - age, now);
        }
        let pending = PendingLeg::take(&mut call.sip);
        self.insert(key, Box::new(call), now);
        self.keep_unconfirmed_byes(key, EndCause::Lost, now);
        if let Some(mut runner) = self.runner(key) {
            runner.dialer().adopt_dials(now);
        }
        for leg in &pending {
            let call = self.calls.get_mut(key);
            if let Some(leg) = call.and_then(|call| call.sip.leg_mut(leg.id)) {
                leg.retransmit_ack(); // the UA may not have received it
            }
            let reason = if leg.unsettled {
                RefreshReason::Unsettled
            } else if taken_from == Some(MemberId::DARK) {
                RefreshReason::Returned
            } else {
                RefreshReason::Moved
            };
            self.migrate_leg(key, leg.id, reason, now);
            if let Some(mut runner) = self.runner(key) {
                runner.repair().retransmit_bye(leg.id);
            }
        }
        if let Some(mut runner) = self.runner(key) {
            runner.resume(&pending, ended, now);
            runner.repair().detect_lost_flows(now);
        }
        self.drive(key, false, now);
    }

    fn trace_takeover(&mut self, record: &Record, from: Option<MemberId>, requested: bool) {
        if record.has_ended() {
            return;
        }
        let stored = from == Some(MemberId::DARK);
        let name = |owner: MemberId| self.cx.node.view.name(owner.node).to_string();
        let step = Step::TookOver {
            epoch: record.ballot.epoch,
            version: record.version,
            silent: from.filter(|_| !stored).map(name),
            stored,
            asked: requested,
        };
        self.cx.trace_step(record.key, step);
    }

    /// Continues the scan for lost addresses, and schedules and sends the refreshes that are due.
    pub(crate) fn on_refresh_timeout(&mut self, now: Instant) {
        let mut due = self.refreshes.take_due(self.calls, now);
        // Like a timeout, a lost address may only show that this member is cut off.
        if due
            .first()
            .is_some_and(|key| !self.cx.cluster.may_act(*key, now))
        {
            self.refreshes.postpone(std::mem::take(&mut due), now);
        }
        for key in due {
            self.check_addresses(key, now);
        }
        for _ in 0..BATCH {
            let Some((key, id)) = self.refreshes.second.pop_due(now) else {
                break;
            };
            self.resume(key, now);
            let call = self.calls.get_mut(key);
            if let Some(leg) = call.and_then(|call| call.sip.leg_mut(id)) {
                self.refreshes.schedule_second((key, id), leg, now);
            }
            self.drive(key, true, now);
        }
        for _ in 0..BATCH {
            let Some((key, id)) = self.refreshes.window.pop_due(now) else {
                break;
            };
            self.resume(key, now);
            let call = self.calls.get_mut(key);
            match call.and_then(|call| call.sip.leg_mut(id)) {
                Some(leg) if leg.has_refresh() => leg.plan_refresh(now),
                _ => self.refreshes.window.release((key, id), now),
            }
            self.drive(key, true, now);
        }
    }

    /// Checks whether the call's UAs use an address that has gone or is draining, and re-addresses
    /// their legs.
    fn check_addresses(&mut self, key: CallId, now: Instant) {
        self.resume(key, now);
        let is_queued = |(id, leg)| self.refreshes.is_queued((key, id), leg);
        let call = self.calls.get(key);
        let are_queued = call.is_some_and(|call| call.sip.legs().all(is_queued));
        let Some(mut runner) = self.runner(key) else {
            return;
        };
        if runner.call.sip.ended().is_some() {
            return;
        }
        runner.repair().detect_lost_flows(now);
        let flow_lost = runner.call.sip.legs().any(|(_, leg)| leg.is_disconnected());
        if are_queued && !flow_lost {
            return;
        }
        let legs = runner.repair().legs_with_lost_address();
        if legs.is_empty() {
            if flow_lost {
                self.drive(key, true, now);
            }
            return;
        }
        runner.dialer().cancel_unreachable_dials();
        for id in legs {
            self.migrate_leg(key, id, RefreshReason::Moved, now);
        }
        self.drive(key, true, now);
    }

    /// Moves a leg to this member's address, and schedules a target refresh if one is needed.
    pub(super) fn migrate_leg(
        &mut self,
        key: CallId,
        id: LegId,
        reason: RefreshReason,
        now: Instant,
    ) {
        let Some(mut runner) = self.runner(key) else {
            return;
        };
        runner.repair().readdress(id);
        let call = self.calls.get_mut(key);
        if let Some(leg) = call.and_then(|call| call.sip.leg_mut(id)) {
            self.refreshes
                .schedule(self.cx, (key, id), leg, reason, now);
        }
    }

    /// Sends a new offer on each leg, because its UA has also heard from another member
    /// (PROTOCOL.md rule 22, SIP.md S3.3). A UA that has ended its dialog rejects it.
    pub(crate) fn renegotiate(&mut self, key: CallId, now: Instant) {
        let legs = self.calls.get(key).map(|call| call.sip.names());
        for id in legs.into_iter().flatten() {
            self.migrate_leg(key, id, RefreshReason::Returned, now);
            let call = self.calls.get_mut(key);
            if let Some(leg) = call.and_then(|call| call.sip.leg_mut(id)) {
                leg.refresh_with_offer();
            }
        }
        self.drive(key, false, now);
    }

    /// Gives up a leg whose UA has accepted the BYE of another owner. Returns whether `response`
    /// shows that.
    pub(crate) fn on_foreign_response(&mut self, key: CallId, response: &Message) -> bool {
        let is_accepted_bye = *response.method() == Method::Bye && response.status() == Some(200);
        let call = self.calls.get_mut(key).filter(|_| is_accepted_bye);
        let mut legs = call.into_iter().flat_map(|call| call.sip.legs_mut());
        let leg = legs.find(|leg| {
            let (dialog, tag) = (leg.dialog(), response.to_tag().unwrap_or_default());
            dialog.call_id == response.call_id() && dialog.remote_tag.eq_ignore_ascii_case(tag)
        });
        leg.is_some_and(|leg| leg.dialog().stage == DialogState::Confirmed && leg.declare_lost())
    }

    /// Ends the dialogs that their UAs ended under another owner (PROTOCOL.md rule 29).
    pub(crate) fn on_ended_elsewhere(&mut self, key: CallId, ended: &[u64], now: Instant) {
        if let Some(call) = self.calls.get_mut(key) {
            let legs = call.sip.legs_mut();
            for leg in legs.filter(|leg| ended.contains(&dialog_hash(leg.dialog()))) {
                leg.ended_elsewhere();
            }
            self.drive(key, false, now);
        }
    }
}
