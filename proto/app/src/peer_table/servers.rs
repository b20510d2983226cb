//! The cluster-wide state of the individual servers of peers: call counts, drains, missed pings and
//! waiting redials.
//!
//! The shards of all nodes exchange this state in their peer reports, as [`Counters`], drain
//! settings and [`TimedAddresses`].

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_base::peer::{AddressSet, Counter, DrainMode, PeerReportMap, STALL_MAX};
use callring_base::time::{Duration, Instant};
use callring_sip::dialog::next_hop_of;
use callring_sip::uri::Uri;

use super::counters::Counters;
use super::timed_addresses::TimedAddresses;
use super::timeouts::Timeouts;
use super::{PeerEntry, PeerTable};

/// How long an address is reported after a missed ping. The report must reach every member.
const MISSED_PERIOD: Duration = Duration::from_secs(3);
/// How long a peer takes no new calls after its limit has delayed a redial.
const REDIAL_PRIORITY: Duration = Duration::from_millis(750);
/// Round-robin counters wrap here, so that the sum of 4,096 shards fits in a report.
const ROUND_ROBIN_MODULUS: u32 = 1 << 20;

#[derive(Clone, Debug, Default)]
pub(super) struct Servers {
    pub(super) counters: Counters,
    /// The operator's drain settings.
    drains: BTreeMap<SocketAddr, DrainMode>,
    /// The servers that may have restarted. Within [`MISSED_PERIOD`], each has missed an OPTIONS
    /// ping, responded to one late, recovered from an outage, or had one of its legs given up.
    missed: TimedAddresses,
    /// The servers that were marked down within [`STALL_MAX`], and may only be slow.
    stalled: TimedAddresses,
    /// The servers from which a call was redialled within [`STALL_MAX`], because they did not
    /// respond.
    redialled_from: TimedAddresses,
    /// The servers whose port has just been found closed.
    pub(super) closed: TimedAddresses,
    /// The peers whose `max_calls` or `max_cps` delays a redial. Each is represented by its lowest
    /// address.
    peers_delaying_redials: TimedAddresses,
    /// The addresses that have not responded to an INVITE, which need not belong to a peer.
    pub(super) timeouts: Timeouts,
}

impl Servers {
    /// Takes the merged reports of the other shards and members.
    pub(super) fn on_reports(&mut self, reports: &PeerReportMap) {
        self.counters.on_reports(reports);
        self.drains = reports
            .drains
            .iter()
            .map(|(address, setting)| (*address, setting.mode))
            .collect();

        self.timeouts
            .on_report(reports.addresses(AddressSet::TimedOut));
        self.missed
            .on_report(reports.addresses(AddressSet::MissedPing));
        self.stalled
            .on_report(reports.addresses(AddressSet::Stalled));
        self.closed
            .on_report(reports.addresses(AddressSet::PortClosed));
        self.redialled_from
            .on_report(reports.addresses(AddressSet::RedialledFrom));
        self.peers_delaying_redials
            .on_report(reports.addresses(AddressSet::DelayingRedials));
    }

    /// Adds this shard's reports, and returns when the next of its timed addresses expires.
    pub(super) fn report(&mut self, reports: &mut PeerReportMap, now: Instant) -> Option<Instant> {
        self.counters.report(reports);

        if let Some(report) = self.timeouts.report(now) {
            reports.address_sets.insert(AddressSet::TimedOut, report);
        }

        let sets = [
            (AddressSet::MissedPing, &mut self.missed),
            (AddressSet::Stalled, &mut self.stalled),
            (AddressSet::PortClosed, &mut self.closed),
            (AddressSet::RedialledFrom, &mut self.redialled_from),
            (
                AddressSet::DelayingRedials,
                &mut self.peers_delaying_redials,
            ),
        ];
        let mut next_change = self.timeouts.next_deadline();
        for (kind, set) in sets {
            if let Some(report) = set.report(now) {
                reports.address_sets.insert(kind, report);
                next_change = next_change.into_iter().chain(set.next_deadline()).min();
            }
        }
        next_change
    }
}

impl PeerTable {
    /// Returns the configured addresses of `peer`, and the latest DNS results for its host names.
    pub(super) fn addresses_of(&self, peer: &str) -> impl Iterator<Item = SocketAddr> + Clone {
        self.entry(peer).into_iter().flat_map(|entry| {
            let resolved = entry.resolved.iter().flat_map(|found| &found.targets);
            let configured = entry.rules.addresses.iter().copied();
            configured.chain(resolved.map(|target| target.address))
        })
    }

    /// Returns every address of every peer, with the peer's name.
    #[must_use]
    pub fn all_servers(&self) -> Vec<(String, SocketAddr)> {
        let mut all = Vec::new();
        for peer in self.all() {
            for destination in &peer.addresses {
                all.push((peer.rules.name.clone(), destination.target.address));
            }
        }
        all
    }

    /// Returns the address of `peer` that `remote` belongs to. A server may send from another port.
    #[must_use]
    pub fn server_at(&self, peer: &str, remote: SocketAddr) -> Option<SocketAddr> {
        self.addresses_of(peer)
            .filter(|address| address.ip() == remote.ip())
            // An exact match comes first, because false sorts before true.
            .min_by_key(|address| *address != remote)
    }

    /// Sets the number of this shard's legs with a server.
    pub fn set_server_calls(&mut self, server: SocketAddr, calls: u32, now: Instant) {
        *self.servers.counters.local_mut(Counter::Legs(server)) = calls;
        self.schedule_report(now);
    }

    /// Sets the number of this shard's incoming legs from a server.
    #[doc(hidden)]
    pub fn set_placed_calls(&mut self, server: SocketAddr, calls: u32, now: Instant) {
        *self
            .servers
            .counters
            .local_mut(Counter::IncomingLegs(server)) = calls;
        self.schedule_report(now);
    }

    /// Returns whether the cluster has incoming legs from a server at the SIP URI `target` that is
    /// not drained.
    #[doc(hidden)]
    #[must_use]
    pub fn has_placed_calls(&self, target: &str) -> bool {
        self.any_server(target, |server| {
            !self.is_drained(server)
                && self.servers.counters.total(Counter::IncomingLegs(server)) > 0
        })
    }

    /// Returns the number of the cluster's legs with the servers of the SIP URI `target`.
    #[must_use]
    pub fn calls_to(&self, target: &str) -> u32 {
        self.sum_over(target, |address| {
            self.servers.counters.total(Counter::Legs(address))
        })
    }

    /// Returns whether `predicate` holds for any server that the SIP URI `target` leads to.
    pub(super) fn any_server(&self, target: &str, predicate: impl Fn(SocketAddr) -> bool) -> bool {
        self.sum_over(target, |server| predicate(server).into()) > 0
    }

    /// Sums `count` over the servers that the SIP URI `target` leads to.
    fn sum_over(&self, target: &str, count: impl Fn(SocketAddr) -> u32) -> u32 {
        if let Some(address) = next_hop_of(target, &[]).address() {
            return count(address);
        }

        let host = Uri::parse(target).map_or("", |uri| uri.host.as_str());
        let Some((_, resolved)) = self
            .peers
            .iter()
            .flat_map(PeerEntry::host_names)
            .find(|(name, _)| name.is_of(host))
        else {
            return 0;
        };
        resolved
            .targets
            .iter()
            .map(|target| count(target.address))
            .fold(0, u32::saturating_add)
    }

    /// Returns the number of calls that the cluster has sent over a round-robin route.
    #[must_use]
    pub fn round_robin_count(&self, route: usize) -> u32 {
        self.servers.counters.total(Counter::RoundRobinCalls(route))
    }

    /// Counts a call that this shard sends over the round-robin route with this index.
    pub fn take_turn(&mut self, route: usize, now: Instant) {
        let turn = self
            .servers
            .counters
            .local_mut(Counter::RoundRobinCalls(route));
        *turn = (*turn + 1) % ROUND_ROBIN_MODULUS;
        self.schedule_report(now);
    }

    /// Returns the operator's drain setting for a server.
    #[must_use]
    pub fn drain_mode(&self, server: SocketAddr) -> DrainMode {
        self.servers
            .drains
            .get(&server)
            .copied()
            .unwrap_or_default()
    }

    pub(super) fn is_drained(&self, server: SocketAddr) -> bool {
        self.drain_mode(server) != DrainMode::Off
    }

    /// Records that a server has missed a ping, so that it may have restarted.
    pub fn set_missed(&mut self, server: SocketAddr, now: Instant) {
        self.servers.missed.insert(server, now + MISSED_PERIOD);
        self.schedule_report(now);
    }

    /// Returns whether a server has just missed a ping of any member.
    #[must_use]
    pub fn has_missed(&self, server: SocketAddr) -> bool {
        self.servers.missed.contains(server)
    }

    /// Returns whether a server at the SIP URI `target` has just missed a ping.
    #[doc(hidden)]
    #[must_use]
    pub fn has_target_missed(&self, target: &str) -> bool {
        self.any_server(target, |server| self.has_missed(server))
    }

    /// Returns whether no server of `peer` responds to its pings.
    #[doc(hidden)]
    #[must_use]
    pub fn is_silent(&self, peer: &str) -> bool {
        self.addresses_of(peer)
            .all(|server| self.has_missed(server) || self.fails_pings(server))
    }

    /// Returns whether the OPTIONS pings have found a server down.
    #[must_use]
    pub fn fails_pings(&self, server: SocketAddr) -> bool {
        self.peers
            .iter()
            .any(|entry| entry.failing_pings.contains(&server))
    }

    /// Records that a server is being marked down because it has not responded to its pings.
    #[doc(hidden)]
    pub fn set_stalled(&mut self, server: SocketAddr, now: Instant) {
        self.servers.stalled.insert(server, now + STALL_MAX);
        self.schedule_report(now);
    }

    /// Returns whether a server has stopped responding so recently that it may only be slow.
    #[doc(hidden)]
    #[must_use]
    pub fn is_stalled(&self, server: SocketAddr) -> bool {
        self.servers.stalled.contains(server) && self.fails_pings(server)
    }

    /// Returns whether a server at the SIP URI `target` is down only because it is stalled.
    #[doc(hidden)]
    #[must_use]
    pub fn is_target_stalled(&self, target: &str) -> bool {
        self.any_server(target, |server| {
            self.is_stalled(server) && !self.is_drained(server) && !self.is_overloaded(server)
        })
    }

    /// Returns whether a call to the SIP URI `target` can reach another server than `lost`.
    #[doc(hidden)]
    #[must_use]
    pub fn can_replace(&self, target: &str, lost: SocketAddr) -> bool {
        let has_lost = self.any_server(target, |server| server == lost);
        let has_other = self.any_server(target, |server| server != lost && !self.is_down(server));
        !self.is_target_down(target) && (!has_lost || has_other)
    }

    /// Records that a call is being redialled because this server does not respond.
    #[doc(hidden)]
    pub fn set_replaced(&mut self, server: SocketAddr, now: Instant) {
        self.servers.redialled_from.insert(server, now + STALL_MAX);
        self.schedule_report(now);
    }

    /// Returns whether any member has recently redialled a call because this server did not
    /// respond.
    #[doc(hidden)]
    #[must_use]
    pub fn is_replaced(&self, server: SocketAddr) -> bool {
        self.servers.redialled_from.contains(server)
    }

    /// Makes all shards briefly reject new calls with `peer`, so that a redial that waits for the
    /// peer's limits gets the next free capacity.
    pub fn reserve_for_redials(&mut self, peer: &str, now: Instant) {
        // The redial counts as demand, which raises this shard's share of `max_cps`.
        let is_admitted = false;
        self.wanted(peer, is_admitted, now);

        if let Some(address) = self.addresses_of(peer).min() {
            self.servers
                .peers_delaying_redials
                .insert(address, now + REDIAL_PRIORITY);
            self.schedule_report(now);
        }
    }

    /// Returns whether redials wait for the limits of `peer`.
    #[must_use]
    pub fn has_waiting_redials(&self, peer: &str) -> bool {
        self.addresses_of(peer)
            .any(|address| self.servers.peers_delaying_redials.contains(address))
    }
}
