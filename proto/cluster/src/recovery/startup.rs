//! Which nodes and stores are still expected back after an outage.
//!
//! A *store* is a node's persistent copy of its records, and also lists the members that had one. A
//! restarted node waits for those nodes. A running member also needs to know whether a store is
//! missing: a call that no member has may then still come back, and must not be denied with 481
//! (PROTOCOL.md rule 31).
//!
//! Each member gossips its [`RecoveryState`]: `Waiting` before it loads its store, `Recovered` for
//! a while afterwards, and then `Established`. The first two carry the members that its store
//! listed. Until a member's metadata has arrived, it is not `known`, and neither is its state.

use std::collections::BTreeMap;

use callring_base::ids::NodeId;
use callring_base::time::{Duration, Instant};

use crate::recovery::{LastMembership, RecoveryState};
use crate::view::{MemberState, View};

/// For this long a node with a store is expected back, and a request for an unknown call is
/// answered with 503 instead of 481.
pub const LATE_JOIN: Duration = Duration::from_mins(5);

/// The nodes with a store that were members at the last write, and have not rejoined.
/// `last.incarnations` has their incarnations at that time.
#[must_use]
pub fn missing_nodes(last: &LastMembership, view: &View) -> Vec<NodeId> {
    let is_back = |node: NodeId| view.live().any(|info| info.known && info.id.node == node);
    last.incarnations
        .iter()
        .map(|member| member.node)
        .filter(|node| *node != view.me.node && !is_back(*node))
        .collect()
}

/// Returns whether another member is serving already, so that this node need not wait: that member
/// has survived the outage, or has stopped waiting itself.
#[must_use]
pub fn others_serve(last: &LastMembership, view: &View) -> bool {
    view.live()
        .filter(|other| other.known && other.id != view.me)
        .any(|other| match &other.meta.recovery {
            RecoveryState::Established => true,
            // It is still the incarnation that this node knew, so it has survived.
            _ if last.incarnations.contains(&other.id) => true,
            // It has stopped waiting, and its store listed this node.
            RecoveryState::Recovered(members) => {
                members.iter().any(|member| member.node == view.me.node)
            }
            RecoveryState::NoStore | RecoveryState::Waiting(_) => false,
        })
}

/// Tracks whether a call that no member has may still come back from a store.
#[derive(Debug, Default)]
pub(crate) struct AbsentStores {
    /// The members that this one has lost, and when.
    lost: BTreeMap<NodeId, Instant>,
    /// A member that started recently lacks its own store, or a node that it waited for. A member
    /// that is still starting counts too: its answers can arrive before its metadata.
    is_incomplete: bool,
}

fn is_absent(view: &View, node: NodeId) -> bool {
    view.node(node)
        .is_none_or(|info| info.state == MemberState::Down)
}

impl AbsentStores {
    /// Takes a new view, and the members that are gone in it.
    pub(crate) fn on_view(
        &mut self,
        view: &View,
        gone: impl Iterator<Item = NodeId>,
        now: Instant,
    ) {
        self.lost.retain(|_, since| now.since(*since) < LATE_JOIN);
        self.lost.extend(gone.map(|node| (node, now)));

        self.is_incomplete = view.live().any(|member| match &member.meta.recovery {
            recovery if !member.known || recovery.is_store_unread() => true,
            RecoveryState::Waiting(_) => true,
            RecoveryState::Recovered(last) => {
                last.iter().any(|former| is_absent(view, former.node))
            }
            RecoveryState::NoStore | RecoveryState::Established => false,
        });
    }

    /// Whether a call that no member has may be in an absent store.
    pub(crate) fn may_hold_calls(&self, view: &View, copies: usize, now: Instant) -> bool {
        // A call can have lost all its copies only if at least `copies` members are missing.
        let recently_lost = self
            .lost
            .iter()
            .filter(|(node, since)| now.since(**since) < LATE_JOIN && is_absent(view, **node));
        self.is_incomplete || recently_lost.count() >= copies.max(1)
    }
}
