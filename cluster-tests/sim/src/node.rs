//! A node of the simulated cluster: real shards, real membership, no sockets.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::{CallId, Incarnation, MemberId, NodeId};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::membership::{Identity, Membership, MembershipEffect};
use callring_proto::cluster::view::Metadata;
use callring_proto::io::{ControlRequest, ControlResponse, Input, Output, Summary};
use callring_proto::shard::Shard;
use callring_proto::sip::Message;
use callring_proto::sip::locator::{SealKey, SealKeys, Sealer};

use crate::clock::Clock;
use crate::invariants::reference::{LegState, remote_tag};
use crate::virtual_ip::Addressing;

/// An input for a node.
#[derive(Clone, Debug)]
pub(crate) enum Inbound {
    /// An input for one shard.
    Shard(u16, Input),
    /// A SWIM datagram.
    Gossip(NodeId, Bytes),
    /// A deadline may have passed.
    Tick,
    /// A member's metadata, which chitchat would deliver in a real cluster.
    Metadata(MemberId, Box<Metadata>),
}

/// An output of a node.
pub(crate) enum NodeOutput {
    Membership(MembershipEffect),
    /// An output of the shard with this index.
    Shard(u16, Output),
}

/// One incarnation of a node. Its methods take and return simulation time.
pub(crate) struct NodeInstance {
    pub(crate) me: MemberId,
    clock: Clock,
    pub(crate) membership: Membership,
    pub(crate) shards: Vec<Shard>,
    /// The session number of the link to each member.
    pub(crate) links: BTreeMap<MemberId, u64>,
    /// The end of the current pause. Inputs wait in `backlog` until then.
    pub(crate) paused: Option<Instant>,
    /// The start of the pause.
    pub(crate) paused_at: Instant,
    pub(crate) backlog: VecDeque<Inbound>,
    /// The processing delay of a slow node, and the time at which it ends.
    pub(crate) slow: Option<(Duration, Instant)>,
    /// When the last delayed input will have been processed.
    pub(crate) busy_until: Instant,
    /// The time of the scheduled tick.
    pub(crate) tick: Option<Instant>,
}

pub(crate) fn name(index: usize) -> String {
    format!("n{}", index + 1)
}

/// Returns the cluster address of the node with this index.
pub fn fabric_addr(index: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, octet(index)], 7060))
}

pub(crate) fn sip_addr(index: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, octet(index)], 5060))
}

fn octet(index: usize) -> u8 {
    u8::try_from(index + 1).expect("a handful of nodes")
}

pub(crate) fn identity(index: usize, incarnation: Incarnation) -> Identity {
    Identity {
        name: name(index).into(),
        addr: fabric_addr(index),
        incarnation,
    }
}

/// Returns the input for a SIP datagram that node `index` receives from `remote`.
pub(crate) fn udp_input(
    addressing: Addressing,
    remote: SocketAddr,
    index: usize,
    bytes: Bytes,
) -> Input {
    let flow = Flow {
        connection: None,
        ingress: NodeId::of(&name(index)),
        listener: 0,
        remote,
        advertise: addressing.address(index).to_string().into(),
    };
    Input::Sip { flow, bytes }
}

/// Returns the sealer that all simulated nodes use.
pub fn sealer() -> Arc<Sealer> {
    let keys = SealKeys {
        current: SealKey {
            id: 1,
            key: [7; 32],
        },
        previous: None,
        position_secret: [1; 16],
        stateless_secret: [2; 16],
    };
    Arc::new(Sealer::new(keys).expect("one key is enough"))
}

impl NodeInstance {
    /// Assembles a node without links from its parts.
    pub(crate) fn from_parts(
        me: MemberId,
        clock: Clock,
        began: Instant,
        membership: Membership,
        shards: Vec<Shard>,
    ) -> Self {
        Self {
            me,
            clock,
            membership,
            shards,
            links: BTreeMap::new(),
            paused: None,
            paused_at: began,
            backlog: VecDeque::new(),
            slow: None,
            busy_until: began,
            tick: None,
        }
    }

    /// Converts the simulation time `at` to the node's local time.
    #[must_use]
    pub(crate) fn local(&self, at: Instant) -> Instant {
        self.clock.local(at)
    }

    /// Joins the cluster as node `index`, with all other nodes as seeds.
    pub(crate) fn join_others(&mut self, index: usize, nodes: usize, at: Instant) {
        let others = (0..nodes).filter(|other| *other != index);
        let seeds = Vec::from_iter(others.map(fabric_addr));
        self.membership.join(&seeds, self.clock.local(at));
    }

    /// Returns whether the node is neither paused nor has stepped aside.
    pub(crate) fn is_serving(&self) -> bool {
        self.paused.is_none() && !self.shards.iter().any(Shard::is_cut_off)
    }

    /// Leaves the cluster gracefully.
    pub(crate) fn leave(&mut self, at: Instant) {
        self.membership.leave(self.clock.local(at));
    }

    pub(crate) fn handle(&mut self, inbound: Inbound, at: Instant) {
        let now = self.clock.local(at);
        match inbound {
            Inbound::Shard(shard, input) => {
                if let Input::Frame { from, .. } = &input {
                    self.membership.on_frame_from_node(from.node, now);
                }
                if let Some(shard) = self.shards.get_mut(usize::from(shard)) {
                    // Unlike in the runtime, admission control also counts messages that another
                    // shard forwards.
                    if let Input::Sip { flow, bytes } = &input
                        && !shard.admits(now, flow, bytes)
                    {
                        return;
                    }
                    shard.handle(now, input);
                }
            }
            Inbound::Gossip(from, bytes) => self.membership.handle_gossip(from, &bytes, now),
            Inbound::Metadata(member, meta) => self.membership.set_metadata(member, *meta),
            Inbound::Tick => {
                if self.membership.next_deadline().is_some_and(|at| at <= now) {
                    self.membership.handle_timeout(now);
                }
                for shard in &mut self.shards {
                    if shard.next_deadline().is_some_and(|at| at <= now) {
                        shard.handle_timeout(now);
                    }
                }
            }
        }
    }

    /// Passes an input to all shards.
    pub(crate) fn notify_shards(&mut self, input: &Input, at: Instant) {
        let now = self.clock.local(at);
        for shard in &mut self.shards {
            shard.handle(now, input.clone());
        }
    }

    /// Passes an input to one shard.
    pub(crate) fn handle_on_shard(&mut self, shard: usize, input: Input, at: Instant) {
        let now = self.clock.local(at);
        if let Some(shard) = self.shards.get_mut(shard) {
            shard.handle(now, input);
        }
    }

    /// Returns the shard that is responsible for a call.
    pub(crate) fn shard_of(&self, key: CallId) -> &Shard {
        &self.shards[usize::from(key.shard(self.shard_count()))]
    }

    /// Returns the state of the dialog of an emitted message, if the node's record has it.
    pub(crate) fn probe_leg(&self, key: CallId, message: &Message) -> Option<LegState> {
        let (probe, has_ended) =
            self.shard_of(key)
                .probe_leg(key, message.call_id(), remote_tag(message))?;
        Some(LegState { probe, has_ended })
    }

    pub(crate) fn shard_count(&self) -> u16 {
        u16::try_from(self.shards.len()).expect("a few shards")
    }

    /// Returns the summary of each shard. The shards must have no pending outputs.
    pub(crate) fn summaries(&mut self, at: Instant) -> Vec<Summary> {
        let now = self.clock.local(at);
        let summary = |shard: &mut Shard| {
            let request = ControlRequest::Summary;
            shard.handle(now, Input::Control { id: 0, request });
            match shard.poll_output(now)? {
                Output::Control {
                    response: ControlResponse::Summary(summary),
                    ..
                } => Some(*summary),
                other => unreachable!("an idle shard has the output {other:?}"),
            }
        };
        self.shards.iter_mut().filter_map(summary).collect()
    }

    /// Returns the node's next output.
    pub(crate) fn poll(&mut self, at: Instant) -> Option<NodeOutput> {
        if let Some(effect) = self.membership.poll() {
            return Some(NodeOutput::Membership(effect));
        }
        let now = self.clock.local(at);
        let mut shards = (0..).zip(&mut self.shards);
        shards.find_map(|(index, shard)| Some(NodeOutput::Shard(index, shard.poll_output(now)?)))
    }

    /// Returns the node's earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let shards = self.shards.iter().filter_map(Shard::next_deadline);
        let earliest = shards.chain(self.membership.next_deadline()).min()?;
        Some(self.clock.world(earliest))
    }

    /// Returns the time for a new tick, unless the node is paused or its tick is early enough.
    pub(crate) fn arm_tick(&mut self, now: Instant) -> Option<Instant> {
        let at = self.next_deadline()?.max(now);
        let is_needed = self.paused.is_none() && self.tick.is_none_or(|tick| at < tick);
        is_needed.then(|| *self.tick.insert(at))
    }
}
