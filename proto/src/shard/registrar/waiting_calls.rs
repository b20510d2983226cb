//! Tracks the calls that wait for a user to register (NAMES.md N17). Entries expire, and calls
//! renew them.

use crate::shard::common::Deadlines;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};

/// How long after its request a call is notified of new bindings.
const WAIT_TIME: Duration = Duration::from_secs(35);
/// The maximum number of waiting calls per user. Further calls are not notified until they request
/// again.
const WAITING_PER_USER_MAX: usize = 16;
/// The maximum number of waiting calls in total, with the same effect.
const WAITING_MAX: usize = 65_536;

/// The expiry of each (user, call) subscription.
#[derive(Debug, Default)]
pub(super) struct WaitingCalls(Deadlines<(CallId, CallId)>);

impl WaitingCalls {
    /// Subscribes a call to a user's bindings.
    pub(super) fn add(&mut self, user: CallId, call: CallId, now: Instant) {
        // Each insertion removes up to two expired entries, so no timer is needed.
        self.0.pop(now);
        self.0.pop(now);

        self.0.set((user, call), None);
        if self.0.times().len() < WAITING_MAX && self.of(user, now).count() < WAITING_PER_USER_MAX {
            self.0.set((user, call), Some(now + WAIT_TIME));
        }
    }

    /// Returns the calls that wait for `user`.
    pub(super) fn of(&self, user: CallId, now: Instant) -> impl Iterator<Item = CallId> {
        self.0
            .times()
            .range((user, CallId::default())..)
            .take_while(move |((other, _), _)| *other == user)
            .filter(move |(_, until)| **until > now)
            .map(|((_, call), _)| *call)
    }
}
