//! Cluster-wide counters that travel in peer reports.
//!
//! Each shard reports its own value of a counter, and the cluster's value is the sum. A counter is
//! stored under the key of its report, which begins with a tab, as no peer's name does. The rest of
//! the peer table names it by a [`Counter`].

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_base::peer::{PeerReport, PeerReportMap, calls_report, placed_report};
use callring_sip::digest::relay::server_id;

/// The prefix of the keys of [`Counter::Substitution`].
const SUBSTITUTION_PREFIX: &str = "\tsubstitute ";

#[derive(Clone, Copy)]
pub(super) enum Counter {
    /// The legs with a server.
    Legs(SocketAddr),
    /// Those of the legs that the server has placed.
    PlacedLegs(SocketAddr),
    /// The calls that were sent over the round-robin route with this index.
    Turns(usize),
    /// The users that are registered at the substitute but not at the preferred server.
    Substitution(Substitution),
}

impl Counter {
    fn key(self) -> String {
        match self {
            Self::Legs(server) => calls_report(server),
            Self::PlacedLegs(server) => placed_report(server),
            Self::Turns(route) => format!("\tturn {route}"),
            Self::Substitution(substitution) => substitution.key(),
        }
    }
}

/// A server that lacks a registration, and a less preferred one that has it, as their `server_id`.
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

    /// Returns the substitutions whose counter is above zero. One that both this shard and another
    /// count is returned twice.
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
