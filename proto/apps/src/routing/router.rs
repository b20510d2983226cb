//! The `Router` trait and the routing `Plan` that it returns. Weighted targets are ordered by a
//! seed from the call key, so every owner of the call computes the same order.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use callring_app::{Message, PeerRules, Reply, Source, Task};
use callring_sip::dialog::next_hop_of;
use serde::{Deserialize, Serialize};

use super::FailoverPolicy;
use super::header_policy::HeaderPolicy;
use super::transfer_rules::{TransferRules, Transfers};
use crate::media::commands::MediaProfile;

/// How 3xx responses are handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Redirects {
    /// Treat a 3xx as a failure: try the next target, and forward it to the caller if none is left.
    #[default]
    Pass,
    /// Try the addresses in its Contact that [`Router::may_call`] allows, with the rights of the
    /// party that has sent it.
    Follow,
}

/// Whether the caller gets the early media of a route's targets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EarlyMedia {
    /// Provisional responses are forwarded with their SDP.
    #[default]
    Pass,
    /// They are forwarded as 180 without SDP, so that the caller plays its own ringback tone.
    Withhold,
}

/// A route that leads to an application of this cluster, rather than to targets.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApplicationRoute {
    /// The application, if it is not the default one.
    pub name: Option<&'static str>,
    /// Whether the route applies whatever is dialled.
    pub is_catch_all: bool,
}

/// How a route spreads calls over a *farm*: a set of interchangeable servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Balance {
    /// In the listed order, or at random if there are weights.
    #[default]
    Order,
    /// In turn, in proportion to the weights.
    RoundRobin,
    /// To the target with the fewest calls per weight.
    LeastCalls,
}

/// The routing decision for a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The Request-URIs to try in order. Each has an IP address or a host name to resolve.
    pub targets: Vec<String>,
    /// The ring timeout per target, or [`Plan::DEFAULT_RING_TIMEOUT`].
    pub ring_timeout: Duration,
    /// How long after the answer callring hangs up the call. A transfer does not change it.
    pub max_duration: Option<Duration>,
    /// Whether this is an emergency call, which no peer's limit or health keeps from being dialled.
    pub is_emergency: bool,
    /// The relative probability that each target is tried first. The remaining targets are drawn in
    /// the same way. Without weights, the listed order applies. A target with weight 0 is a last
    /// resort.
    pub weights: Vec<u16>,
    /// How the first target is chosen.
    pub balance: Balance,
    /// Identifies the counter of [`Balance::RoundRobin`]. It must be the same on all members.
    pub round_robin_counter: usize,
    /// When the next target is tried.
    pub failover: FailoverPolicy,
    /// Whether a callee that has rung without answering may ring again through another target.
    pub rings_again: bool,
    /// Whether an answered call is dialled again if its server is lost.
    pub redials: bool,
    /// The audio file that is played to the caller of a relayed call during a redial.
    pub hold: Option<String>,
    /// Which header fields are forwarded between the legs, and which addresses are replaced.
    pub header_policy: HeaderPolicy,
    /// A task to run first. It returns other targets or a rejection, in JSON (see `route_webhook`).
    /// If it fails or returns `{}`, the call goes to `targets`.
    pub webhook: Option<Task>,
    /// How 3xx responses are handled.
    pub redirects: Redirects,
    /// Whether the REFERs and redirects of both parties are executed.
    pub transfers: Transfers,
    /// Whether the caller gets early media.
    pub early_media: EarlyMedia,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            targets: Vec::new(),
            ring_timeout: Self::DEFAULT_RING_TIMEOUT,
            max_duration: None,
            is_emergency: false,
            weights: Vec::new(),
            balance: Balance::default(),
            round_robin_counter: 0,
            failover: FailoverPolicy::default(),
            rings_again: false,
            redials: false,
            hold: None,
            header_policy: HeaderPolicy::default(),
            webhook: None,
            redirects: Redirects::default(),
            transfers: Transfers::default(),
            early_media: EarlyMedia::default(),
        }
    }
}

impl Plan {
    /// Lets a target ring for one minute if another callee follows it. Otherwise a user's phones
    /// ring for five minutes, and a server for an hour. The odd millisecond distinguishes this from
    /// a timeout of five minutes for every target.
    pub const DEFAULT_RING_TIMEOUT: Duration = Duration::from_millis(300_001);

    /// Creates a plan with one target.
    #[must_use]
    pub fn to(target: &str) -> Self {
        Self {
            targets: vec![target.to_owned()],
            ..Self::default()
        }
    }

    /// Returns whether two calls with the same addresses may try different targets first.
    pub(crate) fn is_load_balanced(&self) -> bool {
        self.targets.len() > 1 && (self.balance != Balance::Order || !self.weights.is_empty())
    }

    /// Returns the targets in the order in which to try them. `seed` is specific to the call.
    pub(crate) fn ordered_targets(&self, mut seed: u64) -> Vec<String> {
        let weights = (0..).map(|index| self.weights.get(index).copied().unwrap_or(0).into());
        let mut remaining: Vec<(&String, u64)> = self.targets.iter().zip(weights).collect();

        let mut order = Vec::with_capacity(remaining.len());
        while !remaining.is_empty() {
            let total_weight: u64 = remaining.iter().map(|(_, weight)| weight).sum();
            let drawn = seed.checked_rem(total_weight).unwrap_or(0);

            // Each target has a range as wide as its weight. If all are empty, the first is next.
            let mut range_end = 0;
            let chosen = remaining.iter().position(|(_, weight)| {
                range_end += weight;
                drawn < range_end
            });
            let (target, _) = remaining.remove(chosen.unwrap_or(0));
            order.push(target.clone());
            seed = splitmix64(seed);
        }

        order
    }
}

/// Returns the next pseudo-random number (one SplitMix64 step).
pub(crate) const fn splitmix64(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Routes calls. It must be a pure function of the request, so that all members agree.
pub trait Router: Send + Sync + 'static {
    /// Routes `invite`, which came from `source`.
    ///
    /// # Errors
    /// The reply that rejects the call.
    fn route(&self, invite: &Message, source: Source<'_>) -> Result<Plan, Reply>;

    /// Routes a number that the application `app` dials with this From URI. Routes that lead to
    /// applications do not apply.
    ///
    /// # Errors
    /// Why the number has no targets.
    #[doc(hidden)]
    fn route_number(&self, app: &str, number: &str, from: Option<&str>) -> Result<Plan, String> {
        let _ = (app, number, from);
        Err("there is no dial plan".to_owned())
    }

    /// Returns the application that would serve `invite` from `source`, unless that is a B2BUA.
    #[doc(hidden)]
    fn application_route(&self, invite: &Message, source: Source<'_>) -> Option<ApplicationRoute> {
        let _ = (invite, source);
        None
    }

    /// Returns the name of the route that matches `invite`, or its number, counted from 1, if it
    /// has no name. A route that matches may still reject the call.
    fn route_name(&self, invite: &Message, source: Source<'_>) -> Option<String> {
        let _ = (invite, source);
        None
    }

    /// Returns whether phones register at the server of `target`.
    #[doc(hidden)]
    fn is_pbx(&self, target: &str) -> bool {
        let _ = target;
        false
    }

    /// Returns whether `source` is a peer at which phones register.
    #[doc(hidden)]
    fn is_from_pbx(&self, source: Source<'_>) -> bool {
        let _ = source;
        false
    }

    /// Returns the media profile that each peer requires, by name, if any peer has one.
    #[doc(hidden)]
    fn media_profiles(&self) -> Option<&BTreeMap<String, MediaProfile>> {
        None
    }

    /// Returns whether only the server that gets `invite` authenticates its sender.
    #[doc(hidden)]
    fn is_caller_unverified(&self, invite: &Message, source: Source<'_>) -> bool {
        let _ = (invite, source);
        false
    }

    /// Returns the rules that decide whose REFERs and redirects are executed, and not forwarded.
    /// Without them, only [`Plan::transfers`] does.
    #[doc(hidden)]
    fn transfer_rules(&self) -> Option<&TransferRules> {
        None
    }

    /// Like `peer_of`, for a target that may be a registered user.
    fn peer_of_callee(&self, target: &str) -> Option<&str> {
        self.peer_of(target)
    }

    /// Returns the peers whose calls are counted. See [`callring_app::App::peers`].
    fn peers(&self) -> Vec<PeerRules> {
        Vec::new()
    }

    /// Returns whether a callee may redirect a call to `target`, which is at `address`.
    fn may_call(&self, target: &str, address: SocketAddr) -> bool {
        let _ = target;
        self.peer_at(address.ip()).is_some()
    }

    /// Returns whether calls are routed to the host of `target`, or to its peer.
    #[doc(hidden)]
    fn is_server(&self, target: &str) -> bool {
        self.peer_of(target).is_some()
    }

    /// Returns the name of the peer at this source or target address.
    fn peer_at(&self, address: IpAddr) -> Option<&str> {
        let _ = address;
        None
    }

    /// Returns the user, as `name@domain`, if `target` is an address-of-record of this registrar.
    fn user_at(&self, target: &str) -> Option<String> {
        let _ = target;
        None
    }

    /// Returns the name of the peer that a request came from.
    fn peer_from<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        self.peer_at(source.address).or(source.peer)
    }

    /// Returns the name of the peer that has sent an initial request. Unlike `peer_from`, it can
    /// use the request to select one of several peers at one address.
    fn caller<'a>(&'a self, request: &Message, source: Source<'a>) -> Option<&'a str> {
        let _ = request;
        self.peer_from(source)
    }

    /// Returns whether the sender of `request` is in the trust domain (RFC 3325): its asserted
    /// identity is accepted, and it receives the callee's. The default is false.
    fn trusts_caller(&self, request: &Message, source: Source<'_>) -> bool {
        let _ = (request, source);
        false
    }

    /// Returns whether the UA at `target` is in the trust domain.
    fn trusts_target(&self, target: &str) -> bool {
        let _ = target;
        false
    }

    /// Returns the name of the peer at the Request-URI `target`.
    fn peer_of(&self, target: &str) -> Option<&str> {
        self.peer_at(next_hop_of(target, &[]).address()?.ip())
    }
}

impl<F> Router for F
where
    F: Fn(&Message, Source<'_>) -> Result<Plan, Reply> + Send + Sync + 'static,
{
    fn route(&self, invite: &Message, source: Source<'_>) -> Result<Plan, Reply> {
        self(invite, source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the percentage of calls in which each target is first, and the number of distinct
    /// orders.
    fn distribution(weights: &[u16]) -> (Vec<u64>, usize) {
        let targets: Vec<String> = (0..3).map(|at| at.to_string()).collect();
        let plan = Plan {
            targets: targets.clone(),
            weights: weights.to_vec(),
            ..Plan::default()
        };
        let mut firsts = [0_u64; 3];
        let mut orders = std::collections::BTreeSet::new();
        let mut seed = 1;
        for _ in 0..10_000 {
            seed = splitmix64(seed);
            let order = plan.ordered_targets(seed);
            assert_eq!(order, plan.ordered_targets(seed), "not deterministic");
            let mut sorted = order.clone();
            sorted.sort();
            assert_eq!(sorted, targets, "each target appears once");
            firsts[order[0].parse::<usize>().unwrap()] += 1;
            orders.insert(order);
        }
        let percent = firsts.iter().map(|count| (count + 50) / 100).collect();
        (percent, orders.len())
    }

    #[test]
    fn first_target_is_chosen_by_weight() {
        assert_eq!(distribution(&[]), (vec![100, 0, 0], 1));
        assert_eq!(distribution(&[1, 0, 0]), (vec![100, 0, 0], 1));
        let (percent, orders) = distribution(&[6, 3, 1]);
        for (percent, expected) in percent.iter().zip([60, 30, 10]) {
            assert!(percent.abs_diff(expected) <= 3, "{percent} for {expected}");
        }
        assert_eq!(orders, 6, "every order occurs");
        let (percent, orders) = distribution(&[0, 1, 1]);
        assert_eq!((percent[0], orders), (0, 2), "the first is a last resort");
    }
}
