//! The timers of the cluster layer: one ordered set per shard, whose first entry is the next
//! deadline.

use std::collections::BTreeSet;

use callring_base::ids::CallId;
use callring_base::time::Instant;

/// A timer of the cluster layer. A stale one is harmless, because its handler checks the state
/// again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClusterTimer {
    /// Re-evaluate all that waits for one call, such as a claim or a lookup.
    Revisit(CallId),
    /// Remove the record of a call that has ended.
    Purge(CallId),
    /// Continue to repair under-replicated calls.
    Repair,
    /// Send heartbeat pings.
    Heartbeats,
    /// Check whether enough members respond for this one to serve endpoints.
    Readiness,
    /// Continue to hand calls over.
    HandOver,
    /// Continue to take over calls whose owner is gone.
    Adopt,
    /// Run anti-entropy on the next segment of the ring.
    AntiEntropy,
    /// Continue to move replicas to the members that the hash ring assigns.
    RebalanceReplicas,
    /// Hand some calls over to members that own few.
    RebalanceOwners,
    /// Run the call setup tick.
    Setup,
    /// Log recent takeovers.
    TakeoverLog,
    /// Continue to send newly linked members the records that they lack.
    Resend,
    /// Continue to re-evaluate the calls that have waited for a member's reply.
    Waiters,
    /// Continue to send the states of named records, such as registrations, to their owners.
    Merges,
    /// Remove expired named records.
    Expire,
    /// Send the batched lookup queries.
    Queries,
    /// Query the members about records from the store.
    Recovery,
    /// Ask the other members whether an unresponsive member responds to them.
    Suspicions,
    /// Ping the replicas whose acks wait for their stores.
    WithheldAcks,
}

/// The timers that are set.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    due: BTreeSet<(Instant, ClusterTimer)>,
    /// The recurring timers among them.
    armed: BTreeSet<ClusterTimer>,
}

impl Timers {
    /// Sets a timer, in addition to any that is set for another time.
    pub(crate) fn set(&mut self, at: Instant, timer: ClusterTimer) {
        self.due.insert((at, timer));
    }

    /// Sets the [`ClusterTimer::Revisit`] of a call.
    pub(crate) fn revisit(&mut self, at: Instant, key: CallId) {
        self.set(at, ClusterTimer::Revisit(key));
    }

    /// Cancels a timer set by [`Timers::set`].
    pub(crate) fn cancel(&mut self, at: Instant, timer: ClusterTimer) {
        self.due.remove(&(at, timer));
    }

    /// Sets a recurring timer, unless an earlier call has set it and it has not fired yet. Its time
    /// is not changed then.
    pub(crate) fn set_unless_pending(&mut self, at: Instant, timer: ClusterTimer) {
        if self.armed.insert(timer) {
            self.set(at, timer);
        }
    }

    /// Pops the next timer that is due.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<ClusterTimer> {
        if self.next_deadline()? > now {
            return None;
        }

        let (_, timer) = self.due.pop_first()?;
        self.armed.remove(&timer);
        Some(timer)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }
}
