//! Decides when to write a call's record, which is what replicas store and a successor continues
//! from.
//!
//! A call that is merely ringing may have no record: the `when` setting decides whether it gets one
//! at its INVITE or at its answer (SIP.md S4). It gets one earlier if a successor would need it, as
//! for outgoing legs, tasks or a CDR. From then on, every change is written.

use callring_base::limits::APP_STATE_BYTES_MAX;
use callring_base::time::Instant;
use callring_cluster::policy::ReplicateFrom;
use callring_cluster::wire::Ending;
use callring_sip::effect::EndCause;

use super::CallRunner;
use crate::shard::call_state::ActiveCall;
use crate::shard::stored;

/// The encoded state of a call's application.
pub(crate) struct AppState {
    pub(crate) bytes: Vec<u8>,
    /// Whether the state was too large, so that it has been reset and the call ends.
    pub(crate) has_faulted: bool,
}

/// When a call gets its first record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstRecord {
    /// When the policy or the call's state requires one.
    WhenRequired,
    /// Now, even if the call is only ringing.
    Now,
}

/// The result of trying to write a call's record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordWrite {
    /// Nothing was written: the call is unchanged, needs no record, or must not have one yet.
    Skipped,
    /// The call needs a record, but there is no member to replicate it to. It is marked so that it
    /// is encoded later.
    Deferred,
    /// The record was passed to the cluster layer for replication.
    Written,
    /// The application's state was too large. The record was written with the reset state, and the
    /// call must be driven again to hang up.
    Faulted,
}

impl RecordWrite {
    pub(crate) fn has_faulted(self) -> bool {
        self == Self::Faulted
    }
}

impl CallRunner<'_> {
    /// Writes the record of a call that has changed, if the call needs one.
    pub(crate) fn write_record(&mut self, now: Instant) -> RecordWrite {
        let has_changed = true;
        self.write_record_if_changed(has_changed, now)
    }

    /// Like [`CallRunner::write_record`], but skips an unchanged call. The SIP layer tracks its own
    /// changes, and `has_changed` covers the rest of the call.
    pub(super) fn write_record_if_changed(
        &mut self,
        has_changed: bool,
        now: Instant,
    ) -> RecordWrite {
        self.write_record_if_needed(has_changed, FirstRecord::WhenRequired, now)
    }

    /// Like [`CallRunner::write_record`], but also for a ringing call, once its reservation is
    /// granted.
    pub(crate) fn replicate_early(&mut self, now: Instant) -> RecordWrite {
        if self.call.pending_setup.is_some() {
            return RecordWrite::Skipped;
        }

        let has_changed = true;
        self.write_record_if_needed(has_changed, FirstRecord::Now, now)
    }

    /// Writes the record if the call has changed and needs one.
    fn write_record_if_needed(
        &mut self,
        has_changed: bool,
        first_record: FirstRecord,
        now: Instant,
    ) -> RecordWrite {
        let has_no_record = self.cx.cluster.owned(self.key).is_unreplicated();
        let call = &mut *self.call;
        if call.pending_setup.is_some() && has_no_record {
            // The reservation is undecided. With a record, a successor could respond to an INVITE
            // that another member's call has won (SIP.md S3.1).
            return RecordWrite::Skipped;
        }

        let is_dirty = call.sip.take_changed() || has_changed;

        // An existing record is always kept current. `when` only decides when the first one is
        // written (SIP.md S4).
        let is_early_by_policy = self.cx.policy.when == ReplicateFrom::Early;
        let replicates_early = call.replicates_early.unwrap_or(is_early_by_policy);
        let has_or_wants_record =
            replicates_early || !has_no_record || self.cx.cluster.owned(self.key).awaits_replica();

        // A successor that responds to the caller must know of the ringing outgoing legs. A *plain*
        // call has only its incoming leg.
        let is_needed_by_successor =
            call.sip.is_confirmed() || !call.sip.is_plain() || !call.tasks.is_empty();

        // A successor must be able to deliver the CDR, also that of a rejected call.
        let has_cdr = call.accounting.cdr.is_some() && call.sip.ended().is_some();
        let needs_record = first_record == FirstRecord::Now
            || has_or_wants_record
            || is_needed_by_successor
            || has_cdr;
        if !is_dirty || !(needs_record || call.sip.is_open()) {
            return RecordWrite::Skipped;
        }

        if has_no_record && self.cx.cluster.records().has_no_replica_target() {
            // Encoding is deferred until another member could read it.
            let end = ending(call);
            self.cx.cluster.owned_mut(self.key).mark_unreplicated(end);
            return RecordWrite::Deferred;
        }

        // After a timer or a task, the record is written before the call has run. An answer that
        // they have caused is therefore not in the accounting yet.
        let ages = self.ages(now);
        self.call.accounting.update_answer(&self.call.sip, ages);
        let AppState { bytes, has_faulted } = self.encode_app_state_or_fault();
        let end = ending(self.call);
        let state = stored::encode_call(self.call, bytes, now);
        self.cx
            .cluster
            .owned_mut(self.key)
            .replicate(state, end, now);

        let is_rejected = self.call.sip.first().ended() == Some(EndCause::Refused);
        if self.call.accounting.is_answer_held || is_rejected {
            self.cx.cluster.owned_mut(self.key).note_final_response();
        }

        if has_faulted {
            RecordWrite::Faulted
        } else {
            RecordWrite::Written
        }
    }

    /// Encodes the application's state. If it is too large, ends the call and returns the reset
    /// state. That happens once; afterwards the size is not checked.
    pub(crate) fn encode_app_state_or_fault(&mut self) -> AppState {
        let app_state = self.call.app_state();
        if app_state.len() <= APP_STATE_BYTES_MAX || self.call.faulted {
            return AppState {
                bytes: app_state,
                has_faulted: false,
            };
        }

        tracing::error!(
            key = ?self.key,
            bytes = app_state.len(),
            most = APP_STATE_BYTES_MAX,
            "the application's state exceeds the size limit; ending the call"
        );
        self.on_app_fault("app_state");
        AppState {
            bytes: self.call.app_state(),
            has_faulted: true,
        }
    }

    /// Returns whether the application can decode its own state. If not, ends the call while its
    /// UAs can still be notified.
    pub(crate) fn verify_round_trip(&mut self, app_state: &[u8]) -> bool {
        let app = &self.call.app;
        let Err(error) = app.decode(app.state_version(), app_state) else {
            return true;
        };
        if self.call.faulted {
            return true;
        }

        tracing::error!(
            key = ?self.key,
            %error,
            "the application's State cannot be deserialised; ending the call. State must not use \
             serde_json::Value or serde's tag, untagged, flatten and skip_serializing_if"
        );
        self.on_app_fault("app_state");
        false
    }

    /// Records a change to the application's state or timers that no SIP event caused.
    pub(crate) fn note_app_change(&mut self, now: Instant) {
        if let Some(lingering) = &mut self.call.lingering {
            // This call may outlive its legs. Defer the write, or a successor would find ended legs
            // whose events the application has not received.
            lingering.is_dirty = true;
            return;
        }

        // A change that also ends the call is written once, at the end of the run.
        if self.call.sip.ended().is_none() && !self.call.sip.owes_bye() {
            self.write_record(now);
        }
    }

    /// Records which sinks have yet to confirm the call's CDR. `pending` has one bit for each.
    pub(crate) fn set_cdr_pending(&mut self, pending: u8, now: Instant) {
        let cdr = self.call.accounting.cdr.as_mut();
        let Some(delivery) = cdr.and_then(|cdr| cdr.delivery.as_mut()) else {
            return;
        };

        // No sink has been confirmed since the record was written.
        if delivery.pending & !pending == 0 {
            return;
        }

        delivery.pending &= pending;
        let cluster = &mut self.cx.cluster;
        if cluster.owned(self.key).is_active() && !cluster.owned(self.key).is_unreplicated() {
            let state = stored::encode_call(self.call, self.call.app_state(), now);
            cluster
                .owned_mut(self.key)
                .replicate(state, ending(self.call), now);
        }
    }

    /// Ends a call whose reservation was denied, and replicates that end so that its replicas
    /// discard it.
    pub(crate) fn replicate_denied_end(&mut self, now: Instant) {
        self.call.sip.abandon();
        self.call.end_lingering();
        self.call.tasks.discard(|_| true); // the call that won runs its own
        self.call.close();
        self.call.accounting.cdr = None; // the call that won has the CDR

        let state = stored::encode_call(self.call, self.call.app_state(), now);
        self.cx
            .cluster
            .owned_mut(self.key)
            .replicate(state, ending(self.call), now);
    }
}

/// Returns whether the call has ended, and whether a UA has requested or confirmed that. After a
/// partition, an end by a UA normally prevails over another owner's state, whereas a timeout may
/// merely show that this member was cut off (PROTOCOL.md rule 22).
fn ending(call: &ActiveCall) -> Ending {
    match (call.sip.ended(), call.sip.is_end_confirmed()) {
        (None, _) => Ending::No,
        // A UA ends only its own leg of a lingering call, which may outlive its legs, and never the
        // call itself (rule 29).
        (Some(_), _) if call.lingering.is_some() => Ending::ByTime,
        (Some(_), false) => Ending::ByTime,
        (Some(_), true) => Ending::ByEndpoint,
    }
}
