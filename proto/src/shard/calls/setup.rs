//! Applies the result of a call's INVITE reservation (SIP.md S3.1), and replicates unanswered calls
//! on demand.
//!
//! Several members may have started a call for the same INVITE, and the reservation decides which
//! one continues. That call writes its record and releases the outputs that it has held. The others
//! are dropped, and cancel any legs that they have dialled.

use callring_base::ids::CallId;
use callring_base::time::{Instant, micros};
use callring_cluster::wire;
use callring_sip::effect::EndCause;
use callring_sip::leg::Leg;
use callring_sip::message::Message;
use callring_sip::transaction::key::TransactionKey;

use super::{CallsHandler, Drive};
use crate::io::Step;
use crate::shard::call_state::PendingSetup;
use crate::shard::common::Trigger;

/// What remains of a call whose reservation was denied.
pub(crate) struct DeniedCall {
    /// The requests that it has received.
    pub(crate) setup: PendingSetup,
    /// The transaction key of its INVITE.
    pub(crate) transaction: Option<TransactionKey>,
}

impl CallsHandler<'_> {
    /// Holds a ringing call's outputs until its reservation is decided again. This member may have
    /// stalled, for example, and another may have started a call for the same INVITE meanwhile.
    pub(crate) fn on_reservation_in_doubt(&mut self, key: CallId) {
        if let Some(call) = self.calls.get_mut(key) {
            call.pending_setup.get_or_insert_default();
        }
    }

    /// Replicates a call before it is answered.
    pub(crate) fn replicate_early(&mut self, key: CallId, now: Instant) {
        if self.calls.is_hibernated(key) {
            return self.cx.cluster.owned_mut(key).publish(now);
        }
        if let Some(mut runner) = self.runner(key)
            && runner.replicate_early(now).has_faulted()
        {
            self.drive(key, Trigger::Input, now);
        }
    }

    /// Releases the held outputs of a call whose reservation was granted.
    pub(crate) fn on_reservation_granted(&mut self, key: CallId, now: Instant) {
        let Some(mut runner) = self.runner(key) else {
            return;
        };
        let Some(setup) = runner.call.pending_setup.take() else {
            return;
        };

        if runner.cx.tracer.is_fully_traced(key) {
            let after_us = micros(now.since(runner.call.started));
            runner.cx.trace_step(key, Step::Reserved { after_us });
        }
        if runner.call.sip.ended().is_some() {
            runner.report_end(now);
        }

        let mut must_drive = runner.write_record(now).has_faulted();
        if let Some((flow, bytes)) = setup.trying {
            runner.send_trying(flow, bytes, now);
        }
        for (outgoing, trigger) in setup.held {
            must_drive |= self.submit_to_gate(key, outgoing, trigger, now) == Drive::Again;
        }

        if must_drive || self.finish_run(key, now) == Drive::Again {
            self.drive(key, Trigger::Input, now);
        }
    }

    /// Drops a call whose reservation was denied, without a response to its caller.
    pub(crate) fn drop_denied_call(&mut self, key: CallId, now: Instant) -> Option<DeniedCall> {
        let mut runner = self.runner(key)?;
        let setup = runner.call.pending_setup.take()?;
        let transaction = runner.call.index.invite.clone();

        // A call that was never replicated is simply forgotten, and so is one on whose
        // record no output has depended (`withdraw`). Any other call must cancel its ringing legs
        // and replicate its end.
        if runner.cx.cluster.owned(key).is_unreplicated() {
            runner.cx.cluster.owned_mut(key).forget();
        } else if !runner.cx.cluster.owned_mut(key).withdraw(now) {
            for (flow, bytes) in runner.call.sip.legs().filter_map(|(_, leg)| leg.ringing()) {
                if let Ok(response) = Message::parse(bytes) {
                    runner.cx.sender().on_late_response(key, &flow, &response);
                }
            }

            let has_dialled = runner.call.sip.find(Leg::is_outgoing).is_some();
            runner.replicate_denied_end(now);
            if has_dialled {
                // No dialog is remembered, so a callee's 2xx gets an ACK and a BYE.
                self.calls.ended.add(key, &[], now);
            }
        }

        self.drop_call(key, now);
        Some(DeniedCall {
            setup: *setup,
            transaction,
        })
    }

    /// Drops a call that another member owns now. Its ringing legs are reported to the new owner,
    /// whose CANCEL may have reached the UA before the INVITE did.
    pub(crate) fn yield_call(&mut self, key: CallId, now: Instant) {
        let record = self.cx.cluster.records().get(key);
        match record.map(|(record, _)| record.has_ended()) {
            Some(false) => self.cx.trace_step(key, Step::Yielded),
            Some(true) => {}
            // The call has ended, and its last record has been discarded.
            None => self.keep_unconfirmed_byes(key, EndCause::OwnBye, now),
        }

        let ringing: Vec<_> = self
            .calls
            .get(key)
            .into_iter()
            .flat_map(|call| call.sip.legs())
            .filter_map(|(_, leg)| leg.ringing())
            .collect();
        for (flow, bytes) in ringing {
            let message = wire::RelayPayload::Sip { flow, bytes };
            self.cx.cluster.routing().route(key, None, message, now);
        }

        self.drop_call(key, now);
    }
}
