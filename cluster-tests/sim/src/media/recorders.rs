//! The members that record each call, and the checks of its recordings (SIP.md S12.2). It models
//! `recorder.rs` and `recorder_steps.rs` in `src/media/src/stream/`.

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::conference::StepVersion;
use callring_apps::media_commands::{
    MediaRequest, MediaStep, RECORDER_LINE, RecordingDelivery, SpooledRecording, StreamSignal,
    signal_body,
};
use callring_proto::app::{SignalError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};

use super::process::Process;
use super::streams::replies;
use crate::cluster::env::Env;
use crate::invariants::Invariant;

const COPIES: usize = 2;
pub(super) const PLACE: &str = "spool:";
/// The interval at which a call is signalled while it lacks a recorder.
const SIGNAL_INTERVAL: Duration = Duration::from_secs(1);

/// What the latest `Record` step of one call has done.
struct CallRecorders {
    version: StepVersion,
    /// The process that has run the step, and monitors the recorders.
    owner: Process,
    hosts: Vec<Process>,
    numbers: BTreeSet<u32>,
    /// The control request of the last signal and its time, until a signal has been accepted.
    signal: Option<(u64, Instant)>,
    /// Whether the call has accepted a signal since the step. The runtime sends no further one.
    is_signalled: bool,
}

#[derive(Default)]
pub(super) struct Recorders {
    calls: BTreeMap<CallId, CallRecorders>,
    /// The recordings that members have begun, and those whose upload has been started.
    begun: BTreeSet<(CallId, u32)>,
    uploaded: BTreeSet<(CallId, u32)>,
}

/// Returns the processes that respond to `owner`, in the order in which it asks them to record.
fn candidates(env: &Env, owner: Process, call: CallId) -> Vec<Process> {
    let count = env.plan.nodes;
    let nodes = (0..count).map(|offset| (call.position as usize % count + offset) % count);
    let responding = nodes.filter(|node| replies(env, owner.node, *node));
    Vec::from_iter(responding.filter_map(|node| Process::at(env, node)))
}

impl CallRecorders {
    /// Returns whether a recorder is lost, or a further member could record.
    fn needs_repair(&self, env: &Env, call: CallId) -> bool {
        let candidates = candidates(env, self.owner, call);
        let has_lost_one = self.hosts.iter().any(|host| !candidates.contains(host));
        let is_short = self.hosts.len() < COPIES.min(candidates.len());
        !self.numbers.is_empty() && (has_lost_one || is_short)
    }
}

/// Returns the version and the recordings of a `Record` step that members execute. A quarter of the
/// calls use the engine's files instead, as they do while a member runs release 0.1.
fn record_step(run: &TaskRun) -> Option<(StepVersion, Vec<SpooledRecording>)> {
    let (request, options) = MediaRequest::decode(&run.task.payload).expect("a request");
    let version = StepVersion {
        epoch: run.epoch,
        step: request.number,
    };
    let is_spooled =
        matches!(request.step, MediaStep::Record(_)) && !run.key.nonce.is_multiple_of(4);
    Some((version, options.recordings.filter(|_| is_spooled)?))
}

fn report(env: &mut Env, call: CallId, number: u32, problem: &str) {
    let exemption = env.checker.split_exemption(call);
    let violation = format!("{call:?}: recording {number} {problem}");
    env.checker
        .report_unless(exemption, env.now, Invariant::OneRecording, violation);
}

impl Recorders {
    /// Handles a media step. Returns the number of recordings if members now record them.
    pub(super) fn on_step(
        &mut self,
        env: &mut Env,
        owner: Process,
        run: &TaskRun,
    ) -> Option<usize> {
        let call = run.key;
        let (version, recordings) = record_step(run)?;
        let numbers = BTreeSet::from_iter(recordings.iter().map(|recording| recording.number));
        let previous = self.calls.get(&call);
        if previous.is_some_and(|previous| version < previous.version) {
            return Some(numbers.len());
        }

        let kept = previous.map_or(&[][..], |previous| &previous.hosts);
        let (mut hosts, others): (Vec<_>, Vec<_>) = candidates(env, owner, call)
            .into_iter()
            .partition(|host| kept.contains(host));
        env.exercise.recorders_replaced += (kept.len() - hosts.len()) as u64;
        hosts.extend(others);
        hosts.truncate(if numbers.is_empty() { 0 } else { COPIES });

        for &number in &numbers {
            self.begun.insert((call, number));
            if self.uploaded.contains(&(call, number)) {
                report(env, call, number, "continues after its upload");
            }
        }

        let recorders = CallRecorders {
            version,
            owner,
            hosts,
            numbers,
            signal: None,
            is_signalled: false,
        };
        self.calls.insert(call, recorders);
        Some(recordings.len())
    }

    /// Checks that an upload has a whole recording, which has ended.
    pub(super) fn on_upload(&mut self, env: &mut Env, run: &TaskRun) {
        let upload = RecordingDelivery::decode(&run.task.payload).expect("an upload");
        let (call, number) = (run.key, upload.number);
        if upload.place != PLACE {
            return;
        }

        env.exercise.spooled_uploads += u64::from(self.uploaded.insert((call, number)));
        if !upload.is_last || !self.begun.contains(&(call, number)) {
            report(
                env,
                call,
                number,
                "is uploaded in parts, or has never begun",
            );
        } else if self.calls[&call].numbers.contains(&number) {
            report(env, call, number, "is uploaded while members record it");
        }
    }

    /// Lets the owners signal the calls that lack a recorder.
    pub(super) fn on_tick(&mut self, env: &mut Env) {
        for (&call, recorders) in &mut self.calls {
            let is_due = |(_, at): (u64, Instant)| at + SIGNAL_INTERVAL <= env.now;
            if !recorders.is_signalled
                && recorders.signal.is_none_or(is_due)
                && recorders.owner.is_running(env)
                && recorders.needs_repair(env, call)
            {
                let signal = StreamSignal {
                    media_stream: (RECORDER_LINE, 0),
                    has_changed: true,
                };
                let is_urgent = false;
                let ask = recorders
                    .owner
                    .signal(env, call, signal_body(signal, is_urgent));
                recorders.signal = Some((ask, env.now));
            }
        }
    }

    pub(super) fn on_signal_outcome(&mut self, ask: u64, outcome: &Result<(), SignalError>) {
        let is_final = matches!(
            outcome,
            Ok(()) | Err(SignalError::NoCall | SignalError::Ended)
        );
        for recorders in self.calls.values_mut() {
            recorders.is_signalled |= is_final && recorders.signal.is_some_and(|(id, _)| id == ask);
        }
    }

    /// Checks that two members record a call that has recordings, and that a node monitors them.
    pub(super) fn check_copies(&self, env: &Env, call: CallId) -> Result<(), String> {
        let Some(recorders) = self
            .calls
            .get(&call)
            .filter(|found| !found.numbers.is_empty())
        else {
            return Ok(());
        };

        let CallRecorders { owner, hosts, .. } = recorders;
        if !owner.is_alive(env) || recorders.needs_repair(env, call) {
            return Err(format!("it is recorded at {hosts:?}, for {owner:?}"));
        }
        Ok(())
    }

    /// Reports the recordings of ended calls that have never been uploaded.
    pub(super) fn finish(&self, env: &mut Env) {
        for &(call, number) in self.begun.difference(&self.uploaded) {
            if !env.nodes.has_live_call(call) {
                report(env, call, number, "is never uploaded");
            }
        }
    }
}
