//! Finds the connection with which a peer has replaced a lost one (FLOWS.md F5.5).
//!
//! A trunk that accepts no connections can get the response to a pending request only on one that
//! it has opened itself, for some other request. The call's owner does not see that request, so it
//! sends a search to every shard. A search stays here until a connection matches or it expires.

use std::collections::BTreeMap;

use callring_base::flow::{Flow, FlowId, host_of};
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::{ConnectionSearch, PeerConnection};
use callring_sip::leg::server_key;
use callring_sip::message::Message;
use callring_sip::transaction::key::TransactionKey;

use crate::shard::context::ShardContext;

/// How long a search waits. The owner repeats it at intervals of up to 32 s.
const SEARCH_LIFETIME: Duration = Duration::from_secs(35);

/// An inbound connection of a peer.
#[derive(Debug)]
struct Candidate {
    flow: Flow,
    /// The sent-by of its first request.
    sent_by: Box<str>,
}

impl Candidate {
    /// Returns whether this connection comes from the sender of the request in `search`.
    fn matches(&self, search: &ConnectionSearch) -> bool {
        let (Some(new), Some(lost)) = (&self.flow.connection, &search.lost.connection) else {
            return false;
        };

        // A client that does not listen often puts the source port of each connection in its Via.
        let is_same_client = host_of(&self.sent_by) == host_of(&search.sent_by)
            && names_source_port(&self.sent_by, &self.flow)
            && names_source_port(&search.sent_by, &search.lost);

        self.flow.id() != search.lost.id()
            && self.flow.remote.ip().to_canonical() == search.lost.remote.ip().to_canonical()
            && new.transport == lost.transport
            && new.proven == lost.proven
            && (*self.sent_by == *search.sent_by || is_same_client)
    }

    fn report(&self, cx: &mut ShardContext, search: &ConnectionSearch) {
        if let Some(lost) = search.lost.id() {
            let found = PeerConnection::Found {
                key: search.key,
                lost,
                flow: self.flow.clone(),
            };
            cx.send_peer_connection(search.owner, found);
        }
    }
}

fn names_source_port(sent_by: &str, flow: &Flow) -> bool {
    let port = sent_by.rsplit_once(':').map(|(_, port)| port.parse());
    port == Some(Ok(flow.remote.port()))
}

/// The inbound connections of peers on one shard, and the searches that none of them matches.
#[derive(Debug, Default)]
pub(crate) struct PeerConnections {
    candidates: BTreeMap<FlowId, Candidate>,
    /// The searches and their expiry. There is at most one for each call of the cluster.
    searches: BTreeMap<CallId, (ConnectionSearch, Instant)>,
    /// When the expired searches are next removed.
    purge_at: Option<Instant>,
}

impl PeerConnections {
    /// Handles the first request on an inbound connection.
    pub(super) fn on_first_request(
        &mut self,
        cx: &mut ShardContext,
        flow: &Flow,
        request: &Message,
    ) {
        let Some(id) = flow.id().filter(|_| cx.peer_of(flow).is_some()) else {
            return;
        };
        let TransactionKey::Rfc3261 { sent_by, .. } = server_key(request) else {
            return;
        };

        let candidate = Candidate {
            flow: flow.clone(),
            sent_by: Box::from(&*sent_by),
        };
        self.searches.retain(|_, (search, _)| {
            let is_match = candidate.matches(search);
            if is_match {
                candidate.report(cx, search);
            }
            !is_match
        });
        self.candidates.insert(id, candidate);
    }

    pub(super) fn on_closed(&mut self, flow: &Flow) {
        if let Some(id) = flow.id() {
            self.candidates.remove(&id);
        }
    }

    /// Reports the newest connection that matches `search`, or else waits for one.
    pub(crate) fn on_search(
        &mut self,
        cx: &mut ShardContext,
        search: &ConnectionSearch,
        now: Instant,
    ) {
        let mut candidates = self.candidates.values();
        if let Some(candidate) = candidates.rfind(|candidate| candidate.matches(search)) {
            return candidate.report(cx, search);
        }

        let expiry = now + SEARCH_LIFETIME;
        self.searches.insert(search.key, (search.clone(), expiry));
        self.purge_at.get_or_insert(expiry);
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.purge_at
    }

    /// Removes the searches that have expired, if that is due.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.purge_at.is_some_and(|at| at <= now) {
            self.searches.retain(|_, (_, expiry)| *expiry > now);
            self.purge_at = self.searches.values().map(|(_, expiry)| *expiry).max();
        }
    }
}
