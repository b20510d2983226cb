//! Decides whether this host may hold the virtual IP, and with which VRRP priority.
//!
//! No host preempts, so a priority never moves the address from a sole holder. It decides which
//! backup is first after a failure, and which of two holders keeps the address when they meet
//! again. That should be the one to which the endpoints are connected:
//!
//! | Priority | Host |
//! |---|---|
//! | 254 | A holder that reaches some members, but not all. It may have replaced a frozen host. |
//! | 252 | A holder that reaches all members. |
//! | 50 to 250 | A backup, by the rank of its address. |
//! | 42 | A holder that reaches no member, although its link worked when it lost them. |
//! | 2 to 41 | Another host that reaches no member, by how long it has been receiving packets. |
//! | 1 | A host that reaches no member and has received nothing, so it is probably unplugged. |
//!
//! The last kind does not take the address if two other members could. One of two hosts must take
//! it, because it receives nothing either if its peer has lost power and no endpoint is sending.
//!
//! A host that has lost the majority must not draw traffic away from it. It therefore stops
//! repeating its announcements, and does not take an address that `on_acquire` moves.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::node_connection::NoReport;
use super::protocol::{Report, Unready};

/// A host that has been ineligible waits this long, in which the holder adds it to its peers and
/// resolves its link-layer address. For the same time, a fault still affects the priority.
const SETTLE_TIME: Duration = Duration::from_millis(1_500);
/// An isolated host gains one priority level for each such period since it first received a packet.
const LEVEL_PERIOD: Duration = Duration::from_millis(250);
/// An isolated host repeats its announcements for this long, which covers a takeover.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(2);
/// A packet that arrived this long before an isolation was detected shows a working link, because
/// the detection takes longer. The holder's advertisements arrive more often than that.
const RECENT_PACKET_TIME: Duration = Duration::from_millis(200);
/// A shorter isolation may be a delay of busy members, so the host need not settle after it.
const BRIEF_ISOLATION: Duration = Duration::from_secs(1);

const REPLACING_HOLDER: u8 = 254;
const HOLDER: u8 = 252;
const FIRST_BACKUP: u8 = 250;
const LAST_BACKUP: u8 = 50;
const ISOLATED_HOLDER: u8 = 42;
const ISOLATED_MAX: u8 = 41;
const UNPLUGGED: u8 = 1;

/// The reason why this host must not hold the address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Ineligible {
    #[error(transparent)]
    NoReport(#[from] NoReport),
    #[error(transparent)]
    Unready(#[from] Unready),
    #[error("no member responds, and the interface receives no packets")]
    Unplugged,
    #[error(
        "no member responds, and `on_acquire` could take the address from them; if their \
         machines are off, run `callring members forget NAME` for each"
    )]
    Isolated,
    #[error("it is listening for the current holder")]
    Settling,
    #[error("`callring vip` is starting")]
    Starting,
    #[error("{0} holds it without `callring vip`")]
    UnmanagedHolder(String),
}

/// The state of this host.
#[derive(Clone, Copy)]
pub(super) struct HostState {
    pub(super) vrrp_address: IpAddr,
    pub(super) is_holder: bool,
    pub(super) has_on_acquire: bool,
    /// The interface's count of received packets.
    pub(super) received_packets: Option<u64>,
}

/// A period in which no other member responds, including interruptions of up to [`SETTLE_TIME`].
struct Isolation {
    first_packet_at: Option<Instant>,
    last_reported_at: Instant,
    /// Whether this host held the address and was receiving packets when it lost the members.
    was_serving: bool,
}

#[derive(Default)]
pub(super) struct PriorityPolicy {
    isolation: Option<Isolation>,
    /// Since when every report has stated an isolation.
    isolated_since: Option<Instant>,
    received_packets: Option<u64>,
    last_packet_at: Option<Instant>,
    fit_since: Option<Instant>,
    holder_since: Option<Instant>,
    member_missing_at: Option<Instant>,
}

impl PriorityPolicy {
    /// Returns this host's priority after a report, or after the lack of one.
    pub(super) fn decide(
        &mut self,
        report: Result<&Report, &NoReport>,
        host: HostState,
        now: Instant,
    ) -> Result<u8, Ineligible> {
        self.holder_since = host.is_holder.then(|| self.holder_since.unwrap_or(now));

        let fit_since = self.fit_since.take().unwrap_or(now);
        let report = report.map_err(Clone::clone)?;
        self.observe(report, host, now);
        if let Some(unready) = report.unready {
            return Err(unready.into());
        }

        let priority = self.priority(report, host, now);
        if report.is_isolated && report.other_members >= 2 && !host.is_holder {
            if self.isolated_for(now) < BRIEF_ISOLATION {
                self.fit_since = Some(fit_since);
            }
            if host.has_on_acquire {
                return Err(Ineligible::Isolated);
            }
            if priority == UNPLUGGED {
                return Err(Ineligible::Unplugged);
            }
        }

        self.fit_since = Some(fit_since);
        if now - fit_since < SETTLE_TIME && !report.cluster.is_empty() {
            return Err(Ineligible::Settling);
        }

        // A keepalived with a hand-written file is in another election, and would not yield.
        if let Some(holder) = report.unmanaged_holder.as_ref().filter(|_| !host.is_holder) {
            return Err(Ineligible::UnmanagedHolder(holder.clone()));
        }
        Ok(priority)
    }

    /// Returns whether a holder should announce the address periodically. An announcement of an
    /// isolated host could be its first packet after the heal, and would divert the endpoints.
    pub(super) fn should_announce(&self, now: Instant) -> bool {
        self.isolated_for(now) < ANNOUNCEMENT_TIME
    }

    fn isolated_for(&self, now: Instant) -> Duration {
        now - self.isolated_since.unwrap_or(now)
    }

    fn observe(&mut self, report: &Report, host: HostState, now: Instant) {
        if report.is_member_missing {
            self.member_missing_at = Some(now);
        }

        if host.received_packets != self.received_packets {
            self.received_packets = host.received_packets;
            self.last_packet_at = Some(now);
        }

        let was_isolated = self.isolated_since.is_some();
        let isolated_since = self.isolated_since.unwrap_or(now);
        self.isolated_since = report.is_isolated.then_some(isolated_since);
        if !report.is_isolated {
            self.isolation
                .take_if(|isolation| now - isolation.last_reported_at >= SETTLE_TIME);
            return;
        }

        let isolation = self.isolation.get_or_insert(Isolation {
            first_packet_at: None,
            last_reported_at: now,
            was_serving: false,
        });
        isolation.last_reported_at = now;
        let is_recent = |time: Instant| now - time < RECENT_PACKET_TIME;
        let is_receiving = self.last_packet_at.is_some_and(is_recent);
        if !was_isolated {
            isolation.was_serving = is_receiving;
        }
        isolation.was_serving &= host.is_holder;

        if is_receiving {
            isolation.first_packet_at.get_or_insert(now);
        } else if !was_isolated {
            // This host may be the unplugged one now, although it was not a moment ago.
            isolation.first_packet_at = None;
        }
    }

    fn priority(&self, report: &Report, host: HostState, now: Instant) -> u8 {
        if let Some(isolation) = &self.isolation {
            if isolation.was_serving {
                return ISOLATED_HOLDER;
            }
            let Some(first_packet_at) = isolation.first_packet_at else {
                return UNPLUGGED;
            };
            let periods = (now - first_packet_at).as_millis() / LEVEL_PERIOD.as_millis();
            let level = u8::try_from(periods).unwrap_or(u8::MAX);
            return level.saturating_add(UNPLUGGED + 1).min(ISOLATED_MAX);
        }

        let is_recent = |time: Instant| now - time < SETTLE_TIME;
        match self.holder_since {
            Some(_) if self.member_missing_at.is_some_and(is_recent) => REPLACING_HOLDER,
            Some(since) if !is_recent(since) => HOLDER,
            // A host that has only just taken the address may have missed the real holder.
            _ => backup_priority(report, host.vrrp_address),
        }
    }
}

/// Spreads the backups evenly. A backup waits longer the lower its priority is, so a wide spread
/// keeps two from taking the address at the same moment.
fn backup_priority(report: &Report, own: IpAddr) -> u8 {
    let rank = report.peers.values().filter(|peer| **peer < own).count();
    let offset = rank * usize::from(FIRST_BACKUP - LAST_BACKUP) / report.peers.len().max(1);
    FIRST_BACKUP - u8::try_from(offset).expect("a rank is at most the number of peers")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One host of a cluster, which gets a report every 50 ms.
    struct Host {
        policy: PriorityPolicy,
        report: Report,
        state: HostState,
        now: Instant,
    }

    impl Host {
        /// Returns host `number` of `count`, counted from 1, after it has settled.
        fn settled(number: u8, count: u8) -> Self {
            let address = |number| IpAddr::from([10, 0, 0, number]);
            let others = (1..=count).filter(|other| *other != number);
            let mut host = Self {
                policy: PriorityPolicy::default(),
                report: Report {
                    cluster: "test".into(),
                    other_members: usize::from(count - 1),
                    peers: others.map(|at| (at.to_string(), address(at))).collect(),
                    ..Report::default()
                },
                state: HostState {
                    vrrp_address: address(number),
                    is_holder: false,
                    has_on_acquire: false,
                    received_packets: Some(0),
                },
                now: Instant::now(),
            };
            assert_eq!(host.after_ms(1_000), Err(Ineligible::Settling));
            assert!(host.after_ms(1_000).is_ok());
            host
        }

        fn after_ms(&mut self, time_ms: u64) -> Result<u8, Ineligible> {
            let decisions = (0..time_ms / 50).map(|_| {
                self.now += Duration::from_millis(50);
                self.policy.decide(Ok(&self.report), self.state, self.now)
            });
            Vec::from_iter(decisions).pop().unwrap()
        }

        fn set_isolated(&mut self, is_isolated: bool) {
            self.report.is_isolated = is_isolated;
            self.report.is_member_missing = is_isolated;
        }
    }

    #[test]
    fn backups_have_different_priorities() {
        let priorities = [1, 2, 3].map(|number| Host::settled(number, 3).after_ms(50));
        assert_eq!(priorities, [Ok(250), Ok(150), Ok(50)]);
    }

    #[test]
    fn holder_outranks_backups_and_the_host_that_it_replaced() {
        let mut host = Host::settled(3, 3);
        host.state.is_holder = true;
        assert_eq!(host.after_ms(50), Ok(LAST_BACKUP));
        assert_eq!(host.after_ms(2_000), Ok(HOLDER));
        host.report.is_member_missing = true;
        assert_eq!(host.after_ms(50), Ok(REPLACING_HOLDER));
    }

    #[test]
    fn isolated_backup_of_three_is_eligible_only_after_a_packet() {
        let mut host = Host::settled(1, 3);
        host.set_isolated(true);
        assert_eq!(host.after_ms(60_000), Err(Ineligible::Unplugged));

        host.state.received_packets = Some(1);
        assert_eq!(host.after_ms(1_000), Err(Ineligible::Settling));
        assert_eq!(host.after_ms(60_000), Ok(ISOLATED_MAX));
    }

    #[test]
    fn backup_stays_eligible_while_the_members_are_only_slow() {
        let mut host = Host::settled(1, 3);
        host.state.received_packets = Some(1);
        assert_eq!(host.after_ms(100), Ok(FIRST_BACKUP));
        host.set_isolated(true);
        assert!(host.after_ms(50).is_ok());
    }

    #[test]
    fn backup_need_not_settle_after_a_brief_isolation() {
        let mut host = Host::settled(1, 3);
        host.set_isolated(true);
        assert_eq!(host.after_ms(500), Err(Ineligible::Unplugged));
        host.set_isolated(false);
        assert!(host.after_ms(50).is_ok());
    }

    #[test]
    fn isolated_host_stops_announcing_until_the_heal() {
        let mut host = Host::settled(1, 2);
        for (is_isolated, time_ms, expected) in [
            (true, 1_000, true),
            (true, 2_000, false),
            (false, 2_000, true),
        ] {
            host.set_isolated(is_isolated);
            assert!(host.after_ms(time_ms).is_ok());
            assert_eq!(host.policy.should_announce(host.now), expected);
        }
    }

    #[test]
    fn isolated_host_runs_on_acquire_only_after_the_others_are_forgotten() {
        let mut host = Host::settled(1, 3);
        host.state.has_on_acquire = true;
        host.set_isolated(true);
        assert_eq!(host.after_ms(50), Err(Ineligible::Isolated));
        host.state.received_packets = Some(1);
        assert_eq!(host.after_ms(60_000), Err(Ineligible::Isolated));

        host.report.other_members = 0;
        assert!(host.after_ms(2_000).is_ok());
    }

    #[test]
    fn survivor_of_two_outranks_the_unplugged_holder_when_it_returns() {
        let mut hosts = [1, 2].map(|number| Host::settled(number, 2));
        for host in &mut hosts {
            host.set_isolated(true);
            assert_eq!(host.after_ms(50), Ok(UNPLUGGED));
            host.state.is_holder = true;
        }
        let [unplugged, survivor] = &mut hosts;
        survivor.state.received_packets = Some(1);
        assert!(survivor.after_ms(500).unwrap() > unplugged.after_ms(500).unwrap());

        unplugged.state.received_packets = Some(1);
        assert!(survivor.after_ms(500).unwrap() > unplugged.after_ms(500).unwrap());
        unplugged.set_isolated(false);
        survivor.set_isolated(false);
        assert!(survivor.after_ms(1_000).unwrap() > unplugged.after_ms(1_000).unwrap());
    }

    #[test]
    fn holder_with_a_slow_peer_outranks_a_backup_that_took_the_address_alone() {
        let [mut backup, mut holder] = [1, 2].map(|number| Host::settled(number, 3));
        backup.set_isolated(true);
        assert_eq!(backup.after_ms(10_000), Err(Ineligible::Unplugged));
        backup.state.received_packets = Some(1);
        assert!(backup.after_ms(2_000).is_ok());
        backup.state.is_holder = true;

        holder.state.is_holder = true;
        holder.state.received_packets = Some(1);
        holder.set_isolated(true);
        assert!(holder.after_ms(100).unwrap() > backup.after_ms(60_000).unwrap());
    }

    #[test]
    fn survivor_that_is_unplugged_right_after_the_heal_loses_its_priority() {
        let mut host = Host::settled(1, 2);
        host.set_isolated(true);
        host.state.received_packets = Some(1);
        assert_eq!(host.after_ms(60_000), Ok(ISOLATED_MAX));

        host.set_isolated(false);
        assert_eq!(host.after_ms(1_000), Ok(ISOLATED_MAX));
        host.set_isolated(true);
        assert_eq!(host.after_ms(50), Ok(UNPLUGGED));
    }

    #[test]
    fn backup_waits_until_an_unmanaged_holder_has_released_the_address() {
        let mut host = Host::settled(1, 3);
        host.report.unmanaged_holder = Some("2".into());
        let expected = Ineligible::UnmanagedHolder("2".into());
        assert_eq!(host.after_ms(60_000), Err(expected));
        host.report.unmanaged_holder = None;
        assert_eq!(host.after_ms(50), Ok(FIRST_BACKUP));
    }

    #[test]
    fn unready_holder_is_ineligible_at_once_and_settles_afterwards() {
        let mut host = Host::settled(1, 3);
        host.state.is_holder = true;
        host.report.unready = Some(Unready::CutOff);
        assert_eq!(host.after_ms(50), Err(Unready::CutOff.into()));
        host.report.unready = None;
        assert_eq!(host.after_ms(50), Err(Ineligible::Settling));
    }
}
