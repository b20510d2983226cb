//! The queue through which handlers pass work to each other instead of calling back.
//! `Cluster::run_pending` drains it.
//!
//! ```text
//!   Advance ──> Claim ──> won: AdvanceLookup ──> queued messages go to the owner
//!    │            ├─────> lost: RouteLater ──> retried after a delay
//!    │            └─────> obsolete, so the replica is dropped: Route
//!    └──> AdvanceLookup, Route ──> from a replica, or for a new named record: Claim
//!                       └────────> no member has it: NotFound ──> the sender is notified
//! ```
//!
//! Draining terminates: the only cycle is `Claim ──> Route ──> Claim`, and it drops a replica.

use crate::message_queue::{MessageQueue, RoutedMessage};
use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::time::Instant;

/// Work that one handler has queued for another.
#[derive(Debug)]
pub(super) enum Work {
    /// Re-evaluate a call, because a member that it waited for has responded or become silent.
    Advance(CallId),
    /// Start a scan for owned calls that lack replicas.
    Repair,
    /// A record was stored here, so lookups and claims that wait for it may proceed.
    RecordStored(CallId),
    /// Claim a call (rule 10).
    Claim {
        key: CallId,
        /// The messages that wait for it.
        queue: MessageQueue,
        /// The owner, if it requested a handover (rule 16).
        handover_from: Option<MemberId>,
    },
    /// The call has an owner, or is about to. Forward the messages that wait for it.
    AdvanceLookup(CallId),
    /// Route a message to the owner of a call.
    Route {
        key: CallId,
        /// The presumed owner.
        hint: Option<MemberId>,
        routed: RoutedMessage,
        rate_limit: RateLimit,
    },
    /// Route messages to the owner of `ballot` after a short delay, so that two claimants do not
    /// collide again.
    RouteLater {
        key: CallId,
        queue: Vec<RoutedMessage>,
        ballot: Ballot,
    },
    /// Relay the queued messages through this member, which can reach an owner that is silent here.
    RelayVia(CallId, MemberId),
    /// No member has the call that this message was for.
    NotFound(CallId, RoutedMessage),
    /// Send the local state of a named record to this member for merging.
    RequestMerge(CallId, MemberId),
    /// A call was taken over, so inherit its reservation.
    InheritReservation(CallId),
    /// The first record of a call has been uncommitted since this time (SIP.md S3.9).
    ArbitrateAgain(CallId, Instant),
    /// The reservation of a call with such an uncommitted first record has been granted again.
    Granted(CallId),
    /// A call with an uncommitted first record has been given up to another owner.
    Yielded(CallId),
}

/// What limits the rate at which a lookup may query all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RateLimit {
    /// The token bucket that all lookups share.
    Shared,
    /// The sender limits its own rate.
    BySender,
}

/// The pending work. Work that one item causes runs before the next item.
#[derive(Debug, Default)]
pub(super) struct WorkQueue {
    /// A stack, with the next item last.
    stack: Vec<Work>,
    /// Items added since the last one was taken, oldest first.
    added: Vec<Work>,
}

impl WorkQueue {
    pub(super) fn add(&mut self, work: Work) {
        self.added.push(work);
    }

    /// Queues messages for routing to the owner of a call.
    pub(super) fn route_all(&mut self, key: CallId, queue: Vec<RoutedMessage>) {
        self.added
            .extend(queue.into_iter().map(|routed| Work::Route {
                key,
                hint: None,
                routed,
                rate_limit: RateLimit::Shared,
            }));
    }

    /// Queues a claim for which these messages are waiting.
    pub(super) fn claim_for(&mut self, key: CallId, queue: MessageQueue) {
        self.add(Work::Claim {
            key,
            queue,
            handover_from: None,
        });
    }

    /// Queues a claim for which no message is waiting.
    pub(super) fn claim(&mut self, key: CallId, handover_from: Option<MemberId>) {
        self.add(Work::Claim {
            key,
            queue: MessageQueue::default(),
            handover_from,
        });
    }

    /// Reports messages whose call no member has.
    pub(super) fn not_found(&mut self, key: CallId, queue: Vec<RoutedMessage>) {
        let work = queue.into_iter().map(|routed| Work::NotFound(key, routed));
        self.added.extend(work);
    }

    pub(super) fn next(&mut self) -> Option<Work> {
        // Reversed, so that the oldest of the new items is on top.
        if !self.added.is_empty() {
            self.stack.extend(self.added.drain(..).rev());
        }
        self.stack.pop()
    }
}
