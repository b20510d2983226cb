//! Runs the captured members in the simulator, and addresses them by their names and flows.

use std::sync::Arc;

use callring_proto::base::flow::Flow;
use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::time::Instant;
use callring_proto::cluster::membership::Identity;
use callring_proto::cluster::view::Metadata;
use callring_proto::io::{Input, Output};
use callring_proto::shard::Listener;
use callring_runtime::node::{LEAVE_FLUSH, NONCE_EPOCH};
use callring_sim::Fault;
use callring_sim::scripted::{Clock, NOMINAL_PPM, NodeSetup, ScriptedCluster, fabric_addr};

use super::members::{MemberChange, MemberEvent, MemberSetup};

/// The simulated nodes of a replay.
pub(super) struct ReplayCluster {
    cluster: ScriptedCluster,
    names: Vec<String>,
    /// The member that each node last started as.
    started_as: Vec<Option<MemberId>>,
    nonce_epoch: u32,
}

impl ReplayCluster {
    /// Creates the named nodes without starting them.
    pub(super) fn new(names: Vec<String>, seed: u64) -> Self {
        Self {
            cluster: ScriptedCluster::new(names.len(), seed),
            started_as: vec![None; names.len()],
            names,
            nonce_epoch: 1,
        }
    }

    pub(super) const fn now(&self) -> Instant {
        self.cluster.now()
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        self.names.iter().position(|name| NodeId::of(name) == node)
    }

    /// Delivers `input` to one shard of a member. `select_shard` receives the number of shards.
    pub(super) fn deliver(
        &mut self,
        member: &str,
        select_shard: impl FnOnce(u16) -> u16,
        input: Input,
    ) {
        if let Some(node) = self.index_of(NodeId::of(member)) {
            let shard = select_shard(self.cluster.shards(node));
            self.cluster.deliver(node, shard, input);
        }
    }

    /// Delivers `input` to every shard of a member.
    pub(super) fn deliver_all(&mut self, member: &str, input: &Input) {
        if let Some(node) = self.index_of(NodeId::of(member)) {
            self.broadcast(node, input);
        }
    }

    fn broadcast(&mut self, node: usize, input: &Input) {
        for shard in 0..self.cluster.shards(node) {
            self.cluster.deliver(node, shard, input.clone());
        }
    }

    /// Delivers `input` to the shard that handles `flow`.
    pub(super) fn deliver_on_flow(&mut self, flow: &Flow, input: Input) {
        let select_shard = |shards| match &flow.connection {
            Some(connection) => connection.shard(shards),
            None => flow.remote.port() % shards,
        };
        let member = self.name_of(flow).to_owned();
        self.deliver(&member, select_shard, input);
    }

    /// Returns the name of the member that `flow` ends at.
    pub(super) fn name_of(&self, flow: &Flow) -> &str {
        self.index_of(flow.ingress).map_or("", |at| &self.names[at])
    }

    /// Updates a captured flow to its member's current incarnation, which may have changed since
    /// the flow was opened.
    pub(super) fn current_flow(&self, mut flow: Flow) -> Flow {
        let node = self.index_of(flow.ingress);
        let member = node.and_then(|node| self.cluster.member(node));
        if let Some((connection, member)) = flow.connection.as_mut().zip(member) {
            Arc::make_mut(connection).incarnation = member.incarnation;
        }
        flow
    }

    /// Advances time to `until`. Stops early and returns the output if a member produces an
    /// external one.
    pub(super) fn run_until(&mut self, until: Instant) -> Option<(String, Output)> {
        loop {
            let next_epoch = Instant::START + NONCE_EPOCH * self.nonce_epoch;
            if let Some((node, output)) = self.cluster.run_until(until.min(next_epoch)) {
                return Some((self.names[node].clone(), output));
            }
            if until < next_epoch {
                return None;
            }

            self.nonce_epoch += 1;
            for node in 0..self.names.len() {
                self.broadcast(node, &Input::NonceEpoch(self.nonce_epoch));
            }
        }
    }

    pub(super) fn apply(&mut self, event: MemberEvent) {
        let MemberEvent { member, change, .. } = event;
        let Some(node) = self.index_of(NodeId::of(&member)) else {
            return;
        };

        let now = self.now();
        match change {
            MemberChange::Starts(setup) => {
                self.started_as[node] = Some(setup.id);
                self.cluster
                    .start(node, node_setup(node, &member, *setup, now));
                self.broadcast(node, &Input::NonceEpoch(self.nonce_epoch));
            }
            MemberChange::Advertises(meta) => self.cluster.publish(node, supported(*meta)),
            MemberChange::StallsUntil(until) => {
                let span = until.since(now);
                self.cluster.inject(Fault::Pause { node, span });
            }
            MemberChange::CutOffUntil(until) => {
                self.cluster.inject(Fault::Partition {
                    one: 1 << node,
                    other: !(1 << node),
                    span: until.since(now),
                });
            }
            MemberChange::Dies => {
                // The capture shows whether the others found its port closed.
                self.cluster.inject(Fault::PowerCut {
                    node,
                    restart_after: None,
                });
            }
            MemberChange::Leaves => self.cluster.leave(node, LEAVE_FLUSH),
            MemberChange::Refused(gone) => {
                let gone = self.index_of(gone);
                let gone = gone.filter(|gone| self.cluster.member(*gone).is_none());
                if let Some(gone) = gone.and_then(|gone| self.started_as[gone]) {
                    self.broadcast(node, &Input::PortClosed(gone));
                }
            }
        }
    }
}

/// Limits captured metadata to what this build can run.
fn supported(meta: Metadata) -> Metadata {
    Metadata {
        shards: meta.shards.max(1),
        ..meta
    }
}

/// Builds the settings that the real runtime would have used.
fn node_setup(node: usize, name: &str, setup: MemberSetup, now: Instant) -> NodeSetup {
    let config = setup.config;
    let metadata = supported(setup.meta);
    let listener = |(sip, url): (&callring::SipListener, &Arc<str>)| Listener {
        transport: sip.transport,
        advertise: url.rsplit("://").next().unwrap_or_default().into(),
        scope: sip.scope,
        shared: None,
    };
    let preset = config.cluster.as_ref().map(|cluster| cluster.membership);

    NodeSetup {
        identity: Identity {
            name: name.into(),
            addr: fabric_addr(node),
            incarnation: setup.id.incarnation,
        },
        clock: Clock::new(now, Instant::START, NOMINAL_PPM),
        membership: preset.unwrap_or_default().timing(),
        listeners: config.sip.iter().zip(&metadata.sip).map(listener).collect(),
        replication: config.effective_replication(),
        apps: setup.apps,
        joined_by: None,
        move_rate: config.limits.move_rate / u32::from(metadata.shards),
        metadata,
    }
}
