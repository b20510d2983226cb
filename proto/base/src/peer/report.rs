//! The reports about peers (trunks and other configured endpoints), and the rules for merging them.
//! Reports are exchanged between the *shards* (worker threads) of a node, and between members.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::drain;
use super::keys::ReportKind;

/// The reports for all peers by name. Keys that begin with a tab, such as
/// [`OVERLOAD_REPORT`](super::OVERLOAD_REPORT), carry a counter, a set of addresses or a drain
/// setting instead.
pub type PeerReportMap = BTreeMap<String, PeerReport>;

/// The load and health of a peer, as reported by a shard, a member or several members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerReport {
    /// The number of calls with the peer that the reporter owns.
    pub calls: u32,
    /// The call attempts per second, including rejected ones, for each shard that had any.
    pub rates: Vec<u32>,
    /// The peer's unresponsive addresses, or `None` if the reporter does not ping it.
    pub down: Option<Vec<SocketAddr>>,
}

impl PeerReport {
    /// Creates a report that has only a count.
    #[must_use]
    pub fn counter(calls: u32) -> Self {
        Self {
            calls,
            ..Self::default()
        }
    }

    /// Merges another report into this one. While the task of pinging a peer moves from one member
    /// to another, both may report `down`. An address is then down only if both list it.
    pub fn add(&mut self, other: &Self) {
        self.calls = self.calls.saturating_add(other.calls);
        self.rates.extend(&other.rates);

        match (&mut self.down, &other.down) {
            (Some(down), Some(reported)) => down.retain(|address| reported.contains(address)),
            (None, Some(reported)) => self.down = Some(reported.clone()),
            (_, None) => {}
        }
    }

    /// Merges two address sets into their union, because one member's observation is enough.
    fn unite_addresses(&mut self, other: &Self) {
        let addresses = self.down.get_or_insert_default();
        addresses.extend(other.down.iter().flatten());
        addresses.sort_unstable();
        addresses.dedup();
    }
}

/// Merges the reports of several shards or members.
#[must_use]
pub fn merge_reports<'n>(maps: impl IntoIterator<Item = &'n PeerReportMap>) -> PeerReportMap {
    let mut all = PeerReportMap::new();
    for (key, report) in maps.into_iter().flatten() {
        let Some(merged) = all.get_mut(key) else {
            all.insert(key.clone(), report.clone());
            continue;
        };

        match ReportKind::of(key) {
            ReportKind::PeerOrCounter => merged.add(report),
            ReportKind::AddressSet => merged.unite_addresses(report),
            ReportKind::Drain => drain::keep_newer(merged, report),
        }
    }
    all
}
