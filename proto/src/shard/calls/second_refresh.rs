//! Times the second target refresh (re-INVITE or UPDATE) of a leg whose local address has failed
//! with its node (SIP.md S1.2).
//!
//! Until the first refresh arrives, the UA sends its requests to the failed address. Asterisk keeps
//! the dialog while it retransmits a BYE there, and accepts the first refresh. Only a request after
//! that transaction's timeout gets the 481 which shows that the UA has hung up.
//!
//! The timers are kept outside the calls, so that a call can hibernate (be kept only in encoded
//! form) meanwhile.

use std::collections::VecDeque;

use callring_base::ids::CallId;
use callring_base::limits::T1_X64;
use callring_base::map::{KeyedState, Map};
use callring_base::time::{Duration, Instant};
use callring_sip::call::SipCall;
use callring_sip::effect::LegId;
use callring_sip::leg::Leg;

/// The time that the UA gets to remove its dialog after Timer B or F has fired.
const MARGIN: Duration = Duration::from_secs(2);

/// The legs of one shard that need a second refresh. Each first refresh adds at most one entry.
#[derive(Debug)]
pub(super) struct SecondRefreshes {
    /// The legs whose first refresh has not finished.
    waiting: Map<CallId, Vec<LegId>>,
    /// The running timers, earliest first. Their calls may have ended or moved.
    timers: VecDeque<(Instant, CallId, LegId)>,
}

/// Returns whether a refresh is scheduled or under way.
pub(super) fn has_pending_refresh(leg: &Leg) -> bool {
    leg.has_refresh() || leg.is_refreshing()
}

impl SecondRefreshes {
    pub(super) fn new() -> Self {
        Self {
            waiting: Map::with_hasher(KeyedState::default()),
            timers: VecDeque::new(),
        }
    }

    /// Returns whether the leg's first refresh has been scheduled and has not finished.
    pub(super) fn is_waiting(&self, key: CallId, id: LegId) -> bool {
        self.waiting
            .get(&key)
            .is_some_and(|legs| legs.contains(&id))
    }

    /// Adds a leg whose first refresh has just been scheduled.
    pub(super) fn add(&mut self, key: CallId, id: LegId) {
        let legs = self.waiting.get_or_insert_with(key, Vec::new);
        if !legs.contains(&id) {
            legs.push(id);
        }
    }

    /// Starts the timers of the call's legs whose first refresh has finished.
    pub(super) fn update(&mut self, key: CallId, call: &SipCall, now: Instant) {
        if self.waiting.is_empty() {
            return;
        }
        let Some(legs) = self.waiting.get_mut(&key) else {
            return;
        };

        let finished = legs.extract_if(.., |id| !call.leg(*id).is_some_and(has_pending_refresh));
        let at = now + T1_X64 + MARGIN;
        self.timers.extend(finished.map(|id| (at, key, id)));

        if legs.is_empty() {
            self.forget(key);
        }
    }

    /// Stops waiting for the first refreshes of a call.
    pub(super) fn forget(&mut self, key: CallId) {
        self.waiting.remove(&key);
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.timers.front().map(|(at, ..)| *at)
    }

    /// Returns the next leg whose timer has expired.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(CallId, LegId)> {
        let (_, key, id) = self.timers.pop_front_if(|(at, ..)| *at <= now)?;
        Some((key, id))
    }
}
