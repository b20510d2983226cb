//! Runs a shard's RFC 3263 lookups, and returns each result with its requester.
//!
//! The resolver is sans-IO. The runtime sends the queries from [`DnsLookups::poll_query`] and
//! passes the replies back. Every result, even an immediate one, is returned by
//! [`DnsLookups::poll_result`], so a requester has only one path to handle.

use std::collections::{BTreeMap, VecDeque};

use callring_app::PeerTable;
use callring_base::dns::{Question, Reply};
use callring_base::flow::{Flow, Transport};
use callring_base::ids::CallId;
use callring_base::rng::{Rng, Seed};
use callring_base::time::Instant;
use callring_sip::effect::LegId;
use callring_sip::message::Message;
use callring_sip::resolve::{
    ResolutionId, ResolveError, Resolver, SupportedTransports, TargetSet, Targets,
};
use callring_sip::uri::Uri;

use crate::shard::config::Listener;

/// The requester of a lookup.
pub(crate) enum DnsRequester {
    /// A leg whose INVITE waits for its target.
    Leg(CallId, LegId),
    /// An established leg that needs this next hop resolved.
    NextHop(CallId, LegId, String),
    /// The peer resolver, with the number of the host name.
    Peers(usize),
    /// A proxied request.
    Message(Box<UnresolvedRequest>),
}

/// A proxied request that waits for the lookup of its target.
pub(crate) struct UnresolvedRequest {
    pub(crate) request: Message,
    /// The flow on which it has arrived.
    pub(crate) flow: Flow,
    pub(crate) target: String,
}

/// The result of a lookup.
pub(crate) type DnsResult = Result<Targets, ResolveError>;

/// The pending lookups of one shard.
pub(crate) struct DnsLookups {
    resolver: Resolver,
    supported: SupportedTransports,
    requesters: BTreeMap<ResolutionId, DnsRequester>,
    /// Results that needed no DNS query.
    done: VecDeque<(DnsRequester, DnsResult)>,
}

impl DnsLookups {
    pub(crate) fn new(rng: Rng, listeners: &[Listener]) -> Self {
        // A listener that advertises a host name is assumed to use IPv4.
        let sip_listeners = || {
            listeners
                .iter()
                .filter(|listener| !listener.transport.is_web())
        };
        let is_ipv6 = |listener: &Listener| listener.advertise.starts_with('[');
        Self {
            resolver: Resolver::new(rng),
            supported: SupportedTransports {
                transports: vec![Transport::Udp],
                ipv4: sip_listeners().any(|listener| !is_ipv6(listener)),
                ipv6: sip_listeners().any(is_ipv6),
            },
            requesters: BTreeMap::new(),
            done: VecDeque::new(),
        }
    }

    /// Sets the transports on which requests can be sent.
    pub(crate) fn set_transports(&mut self, transports: Vec<Transport>) {
        self.supported.transports = transports;
    }

    /// Checks, without DNS, whether this node could reach the URI at all.
    pub(crate) fn may_reach(&self, uri: &str) -> Result<(), ResolveError> {
        let parsed = Uri::parse(uri).map_err(|_| ResolveError::Host(uri.to_owned()))?;
        self.supported.may_reach(&parsed)
    }

    /// Starts to resolve `uri`. With a `seed`, all members that get the same DNS records order the
    /// targets alike.
    pub(crate) fn begin(
        &mut self,
        uri: &str,
        requester: DnsRequester,
        seed: Option<Seed>,
        now: Instant,
    ) {
        let Ok(parsed) = Uri::parse(uri) else {
            let error = Err(ResolveError::Host(uri.to_owned()));
            return self.done.push_back((requester, error));
        };

        let resolver = &mut self.resolver;
        let id = match seed {
            Some(seed) => resolver.begin_seeded(&parsed, &self.supported, seed, now),
            None => resolver.begin(&parsed, &self.supported, now),
        };
        self.requesters.insert(id, requester);
    }

    /// Starts to resolve the next hop of an established leg.
    pub(crate) fn begin_next_hop(&mut self, key: CallId, leg: LegId, hop: &str, now: Instant) {
        self.begin(
            hop,
            DnsRequester::NextHop(key, leg, hop.to_owned()),
            None,
            now,
        );
    }

    pub(crate) fn on_reply(&mut self, question: &Question, reply: Reply, now: Instant) {
        self.resolver.on_reply(question, reply, now);
    }

    /// Times out unanswered queries.
    pub(crate) fn on_timeout(&mut self, now: Instant) {
        self.resolver.on_time(now);
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.resolver.poll_timeout()
    }

    /// Returns the next DNS query to send.
    pub(crate) fn poll_query(&mut self) -> Option<Question> {
        self.resolver.poll_question()
    }

    /// Returns the next finished lookup.
    pub(crate) fn poll_result(&mut self) -> Option<(DnsRequester, DnsResult)> {
        if self.requesters.is_empty() && self.done.is_empty() {
            return None; // fast path: this is called for every output
        }

        if let Some(done) = self.done.pop_front() {
            return Some(done);
        }
        while let Some((id, found)) = self.resolver.poll_end() {
            if let Some(requester) = self.requesters.remove(&id) {
                return Some((requester, found));
            }
        }
        None
    }
}

/// Orders the targets of a request outside a dialog, whose next hop is the URI `hop`. The server
/// that has the registration with its peer comes first, unless it is down. That peer is the `named`
/// one, or else the one at that host.
pub(crate) fn order_targets(
    targets: &Targets,
    peers: &PeerTable,
    named: Option<&str>,
    hop: &str,
) -> TargetSet {
    let mut target_set = targets.target_set();
    let at_host = || {
        let host = Uri::parse(hop).ok()?.host;
        let peer = peers.called(host.as_str(), target_set.target()?.address)?;
        Some(peer.name.as_str())
    };

    if let Some(peer) = named.or_else(at_host) {
        peers.prefer_registered_server(peer, hop, &mut target_set);
    }
    usable_first(target_set, peers)
}

/// Orders resolved targets so that those known to be down are tried last, after those that have
/// recently timed out.
pub(crate) fn usable_first(mut target_set: TargetSet, peers: &PeerTable) -> TargetSet {
    target_set.move_to_end(|target| peers.has_timed_out(target.address));
    target_set.move_to_end(|target| peers.is_down(target.address));
    target_set
}
