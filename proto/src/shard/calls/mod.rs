//! The calls that this shard runs. After an input, a call runs to completion and passes its outputs
//! to the gate. The indexes and counters are then updated to match the call.
//!
//! To *drive* a call is to take all these steps. A call is in one of three forms: *active*
//! (decoded), *hibernated* (idle, and present only as the encoded state in its record), or *ended*
//! (only its key is kept).

mod counts;
mod ended;
pub(super) mod final_tasks;
mod hibernate;
mod inactivity;
mod inputs;
mod queue_facts;
mod refresh_window;
mod second_refresh;
mod server_loss;
mod server_monitor;
mod setup;
mod table;
mod takeover;
mod target_refresh;
pub(super) mod task_right;
mod unreadable;

use bytes::Bytes;
use callring_app::Event;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire::InviteOutcome;
use callring_sip::effect::{LegId, Outgoing};
use callring_sip::leg::Leg;

pub(crate) use self::counts::NodeCounts;
pub(crate) use self::inputs::SignalAck;
pub(crate) use self::setup::DeniedCall;
pub(crate) use self::table::CallTable;
pub(crate) use self::takeover::Takeover;
pub(crate) use self::target_refresh::TargetRefreshes;
use super::auth::PinProbes;
use super::call_runner::{CallRunner, RunResult};
use super::call_state::ActiveCall;
use super::common::{GatedOutput, Trigger};
use super::context::ShardContext;

/// Whether a call has more to do after a step.
#[must_use]
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drive {
    /// The step has left the call nothing to do.
    Done,
    /// The application has faulted during the step, so the call must run again to hang up.
    Again,
}

/// Borrows the shard state that is needed to run calls.
pub(crate) struct CallsHandler<'a> {
    pub(crate) cx: &'a mut ShardContext,
    pub(crate) calls: &'a mut CallTable,
    pub(crate) pin_probes: &'a mut PinProbes,
    pub(crate) refreshes: &'a mut TargetRefreshes,
}

impl CallsHandler<'_> {
    /// Returns a runner for an active call.
    fn runner(&mut self, key: CallId) -> Option<CallRunner<'_>> {
        Some(CallRunner {
            key,
            call: self.calls.get_mut(key)?,
            cx: self.cx,
        })
    }

    /// Adds a call to this shard.
    fn insert(&mut self, key: CallId, call: Box<ActiveCall>, now: Instant) {
        let mut owned = self.cx.cluster.owned_mut(key);
        owned.set_app(call.app.name(), call.app.state_version());

        if call.sip.ended().is_none() {
            for (_, peer) in &call.peers {
                self.cx.peers.begin(peer, now);
            }
        }
        self.calls.insert(key, call);
    }

    /// Removes a call that this shard has stopped running, and subtracts it from its peers' call
    /// counts.
    fn drop_call(&mut self, key: CallId, now: Instant) {
        self.drop_queue_facts(key, now);
        if let Some(hibernated) = self.calls.take_hibernated(key) {
            return self.drop_hibernated(key, hibernated, now);
        }

        let Some(call) = self.calls.remove(key) else {
            return;
        };

        self.refreshes.forget(key);
        self.calls
            .server_monitor
            .forget(&mut self.cx.peers, key, now);
        if call.index.is_counted {
            for (_, peer) in &call.peers {
                self.cx.peers.end(peer, now);
                self.cx.queues.on_call_moved(peer, now);
            }
        }
    }

    /// Adds a new call and runs it. `originate_payload` comes from the idempotent originate request
    /// that has created the call, if any. The application receives the payload as its first event.
    pub(crate) fn start(
        &mut self,
        key: CallId,
        call: Box<ActiveCall>,
        originate_payload: Option<Bytes>,
        now: Instant,
    ) {
        self.insert(key, call, now);
        if let Some(originate_payload) = originate_payload
            && let Some(mut runner) = self.runner(key)
        {
            runner.deliver_call_event(Event::Originate(originate_payload), now);
        }
        self.drive(key, Trigger::Input, now);
    }

    /// Runs a call until it has nothing left to do, and submits its outputs to the gate.
    ///
    /// The loop terminates: it repeats only after an application fault, which resets the state and
    /// disables the application.
    pub(crate) fn drive(&mut self, key: CallId, mut trigger: Trigger, now: Instant) {
        loop {
            let Some(mut runner) = self.runner(key) else {
                return;
            };

            let RunResult {
                outputs,
                has_faulted,
            } = runner.run(trigger, now);
            let mut must_repeat = has_faulted;
            if let Some(setup) = &mut runner.call.pending_setup {
                // Another member's call may yet win the reservation. The caller must see the To tag
                // of only one call, so the outputs are held until that is decided (SIP.md S3.1).
                setup.hold(outputs, trigger);
            } else {
                for output in outputs {
                    must_repeat |= self.submit_to_gate(key, output, trigger, now) == Drive::Again;
                }
            }

            // After a fault during the run, the hang-up keeps the run's trigger. If that is a
            // timer, the BYEs thus wait while this member is cut off. A fault that is found later,
            // when the call tries to hibernate, counts as an input.
            if !has_faulted {
                trigger = Trigger::Input;
            }
            if !must_repeat && self.finish_run(key, now) == Drive::Done {
                return;
            }
        }
    }

    /// Passes an output to the gate, or sends it at once if the commit policy lets it bypass the
    /// gate.
    fn submit_to_gate(
        &mut self,
        key: CallId,
        output: GatedOutput,
        trigger: Trigger,
        now: Instant,
    ) -> Drive {
        match output.pass_or_hold(&mut self.cx.cluster, key, trigger, now) {
            Some((leg, outgoing)) => self.send_output(key, leg, outgoing, now),
            None => Drive::Done,
        }
    }

    /// Sends a message that the gate has released or let pass. The caller must drive the call if
    /// the result is `Drive::Again`.
    fn send_output(&mut self, key: CallId, leg: LegId, outgoing: Outgoing, now: Instant) -> Drive {
        if let Some(mut runner) = self.runner(key) {
            runner.emit(leg, outgoing, now);
            return self.finish_run(key, now);
        }

        // The call has hibernated or been removed since it produced this message. Only a stateless
        // message can still be sent, because any other must update its leg.
        if let Some((flow, bytes)) = outgoing.into_bare() {
            self.cx.sender().send_sip(Some(key), flow, bytes);
        }
        Drive::Done
    }

    /// Like `send_output`, but also drives the call if that is needed.
    pub(crate) fn send_output_and_drive(
        &mut self,
        key: CallId,
        leg: LegId,
        outgoing: Outgoing,
        now: Instant,
    ) {
        if self.send_output(key, leg, outgoing, now) == Drive::Again {
            self.drive(key, Trigger::Input, now);
        }
    }

    /// Updates the indexes and counters of a call that has just run, and reports its end and its
    /// INVITE's outcome. The call is then hibernated, removed or given its next deadline.
    fn finish_run(&mut self, key: CallId, now: Instant) -> Drive {
        let Some(call) = self.calls.get_mut(key) else {
            self.refreshes.forget(key);
            return Drive::Done;
        };

        let cx = &mut *self.cx;
        let mut runner = CallRunner { key, call, cx };
        runner.uncount_ended_legs(now);

        let busy =
            runner.call.tasks.is_busy() || runner.call.sip.find(Leg::has_open_request).is_some();
        let was_busy = std::mem::replace(&mut runner.call.index.is_busy, busy);
        if busy != was_busy {
            runner.cx.cluster.owned_mut(key).set_busy(busy);
        }
        self.refreshes.update(runner.cx, key, runner.call, now);

        let outcome = take_new_invite_outcome(runner.call);
        let may_have_final_tasks = runner.call.tasks.is_closed() && !runner.call.tasks.is_empty();

        let has_just_ended = self.calls.recount(&mut self.cx.peers, key, now);
        if has_just_ended
            && let Some(mut runner) = self.runner(key)
            && runner.call.pending_setup.is_none()
        {
            runner.report_end(now); // a call with a pending reservation has not started yet
            if runner.call.is_from_idempotent_request() {
                // The ended call's record is kept, so that a repeated request starts no second
                // call.
                self.retain_tombstone(key, now, now);
            }
        }

        if may_have_final_tasks || self.calls.with_final_tasks.contains(&key) {
            self.track_final_tasks(key, now);
        }

        if let Some(outcome) = outcome {
            self.report_outcome(key, outcome, now);
        }
        self.update_queue_facts(key, now);
        self.hibernate_or_schedule(key, now)
    }

    /// Reports the INVITE transaction's progress to the arbiters, and removes the transaction from
    /// the index once it has terminated.
    fn report_outcome(&mut self, key: CallId, outcome: InviteOutcome, now: Instant) {
        self.cx
            .cluster
            .setup_mut()
            .report_invite_outcome(key, outcome, now);
        if outcome == InviteOutcome::Over {
            self.calls.close_invite(key);
        }
    }
}

/// Returns the INVITE transaction's outcome if it differs from the one last reported, and marks it
/// as reported.
fn take_new_invite_outcome(call: &mut ActiveCall) -> Option<InviteOutcome> {
    let outcome = invite_outcome(call)?;
    let previous = call.index.reported_outcome.replace(outcome);
    if previous == Some(outcome) {
        None
    } else {
        Some(outcome)
    }
}

/// Returns the outcome of the INVITE that created the call. Returns `None` until the gate has
/// released its final response, and again once the transaction has left the index.
fn invite_outcome(call: &ActiveCall) -> Option<InviteOutcome> {
    let invite = call.index.invite.as_ref()?;
    let Some(is_accepted) = call.sip.outcome_of(invite) else {
        return Some(InviteOutcome::Over); // the transaction has terminated
    };

    let has_final_response = call.sip.is_invite_answered(invite);
    if !has_final_response {
        None
    } else if is_accepted {
        Some(InviteOutcome::Answered)
    } else {
        Some(InviteOutcome::Refused)
    }
}
