//! Cluster-wide counters that travel in peer reports.
//!
//! The *shards* (worker threads) of all nodes exchange reports about the configured peers, in a map
//! by the peer's name. A counter is a further entry of that map, whose key begins with a tab so
//! that it cannot be a peer's name. Each shard reports its own value, and the cluster's value is
//! the sum. The rest of the peer table identifies a counter by a [`Counter`] instead of its key.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_base::peer::{PeerReport, PeerReportMap, calls_report, placed_report};
use callring_sip::digest::relay::server_id;

/// The prefix of the keys of [`Counter::Substitution`].
const SUBSTITUTION_PREFIX: &str = "\tsubstitute ";

#[derive(Clone, Copy)]
pub(super) enum Counter {
    /// The incoming and outgoing legs with a *server*, which is one address of a peer.
    Legs(SocketAddr),
    /// The incoming legs from a server.
    IncomingLegs(SocketAddr),
    /// The calls that were sent over the round-robin route with this index.
    RoundRobinCalls(usize),
    /// The users that are registered at the substitute but not at the preferred server.
    Substitution(Substitution),
}

impl Counter {
    fn key(self) -> String {
        match self {
            Self::Legs(server) => calls_report(server),
            Self::IncomingLegs(server) => placed_report(server),
            Self::RoundRobinCalls(route) => format!("\tturn {route}"),
            Self::Substitution(substitution) => substitution.key(),
        }
    }
}

/// A pair of servers of one PBX, each as its `server_id`. The less preferred `substitute` has a
/// user's registration that the `preferred` server lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Substitution {
    preferred: u32,
    substitute: u32,
}

impl Substitution {
    pub(super) fn new(preferred: &str, substitute: &str) -> Self {
        Self {
            preferred: server_id(preferred),
            substitute: server_id(substitute),
        }
    }

    fn key(self) -> String {
        format!(
            "{SUBSTITUTION_PREFIX}{} {}",
            self.preferred, self.substitute
        )
    }

    fn from_key(key: &str) -> Option<Self> {
        let (preferred, substitute) = key.strip_prefix(SUBSTITUTION_PREFIX)?.split_once(' ')?;
        Some(Self {
            preferred: preferred.parse().ok()?,
            substitute: substitute.parse().ok()?,
        })
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Counters {
    /// This shard's values, by key.
    local: BTreeMap<String, u32>,
    /// The sums of the other shards' and members' values, by key.
    remote: BTreeMap<String, u32>,
}

impl Counters {
    /// Returns the cluster-wide value of a counter.
    pub(super) fn total(&self, counter: Counter) -> u32 {
        let key = counter.key();
        let local = self.local.get(&key).copied().unwrap_or(0);
        let remote = self.remote.get(&key).copied().unwrap_or(0);
        local.saturating_add(remote)
    }

    /// Returns this shard's value of a counter, which starts at zero.
    pub(super) fn local_mut(&mut self, counter: Counter) -> &mut u32 {
        self.local.entry(counter.key()).or_default()
    }

    /// Returns the substitutions whose counter is above zero. A substitution is returned twice if
    /// both its local and its remote value are above zero.
    pub(super) fn needed_substitutions(&self) -> impl Iterator<Item = Substitution> {
        [&self.local, &self.remote]
            .into_iter()
            .flat_map(|counters| {
                counters
                    .range(SUBSTITUTION_PREFIX.to_owned()..)
                    .take_while(|(key, _)| key.starts_with(SUBSTITUTION_PREFIX))
            })
            .filter(|(_, count)| **count > 0)
            .filter_map(|(key, _)| Substitution::from_key(key))
    }

    /// Replaces the remote values. Reports of other kinds are copied too, but no [`Counter`] has
    /// their keys.
    pub(super) fn on_reports(&mut self, reports: &PeerReportMap) {
        self.remote = reports
            .iter()
            .map(|(key, report)| (key.clone(), report.calls))
            .collect();
    }

    /// Adds this shard's values to `reports`.
    pub(super) fn report(&self, reports: &mut PeerReportMap) {
        for (key, count) in &self.local {
            reports.insert(key.clone(), PeerReport::counter(*count));
        }
    }
}
