//! Proxies an endpoint's REGISTER to the servers of a PBX, in turn (NAMES.md N25).
//!
//! callring lacks the password, so it cannot register the endpoint itself. It sends each refresh to
//! the server that has waited longest, and grants so little time that no server's binding expires.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::shard::common::Deadlines;
use crate::shard::context::ShardContext;
use crate::shard::registrar::{AcceptedRegister, store_accepted};
use callring_app::PeerTable;
use callring_base::flow::{Flow, Transport};
use callring_base::time::{Duration, Instant};
use callring_sip::digest::relay::server_id;
use callring_sip::header::{HeaderName, NameAddr};
use callring_sip::message::Message;
use callring_sip::registrar::{aor_of, proxied};

/// The expiry of a Contact that names none (RFC 3261 10.2.1.1).
const DEFAULT_S: u32 = 3_600;
/// The longest grant while a server has not had the endpoint's REGISTER, and while one is down.
const UNVISITED_S: u32 = 10;
const SERVER_DOWN_S: u32 = 60;
/// The most endpoints whose turns one shard keeps. Further ones stay with their first server.
const ENDPOINTS_MAX: usize = 200_000;

fn aor(request: &Message) -> Option<String> {
    aor_of(&request.to().ok()?.uri)
}

fn contacts(message: &Message) -> impl Iterator<Item = NameAddr<'_>> {
    message
        .values(HeaderName::Contact)
        .flat_map(NameAddr::parse)
}

fn expiry(message: &Message, contact: &NameAddr<'_>) -> Option<u32> {
    let own = contact
        .params
        .value("expires")
        .and_then(|one| one.parse().ok());
    own.or_else(|| message.expires())
}

/// Returns the token and the requested expiry of the first Contact that a REGISTER adds or
/// refreshes.
fn binding(request: &Message) -> Option<(String, u32)> {
    let mut all = contacts(request).map(|one| (expiry(request, &one).unwrap_or(DEFAULT_S), one));
    let (seconds, contact) = all.find(|(seconds, _)| *seconds > 0)?;
    Some((proxied::token(&aor(request)?, &contact), seconds))
}

/// Replaces the endpoint's Contacts with tokens at our address, and removes the extensions that end
/// here. Returns `None` if To has no address-of-record.
pub(super) fn rewrite(
    request: &Message,
    out: &Flow,
    headers: &mut Vec<(String, String)>,
) -> Option<()> {
    let aor = aor(request)?;
    headers.retain(
        |(name, value)| match HeaderName::from_bytes(name.as_bytes()) {
            HeaderName::Contact => value.trim() == "*",
            HeaderName::Supported
            | HeaderName::Require
            | HeaderName::RecordRoute
            | HeaderName::Path => false,
            _ => true,
        },
    );
    let transport = match out.transport() {
        Transport::Udp => String::new(),
        other => format!(";transport={}", other.uri_name()),
    };
    let bound = binding(request).map(|(token, _)| token);
    for contact in contacts(request) {
        let token = proxied::token(&aor, &contact);
        // An endpoint that has moved removes its old Contact, which may have the same token.
        if expiry(request, &contact) == Some(0) && bound.as_ref() == Some(&token) {
            continue;
        }
        let mut value = format!("<sip:{token}@{}{transport}>", out.advertise);
        for param in contact
            .params
            .iter()
            .filter(|one| one.is("expires") || one.is("q"))
        {
            value.extend([";", param.raw]);
        }
        headers.push(("Contact".to_owned(), value));
    }
    Some(())
}

/// The servers that have had each endpoint's REGISTER through this shard, the latest last. If this
/// is lost, the turns begin again.
#[derive(Default)]
pub(super) struct Rotation {
    visits: BTreeMap<u64, Vec<u32>>,
    expiries: Deadlines<u64>,
}

impl Rotation {
    /// Returns the target that is up and has waited longest for this endpoint. Of those that this
    /// shard has not tried, it is the first after `challenger`, the server that the request's
    /// credentials are for. The turns thus continue when the endpoint reaches another node.
    pub(super) fn next<'t>(
        &self,
        cx: &ShardContext,
        (request, challenger): (&Message, Option<u32>),
        targets: &'t [String],
    ) -> Option<&'t String> {
        let key = binding(request).map(|(token, _)| cx.ids.position(&token));
        let visits = key.and_then(|key| self.visits.get(&key));
        let is_challenger = |one: &String| key.is_some() && Some(server_id(one)) == challenger;
        let first = targets
            .iter()
            .position(is_challenger)
            .map_or(0, |at| at + 1);
        let (earlier, later) = targets.split_at(first);
        let in_turn = later.iter().chain(earlier);
        let up = in_turn.filter(|one| !cx.peers.is_target_down(one));
        up.min_by_key(|target| visits?.iter().position(|one| *one == server_id(target)))
    }

    /// Notes a server's rejection, so that the endpoint's next attempt goes to another.
    pub(super) fn on_rejected(&mut self, cx: &ShardContext, request: &Message, server: u32) {
        let key = binding(request).map(|(token, _)| cx.ids.position(&token));
        if let Some(visits) = key.and_then(|key| self.visits.get_mut(&key)) {
            visit(visits, server);
        }
    }

    /// Notes that `server` has granted `seconds`, and returns what the endpoint gets.
    fn grant(
        &mut self,
        key: u64,
        (server, seconds): (u32, u32),
        (peers, targets): (&PeerTable, &[String]),
        now: Instant,
    ) -> u32 {
        // Each call removes up to two expired entries, so no timer is needed.
        for expired in [(); 2].map(|()| self.expiries.pop(now)).iter().flatten() {
            self.visits.remove(expired);
        }
        if targets.len() < 2
            || self.visits.len() >= ENDPOINTS_MAX && !self.visits.contains_key(&key)
        {
            return seconds;
        }
        self.expiries
            .set(key, Some(now + Duration::from_secs(seconds.into())));
        let visits = self.visits.entry(key).or_default();
        visit(visits, server);
        let limits = targets
            .iter()
            .filter_map(|target| match peers.is_target_down(target) {
                true => Some(SERVER_DOWN_S),
                false => (!visits.contains(&server_id(target))).then_some(UNVISITED_S),
            });
        // One more share is left for a refresh that is late, or that repeats a server.
        let shares = u32::try_from(targets.len() + 1).unwrap_or(u32::MAX);
        limits.fold(seconds / shares, u32::min).max(1)
    }

    /// Handles a server's 2xx. The owner of the user's bindings sends the endpoint's response.
    pub(super) fn on_accepted(
        &mut self,
        cx: &mut ShardContext,
        (request, flow, response): (&Message, Flow, &Message),
        (server, peer, targets): (u32, &str, &[String]),
        now: Instant,
    ) -> Option<()> {
        let mut accepted = AcceptedRegister {
            user: proxied::user_at(&aor(request)?, peer),
            flow,
            bytes: Bytes::copy_from_slice(request.bytes()),
            max_s: DEFAULT_S,
            requested_s: 1,
        };
        if let Some((token, requested_s)) = binding(request) {
            let name = callring_sip::uri::unescape(&token);
            let own = contacts(response).find(|one| one.uri.user_text().as_ref() == Some(&name));
            let granted = own
                .and_then(|one| expiry(response, &one))
                .or_else(|| response.expires());
            let granted = (server, granted.unwrap_or(requested_s).max(1));
            accepted.max_s =
                self.grant(cx.ids.position(&token), granted, (&cx.peers, targets), now);
            accepted.requested_s = requested_s;
        }
        store_accepted(cx, accepted, now);
        Some(())
    }
}

fn visit(visits: &mut Vec<u32>, server: u32) {
    visits.retain(|one| *one != server);
    visits.push(server);
}
