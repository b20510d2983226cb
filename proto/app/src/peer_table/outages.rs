//! Selects the active server of a PBX from the outages of its servers (NAMES.md N27).
//!
//! A route lists the servers in order of preference. The *active* one is the first that is not
//! *lost*, and the others are *spares*. A server that stops responding is at first only *stalled*,
//! and keeps its endpoints. It is lost after [`STALL_PERIOD`], or at once if its port is closed.
//!
//! A server that returns may have restarted without its registrations. While a later server has a
//! registration that it lacks, that later server stays active as its *substitute*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use callring_base::time::{Duration, Instant};
use callring_sip::digest::relay::server_id;

use super::PeerTable;

/// How long a silent server keeps its endpoints after the pings have found it down.
const STALL_PERIOD: Duration = Duration::from_secs(4);
/// A server that is down for this long, while another of its peer is up, may have restarted.
const RESTART_PERIOD: Duration = Duration::from_secs(10);
/// How long the substitutions that a failed member has reported still apply. Other members take
/// its records over meanwhile.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(15);
/// A PBX *qualifies* its endpoints by pinging them. While it is cut off it marks them unreachable,
/// and a refresh of their registration does not change that. This is FreePBX's default interval
/// plus its timeout, after which it has qualified them all again.
const REQUALIFY_PERIOD: Duration = Duration::from_secs(63);
/// The prefix of the reports that count the users who need a [`Substitution`].
const REPORT_PREFIX: &str = "\tsubstitute ";

/// A server that lacks a registration, and a less preferred one that has it, as their `server_id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Substitution {
    preferred: u32,
    substitute: u32,
}

impl Substitution {
    fn new(preferred: &str, substitute: &str) -> Self {
        Self {
            preferred: server_id(preferred),
            substitute: server_id(substitute),
        }
    }

    fn from_report_name(name: &str) -> Option<Self> {
        let (preferred, substitute) = name.strip_prefix(REPORT_PREFIX)?.split_once(' ')?;
        Some(Self {
            preferred: preferred.parse().ok()?,
            substitute: substitute.parse().ok()?,
        })
    }

    fn report_name(self) -> String {
        format!("{REPORT_PREFIX}{} {}", self.preferred, self.substitute)
    }
}

/// The state of a server that the pings have found down.
#[derive(Clone, Copy, Debug)]
struct Outage {
    /// When [`STALL_PERIOD`] ends. It is `None` once the server is lost.
    stall_ends_at: Option<Instant>,
    /// When [`RESTART_PERIOD`] ends. It is `None` while all servers of the peer are down.
    restart_assumed_at: Option<Instant>,
    /// Whether its port was found closed, so that it returns as a new process.
    was_closed: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Outages {
    by_server: BTreeMap<SocketAddr, Outage>,
    /// The servers that have been down for [`RESTART_PERIOD`].
    restarting: BTreeSet<SocketAddr>,
    /// The servers that have returned from a long silence, with the end of [`REQUALIFY_PERIOD`].
    requalifying: BTreeMap<SocketAddr, Instant>,
    /// The substitutions in force. One that no member reports any longer has the time of its end.
    substitutions: BTreeMap<Substitution, Option<Instant>>,
}

impl Outages {
    /// Restarts the [`REQUALIFY_PERIOD`] of each server in `restarting`, and empties that set. The
    /// period thus runs from the last update that found the server in a long outage.
    fn update_requalifying(&mut self, outages: &BTreeMap<SocketAddr, Outage>, now: Instant) {
        self.requalifying.retain(|_, end| *end > now);

        for server in std::mem::take(&mut self.restarting) {
            // A new process has not marked any endpoint unreachable.
            if outages.get(&server).is_some_and(|outage| outage.was_closed) {
                self.requalifying.remove(&server);
            } else {
                self.requalifying.insert(server, now + REQUALIFY_PERIOD);
            }
        }
    }
}

#[doc(hidden)]
impl PeerTable {
    /// Updates the outages from the pings, and returns when to call this again.
    pub fn update_outages(&mut self, now: Instant) -> Option<Instant> {
        let before = std::mem::take(&mut self.outages.by_server);
        self.outages.update_requalifying(&before, now);

        for entry in self.peers.iter().filter(|entry| !entry.down.is_empty()) {
            // While a virtual IP moves, all servers seem down.
            let is_another_up = self
                .addresses_of(&entry.rules.name)
                .any(|address| !entry.down.contains(&address));

            for &server in &entry.down {
                let mut outage = before.get(&server).copied().unwrap_or_else(|| Outage {
                    stall_ends_at: Some(now + STALL_PERIOD),
                    restart_assumed_at: None,
                    was_closed: false,
                });

                // The stall period counts only while another server is up, so it restarts until
                // an update has found one.
                if outage.restart_assumed_at.is_none() && self.is_stalled(server) {
                    outage.stall_ends_at = outage.stall_ends_at.and(Some(now + STALL_PERIOD));
                }

                let is_closed = self.servers.closed.contains(server);
                outage.was_closed |= is_closed;
                outage.stall_ends_at.take_if(|at| *at <= now || is_closed);

                let restart_at = outage.restart_assumed_at.unwrap_or(now + RESTART_PERIOD);
                outage.restart_assumed_at = is_another_up.then_some(restart_at);
                if is_another_up && restart_at <= now {
                    self.outages.restarting.insert(server);
                }
                self.outages.by_server.insert(server, outage);
            }
        }

        self.outages
            .by_server
            .values()
            .flat_map(|outage| [outage.stall_ends_at, outage.restart_assumed_at])
            .flatten()
            .filter(|at| *at > now)
            .min()
    }

    /// Records that a server's port is closed, so that its silence is no stall.
    pub fn set_closed(&mut self, server: SocketAddr, now: Instant) {
        self.servers.closed.insert(server, now + STALL_PERIOD);
        self.schedule_report(now);
    }

    /// Updates the substitutions from the reports, and returns when to call this again.
    pub fn update_substitutions(
        &mut self,
        member_failed_at: Option<Instant>,
        now: Instant,
    ) -> Option<Instant> {
        let taken_over_at = member_failed_at.map_or(now, |at| at + TAKEOVER_PERIOD);
        let substitutions = &mut self.outages.substitutions;
        substitutions.retain(|_, end| *end.get_or_insert(taken_over_at) > now);

        let names = self.servers.positive_counters(REPORT_PREFIX);
        let reported = names.filter_map(Substitution::from_report_name);
        substitutions.extend(reported.map(|substitution| (substitution, None)));
        substitutions.values().flatten().copied().min()
    }

    /// Changes this shard's count of users that are registered at `substitute` but not at
    /// `preferred`.
    pub fn count_substitution(
        &mut self,
        preferred: &str,
        substitute: &str,
        change: i32,
        now: Instant,
    ) {
        let name = Substitution::new(preferred, substitute).report_name();
        self.servers.add(name, change);
        self.schedule_report(now);
    }

    /// Returns whether `substitute` has the registration of an endpoint that `preferred` lacks.
    #[must_use]
    pub fn is_substituted(&self, preferred: &str, substitute: &str) -> bool {
        let substitutions = &self.outages.substitutions;
        !substitutions.is_empty()
            && substitutions.contains_key(&Substitution::new(preferred, substitute))
    }

    /// Returns the servers that are down, and may return without their registrations.
    #[must_use]
    pub const fn restarting_servers(&self) -> &BTreeSet<SocketAddr> {
        &self.outages.restarting
    }

    /// Returns whether a server may still treat its endpoints as unreachable after an outage.
    #[must_use]
    pub fn is_requalifying(&self, server: SocketAddr, now: Instant) -> bool {
        self.outages
            .requalifying
            .get(&server)
            .is_some_and(|end| now < *end)
    }

    /// Returns whether the SIP URI `target` leads to `server`.
    #[must_use]
    pub fn leads_to(&self, target: &str, server: SocketAddr) -> bool {
        self.any_server(target, |address| address == server)
    }

    /// Returns whether a server has been silent so briefly that no spare replaces it yet.
    #[must_use]
    pub fn keeps_endpoints(&self, server: SocketAddr) -> bool {
        let outage = self.outages.by_server.get(&server);
        outage.is_none_or(|outage| outage.stall_ends_at.is_some())
            && self.is_stalled(server)
            && !self.is_drained(server)
            && !self.is_overloaded(server)
    }

    /// Returns whether `target` is down, and its endpoints no longer wait for it.
    #[must_use]
    pub fn is_target_lost(&self, target: &str) -> bool {
        self.is_target_down(target)
            && !self.any_server(target, |server| self.keeps_endpoints(server))
    }

    /// Returns the index of the target that serves the endpoints: the first that is not lost, or
    /// its substitute.
    #[must_use]
    pub fn active_target(&self, targets: &[impl AsRef<str>]) -> Option<usize> {
        let mut available = targets
            .iter()
            .map(AsRef::as_ref)
            .enumerate()
            .filter(|(_, target)| !self.is_target_lost(target));
        let (first, preferred) = available.next()?;
        let substitute = available.find(|(_, target)| self.is_substituted(preferred, target));
        Some(substitute.map_or(first, |(index, _)| index))
    }

    /// Moves a substitute ahead of the target that it replaces.
    pub fn prefer_substitute(&self, targets: &mut [String]) {
        if !self.outages.substitutions.is_empty()
            && let Some(active) = self.active_target(targets)
            && let Some(replaced) = targets[..active]
                .iter()
                .position(|target| self.is_substituted(target, &targets[active]))
        {
            targets[replaced..=active].rotate_right(1);
        }
    }
}
