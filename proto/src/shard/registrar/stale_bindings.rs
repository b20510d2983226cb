//! Removes the stale binding of a restarted UA (FLOWS.md F3.2).
//!
//! A REGISTER with a new Call-ID and the instance ID of an existing binding comes from a restarted
//! UA, or from another UA with the same ID. The old binding is probed with OPTIONS and removed if
//! it does not respond. Probes are not replicated: if this member fails, the old binding just
//! expires.

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_sip::message::Message;
use callring_sip::registrar::{Binding, Bindings};

use super::pushes::{PushReason, push_task};
use super::record::user_of;
use crate::shard::common::Deadlines;
use crate::shard::context::ShardContext;
use crate::shard::transport::build_probe;

/// The number of OPTIONS sent, a second apart.
const ATTEMPTS: u8 = 5;
const PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of probes per shard. Beyond it, the old binding is left to expire.
const OPEN_MAX: usize = 16_384;

/// The user's record key, and the [`Binding::id`] of the old binding.
type BindingKey = (CallId, u64);

#[derive(Debug)]
struct BindingProbe {
    /// The flow of the new binding.
    new_flow: Flow,
    flow: Flow,
    call_id: String,
    bytes: Bytes,
    attempts_left: u8,
}

/// A binding that has not responded to its probe, and is to be replaced.
pub(super) struct StaleBinding {
    /// The user's record key.
    pub(super) key: CallId,
    pub(super) old_flow: Flow,
    pub(super) new_flow: Flow,
}

#[derive(Debug, Default)]
pub(super) struct StaleBindings {
    open: BTreeMap<BindingKey, BindingProbe>,
    due: Deadlines<BindingKey>,
}

impl StaleBindings {
    /// Probes the older bindings of the instance that has just registered over `flow`.
    pub(super) fn on_registered(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        bindings: &Bindings,
        flow: &Flow,
        now: Instant,
    ) {
        if !bindings.has_several() {
            return;
        }

        let current_bindings = bindings.current();
        let is_new = |binding: &&Binding| binding.flow == *flow && binding.instance.is_some();
        let Some(new) = current_bindings.iter().find(is_new) else {
            return;
        };

        for old in &current_bindings {
            let binding_key = (key, old.id);
            let is_same_ua = (&old.instance, old.reg_id) == (&new.instance, new.reg_id);
            // A UA that is behind a proxy or asleep may be silent and still valid.
            let sleeps =
                || push_task(cx, user_of(bindings), old, PushReason::Message("")).is_some();
            let needs_probe = is_same_ua && old.flow != *flow && old.routes.is_empty() && !sleeps();

            if needs_probe
                && self.open.len() < OPEN_MAX
                && !self.open.contains_key(&binding_key)
                && cx.flows(key).binding_flow(&old.flow).as_ref() == Some(&old.flow)
                && let Some((call_id, bytes)) = build_probe(&mut cx.ids, key, &old.uri, &old.flow)
            {
                let probe = BindingProbe {
                    new_flow: flow.clone(),
                    flow: old.flow.clone(),
                    call_id,
                    bytes,
                    attempts_left: ATTEMPTS,
                };
                self.open.insert(binding_key, probe);
                self.due.set(binding_key, Some(now + PAUSE));
            }
        }
    }

    /// Cancels the probes of a UA that has responded or registered again.
    pub(super) fn on_message(&mut self, key: CallId, message: &Message, flow: &Flow) {
        let is_alive = |_: &BindingKey, probe: &mut BindingProbe| {
            probe.call_id == message.call_id() || probe.flow.remote == flow.remote
        };
        for (binding_key, _) in self.open.extract_if((key, 0)..=(key, u64::MAX), is_alive) {
            self.due.set(binding_key, None);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.due.next()
    }

    /// Sends the next probe that is due. Returns its binding if it has timed out instead.
    pub(super) fn poll(&mut self, cx: &mut ShardContext, now: Instant) -> Option<StaleBinding> {
        let binding_key @ (key, _) = self.due.pop(now)?;
        let mut probe = self.open.remove(&binding_key)?;
        // Silence proves nothing if the member that has the flow is unreachable, because the
        // response could be lost there.
        let is_usable = cx.flows(key).binding_flow(&probe.flow).as_ref() == Some(&probe.flow);
        if !cx.cluster.owned(key).is_active() || !is_usable {
            return None;
        }

        if probe.attempts_left == 0 {
            return Some(StaleBinding {
                key,
                old_flow: probe.flow,
                new_flow: probe.new_flow,
            });
        }

        probe.attempts_left -= 1;

        cx.sender()
            .send_sip(Some(key), probe.flow.clone(), probe.bytes.clone());
        self.open.insert(binding_key, probe);
        self.due.set(binding_key, Some(now + PAUSE));
        None
    }
}
