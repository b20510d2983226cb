//! The endpoints that have registered recently. They are exempt from the blocks and automatic bans
//! that other devices at their address cause, or that packets with a forged source cause.
//!
//! A shard knows the endpoints whose REGISTER it has served. It reports them to the other shards
//! only when their address is blocked or banned, so a normal registration sends nothing.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use callring_base::quota::Net;
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::LoginEndpoint;

/// How long an endpoint is remembered: the longest lifetime of a binding with default settings.
const LIFETIME: Duration = Duration::from_hours(2);
/// Beyond this many endpoints, no further one is remembered until some have expired.
const ENDPOINTS_MAX: usize = 65_536;
/// Beyond this many endpoints of one source, its oldest is forgotten.
const PER_SOURCE_MAX: usize = 1_024;
/// The number of endpoints in one report.
const REPORTED_MAX: usize = 4_096;

/// How a shard has learnt of a registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Learnt {
    Directly,
    FromReport,
}

#[derive(Clone, Copy, Debug)]
struct Registration {
    at: Instant,
    learnt: Learnt,
}

impl Registration {
    fn is_current(self, now: Instant) -> bool {
        now.since(self.at) < LIFETIME
    }
}

/// The source's bits, the port and the login. The endpoints of a network are thus adjacent.
type Key = (u128, u16, u64);

fn key_of(endpoint: LoginEndpoint) -> Key {
    (endpoint.source.bits(), endpoint.port, endpoint.login)
}

fn keys_in(net: Net) -> RangeInclusive<Key> {
    let host_mask = u128::MAX.checked_shr(net.length().into()).unwrap_or(0);
    (net.bits(), 0, 0)..=(net.bits() | host_mask, u16::MAX, u64::MAX)
}

#[derive(Debug, Default)]
pub(super) struct RegisteredEndpoints(BTreeMap<Key, Registration>);

impl RegisteredEndpoints {
    pub(super) fn insert(&mut self, endpoint: LoginEndpoint, learnt: Learnt, now: Instant) {
        let registration = Registration { at: now, learnt };
        if let Some(known) = self.0.get_mut(&key_of(endpoint)) {
            if learnt == Learnt::Directly || known.learnt == Learnt::FromReport {
                *known = registration;
            }
            return;
        }

        let of_source = self.0.range(keys_in(endpoint.source));
        if of_source.clone().count() >= PER_SOURCE_MAX
            && let Some((&oldest, _)) = of_source.min_by_key(|(_, known)| known.at)
        {
            self.0.remove(&oldest);
        }
        // A report is for an address that is blocked now, so it has room beyond the usual limit.
        let max = match learnt {
            Learnt::Directly => ENDPOINTS_MAX,
            Learnt::FromReport => ENDPOINTS_MAX + REPORTED_MAX,
        };
        if self.0.len() < max {
            self.0.insert(key_of(endpoint), registration);
        }
    }

    pub(super) fn remove(&mut self, endpoint: LoginEndpoint) {
        self.0.remove(&key_of(endpoint));
    }

    pub(super) fn contains(&self, endpoint: LoginEndpoint, now: Instant) -> bool {
        let known = self.0.get(&key_of(endpoint));
        known.is_some_and(|known| known.is_current(now))
    }

    /// Returns whether any account has registered from this port.
    pub(super) fn has_port(&self, source: Net, port: u16, now: Instant) -> bool {
        self.0
            .range((source.bits(), port, 0)..=(source.bits(), port, u64::MAX))
            .any(|(_, known)| known.is_current(now))
    }

    /// Returns whether the endpoint's account has registered from any port of its source.
    pub(super) fn has_account(&self, endpoint: LoginEndpoint, now: Instant) -> bool {
        self.0
            .range(keys_in(endpoint.source))
            .any(|((_, _, login), known)| *login == endpoint.login && known.is_current(now))
    }

    /// Returns the endpoints in `net` that have registered through this shard.
    pub(super) fn to_report(&self, net: Net, now: Instant) -> Vec<LoginEndpoint> {
        self.0
            .range(keys_in(net))
            .filter(|(_, known)| known.learnt == Learnt::Directly && known.is_current(now))
            .take(REPORTED_MAX)
            .map(|(&(bits, port, login), _)| LoginEndpoint {
                source: Net::source(std::net::Ipv6Addr::from_bits(bits).into()),
                port,
                login,
            })
            .collect()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, known| known.is_current(now));
    }
}
