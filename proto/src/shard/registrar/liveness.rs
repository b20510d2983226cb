//! Probes the endpoints for which a PBX's returned server waits, so that an unplugged endpoint does
//! not keep the calls on a spare (NAMES.md N27).
//!
//! A server that returns after an outage gets the calls back only when the endpoints have
//! registered there again. Each endpoint that is still missing is sent OPTIONS requests, and is no
//! longer waited for if it responds to none of them.

use std::collections::BTreeMap;

use crate::shard::context::ShardContext;
use crate::shard::transport::build_probe;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_sip::message::Message;
use callring_sip::registrar::Binding;

/// The unanswered OPTIONS requests after which an endpoint is gone, and their minimum interval.
const ATTEMPTS: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The time from a response to the next request.
const PAUSE: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
struct Probe {
    /// The Call-IDs of the requests since the last response.
    unanswered: Vec<String>,
    due: Option<Instant>,
}

/// The probes of one user's endpoints, by [`Binding::id`].
#[derive(Debug, Default)]
pub(super) struct Liveness(BTreeMap<u64, Probe>);

impl Liveness {
    /// Sends a probe if one is due. Returns false if the endpoint is gone.
    pub(super) fn probe_and_check_alive(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        binding: &Binding,
        now: Instant,
    ) -> bool {
        let probe = self.0.entry(binding.id).or_default();
        // A binding behind a proxy is not probed.
        if probe.due > Some(now) || !binding.routes.is_empty() {
            return true;
        }
        if probe.unanswered.len() >= ATTEMPTS {
            return false;
        }

        // A request that has no flow counts as unanswered.
        let flow = cx.flows(key).binding_flow(&binding.flow);
        let call_id = flow.and_then(|flow| {
            let (call_id, bytes) = build_probe(&mut cx.ids, key, &binding.uri, &flow)?;
            cx.sender().send_sip(Some(key), flow, bytes);
            Some(call_id)
        });
        probe.unanswered.push(call_id.unwrap_or_default());
        probe.due = Some(now + RETRY_INTERVAL);
        true
    }

    pub(super) fn on_response(&mut self, response: &Message, now: Instant) {
        for probe in self.0.values_mut() {
            if probe.unanswered.iter().any(|id| id == response.call_id()) {
                probe.unanswered.clear();
                probe.due = Some(now + PAUSE);
            }
        }
    }

    /// Keeps only the probes of these bindings.
    pub(super) fn retain(&mut self, ids: &[u64]) {
        self.0.retain(|id, _| ids.contains(id));
    }
}
