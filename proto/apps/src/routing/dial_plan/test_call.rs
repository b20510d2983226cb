//! Turns an operator's description of a call into the INVITE and the source for a dry run.
//!
//! The description may be as short as a number. The missing parts get the values that a real caller
//! would have: the address, certificate and user of the named peer, and the registrar's first
//! domain as the host.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use callring_app::{Message, Source};
use callring_sip::uri::{USER_UNRESERVED, user_address};
use callring_sip::{NameAddr, Uri};

use super::route::RoutingConfig;
use crate::routing::Peer;
use crate::routing::template::percent_encode;

/// A call to test a dial plan with. Only `uri` is required.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TestCall {
    /// The Request-URI. A number or user name alone is addressed to the node.
    pub uri: String,
    /// From, as an address, a URI or a user name. The default is `user`, or else `caller`.
    pub from: Option<String>,
    /// To, written like `from`. The default is the Request-URI.
    pub to: Option<String>,
    /// The peer whose address, certificate and user the caller has.
    pub peer: Option<String>,
    /// The user that the caller has authenticated as, with or without a domain.
    pub user: Option<String>,
    /// The caller's IP address.
    pub source: Option<IpAddr>,
    /// Further header fields, each as `Name: value`.
    pub headers: Vec<String>,
}

/// The owned form of a [`Source`].
pub(super) struct TestCaller {
    address: IpAddr,
    peer: Option<String>,
    names: Vec<String>,
    user: Option<String>,
}

impl TestCaller {
    pub(super) fn source(&self) -> Source<'_> {
        Source {
            peer: self.peer.as_deref(),
            names: &self.names,
            user: self.user.as_deref(),
            ..Source::from(self.address)
        }
    }
}

impl TestCall {
    /// Returns a caller that meets the criteria of `peer`, unless `user` or `source` overrides
    /// them.
    pub(super) fn caller(&self, table: &RoutingConfig) -> Result<TestCaller, String> {
        let peer = self.peer.as_deref().map(|name| find_peer(table, name));
        let peer = peer.transpose()?;
        let user = self.user.as_deref().map(|user| qualify(table, user));
        let user = match user.transpose()? {
            Some(user) => Some(user),
            None => peer.and_then(|peer| peer.user.clone()),
        };

        if let Some(peer) = peer.filter(|peer| peer.registered && user.is_none()) {
            let name = peer.rules.name.escape_debug();
            return Err(format!(
                "callers of the peer \"{name}\" authenticate; name a user too"
            ));
        }

        let address = self.source.or_else(|| peer.and_then(address_of));
        let names = peer.iter().flat_map(|peer| &peer.tls_names);

        Ok(TestCaller {
            address: address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            // A peer with host names is recognised as if one of them resolved to the address.
            peer: if address.is_none() {
                self.peer.clone()
            } else {
                None
            },
            names: names.map(|name| name.replace('*', "host")).collect(),
            user,
        })
    }

    /// Builds the INVITE of this call. `ours` is its host if the registrar has no domain.
    pub(super) fn invite(
        &self,
        table: &RoutingConfig,
        caller: &TestCaller,
        ours: &str,
    ) -> Result<Message, String> {
        let host = table.domains.first().map_or(ours, String::as_str);
        let uri = complete_uri(&self.uri, host);
        let is_valid = Uri::parse(&uri).is_ok_and(|uri| !uri.has_headers());
        if !is_valid || self.uri.is_empty() {
            let shown = self.uri.escape_debug();
            return Err(format!(
                "\"{shown}\" is not a valid URI, e.g. sip:0301234@example.com"
            ));
        }

        let from = match (&self.from, &caller.user) {
            (None, Some(user)) => user_address(user),
            (from, _) => complete_address(from.as_deref().unwrap_or("caller"), host)?,
        };
        let to = complete_address(self.to.as_deref().unwrap_or(&uri), host)?;

        let mut text = format!(
            "INVITE {uri} SIP/2.0\r\nVia: SIP/2.0/UDP caller.invalid;branch=z9hG4bK1\r\n\
             From: {from};tag=1\r\nTo: {to}\r\nCall-ID: 1\r\nCSeq: 1 INVITE\r\n"
        );
        for header in &self.headers {
            if !header.contains(':') || header.contains(char::is_control) {
                let shown = header.escape_debug();
                return Err(format!(
                    "\"{shown}\" is not a header; expected \"Name: value\""
                ));
            }
            text += &format!("{}\r\n", header.trim());
        }

        let invite = Message::parse((text + "\r\n").into());
        invite.map_err(|error| format!("the INVITE is not valid: {error}"))
    }
}

/// Returns an address from which `peer` may call: one in its first source network, or else its
/// first configured address.
fn address_of(peer: &Peer) -> Option<IpAddr> {
    let in_network = peer.sources.first().and_then(|net| net.hosts().next());
    in_network.or_else(|| peer.rules.addresses.first().map(SocketAddr::ip))
}

fn find_peer<'t>(table: &'t RoutingConfig, name: &str) -> Result<&'t Peer, String> {
    let peer = table.peers.iter().find(|peer| peer.rules.name == name);
    peer.ok_or_else(|| {
        let names: Vec<_> = table.peers.iter().map(|peer| &peer.rules.name).collect();
        format!(
            "no peer is named \"{}\"; the peers are {names:?}",
            name.escape_debug()
        )
    })
}

/// Returns `name@domain`, in the registrar's first domain unless `user` names another.
fn qualify(table: &RoutingConfig, user: &str) -> Result<String, String> {
    let first = table.domains.first();
    let first = first.ok_or("no caller can authenticate, because no users are configured")?;
    let (name, domain) = user.rsplit_once('@').unwrap_or((user, first));

    let is_registrar_domain = table
        .domains
        .iter()
        .any(|ours| ours.eq_ignore_ascii_case(domain));
    if !is_registrar_domain {
        let domain = domain.escape_debug();
        let ours = table.domains.join(", ");
        return Err(format!(
            "\"{domain}\" is not one of the registrar's domains: {ours}"
        ));
    }

    Ok(format!("{name}@{}", domain.to_ascii_lowercase()))
}

/// Adds the scheme, and then `host`, to a URI that lacks them.
fn complete_uri(text: &str, host: &str) -> String {
    match text
        .find([':', '@'])
        .and_then(|index| text.as_bytes().get(index))
    {
        Some(b':') => text.to_owned(),
        Some(_) => format!("sip:{text}"),
        None => format!("sip:{}@{host}", percent_encode(text, USER_UNRESERVED)),
    }
}

fn complete_address(text: &str, host: &str) -> Result<String, String> {
    let address = match text.contains('<') {
        true => text.trim().to_owned(),
        false => format!("<{}>", complete_uri(text, host)),
    };

    let is_valid = NameAddr::parse(&address).is_ok() && address.ends_with('>');
    if is_valid && !address.contains(char::is_control) {
        return Ok(address);
    }

    let shown = text.escape_debug();
    Err(format!(
        "\"{shown}\" is not a valid address, e.g. '\"Alice\" <sip:201@example.com>'"
    ))
}
