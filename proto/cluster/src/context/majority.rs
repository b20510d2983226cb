//! Decides whether this member reaches a majority of the last view in which all members responded
//! (PROTOCOL.md section 4). A member in a minority does not act for others.
//!
//! Such a view is *settled*. The current view cannot serve for this, because a partition removes
//! members from it, and each side would soon be the majority of its own view. A view therefore
//! replaces the settled one only if it keeps most of the members that may still be running.
//!
//! A member's *port is closed* if its host has refused a connection. Its process has probably
//! stopped then, and so is not on the other side of a partition.
//!
//! The table in `context/mod.rs` defines the predicates that use this count.

use std::collections::BTreeSet;

use super::topology::Topology;
use crate::view::{MemberInfo, MemberState, View};
use callring_base::ids::{MemberId, NodeId};
use callring_base::time::Instant;

/// How many members of the settled view respond.
#[derive(Clone, Copy, Debug)]
pub(super) struct Headcount {
    /// Their number, counting this member.
    pub(super) responding: usize,
    /// They are more than half. One of two members also counts as a majority if the other's port is
    /// closed.
    pub(super) is_majority: bool,
}

/// The nodes that count towards the majority.
#[derive(Debug, Default)]
pub(crate) struct Majority {
    /// The nodes of the last view in which all members responded.
    settled: BTreeSet<NodeId>,
    /// Members whose host has refused a connection since they last responded. Their process has
    /// probably stopped.
    pub(super) port_closed: BTreeSet<MemberId>,
    /// When a port was last found closed. Frames that were in flight then disprove nothing.
    pub(super) port_closed_at: Option<Instant>,
    /// This member has started alone with stored records that name others. It counts as one of two
    /// until another joins, because it cannot tell their failure from its own lost network.
    expects_others: bool,
}

/// Returns whether the `live` nodes are enough to replace the `previous` settled view.
fn may_replace(live: &BTreeSet<NodeId>, previous: &BTreeSet<NodeId>) -> bool {
    let are_most_live =
        |nodes: &BTreeSet<NodeId>| live.intersection(nodes).count() * 2 > nodes.len();
    if previous.len() <= 1 || are_most_live(previous) {
        return true;
    }

    // New nodes count too. An operator who starts replacements for lost members has chosen the side
    // that continues.
    are_most_live(&(previous | live))
}

impl Majority {
    /// Notes that a stored record names another node.
    pub(crate) fn expect_others(&mut self, topology: &Topology) {
        self.expects_others = topology.live_others().next().is_none() && self.settled.len() <= 1;
    }

    /// Adopts the current view as settled if all its members respond, and they are more than half
    /// of the previous settled view, with or without the new members. A member that has left or is
    /// proven dead does not count. Returns whether that has restored the majority.
    pub(super) fn settle(
        &mut self,
        topology: &Topology,
        responds: impl Fn(MemberId) -> bool,
    ) -> bool {
        let view = &topology.view;
        let is_settled = |info: &MemberInfo| self.settled.contains(&info.id.node);
        let is_unchanged = view.live().count() == self.settled.len() && view.live().all(is_settled);
        if is_unchanged {
            return false;
        }

        // A node that has stopped cannot be on the other side of a partition.
        let mut previous = self.settled.clone();
        previous.retain(|node| view.node(*node).is_none_or(|info| !self.has_stopped(info)));
        let live: BTreeSet<NodeId> = view.live().map(|info| info.id.node).collect();
        let are_enough = may_replace(&live, &previous);

        let was_held = self.is_held(topology, &responds);
        // A partition removes members from the view one by one, and an idle shard may not notice
        // that the rest are lost too. A view that has shrunk is therefore not settled while any
        // member is suspect.
        let may_lose_more = !previous.is_subset(&live)
            && view.live().any(|info| info.state == MemberState::Suspect);
        let settles = are_enough && !may_lose_more && topology.live_others().all(&responds);
        self.settled = if settles { live } else { previous };
        self.expects_others &= self.settled.len() <= 1;

        !was_held && self.is_held(topology, responds)
    }

    /// Returns whether more than half of the settled view responds, counting this member. One of
    /// two is enough. A cluster of two could otherwise not survive a failure.
    /// `Headcount::is_majority` is stricter, so that `Initiative` can require the remaining member
    /// to show that endpoints still reach it.
    pub(crate) fn is_held(&self, topology: &Topology, responds: impl Fn(MemberId) -> bool) -> bool {
        let headcount = self.count(topology, responds);
        headcount.is_majority || (self.is_of_two() && headcount.responding == 1)
    }

    /// Returns the number of members that count towards the majority.
    pub(crate) fn total(&self) -> usize {
        self.settled.len() + usize::from(self.expects_others)
    }

    /// Returns whether a node counts towards the majority.
    pub(super) fn includes(&self, node: NodeId) -> bool {
        self.settled.contains(&node)
    }

    /// Returns whether exactly two members count towards the majority.
    pub(super) fn is_of_two(&self) -> bool {
        self.total() == 2
    }

    /// Counts this member and those of the settled view for which `responds` holds.
    pub(super) fn count(
        &self,
        topology: &Topology,
        responds: impl Fn(MemberId) -> bool,
    ) -> Headcount {
        let members = || {
            self.settled
                .iter()
                .filter_map(|node| topology.view.node(*node))
        };
        let responding = members()
            .filter(|info| info.id == topology.me || responds(info.id))
            .count();

        let total = self.total();
        let is_last_of_two = self.is_of_two()
            && responding == 1
            && members().any(|info| self.port_closed.contains(&info.id));
        Headcount {
            responding,
            is_majority: responding * 2 > total || total == 0 || is_last_of_two,
        }
    }

    /// Returns whether the member has left, or is down with its port closed. It cannot be across a
    /// partition then.
    pub(super) fn has_stopped(&self, info: &MemberInfo) -> bool {
        let is_dead = info.state == MemberState::Down && self.port_closed.contains(&info.id);
        is_dead || info.state == MemberState::Left
    }

    /// Returns whether the process of a member that was declared down may still run.
    pub(crate) fn may_be_running(&self, view: &View, member: MemberId) -> bool {
        view.node(member.node).is_some_and(|info| {
            info.id.incarnation.boot == member.incarnation.boot && !self.has_stopped(info)
        })
    }
}
