//! The queue through which the handlers of the cluster layer pass work to each other, instead of
//! calling back into each other. `Cluster::run_pending` drains it.
//!
//! Most items serve to get a message to the owner of its call. A *lookup* finds that owner and
//! relays the message. If the owner has failed, a member with a replica starts a claim. Items lead
//! to further items as follows:
//!
//! | Event | Work that it queues |
//! |---|---|
//! | A lookup finds that this member should take the call over. | `Claim` |
//! | A lookup finds that no member has the call. | `ReportNotFound` |
//! | A claim succeeds. | `AdvanceLookup` |
//! | A claim fails. | `RouteLater` |
//! | A claim finds that the local replica is obsolete, and drops it. | `Route` |
//!
//! Draining terminates: the only cycle leads from `Claim` through `Route` to `Claim`, and it drops
//! a replica.
//!
//! The last four variants of [`Work`] concern call setup. The owner of a new call reserves its
//! INVITE transaction with the arbiters. If the call's first record then takes too long to commit,
//! another member may have started the call again, and the arbiters must be asked once more (SIP.md
//! S3.9).

use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::time::Instant;

use crate::message_queue::{MessageQueue, RoutedMessage};

/// Work that one handler has queued for another.
#[derive(Debug)]
pub(super) enum Work {
    /// Re-evaluate a call, because a member that it waited for has responded or become silent.
    Advance(CallId),
    /// Start a scan for owned calls that lack replicas.
    StartRepairScan,
    /// Re-evaluate a call whose record has just arrived, if a lookup or another member's claim
    /// waits for it.
    AdvanceIfAwaited(CallId),
    /// Try to become the owner of a call (PROTOCOL.md rule 10).
    Claim {
        key: CallId,
        /// The messages that wait for it.
        queue: MessageQueue,
        /// The owner, if it requested a handover (rule 16).
        handover_from: Option<MemberId>,
    },
    /// Re-evaluate the lookup of a call, so that its messages go to the new owner.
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
    /// Relay the call's queued messages through the given member, which can reach the owner
    /// although this member cannot.
    RelayVia(CallId, MemberId),
    /// Report that no member has the call that this message was for.
    ReportNotFound(CallId, RoutedMessage),
    /// Send the local state of a named record (NAMES.md), such as a user's registrations, to the
    /// given member, which is to merge it into its own.
    RequestMerge(CallId, MemberId),
    /// Take responsibility for the INVITE reservation of a call that this member has taken over.
    InheritReservation(CallId),
    /// Ask the arbiters again about a call whose first record is overdue. The INVITE counts as
    /// waiting since the given time.
    ArbitrateAgain(CallId, Instant),
    /// Continue to commit the first record of a call, because the arbiters have confirmed its
    /// reservation or need not be asked.
    ResumeFirstCommit(CallId),
    /// Stop asking the arbiters about a call that this member gave up before its first record was
    /// committed.
    StopArbitration(CallId),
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
    pub(super) fn claim_with_messages(&mut self, key: CallId, queue: MessageQueue) {
        self.add(Work::Claim {
            key,
            queue,
            handover_from: None,
        });
    }

    /// Queues a claim for which no message is waiting. `handover_from` is the owner, if it has
    /// requested the claim.
    pub(super) fn claim_without_messages(&mut self, key: CallId, handover_from: Option<MemberId>) {
        self.add(Work::Claim {
            key,
            queue: MessageQueue::default(),
            handover_from,
        });
    }

    /// Queues a report for each of these messages that no member has their call.
    pub(super) fn report_not_found(&mut self, key: CallId, queue: Vec<RoutedMessage>) {
        let work = queue
            .into_iter()
            .map(|routed| Work::ReportNotFound(key, routed));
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
