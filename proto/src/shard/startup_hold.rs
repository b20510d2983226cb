//! Drops SIP at start-up until the links to the other members are up.
//!
//! The node's previous incarnation may have accepted calls that only those members know of.

use callring_base::time::{Duration, Instant};
use callring_cluster::recovery::RecoveryState;

use super::common::LocalNode;

/// While a restarted member waits for the others before it restores calls from its store, the hold
/// is extended by this much at a time.
const COLD_START_EXTENSION: Duration = Duration::from_millis(200);

/// Holds SIP back at start-up.
pub(crate) struct StartupHold {
    /// The deadline of the hold, or `None` once it has ended.
    pub(crate) until: Option<Instant>,
}

impl StartupHold {
    /// Extends or ends the hold, and returns whether SIP must still be dropped. Senders retransmit
    /// (RFC 3261 17.1.1.2), and by then the other members can be queried.
    pub(crate) fn poll_active(&mut self, node: &LocalNode, now: Instant) -> bool {
        let Some(until) = self.until else {
            return false;
        };

        if node
            .view
            .live()
            .any(|member| member.meta.recovery.is_waiting())
        {
            // A message could belong to a call that the waiting member has yet to restore from its
            // store, and that no running member knows (PROTOCOL.md rule 31).
            self.until = Some(until.max(now + COLD_START_EXTENSION));
        } else if now >= until || has_joined(node) || is_standalone(node) {
            self.until = None;
        }
        self.until.is_some()
    }
}

/// Returns whether this node has no cluster address, so that it waits only for its own store. Its
/// cold start state arrives with its metadata (`known`).
fn is_standalone(node: &LocalNode) -> bool {
    let me = node.view.member(node.me());
    me.is_some_and(|me| me.known && me.cluster_addr.ip().is_unspecified())
}

/// Returns whether another member is alive, and all live members are linked and have published
/// their metadata. A member without metadata (`known`) is not on the hash ring yet, so the INVITE
/// transactions that it remembers would be looked up at another member.
fn has_joined(node: &LocalNode) -> bool {
    let me = node.me();
    let mut others = node.view.live().filter(|member| member.id != me).peekable();

    // A node with a store has already waited for the others.
    let own = node.view.member(me);
    let has_waited = own.is_some_and(|own| own.meta.recovery != RecoveryState::NoStore);
    (has_waited || others.peek().is_some())
        && others.all(|member| member.known && node.has_had_link_to(member.id))
}
