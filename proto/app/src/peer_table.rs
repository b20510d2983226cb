//! The peer table: call counts, call rates and address health of the configured peers. It enforces
//! `max_calls` and `max_cps`.
//!
//! Each shard has its own table, and the limits apply to the whole cluster. The shards therefore
//! exchange reports: [`PeerTable::take_due_report`] produces this shard's, and
//! [`PeerTable::on_reports`] takes the merged reports of the others.
//!
//! Counts cannot drift, because no shard keeps a running total for the others. The local count
//! covers the calls that this shard runs, and a call's replicated record names its peers, so its
//! next owner counts it again. The remote count is the sum of the live members' latest reports,
//! less the calls that they have lost in takeovers. `max_cps` is divided among the shards according
//! to the call attempts per second that they report.
//!
//! One shard pings each peer with OPTIONS, and the others adopt its list of down addresses.
//!
//! [`PeerTable::is_down`] covers three reasons for which new calls avoid an address:
//! - It *fails pings*: it does not respond to OPTIONS.
//! - It is *overloaded*: it has responded with 503, and its Retry-After period is running.
//! - It is *drained*: the operator has taken it out of service.

mod call_rate;
mod counters;
mod local_domains;
mod outages;
mod registrations;
mod servers;
mod takeovers;
mod timed_addresses;
mod timeouts;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use callring_base::flow::{Flow, Transport};
use callring_base::ids::NodeId;
use callring_base::peer::{AddressSet, PeerName, PeerReport, PeerReportMap, PeerRules};
use callring_base::time::{Duration, Instant};
use callring_sip::dialog::next_hop_of;
use callring_sip::digest::relay::RecentChallenges;
use callring_sip::resolve::{PortSource, ResolvedTarget, Target};
use callring_sip::uri::Uri;

use self::call_rate::CallRate;
use self::outages::Outages;
use self::registrations::Registrations;
use self::servers::Servers;
use self::takeovers::Takeovers;
use self::timed_addresses::TimedAddresses;
use crate::source::Source;

/// The minimum interval between reports to other shards and members.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a non-zero call rate is re-evaluated until it has decayed to zero.
const DECAY_INTERVAL: Duration = Duration::from_millis(500);
/// The longest Retry-After that is honoured, which bounds the outage that one response can cause.
const RETRY_AFTER_MAX: Duration = Duration::from_mins(5);
/// How long an address still identifies a peer after DNS last returned it.
const ADDRESS_RETENTION: Duration = Duration::from_secs(3_600);
/// The maximum number of addresses kept per host name. The least recently returned is evicted
/// first.
const ADDRESSES_MAX: usize = 64;

/// The limit that prevents another call with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerLimitExceeded {
    /// The peer has reached [`PeerRules::max_calls`].
    Calls,
    /// The peer's call rate has reached [`PeerRules::max_cps`].
    Rate,
}

/// One shard's view of the configured peers: call counts, call rates, resolved addresses and
/// health.
#[derive(Clone, Debug)]
pub struct PeerTable {
    peers: Vec<PeerEntry>,
    /// The index of each peer in `peers`, by name.
    indexes: BTreeMap<String, usize>,
    /// Call counts of peers that are not currently configured. A reload may add them.
    unconfigured_calls: BTreeMap<String, u32>,
    /// The servers that have responded with 503 and Retry-After (RFC 3261 21.5.4).
    overloaded: TimedAddresses,
    /// The call counts, drain settings and recent failures of the peers' individual addresses.
    servers: Servers,
    /// The state from which the active server of a PBX is selected.
    outages: Outages,
    registrations: Registrations,
    /// The digest challenges from peers' servers that this shard has recently forwarded.
    #[doc(hidden)]
    pub challenges: RecentChallenges,
    /// The registrar's domains, in lower case.
    local_domains: Vec<String>,
    /// See [`PeerTable::has_egress_rules`].
    has_egress_rules: bool,
    takeovers: Takeovers,
    /// The calls with each peer that the next report leaves out.
    withheld: BTreeMap<String, u32>,
    /// The latest report that was sent. An identical one is not sent again.
    last_report: PeerReportMap,
    last_report_at: Instant,
    /// When the next report is due.
    next_report: Option<Instant>,
}

/// The state of one configured peer.
#[derive(Clone, Debug)]
struct PeerEntry {
    rules: PeerRules,
    /// The calls with the peer that this shard runs.
    calls: u32,
    /// This shard's recent calls, for `max_cps`.
    rate: CallRate,
    /// The merged reports of the other shards and members.
    remote: PeerReport,
    /// The addresses that do not respond to OPTIONS.
    failing_pings: Vec<SocketAddr>,
    /// Whether this shard sends the OPTIONS pings to the peer.
    pings: bool,
    /// The resolved addresses of each of the peer's host names, in configuration order.
    resolved: Vec<ResolvedAddresses>,
}

/// The addresses that one host name resolves to.
#[derive(Clone, Debug, Default)]
struct ResolvedAddresses {
    /// The latest DNS result.
    targets: Vec<Target>,
    /// How many of the first `targets` have the best SRV priority.
    preferred_count: usize,
    /// Recently returned addresses, and when each was last returned. Many DNS servers return a
    /// different subset each time.
    seen: Vec<(IpAddr, Instant)>,
}

/// A destination at which a peer is called.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTarget {
    /// The transport and address.
    pub target: Target,
    /// The host name that resolved to the address, if any.
    pub host: Option<String>,
}

fn has_egress_rules(rules: &PeerRules) -> bool {
    rules.identity.is_some() || rules.udp_max.is_some() || rules.outbound_proxy().is_some()
}

/// Maps each peer's name to its index. If several peers have the same name, the first wins.
fn index_by_name(rules: &[PeerRules]) -> BTreeMap<String, usize> {
    rules
        .iter()
        .enumerate()
        .rev()
        .map(|(index, peer)| (peer.name.clone(), index))
        .collect()
}

impl PeerEntry {
    fn status(&self) -> PeerStatus<'_> {
        PeerStatus {
            rules: &self.rules,
            calls: self.calls,
            down: &self.failing_pings,
            pings: self.pings,
            addresses: self.addresses(),
        }
    }

    fn new(rules: PeerRules) -> Self {
        Self {
            resolved: vec![ResolvedAddresses::default(); rules.names.len()],
            rules,
            calls: 0,
            rate: CallRate::new(),
            remote: PeerReport::default(),
            failing_pings: Vec::new(),
            pings: false,
        }
    }

    /// Takes over the state that the same peer had in the previous configuration.
    fn inherit(&mut self, previous: Self) {
        for (name, resolved) in self.rules.names.iter().zip(&mut self.resolved) {
            if let Some((_, previous_addresses)) = previous
                .host_names()
                .find(|(other, _)| other.uri == name.uri)
            {
                resolved.clone_from(previous_addresses);
            }
        }

        self.calls = previous.calls;
        self.rate = previous.rate;
        self.remote = previous.remote;

        // Without pings, a down address would never be marked up again.
        if self.rules.options_interval.is_some() {
            self.failing_pings = previous.failing_pings;
            self.forget_former_addresses();
        }
    }

    /// Removes from `failing_pings` the addresses that no longer belong to the peer. They are not
    /// pinged, so they would stay down for ever.
    fn forget_former_addresses(&mut self) {
        let current = self.addresses();
        self.failing_pings.retain(|address| {
            current
                .iter()
                .any(|destination| destination.target.address == *address)
        });
    }

    /// The peer's host names, each with the addresses that it resolves to.
    fn host_names(&self) -> impl Iterator<Item = (&PeerName, &ResolvedAddresses)> {
        self.rules.names.iter().zip(&self.resolved)
    }

    /// Returns the peer's configured and resolved destinations. If the peer has an outbound proxy,
    /// returns only the proxy's destinations.
    fn addresses(&self) -> Vec<PeerTarget> {
        let by_udp = |address: &SocketAddr| PeerTarget {
            target: Target {
                transport: Transport::Udp,
                address: *address,
            },
            host: None,
        };

        let is_direct = self.rules.outbound_proxy().is_none();
        let mut all = Vec::new();
        if is_direct {
            all.extend(self.rules.addresses.iter().map(by_udp));
        }

        // A name that is not `called` only identifies incoming calls, so it is no destination.
        for (name, resolved) in self
            .host_names()
            .filter(|(name, _)| (name.called && is_direct) || name.is_proxy())
        {
            for target in &resolved.targets {
                if !all.iter().any(|listed| listed.target == *target) {
                    all.push(PeerTarget {
                        target: *target,
                        host: Some(name.host().to_owned()),
                    });
                }
            }
        }
        all
    }

    /// Adopts the latest reported list of down addresses, unless this shard pings the peer itself.
    fn apply_remote_health(&mut self) {
        if !self.pings
            && let Some(down) = &self.remote.down
        {
            self.failing_pings.clone_from(down);
        }
    }

    fn report(&self, now: Instant) -> PeerReport {
        let rate = self.rate.demand(now);
        let reports_rate = self.rules.max_cps.is_some() && rate > 0;
        PeerReport {
            calls: self.calls,
            rates: if reports_rate { vec![rate] } else { Vec::new() },
            down: self.pings.then(|| self.failing_pings.clone()),
        }
    }
}

/// The current status of one peer.
#[derive(Clone, Debug)]
pub struct PeerStatus<'b> {
    /// The peer's configuration.
    pub rules: &'b PeerRules,
    /// The number of calls with the peer that this shard runs.
    pub calls: u32,
    /// The peer's addresses that do not respond to OPTIONS.
    pub down: &'b [SocketAddr],
    /// Whether this shard sends the OPTIONS pings.
    pub pings: bool,
    /// The peer's destinations, both configured and resolved.
    pub addresses: Vec<PeerTarget>,
}

impl ResolvedAddresses {
    /// Moves the addresses of a DNS result to the end of `seen`, and evicts old ones.
    fn remember(&mut self, targets: &[Target], now: Instant) {
        let addresses = || {
            targets
                .iter()
                .map(|target| target.address.ip().to_canonical())
        };
        self.seen.retain(|(seen, at)| {
            now.since(*at) < ADDRESS_RETENTION && !addresses().any(|address| address == *seen)
        });
        for address in addresses() {
            if !self.seen.contains(&(address, now)) {
                self.seen.push((address, now));
            }
        }

        let excess = self.seen.len().saturating_sub(ADDRESSES_MAX);
        self.seen.drain(..excess);
    }
}

impl PeerTable {
    /// Creates a table for these peers, with no calls.
    #[must_use]
    pub fn new(rules: Vec<PeerRules>) -> Self {
        Self {
            has_egress_rules: rules.iter().any(has_egress_rules),
            takeovers: Takeovers::default(),
            withheld: BTreeMap::new(),
            indexes: index_by_name(&rules),
            overloaded: TimedAddresses::default(),
            servers: Servers::default(),
            outages: Outages::default(),
            registrations: Registrations::default(),
            challenges: RecentChallenges::default(),
            local_domains: Vec::new(),
            peers: rules.into_iter().map(PeerEntry::new).collect(),
            unconfigured_calls: BTreeMap::new(),
            last_report: PeerReportMap::default(),
            last_report_at: Instant::from_nanos(0),
            next_report: None,
        }
    }

    /// Sets the node that has this table, by which other nodes name it in their reports.
    #[doc(hidden)]
    #[must_use]
    pub fn on_node(mut self, node: NodeId) -> Self {
        self.takeovers.node = node;
        self
    }

    /// Returns the status of each peer, in configuration order.
    pub fn all(&self) -> impl Iterator<Item = PeerStatus<'_>> {
        self.peers.iter().map(PeerEntry::status)
    }

    /// Returns the status of the peer at this index of [`PeerTable::all`].
    #[doc(hidden)]
    #[must_use]
    pub fn at(&self, index: usize) -> Option<PeerStatus<'_>> {
        self.peers.get(index).map(PeerEntry::status)
    }

    fn entry(&self, peer: &str) -> Option<&PeerEntry> {
        self.peers.get(*self.indexes.get(peer)?)
    }

    /// Checks whether one more call with `peer` may start, in addition to `pending` calls that are
    /// not counted yet. An unconfigured peer has no limits.
    ///
    /// # Errors
    /// The limit that the call would exceed.
    pub fn check_limits(
        &self,
        peer: &str,
        pending: u32,
        now: Instant,
    ) -> Result<(), PeerLimitExceeded> {
        let Some(entry) = self.entry(peer) else {
            return Ok(());
        };

        let calls = || self.counted_calls(peer, now).saturating_add(pending);
        if entry.rules.max_calls.is_some_and(|max| calls() >= max) {
            return Err(PeerLimitExceeded::Calls);
        }

        if let Some(max_cps) = entry.rules.max_cps
            && !entry
                .rate
                .allows(max_cps, &entry.remote.rates, pending, now)
        {
            return Err(PeerLimitExceeded::Rate);
        }
        Ok(())
    }

    /// Returns the number of calls with `peer` in the whole cluster, as far as they are reported.
    #[must_use]
    pub fn counted_calls(&self, peer: &str, now: Instant) -> u32 {
        self.entry(peer).map_or(0, |entry| {
            let total = entry.calls.saturating_add(entry.remote.calls);
            total.saturating_sub(self.takeovers.lost_calls(peer, total, now))
        })
    }

    /// Returns the number of this shard's calls with `peer`.
    #[must_use]
    pub fn local_calls(&self, peer: &str) -> u32 {
        self.entry(peer).map_or(0, |entry| entry.calls)
    }

    /// Returns the call attempts per second with `peer` in the whole cluster, except paced ones.
    #[must_use]
    pub fn attempt_rate(&self, peer: &str, now: Instant) -> u32 {
        self.entry(peer).map_or(0, |entry| {
            entry.rate.demand(now) + entry.remote.rates.iter().sum::<u32>()
        })
    }

    /// Returns whether new calls should avoid `address`, because it does not respond to OPTIONS, is
    /// overloaded or is drained.
    #[must_use]
    pub fn is_down(&self, address: SocketAddr) -> bool {
        self.fails_pings(address) || self.is_overloaded(address) || self.is_drained(address)
    }

    /// Returns whether `address` is within the Retry-After period of a 503 to any member.
    #[must_use]
    pub fn is_overloaded(&self, address: SocketAddr) -> bool {
        self.overloaded.contains(address)
    }

    /// Records a 503 from `address` with a Retry-After of `wait`.
    pub fn set_overloaded(&mut self, address: SocketAddr, wait: Duration, now: Instant) {
        if wait.is_zero() {
            return;
        }

        let is_new = !self.is_overloaded(address);
        let wait = wait.min(RETRY_AFTER_MAX);
        self.overloaded.insert(address, now + wait);
        self.schedule_report(now);

        if is_new {
            tracing::warn!(
                %address,
                seconds = wait.as_secs(),
                "peer address responded with 503 and Retry-After; it gets no calls for that time"
            );
            // Other shards keep sending calls to it until they have the report.
            self.next_report = Some(now);
        }
    }

    /// Returns whether any peer has an identity, a UDP size limit or an outbound proxy. If none
    /// has, a request can be sent without looking up its peer.
    #[must_use]
    pub fn has_egress_rules(&self) -> bool {
        self.has_egress_rules
    }

    /// Returns the peer with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&PeerRules> {
        self.entry(name).map(|entry| &entry.rules)
    }

    /// Returns whether every known address of the SIP URI `target` is down.
    #[must_use]
    pub fn is_target_down(&self, target: &str) -> bool {
        if let Some(proxy) = self.proxy_of(target) {
            return self.is_host_down(proxy.host(), None);
        }

        match next_hop_of(target, &[]).address() {
            Some(address) => self.is_down(address),
            None => {
                Uri::parse(target).is_ok_and(|uri| self.is_host_down(uri.host.as_str(), uri.port))
            }
        }
    }

    /// Returns the outbound proxy of the peer that is called at the SIP URI `target`.
    fn proxy_of(&self, target: &str) -> Option<&PeerName> {
        if !self.has_egress_rules {
            return None;
        }

        let uri = Uri::parse(target).ok()?;
        let address = next_hop_of(target, &[]).address();
        // A target with a host name has no address yet, and the unspecified one stands in for it.
        let address = address.unwrap_or(SocketAddr::from(([0; 4], 0)));
        let named = uri.param("peer").and_then(|name| self.named(name));
        named
            .or_else(|| self.called(uri.host.as_str(), address))?
            .outbound_proxy()
    }

    /// Returns whether `host` is a peer's host name, and each of its resolved addresses fails pings
    /// or is drained. If `port` is not the port of any of those addresses, it may belong to another
    /// server that is not pinged, so the result is false.
    fn is_host_down(&self, host: &str, port: Option<u16>) -> bool {
        let is_on_port = |target: &Target| port.is_none_or(|port| port == target.address.port());

        self.peers.iter().any(|entry| {
            let is_down = |target: &Target| {
                entry.failing_pings.contains(&target.address) || self.is_drained(target.address)
            };
            entry.host_names().any(|(name, resolved)| {
                name.is_of(host)
                    && resolved.targets.iter().any(is_on_port)
                    && resolved.targets.iter().all(is_down)
            })
        })
    }

    /// Returns the host that callring advertises to the peer with this host name or address, if the
    /// peer has [`PeerRules::identity`].
    #[must_use]
    pub fn identity(&self, host: &str, address: SocketAddr) -> Option<&str> {
        self.called(host, address)?.identity.as_deref()
    }

    /// Returns the peer to which a request for this host name or address goes.
    #[must_use]
    pub fn called(&self, host: &str, address: SocketAddr) -> Option<&PeerRules> {
        self.peers
            .iter()
            .map(|entry| &entry.rules)
            .find(|rules| rules.is_called(host, address))
    }

    /// Identifies the sender at `address`, as applications see it.
    #[must_use]
    pub fn source(&self, address: IpAddr) -> Source<'_> {
        Source {
            peer: self.peer_at(address),
            ..Source::from(address)
        }
    }

    /// Identifies the sender at `address` for a leg that counts as a call of `peer`. If several
    /// peers share the address, `peer` is preferred.
    #[must_use]
    pub fn source_as<'b>(&'b self, peer: Option<&'b str>, address: IpAddr) -> Source<'b> {
        let has_address = |entry: &PeerEntry| {
            entry
                .addresses()
                .iter()
                .any(|destination| destination.target.address.ip() == address.to_canonical())
        };

        let mut source = self.source(address);
        if peer
            .and_then(|peer| self.entry(peer))
            .is_some_and(has_address)
        {
            source.peer = peer;
        }
        source
    }

    /// Identifies the remote end of `flow`, including the names in its TLS certificate.
    #[must_use]
    pub fn source_of<'b>(&'b self, flow: &'b Flow) -> Source<'b> {
        let connection = flow.connection.as_ref();
        Source {
            names: connection.map_or(&[], |connection| &connection.proven.tls_names),
            is_web_page: connection.is_some_and(|connection| connection.is_from_web_page()),
            ..self.source(flow.remote.ip())
        }
    }

    /// Returns the peer host name that resolves to `target`.
    #[must_use]
    pub fn name_at(&self, target: Target) -> Option<&str> {
        let (name, _) = self
            .peers
            .iter()
            .flat_map(PeerEntry::host_names)
            .find(|(_, resolved)| resolved.targets.contains(&target))?;
        Some(name.host())
    }

    /// Returns whether `address` is a configured or resolved address of a peer.
    #[must_use]
    pub fn is_peer(&self, address: IpAddr) -> bool {
        let is_configured = self
            .peers
            .iter()
            .flat_map(|entry| &entry.rules.addresses)
            .any(|configured| configured.ip() == address.to_canonical());
        is_configured || self.peer_at(address).is_some()
    }

    /// Returns the peer that has a host name which resolves, or recently resolved, to `address`.
    #[must_use]
    pub fn peer_at(&self, address: IpAddr) -> Option<&str> {
        let address = address.to_canonical();
        let has_address =
            |resolved: &ResolvedAddresses| resolved.seen.iter().any(|(seen, _)| *seen == address);
        self.peers
            .iter()
            .find(|entry| entry.resolved.iter().any(has_address))
            .map(|entry| entry.rules.name.as_str())
    }

    /// Stores a DNS result. `peer` is an index into [`PeerTable::all`], and `name` an index into
    /// that peer's host names.
    pub fn set_found(&mut self, peer: usize, name: usize, found: &[ResolvedTarget], now: Instant) {
        let Some(entry) = self.peers.get_mut(peer) else {
            return;
        };

        if let Some(resolved) = entry.resolved.get_mut(name) {
            let targets = Vec::from_iter(found.iter().map(|found| found.target));
            let rank = |found: &ResolvedTarget| match found.port_by {
                PortSource::Srv { priority, .. } => (found.target.transport, priority),
                _ => (found.target.transport, 0),
            };
            let mut ranks = found.chunk_by(|left, right| rank(left) == rank(right));

            resolved.preferred_count = ranks.next().map_or(0, <[_]>::len);
            resolved.remember(&targets, now);
            resolved.targets = targets;
        }

        let down_before = entry.failing_pings.len();
        entry.forget_former_addresses();
        if entry.failing_pings.len() < down_before {
            self.schedule_report(now);
        }
    }

    fn entry_mut(&mut self, peer: &str) -> Option<&mut PeerEntry> {
        self.peers.get_mut(*self.indexes.get(peer)?)
    }

    /// Counts a call with `peer` that this shard has started to run.
    pub fn begin(&mut self, peer: &str, now: Instant) {
        self.schedule_report(now);
        let calls = match self.entry_mut(peer) {
            Some(entry) => &mut entry.calls,
            None => self.unconfigured_calls.entry(peer.to_owned()).or_default(),
        };
        *calls = calls.saturating_add(1);
    }

    /// Notes that a call with `peer` comes from a node that does not respond.
    #[doc(hidden)]
    pub fn on_takeover(&mut self, peer: &str, from: NodeId, now: Instant) {
        self.takeovers.on_takeover(peer, from);
        self.schedule_report(now);
    }

    /// Notes that all calls of `node` are being taken over.
    #[doc(hidden)]
    pub fn on_node_failure(&mut self, node: NodeId, now: Instant) {
        if !self.peers.is_empty() {
            self.takeovers.on_failure(node, now);
        }
    }

    /// Notes which of the nodes in those two notifications respond again.
    #[doc(hidden)]
    pub fn update_absences(&mut self, is_absent: impl Fn(NodeId) -> bool, now: Instant) {
        if self.takeovers.update(is_absent, now) {
            self.schedule_report(now);
        }
    }

    /// Stops counting a call with `peer` that has ended or left this shard.
    pub fn end(&mut self, peer: &str, now: Instant) {
        self.schedule_report(now);
        if let Some(entry) = self.entry_mut(peer) {
            debug_assert!(entry.calls > 0, "{peer}: a call ended that was not counted");
            entry.calls = entry.calls.saturating_sub(1);
        } else if let Some(calls) = self.unconfigured_calls.get_mut(peer) {
            if *calls > 1 {
                *calls -= 1;
            } else {
                self.unconfigured_calls.remove(peer);
            }
        }
    }

    /// Replaces the peer configuration. Peers keep their state by name. This shard pings none of
    /// them until [`PeerTable::set_asks`] is called again.
    pub fn renew(&mut self, rules: Vec<PeerRules>, now: Instant) {
        self.has_egress_rules = rules.iter().any(has_egress_rules);
        let old_indexes = std::mem::replace(&mut self.indexes, index_by_name(&rules));
        let mut old_entries = Vec::from_iter(self.peers.drain(..).map(Some));

        for rules in rules {
            let old_entry = old_indexes
                .get(&rules.name)
                .and_then(|at| old_entries[*at].take());
            let mut entry = PeerEntry::new(rules);
            match old_entry {
                Some(old_entry) => entry.inherit(old_entry),
                None => {
                    entry.calls = self
                        .unconfigured_calls
                        .remove(&entry.rules.name)
                        .unwrap_or_default();
                }
            }
            self.peers.push(entry);
        }

        self.registrations.retain_servers(|peer| {
            let index = self.indexes.get(peer);
            index.is_some_and(|index| self.peers[*index].rules.register.is_some())
        });

        // A removed peer's calls stay counted, in case a later reload adds the peer again.
        let removed = old_entries
            .into_iter()
            .flatten()
            .filter(|entry| entry.calls > 0);
        self.unconfigured_calls
            .extend(removed.map(|entry| (entry.rules.name, entry.calls)));
        self.schedule_report(now);
    }

    /// Records a call attempt with `peer` for `max_cps`. Every attempt raises this shard's reported
    /// demand, and an admitted one also uses up part of the shard's share of the rate.
    pub fn wanted(&mut self, peer: &str, admitted: bool, now: Instant) {
        self.schedule_report(now);
        let Some(entry) = self.entry_mut(peer) else {
            return;
        };

        entry.rate.record_attempt(now);
        if admitted && let Some(max_cps) = entry.rules.max_cps {
            entry.rate.record_admission(max_cps, now);
        }
    }

    /// Replaces the counts and address health reported by other shards and members.
    pub fn on_reports(&mut self, reports: &PeerReportMap) {
        self.servers.on_reports(reports);
        self.registrations.on_reports(reports);
        self.takeovers.on_reports(reports);
        self.overloaded
            .on_report(reports.addresses(AddressSet::Overloaded));
        for entry in &mut self.peers {
            entry.remote = reports
                .peers
                .get(&entry.rules.name)
                .cloned()
                .unwrap_or_default();
            entry.apply_remote_health();
        }
    }

    /// Sets whether this shard pings the peer at this index of [`PeerTable::all`]. A shard that
    /// starts pinging begins with the down addresses that the previous pinging shard has reported.
    pub fn set_asks(&mut self, index: usize, pings: bool, now: Instant) {
        if let Some(entry) = self
            .peers
            .get_mut(index)
            .filter(|entry| entry.pings != pings)
        {
            entry.pings = pings;
            entry.apply_remote_health();
            self.schedule_report(now);
        }
    }

    /// Marks an address of the peer at this index as down or up.
    pub fn set_down(&mut self, index: usize, address: SocketAddr, down: bool, now: Instant) {
        let Some(entry) = self.peers.get_mut(index) else {
            return;
        };
        if entry.failing_pings.contains(&address) == down {
            return;
        }

        let peer = &entry.rules.name;
        if down {
            tracing::warn!(peer, %address, "peer address is down; calls avoid it until it responds");
            entry.failing_pings.push(address);
        } else {
            tracing::info!(peer, %address, "peer address is up again");
            entry.failing_pings.retain(|other| *other != address);
        }
        self.schedule_report(now);
    }

    /// Schedules a report, at least [`REPORT_INTERVAL`] after the previous one.
    fn schedule_report(&mut self, now: Instant) {
        let at = now.max(self.last_report_at + REPORT_INTERVAL);
        self.next_report = Some(self.next_report.map_or(at, |next| next.min(at)));
    }

    /// Returns when [`PeerTable::take_due_report`] should next be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.next_report
    }

    /// Leaves one call with `peer` out of the report that is due. Another report follows it.
    #[doc(hidden)]
    pub fn withhold(&mut self, peer: &str) {
        *self.withheld.entry(peer.to_owned()).or_default() += 1;
    }

    /// Returns the report for other shards and members, if one is due and differs from the last.
    pub fn take_due_report(&mut self, now: Instant) -> Option<PeerReportMap> {
        if self.next_report.is_none_or(|at| at > now) {
            return None;
        }

        let mut reports = PeerReportMap::default();
        let withheld = std::mem::take(&mut self.withheld);
        for entry in &self.peers {
            let name = &entry.rules.name;
            let mut report = entry.report(now);
            report.calls = report
                .calls
                .saturating_sub(withheld.get(name).copied().unwrap_or(0));
            reports.peers.insert(name.clone(), report);
        }
        if let Some(report) = self.overloaded.report(now) {
            reports.address_sets.insert(AddressSet::Overloaded, report);
        }

        // Call rates decay, and Retry-After and similar periods expire, without any input that
        // would schedule a report. The earliest such change sets the time of the next report.
        let is_decaying = reports
            .peers
            .values()
            .any(|report| !report.rates.is_empty());
        let servers_deadline = self.servers.report(&mut reports, now);

        let deadlines = [
            is_decaying.then(|| now + DECAY_INTERVAL),
            (!withheld.is_empty()).then(|| now + REPORT_INTERVAL),
            self.overloaded.next_deadline(),
            servers_deadline,
            self.registrations.report(&mut reports, now),
            self.takeovers.report(&mut reports, now),
        ];
        self.next_report = deadlines.into_iter().flatten().min();

        if reports == self.last_report {
            return None;
        }
        self.last_report.clone_from(&reports);
        self.last_report_at = now;
        Some(reports)
    }
}

#[cfg(test)]
mod tests;
