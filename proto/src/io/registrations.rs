//! Listings of registered users and their bindings.

use std::net::SocketAddr;

use callring_base::ids::{CallId, MemberId, NodeId, Version};
use callring_sip::registrar::proxied::bare_user;
use serde::{Deserialize, Serialize};

/// Selects the users to list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserFilter {
    /// The maximum number of users to return.
    pub limit: usize,
    /// Only this user: `alice@example.com`, or `alice` in any domain.
    pub user: Option<String>,
    /// Only users whose address of record, such as `sip:alice@example.com`, contains this text in
    /// any case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub search: Option<String>,
    /// Only bindings that were registered through this node.
    pub member: Option<NodeId>,
    /// Lists the proxied subscriptions instead, one in each entry.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub subscriptions: bool,
    /// The members that list their own records. If set, the replicas of all others are listed too.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing_owners: Option<Vec<MemberId>>,
}

impl UserFilter {
    /// Returns whether `user` matches.
    #[must_use]
    pub fn matches(&self, user: &str) -> bool {
        let name = user.rsplit_once('@').map_or(user, |(name, _)| name);
        let wanted = self.user.as_ref();
        let contains = |text: &String| {
            let address = format!("sip:{user}").to_lowercase();
            address.contains(&text.to_lowercase())
        };
        wanted.is_none_or(|wanted| [user, bare_user(user), name].contains(&wanted.as_str()))
            && self.search.as_ref().is_none_or(contains)
    }
}

/// A user and the user's bindings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSummary {
    /// The key of the record that holds the bindings.
    pub key: CallId,
    /// The address-of-record, such as `alice@example.com`.
    pub user: String,
    /// The owner, according to the record.
    pub owner: MemberId,
    /// The members that hold replicas, according to the record.
    pub replicas: Vec<MemberId>,
    /// Changes of owner so far, plus one.
    pub epoch: u32,
    /// The number of replicated changes.
    pub version: Version,
    /// The bindings, most preferred first.
    #[serde(rename = "phones")]
    pub bindings: Vec<BindingSummary>,
    /// The user's subscription, if the filter asks for those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subscription: Option<SubscriptionSummary>,
}

/// A subscription that an endpoint has at a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionSummary {
    /// The address in To.
    pub resource: String,
    /// The Event header field.
    pub event: String,
    /// The server that has accepted it.
    pub server: SocketAddr,
    /// Seconds until it expires.
    pub expires_s: u32,
}

/// One binding of a registered user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingSummary {
    /// The Contact URI.
    pub uri: String,
    /// The `q` value in thousandths. Higher values are called first.
    pub weight: u16,
    /// Seconds until the binding expires.
    pub expires_s: u32,
    /// The Path: proxies through which the UA is called (RFC 3327).
    pub routes: Vec<String>,
    /// The node that received the REGISTER.
    pub member: NodeId,
    /// The transport: `udp`, `tcp`, `tls`, `ws` or `wss`.
    pub transport: String,
    /// The source address of the REGISTER.
    pub remote: SocketAddr,
    /// The UA's instance ID, if it sent one (RFC 5626).
    pub instance: Option<String>,
    /// The `reg-id`, which distinguishes the flows of one instance.
    pub reg_id: Option<u32>,
    /// The User-Agent header field.
    pub agent: String,
    /// Whether the UA is currently reachable.
    #[serde(rename = "is_there")]
    pub is_reachable: bool,
}

/// A user with an endpoint that one server of its PBX knows, and another does not.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MissingRegistration {
    /// The server that lacks it, as the route names it.
    pub server: String,
    /// The address-of-record, such as `alice@example.com`.
    pub user: String,
    /// The status with which the server has refused it, if it has had the REGISTER.
    pub status: Option<u16>,
}
