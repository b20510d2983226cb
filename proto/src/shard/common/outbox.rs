//! The queue of a shard's outputs.

use std::collections::VecDeque;

use callring_base::ids::MemberId;
use callring_cluster::wire::{self, Address, Frame};

use super::node::LocalNode;
use crate::io::{ControlResponse, Input, Output};

/// The outputs that the runtime has not polled yet, oldest first.
#[derive(Default)]
pub(crate) struct Outbox(VecDeque<Output>);

impl Outbox {
    pub(crate) fn push(&mut self, output: Output) {
        self.0.push_back(output);
    }

    pub(crate) fn pop(&mut self) -> Option<Output> {
        self.0.pop_front()
    }

    /// Queues the response to the control request whose ID is `ask`.
    pub(crate) fn answer(&mut self, id: u64, response: ControlResponse) {
        self.push(Output::Control { id, response });
    }

    /// Queues an input for every other shard of this node.
    pub(crate) fn broadcast(&mut self, node: &LocalNode, input: impl Fn() -> Input) {
        let others = (0..node.shards).filter(|shard| *shard != node.shard);
        self.0.extend(others.map(|shard| forward(shard, input())));
    }

    /// Queues a frame for another member.
    pub(crate) fn send_frame(&mut self, to: MemberId, at: Address, frame: &Frame) {
        let bytes = wire::encode(at, frame);
        self.push(Output::Frame { to, bytes });
    }
}

/// Builds the output that passes an input to another shard. The input must not start a call.
pub(crate) fn forward(shard: u16, input: Input) -> Output {
    Output::Forward {
        shard,
        input,
        may_start_call: false,
    }
}
