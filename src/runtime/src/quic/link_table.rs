//! The bookkeeping for this node's QUIC links to other nodes: current and wanted links, known
//! incarnations and dial back-off.
//!
//! A *session* is the number of a link, and rises with each new link between two nodes. Of two
//! links to the same node, the one with the later incarnation and then the higher session wins.
//! Both ends compare the same numbers, so they agree.
//!
//! The *wanted* members are the live ones in the current membership view. Each is dialled until
//! there is a link, with a back-off per address. The node with the lower ID dials first, so that
//! duplicates are rare.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use callring_proto::base::ids::{Incarnation, MemberId, NodeId};
use callring_proto::base::time::Instant;
use tokio::sync::oneshot;

use super::link::{self, CloseCode, RemoteMember};
use super::old_release::OldReleases;
use super::packet_loss::LossWindow;

/// The back-off after a first failed dial. It doubles up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The maximum back-off of a node that reaches half of the members or fewer. Until a link is back,
/// it may serve calls from an outdated state.
const MINORITY_BACKOFF_MAX: Duration = Duration::from_millis(400);
/// How long the node with the higher ID waits, so that the lower one dials first.
const TIE_BREAK_DELAY: Duration = Duration::from_millis(400);
/// The minimum time between two rounds of checks whether the members' cluster ports are closed.
const PORT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of addresses with dial state. Above it, unwanted addresses are forgotten.
const DIALS_MAX: usize = 1_024;
/// The maximum number of authentication failures logged per window.
const WARNINGS_MAX: u32 = 5;
const WARNINGS_WINDOW: Duration = Duration::from_secs(10);

/// An established link.
pub(super) struct LinkEntry {
    pub(super) remote: RemoteMember,
    pub(super) session: u64,
    pub(super) connection: quinn::Connection,
    /// Whether this node opened the connection.
    pub(super) dialled: bool,
    /// Completes after the link has sent `Down` to the shards.
    pub(super) ended: oneshot::Receiver<()>,
    /// The number of packets received at the last check.
    pub(super) packets_seen: u64,
    pub(super) loss: LossWindow,
}

/// The back-off of one address.
#[derive(Clone, Copy, Debug, Default)]
struct DialState {
    in_progress: bool,
    /// The number of consecutive failed dials.
    failures: u32,
    /// The earliest time of the next dial. `None` means immediately.
    not_before: Option<Instant>,
}

/// The state of all links and dials. `Fabric` keeps it behind a lock, and shards never access it.
#[derive(Default)]
pub(super) struct LinkTable {
    /// This node's incarnation, or `None` until the seeds have been queried.
    pub(super) incarnation: Option<Incarnation>,
    pub(super) links: BTreeMap<NodeId, LinkEntry>,
    /// The cluster addresses of current and former members. Several may have had the same one.
    pub(super) member_addresses: BTreeMap<MemberId, SocketAddr>,
    /// The members in `member_addresses` at whose address another node has since presented its
    /// certificate. That counts as evidence that they have stopped.
    pub(super) displaced: BTreeSet<MemberId>,
    /// When packets last arrived from each member.
    pub(super) last_packets: BTreeMap<MemberId, Instant>,
    /// The processes that run a release that is too old, and get no link.
    pub(super) old_releases: OldReleases,
    /// The latest known incarnation of each node.
    incarnations: BTreeMap<NodeId, Incarnation>,
    /// Nodes that are reusing an earlier incarnation number, because no seed gave them a higher
    /// one.
    outdated: BTreeSet<NodeId>,
    /// The highest session number that each node has had with this one.
    highest_sessions: BTreeMap<NodeId, u64>,
    /// The node that last presented its certificate at each address.
    nodes_by_address: BTreeMap<SocketAddr, NodeId>,
    /// The members to keep a link to, with their addresses.
    wanted: BTreeMap<MemberId, SocketAddr>,
    dials: BTreeMap<SocketAddr, DialState>,
    /// When the last round of port checks started.
    last_port_check: Option<Instant>,
    warnings: WarningLimiter,
}

/// The state of the rate limit on warnings about authentication failures.
#[derive(Default)]
struct WarningLimiter {
    /// The start of the current window.
    since: Option<Instant>,
    /// The warnings logged in this window.
    written: u32,
    /// The warnings suppressed since the last one that was logged.
    suppressed: u64,
}

impl LinkTable {
    /// The latest known incarnation of a node.
    pub(super) fn latest_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        self.incarnations.get(&node).copied()
    }

    /// Records an incarnation of a node, if it is later than the known one.
    pub(super) fn record_incarnation(&mut self, node: NodeId, incarnation: Incarnation) {
        let known = self.incarnations.entry(node).or_insert(incarnation);
        if *known < incarnation {
            *known = incarnation;
            self.outdated.remove(&node);
        }
    }

    /// Records that a node presented an incarnation that is known to be superseded.
    pub(super) fn note_outdated(&mut self, node: NodeId) {
        self.outdated.insert(node);
    }

    /// The incarnation number to report to a node as already used. A node whose own number is lower
    /// rejoins with a higher one. For a node in `outdated`, one is added, so that it rejoins even
    /// if its number equals the latest known one.
    pub(super) fn used_incarnation_number(&self, node: NodeId) -> u32 {
        let latest = self
            .latest_incarnation(node)
            .map_or(0, |incarnation| incarnation.number);
        latest.saturating_add(u32::from(self.outdated.contains(&node)))
    }

    /// The highest session known with a node.
    pub(super) fn highest_session(&self, node: NodeId) -> u64 {
        self.highest_sessions
            .get(&node)
            .copied()
            .unwrap_or_default()
    }

    /// Records a session number. Returns false unless it is higher than all known ones.
    pub(super) fn record_session(&mut self, node: NodeId, session: u64) -> bool {
        let highest = self.highest_sessions.entry(node).or_default();
        let is_higher = session > *highest;
        *highest = session.max(*highest);
        is_higher
    }

    /// Chooses a session number above all that either end knows, where `remote_highest` is the
    /// highest at the other end. Its lowest bit identifies the choosing end, so that simultaneous
    /// choices differ.
    pub(super) fn next_session(&mut self, me: NodeId, node: NodeId, remote_highest: u64) -> u64 {
        let highest = self.highest_session(node).max(remote_highest);
        let next_even = (highest / 2 + 1).saturating_mul(2);
        let session = next_even + u64::from(me < node);

        self.record_session(node, session);
        session
    }

    /// Returns true if an existing link takes precedence over one with this incarnation and
    /// session.
    pub(super) fn has_link_with_precedence(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        session: u64,
    ) -> bool {
        self.links.get(&node).is_some_and(|entry| {
            (entry.remote.member.incarnation, entry.session) >= (incarnation, session)
        })
    }

    /// The link to the node at `address`.
    pub(super) fn link_at(&self, address: SocketAddr) -> Option<&LinkEntry> {
        if let Some(node) = self.nodes_by_address.get(&address)
            && let Some(entry) = self.links.get(node)
        {
            return Some(entry);
        }

        // Any node can advertise this address, so prefer one whose packets come from it.
        let mut first_advertiser = None;
        for entry in self.links.values() {
            if entry.remote.address != address {
                continue;
            }
            let source = entry.connection.remote_address();
            if source.ip().to_canonical() == address.ip() && source.port() == address.port() {
                return Some(entry);
            }
            first_advertiser.get_or_insert(entry);
        }
        first_advertiser
    }

    pub(super) fn is_member_address(&self, address: SocketAddr) -> bool {
        self.member_addresses
            .values()
            .any(|known| *known == address)
    }

    /// Records which node responded at an address.
    pub(super) fn record_address(&mut self, address: SocketAddr, node: NodeId) {
        if self.nodes_by_address.len() >= DIALS_MAX {
            self.nodes_by_address.clear();
        }
        self.nodes_by_address.insert(address, node);
    }

    /// Updates the addresses for a new link whose packets come from `source`. Members that had this
    /// address before become `displaced`: they are returned, and their links are closed.
    pub(super) fn record_link_address(
        &mut self,
        remote: &RemoteMember,
        source: SocketAddr,
    ) -> Vec<MemberId> {
        let node = remote.member.node;
        let source = SocketAddr::new(source.ip().to_canonical(), source.port());
        self.nodes_by_address
            .retain(|address, known| *known != node || *address == remote.address);
        self.record_address(source, node);
        self.displaced.remove(&remote.member);

        // The node displaces others only at an address that it both advertises and sends from. Any
        // node can advertise an address, and several can be behind the address of a seed.
        if source != remote.address {
            return Vec::new();
        }

        let mut displaced = Vec::new();
        for (member, address) in &self.member_addresses {
            if *address == source && member.node != node && self.displaced.insert(*member) {
                displaced.push(*member);
            }
        }

        for entry in self.links.values() {
            if displaced.contains(&entry.remote.member) {
                link::close(&entry.connection, CloseCode::Replaced, "address reassigned");
            }
        }
        displaced
    }

    /// Sets the members to link to, with their addresses.
    pub(super) fn set_wanted(
        &mut self,
        wanted: BTreeMap<MemberId, SocketAddr>,
        me: NodeId,
        now: Instant,
    ) {
        for (member, address) in &wanted {
            if !self.wanted.contains_key(member) {
                // Any back-off was for the process that had the address before.
                let dial = self.dials.entry(*address).or_default();
                dial.failures = 0;
                dial.not_before = (me > member.node).then(|| now + TIE_BREAK_DELAY);
            }
        }
        self.wanted = wanted;
    }

    /// Addresses to dial now.
    pub(super) fn addresses_to_dial(&self, now: Instant) -> Vec<SocketAddr> {
        self.wanted
            .iter()
            .filter(|(member, _)| !self.links.contains_key(&member.node))
            .map(|(_, address)| *address)
            .filter(|address| self.may_dial(*address, now))
            .collect()
    }

    /// Starts a round of port checks, and returns the wanted members with their addresses. Returns
    /// none if the previous round was recent.
    pub(super) fn begin_port_checks(&mut self, now: Instant) -> Vec<(SocketAddr, MemberId)> {
        if self
            .last_port_check
            .is_some_and(|at| now.since(at) < PORT_CHECK_INTERVAL)
        {
            return Vec::new();
        }

        self.last_port_check = Some(now);
        self.wanted
            .iter()
            .map(|(member, address)| (*address, *member))
            .collect()
    }

    /// Whether it is time to dial an address.
    pub(super) fn may_dial(&self, address: SocketAddr, now: Instant) -> bool {
        if self.incarnation.is_none() {
            return false;
        }
        let Some(dial) = self.dials.get(&address) else {
            return true;
        };
        !dial.in_progress && dial.not_before.is_none_or(|earliest| earliest <= now)
    }

    /// Marks a dial as in progress.
    pub(super) fn begin_dial(&mut self, address: SocketAddr) {
        if self.dials.len() >= DIALS_MAX {
            let wanted = BTreeSet::from_iter(self.wanted.values());
            self.dials
                .retain(|address, dial| dial.in_progress || wanted.contains(address));
        }
        self.dials.entry(address).or_default().in_progress = true;
    }

    /// Records the result of a dial. `jitter` is a random number that varies the back-off.
    pub(super) fn end_dial(
        &mut self,
        address: SocketAddr,
        linked: bool,
        now: Instant,
        jitter: u32,
    ) {
        // A node that has never had a link is still starting, and has not lost the majority.
        let has_lost_majority =
            self.is_minority(self.links.len()) && !self.highest_sessions.is_empty();
        let dial = self.dials.entry(address).or_default();
        dial.in_progress = false;
        if linked {
            dial.failures = 0;
            return;
        }

        let max = if has_lost_majority {
            MINORITY_BACKOFF_MAX
        } else {
            BACKOFF_MAX
        };
        let backoff = BACKOFF_MIN
            .saturating_mul(1 << dial.failures.min(16))
            .min(max);
        dial.failures = dial.failures.saturating_add(1);
        dial.not_before = Some(now + with_jitter(backoff, jitter));
    }

    /// Returns whether this node and `links` others are half of the members or fewer.
    fn is_minority(&self, links: usize) -> bool {
        2 * (links + 1) <= self.member_addresses.len().max(2)
    }

    /// Resets all dial back-offs. A new link suggests that the network has recovered.
    pub(super) fn reset_backoff(&mut self) {
        for dial in self.dials.values_mut().filter(|dial| dial.failures > 0) {
            dial.failures = 0;
            dial.not_before = None;
        }
    }

    /// Schedules a redial after a link has closed: soon for the lower node, a little later for the
    /// higher.
    pub(super) fn schedule_redial(
        &mut self,
        me: NodeId,
        remote: &RemoteMember,
        now: Instant,
        random: u32,
    ) {
        let dial = self.dials.entry(remote.address).or_default();
        let delay = if me > remote.member.node {
            TIE_BREAK_DELAY
        } else {
            Duration::ZERO
        };
        dial.not_before = Some(now + delay + with_jitter(BACKOFF_MIN, random));
    }

    /// Rate-limits warnings. Returns `None` to suppress this one, or else the number suppressed
    /// since the last.
    pub(super) fn permit_warning(&mut self, now: Instant) -> Option<u64> {
        let warnings = &mut self.warnings;
        let has_passed = |since| now.since(since) > WARNINGS_WINDOW;
        if warnings.since.is_none_or(has_passed) {
            warnings.since = Some(now);
            warnings.written = 0;
        }

        if warnings.written >= WARNINGS_MAX {
            warnings.suppressed += 1;
            return None;
        }
        warnings.written += 1;
        Some(std::mem::take(&mut warnings.suppressed))
    }
}

/// Returns a duration between half of `backoff` and all of it.
fn with_jitter(backoff: Duration, random: u32) -> Duration {
    backoff / 2 + (backoff / 2).mul_f64(f64::from(random) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u8) -> MemberId {
        MemberId {
            node: NodeId(node.into()),
            incarnation: Incarnation { number: 1, boot: 1 },
        }
    }

    #[test]
    fn closed_port_is_not_attributed_to_a_later_incarnation() {
        let address = SocketAddr::from(([127, 0, 0, 2], 7060));
        let mut table = LinkTable::default();
        table.set_wanted([(member(2), address)].into(), NodeId(1), Instant::START);
        table.record_incarnation(NodeId(2), Incarnation { number: 2, boot: 2 });
        assert_eq!(
            table.begin_port_checks(Instant::START),
            [(address, member(2))]
        );
    }

    #[test]
    fn only_a_handshake_at_its_address_displaces_a_member() {
        let [address, other] = [2, 3].map(|host| SocketAddr::from(([127, 0, 0, host], 7060)));
        let mut table = LinkTable::default();
        table.member_addresses.insert(member(2), address);
        table.record_address(address, NodeId(2));
        let remote = RemoteMember {
            name: "c".into(),
            member: member(3),
            address,
            shards: 1,
            certificate: None,
        };

        assert_eq!(table.record_link_address(&remote, other), []);
        assert_eq!(table.nodes_by_address[&address], NodeId(2));

        assert_eq!(table.record_link_address(&remote, address), [member(2)]);
        assert_eq!(table.nodes_by_address, [(address, NodeId(3))].into());
    }

    /// Session numbers increase whichever end chooses them, and simultaneous choices differ.
    #[test]
    fn sessions_rise_and_differ() {
        let (low, high) = (NodeId(1), NodeId(2));
        let (mut at_low, mut at_high) = (LinkTable::default(), LinkTable::default());
        let first = at_low.next_session(low, high, at_high.highest_session(low));
        let other = at_high.next_session(high, low, 0);
        assert_ne!(first, other);
        at_high.record_session(low, first);
        at_low.record_session(high, other);
        let second = at_high.next_session(high, low, at_low.highest_session(high));
        assert!(second > first.max(other));
        assert!(!at_high.record_session(low, first));
    }

    /// The back-off is bounded, and the higher node waits for the lower.
    #[test]
    fn failed_dials_back_off() {
        let address = SocketAddr::from(([10, 0, 0, 1], 7060));
        let mut table = LinkTable {
            incarnation: Some(Incarnation { number: 1, boot: 1 }),
            ..LinkTable::default()
        };
        table.set_wanted([(member(2), address)].into(), NodeId(1), Instant::START);
        assert_eq!(table.addresses_to_dial(Instant::START), [address]);
        let mut now = Instant::START;
        for _ in 0..12 {
            table.begin_dial(address);
            assert!(
                table
                    .addresses_to_dial(now + Duration::from_hours(1))
                    .is_empty()
            );
            table.end_dial(address, false, now, u32::MAX);
            assert!(table.addresses_to_dial(now).is_empty());
            now += BACKOFF_MAX;
            assert_eq!(table.addresses_to_dial(now), [address]);
        }
        let mut table = LinkTable {
            incarnation: table.incarnation,
            ..LinkTable::default()
        };
        table.set_wanted([(member(2), address)].into(), NodeId(3), now);
        assert!(table.addresses_to_dial(now).is_empty());
        assert_eq!(table.addresses_to_dial(now + TIE_BREAK_DELAY), [address]);
    }

    #[test]
    fn node_in_a_minority_keeps_dialling_quickly() {
        let addresses = (1..=5).map(|host| SocketAddr::from(([10, 0, 0, host], 7060)));
        let mut table = LinkTable {
            incarnation: Some(Incarnation { number: 1, boot: 1 }),
            member_addresses: (1..).map(member).zip(addresses).collect(),
            ..LinkTable::default()
        };
        table.record_session(NodeId(2), 1);
        let address = table.member_addresses[&member(5)];
        for _ in 0..12 {
            table.end_dial(address, false, Instant::START, u32::MAX);
        }
        assert!(table.may_dial(address, Instant::START + MINORITY_BACKOFF_MAX));
        assert!(table.is_minority(1) && !table.is_minority(2));
    }

    #[test]
    fn warnings_are_rate_limited() {
        let mut table = LinkTable::default();
        let logged = (0..100)
            .filter_map(|_| table.permit_warning(Instant::START))
            .count();
        assert_eq!(logged, 5);
        let later = Instant::START + WARNINGS_WINDOW * 2;
        assert_eq!(table.permit_warning(later), Some(95));
    }
}
