//! The state of one lookup: what is known of a call owned elsewhere, and the messages that wait for
//! its owner. A finished lookup serves as the route for later messages.
//!
//! ```text
//!   route -> QueryingHolders -> Relayed(to) -> idle route
//!              |  ^               | silent: successor, or this member
//!              v  |               v
//!           QueryingAll         Paused (rejected, colliding claims)
//!              |
//!              v
//!           not found
//! ```

use smallvec::SmallVec;

use crate::context::MemberShard;
use crate::message_queue::MessageQueue;
use crate::wire::Members;
use callring_base::ids::{Ballot, MemberId};
use callring_base::time::Instant;

/// Some of the members that a lookup queries.
pub(super) type MemberList = SmallVec<[MemberId; 6]>;

/// The phase of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupPhase {
    /// Nothing is in progress.
    Idle,
    /// The members at the position and the hinted owner have been queried.
    QueryingHolders,
    /// All members have been queried.
    QueryingAll,
    /// The queued messages have been relayed.
    Relayed(RelayAttempt),
    /// Waits until this time, after colliding claims or a rejection.
    Paused(Instant),
}

/// Where and when the queued messages were relayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RelayAttempt {
    pub(super) to: MemberId,
    /// An echo of this timestamp in the same session proves that the member received them.
    pub(super) stamp: Instant,
    /// The session used, or `None` if nothing was sent, for lack of a link or during an isolation.
    pub(super) session: Option<u64>,
    /// The witness that they were sent through, if any (rule 35).
    pub(super) witness: Option<MemberShard>,
}

impl RelayAttempt {
    /// Returns whether frames now go through a `witness` that the messages were not sent through.
    pub(super) fn is_rerouted(&self, witness: Option<MemberShard>) -> bool {
        witness.is_some() && witness != self.witness
    }
}

/// The last known ballot and replica set of a call owned elsewhere.
#[derive(Clone, Debug)]
pub(super) struct KnownOwner {
    pub(super) ballot: Ballot,
    pub(super) members: Members,
}

/// A lookup, and afterwards the route that it found.
#[derive(Debug)]
pub(super) struct Lookup {
    /// The presumed owner.
    pub(super) hint: Option<MemberId>,
    pub(super) phase: LookupPhase,
    /// The members whose replies are awaited in this attempt, and when they were last queried.
    pub(super) asked: MemberList,
    pub(super) asked_at: Instant,
    /// The members that have replied in this attempt.
    pub(super) answered: MemberList,
    /// One of the members that have answered has the record.
    pub(super) has_holder: bool,
    /// The highest ballot that replies or the local replica have shown.
    pub(super) known_owner: Option<KnownOwner>,
    /// The ballot whose owner a replica has reported as silent.
    pub(super) reported_silent: Option<Ballot>,
    /// Members that turned out neither to own the call nor to be able to take it over.
    pub(super) excluded: SmallVec<[MemberId; 4]>,
    /// The messages that wait for the owner, or have been relayed and may need resending.
    pub(super) queue: MessageQueue,
    /// When the queued messages began to wait.
    pub(super) since: Instant,
    /// When the latest message was routed.
    pub(super) used_at: Instant,
    /// The sender of a queued message limits its own rate, so this lookup may query all members
    /// without a token from the shared bucket.
    pub(super) is_paced: bool,
}

impl Lookup {
    pub(super) fn new(hint: Option<MemberId>, now: Instant) -> Self {
        Self {
            hint,
            phase: LookupPhase::Idle,
            asked: SmallVec::new(),
            asked_at: now,
            answered: SmallVec::new(),
            has_holder: false,
            known_owner: None,
            reported_silent: None,
            excluded: SmallVec::new(),
            queue: MessageQueue::default(),
            since: now,
            used_at: now,
            is_paced: false,
        }
    }

    /// Returns whether no message is waiting, in whatever phase.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// Notes a ballot of the call and, if it is known, its replica set. A lower ballot is ignored.
    pub(super) fn learn(&mut self, ballot: Ballot, members: Option<&Members>) {
        match &mut self.known_owner {
            Some(known_owner) if known_owner.ballot > ballot => {}
            Some(known_owner) if known_owner.ballot == ballot => {
                if let Some(members) = members {
                    known_owner.members = members.clone();
                }
            }
            known_owner => {
                let members = members.cloned().unwrap_or_default();
                *known_owner = Some(KnownOwner { ballot, members });
            }
        }
    }

    /// Ends the current attempt. The messages and what is known of the owner stay.
    pub(super) fn reset(&mut self) {
        self.phase = LookupPhase::Idle;
        self.asked.clear();
        self.answered.clear();
        self.has_holder = false;
    }
}
