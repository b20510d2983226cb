//! One run of a node's process, to which its tasks, monitors and streams belong.

use bytes::Bytes;
use callring_proto::app::{TaskOutcome, TaskRun};
use callring_proto::base::ids::CallId;
use callring_proto::base::time::Instant;
use callring_proto::io::{ControlRequest, Input};
use callring_proto::shard::TaskRight;

use crate::cluster::env::Env;
use crate::node::{Inbound, NodeInstance};

/// Identifies a process. It outlives a change of incarnation, but not a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Process {
    pub(crate) node: usize,
    boot: u32,
}

impl Process {
    /// Returns the node's process, unless the node is down.
    pub(crate) fn at(env: &Env, node: usize) -> Option<Self> {
        let boot = env.nodes.member(node)?.incarnation.boot;
        Some(Self { node, boot })
    }

    fn instance(self, env: &Env) -> Option<&NodeInstance> {
        let instance = env.nodes.get(self.node);
        instance.filter(|instance| instance.me.incarnation.boot == self.boot)
    }

    pub(crate) fn is_alive(self, env: &Env) -> bool {
        self.instance(env).is_some()
    }

    /// Whether it is alive and not paused.
    pub(crate) fn is_running(self, env: &Env) -> bool {
        self.instance(env)
            .is_some_and(|instance| instance.paused.is_none())
    }

    /// Asks the shard whether a run may have effects, as the runtime does to renew its lease.
    pub(super) fn task_right(self, env: &mut Env, run: &TaskRun) -> TaskRight {
        if !self.is_running(env) {
            return TaskRight::Suspended;
        }
        let Some(instance) = env.nodes.get_mut(self.node) else {
            return TaskRight::Suspended;
        };
        let now = instance.local(env.now);
        instance.shards[usize::from(run.key.shard(env.plan.shards))].task_right(run, now)
    }

    /// Passes an input to the shard of `key`.
    fn push(self, env: &mut Env, at: Instant, key: CallId, input: Input) {
        if let Some(me) = self.instance(env).map(|instance| instance.me) {
            let inbound = Inbound::Shard(key.shard(env.plan.shards), input);
            env.push_input(at, (self.node, me), inbound);
        }
    }

    pub(crate) fn finish_task(
        self,
        env: &mut Env,
        at: Instant,
        run: &TaskRun,
        outcome: TaskOutcome,
    ) {
        let done = Input::TaskDone {
            key: run.key,
            number: run.number,
            epoch: run.epoch,
            outcome,
        };
        self.push(env, at, run.key, done);
    }

    /// Signals a call, and returns the number of the control request.
    pub(crate) fn signal(self, env: &mut Env, key: CallId, body: Vec<u8>) -> u64 {
        let ask = env.next_ask();
        let body = Bytes::from(body);
        env.log(|| format!("{} signals {key:?} {body:?}", crate::node::name(self.node)));
        let request = ControlRequest::Signal { key, body };
        self.push(env, env.now, key, Input::Control { id: ask, request });
        ask
    }
}
