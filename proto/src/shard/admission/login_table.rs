//! One shard's copy of the cluster's failed logins, by source.
//!
//! Only a sender that has received a challenge at its address gets an entry. The table is separate
//! from that of the sources' load, from which forged packets could evict a slow guesser.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use super::failed_logins::{Block, FailedLogins, FailureCount, WINDOW};
use super::registered_endpoints::RegisteredEndpoints;
use callring_base::quota::Net;
use callring_base::time::Instant;
use callring_cluster::wire::{LoginEndpoint, LoginFailure};

/// The number of counts, and of IPv6 prefixes. Beyond it, a new one replaces an existing one.
const ENTRIES_MAX: usize = 4_096;
/// The length of the largest IPv6 prefix that a site usually gets (RFC 6177).
const PREFIX_LENGTH: u8 = 48;

/// What checks a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verifier {
    /// This cluster does. A block applies to the account at all ports of the source, unless the
    /// account is registered there.
    Cluster,
    /// A PBX's server does. It may also reject a single device, such as one that exceeds the
    /// account's number of contacts, so a block applies only to the ports that have failed.
    Server {
        /// See [`LoginFailure::forbidden_method`].
        method: u64,
    },
}

/// Which failures are counted together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CountKey {
    source: Net,
    /// Set if each account of the source has its own count.
    login: Option<u64>,
    forbidden_method: Option<u64>,
}

impl CountKey {
    /// The key of a source's wrong passwords, which is the lowest of that source.
    const fn of(source: Net) -> Self {
        Self {
            source,
            login: None,
            forbidden_method: None,
        }
    }
}

/// Returns the IPv6 prefix that contains a source. An IPv4 address has none.
pub(super) fn prefix_of(source: Net) -> Option<Net> {
    let address = Ipv6Addr::from_bits(source.bits());
    (source.length() < 128).then(|| Net::around(address.into(), PREFIX_LENGTH))
}

fn entry_in<K: Ord, V: Default>(map: &mut BTreeMap<K, V>, key: K) -> &mut V {
    if map.len() >= ENTRIES_MAX && !map.contains_key(&key) {
        map.pop_first();
    }
    map.entry(key).or_default()
}

#[derive(Debug, Default)]
pub(super) struct LoginTable {
    counts: BTreeMap<CountKey, FailedLogins>,
    prefixes: BTreeMap<Net, FailureCount>,
    pub(super) registered: RegisteredEndpoints,
    next_expiry: Option<Instant>,
}

impl LoginTable {
    /// Frees the entries that are over, at most once per `WINDOW`.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.next_expiry > Some(now) {
            return;
        }

        self.next_expiry = Some(now + WINDOW);
        self.counts.retain(|_, logins| logins.expire(now));
        self.prefixes.retain(|_, count| count.expire(now));
        self.registered.expire(now);
    }

    /// Returns false if no endpoint of the source can be blocked.
    pub(super) fn has_failures(&self, source: Net) -> bool {
        let next = self.counts.range(CountKey::of(source)..).next();
        next.is_some_and(|(key, _)| key.source == source)
            || prefix_of(source).is_some_and(|prefix| self.prefixes.contains_key(&prefix))
    }

    /// Returns whether the endpoint's password must not be checked now.
    pub(super) fn blocks(&self, endpoint: LoginEndpoint, verifier: Verifier, now: Instant) -> bool {
        if self.registered.contains(endpoint, now) {
            return false;
        }

        let is_blocked_in = |login, forbidden_method| {
            let key = CountKey {
                source: endpoint.source,
                login,
                forbidden_method,
            };
            self.counts.get(&key).is_some_and(|logins| match verifier {
                _ if logins.blocks_endpoint(endpoint, now) => true,
                // A phone that reconnects has a new port, and may share its account with a device
                // that has an old password.
                Verifier::Cluster => {
                    logins.blocks_account(endpoint.login, now)
                        && !self.registered.has_account(endpoint, now)
                }
                Verifier::Server { .. } => false,
            })
        };
        let is_blocked_for = |forbidden_method| {
            is_blocked_in(None, forbidden_method)
                || is_blocked_in(Some(endpoint.login), forbidden_method)
        };
        let prefix = prefix_of(endpoint.source).and_then(|prefix| self.prefixes.get(&prefix));

        prefix.is_some_and(|count| count.is_blocked(now))
            || is_blocked_for(None)
            || matches!(verifier, Verifier::Server { method } if is_blocked_for(Some(method)))
    }

    /// Counts a failure, and returns the widest block that it causes.
    pub(super) fn add_failure(
        &mut self,
        endpoint: LoginEndpoint,
        failure: LoginFailure,
        now: Instant,
    ) -> Option<Block> {
        let is_wrong_password = failure.forbidden_method.is_none();
        // A registered phone has a valid password, so its 403 means a missing right.
        if !is_wrong_password && self.registered.contains(endpoint, now) {
            return None;
        }

        let key = CountKey {
            source: endpoint.source,
            login: failure.is_per_account.then_some(endpoint.login),
            forbidden_method: failure.forbidden_method,
        };
        let logins = entry_in(&mut self.counts, key);
        let block = logins.add(endpoint, failure, now);
        // A registration exempts an endpoint from the failures of others, but not from its own.
        if is_wrong_password && logins.blocks_endpoint(endpoint, now) {
            self.registered.remove(endpoint);
        }

        let prefix_block = prefix_of(endpoint.source)
            .filter(|_| is_wrong_password && !failure.is_per_account)
            .and_then(|prefix| entry_in(&mut self.prefixes, prefix).add_in_prefix(failure, now));
        block.max(prefix_block)
    }

    /// See [`FailedLogins::cancel`].
    pub(super) fn cancel(&mut self, endpoint: LoginEndpoint, request: u64) -> bool {
        let mut has_cancelled = false;
        for login in [None, Some(endpoint.login)] {
            let key = CountKey {
                login,
                ..CountKey::of(endpoint.source)
            };
            if let Some(logins) = self.counts.get_mut(&key) {
                has_cancelled |= logins.cancel(endpoint, request);
            }
        }
        has_cancelled
    }

    /// Forgets the failures of every source in `net`.
    pub(super) fn forget(&mut self, net: Net) {
        self.counts.retain(|key, _| !net.contains(key.source));
        self.prefixes.retain(|prefix, _| !net.contains(*prefix));
    }
}
