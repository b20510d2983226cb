//! Remembers the addresses at which an INVITE has had no response, so that later calls try their
//! other targets first (SIP.md S6).
//!
//! This needs no peer and no pings. It only changes the order of a call's targets, so a target that
//! has timed out is still tried if no other takes the call.
//!
//! The shard that has seen the timeout reports the address to all others, and *probes* it with
//! OPTIONS. A response ends the period at once. A server that ignores OPTIONS is tried again when
//! the period ends, and each further timeout in a row makes the next period longer.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};

use callring_base::time::{Duration, Instant};
use callring_sip::dialog::next_hop_of;
use callring_sip::digest::relay::server_id;
use callring_sip::resolve::Target;

use super::PeerTable;
use super::timed_addresses::TimedAddresses;

/// How long an address is avoided after its first timeout in a row, its second, and so on.
const PERIODS: [Duration; 4] = [
    Duration::from_secs(20),
    Duration::from_mins(1),
    Duration::from_mins(3),
    Duration::from_mins(5),
];
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A server that times out within this time of responding to a probe may respond only to OPTIONS,
/// and is not probed in the next period.
const RELAPSE_WINDOW: Duration = Duration::from_mins(1);
/// The maximum number of addresses with a history. One that is evicted starts with the first period
/// again.
const HISTORIES_MAX: usize = 256;

/// What is known of an address since it last responded to an INVITE on this shard.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// The number of periods that any shard has started.
    periods: usize,
    probe_answered_at: Option<Instant>,
}

/// A period that this shard has started.
#[derive(Clone, Debug)]
struct Timeout {
    target: Target,
    /// The URI of the INVITE's next hop.
    hop: String,
    /// `None` if the address is not probed.
    next_probe: Option<Instant>,
    /// The ring position that identifies the response to the latest probe.
    probe: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Timeouts {
    /// The addresses that have timed out, and the [`name_key`] of each host name whose addresses
    /// all have.
    avoided: TimedAddresses,
    own: BTreeMap<SocketAddr, Timeout>,
    histories: BTreeMap<SocketAddr, History>,
}

/// Returns the stand-in for the host name and port of a URI in a set of addresses. It is in the
/// discard prefix (RFC 6666), so no server has it.
fn name_key(uri: &str) -> SocketAddr {
    const DISCARD_PREFIX: u128 = 0x100 << 112;
    let address = Ipv6Addr::from(DISCARD_PREFIX | u128::from(server_id(uri)));
    SocketAddr::from((address, 0))
}

const fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl Timeouts {
    fn history_mut(&mut self, address: SocketAddr) -> &mut History {
        if self.histories.len() >= HISTORIES_MAX && !self.histories.contains_key(&address) {
            self.histories.pop_first();
        }
        self.histories.entry(address).or_default()
    }

    /// Takes the merged report of the other shards and members.
    pub(super) fn on_report(&mut self, addresses: &[SocketAddr]) {
        for address in addresses {
            if !self.avoided.contains(*address) {
                self.history_mut(*address).periods += 1;
            }
        }
        self.avoided.on_report(addresses);
    }

    /// Removes the periods that have ended, and reports the rest.
    pub(super) fn report(&mut self, now: Instant) -> Option<Vec<SocketAddr>> {
        let report = self.avoided.report(now);
        self.own
            .retain(|address, _| self.avoided.own_end(*address).is_some());
        report
    }

    /// When the next period ends.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.avoided.next_deadline()
    }

    /// Starts a period for the target's address.
    fn start(&mut self, target: Target, hop: &str, now: Instant) {
        let address = canonical(target.address);
        let is_new = !self.avoided.contains(address);
        let history = self.history_mut(address);
        history.periods += usize::from(is_new);

        let period = PERIODS[history.periods.clamp(1, PERIODS.len()) - 1];
        let has_relapsed = history
            .probe_answered_at
            .is_some_and(|at| now.since(at) < RELAPSE_WINDOW);
        if is_new {
            tracing::warn!(
                %address,
                seconds = period.as_secs(),
                "no response to an INVITE; calls try this address last for that time, or until it \
                 responds"
            );
        }

        self.avoided.insert(address, now + period);
        if self.avoided.own_end(address).is_some() {
            let timeout = Timeout {
                target,
                hop: hop.to_owned(),
                next_probe: (!has_relapsed).then(|| now + FIRST_PROBE_DELAY),
                probe: None,
            };
            self.own.insert(address, timeout);
        }
    }

    /// Ends this shard's period for an address. Returns whether it had one.
    fn end(&mut self, address: SocketAddr) -> bool {
        let Some(timeout) = self.own.remove(&address) else {
            return false;
        };

        tracing::info!(%address, "an address that had timed out responds again");
        self.avoided.remove(address);
        self.avoided.remove(name_key(&timeout.hop));
        true
    }
}

impl PeerTable {
    /// Returns whether an INVITE of any member has recently had no response from `address`.
    #[must_use]
    pub fn has_timed_out(&self, address: SocketAddr) -> bool {
        self.servers.timeouts.avoided.contains(canonical(address))
    }

    /// Returns whether every address of the SIP URI `target` has recently timed out.
    #[must_use]
    pub fn has_target_timed_out(&self, target: &str) -> bool {
        if self.servers.timeouts.avoided.is_empty() {
            return false;
        }

        let hop = self.proxy_of(target).map_or(target, |proxy| &proxy.uri);
        let address = next_hop_of(hop, &[]).address();
        self.has_timed_out(address.unwrap_or_else(|| name_key(hop)))
    }

    /// Records that an INVITE to `target` has had no response. `hop` is the URI of its next hop,
    /// and `resolved` has all targets of that URI.
    pub fn set_timed_out(&mut self, target: Target, hop: &str, resolved: &[Target], now: Instant) {
        let address = canonical(target.address);
        if !self.servers.timeouts.own.contains_key(&address) {
            self.servers.timeouts.start(target, hop, now);
        }

        let is_name = next_hop_of(hop, &[]).address().is_none();
        let has_name_timed_out = is_name
            && resolved
                .iter()
                .all(|other| self.has_timed_out(other.address));
        let avoided = &mut self.servers.timeouts.avoided;
        if has_name_timed_out && let Some(end) = avoided.own_end(address) {
            avoided.insert(name_key(hop), end);
        }
        self.schedule_report(now);
    }

    /// Records that `address` has responded to an INVITE.
    pub fn on_invite_response(&mut self, address: SocketAddr, now: Instant) {
        let timeouts = &mut self.servers.timeouts;
        if timeouts.histories.is_empty() && timeouts.own.is_empty() {
            return;
        }

        timeouts.histories.remove(&canonical(address));
        if timeouts.end(canonical(address)) {
            self.schedule_report(now);
        }
    }

    /// Returns when the next probe of an address that has timed out is due.
    #[must_use]
    pub fn next_probe(&self) -> Option<Instant> {
        let timeouts = self.servers.timeouts.own.values();
        timeouts.filter_map(|timeout| timeout.next_probe).min()
    }

    /// Returns a target whose probe is due, with the URI that has led to it, and schedules its next
    /// probe.
    pub fn take_due_probe(&mut self, now: Instant) -> Option<(Target, String)> {
        let mut timeouts = self.servers.timeouts.own.values_mut();
        let due = timeouts.find(|timeout| timeout.next_probe.is_some_and(|at| at <= now))?;
        due.next_probe = Some(now + PROBE_INTERVAL);
        Some((due.target, due.hop.clone()))
    }

    /// Records the ring position that identifies the response to a probe of `address`.
    pub fn on_probe_sent(&mut self, address: SocketAddr, position: u64) {
        if let Some(timeout) = self.servers.timeouts.own.get_mut(&canonical(address)) {
            timeout.probe = Some(position);
        }
    }

    /// Handles the response that `position` identifies, if it belongs to a probe.
    pub fn on_probe_response(&mut self, position: u64, now: Instant) {
        let timeouts = &mut self.servers.timeouts;
        let probed = timeouts
            .own
            .iter()
            .find(|(_, timeout)| timeout.probe == Some(position));
        let Some((&address, _)) = probed else {
            return;
        };

        timeouts.history_mut(address).probe_answered_at = Some(now);
        timeouts.end(address);
        self.schedule_report(now);
    }
}
