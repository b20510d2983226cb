//! Selects the active server of a PBX from the outages of its servers (NAMES.md N27).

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
/// A server that was cut off has marked its endpoints unreachable, and a refresh does not change
/// that. It has qualified them all again after FreePBX's default interval and timeout.
const REQUALIFY_PERIOD: Duration = Duration::from_secs(63);
/// The prefix of the reports that count the users who need a [`Substitution`].
const REPORT_PREFIX: &str = "\tsubstitute ";

/// A server that lacks a registration, and a less preferred one that has it.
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

#[derive(Clone, Copy, Debug)]
struct Outage {
    stall_ends_at: Option<Instant>,
    /// When [`RESTART_PERIOD`] ends. It is `None` while all servers of the peer are down.
    restart_assumed_at: Option<Instant>,
    /// Whether its port was found closed, so that it returns as a new process.
    was_closed: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Outages {
    by_server: BTreeMap<SocketAddr, Outage>,
    restarting: BTreeSet<SocketAddr>,
    /// The servers that have returned from a long silence, with the end of [`REQUALIFY_PERIOD`].
    requalifying: BTreeMap<SocketAddr, Instant>,
    /// Each has an end if no member reports it any longer.
    substitutions: BTreeMap<Substitution, Option<Instant>>,
}

#[doc(hidden)]
impl PeerTable {
    /// Updates the outages from the pings, and returns when to call this again.
    pub fn update_outages(&mut self, now: Instant) -> Option<Instant> {
        let before = std::mem::take(&mut self.outages.by_server);
        self.outages.requalifying.retain(|_, end| *end > now);
        for server in std::mem::take(&mut self.outages.restarting) {
            if before.get(&server).is_some_and(|outage| outage.was_closed) {
                self.outages.requalifying.remove(&server);
            } else {
                self.outages
                    .requalifying
                    .insert(server, now + REQUALIFY_PERIOD);
            }
        }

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

                // The period begins when another server is up. That may have been pinged first.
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
        self.changed(now);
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

    /// Changes this shard's count of users that `substitute` knows and `preferred` does not.
    pub fn count_substitution(
        &mut self,
        preferred: &str,
        substitute: &str,
        change: i32,
        now: Instant,
    ) {
        let name = Substitution::new(preferred, substitute).report_name();
        self.servers.add(name, change);
        self.changed(now);
    }

    /// Returns whether `substitute` knows an endpoint that has yet to register at `preferred`.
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

    /// Returns whether a server may still have the results of qualifying while it was cut off.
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
        let mut running = targets
            .iter()
            .map(AsRef::as_ref)
            .enumerate()
            .filter(|(_, target)| !self.is_target_lost(target));
        let (first, preferred) = running.next()?;
        let substitute = running.find(|(_, target)| self.is_substituted(preferred, target));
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
