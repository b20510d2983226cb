//! The reports about peers and their servers, and the rules for merging them. Reports are exchanged
//! between the shards of a node, and between members.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::DrainSetting;
use crate::ids::NodeId;

/// Numbers of calls, by the name of their peer and by a node.
pub type CallsByNode = BTreeMap<String, BTreeMap<NodeId, u32>>;

/// Adds the numbers of `other` to those of `sum`.
fn add_calls(sum: &mut CallsByNode, other: &CallsByNode) {
    for (peer, by_node) in other {
        let sums = sum.entry(peer.clone()).or_default();
        for (node, calls) in by_node {
            let sum = sums.entry(*node).or_default();
            *sum = sum.saturating_add(*calls);
        }
    }
}

/// Everything that a shard, a member or several members report about peers and their servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerReportMap {
    /// The load and health of each peer, by name.
    pub peers: BTreeMap<String, PeerReport>,
    /// The counters, which add up.
    pub counters: BTreeMap<Counter, u32>,
    /// The sets of addresses. They merge into their union, because one member's observation is
    /// enough.
    pub address_sets: BTreeMap<AddressSet, Vec<SocketAddr>>,
    /// The operator's drain setting of each server. The greatest wins.
    pub drains: BTreeMap<SocketAddr, DrainSetting>,
    /// The state of the registration with each peer that has several servers, by the peer's name.
    pub registrations: BTreeMap<String, RegistrationReport>,
    /// The calls that were taken over from each node, whose own report may still count them.
    pub taken_over: CallsByNode,
    /// The share of each other node in the calls of `peers`. The receiver of their reports derives
    /// it in [`PeerReportMap::of_node`], and it is not gossiped.
    pub shares: CallsByNode,
}

impl PeerReportMap {
    /// Returns the value of a counter, which is zero if it is not reported.
    #[must_use]
    pub fn count(&self, counter: Counter) -> u32 {
        self.counters.get(&counter).copied().unwrap_or(0)
    }

    /// Returns the addresses in a set, which is empty if it is not reported.
    #[must_use]
    pub fn addresses(&self, set: AddressSet) -> &[SocketAddr] {
        self.address_sets.get(&set).map_or(&[], Vec::as_slice)
    }

    /// Returns these reports, with their calls attributed to the other node that has sent them.
    #[must_use]
    pub fn of_node(&self, node: NodeId) -> Self {
        let busy = self.peers.iter().filter(|(_, report)| report.calls > 0);
        let shares = busy.map(|(name, report)| (name.clone(), [(node, report.calls)].into()));
        Self {
            shares: shares.collect(),
            ..self.clone()
        }
    }

    /// Merges the reports of another shard or member into these.
    fn merge(&mut self, other: &Self) {
        for (name, report) in &other.peers {
            self.peers.entry(name.clone()).or_default().add(report);
        }
        for (counter, count) in &other.counters {
            let sum = self.counters.entry(*counter).or_default();
            *sum = sum.saturating_add(*count);
        }
        for (set, addresses) in &other.address_sets {
            let union = self.address_sets.entry(*set).or_default();
            union.extend(addresses);
            union.sort_unstable();
            union.dedup();
        }
        for (server, setting) in &other.drains {
            let greatest = self.drains.entry(*server).or_default();
            *greatest = (*greatest).max(*setting);
        }
        for (name, report) in &other.registrations {
            let merged = self.registrations.entry(name.clone()).or_default();
            // Two members are registered only during a handover, and either server takes calls.
            merged.server = merged.server.max(report.server);
            merged.has_rejected_call |= report.has_rejected_call;
        }
        add_calls(&mut self.taken_over, &other.taken_over);
        add_calls(&mut self.shares, &other.shares);
    }
}

/// What is known about the cluster's registration with a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegistrationReport {
    /// The server that has accepted the registration.
    pub server: Option<SocketAddr>,
    /// Whether the peer has just rejected a call with 403.
    pub has_rejected_call: bool,
}

/// Merges the reports of several shards or members.
#[must_use]
pub fn merge_reports<'n>(maps: impl IntoIterator<Item = &'n PeerReportMap>) -> PeerReportMap {
    let mut all = PeerReportMap::default();
    for map in maps {
        all.merge(map);
    }
    all
}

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
}

/// A cluster-wide count. Each shard reports its own value, and the cluster's value is the sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Counter {
    /// The incoming and outgoing legs with a server.
    Legs(SocketAddr),
    /// The incoming legs from a server.
    IncomingLegs(SocketAddr),
    /// The calls that were sent over the round-robin route with this index.
    RoundRobinCalls(usize),
    /// The users that are registered at the substitute but not at the preferred server.
    Substitution(Substitution),
}

/// A pair of servers of one PBX, each as a hash of its URI.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Substitution {
    /// The server that lacks a user's registration.
    pub preferred: u32,
    /// The less preferred server that has it.
    pub substitute: u32,
}

/// A cluster-wide set of servers' addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressSet {
    /// The addresses within a Retry-After period.
    Overloaded,
    /// The addresses that have just missed a ping.
    MissedPing,
    /// The peers whose call limits delay a redial, each represented by one of its addresses.
    DelayingRedials,
    /// The addresses that stopped responding less than [`STALL_MAX`](super::STALL_MAX) ago.
    Stalled,
    /// The unresponsive addresses whose calls are being redialled to other servers.
    RedialledFrom,
    /// The addresses whose port has just been found closed.
    PortClosed,
    /// The addresses at which an INVITE has recently had no response.
    TimedOut,
}
