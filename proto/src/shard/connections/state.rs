//! A shard's state for one connection.

use std::collections::{BTreeMap, VecDeque};

use crate::io::Output;
use crate::shard::context::ShardContext;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_sip::locator::Locator;

/// The most recently registered users whose owners are notified when the connection closes.
const USERS_MAX: usize = 8;

/// A call that lost its connection, and the branch of a request that its UA has not received.
pub(crate) type AffectedCall = (Locator, Option<String>);

/// The state of an open connection. An outbound one has it from its first message.
#[derive(Debug, Default)]
pub(super) struct ConnectionState {
    /// Whether the remote end has had a call or has registered.
    pub(super) known: bool,
    /// The most recent calls on the connection that are not known to have ended.
    pub(super) calls: VecDeque<Locator>,
    /// The most recent users that registered over it.
    pub(super) users: Vec<CallId>,
    /// The bindings that have moved to other connections since the last REGISTER on this one.
    pub(super) moved: usize,
    /// Whether it belongs to a proxy or has had too many users to track, so that it may still be
    /// needed.
    pub(super) shared: bool,
    /// On an outbound connection, our requests and their calls.
    pub(super) requests: BTreeMap<u128, Option<AffectedCall>>,
    /// The flow of an inbound connection. `None` for an outbound one.
    pub(super) flow: Option<Flow>,
    pub(super) drain: DrainState,
    /// Whether the send queue is congested.
    pub(super) congested: bool,
}

/// What happens to a connection while this member drains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DrainState {
    /// It stays open. A UA that connects during a drain has found no other member.
    #[default]
    Keep,
    /// It will be closed.
    ToClose,
    /// It is closed for sending. Incoming messages are still accepted.
    Closed,
}

impl ConnectionState {
    /// Records that a UA of this user has registered over the connection.
    pub(super) fn on_registered(&mut self, user: CallId) {
        self.users.retain(|known| *known != user);
        self.users.push(user);
        let excess = self.users.len().saturating_sub(USERS_MAX);
        self.users.drain(..excess);
        self.shared |= excess > 0;
        self.moved = 0;
    }

    /// Records that a binding has moved to another connection. Returns whether it was the last one.
    pub(super) fn on_binding_moved(&mut self) -> bool {
        self.moved = self.moved.saturating_add(1);
        !self.shared && self.moved == self.users.len()
    }

    /// Marks the remote end as known, which protects the connection from eviction.
    pub(super) fn mark_known(&mut self, cx: &mut ShardContext, flow: &Flow) {
        if !self.known {
            self.known = true;
            cx.outbox.push(Output::Known(flow.clone()));
        }
    }
}
