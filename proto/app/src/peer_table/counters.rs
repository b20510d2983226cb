//! This shard's view of the cluster-wide [`Counter`]s.

use std::collections::BTreeMap;

use callring_base::peer::{Counter, PeerReportMap, Substitution};

#[derive(Clone, Debug, Default)]
pub(super) struct Counters {
    /// This shard's values.
    local: BTreeMap<Counter, u32>,
    /// The sums of the other shards' and members' values.
    remote: BTreeMap<Counter, u32>,
}

impl Counters {
    /// Returns the cluster-wide value of a counter.
    pub(super) fn total(&self, counter: Counter) -> u32 {
        let local = self.local.get(&counter).copied().unwrap_or(0);
        let remote = self.remote.get(&counter).copied().unwrap_or(0);
        local.saturating_add(remote)
    }

    /// Returns this shard's value of a counter, which starts at zero.
    pub(super) fn local_mut(&mut self, counter: Counter) -> &mut u32 {
        self.local.entry(counter).or_default()
    }

    /// Returns the substitutions whose counter is above zero. A substitution is returned twice if
    /// both its local and its remote value are above zero.
    pub(super) fn needed_substitutions(&self) -> impl Iterator<Item = Substitution> {
        let first = Counter::Substitution(Substitution {
            preferred: 0,
            substitute: 0,
        });
        [&self.local, &self.remote]
            .into_iter()
            .flat_map(move |counters| counters.range(first..))
            .filter_map(|(counter, count)| match counter {
                Counter::Substitution(substitution) if *count > 0 => Some(*substitution),
                _ => None,
            })
    }

    /// Replaces the remote values.
    pub(super) fn on_reports(&mut self, reports: &PeerReportMap) {
        self.remote.clone_from(&reports.counters);
    }

    /// Puts this shard's values into `reports`.
    pub(super) fn report(&self, reports: &mut PeerReportMap) {
        reports.counters.clone_from(&self.local);
    }
}
