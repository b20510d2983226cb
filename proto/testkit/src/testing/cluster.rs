//! A test's handle on its cluster.

use std::any::type_name;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{Apps, OriginateError, Signal, SignalError};
use callring_proto::base::cdr::Cdr;
use callring_proto::base::ids::CallId;
use callring_proto::io::{ControlRequest, ControlResponse};

use super::handle::Handle;
use super::nodes;
use super::setup::{Setup, build};
use super::simulation::Simulation;
use super::{Endpoint, Invite, StartedTask};

/// Three nodes in memory, with their endpoints and external services, in virtual time.
///
/// A method that takes a call accepts its key, or a reference to one of its [`Endpoint`]s.
#[derive(Debug)]
pub struct Cluster {
    pub(super) handle: Handle,
}

/// Calls, tasks and time.
impl Cluster {
    /// The number of nodes. They are numbered from 0.
    pub const NODES: usize = nodes::COUNT;

    /// Starts a cluster, as in `Cluster::start(|| MyApp)`.
    pub fn start(setup: impl Into<Setup>) -> Self {
        let handle = Handle::new(Simulation::new(setup.into(), None));
        Self { handle }
    }

    /// Sends an INVITE to the cluster, and returns the caller without waiting for a response.
    #[track_caller]
    pub fn call(&self, invite: impl Into<Invite>) -> Endpoint {
        let invite = invite.into();
        let leg = self
            .handle
            .act("call", |simulation| Ok(simulation.call(invite)));
        Endpoint::new(&self.handle, leg)
    }

    /// Waits for the next call that the application dials, to any address or host name, and returns
    /// its callee. That sends no response, not even a 100, until the test does.
    #[track_caller]
    pub fn expect_call(&self) -> Endpoint {
        let leg = self.handle.act("expect_call", |simulation| {
            simulation.wait_for("an INVITE", |simulation| simulation.new_callees.pop_front())
        });
        Endpoint::new(&self.handle, leg)
    }

    /// Originates a call, like `Node::originate`. If a node dies before the call is replicated, the
    /// request is repeated.
    ///
    /// # Errors
    /// The reason for which the node or the application has rejected the request.
    #[track_caller]
    pub fn originate(&self, order: impl Into<Bytes>) -> Result<CallId, OriginateError> {
        let order = order.into();
        self.handle.act("originate", |simulation| {
            let known = simulation.nodes.calls();
            loop {
                let request = ControlRequest::Originate {
                    order: order.clone(),
                };
                match simulation.control("an originate request", request)? {
                    Some(ControlResponse::Originated(result)) => return Ok(result),
                    Some(other) => unreachable!("{other:?} is no response to this request"),
                    None => {}
                }
                if let Some(key) = simulation.nodes.calls().difference(&known).next() {
                    return Ok(Ok(*key));
                }
            }
        })
    }

    /// Sends a signal to a call, like `Node::signal`. If a node dies before it has responded, the
    /// signal is repeated, so the application may receive it twice.
    ///
    /// # Errors
    /// The reason for which the signal was not delivered.
    #[track_caller]
    pub fn signal(
        &self,
        call: impl Into<CallId>,
        body: impl Into<Bytes>,
    ) -> Result<(), SignalError> {
        let (key, body) = (call.into(), body.into());
        self.handle.act("signal", |simulation| {
            let mut is_repeated = false;
            loop {
                let kills = simulation.kills;
                let request = ControlRequest::Signal {
                    key,
                    body: body.clone(),
                };
                let response = simulation.control("a signal", request)?;
                simulation.settle();

                match response {
                    None => {}
                    Some(ControlResponse::Signal(result)) => match result {
                        Err(SignalError::NoOwner) if simulation.kills > kills => {}
                        // A node acknowledges a hang-up before it has replicated it.
                        Ok(()) if body == Signal::HANG_UP && simulation.kills > kills => {}
                        // The first signal has ended the call.
                        Err(SignalError::Ended) if is_repeated => return Ok(Ok(())),
                        result => return Ok(result),
                    },
                    Some(other) => unreachable!("{other:?} is no response to a signal"),
                }
                is_repeated = true;
            }
        })
    }

    /// Waits for the next task whose URL or function name contains `text`. A task that runs again
    /// after a takeover is not returned again.
    #[track_caller]
    pub fn expect_task(&self, text: &str) -> StartedTask {
        let index = self.handle.act("expect_task", |simulation| {
            simulation.wait_for(&format!("a task with {text:?}"), |simulation| {
                simulation.services.take(text)
            })
        });
        StartedTask::new(&self.handle, index)
    }

    /// Advances time. Timers fire, and the endpoints respond to requests. A task that the test has
    /// not completed times out.
    #[track_caller]
    pub fn advance(&self, span: Duration) {
        self.handle.act("advance", |simulation| {
            simulation.advance(span);
            Ok(())
        });
    }

    /// Waits for the CDR of a call that has ended.
    #[track_caller]
    pub fn expect_cdr(&self, call: impl Into<CallId>) -> Cdr {
        let id = call.into().to_string();
        self.handle.act("expect_cdr", |simulation| {
            simulation.wait_for("the call's CDR", |simulation| {
                let mut cdrs = simulation.services.cdrs.iter();
                cdrs.find(|cdr| cdr.id == id).cloned()
            })
        })
    }
}

/// Failures and upgrades. A node that is killed or stopped starts again, with a new instance of the
/// application and no records, before the method returns.
impl Cluster {
    /// Kills the node that owns a call. Another node has taken the call over when this returns,
    /// unless the call had not been replicated yet.
    #[track_caller]
    pub fn kill_owner(&self, call: impl Into<CallId>) {
        let key = call.into();
        self.handle.act("kill_owner", |simulation| {
            simulation.settle();
            simulation.kill(owner(simulation, key)?);
            Ok(())
        });
    }

    /// Kills a node.
    #[track_caller]
    pub fn kill(&self, node: usize) {
        self.handle.act("kill", |simulation| {
            simulation.settle();
            simulation.kill(existing(node)?);
            Ok(())
        });
    }

    /// Stops a node gracefully. The test fails if the node cannot hand its calls over.
    #[track_caller]
    pub fn stop(&self, node: usize) {
        self.handle.act("stop", |simulation| {
            simulation.settle();
            simulation.stop(existing(node)?)
        });
    }

    /// Sets the application of the nodes that start from now on, as a new build does. Running nodes
    /// keep theirs until they are killed or stopped.
    pub fn deploy<A: Into<Apps>>(&self, factory: impl Fn() -> A + 'static) {
        self.handle.query("deploy", |simulation| {
            simulation.nodes.setup.build = build(factory);
            Ok(())
        });
    }
}

/// Inspection, in which no time passes.
impl Cluster {
    /// Returns the virtual time since the cluster has started.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.handle.read(Simulation::now)
    }

    /// Returns the node that owns a call.
    #[track_caller]
    pub fn owner(&self, call: impl Into<CallId>) -> usize {
        let key = call.into();
        self.handle
            .query("owner", |simulation| owner(simulation, key))
    }

    /// Returns the state of a call that has not ended. `S` is the `App::State` at the call's owner.
    #[track_caller]
    pub fn state<S: 'static>(&self, call: impl Into<CallId>) -> S {
        let key = call.into();
        self.handle.query("state", |simulation| {
            let shard = simulation.nodes.shard(owner(simulation, key)?);
            if shard.record_status(key).is_some_and(|status| status.ended) {
                return Err(format!("call {key} has ended"));
            }

            let state = shard.app_state(key).map_err(|error| error.to_string())?;
            match state.downcast() {
                Ok(state) => Ok(*state),
                Err(_) => Err(format!(
                    "the call's state is not a {}; that of a B2BUA with hooks is a HookedState<_>",
                    type_name::<S>()
                )),
            }
        })
    }

    /// Returns the value of a shared record.
    #[must_use]
    pub fn shared(&self, name: &str) -> Option<Bytes> {
        self.handle.read(|simulation| simulation.nodes.shared(name))
    }

    /// Returns every task so far whose URL or function name contains `text`, oldest first. All runs
    /// with one idempotency key are one task.
    #[must_use]
    pub fn tasks(&self, text: &str) -> Vec<StartedTask> {
        self.handle.read(|simulation| {
            let tasks = simulation.services.tasks.iter().enumerate();
            tasks
                .filter(|(_, task)| task.matches(text))
                .map(|(index, _)| StartedTask::new(&self.handle, index))
                .collect()
        })
    }

    /// Returns the latest messages, tasks and kills with their times, one on each line.
    #[must_use]
    pub fn message_flow(&self) -> String {
        self.handle.read(|simulation| simulation.flow.to_string())
    }
}

fn owner(simulation: &Simulation, key: CallId) -> Result<usize, String> {
    let owner = simulation.nodes.owner(key);
    owner.ok_or_else(|| format!("no node owns call {key}"))
}

fn existing(node: usize) -> Result<usize, String> {
    if node < Cluster::NODES {
        Ok(node)
    } else {
        Err(format!("the nodes are 0 to {}", Cluster::NODES - 1))
    }
}
