//! Compares the sessions on the media engine with the SDP that the callers hold.

use std::collections::BTreeMap;

use callring_observer::Exemption;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{Message, Method};
use callring_test_ua::{Call, CallState};
use callring_testkit::{AudioPath, MediaAddress, MediaEngines};

use super::streams::Streams;
use super::tasks::MediaTasks;
use crate::cluster::env::Env;
use crate::combined::phone::Phone;
use crate::combined::phones::Phones;
use crate::invariants::Invariant;
use crate::node::name;
use crate::ua::{Host, index_of};

/// A call must end this soon after its port was closed. The endpoint checker judges that end.
const BYE_DELAY: Duration = Duration::from_secs(8);
/// How long before the audit the checks of settled calls begin. A prompt interrupts a bridge for
/// less than this, so each check must pass once.
const SETTLED_FOR: Duration = Duration::from_secs(5);

/// Returns the phone's dialogs that are confirmed and in which it has sent no BYE.
pub(crate) fn open_dialogs(phone: &Phone) -> impl Iterator<Item = &Call> {
    let calls = phone.agent.calls().iter().enumerate();
    calls.filter_map(|(index, call)| {
        let has_left = || {
            phone
                .agent
                .exchanges()
                .iter()
                .any(|request| request.call.0 == index && request.method == Method::Bye)
        };
        (call.state == CallState::Answered && !has_left()).then_some(call)
    })
}

/// Returns the address in the SDP of the phone, whose RTP port is its SIP port.
pub(crate) fn media_address(phone: &Phone) -> MediaAddress {
    MediaAddress {
        host: phone.address.ip().to_string(),
        port: phone.address.port(),
    }
}

/// Returns where the engine sends the audio of this dialog's phone.
pub(crate) fn path(engines: &MediaEngines, key: CallId, dialog: &Call) -> Option<AudioPath> {
    engines.path(key, &MediaAddress::of(&dialog.description))
}

/// Returns the exemption of a caller whose callee was hung up because its replies reached the other
/// side of a partition.
fn callee_timed_out(env: &mut Env, caller: &Call, callee: &Phone) -> Option<Exemption> {
    let is_gone = !callee.agent.calls().is_empty() && open_dialogs(callee).next().is_none();
    let mut drops = is_gone.then(|| env.observation.report(env.now).excused_drops)?;
    let exemption = drops.remove(&caller.call_id);
    exemption.filter(|exemption| *exemption == Exemption::ReplyReachedOtherSide)
}

/// The media checks of one run.
#[derive(Default)]
pub(crate) struct SessionChecks {
    /// The number of each answered call, by key.
    pub(crate) calls: BTreeMap<CallId, usize>,
    /// When which node closed the port to which a caller was sending.
    closed: Vec<(Instant, usize, CallId)>,
    /// For each call, the latest failure of its settled check, or `None` once that has passed.
    settled: BTreeMap<CallId, Option<String>>,
}

impl SessionChecks {
    /// Notes the key of a call from the first 2xx that its caller receives.
    pub(crate) fn on_delivery(&mut self, env: &Env, to: std::net::SocketAddr, message: &Message) {
        let is_answer = *message.method() == Method::Invite && message.status() == Some(200);
        if is_answer
            && Host::Callers.has(to)
            && !self.calls.values().any(|call| *call == index_of(to))
        {
            self.calls
                .extend(env.call_of(message).map(|key| (key, index_of(to))));
        }
    }

    /// Returns the key, the number and the caller's dialog of each call that is up.
    pub(crate) fn open_calls<'a>(
        &'a self,
        phones: &'a Phones,
    ) -> impl Iterator<Item = (CallId, usize, &'a Call)> {
        self.calls.iter().filter_map(|(key, call)| {
            let [caller, callee] = phones.parties(*call);
            let has_callee_left = callee
                .agent
                .exchanges()
                .iter()
                .any(|request| request.method == Method::Bye);
            Some((
                *key,
                *call,
                open_dialogs(caller).find(|_| !has_callee_left)?,
            ))
        })
    }

    /// Executes the tasks that are ready, and notes each that closes the port of a caller.
    pub(crate) fn run_tasks(
        &mut self,
        env: &mut Env,
        phones: &Phones,
        tasks: &mut MediaTasks,
        streams: &mut Streams,
    ) {
        while let Some((process, run)) = tasks.take_ready(env, streams) {
            let key = run.key;
            let caller = self.calls.get(&key).map(|call| &phones.parties(*call)[0]);
            let dialog = caller.and_then(|phone| open_dialogs(phone).next());
            let has_port =
                |engines: &_| dialog.is_some_and(|dialog| path(engines, key, dialog).is_some());
            let had_port = has_port(&tasks.engines);

            tasks.run(env, streams, process, run);
            if had_port && !has_port(&tasks.engines) {
                self.closed.push((env.now, process.node, key));
            }
        }
    }

    /// Reports the calls that have continued after their port was closed.
    pub(crate) fn check_closed_ports(&mut self, env: &mut Env, phones: &Phones) {
        let due = self
            .closed
            .extract_if(.., |(at, ..)| *at + BYE_DELAY <= env.now);
        for (at, node, key) in Vec::from_iter(due) {
            if let Some((_, call, _)) = self.open_calls(phones).find(|(open, ..)| *open == key) {
                let violation = format!(
                    "call{call} {key:?}: {} closed its port at {at:?}",
                    name(node)
                );
                let exemption = env.checker.split_exemption(key);
                env.checker
                    .report_unless(exemption, env.now, Invariant::MediaKept, violation);
            }
        }
    }

    /// Runs `check` on each call that is up, if the audit is near.
    pub(crate) fn check_settled(
        &mut self,
        env: &Env,
        phones: &Phones,
        check: impl Fn(CallId, usize, &Call) -> Result<(), String>,
    ) {
        if env.now + SETTLED_FOR < env.plan.audit_time() || env.exercise.audits > 0 {
            return;
        }

        let mut settled = std::mem::take(&mut self.settled);
        for (key, call, dialog) in self.open_calls(phones) {
            if settled.get(&key) != Some(&None) {
                settled.insert(key, check(key, call, dialog).err());
            }
        }
        self.settled = settled;
    }

    /// Reports the calls that are up and have never passed [`Self::check_settled`].
    pub(crate) fn on_audit(
        &self,
        env: &mut Env,
        phones: &Phones,
        tasks: &MediaTasks,
        invariant: Invariant,
    ) {
        for (key, call, dialog) in self.open_calls(phones) {
            match self.settled.get(&key) {
                Some(Some(failure)) => {
                    let exemption = tasks
                        .has_stale(env, key)
                        .then_some(Exemption::FencedRetransmission)
                        .or_else(|| {
                            path(&tasks.engines, key, dialog)
                                .filter(|to| *to == AudioPath::Unconnected)?;
                            callee_timed_out(env, dialog, &phones.parties(call)[1])
                        });
                    let violation = format!("call{call} {key:?}: {failure}");
                    env.checker
                        .report_unless(exemption, env.now, invariant, violation);
                }
                Some(None) => env.exercise.audio_paths += 1,
                None => {}
            }
        }
    }

    /// Reports the sessions that are left after all calls have ended.
    pub(crate) fn finish(&self, env: &mut Env, tasks: &MediaTasks) {
        let leaked = tasks
            .engines
            .calls()
            .filter(|key| !env.nodes.has_live_call(*key) && !tasks.left_to_sweep.contains(key));
        for key in Vec::from_iter(leaked) {
            let call = self.calls.get(&key);
            let violation = format!("call {call:?} {key:?}: its session is left on the engine");
            let exemption = env.checker.split_exemption(key);
            env.checker
                .report_unless(exemption, env.now, Invariant::MediaKept, violation);
        }
    }
}
