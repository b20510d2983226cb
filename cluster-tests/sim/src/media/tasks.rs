//! Runs the nodes' media tasks on the engines in memory. A task waits while its node is paused or
//! lacks the right to act, and finds no engine while its node is unplugged. In half of the runs an
//! engine dies.

use std::collections::{BTreeMap, BTreeSet};

use callring_apps::b2bua::media_relay::RelayRequest;
use callring_apps::media_commands::{
    CONNECT_BOT, DELIVER_RECORDING, LOAD_PROMPT, MEDIA_STEP, MediaRequest, MediaResponse,
    PromptLoad, StepResult,
};
use callring_proto::app::TaskRun;
use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::shard::TaskRight;
use callring_testkit::MediaEngines;
use rand::RngExt as _;

use super::engine_monitor::EngineMonitor;
use super::process::Process;
use super::recorders::{self, Recorders};
use super::streams::Streams;
use crate::cluster::env::{Env, Event};
use crate::combined::script::fault_time;
use crate::node::name;
use crate::plan::Fault;

/// The index of the [`Event::UaTimer`] at which a task is due.
pub(crate) const TASK_TIMER: usize = usize::MAX - 1;

#[derive(Default)]
pub(crate) struct MediaTasks {
    pub(crate) engines: MediaEngines,
    pub(super) recorders: Recorders,
    /// When the live engine dies, and the calls must move to the next.
    engine_dies_at: Option<Instant>,
    /// The tasks that have not reached an engine, each with its earliest time.
    queued: Vec<(Instant, Process, TaskRun)>,
    monitors: BTreeMap<Process, EngineMonitor>,
    /// The calls whose last task found no engine. The runtime's sweep deletes their sessions.
    pub(super) left_to_sweep: BTreeSet<CallId>,
    /// The highest epoch from which an engine has had a task of each call.
    epochs: BTreeMap<CallId, u32>,
    /// The calls for which a task of a lower epoch has arrived afterwards.
    stale: BTreeSet<CallId>,
}

impl MediaTasks {
    /// Returns whether a task that was in flight when its node was paused has arrived late.
    pub(super) fn has_stale(&self, env: &Env, key: CallId) -> bool {
        let is_pause = |(_, fault): &(_, Fault)| matches!(fault, Fault::Pause { .. });
        self.stale.contains(&key) && env.plan.faults.iter().any(is_pause)
    }

    pub(crate) fn start(&mut self, env: &mut Env) {
        let at = fault_time(&env.plan, &mut env.rng);
        self.engine_dies_at = env.rng.random_bool(0.5).then_some(at);
    }

    pub(crate) fn on_task(&mut self, env: &mut Env, node: usize, run: &TaskRun) {
        let process = Process::at(env, node).expect("the node has an output");
        let at = env.after_us(100..4_000);
        self.queued.push((at, process, run.clone()));
        env.push(at, Event::UaTimer(TASK_TIMER));
    }

    /// Runs a task that needs no engine, which succeeds within a second. Returns false for any
    /// other.
    pub(super) fn on_side_task(&mut self, env: &mut Env, node: usize, run: &TaskRun) -> bool {
        let success = Ok::<(), String>(());
        let result = match &*run.task.name {
            LOAD_PROMPT => {
                let (_, prompts): PromptLoad =
                    postcard::from_bytes(&run.task.payload).expect("a load");
                self.engines.loaded.insert(prompts[0].clone());
                postcard::to_vec(&(0_usize, success))
            }
            CONNECT_BOT => postcard::to_vec(&success),
            DELIVER_RECORDING => {
                self.recorders.on_upload(env, run);
                postcard::to_vec(&0_u32)
            }
            _ => return false,
        };
        let process = Process::at(env, node).expect("the node has an output");
        let at = env.after_us(100..1_000_000);
        process.finish_task(env, at, run, Ok(result.expect("plain data").into()));

        true
    }

    pub(crate) fn on_tick(&mut self, env: &mut Env) {
        if self.engine_dies_at.take_if(|at| *at <= env.now).is_some() {
            env.log(|| "the media engine dies".to_owned());
            env.exercise.engine_deaths += 1;
            self.engines.live += 1;
        }

        self.recorders.on_tick(env);
        self.queued.retain(|(_, process, _)| process.is_alive(env));
        self.monitors.retain(|process, _| process.is_alive(env));
        for (process, monitor) in &mut self.monitors {
            monitor.on_tick(env, *process, &self.engines);
        }

        for process in (0..env.plan.nodes).filter_map(|node| Process::at(env, node)) {
            let new = || EngineMonitor::new(self.engines.live, env.now);
            self.monitors.entry(process).or_insert_with(new);
        }
    }

    /// Removes the first task that can run.
    pub(super) fn take_ready(
        &mut self,
        env: &mut Env,
        streams: &Streams,
    ) -> Option<(Process, TaskRun)> {
        self.queued.retain_mut(|(at, process, run)| {
            let right = process.task_right(env, run);
            if right == TaskRight::Suspended {
                *at = env.now + Duration::from_micros(1);
            }
            right != TaskRight::Revoked
        });

        let is_ready = |(at, process, run): &(Instant, Process, TaskRun)| {
            let is_decided = |monitor: &EngineMonitor| {
                monitor.up.is_none() || env.reaches_endpoints(process.node)
            };
            *at <= env.now
                && process.is_running(env)
                && self.monitors.get(process).is_some_and(is_decided)
                && !streams.awaits_host(env, *process, run.key)
        };
        let (_, process, run) = self.queued.remove(self.queued.iter().position(is_ready)?);
        Some((process, run))
    }

    pub(super) fn run(
        &mut self,
        env: &mut Env,
        streams: &mut Streams,
        process: Process,
        run: TaskRun,
    ) {
        let monitor = self.monitors.get_mut(&process).expect("the task was ready");
        let mut unreachable = MediaEngines::default();
        unreachable.live = 0;
        let engines = match monitor.up {
            Some(_) => &mut self.engines,
            None => &mut unreachable,
        };

        if monitor.up.is_some()
            && env.checker.may_be_split(env.now)
            && let Some(member) = env.nodes.member(process.node)
        {
            env.checker.on_served(run.key, member);
        }

        match monitor.up {
            Some(_) => self.left_to_sweep.remove(&run.key),
            None => self.left_to_sweep.insert(run.key),
        };

        let highest = self.epochs.entry(run.key).or_default();
        if run.epoch < *highest && monitor.up.is_some() {
            self.stale.insert(run.key);
        }

        *highest = run.epoch.max(*highest);
        engines.set_time(env.now);
        let mut response = match run.task.name == MEDIA_STEP {
            true => engines.step(&run, &mut streams.client(env, process, run.key)),
            false => engines.relay(&run),
        };
        if run.task.name == MEDIA_STEP
            && let Some(count) = self.recorders.on_step(env, process, &run)
        {
            streams.report.spool_place = Some(recorders::PLACE.to_owned());
            // The end of the last recording does not depend on the engine.
            if count == 0 {
                response.result = StepResult::Nothing;
            }
        }
        if engines.has(run.key) || response.result == StepResult::Lost {
            monitor.own.insert(run.key);
        } else {
            monitor.own.remove(&run.key);
        }

        env.exercise.media_steps += 1;
        env.exercise.media_moves += u64::from(matches!(response.result, StepResult::Moved(_)));
        env.log(|| format!("{} runs {}", name(process.node), describe(&run, &response)));
        let outcome = response.encode(std::mem::take(&mut streams.report));
        let at = env.after_us(100..4_000);
        process.finish_task(env, at, &run, Ok(outcome.into()));
    }
}

fn describe(run: &TaskRun, response: &MediaResponse) -> String {
    let payload = &run.task.payload;
    let request =
        match run.task.name == MEDIA_STEP {
            true => postcard::from_bytes(payload)
                .map(|request: MediaRequest| format!("{:?}", request.step)),
            false => postcard::from_bytes(payload)
                .map(|request: RelayRequest| format!("{:?}", request.op)),
        };
    let key = run.key;
    let epoch = run.epoch;
    let request = request.expect("a request");

    format!(
        "{request:.40} of {key:?} at epoch {epoch}: {:?}",
        response.result
    )
}
