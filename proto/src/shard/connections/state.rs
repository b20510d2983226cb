//! A shard's state for one connection.
//!
//! It lists the calls and registered users whose owners must be notified when the connection
//! closes. Both lists are bounded, and keep the most recent entries.

use std::collections::{BTreeMap, VecDeque};

use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_sip::locator::Locator;

use super::transaction_table::TransactionId;
use crate::io::Output;
use crate::shard::context::ShardContext;

/// The maximum number of calls per connection whose owners are notified when it closes. The others
/// find out when they next send.
const CALLS_MAX: usize = 32;

/// The most recently registered users whose owners are notified when the connection closes.
const USERS_MAX: usize = 8;

/// A call that has lost its connection.
#[derive(Clone, Debug)]
pub(crate) struct AffectedCall {
    /// The call's key, and a hint at its owner.
    pub(crate) locator: Locator,
    /// The branch of a request that the UA has not received, if there is one.
    pub(crate) unsent_branch: Option<String>,
}

/// The state of an open connection. An outbound one has it from its first message.
#[derive(Debug, Default)]
pub(super) struct ConnectionState {
    /// Whether the connection has carried a call or a registration. When the node runs out of
    /// capacity, it closes unproven connections first (FLOWS.md F9).
    pub(super) is_proven: bool,
    /// Whether the remote end has sent a request.
    pub(super) has_request: bool,
    /// The most recent calls on the connection that are not known to have ended.
    pub(super) calls: VecDeque<Locator>,
    /// The most recent users that registered over it.
    pub(super) users: Vec<CallId>,
    /// The bindings that have moved to other connections since the last REGISTER on this one.
    pub(super) moved_bindings: usize,
    /// Whether it belongs to a proxy or has had too many users to track, so that it may still be
    /// needed.
    pub(super) is_shared: bool,
    /// On an outbound connection, our requests and their calls.
    pub(super) requests: BTreeMap<TransactionId, Option<AffectedCall>>,
    /// The flow of an inbound connection. `None` for an outbound one.
    pub(super) inbound_flow: Option<Flow>,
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
    /// Returns whether the remote end has opened the connection.
    pub(super) fn is_inbound(&self) -> bool {
        self.inbound_flow.is_some()
    }

    /// Makes a call the most recent one on the connection, or removes it if it `has_ended`.
    pub(super) fn on_call_message(&mut self, locator: Locator, has_ended: bool) {
        if self.calls.back() != Some(&locator) || has_ended {
            self.calls.retain(|listed| listed.call != locator.call);
            if !has_ended {
                self.calls.push_back(locator);
            }
        }

        if self.calls.len() > CALLS_MAX {
            self.calls.pop_front();
        }
    }

    /// Removes the calls of a connection that has closed, so that their owners can be notified.
    pub(super) fn take_calls(&mut self) -> Vec<AffectedCall> {
        let affected = |locator| AffectedCall {
            locator,
            unsent_branch: None,
        };
        std::mem::take(&mut self.calls)
            .into_iter()
            .map(affected)
            .collect()
    }

    /// Records that a UA of this user has registered over the connection.
    pub(super) fn on_registered(&mut self, user: CallId) {
        self.users.retain(|listed| *listed != user);
        self.users.push(user);
        let excess = self.users.len().saturating_sub(USERS_MAX);
        self.users.drain(..excess);
        self.is_shared |= excess > 0;
        self.moved_bindings = 0;
    }

    /// Records that a binding has moved to another connection. Returns whether it was the last one.
    pub(super) fn on_binding_moved(&mut self) -> bool {
        self.moved_bindings = self.moved_bindings.saturating_add(1);
        !self.is_shared && self.moved_bindings == self.users.len()
    }

    /// Marks the connection as proven, and reports that to the runtime once.
    pub(super) fn mark_proven(&mut self, cx: &mut ShardContext, flow: &Flow) {
        if !self.is_proven {
            self.is_proven = true;
            cx.outbox.push(Output::ConnectionProven(flow.clone()));
        }
    }
}
