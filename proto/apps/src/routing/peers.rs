//! Configured peers, and which of them a source or target belongs to.
//!
//! Several peers can share an address, such as two accounts with one carrier. An incoming call then
//! names its account, and an outgoing target ends in `;peer=NAME`.

use std::net::{IpAddr, SocketAddr};

use callring_app::pbx_rules::PbxRules;
use callring_app::{Message, PeerName, PeerRules, Source};
use callring_sip::Uri;
use callring_sip::dialog::next_hop_of;
use ipnet::IpNet;

use super::transfer_rules::Transfers;
use crate::common::header_uri;
use crate::media::commands::MediaProfile;

/// A trunk or other endpoint, identified by source address, certificate or credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The name by which routes refer to it, its limits, and its monitored addresses.
    pub rules: PeerRules,
    /// Its source networks.
    pub sources: Vec<IpNet>,
    /// Its certificate must carry one of these names, where `*.` matches one label. If empty, no
    /// certificate is required.
    pub tls_names: Vec<String>,
    /// The user that it must authenticate as, in the form `user@domain`.
    pub user: Option<String>,
    /// If true, any authenticated user matches.
    pub registered: bool,
    /// Option tags that its INVITEs may require, whichever application serves them.
    pub accept: Vec<String>,
    /// Whether it is in the trust domain (RFC 3325): its asserted identities are accepted, and it
    /// receives private ones.
    pub trusted: bool,
    /// Whether its REFERs and redirects are executed.
    pub transfers: Transfers,
    /// If true, the Allow header that it receives does not list REFER.
    pub hides_refer: bool,
    /// The media profile that it requires in relayed calls.
    pub media_profile: Option<MediaProfile>,
    /// The settings that callring applies in place of its servers, if it is a PBX.
    pub pbx_rules: PbxRules,
}

impl Peer {
    /// Returns whether `source` meets all of this peer's criteria.
    pub(super) fn matches(&self, source: Source<'_>) -> bool {
        if source.is_web_page && source.user.is_none() {
            return false;
        }

        // A peer that authenticates and has no configured address may connect from anywhere.
        // `PeerName::called` marks a host name to which calls are sent, as opposed to one from
        // which they come.
        let has_source_name = self.rules.names.iter().any(|name| !name.called);
        let requires_address = !self.sources.is_empty() || has_source_name;
        let authenticates = !self.tls_names.is_empty() || self.user.is_some() || self.registered;

        let is_at_resolved_name = source.peer == Some(self.rules.name.as_str());
        let is_at_address = is_at_resolved_name || self.is_at(source.address.to_canonical());
        let address_matches = is_at_address || (authenticates && !requires_address);

        let user_matches = self.user.is_none() || self.user.as_deref() == source.user;
        let is_registered_if_required = !self.registered || source.user.is_some();

        address_matches
            && user_matches
            && is_registered_if_required
            && (self.tls_names.is_empty() || self.matches_certificate(source.names))
    }

    /// Ranks how specific the criteria are. Of two matching peers, the more specific one wins.
    ///
    /// The weights are powers of two, so a certificate outranks a named user, which outranks any
    /// authenticated user.
    pub(super) const fn specificity(&self) -> u8 {
        let user = if self.user.is_some() { 2 } else { 0 };
        let names = if self.tls_names.is_empty() { 0 } else { 4 };
        user + names + self.registered as u8
    }

    /// Returns whether a certificate for `names` authenticates this peer (RFC 6125 6.4.3).
    fn matches_certificate(&self, names: &[String]) -> bool {
        let is_in_certificate = |configured: &String| {
            names
                .iter()
                .any(|name| match configured.strip_prefix("*.") {
                    Some(domain) => name
                        .split_once('.')
                        .is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
                    None => name.eq_ignore_ascii_case(configured),
                })
        };
        self.tls_names.iter().any(is_in_certificate)
    }

    /// Returns whether `address` is among the peer's configured networks or addresses.
    pub(super) fn is_at(&self, address: IpAddr) -> bool {
        self.sources.iter().any(|net| net.contains(&address))
            || self.rules.addresses.iter().any(|own| own.ip() == address)
    }
}

/// Splits a target into the URI to send and the peer name in its `;peer=` suffix.
pub fn split(target: &str) -> (&str, Option<&str>) {
    // The user part may contain semicolons, and the caller may have chosen it.
    match target.rsplit_once(";peer=") {
        Some((uri, name)) if !name.contains('@') => (uri, Some(name)),
        _ => (target, None),
    }
}

/// Returns the peer at `target`. Among several, it prefers the one that the target names, then the
/// first whose port matches, then the first.
pub fn peer_for_target<'p>(peers: &'p [Peer], target: &str) -> Option<&'p Peer> {
    let (target, named) = split(target);
    let address = next_hop_of(target, &[]).address();
    let host = Uri::parse(target).ok()?.host;

    let candidates = peers.iter().filter(|peer| match address {
        Some(address) => peer.is_at(address.ip().to_canonical()),
        None => peer
            .rules
            .names
            .iter()
            .any(|name| name.is_of(host.as_str())),
    });

    // `false` sorts first, and of equal keys the first is returned.
    candidates.min_by_key(|peer| {
        let has_port = address.is_some_and(|address| peer.rules.addresses.contains(&address));
        (named != Some(&peer.rules.name), !has_port)
    })
}

/// Returns whether `target` is a server: a peer that has an address or name to dial, or a host
/// among the `routed` addresses, which the routes' targets name.
pub(super) fn is_server(
    peers: &[Peer],
    mut routed: impl Iterator<Item = SocketAddr>,
    target: &str,
) -> bool {
    if let Some(peer) = peer_for_target(peers, target) {
        return !peer.rules.addresses.is_empty()
            || peer.rules.names.iter().any(|name| name.called)
            || routed.any(|address| peer.is_at(address.ip()));
    }

    let hop = next_hop_of(target, &[]).address();
    hop.is_some_and(|hop| routed.any(|address| address.ip() == hop.ip().to_canonical()))
}

/// Returns the peer that a registered user belongs to, regardless of the source address.
pub(super) fn peer_for_user<'p>(peers: &'p [Peer], user: &str) -> Option<&'p Peer> {
    let own = peers.iter().find(|peer| peer.user.as_deref() == Some(user));
    let anywhere = |peer: &Peer| {
        peer.sources.is_empty() && peer.tls_names.is_empty() && peer.rules.names.is_empty()
    };
    own.or_else(|| peers.iter().find(|peer| peer.registered && anywhere(peer)))
}

/// Returns the peer whose account `request` addresses, among those that match `source` as
/// specifically as `first`. A carrier calls the registered Contact or puts the account in To.
pub(super) fn peer_for_request<'p>(
    peers: &'p [Peer],
    first: &Peer,
    request: &Message,
    source: Source<'_>,
) -> Option<&'p Peer> {
    let matches_as_specifically = |peer: &Peer| {
        // If several peers' host names resolve to one address, `source` names only one of them.
        let is_own = |name: &PeerName| peer.rules.names.iter().any(|own| own.is_of(name.host()));
        let has_same_hosts =
            source.peer == Some(&first.rules.name) && first.rules.names.iter().all(is_own);

        let mut source = source;
        if has_same_hosts {
            source.peer = Some(&peer.rules.name);
        }
        peer.specificity() == first.specificity() && peer.matches(source)
    };

    let uris = [request.request_uri(), header_uri(request, "To")];
    uris.into_iter().find_map(|uri| {
        let user = Uri::parse(uri).ok()?.user?;
        peers.iter().find(|peer| {
            let account = peer.rules.register.as_ref();
            account.is_some_and(|account| account.user() == user) && matches_as_specifically(peer)
        })
    })
}
