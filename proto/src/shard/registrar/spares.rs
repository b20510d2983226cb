//! Tracks the endpoints that are not registered at every server of their PBX (NAMES.md N27). All
//! state here is derived from the users' records.
//!
//! A *gap* is an endpoint that one server lacks or refuses. While a preferred server waits for an
//! endpoint that a later server has, the later one *substitutes* for it and keeps the calls. A
//! *review* recomputes one user's gaps from the record, and updates the counts of substitutions in
//! the peer table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use callring_app::PeerTable;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_sip::message::Message;
use callring_sip::registrar::at_servers::EndpointAtServers;
use callring_sip::registrar::{Bindings, proxied};

use super::liveness::Liveness;
use super::message_fork::ForwardedMessage;
use super::record::{DUE_MAX, load_bindings, store_bindings, user_of};
use super::server_outcome::is_transient;
use super::server_request::ServerRequest;
use crate::io::MissingRegistration;
use crate::shard::common::{Deadlines, earliest};
use crate::shard::context::ShardContext;

/// The interval at which a user with gaps is reviewed. If the record has moved, its new owner
/// reports the gaps meanwhile.
const REVIEW_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of missing registrations that one shard lists.
const LISTED_MAX: usize = 100;

/// What the servers lack of one user.
#[derive(Debug, Default)]
struct Gaps {
    user: String,
    /// The targets that lack or refuse an endpoint, each with the status of its refusal.
    missing: BTreeMap<String, Option<u16>>,
    /// Each target that waits for an endpoint, with a later one that knows it.
    substitutions: BTreeSet<[String; 2]>,
    /// The probes of the endpoints for which a server waits.
    liveness: Liveness,
}

impl Gaps {
    /// Adds the servers that lack or refuse `endpoint`, and their substitutes. An endpoint is
    /// *known* at a server if its registration there is not in doubt and lasts until the next
    /// refresh.
    fn add(&mut self, endpoint: &EndpointAtServers) {
        let servers = &endpoint.servers;
        // Another device may have replaced the endpoint at all servers.
        if !servers.iter().any(|server| endpoint.is_known_at(server)) {
            return;
        }

        for (index, server) in servers.iter().enumerate() {
            let is_refused = server.refusal.is_some_and(|status| !is_transient(status));
            if endpoint.is_known_at(server) && !is_refused {
                continue;
            }
            self.missing.insert(server.target.clone(), server.refusal);

            if !is_refused && server.is_awaiting {
                let later = servers[index + 1..].iter();
                let pairs = later
                    .filter(|other| endpoint.is_known_at(other))
                    .map(|other| [server.target.clone(), other.target.clone()]);
                self.substitutions.extend(pairs);
            }
        }
    }

    /// Adds `change`, which is 1 or -1, to the peer table's count of each substitution.
    fn adjust_substitution_counts(&self, peers: &mut PeerTable, change: i32, now: Instant) {
        for [preferred, substitute] in &self.substitutions {
            peers.count_substitution(preferred, substitute, change, now);
        }
    }
}

/// The users of this shard that register at several servers.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    /// When each user is next reviewed.
    reviews: Deadlines<CallId>,
    /// The users that have gaps.
    gaps: BTreeMap<CallId, Gaps>,
    /// The servers that qualify their endpoints: they ping them with OPTIONS, and send no calls to
    /// those that have missed a ping.
    qualifying: BTreeSet<SocketAddr>,
    /// When the peer table's outages and substitutions must next be updated.
    next_peer_update: Option<Instant>,
}

impl Spares {
    /// Schedules the review of a record that this shard has got or changed.
    pub(super) fn schedule(&mut self, key: CallId, bindings: &Bindings, now: Instant) {
        if bindings.at_servers.version > 0 {
            self.reviews.set(key, Some(now));
        }
    }

    /// Updates the peer table's outages and substitutions. If a further server may be restarting,
    /// all users are reviewed.
    pub(crate) fn on_peers_changed(&mut self, cx: &mut ShardContext, now: Instant) {
        let before = cx.peers.restarting_servers().clone();
        self.next_peer_update = earliest([
            cx.peers.update_outages(now),
            cx.peers.update_substitutions(cx.node.member_failed_at, now),
        ]);

        if !cx.peers.restarting_servers().is_subset(&before) {
            for key in Vec::from_iter(self.reviews.times().keys().copied()) {
                self.reviews.set(key, Some(now));
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        earliest([self.reviews.next(), self.next_peer_update])
    }

    pub(super) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        if self.next_peer_update.is_some_and(|at| at <= now) {
            self.on_peers_changed(cx, now);
        }

        for _ in 0..DUE_MAX {
            let Some(key) = self.reviews.pop(now) else {
                break;
            };
            self.review(cx, key, now);
        }
    }

    /// Returns whether a target may reject calls to endpoints although it has their Contacts.
    fn is_requalifying(&self, peers: &PeerTable, target: &str, now: Instant) -> bool {
        self.qualifying
            .iter()
            .any(|server| peers.is_requalifying(*server, now) && peers.leads_to(target, *server))
    }

    /// Withdraws a user's gaps from the peer table's counts. Returns the part that the next review
    /// keeps: the probes, and the substitutions for servers that are still requalifying.
    fn take_gaps(&mut self, peers: &mut PeerTable, key: CallId, now: Instant) -> Gaps {
        let Some(mut old) = self.gaps.remove(&key) else {
            return Gaps::default();
        };

        old.adjust_substitution_counts(peers, -1, now);
        old.substitutions
            .retain(|[preferred, _]| self.is_requalifying(peers, preferred, now));
        Gaps {
            liveness: old.liveness,
            substitutions: old.substitutions,
            ..Gaps::default()
        }
    }

    /// Recomputes a user's gaps from the record, and schedules the next review.
    fn review(&mut self, cx: &mut ShardContext, key: CallId, now: Instant) {
        let mut gaps = self.take_gaps(&mut cx.peers, key, now);
        let mut bindings = load_bindings(cx, key, now).unwrap_or_default();
        let mut has_changed = mark_registrations_in_doubt(&cx.peers, &mut bindings);
        // The next review is due after the shortest of these times.
        let mut review_delays = Vec::new();
        // Each endpoint is probed through only one of its bindings.
        let mut probed_endpoints = Vec::new();
        let mut probed_bindings = Vec::new();
        for binding in bindings.current() {
            // The user stays scheduled while it has a binding, even if the endpoint's refresh is
            // late, because only scheduled users are reviewed at a server's next outage.
            review_delays.push(Duration::from_secs(binding.expires_s.into()));

            let id = proxied::endpoint_id(&binding);
            let Some(endpoint) = bindings
                .at_servers
                .endpoints
                .iter_mut()
                .find(|entry| entry.id == id && entry.refresh_ms > 0)
            else {
                continue;
            };

            if delays_return(&cx.peers, endpoint) && !probed_endpoints.contains(&id) {
                probed_endpoints.push(id);
                probed_bindings.push(binding.id);
                let is_alive = gaps.liveness.probe_and_check_alive(cx, key, &binding, now);
                if !is_alive {
                    // The endpoint has gone, so no server waits for it any longer.
                    endpoint.refresh_ms = 0;
                    has_changed = true;
                    review_delays.push(REVIEW_INTERVAL);
                    continue;
                }
            }
            gaps.add(endpoint);
            review_delays.push(Duration::from_millis(endpoint.refresh_ms.into()));
        }

        gaps.liveness.retain(&probed_bindings);

        // A member that is cut off may lack the responses of servers and endpoints.
        if has_changed && cx.cluster.connectivity_mut().may_act(key, now) {
            bindings.at_servers.version += 1;
            store_bindings(cx, key, &bindings, now);
        }

        if !gaps.missing.is_empty() || !gaps.substitutions.is_empty() {
            gaps.adjust_substitution_counts(&mut cx.peers, 1, now);
            proxied::bare_user(user_of(&bindings)).clone_into(&mut gaps.user);
            self.gaps.insert(key, gaps);
            review_delays.push(REVIEW_INTERVAL);
        }
        let wait = review_delays.into_iter().min();
        self.reviews.set(key, wait.map(|wait| now + wait));
    }

    pub(super) fn on_response(&mut self, key: CallId, response: &Message, now: Instant) {
        if let Some(gaps) = self.gaps.get_mut(&key) {
            gaps.liveness.on_response(response, now);
        }
    }

    /// Notes a server's request for an endpoint, which shows that the server has kept the Contact.
    pub(super) fn on_request(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        forwarded: &ForwardedMessage,
        now: Instant,
    ) {
        let Some(request) = ServerRequest::of(cx, &forwarded.flow, forwarded.instance.as_deref())
        else {
            return;
        };
        let mut bindings = load_bindings(cx, key, now).unwrap_or_default();
        let Some((endpoint, index)) = request.find_entry(&cx.peers, &mut bindings) else {
            return;
        };

        if forwarded.bytes.starts_with(b"OPTIONS ") {
            self.qualifying.insert(request.server);
        }

        if endpoint.servers[index].is_in_doubt {
            endpoint.servers[index].is_in_doubt = false;
            bindings.at_servers.version += 1;
            store_bindings(cx, key, &bindings, now);
            // A server that starts may send this before it responds to a ping.
            let is_still_restarting = cx.peers.restarting_servers().contains(&request.server);
            let review_at = if is_still_restarting {
                now + REVIEW_INTERVAL
            } else {
                now
            };
            self.reviews.set(key, Some(review_at));
        }
    }

    /// Lists the users that a running server lacks or refuses.
    pub(crate) fn missing(&self, peers: &PeerTable) -> Vec<MissingRegistration> {
        let all = self.gaps.values().flat_map(|gaps| {
            gaps.missing
                .iter()
                .filter(|(target, _)| !peers.is_target_down(target))
                .map(|(target, status)| MissingRegistration {
                    server: target.trim_start_matches("sip:").to_owned(),
                    user: gaps.user.clone(),
                    status: *status,
                })
        });
        all.take(LISTED_MAX).collect()
    }
}

/// Returns whether a running server waits for this endpoint before it gets the calls back.
fn delays_return(peers: &PeerTable, endpoint: &EndpointAtServers) -> bool {
    let active = peers.active_target(&endpoint.servers).unwrap_or_default();
    endpoint.servers[..active].iter().any(|server| {
        server.is_awaiting && !endpoint.is_known_at(server) && !peers.is_target_down(&server.target)
    })
}

/// A server that has been down may have lost its registrations. Marks those as in doubt, which they
/// remain until the server uses or accepts them again. Returns whether any was newly marked.
fn mark_registrations_in_doubt(peers: &PeerTable, bindings: &mut Bindings) -> bool {
    let mut has_changed = false;
    let endpoints = bindings.at_servers.endpoints.iter_mut();

    for server in endpoints.flat_map(|endpoint| &mut endpoint.servers) {
        if server.is_in_doubt || server.left_ms == 0 {
            continue;
        }

        let is_restarting = peers
            .restarting_servers()
            .iter()
            .any(|address| peers.leads_to(&server.target, *address));
        if is_restarting && peers.is_target_down(&server.target) {
            server.is_in_doubt = true;
            server.is_awaiting = true;
            has_changed = true;
        }
    }
    has_changed
}
