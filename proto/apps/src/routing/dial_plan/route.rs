//! A route, and the table of routes and peers from which a dial plan is built.

use std::time::Duration;

use callring_app::pbx_rules::Permit;
use callring_app::{AppSelection, Method};

use super::matching::Matches;
use crate::routing::{
    Balance, EarlyMedia, FailoverPolicy, HeaderPolicy, Peer, PlacementRule, Plan, Redirects,
    Transfers,
};

/// The target that denotes a registered user: the one in the Request-URI, or the one named after a
/// following colon.
pub const REGISTERED: &str = "registered";

/// The routes, and who may use them. [`DialPlan::new`](super::DialPlan::new) prepares it for calls.
#[derive(Clone, Debug, Default)]
pub struct RoutingConfig {
    /// The routes, in order of precedence.
    pub routes: Vec<Route>,
    /// The peers from which requests are accepted.
    pub peers: Vec<Peer>,
    /// If true, requests are accepted from any source.
    pub open: bool,
    /// If true, unknown sources are challenged for credentials instead of rejected.
    pub challenges_unknown: bool,
    /// The domains of registered users. A URI with an IP address as its host belongs to the first.
    pub domains: Vec<String>,
    /// Whether the default application serves the calls that match no route, as all but `b2bua` do.
    pub serves_unrouted: bool,
}

/// One entry of the routing table. The default matches every request and has no target.
#[derive(Clone, Debug)]
pub struct Route {
    /// The name by which the operator refers to the route.
    pub name: Option<String>,
    /// The conditions under which the route applies.
    pub matches: Matches,
    /// The networks to which some users of the route are restricted.
    pub permit: Vec<Permit>,
    /// Whether any source may use the route, because its targets authenticate the requests.
    pub server_authenticates: bool,
    /// Whether the requests other than INVITE that the route matches are proxied to its targets.
    pub is_proxy: bool,

    /// The application that serves these calls, if not the node's default.
    pub app: Option<&'static str>,
    /// Whether these calls are replicated before they are answered, which lets another member take
    /// them over while they ring. `None` leaves that to the node's replication policy.
    pub replicates_early: Option<bool>,
    /// Constrains which member first owns these calls.
    pub placement: PlacementRule,

    /// The Request-URIs to try in order. `$1` is the first group of the first pattern that is set,
    /// in the order `uri`, `to`, `from`, `header`, escaped for its position. `$$` is a dollar sign.
    /// A route that leads to an application has none.
    pub targets: Vec<String>,
    /// A webhook to query first. `targets` applies if it fails or returns no decision.
    pub webhook: Option<RouteWebhook>,
    /// See [`Plan::weights`].
    pub weights: Vec<u16>,
    /// How calls are spread over the targets.
    pub balance: Balance,
    /// If set, requests with the same value of this template go to the same target. An empty
    /// template stands for the host in To.
    pub hash_on: Option<String>,

    /// See [`Plan::ring_timeout`].
    pub ring_timeout: Duration,
    /// When the next target is tried.
    pub failover: FailoverPolicy,
    /// See [`Plan::rings_again`].
    pub rings_again: bool,
    /// See [`Plan::is_emergency`].
    pub is_emergency: bool,
    /// See [`Plan::redials`].
    pub redials: bool,
    /// See [`Plan::hold`].
    pub hold: Option<String>,

    /// Which header fields are forwarded. Added values and addresses are templates, as in
    /// `targets`.
    pub header_policy: HeaderPolicy,
    /// How 3xx responses are handled.
    pub redirects: Redirects,
    /// Whether the REFERs and redirects of both parties are executed.
    pub transfers: Transfers,
    /// Whether the caller gets early media.
    pub early_media: EarlyMedia,
    /// If true, the media of these calls is never relayed.
    pub has_direct_media: bool,
}

/// A routing webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteWebhook {
    /// The URL to which the JSON request is posted.
    pub url: String,
    /// The response timeout.
    pub timeout: Duration,
}

impl Default for Route {
    fn default() -> Self {
        Self {
            name: None,
            matches: Matches::default(),
            permit: Vec::new(),
            server_authenticates: false,
            is_proxy: false,
            app: None,
            replicates_early: None,
            placement: PlacementRule::default(),
            targets: Vec::new(),
            webhook: None,
            weights: Vec::new(),
            balance: Balance::default(),
            hash_on: None,
            ring_timeout: Plan::DEFAULT_RING_TIMEOUT,
            failover: FailoverPolicy::default(),
            rings_again: false,
            is_emergency: false,
            redials: false,
            hold: None,
            header_policy: HeaderPolicy::default(),
            redirects: Redirects::default(),
            transfers: Transfers::default(),
            early_media: EarlyMedia::default(),
            has_direct_media: false,
        }
    }
}

impl Route {
    /// Returns the name of the route at `position` in its table, or else its number counted from 1.
    #[must_use]
    pub fn name_or_number(&self, position: usize) -> String {
        match &self.name {
            Some(name) => name.clone(),
            None => (position + 1).to_string(),
        }
    }

    /// Returns the application and the replication mode, where they differ from the node's.
    pub(super) const fn selection(&self) -> AppSelection {
        AppSelection {
            app: self.app,
            early: self.replicates_early,
        }
    }

    /// Returns the methods of the requests that the route passes to its targets as a proxy.
    pub(super) fn proxied_methods(&self) -> &[Method] {
        if self.is_proxy {
            &self.matches.methods
        } else {
            &[]
        }
    }
}
