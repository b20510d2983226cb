//! The calls that this shard runs. Each runs to completion and passes its outputs to the gate
//! (output commit). The indexes and counters are then updated to match it.
//!
//! To *drive* a call is to do all of that, and every input to a call is followed by it. A call is
//! in one of three forms: *active* (decoded), *hibernated* (idle, and present only as the encoded
//! state in its record), or *ended* (only its key is kept).

mod counts;
mod ended;
mod hibernate;
mod inputs;
mod refresh_window;
mod second_refresh;
mod server_loss;
mod server_monitor;
mod setup;
mod table;
mod takeover;
mod target_refresh;
pub(super) mod task_right;

use bytes::Bytes;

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
use callring_app::Event;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire::InviteOutcome;
use callring_sip::effect::{LegId, Outgoing};
use callring_sip::leg::Leg;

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
    pub(crate) pins: &'a mut PinProbes,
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
        if call.sip.ended().is_none() {
            for (_, peer) in &call.peers {
                self.cx.peers.begin(peer, now);
            }
        }
        self.calls.insert(key, call);
    }

    /// Removes a call that this shard has stopped running.
    fn drop_call(&mut self, key: CallId, now: Instant) {
        if let Some(hibernated) = self.calls.take_hibernated(key) {
            return self.drop_hibernated(key, hibernated, now);
        }

        let Some(call) = self.calls.remove(key) else {
            return;
        };

        self.refreshes.forget(key);
        self.calls.servers.forget(&mut self.cx.peers, key, now);
        if call.index.is_counted {
            for (_, peer) in &call.peers {
                self.cx.peers.end(peer, now);
            }
        }
    }

    /// Adds a new call and runs it. `order` is the payload of the idempotent originate request that
    /// has created the call, if any. The application receives it first.
    pub(crate) fn start(
        &mut self,
        key: CallId,
        call: Box<ActiveCall>,
        order: Option<Bytes>,
        now: Instant,
    ) {
        self.insert(key, call, now);
        if let Some(order) = order
            && let Some(mut runner) = self.runner(key)
        {
            runner.deliver_call_event(Event::Ordered(order), now);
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
                // SIP.md S3.1: nothing with our tag is sent before the reservation is granted.
                setup.hold(outputs, trigger);
            } else {
                for output in outputs {
                    must_repeat |= self.submit(key, output, trigger, now) == Drive::Again;
                }
            }

            if !has_faulted {
                trigger = Trigger::Input;
            }
            if !must_repeat && self.finish_run(key, now) == Drive::Done {
                return;
            }
        }
    }

    /// Submits an output to the gate, and sends it if it need not wait.
    fn submit(
        &mut self,
        key: CallId,
        output: GatedOutput,
        trigger: Trigger,
        now: Instant,
    ) -> Drive {
        match output.submit(&mut self.cx.cluster, key, trigger, now) {
            Some((leg, outgoing)) => self.emit(key, leg, outgoing, now),
            None => Drive::Done,
        }
    }

    /// Sends a message that has passed the gate.
    fn emit(&mut self, key: CallId, leg: LegId, outgoing: Outgoing, now: Instant) -> Drive {
        if let Some(mut runner) = self.runner(key) {
            runner.emit(leg, outgoing, now);
            return self.finish_run(key, now);
        }

        // The call has hibernated meanwhile, which only outputs that leave no state in it allow.
        if let Some((flow, bytes)) = outgoing.into_bare() {
            self.cx.sender().send_sip(Some(key), flow, bytes);
        }
        Drive::Done
    }

    /// Sends a message that the gate has released.
    pub(crate) fn release(&mut self, key: CallId, leg: LegId, outgoing: Outgoing, now: Instant) {
        if self.emit(key, leg, outgoing, now) == Drive::Again {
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
            !runner.call.tasks.is_empty() || runner.call.sip.find(Leg::has_open_request).is_some();
        let was_busy = std::mem::replace(&mut runner.call.index.is_busy, busy);
        if busy != was_busy {
            runner.cx.cluster.set_busy(key, busy);
        }
        self.refreshes.update(runner.cx, key, runner.call, now);

        let outcome = take_new_invite_outcome(runner.call);

        let has_just_ended = self.calls.recount(&mut self.cx.peers, key, now);
        if has_just_ended
            && let Some(mut runner) = self.runner(key)
            && runner.call.pending_setup.is_none()
        {
            runner.report_end(now); // a call with a pending reservation has not started yet
            if runner.call.is_originated_once() {
                self.retain_tombstone(key, now, now);
            }
        }

        if let Some(outcome) = outcome {
            self.report_outcome(key, outcome, now);
        }
        self.hibernate_or_schedule(key, now)
    }

    /// Reports the INVITE transaction's progress to the holders of its reservation.
    fn report_outcome(&mut self, key: CallId, outcome: InviteOutcome, now: Instant) {
        self.cx.cluster.report_invite_outcome(key, outcome, now);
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

/// Returns the outcome of the INVITE that created the call. There is none while its final response
/// has yet to be released by the gate.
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
