//! Counts the recent failed logins of one source, and decides which of its endpoints are blocked
//! (docs/security.md).
//!
//! The phones of an office share a source, and an outdated password looks like a series of guesses.
//! So only the failing endpoints are blocked, until many different ones fail.

use callring_base::time::{Duration, Instant};
use callring_cluster::wire::{LoginEndpoint, LoginFailure};

/// Nothing is blocked below this many failures within `WINDOW`.
const FAILURES_MAX: usize = 20;
/// The time for which a failure counts.
pub(super) const WINDOW: Duration = Duration::from_mins(1);
/// A single failure blocks no endpoint, because a server may reject a nonce from before its restart
/// without setting `stale=true`.
const ENDPOINT_FAILURES_MIN: usize = 2;
/// A login that has failed from this many ports is blocked on all ports.
const PORTS_MAX: usize = 3;
/// The whole source is blocked when this many endpoints have failed.
const ENDPOINTS_MAX: usize = 20;
/// A whole IPv6 prefix is blocked at this many failures. One source is blocked before it has as
/// many.
const PREFIX_FAILURES_MAX: usize = 100;

/// What a failure has blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Block {
    Endpoint,
    Source,
    Prefix,
}

#[derive(Clone, Copy, Debug)]
struct RecentFailure {
    /// See [`LoginFailure::attempt`].
    attempt: u64,
    /// See [`LoginFailure::request`].
    request: u64,
    at: Instant,
}

/// The recent failures and the block of an endpoint or of an IPv6 prefix.
#[derive(Clone, Debug, Default)]
pub(super) struct FailureCount {
    failures: Vec<RecentFailure>,
    blocked_until: Option<Instant>,
}

impl FailureCount {
    pub(super) fn is_blocked(&self, now: Instant) -> bool {
        self.blocked_until > Some(now)
    }

    /// Forgets what is over. Returns whether anything remains.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        self.failures
            .retain(|failure| now.since(failure.at) < WINDOW);
        self.blocked_until
            .map_or(!self.failures.is_empty(), |until| until > now)
    }

    /// Adds a failure. Returns false if it is counted already, or if a block is in force.
    fn add(&mut self, failure: LoginFailure, now: Instant) -> bool {
        let LoginFailure {
            attempt, request, ..
        } = failure;
        let is_repeated = self.failures.iter().any(|known| known.attempt == attempt);
        if is_repeated || self.is_blocked(now) {
            return false;
        }

        self.failures.push(RecentFailure {
            attempt,
            request,
            at: now,
        });
        true
    }

    /// Counts a failure of any source in an IPv6 prefix, and returns what it blocks.
    pub(super) fn add_in_prefix(&mut self, failure: LoginFailure, now: Instant) -> Option<Block> {
        if !self.expire(now) {
            *self = Self::default();
        }
        if !self.add(failure, now) || self.failures.len() < PREFIX_FAILURES_MAX {
            return None;
        }

        self.blocked_until = Some(block_end(failure, now));
        Some(Block::Prefix)
    }
}

fn block_end(failure: LoginFailure, now: Instant) -> Instant {
    now + Duration::from_millis(failure.block_ms.into())
}

#[derive(Clone, Debug)]
struct FailingEndpoint {
    endpoint: LoginEndpoint,
    count: FailureCount,
}

/// The recent failures of one kind, of at most `ENDPOINTS_MAX` endpoints of one source.
#[derive(Clone, Debug, Default)]
pub(super) struct FailedLogins {
    endpoints: Vec<FailingEndpoint>,
    /// Until when every endpoint is blocked for this kind of failure.
    all_blocked_until: Option<Instant>,
}

impl FailedLogins {
    fn of_login(&self, login: u64) -> impl Iterator<Item = &FailingEndpoint> {
        self.endpoints
            .iter()
            .filter(move |entry| entry.endpoint.login == login)
    }

    fn index_of(&self, endpoint: LoginEndpoint) -> Option<usize> {
        self.endpoints
            .iter()
            .position(|entry| entry.endpoint == endpoint)
    }

    /// Returns the entry that counts for an endpoint. A login has at most `PORTS_MAX` entries, and
    /// the last of them counts for all further ports.
    fn position(&self, endpoint: LoginEndpoint) -> Option<usize> {
        self.index_of(endpoint).or_else(|| {
            let shared = self.of_login(endpoint.login).nth(PORTS_MAX - 1)?;
            self.index_of(shared.endpoint)
        })
    }

    /// Returns whether this endpoint is blocked, by itself or with its whole source.
    pub(super) fn blocks_endpoint(&self, endpoint: LoginEndpoint, now: Instant) -> bool {
        let is_blocked = |at: usize| self.endpoints[at].count.is_blocked(now);
        self.all_blocked_until > Some(now) || self.position(endpoint).is_some_and(is_blocked)
    }

    /// Returns whether the account is blocked at any port.
    pub(super) fn blocks_account(&self, login: u64, now: Instant) -> bool {
        self.all_blocked_until > Some(now)
            || self
                .of_login(login)
                .any(|entry| entry.count.is_blocked(now))
    }

    /// Forgets what is over. Returns whether anything remains.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        self.endpoints.retain_mut(|entry| entry.count.expire(now));
        !self.endpoints.is_empty() || self.all_blocked_until > Some(now)
    }

    /// Counts a failure, and returns what it blocks.
    pub(super) fn add(
        &mut self,
        endpoint: LoginEndpoint,
        failure: LoginFailure,
        now: Instant,
    ) -> Option<Block> {
        self.expire(now);
        let position = self.position(endpoint).unwrap_or_else(|| {
            let count = FailureCount::default();
            self.endpoints.push(FailingEndpoint { endpoint, count });
            self.endpoints.len() - 1
        });
        if self.endpoints.len() >= ENDPOINTS_MAX {
            self.endpoints.clear();
            self.all_blocked_until = Some(block_end(failure, now));
            return Some(Block::Source);
        }
        if !self.endpoints[position].count.add(failure, now) {
            return None;
        }

        let total: usize = self
            .endpoints
            .iter()
            .map(|entry| entry.count.failures.len())
            .sum();
        let count = &mut self.endpoints[position].count;
        if total < FAILURES_MAX || count.failures.len() < ENDPOINT_FAILURES_MIN {
            return None;
        }

        count.blocked_until = Some(block_end(failure, now));
        Some(Block::Endpoint)
    }

    /// Cancels the endpoint's failures of a request that has now been accepted, and returns whether
    /// it had any. Other failures remain, because a server may accept a request, such as an OPTIONS
    /// or an emergency call, without checking the password.
    pub(super) fn cancel(&mut self, endpoint: LoginEndpoint, request: u64) -> bool {
        let Some(index) = self.index_of(endpoint) else {
            return false;
        };

        let failures = &mut self.endpoints[index].count.failures;
        let before = failures.len();
        failures.retain(|failure| failure.request != request);
        failures.len() < before
    }
}
