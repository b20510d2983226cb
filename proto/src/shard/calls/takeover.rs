//! Takes over a call from another member, and re-addresses legs whose local address has gone.
//!
//! The new owner decodes the record, sends again what the previous owner may not have sent, and
//! resumes the application. If the UAs were given an address that has failed with that owner, each
//! leg also needs a target refresh (SIP.md S1.2). A leg also needs one without a takeover, if its
//! UA uses the address of a former owner that drains, or of a failed edge node (one that only
//! receives SIP for the other members).

use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::Record;
use callring_sip::call::PendingLeg;
use callring_sip::dialog::DialogState;
use callring_sip::effect::{EndCause, LegId};
use callring_sip::leg::Leg;
use callring_sip::message::Message;
use callring_sip::method::Method;

use super::CallsHandler;
use super::target_refresh::{BATCH, RefreshReason};
use crate::io::Step;
use crate::shard::call_state::{ActiveCall, dialog_hash};
use crate::shard::common::Trigger;
use crate::shard::stored;

/// The circumstances in which this member has become the owner of a call.
#[derive(Clone, Copy)]
pub(crate) struct Takeover {
    /// See [`crate::shard::call_state::ActiveCall::cseq_floor`].
    pub(crate) cseq_floor: u32,
    /// When the first message for the call arrived, if one has caused the takeover.
    pub(crate) requested_at: Option<Instant>,
    /// The member that the call was taken from. [`MemberId::DARK`] means that the call was restored
    /// from persistent storage.
    pub(crate) previous_owner: Option<MemberId>,
}

impl Takeover {
    fn is_from_store(&self) -> bool {
        self.previous_owner == Some(MemberId::DARK)
    }
}

impl CallsHandler<'_> {
    /// Restores a call from its record and completes what the previous owner left pending (SIP.md
    /// S4).
    pub(crate) fn take_over(&mut self, record: &Record, takeover: Takeover, now: Instant) {
        let age = Duration::from_millis(u64::from(record.age_ms));
        let call = match stored::decode_call(&record.state, age, &self.cx.apps, now) {
            Ok(call) => Some(call),
            Err(error) => self.on_unreadable(record, error, now),
        };
        if let Some(call) = call {
            self.continue_call(record, call, takeover, now);
        }
    }

    /// Runs a call that has been restored from `record`.
    pub(super) fn continue_call(
        &mut self,
        record: &Record,
        mut call: ActiveCall,
        takeover: Takeover,
        now: Instant,
    ) {
        let key = record.key;
        let age = Duration::from_millis(u64::from(record.age_ms));
        tracing::debug!(?key, epoch = record.ballot.epoch, "adopted");
        self.trace_takeover(record, takeover);

        call.cseq_floor = takeover.cseq_floor;
        call.takeover_started = takeover.requested_at;
        call.index.invite = call.sip.invite_key().cloned();
        let has_ended = call.sip.ended().is_some();
        if has_ended && call.is_from_idempotent_request() {
            self.retain_tombstone(key, now - age, now);
        }

        // A failed member cannot withdraw the call from the count that it has last reported.
        if !has_ended
            && !call.peers.is_empty()
            && let Some(previous) = takeover.previous_owner
            && self.cx.cluster.connectivity().is_absent(previous.node)
        {
            for (_, peer) in &call.peers {
                self.cx.peers.on_takeover(peer, previous.node, now);
            }
        }

        let pending = PendingLeg::take(&mut call.sip);
        self.insert(key, Box::new(call), now);
        self.keep_unconfirmed_byes(key, EndCause::Lost, now);
        if let Some(mut runner) = self.runner(key) {
            runner.dialer().adopt_dials(now);
        }

        for leg in &pending {
            self.recover_leg(key, leg, takeover, now);
        }

        if let Some(mut runner) = self.runner(key) {
            runner.continue_after_takeover(&pending, has_ended, now);
            runner.flow_repair().detect_lost_flows(now);
        }
        // The record does not name an agent that has logged in since the call's last change.
        if self.cx.queues.core.reporter.watches_agents() {
            self.search_for_agents(key, now);
        }
        self.drive(key, Trigger::Input, now);
    }

    /// Moves one leg of a call that was just taken over to this member, and retransmits the ACK and
    /// BYE that its UA may not have received from the previous owner.
    fn recover_leg(&mut self, key: CallId, pending: &PendingLeg, takeover: Takeover, now: Instant) {
        if let Some(leg) = self.leg_mut(key, pending.id) {
            leg.retransmit_ack();
        }

        let reason = if pending.has_pending_invite {
            RefreshReason::OfferPending
        } else if takeover.is_from_store() {
            RefreshReason::Returned
        } else {
            RefreshReason::AddressLost
        };
        self.migrate_leg(key, pending.id, reason, now);

        if let Some(mut runner) = self.runner(key) {
            runner.flow_repair().retransmit_bye(pending.id);
        }
    }

    /// Returns a leg of an active call.
    fn leg_mut(&mut self, key: CallId, id: LegId) -> Option<&mut Leg> {
        self.calls.get_mut(key)?.sip.leg_mut(id)
    }

    fn trace_takeover(&mut self, record: &Record, takeover: Takeover) {
        if record.has_ended() {
            return;
        }

        let is_from_store = takeover.is_from_store();
        let previous_node = match takeover.previous_owner {
            Some(owner) if !is_from_store => Some(self.cx.node.view.name(owner.node).to_string()),
            _ => None,
        };
        let step = Step::TookOver {
            epoch: record.ballot.epoch,
            version: record.version,
            silent: previous_node,
            stored: is_from_store,
            asked: takeover.requested_at.is_some(),
        };
        self.cx.trace_step(record.key, step);
    }

    /// Continues the scan for lost addresses, and schedules and sends the refreshes that are due.
    pub(crate) fn on_refresh_timeout(&mut self, now: Instant) {
        self.scan_for_lost_addresses(now);
        self.queue_second_refreshes(now);
        self.send_due_refreshes(now);
    }

    /// Checks the addresses of the next batch of calls.
    fn scan_for_lost_addresses(&mut self, now: Instant) {
        let due = self.refreshes.take_due(self.calls, now);

        // An address may seem lost only because this member is cut off. The scan therefore waits
        // until this member may act on its own initiative, which needs the majority.
        if let Some(first) = due.first()
            && !self.cx.cluster.connectivity_mut().may_act(*first, now)
        {
            self.refreshes.postpone(due, now);
            return;
        }

        for key in due {
            self.check_addresses(key, now);
        }
    }

    /// Queues a batch of the second refreshes that are due. A leg whose address has failed is
    /// refreshed twice, because only the later request reveals that its UA has hung up meanwhile.
    fn queue_second_refreshes(&mut self, now: Instant) {
        for _ in 0..BATCH {
            let Some((key, id)) = self.refreshes.second_refreshes.pop_due(now) else {
                break;
            };
            self.resume(key, now);
            let call = self.calls.get_mut(key);
            if let Some(leg) = call.and_then(|call| call.sip.leg_mut(id)) {
                self.refreshes.schedule_second((key, id), leg, now);
            }
            self.drive(key, Trigger::Timer, now);
        }
    }

    /// Lets a batch of legs send their refresh. The refresh window limits the number of unfinished
    /// refreshes, and has granted each of these legs a slot. A leg that has gone or no longer needs
    /// one releases its slot.
    fn send_due_refreshes(&mut self, now: Instant) {
        for _ in 0..BATCH {
            let Some((key, id)) = self.refreshes.window.pop_due(now) else {
                break;
            };
            self.resume(key, now);
            match self.leg_mut(key, id) {
                Some(leg) if leg.has_refresh() => leg.plan_refresh(now),
                _ => self.refreshes.window.release((key, id), now),
            }
            self.drive(key, Trigger::Timer, now);
        }
    }

    /// Checks whether the call's UAs use an address that has gone or is draining, and re-addresses
    /// their legs.
    fn check_addresses(&mut self, key: CallId, now: Instant) {
        self.resume(key, now);
        let is_queued = |(id, leg)| self.refreshes.is_queued(key, id, leg);
        let call = self.calls.get(key);
        let all_legs_queued = call.is_some_and(|call| call.sip.legs().all(is_queued));

        let Some(mut runner) = self.runner(key) else {
            return;
        };
        if runner.call.sip.ended().is_some() {
            return;
        }

        runner.flow_repair().detect_lost_flows(now);
        let has_lost_flow = runner.call.sip.legs().any(|(_, leg)| leg.is_disconnected());
        // A leg whose refresh is already queued needs no other.
        let has_outbound_connection = |leg: &Leg| leg.dialog().flow.source().is_some();
        let may_have_moved = runner.call.sip.find(has_outbound_connection).is_some();
        if all_legs_queued && !has_lost_flow && !may_have_moved {
            return;
        }

        let legs = runner.flow_repair().legs_with_lost_address();
        if legs.is_empty() {
            if has_lost_flow {
                self.drive(key, Trigger::Timer, now);
            }
            return;
        }

        runner.dialer().cancel_unreachable_dials();
        for id in legs {
            self.migrate_leg(key, id, RefreshReason::AddressLost, now);
        }
        self.drive(key, Trigger::Timer, now);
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

        // The UA may have sent its BYE on the lost connection.
        let has_reconnected = runner.flow_repair().follow_virtual_ip(id);
        let reason = match reason {
            RefreshReason::AddressLost if has_reconnected => RefreshReason::Returned,
            reason => reason,
        };

        runner.flow_repair().readdress(id);
        let call = self.calls.get_mut(key);
        if let Some(leg) = call.and_then(|call| call.sip.leg_mut(id)) {
            self.refreshes.schedule(self.cx, key, id, leg, reason, now);
        }
    }

    /// Sends a new offer on each leg, because its UA has also received messages from another member
    /// (PROTOCOL.md rule 22, SIP.md S3.3). A UA that has ended its dialog rejects it.
    pub(crate) fn renegotiate(&mut self, key: CallId, now: Instant) {
        let legs = self.calls.get(key).map(|call| call.sip.leg_ids());
        for id in legs.into_iter().flatten() {
            self.migrate_leg(key, id, RefreshReason::Returned, now);
            if let Some(leg) = self.leg_mut(key, id) {
                leg.refresh_with_offer();
            }
        }
        self.drive(key, Trigger::Input, now);
    }

    /// Gives up a leg whose UA has accepted the BYE of another owner. Returns whether `response`
    /// shows that.
    pub(crate) fn on_foreign_response(&mut self, key: CallId, response: &Message) -> bool {
        let is_accepted_bye = *response.method() == Method::Bye && response.status() == Some(200);
        if !is_accepted_bye {
            return false;
        }
        let Some(call) = self.calls.get_mut(key) else {
            return false;
        };

        let tag = response.to_tag().unwrap_or_default();
        let leg = call.sip.legs_mut().find(|leg| {
            let dialog = leg.dialog();
            dialog.call_id == response.call_id() && dialog.remote_tag.eq_ignore_ascii_case(tag)
        });
        match leg {
            Some(leg) if leg.dialog().stage == DialogState::Confirmed => leg.declare_lost(),
            _ => false,
        }
    }

    /// Ends the dialogs that their UAs ended under another owner, without sending a BYE
    /// (PROTOCOL.md rule 29). `ended` has the hashes of those dialogs.
    pub(crate) fn on_ended_elsewhere(&mut self, key: CallId, ended: &[u64], now: Instant) {
        if let Some(call) = self.calls.get_mut(key) {
            for leg in call
                .sip
                .legs_mut()
                .filter(|leg| ended.contains(&dialog_hash(leg.dialog())))
            {
                leg.ended_elsewhere();
            }
            self.drive(key, Trigger::Input, now);
        }
    }
}
