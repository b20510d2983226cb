//! A simulated cluster that a script controls step by step, as the replay of a capture does. The
//! script starts the nodes with its own settings, and receives all their external outputs.

use std::collections::VecDeque;
use std::net::SocketAddr;

use callring_proto::app::Apps;
use callring_proto::base::ids::MemberId;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::Sabotage;
use callring_proto::cluster::view::Metadata;
use callring_proto::io::{Input, Output};
use callring_proto::sip::Message;

pub use crate::clock::{Clock, NOMINAL_PPM};
use crate::cluster::driver::{Driver, Workload};
use crate::cluster::env::{Env, Event};
use crate::cluster::faults;
pub use crate::cluster::setup::NodeSetup;
use crate::node::Inbound;
pub use crate::node::{fabric_addr, sealer};
use crate::plan::{Fault, Plan};

/// The workload that queues each output with its node. It has no UAs.
#[derive(Default)]
struct Outputs(VecDeque<(usize, Output)>);

impl Workload for Outputs {
    fn apps(&self, _: &Plan) -> Apps {
        unreachable!("the script starts the nodes")
    }

    fn start(&mut self, _: &mut Env) {}

    fn on_timer(&mut self, _: &mut Env, _: usize) {}

    fn deliver(&mut self, _: &mut Env, _: usize, _: SocketAddr, _: Message) {}

    fn intercept(&mut self, _: &mut Env, node: usize, output: Output) -> Option<Output> {
        self.0.push_back((node, output));
        None
    }

    fn is_done(&self, _: &Env) -> bool {
        true
    }
}

/// Nodes on a lossless network, identified by their indexes.
pub struct ScriptedCluster {
    env: Env,
    outputs: Outputs,
}

impl ScriptedCluster {
    /// Creates the nodes without starting them.
    #[must_use]
    pub fn new(nodes: usize, seed: u64) -> Self {
        let plan = Plan {
            nodes,
            is_replay: true,
            ..Plan::calm(seed)
        };
        Self {
            env: Env::new(plan, Sabotage::default(), false),
            outputs: Outputs::default(),
        }
    }

    fn driver(&mut self) -> Driver<'_> {
        Driver::new(&mut self.env, &mut self.outputs)
    }

    /// Returns the simulation time.
    #[must_use]
    pub const fn now(&self) -> Instant {
        self.env.now
    }

    /// Returns the member that a node is, if it runs.
    #[must_use]
    pub fn member(&self, node: usize) -> Option<MemberId> {
        self.env.nodes.member(node)
    }

    /// Returns the number of shards of a node's latest incarnation.
    #[must_use]
    pub fn shards(&self, node: usize) -> u16 {
        self.env.nodes.all[node].metadata.shards
    }

    /// Starts a node. If it still runs, it crashes first.
    pub fn start(&mut self, node: usize, setup: NodeSetup) {
        let restart_after = None;
        self.inject(Fault::PowerCut {
            node,
            restart_after,
        });
        self.driver().start_with(node, setup);
    }

    /// Injects a fault.
    pub fn inject(&mut self, fault: Fault) {
        faults::inject(&mut self.driver(), fault);
    }

    /// Replaces a node's metadata.
    pub fn publish(&mut self, node: usize, metadata: Metadata) {
        self.driver()
            .publish(node, |published| *published = metadata);
    }

    /// Lets a node announce its departure and exit. Its links close after `flush`.
    pub fn leave(&mut self, node: usize, flush: Duration) {
        let now = self.env.now;
        if let Some(instance) = self.env.nodes.get_mut(node) {
            instance.leave(now);
            self.driver().drain(node);
        }

        if let Some(instance) = self.env.nodes.all[node].instance.take() {
            for (member, session) in instance.links {
                let closed = Event::LinkDown(member, instance.me, session);
                self.env.push(now + flush, closed);
            }
        }
    }

    /// Delivers an input to a shard of a node, if the node runs.
    pub fn deliver(&mut self, node: usize, shard: u16, input: Input) {
        if let Some(me) = self.member(node) {
            self.driver()
                .deliver(node, me, Inbound::Shard(shard, input));
        }
    }

    /// Advances the time to `until`. Stops early at an external output, and returns it with its
    /// node.
    pub fn run_until(&mut self, until: Instant) -> Option<(usize, Output)> {
        while self.outputs.0.is_empty() {
            let Some((at, event)) = self.env.queue.pop_until(until) else {
                self.env.now = self.env.now.max(until);
                break;
            };
            self.env.now = at;
            self.driver().dispatch(event);
        }

        self.outputs.0.pop_front()
    }
}
