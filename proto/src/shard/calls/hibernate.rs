//! Hibernates idle calls and resumes them.
//!
//! A hibernated call exists only as the serialised state in its record. It is resumed by the
//! decoder that a takeover uses, so every long call exercises that path.
//!
//! Ended calls leave the table here too.

use callring_base::ids::CallId;
use callring_base::limits::{IDEMPOTENCY_KEYS_MAX, IDEMPOTENCY_WINDOW};
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::InviteOutcome;
use callring_sip::effect::EndCause;
use callring_sip::leg::Leg;

use super::table::HibernatedCall;
use super::{CallsHandler, Drive};
use crate::shard::call_runner::next_wakeup;
use crate::shard::stored;

/// How long a call must be idle before it hibernates. Short calls are thus never compressed.
const IDLE_MIN: Duration = Duration::from_millis(250);

/// A call does not hibernate if its next deadline is closer than this.
const HIBERNATE_MIN: Duration = Duration::from_secs(8);

/// The result of trying to hibernate a call.
enum Hibernation {
    /// The call stays active. If it is idle, it is checked again after `IDLE_MIN`.
    Active,
    /// The call is hibernated or has been removed.
    Inactive,
    /// The application's state could not be stored. The call must be driven again.
    Faulty,
}

impl CallsHandler<'_> {
    /// Hibernates or removes a call that has just run, or else sets its deadline.
    pub(super) fn hibernate_or_schedule(&mut self, key: CallId, now: Instant) -> Drive {
        match self.try_hibernate(key, now) {
            Hibernation::Active => {
                self.calls.schedule(key, |call| {
                    let idle_check = call.index.idle_since.map(|since| since + IDLE_MIN);
                    next_wakeup(call, idle_check, now)
                });
                Drive::Done
            }
            Hibernation::Inactive => Drive::Done,
            Hibernation::Faulty => Drive::Again,
        }
    }

    /// Hibernates or removes a call that has just run, if it has nothing left to do.
    fn try_hibernate(&mut self, key: CallId, now: Instant) -> Hibernation {
        let cluster = &self.cx.cluster;
        let Some(call) = self.calls.get_mut(key) else {
            return Hibernation::Inactive;
        };

        // A call that is over, has no record, no final task and no output at the gate leaves
        // nothing behind.
        let has_no_record = || cluster.owned(key).is_unreplicated();
        if call.sip.is_terminated()
            && has_no_record()
            && !call.has_final_tasks()
            && !cluster.owned(key).is_holding()
        {
            self.cx.cluster.owned_mut(key).forget();
            self.drop_call(key, now);
            return Hibernation::Inactive;
        }

        if !call.is_quiescent()
            || cluster.owned(key).is_holding()
            || !cluster.owned(key).is_active()
        {
            call.index.idle_since = None;
            return Hibernation::Active;
        }

        if call.sip.can_be_dropped() {
            self.retire(key, now);
            return Hibernation::Inactive;
        }

        let next = call.next_deadline();
        let is_due_soon = next.is_some_and(|at| at < now + HIBERNATE_MIN);
        let is_probing = call.liveness_probes.is_open(&call.sip, now);
        if is_due_soon || is_probing || call.send_budget.is_some() {
            call.index.idle_since = None;
            return Hibernation::Active;
        }

        let since = *call.index.idle_since.get_or_insert(now);
        if now.since(since) < IDLE_MIN {
            return Hibernation::Active;
        }
        self.hibernate(key, now)
    }

    /// Replaces an ended call by its key. Later messages for it are handled statelessly.
    fn retire(&mut self, key: CallId, now: Instant) {
        let call = self.calls.get(key);
        let dialogs = Vec::from_iter(call.iter().flat_map(|call| call.sip.dialog_hashes()));
        if call.is_some_and(|call| call.index.invite.is_some()) {
            // The INVITE may still be retransmitted. The members that remember its transaction (the
            // arbiters of SIP.md S3.1) must therefore learn that it has terminated.
            self.cx
                .cluster
                .setup_mut()
                .report_invite_outcome(key, InviteOutcome::Over, now);
        }

        if self.cx.cluster.owned(key).is_unreplicated() {
            self.cx.cluster.owned_mut(key).forget();
        }

        self.keep_unconfirmed_byes(key, EndCause::OwnBye, now);
        self.drop_call(key, now);
        self.calls.ended.add(key, &dialogs, now);
    }

    /// Stores an idle call's encoded state in its record, and drops the decoded call.
    fn hibernate(&mut self, key: CallId, now: Instant) -> Hibernation {
        let Some(mut runner) = self.runner(key) else {
            return Hibernation::Inactive;
        };

        // A state that cannot be decoded would lose the call when it is resumed.
        let app_state = runner.encode_app_state_or_fault();
        if app_state.has_faulted || !runner.verify_round_trip(&app_state.bytes) {
            return Hibernation::Faulty;
        }

        let call = &*runner.call;
        let cx = &mut *runner.cx;
        let is_local_leg = |(_, leg): (_, &Leg)| cx.transport.is_local_dialog(leg.dialog());
        let is_local = call.sip.legs().all(is_local_leg);
        let state = stored::encode_call(call, app_state.bytes, now);
        cx.cluster.owned_mut(key).store_state(state, now);
        self.calls.hibernate(key, is_local);
        Hibernation::Inactive
    }

    /// Resumes a call if it is hibernated. Returns whether the call is active.
    pub(crate) fn resume(&mut self, key: CallId, now: Instant) -> bool {
        if !self.calls.is_hibernated(key) {
            return self.calls.get(key).is_some();
        }

        let Some((state, age)) = self.cx.cluster.owned(key).state(now) else {
            return false; // ownership was lost; the effect that reports it is queued
        };
        let Some(hibernated) = self.calls.take_hibernated(key) else {
            return false;
        };

        let call = match stored::decode_call(&state, age, &self.cx.apps, now) {
            Ok(call) => Some(call),
            // A reload may have removed the call's application.
            Err(error) => {
                let record = self.cx.cluster.records().get(key);
                let record = record.map(|(record, _)| record.clone());
                record.and_then(|record| self.on_unreadable(&record, error, now))
            }
        };

        let Some(call) = call else {
            self.drop_queue_facts(key, now);
            self.drop_hibernated(key, hibernated, now);
            return false;
        };
        self.calls.reactivate(key, hibernated, Box::new(call));
        true
    }

    /// Removes a hibernated call that has left this shard from the counters and indexes.
    pub(super) fn drop_hibernated(
        &mut self,
        key: CallId,
        hibernated: HibernatedCall,
        now: Instant,
    ) {
        if hibernated.is_counted {
            for (_, peer) in hibernated.peers.iter().flat_map(|peers| peers.iter()) {
                self.cx.peers.end(peer, now);
                self.cx.queues.on_call_moved(peer, now);
            }
        } else if hibernated.invite.is_some() {
            self.cx
                .cluster
                .setup_mut()
                .report_invite_outcome(key, InviteOutcome::Over, now);
        }

        self.calls
            .server_monitor
            .forget(&mut self.cx.peers, key, now);
        self.calls.drop_hibernated(key, hibernated);
    }

    /// Retains the tombstone of an originated call that ended at `ended`, so that a repetition of
    /// its originate request starts no second call (PROTOCOL.md rule 30). If there are too many,
    /// the oldest expires at once.
    pub(super) fn retain_tombstone(&mut self, key: CallId, ended: Instant, now: Instant) {
        let tombstones = &mut self.calls.tombstones;
        let cluster = &mut self.cx.cluster;
        let expired = |(_, until): &mut (CallId, Instant)| *until <= now;
        while tombstones.pop_front_if(expired).is_some() {}

        if tombstones.len() >= IDEMPOTENCY_KEYS_MAX
            && let Some((oldest, _)) = tombstones.pop_front()
        {
            cluster.owned_mut(oldest).keep_tombstone(now, now);
        }

        tombstones.push_back((key, ended + IDEMPOTENCY_WINDOW));
        cluster
            .owned_mut(key)
            .keep_tombstone(ended + IDEMPOTENCY_WINDOW, now);
    }
}
