//! Exchanges reports on SIP peers (call counts, rates and reachability) among shards and members. A
//! *peer* is a configured trunk or other SIP endpoint, and never another node. This module only
//! aggregates and encodes the reports; the shards act on them.
//!
//! Each shard stores its latest reports in [`PeerReports`]. The control task uses [`ReportTracker`]
//! to publish the sum of this node's shards, and to send each shard the sum of all the other shards
//! and members. The same maps also carry the drain settings and the overload state of the peers'
//! servers.

#[cfg(feature = "server")]
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use callring_proto::base::ids::MemberId;
use callring_proto::base::peer::{AddressSet, PeerReport, PeerReportMap, merge_reports};
#[cfg(feature = "server")]
use callring_proto::base::peer::{DrainMode, DrainSetting};
use tokio::sync::Notify;

use crate::util::locked;

/// The maximum number of addresses, and of per-shard rates, parsed from one report.
const ITEMS_MAX: usize = 256;

/// The latest peer reports of each local shard.
#[derive(Debug, Default)]
pub struct PeerReports {
    /// The latest reports of each shard, by index.
    reports: Mutex<Vec<PeerReportMap>>,
    /// The aggregate of the other live members.
    members: Mutex<PeerReportMap>,
    /// The latest known drain settings. Every member publishes them, so they outlive the member at
    /// which they were set.
    drains: Mutex<PeerReportMap>,
    /// Notified when the overloaded servers change, which must not wait for the next tick.
    pub(crate) urgent: Notify,
}

impl PeerReports {
    /// Returns the aggregate of this node's shards, with the drain settings.
    fn node_aggregate(&self) -> PeerReportMap {
        merge_reports(locked(&self.reports).iter().chain([&*locked(&self.drains)]))
    }

    /// Returns the aggregate of all live members.
    #[cfg(feature = "server")]
    pub fn of_cluster(&self) -> PeerReportMap {
        merge_reports([&self.node_aggregate(), &*locked(&self.members)])
    }

    /// Changes a server's drain mode on all members.
    #[cfg(feature = "server")]
    pub fn set_drain(&self, server: SocketAddr, mode: DrainMode) {
        let drains = &mut locked(&self.drains).drains;
        let version = drains.get(&server).map_or(0, |setting| setting.version) + 1;

        drains.insert(server, DrainSetting { version, mode });
        self.urgent.notify_one();
    }

    /// Stores the aggregate of the other members, and returns it with the latest drain settings.
    fn update_members(&self, members: &PeerReportMap) -> PeerReportMap {
        locked(&self.members).clone_from(members);

        let mut own = locked(&self.drains);
        let merged = merge_reports([members, &*own]);
        own.drains.clone_from(&merged.drains);
        merged
    }

    /// Replaces a shard's report. Idle peers are left out, so that they cost nothing at each tick.
    pub(crate) fn set_shard_reports(&self, shard: u16, mut report: PeerReportMap) {
        report
            .peers
            .retain(|_, peer| *peer != PeerReport::default());
        let shard = usize::from(shard);

        let mut reports = locked(&self.reports);
        if reports.len() <= shard {
            reports.resize_with(shard + 1, PeerReportMap::default);
        }
        let overloaded = &AddressSet::Overloaded;
        if reports[shard].address_sets.get(overloaded) != report.address_sets.get(overloaded) {
            self.urgent.notify_one();
        }
        reports[shard] = report;
    }
}

/// Remembers the reports already distributed, so that only changes are sent.
#[derive(Debug, Default)]
pub(crate) struct ReportTracker {
    /// The aggregate last published to the members.
    published: PeerReportMap,
    /// The aggregate last sent to each shard.
    sent: Vec<Arc<PeerReportMap>>,
}

impl ReportTracker {
    /// Returns this node's aggregate if it has changed, and records it as published.
    /// A peer that has become idle has an empty report, which replaces the published one. Likewise,
    /// a number of calls that were taken over becomes zero.
    pub(crate) fn take_own_change(&mut self, peer_reports: &PeerReports) -> Option<PeerReportMap> {
        let mut node_reports = peer_reports.node_aggregate();
        if node_reports == self.published {
            return None;
        }

        let before = std::mem::replace(&mut self.published, node_reports.clone());
        for name in before.peers.into_keys() {
            node_reports.peers.entry(name).or_default();
        }
        for (name, by_node) in before.taken_over {
            let current = node_reports.taken_over.entry(name).or_default();
            for node in by_node.into_keys() {
                current.entry(node).or_default();
            }
        }
        Some(node_reports)
    }

    /// Forgets what was published, because a new incarnation starts with empty metadata.
    pub(crate) fn reset(&mut self) {
        self.published = PeerReportMap::default();
    }

    /// Computes for each shard the aggregate of all other shards and live members. Returns those
    /// that have changed, with the shard's index, and records them as sent.
    pub(crate) fn take_shard_changes(
        &mut self,
        shards: usize,
        peer_reports: &PeerReports,
        members: &[(MemberId, PeerReportMap)],
        is_live: impl Fn(MemberId) -> bool,
    ) -> Vec<(usize, Arc<PeerReportMap>)> {
        let reports = locked(&peer_reports.reports).clone();
        let live_member_reports = members
            .iter()
            .filter(|(member, _)| is_live(*member))
            .map(|(member, report)| report.of_node(member.node));
        let live_member_reports = Vec::from_iter(live_member_reports);
        let of_other_members = peer_reports.update_members(&merge_reports(&live_member_reports));

        self.sent.resize_with(shards, Arc::default);
        let mut changed = Vec::new();
        for (shard, sent) in self.sent.iter_mut().enumerate() {
            let of_other_shards = reports
                .iter()
                .enumerate()
                .filter(|(index, _)| *index != shard)
                .map(|(_, report)| report);
            let report = merge_reports(std::iter::once(&of_other_members).chain(of_other_shards));
            if report != **sent {
                *sent = Arc::new(report);
                changed.push((shard, Arc::clone(sent)));
            }
        }
        changed
    }
}

/// Encodes a report as a metadata value of three words, such as `12 5+7 =`:
///
/// 1. The number of calls.
/// 2. The call rates of the shards, joined by `+`, or `-` if there are none.
/// 3. The unresponsive addresses, joined by commas. It is `=` if all addresses respond, and `-` if
///    the reporter does not ping the peer.
pub(crate) fn write(report: &PeerReport) -> String {
    let rates = match report.rates.as_slice() {
        [] => "-".to_owned(),
        rates => join(rates, "+"),
    };
    let down = match report.down.as_deref() {
        None => "-".to_owned(),
        Some([]) => "=".to_owned(),
        Some(addresses) => join(addresses, ","),
    };
    format!("{} {rates} {down}", report.calls)
}

fn join(items: &[impl ToString], separator: &str) -> String {
    let items: Vec<String> = items.iter().map(ToString::to_string).collect();
    items.join(separator)
}

/// Decodes the format of [`write()`], ignoring any part that cannot be parsed.
pub(crate) fn read(text: &str) -> PeerReport {
    let mut words = text.split(' ');
    let calls = words.next().unwrap_or_default();
    let rates = words.next().unwrap_or_default();
    let down = words.next().unwrap_or_default();

    PeerReport {
        calls: calls.parse().unwrap_or_default(),
        rates: parse_list(rates, '+'),
        down: match down {
            "" | "-" => None,
            addresses => Some(parse_list(addresses, ',')),
        },
    }
}

/// Parses the first [`ITEMS_MAX`] items of a list, and skips those that are invalid.
fn parse_list<T: FromStr>(list: &str, separator: char) -> Vec<T> {
    list.split(separator)
        .take(ITEMS_MAX)
        .filter_map(|item| item.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use callring_proto::base::ids::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn idle_peer_is_published_only_to_replace_its_report() {
        let (peer_reports, mut tracker) = (PeerReports::default(), ReportTracker::default());
        let mut publish = |calls| {
            let reports = [("a", calls), ("b", 0)];
            let mut map = PeerReportMap::default();
            for (name, calls) in reports {
                map.peers.entry(name.into()).or_default().calls = calls;
            }
            peer_reports.set_shard_reports(0, map);
            let node_reports = tracker.take_own_change(&peer_reports).unwrap_or_default();
            Vec::from_iter(
                node_reports
                    .to_entries()
                    .iter()
                    .map(|(name, report)| format!("{name} {}", write(report))),
            )
        };
        assert_eq!(publish(0), [""; 0]);
        assert_eq!(publish(1), ["a 1 - -"]);
        assert_eq!(publish(0), ["a 0 - -"]);
        assert_eq!(publish(0), [""; 0]);
    }

    #[test]
    fn report_round_trips_through_text() {
        let down = |addresses: &[&str]| {
            let addresses = addresses.iter().map(|address| address.parse().unwrap());
            Some(addresses.collect::<Vec<SocketAddr>>())
        };
        for (calls, rates, down, text) in [
            (0, vec![], None, "0 - -"),
            (12, vec![5, 7], down(&[]), "12 5+7 ="),
            (
                1,
                vec![],
                down(&["192.0.2.1:5060", "[2001:db8::1]:5070"]),
                "1 - 192.0.2.1:5060,[2001:db8::1]:5070",
            ),
        ] {
            let report = PeerReport { calls, rates, down };
            assert_eq!(write(&report), text);
            assert_eq!(read(text), report);
        }
        for strange in ["", " ", "x", "-1 y z", "\u{0} 1+"] {
            assert_eq!(read(strange).calls, 0, "{strange:?}");
        }
    }

    fn calls(calls: u32) -> PeerReportMap {
        let report = PeerReport {
            calls,
            ..PeerReport::default()
        };
        PeerReportMap {
            peers: [("trunk".to_owned(), report)].into(),
            ..PeerReportMap::default()
        }
    }

    #[test]
    fn only_an_overload_report_is_urgent() {
        let peer_reports = PeerReports::default();
        let is_urgent = || std::pin::pin!(peer_reports.urgent.notified()).enable();
        peer_reports.set_shard_reports(0, calls(2));
        assert!(!is_urgent());
        let mut overload = PeerReportMap::default();
        overload
            .address_sets
            .insert(AddressSet::Overloaded, Vec::new());
        peer_reports.set_shard_reports(0, overload);
        assert!(is_urgent());
    }

    #[test]
    fn calls_that_were_taken_over_are_withdrawn() {
        let taken = |calls| PeerReportMap {
            taken_over: [("trunk".to_owned(), [(NodeId::of("b"), calls)].into())].into(),
            ..PeerReportMap::default()
        };
        let (peer_reports, mut tracker) = (PeerReports::default(), ReportTracker::default());
        peer_reports.set_shard_reports(0, taken(2));
        assert_eq!(tracker.take_own_change(&peer_reports), Some(taken(2)));

        peer_reports.set_shard_reports(0, PeerReportMap::default());
        assert_eq!(tracker.take_own_change(&peer_reports), Some(taken(0)));
    }

    /// Each change is sent once, and a shard's aggregate excludes itself and dead members.
    #[test]
    fn each_shard_receives_all_other_reports() {
        let member = |name| MemberId {
            node: NodeId::of(name),
            incarnation: Incarnation { number: 1, boot: 1 },
        };
        let (peer_reports, mut tracker) = (PeerReports::default(), ReportTracker::default());
        assert!(tracker.take_own_change(&peer_reports).is_none());
        peer_reports.set_shard_reports(1, calls(2));
        peer_reports.set_shard_reports(0, calls(1));
        assert_eq!(tracker.take_own_change(&peer_reports), Some(calls(3)));
        assert_eq!(tracker.take_own_change(&peer_reports), None);
        let members = [(member("b"), calls(10)), (member("c"), calls(100))];
        let mut received = |dead: Option<MemberId>| {
            let new = tracker
                .take_shard_changes(2, &peer_reports, &members, |member| Some(member) != dead);
            let counts = new
                .iter()
                .map(|(shard, report)| (*shard, report.peers["trunk"].calls));
            counts.collect::<Vec<_>>()
        };
        assert_eq!(received(None), [(0, 112), (1, 111)]);
        assert_eq!(received(None), []);
        assert_eq!(received(Some(member("c"))), [(0, 12), (1, 11)]);
        peer_reports.set_shard_reports(0, calls(0));
        assert_eq!(received(Some(member("c"))), [(1, 10)]);
    }
}
