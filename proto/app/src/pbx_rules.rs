//! The settings of a PBX that depend on a phone's address or transport.
//!
//! A PBX behind callring sees only callring's address and transport, so it cannot apply such
//! settings itself. callring applies them in its place: [`Permit`] restricts the networks from
//! which a user may send requests, and [`PbxRules`] selects the media address for phones outside
//! the local networks and the transport towards the PBX.

use std::collections::BTreeMap;
use std::net::IpAddr;

use callring_sip::digest::username_of;
use callring_sip::header::HeaderName;
use callring_sip::message::Message;
use ipnet::IpNet;

/// A user name, or a prefix that ends in `*`. Case is ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserPattern(pub String);

impl UserPattern {
    /// Returns whether the pattern covers `user`, apart from its domain and its parameters.
    #[must_use]
    pub fn matches(&self, user: &str) -> bool {
        let user = user.split(['@', ';']).next().unwrap_or_default();
        match self.0.strip_suffix('*') {
            Some(prefix) => user
                .get(..prefix.len())
                .is_some_and(|start| start.eq_ignore_ascii_case(prefix)),
            None => user.eq_ignore_ascii_case(&self.0),
        }
    }
}

fn contains(networks: &[IpNet], address: IpAddr) -> bool {
    networks
        .iter()
        .any(|network| network.contains(&address.to_canonical()))
}

/// The networks from which some users may send requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permit {
    /// The users.
    pub users: UserPattern,
    /// Their networks.
    pub networks: Vec<IpNet>,
}

impl Permit {
    /// Returns a user that `request` names as its sender, and that may not send from `source`. Only
    /// the first rule that matches the user applies. A server may identify the sender by From or by
    /// the credentials, so both are checked.
    #[must_use]
    pub fn denied_user(rules: &[Self], request: &Message, source: IpAddr) -> Option<String> {
        if rules.is_empty() {
            return None;
        }

        let from_user = request.from().ok().and_then(|from| from.uri.user_text());
        let from_user = from_user.filter(|user| !user.eq_ignore_ascii_case("anonymous"));
        let credentials = request.fields().filter(|field| {
            matches!(
                field.name,
                HeaderName::Authorization | HeaderName::ProxyAuthorization
            )
        });
        // The user name is a quoted string, which may have backslash escapes.
        let login_users = credentials
            .filter_map(|field| username_of(field.value))
            .map(|login| login.replace('\\', ""));

        let is_denied = |user: &String| {
            let first_rule = rules.iter().find(|rule| rule.users.matches(user));
            first_rule.is_some_and(|rule| !contains(&rule.networks, source))
        };
        login_users.chain(from_user).find(is_denied)
    }
}

/// Where the servers of a peer accept TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsServer {
    /// The name in their certificates.
    pub name: String,
    /// The port at each server's address.
    pub port: u16,
}

/// The settings of one PBX, which is configured as a peer and may have several servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PbxRules {
    /// The networks that reach the servers at their own addresses.
    pub local_networks: Vec<IpNet>,
    /// The address at which other networks reach each server's RTP ports.
    pub external_media: BTreeMap<IpAddr, IpAddr>,
    /// The users whose requests over TCP or TLS reach the servers over the same transport.
    pub keep_transport: Vec<UserPattern>,
    /// Where the servers accept TLS.
    pub tls_server: Option<TlsServer>,
}

impl PbxRules {
    /// Returns whether SDP for `recipient` must have the servers' `external_media` addresses. That
    /// is the case if the recipient is neither in a local network nor one of those servers.
    #[must_use]
    pub fn is_external(&self, recipient: IpAddr) -> bool {
        !self.external_media.is_empty()
            && !contains(&self.local_networks, recipient)
            && !self.external_media.contains_key(&recipient.to_canonical())
    }

    /// Returns whether `keep_transport` covers this user.
    #[must_use]
    pub fn keeps_transport_of(&self, user: &str) -> bool {
        self.keep_transport
            .iter()
            .any(|pattern| pattern.matches(user))
    }
}
