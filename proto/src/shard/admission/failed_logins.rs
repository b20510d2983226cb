//! Counts the logins of one source address that a PBX's servers have rejected, and blocks the
//! endpoints that fail too often (docs/security.md).
//!
//! The phones of an office share a source, and an outdated password looks like a series of guesses.
//! So only the failing endpoints are blocked, until many different ones fail.

use std::collections::VecDeque;

use callring_base::time::{Duration, Instant};
use callring_sip::method::Method;

/// Nothing is blocked below this many failures within `WINDOW`.
const FAILURES_MAX: usize = 20;
/// The time for which a failure counts.
const WINDOW: Duration = Duration::from_mins(1);
/// A single failure blocks no endpoint, because a server may reject a nonce from before its restart
/// without setting `stale=true`.
const ENDPOINT_FAILURES_MIN: usize = 2;
/// A login that has failed from this many ports is blocked on all ports.
const PORTS_MAX: usize = 3;
/// The whole source is blocked when this many endpoints have failed.
const ENDPOINTS_MAX: usize = 20;
/// The number of registered endpoints that are remembered.
const REGISTERED_MAX: usize = 256;

/// One account on one device behind the source's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) login: u64,
    pub(super) port: u16,
}

/// A request with credentials.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) endpoint: Endpoint,
    pub(super) method: &'a Method,
    /// A hash of the method, the Request-URI and To.
    pub(super) request: u64,
    pub(super) at: Instant,
}

/// What a failure has blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Block {
    Endpoint,
    Source,
}

#[derive(Clone, Debug)]
struct FailingEndpoint {
    endpoint: Endpoint,
    /// The request and the time of each recent failure, at most `FAILURES_MAX`.
    failures: Vec<(u64, Instant)>,
    blocked_until: Option<Instant>,
}

/// The recent failures of one kind, of at most `ENDPOINTS_MAX` endpoints.
#[derive(Clone, Debug, Default)]
struct Failures {
    endpoints: Vec<FailingEndpoint>,
    /// Until when every endpoint is blocked for this kind of failure.
    all_blocked_until: Option<Instant>,
}

impl Failures {
    fn of_login(&self, login: u64) -> impl Iterator<Item = &FailingEndpoint> {
        self.endpoints
            .iter()
            .filter(move |entry| entry.endpoint.login == login)
    }

    /// Returns the entry that counts for an endpoint. A login has at most `PORTS_MAX` entries, and
    /// the last of them counts for all further ports.
    fn position(&self, endpoint: Endpoint) -> Option<usize> {
        let index_of = |endpoint| {
            self.endpoints
                .iter()
                .position(|entry| entry.endpoint == endpoint)
        };
        index_of(endpoint).or_else(|| {
            let shared = self.of_login(endpoint.login).nth(PORTS_MAX - 1)?;
            index_of(shared.endpoint)
        })
    }

    fn blocks(&self, endpoint: Endpoint, now: Instant) -> bool {
        let blocked_until = self
            .position(endpoint)
            .and_then(|at| self.endpoints[at].blocked_until);
        blocked_until.max(self.all_blocked_until) > Some(now)
    }

    fn expire(&mut self, now: Instant) {
        self.endpoints.retain_mut(|entry| {
            entry.failures.retain(|(_, at)| now.since(*at) < WINDOW);
            entry
                .blocked_until
                .map_or(!entry.failures.is_empty(), |until| until > now)
        });
    }

    /// Counts a failure, and returns what it blocks. An endpoint stays blocked for `block_time`.
    fn add(&mut self, attempt: Attempt<'_>, block_time: Duration) -> Option<Block> {
        self.expire(attempt.at);
        let position = self.position(attempt.endpoint).unwrap_or_else(|| {
            self.endpoints.push(FailingEndpoint {
                endpoint: attempt.endpoint,
                failures: Vec::new(),
                blocked_until: None,
            });
            self.endpoints.len() - 1
        });
        if self.endpoints.len() >= ENDPOINTS_MAX {
            self.endpoints.clear();
            return Some(Block::Source);
        }

        let earlier: usize = self
            .endpoints
            .iter()
            .map(|entry| entry.failures.len())
            .sum();
        let failing = &mut self.endpoints[position];
        if failing.blocked_until.is_some() {
            return None;
        }

        failing.failures.push((attempt.request, attempt.at));
        let is_blocked =
            earlier + 1 >= FAILURES_MAX && failing.failures.len() >= ENDPOINT_FAILURES_MIN;
        if !is_blocked {
            return None;
        }

        failing.blocked_until = Some(attempt.at + block_time);
        Some(Block::Endpoint)
    }
}

/// What one shard knows of the logins of one source.
#[derive(Clone, Debug, Default)]
pub(super) struct FailedLogins {
    /// The responses that mean a wrong password.
    wrong_passwords: Failures,
    /// The 403 responses, for each method that a route forwards to a server.
    forbidden: Vec<(Method, Failures)>,
    /// The endpoints whose REGISTER was accepted, oldest first.
    registered: VecDeque<Endpoint>,
}

impl FailedLogins {
    /// Returns whether the endpoint's requests with this method must not reach a server now.
    pub(super) fn blocks(&self, endpoint: Endpoint, method: &Method, now: Instant) -> bool {
        let is_forbidden = self
            .forbidden
            .iter()
            .any(|(listed, failures)| listed == method && failures.blocks(endpoint, now));
        self.wrong_passwords.blocks(endpoint, now)
            || (is_forbidden && !self.registered.contains(&endpoint))
    }

    /// Handles an accepted request. It cancels only the endpoint's failures of the same request,
    /// because the server may accept a different one, such as an OPTIONS or an emergency call,
    /// without checking the password.
    pub(super) fn on_accepted(&mut self, attempt: Attempt<'_>) {
        if let Some(failing) = self
            .wrong_passwords
            .endpoints
            .iter_mut()
            .find(|entry| entry.endpoint == attempt.endpoint)
        {
            failing
                .failures
                .retain(|(request, _)| *request != attempt.request);
        }

        if *attempt.method == Method::Register && !self.registered.contains(&attempt.endpoint) {
            if self.registered.len() >= REGISTERED_MAX {
                self.registered.pop_front();
            }
            self.registered.push_back(attempt.endpoint);
        }
    }

    /// Counts a wrong password. For [`Block::Source`], the caller must ban the source.
    pub(super) fn on_wrong_password(
        &mut self,
        attempt: Attempt<'_>,
        block_time: Duration,
    ) -> Option<Block> {
        self.wrong_passwords.add(attempt, block_time)
    }

    /// Counts a 403, which may mean a wrong password or a missing right. It can block only its own
    /// method, and no endpoint that has registered.
    pub(super) fn on_forbidden(
        &mut self,
        attempt: Attempt<'_>,
        block_time: Duration,
    ) -> Option<Block> {
        if self.registered.contains(&attempt.endpoint) {
            return None;
        }

        let entry = self
            .forbidden
            .iter()
            .position(|(method, _)| method == attempt.method);
        let position = entry.unwrap_or_else(|| {
            self.forbidden
                .push((attempt.method.clone(), Failures::default()));
            self.forbidden.len() - 1
        });

        let (_, failures) = &mut self.forbidden[position];
        let block = failures.add(attempt, block_time);
        if block == Some(Block::Source) {
            failures.all_blocked_until = Some(attempt.at + block_time);
        }
        block
    }
}
