//! The routing table: admits callers and routes requests by their content. The first matching route
//! applies (SIP.md S8).
//!
//! [`Routes`] is the table as configured, and [`DialPlan`] adds an index and further settings to
//! it. Both delegate to `lookup`. They implement two traits: the core consults [`Choose`] before a
//! call exists, to admit the request and select its application, and the B2BUA consults [`Router`]
//! for the targets.

mod dial_plan;
mod dry_run;
mod index;
mod literals;
mod lookup;
mod matching;
mod proxy;
mod route_entry;
mod test_call;
mod variables;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use callring_app::{
    AppSelection, Callee, Choose, Message, OutOfDialogRoute, PeerRules, PlacementHint, Reply,
    Source,
};
use callring_sip::Uri;
use callring_sip::dialog::next_hop_of;

pub use self::dial_plan::DialPlan;
pub use self::dry_run::{DryRun, DryRunTarget, RouteLabel, SkippedRoute};
use self::lookup::Lookup;
pub use self::lookup::RouteRejection;
pub use self::matching::Matches;
use self::route_entry::TableSettings;
pub use self::test_call::TestCall;
use super::peers;
use super::peers::Peer;
use super::placement::PlacementRule;
use crate::routing::header_policy::HeaderPolicy;
use crate::routing::router::{Plan, Redirects, Router};

/// One entry of the routing table.
#[derive(Clone, Debug)]
pub struct Route {
    /// The conditions under which the route applies.
    pub matches: Matches,
    /// The Request-URIs to try in order. `$1` is the first group of the first pattern that is set,
    /// in the order `uri`, `to`, `from`, `header`, escaped for its position. `$$` is a dollar sign.
    pub to: Vec<String>,
    /// The ring timeout per target.
    pub ring_timeout: Duration,
    /// The weights of the targets. See [`Plan::weights`].
    pub weights: Vec<u16>,
    /// How 3xx responses are handled.
    pub redirects: Redirects,
    /// Which header fields are forwarded. Added values and addresses are templates, as in `to`.
    pub rules: HeaderPolicy,
    /// A webhook to query first. `to` applies if it fails or returns no decision.
    pub ask: Option<Hook>,
    /// The application that serves these calls, if not the node's default.
    pub app: Option<&'static str>,
    /// Overrides whether these calls are replicated before they are answered.
    pub early: Option<bool>,
    /// Constrains which member owns these calls.
    pub wish: PlacementRule,
}

/// A routing webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hook {
    /// The URL to which the JSON request is posted.
    pub url: String,
    /// The response timeout.
    pub timeout: Duration,
}

/// The routing table and its peers. It tests its routes one by one; [`DialPlan`] adds an index.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    /// The routes, in order of precedence.
    pub routes: Vec<Route>,
    /// The peers from which requests are accepted.
    pub peers: Vec<Peer>,
    /// If true, requests are accepted from any source.
    pub open: bool,
    /// If true, unknown sources are challenged for credentials instead of rejected.
    pub asks: bool,
    /// The domains of registered users. A URI with an IP address as its host belongs to the first.
    pub domains: Vec<String>,
}

/// The target that denotes a registered user: the one in the Request-URI, or the one named after a
/// following colon.
pub const REGISTERED: &str = "registered";

impl Routes {
    /// Returns the name of the peer that `source` is. Returns `None` if it is no peer, but is an
    /// authenticated user or the table is `open`. Other sources get 401 if challenges are enabled,
    /// and 403 if not.
    fn admit<'a>(&'a self, source: Source<'a>) -> Result<Option<&'a str>, u16> {
        match self.peer_from(source) {
            None if self.open || source.user.is_some() => Ok(None),
            None if self.asks => Err(401),
            None => Err(403),
            peer => Ok(peer),
        }
    }

    /// Returns the addresses that the routes' targets name.
    fn target_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.lookup()
            .routes()
            .flat_map(|route| route.targets)
            .filter_map(|target| next_hop_of(target, &[]).address())
    }

    /// Returns the peer of a target, which may be a registered user.
    fn target_peer(&self, target: &str) -> Option<&Peer> {
        match Callee::of(target) {
            Some(callee) => peers::peer_for_user(&self.peers, callee.user),
            None => peers::peer_for_target(&self.peers, target),
        }
    }

    fn lookup(&self) -> Lookup<'_> {
        Lookup {
            table: self,
            index: None,
            settings: TableSettings::NONE,
        }
    }
}

impl Choose for Routes {
    fn peer<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        self.peer_from(source)
    }

    fn accepts(&self, source: Source<'_>, tag: &str) -> bool {
        let name = self.peer_from(source);
        let is_own = |peer: &&Peer| Some(peer.rules.name.as_str()) == name;
        self.peers
            .iter()
            .filter(is_own)
            .flat_map(|peer| &peer.accept)
            .any(|accepted| accepted.eq_ignore_ascii_case(tag))
    }

    fn placing(&self, request: &Message, source: Source<'_>) -> PlacementHint<'_> {
        self.lookup().placement(request, source)
    }

    fn choose(&self, request: &Message, source: Source<'_>) -> Result<AppSelection, u16> {
        self.lookup().application(request, source)
    }

    fn pass(&self, request: &Message, source: Source<'_>) -> Result<OutOfDialogRoute, u16> {
        self.lookup().message_route(request, source)
    }
}

impl Router for Routes {
    fn route(&self, invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
        Ok(self.lookup().plan(invite, source)?)
    }

    fn route_name(&self, invite: &Message, source: Source<'_>) -> Option<String> {
        Some(self.lookup().route(invite, source)?.name_or_number())
    }

    fn peers(&self) -> Vec<PeerRules> {
        self.peers.iter().map(|peer| peer.rules.clone()).collect()
    }

    /// Allows redirects only to peers and to the targets of routes.
    fn may_call(&self, _: &str, address: SocketAddr) -> bool {
        self.peer_at(address.ip()).is_some()
            || self.target_addresses().any(|target| target == address)
    }

    fn is_server(&self, target: &str) -> bool {
        peers::is_server(&self.peers, self.target_addresses(), target)
    }

    fn user_at(&self, target: &str) -> Option<String> {
        let uri = Uri::parse(target).ok().filter(|uri| uri.port.is_none())?;
        let host = uri.host.as_str().to_ascii_lowercase();
        if !self
            .domains
            .iter()
            .any(|domain| domain.eq_ignore_ascii_case(&host))
        {
            return None;
        }

        Some(format!("{}@{host}", uri.user_text()?))
    }

    fn peer_at(&self, address: IpAddr) -> Option<&str> {
        let address = address.to_canonical();
        let found = self.peers.iter().find(|peer| peer.is_at(address));
        found.map(|peer| peer.rules.name.as_str())
    }

    /// The source must meet all of a peer's criteria. The most specific peer wins.
    fn peer_from<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        let fitting = self.peers.iter().filter(|peer| peer.matches(source));
        // Among equally specific peers, the first wins.
        let found = fitting.rev().max_by_key(|peer| peer.specificity());
        found.map(|peer| peer.rules.name.as_str())
    }

    fn trusts_caller(&self, request: &Message, source: Source<'_>) -> bool {
        let mut trusted = self.peers.iter().filter(|peer| peer.trusted).peekable();
        if trusted.peek().is_none() {
            return false; // Most tables have none, and need not identify the caller.
        }

        let name = self.caller(request, source);
        trusted.any(|peer| Some(peer.rules.name.as_str()) == name)
    }

    fn trusts_target(&self, target: &str) -> bool {
        self.target_peer(target).is_some_and(|peer| peer.trusted)
    }

    fn peer_of(&self, target: &str) -> Option<&str> {
        peers::peer_for_target(&self.peers, target).map(|peer| peer.rules.name.as_str())
    }

    fn caller<'a>(&'a self, request: &Message, source: Source<'a>) -> Option<&'a str> {
        let name = self.peer_from(source)?;
        let first = self.peers.iter().find(|peer| peer.rules.name == name)?;
        let peer = peers::peer_for_request(&self.peers, first, request, source);
        Some(&peer.unwrap_or(first).rules.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A source must meet all of a peer's criteria, and the most specific peer wins.
    #[test]
    fn source_must_meet_all_peer_criteria() {
        let peer = |name: &str, sources: &[&str], tls_names: &[&str], user: &str| Peer {
            rules: PeerRules {
                name: name.to_owned(),
                ..PeerRules::default()
            },
            sources: sources.iter().map(|net| net.parse().unwrap()).collect(),
            tls_names: tls_names.iter().map(|name| (*name).to_owned()).collect(),
            user: Some(user.to_owned()).filter(|user| !matches!(user.as_str(), "" | "*")),
            registered: user == "*",
            ..Peer::default()
        };
        let routes = Routes {
            peers: vec![
                peer("office", &["192.0.2.0/24"], &[], ""),
                peer("teams", &["198.51.100.0/24"], &["*.hub.example"], ""),
                peer("anywhere", &[], &["trunk.example"], ""),
                peer("phones", &[], &[], "*"),
                peer("trunk", &[], &[], "trunk@a.example"),
                peer("abroad", &["203.0.113.0/24"], &[], "boss@a.example"),
            ],
            asks: true,
            ..Routes::default()
        };
        for (address, name, user, expected) in [
            ("192.0.2.7", "", "", Ok(Some("office"))),
            ("198.51.100.7", "sip.hub.example", "", Ok(Some("teams"))),
            ("198.51.100.7", "", "", Err(401)),
            ("198.51.100.7", "hub.example", "", Err(401)),
            ("198.51.100.7", "a.sip.hub.example", "", Err(401)),
            ("203.0.113.7", "sip.hub.example", "", Err(401)),
            ("203.0.113.7", "Trunk.example", "", Ok(Some("anywhere"))),
            ("192.0.2.7", "trunk.example", "", Ok(Some("anywhere"))),
            ("198.51.100.7", "", "a@a.example", Ok(Some("phones"))),
            ("198.51.100.7", "", "trunk@a.example", Ok(Some("trunk"))),
            ("198.51.100.7", "", "trunk@b.example", Ok(Some("phones"))),
            ("203.0.113.7", "", "boss@a.example", Ok(Some("abroad"))),
            ("203.0.113.7", "", "boss@b.example", Ok(Some("phones"))),
            ("198.51.100.7", "", "boss@a.example", Ok(Some("phones"))),
        ] {
            let names = [name.to_owned()];
            let source = Source {
                address: address.parse().expect("an address"),
                peer: None,
                names: &names,
                is_web_page: false,
                user: Some(user).filter(|user| !user.is_empty()),
            };
            assert_eq!(routes.admit(source), expected, "{address} {name} {user}");
        }
    }
}
