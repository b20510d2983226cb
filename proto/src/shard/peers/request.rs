//! Out-of-dialog requests to peers, which pings and trunk registrations have in common.

use bytes::Bytes;

use crate::shard::context::ShardContext;
use callring_app::{PeerRules, PeerTarget};
use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};
use callring_sip::transaction::client_non_invite::ClientNonInvite;

/// The response timeout, unless the next ping is due earlier. Over UDP the request has been sent
/// four times by then.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// An out-of-dialog request to a peer that has no final response yet.
#[derive(Debug)]
pub(super) struct PeerRequest {
    /// The hash ring position that is encrypted in its Via branch. It identifies the response.
    pub(super) position: u64,
    pub(super) flow: Flow,
    transaction: ClientNonInvite,
    until: Instant,
}

impl PeerRequest {
    /// Sends a request that times out after `timeout`.
    pub(super) fn start(
        cx: &mut ShardContext,
        position: u64,
        flow: Flow,
        request: Bytes,
        timeout: Duration,
        now: Instant,
    ) -> Self {
        Self {
            position,
            transaction: cx.sender().start_request(None, &flow, request, now),
            flow,
            until: now + timeout,
        }
    }

    /// Retransmits the request if that is due. Returns whether it has timed out instead.
    pub(super) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) -> bool {
        if self.until <= now {
            return true;
        }

        cx.sender()
            .retransmit(None, &self.flow, &mut self.transaction, now);
        false
    }

    pub(super) fn on_provisional(&mut self, status: u16, now: Instant) {
        self.transaction.on_response(status, now, &mut Vec::new());
    }

    /// Returns when the request is retransmitted or times out.
    pub(super) fn next_deadline(&self) -> Instant {
        let repeat = self.transaction.next_deadline();
        repeat.map_or(self.until, |at| at.min(self.until))
    }
}

/// Returns the flow to one of a peer's destinations.
pub(super) fn peer_flow(cx: &ShardContext, peer: &PeerRules, to: &PeerTarget) -> Option<Flow> {
    let name = to.host.as_deref().unwrap_or_default();
    cx.flows(None)
        .flow_with_identity(peer.identity.as_deref(), None, to.target, name)
}
