//! Stalled and isolated members, to which all other members appear silent (rule 26).

use super::action::{Action, Resumption};
use super::model::Model;
use super::rules::StallPolicy;
use super::state::{NODES, Nodes, State};

impl Model {
    /// Whether a stall invalidates the node's earlier evidence of silence.
    pub(crate) fn requires_fresh_contact(&self) -> bool {
        !matches!(
            self.rules.on_stall,
            StallPolicy::Unlinked | StallPolicy::Quorum(_)
        )
    }

    /// Whether the node reaches enough members to claim and serve. It does not wait for crashed
    /// members, which stands for a timeout that is longer than reconnecting takes.
    pub(crate) fn may_act(&self, state: &State, node: usize) -> bool {
        let StallPolicy::Quorum(quorum) = self.rules.on_stall else {
            return true;
        };
        let cut = state.nodes[node].unlinked;
        let is_up = |&other: &usize| other != node && state.nodes[other].up;
        let any_unlinked = (0..NODES).filter(is_up).any(|other| cut.has(other));
        let reachable = (0..NODES).filter(is_up).filter(|&other| !cut.has(other));
        !any_unlinked || 1 + reachable.count() as u32 >= quorum
    }

    /// Adds the actions that restore the node's links.
    pub(crate) fn link_actions(&self, state: &State, node: usize, actions: &mut Vec<Action>) {
        let receives = |one: usize, other: usize| !state.nodes[one].unlinked.has(other);
        for (other, peer) in state.nodes.iter().enumerate().skip(node + 1) {
            let linked = receives(node, other) && receives(other, node);
            if peer.up && !peer.stalled && !linked {
                actions.push(Action::Link(node, other));
            }
        }
    }

    pub(crate) fn stall(state: &mut State, index: usize) {
        state.faults += 1;
        state.stalls += 1;
        state.nodes[index].stalled = true;
        state.nodes[index].unconfirmed = Nodes::ALL.without(index);
    }

    pub(crate) fn end_stall(&self, state: &mut State, index: usize, resumption: Resumption) {
        state.nodes[index].stalled = false;
        if resumption.rejoined {
            self.reincarnate(state, index);
        }

        if resumption.linked {
            // Links that were down before the stall are still down.
            state.nodes[index].unconfirmed = state.nodes[index].unlinked;
            return;
        }

        for other in (0..NODES).filter(|&other| other != index) {
            state.nodes[other].unlinked = state.nodes[other].unlinked.with(index);
        }
        let others = Nodes::ALL.without(index);
        let node = &mut state.nodes[index];
        node.unlinked = others;
        if self.rules.on_stall != StallPolicy::AnyFrame {
            node.unconfirmed = others;
        }
    }

    /// Accounts for a frame that is buffered at a stalled member.
    pub(crate) fn receive_buffered(&self, state: &mut State, to: usize, from: usize) {
        let node = &mut state.nodes[to];
        if node.stalled && self.rules.on_stall == StallPolicy::AnyFrame {
            node.unconfirmed = node.unconfirmed.without(from);
        }
    }

    pub(crate) fn isolate(&self, state: &mut State, index: usize) {
        state.faults += 1;
        state.stalls += 1;
        let others = Nodes::ALL.without(index);
        let node = &mut state.nodes[index];
        node.unlinked = others;
        if self.rules.on_stall == StallPolicy::FreshContact {
            node.unconfirmed = others;
        }
    }

    pub(crate) fn link(&self, state: &mut State, one: usize, other: usize) {
        for (node, peer) in [(one, other), (other, one)] {
            let node = &mut state.nodes[node];
            node.unlinked = node.unlinked.without(peer);
            node.unconfirmed = node.unconfirmed.without(peer);
        }
    }
}
