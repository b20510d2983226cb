//! Matches calls and messages against the trace rules, and builds trace events. The runtime stores
//! them.

use std::sync::Arc;

use callring_app::{Apps, PeerTable};
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::time::{Duration, micros};
use callring_cluster::view::View;
use callring_sip::locator::Sealer;
use callring_sip::message::Message;

use super::common::{GatedCluster, GatedOutput, position_key};
use crate::io::{Step, TraceRules};

/// The maximum number of characters of a Reason header field in a trace event.
const REASON_CHARS: usize = 80;

/// Decides which calls are traced.
#[derive(Default)]
pub(crate) struct Tracer {
    /// `None` disables trace events.
    pub(crate) rules: Option<Arc<TraceRules>>,
}

impl Tracer {
    /// Returns whether the sampling or number rules select a call with this position and these
    /// URIs.
    pub(crate) fn matches_position_or_uris(&self, position: u64, uris: &[&str]) -> bool {
        let Some(rules) = &self.rules else {
            return false;
        };
        let is_in_uris = |number: &String| uris.iter().any(|uri| uri.contains(number.as_str()));
        position.checked_rem(rules.one_in.into()) == Some(0) || rules.numbers.iter().any(is_in_uris)
    }

    /// Returns whether a message matches the rules by its own content or by its remote peer.
    pub(crate) fn matches_message(
        &self,
        apps: &Apps,
        peers: &PeerTable,
        position: u64,
        message: &Message,
        flow: &Flow,
    ) -> bool {
        let Some(rules) = self.rules.as_ref().filter(|rules| !rules.is_empty()) else {
            return false;
        };

        let ends = [message.from(), message.to()];
        let [from, to] = ends.map(|end| end.map_or("", |end| end.uri.as_str()));
        let matches = |peer: Option<&str>| rules.peers.iter().any(|traced| Some(&**traced) == peer);
        let of_peer = || {
            matches(apps.peer(peers.source_of(flow))) || matches(peers.peer_at(flow.remote.ip()))
        };

        self.matches_position_or_uris(position, &[from, to, message.request_uri()])
            || (!rules.peers.is_empty() && of_peer())
    }

    /// Returns the call of a traced message. If the message has no tag of ours, the key has only
    /// the ring position of its Call-ID.
    pub(crate) fn traced_call_of(
        &self,
        apps: &Apps,
        peers: &PeerTable,
        sealer: &Sealer,
        message: &Message,
        flow: &Flow,
    ) -> Option<CallId> {
        let call_id = message.call_id().as_bytes();
        let tags = [message.to_tag(), message.from_tag()].into_iter().flatten();
        let mut sealed = tags.filter_map(|tag| sealer.open_tag(call_id, tag));

        let bare = || position_key(sealer.position(call_id));
        let key = sealed.next().map_or_else(bare, |locator| locator.call);
        let is_traced = self.is_fully_traced(key)
            || self.matches_message(apps, peers, key.position, message, flow);
        is_traced.then_some(key)
    }

    /// Returns whether every step of the call is traced.
    pub(crate) fn is_fully_traced(&self, key: CallId) -> bool {
        let rules = self.rules.as_ref();
        rules.is_some_and(|rules| {
            (key.is_traced() && !rules.is_empty()) || rules.keys.contains(&key)
        })
    }
}

/// Builds the trace event for a message's Reason header field, if it has one.
pub(crate) fn reason_step(message: &Message, flow: &Flow) -> Option<Step> {
    let reason = message.header_named("Reason")?;
    let remote = flow.remote;
    let text = reason.chars().take(REASON_CHARS).collect();
    Some(Step::Reason { remote, text })
}

/// Builds the trace event for an output that has waited for replication for the time `held`.
pub(crate) fn released_step(
    cluster: &GatedCluster,
    view: &View,
    key: CallId,
    output: &GatedOutput,
    held: Duration,
) -> Step {
    let (version, members) = cluster.owned(key).acknowledgements();
    let names = members
        .iter()
        .map(|member| view.name(member.node).to_string());
    Step::Released {
        what: output.description().to_owned(),
        held_us: micros(held),
        version,
        copies: names.collect(),
    }
}
