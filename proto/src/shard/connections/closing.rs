//! Decides when this shard closes a connection that still works.
//!
//! It handles three cases. A draining node closes its inbound connections, so that the UAs
//! reconnect to other members (FLOWS.md F7.2). A UA may have registered over a new connection and
//! left its old one half open (F3.2). And our connection to a peer that allows only one must make
//! way when another member becomes responsible for that peer (F6.1).

use std::collections::BTreeSet;

use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};

use super::state::DrainState;
use super::{ClosedConnection, ConnectionTable};
use crate::io::Output;
use crate::shard::context::ShardContext;

/// The interval between the checks of a [`SoleConnection`].
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Our connection to a peer that allows only one from the whole cluster.
#[derive(Debug)]
pub(super) struct SoleConnection {
    pub(super) flow: Flow,
    /// When to check whether this member is still responsible for the peer.
    pub(super) check_at: Instant,
}

impl ConnectionTable {
    /// Closes our idle connection to a peer that allows only one (`connect = "one"`) once another
    /// member is responsible for that peer.
    pub(crate) fn close_reassigned(&mut self, cx: &mut ShardContext, now: Instant) {
        for sole in self
            .sole_connections
            .iter_mut()
            .filter(|sole| sole.check_at <= now)
        {
            sole.check_at = now + CHECK_INTERVAL;

            let flow = &sole.flow;
            let assigned = cx.flows(None).assigned_connection(flow);
            let is_busy = || {
                self.transactions
                    .busy_flows()
                    .any(|busy| busy.id() == flow.id())
            };
            let is_other = |assigned: Flow| {
                assigned.ingress != flow.ingress || assigned.source() != flow.source()
            };
            if assigned.is_some_and(is_other) && !is_busy() {
                cx.outbox.push(Output::Close {
                    flow: flow.clone(),
                    graceful: false,
                });
            }
        }
    }

    /// Starts or stops closing inbound connections.
    pub(crate) fn set_draining(&mut self, draining: bool, now: Instant) {
        if draining == self.drain.is_active() {
            return;
        }

        let (before, after) = if draining {
            self.drain.begin(now);
            (DrainState::Keep, DrainState::ToClose)
        } else {
            self.drain.stop();
            (DrainState::ToClose, DrainState::Keep)
        };

        let inbound = self.open.values_mut().filter(|state| state.is_inbound());
        for state in inbound.filter(|state| state.drain == before) {
            state.drain = after;
        }
    }

    /// Returns the inbound connections that the drain still waits for, including half-closed ones,
    /// since a BYE may cross our close. Outside a drain, counts the open ones.
    pub(crate) fn remaining(&self) -> usize {
        let is_draining = self.drain.is_active();
        self.open
            .values()
            .filter(|state| state.is_inbound())
            .filter(|state| (state.drain != DrainState::Keep) == is_draining)
            .count()
    }

    /// Closes the next batch of idle connections.
    pub(crate) fn close_due(&mut self, now: Instant) -> Vec<ClosedConnection> {
        let count = self.drain.take_due(now);
        if count == 0 {
            return Vec::new();
        }

        let busy: BTreeSet<u64> = self
            .transactions
            .busy_flows()
            .filter_map(|flow| Some(flow.id()?.number))
            .collect();
        let mut idle = Vec::new();
        for (number, state) in &self.open {
            if state.drain == DrainState::ToClose && !busy.contains(number) {
                idle.push((!state.calls.is_empty(), *number));
            }
        }

        // Connections without calls come first.
        idle.sort_unstable();
        idle.into_iter()
            .take(count)
            .filter_map(|(_, number)| self.close(number))
            .collect()
    }

    /// Records that a UA has registered over another connection, and closes this one if no binding
    /// is left on it (F3.2).
    pub(crate) fn close_if_abandoned(&mut self, flow: &Flow) -> Option<ClosedConnection> {
        let number = flow.id()?.number;
        let is_abandoned = self.open.get_mut(&number)?.on_binding_moved();
        if is_abandoned {
            self.close(number)
        } else {
            None
        }
    }

    fn close(&mut self, number: u64) -> Option<ClosedConnection> {
        let state = self.open.get_mut(&number)?;
        let flow = state.inbound_flow.clone()?;
        state.drain = DrainState::Closed;
        self.peers.on_closed(&flow);
        Some(ClosedConnection {
            flow,
            calls: state.take_calls(),
        })
    }
}
