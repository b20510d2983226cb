//! Decides when callring responds to a server's OPTIONS request in place of an endpoint.
//!
//! A PBX's server checks its registered endpoints with OPTIONS requests, called *qualifies*, and
//! sends no calls to an endpoint that has missed one. A call can wait for an endpoint that is
//! reconnecting, and can wake a sleeping one by push, so callring responds for those.
//!
//! A binding's `is_there` is false once its connection is known to be closed.

use std::collections::BTreeSet;

use callring_base::flow::FlowId;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_sip::registrar::{Binding, Bindings, Callee, proxied};

use super::pushes::can_wake;
use super::record::{DUE_MAX, load_bindings, store_bindings, user_of};
use crate::shard::common::Deadlines;
use crate::shard::context::ShardContext;

/// How long an endpoint counts as reconnecting after the loss of its connection is noticed.
const RECONNECT_TIME: Duration = Duration::from_secs(32);

/// The lost connections of this shard's bindings. An entry outlives its binding by at most
/// [`RECONNECT_TIME`].
#[derive(Debug, Default)]
pub(super) struct Reconnecting {
    /// When each connection is next examined.
    due: Deadlines<(CallId, FlowId)>,
    /// The connections of failed members whose endpoints have not returned in time. The record does
    /// not list them as closed, because the member may only be cut off.
    overdue: BTreeSet<(CallId, FlowId)>,
}

impl Reconnecting {
    pub(super) fn on_connection_lost(&mut self, key: CallId, flow: FlowId, now: Instant) {
        if !self.due.times().contains_key(&(key, flow)) {
            self.due.set((key, flow), Some(now + RECONNECT_TIME));
        }
    }

    /// Notes the connections that have ended with the record's previous owner.
    pub(super) fn on_owned(
        &mut self,
        cx: &ShardContext,
        key: CallId,
        bindings: &Bindings,
        now: Instant,
    ) {
        for binding in bindings.current() {
            let member = cx.node.view.node(binding.flow.ingress);
            let is_drained = !binding.is_there && member.is_some_and(|member| member.meta.draining);
            if let Some(flow) = binding.flow.id()
                && (is_drained || has_lost_member(cx, key, &binding))
            {
                self.on_connection_lost(key, flow, now);
            }
        }
    }

    /// Returns whether the endpoint that `instance` selects is reconnecting or can be woken. If the
    /// member with its connection has failed, also starts to wait for it, and requests a reset.
    pub(super) fn check_endpoint(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        instance: Option<&str>,
        now: Instant,
    ) -> bool {
        let bindings = load_bindings(cx, key, now).unwrap_or_default();
        let user = user_of(&bindings);
        let current_bindings = bindings.current();
        let callee = Callee { user, instance };
        let is_selected = |binding: &&Binding| {
            callee.means(binding) && !proxied::is_superseded(binding, &current_bindings)
        };

        current_bindings.iter().filter(is_selected).any(|binding| {
            let Some(flow) = binding.flow.id() else {
                // An endpoint on UDP has no connection to lose.
                return can_wake(cx, binding);
            };
            if has_lost_member(cx, key, binding) {
                // An idle endpoint does not notice the failure of a machine (FLOWS.md F4.1).
                cx.sender().request_reset(&binding.flow, Some(key));
                self.on_connection_lost(key, flow, now);
            }

            let is_lost = self.due.times().contains_key(&(key, flow));
            can_wake(cx, binding) || (is_lost && !self.overdue.contains(&(key, flow)))
        })
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.due.next()
    }

    /// Stops waiting for the endpoints that have not returned.
    pub(super) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        for _ in 0..DUE_MAX {
            let Some((key, flow)) = self.due.pop(now) else {
                return;
            };
            self.overdue.remove(&(key, flow));
            if !cx.cluster.owned(key).is_active() {
                continue;
            }
            let Some(bindings) = load_bindings(cx, key, now) else {
                continue;
            };

            match bindings
                .current()
                .iter()
                .find(|binding| binding.flow.id() == Some(flow))
            {
                Some(binding) if has_lost_member(cx, key, binding) => {
                    self.overdue.insert((key, flow));
                    self.on_connection_lost(key, flow, now);
                }
                // The next owner must not wait for this endpoint again.
                Some(binding) if !binding.is_there => store_bindings(cx, key, &bindings, now),
                _ => {}
            }
        }
    }
}

/// Returns whether the member with the binding's connection has failed.
fn has_lost_member(cx: &ShardContext, key: CallId, binding: &Binding) -> bool {
    binding.is_there && !cx.flows(key).can_reach(binding)
}
