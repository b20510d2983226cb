//! Selects the active server of a PBX from the outages of its servers (NAMES.md N27).
//!
//! A route lists the servers in order of preference, and the *active* one is the first that is not
//! *lost*. When a server stops responding to OPTIONS pings, the requests of its endpoints still go
//! to it for [`GRACE_PERIOD`]. After that it is lost. It is lost at once if its port is closed.
//!
//! A server that returns may have restarted without its registrations. While a later server has a
//! registration that it lacks, that later server stays active as its *substitute*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use callring_base::peer::{Counter, Substitution};
use callring_base::time::{Duration, Instant};
use callring_sip::digest::relay::server_id;

use super::PeerTable;

/// How long a silent server keeps its endpoints, which means that it still gets their requests,
/// after the pings have found it down.
const GRACE_PERIOD: Duration = Duration::from_secs(4);
/// A server that is down for this long, while another of its peer is up, may have restarted.
const RESTART_PERIOD: Duration = Duration::from_secs(10);
/// How long substitutions stay in force after a cluster member has failed. The failed member's
/// counts disappear from the reports, and return only when other members have taken over its users'
/// registrations.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(15);
/// A PBX *qualifies* its endpoints by pinging them. While the PBX is cut off, it marks them
/// unreachable, and a refresh of their registration does not clear that mark. This period is
/// FreePBX's default ping interval plus its timeout, after which the PBX has pinged every endpoint
/// again.
const REQUALIFY_PERIOD: Duration = Duration::from_secs(63);

/// Whether a server that is down still keeps its endpoints.
#[derive(Clone, Copy, Debug)]
enum Phase {
    /// The server may keep its endpoints until the end of its [`GRACE_PERIOD`].
    Grace { until: Instant },
    /// The server does not keep its endpoints for the rest of this outage.
    Lost,
}

impl Phase {
    fn deadline(self) -> Option<Instant> {
        match self {
            Self::Grace { until } => Some(until),
            Self::Lost => None,
        }
    }
}

/// Why a substitution is in force.
#[derive(Clone, Copy, Debug)]
enum SubstitutionState {
    /// A shard of any node reports users that are registered at the substitute
    /// but not at the preferred server.
    Needed,
    /// No shard reports users that need the substitution, but a member has failed recently. See
    /// [`TAKEOVER_PERIOD`].
    Expiring { at: Instant },
}

impl SubstitutionState {
    fn deadline(self) -> Option<Instant> {
        match self {
            Self::Needed => None,
            Self::Expiring { at } => Some(at),
        }
    }
}

/// The state of a server that the pings have found down.
#[derive(Clone, Copy, Debug)]
struct Outage {
    phase: Phase,
    /// When [`RESTART_PERIOD`] ends. It is `None` while all servers of the peer are down.
    restart_assumed_at: Option<Instant>,
    /// Whether its port was found closed. Its process has then exited, and it will return as a new
    /// process.
    was_closed: bool,
}

impl Outage {
    fn new(now: Instant) -> Self {
        Self {
            phase: Phase::Grace {
                until: now + GRACE_PERIOD,
            },
            restart_assumed_at: None,
            was_closed: false,
        }
    }

    /// Starts the [`GRACE_PERIOD`] again, unless the server is already lost.
    fn extend_grace(&mut self, now: Instant) {
        if let Phase::Grace { until } = &mut self.phase {
            *until = now + GRACE_PERIOD;
        }
    }

    /// Marks the server as lost if its [`GRACE_PERIOD`] has ended or its port is closed.
    fn update_phase(&mut self, is_closed: bool, now: Instant) {
        self.was_closed |= is_closed;
        if let Phase::Grace { until } = self.phase
            && (until <= now || is_closed)
        {
            self.phase = Phase::Lost;
        }
    }

    /// Runs the [`RESTART_PERIOD`] while another server of the peer is up, and otherwise resets it.
    fn update_restart_period(&mut self, is_another_up: bool, now: Instant) {
        if is_another_up {
            self.restart_assumed_at.get_or_insert(now + RESTART_PERIOD);
        } else {
            self.restart_assumed_at = None;
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Outages {
    /// The servers that the pings have found down.
    by_server: BTreeMap<SocketAddr, Outage>,
    /// The servers that have been down for [`RESTART_PERIOD`].
    restarting: BTreeSet<SocketAddr>,
    /// The servers that have returned from a long silence, with the end of [`REQUALIFY_PERIOD`].
    requalifying: BTreeMap<SocketAddr, Instant>,
    /// The substitutions in force.
    substitutions: BTreeMap<Substitution, SubstitutionState>,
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
/// Identifies a pair of servers by their SIP URIs.
fn substitution_of(preferred: &str, substitute: &str) -> Substitution {
    Substitution {
        preferred: server_id(preferred),
        substitute: server_id(substitute),
    }
}

impl PeerTable {
    /// Updates the outages from the pings, and returns when to call this again.
    pub fn update_outages(&mut self, now: Instant) -> Option<Instant> {
        let before = std::mem::take(&mut self.outages.by_server);
        self.outages.update_requalifying(&before, now);

        for entry in self
            .peers
            .iter()
            .filter(|entry| !entry.failing_pings.is_empty())
        {
            // All servers can seem down although none has failed, as while a virtual IP moves.
            let is_another_up = self
                .addresses_of(&entry.rules.name)
                .any(|address| !entry.failing_pings.contains(&address));

            for &server in &entry.failing_pings {
                let mut outage = before
                    .get(&server)
                    .copied()
                    .unwrap_or_else(|| Outage::new(now));

                // While all servers of the peer are down, none can replace this one, so its grace
                // period restarts at each update. That stops once an update has found another
                // server up, or once this one has been down for `STALL_MAX`, when `is_stalled`
                // becomes false.
                let was_another_up = outage.restart_assumed_at.is_some();
                if !was_another_up && self.is_stalled(server) {
                    outage.extend_grace(now);
                }
                outage.update_phase(self.servers.closed.contains(server), now);
                outage.update_restart_period(is_another_up, now);

                if outage.restart_assumed_at.is_some_and(|at| at <= now) {
                    self.outages.restarting.insert(server);
                }
                self.outages.by_server.insert(server, outage);
            }
        }

        self.outages
            .by_server
            .values()
            .flat_map(|outage| [outage.phase.deadline(), outage.restart_assumed_at])
            .flatten()
            .filter(|at| *at > now)
            .min()
    }

    /// Records that a server's port is closed. Once it is down, it is then lost without waiting for
    /// the [`GRACE_PERIOD`].
    pub fn set_closed(&mut self, server: SocketAddr, now: Instant) {
        self.servers.closed.insert(server, now + GRACE_PERIOD);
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

        // Each substitution starts to expire here. Those that are still needed are renewed below.
        substitutions.retain(|_, state| {
            let at = state.deadline().unwrap_or(taken_over_at);
            *state = SubstitutionState::Expiring { at };
            at > now
        });
        for substitution in self.servers.counters.needed_substitutions() {
            substitutions.insert(substitution, SubstitutionState::Needed);
        }

        substitutions
            .values()
            .filter_map(|state| state.deadline())
            .min()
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
        let counter = Counter::Substitution(substitution_of(preferred, substitute));
        let users = self.servers.counters.local_mut(counter);
        *users = users.saturating_add_signed(change);
        self.schedule_report(now);
    }

    /// Returns whether `substitute` has the registration of an endpoint that `preferred` lacks.
    #[must_use]
    pub fn is_substituted(&self, preferred: &str, substitute: &str) -> bool {
        let substitutions = &self.outages.substitutions;
        !substitutions.is_empty()
            && substitutions.contains_key(&substitution_of(preferred, substitute))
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

    /// Returns whether a server has stopped responding so recently that no other server replaces it
    /// yet.
    #[must_use]
    pub fn keeps_endpoints(&self, server: SocketAddr) -> bool {
        let outage = self.outages.by_server.get(&server);
        outage.is_none_or(|outage| matches!(outage.phase, Phase::Grace { .. }))
            && self.is_stalled(server)
            && !self.is_drained(server)
            && !self.is_overloaded(server)
    }

    /// Returns whether the SIP URI `target` is down, and none of its servers keeps its endpoints.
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
