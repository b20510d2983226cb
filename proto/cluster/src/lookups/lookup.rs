//! The state of one lookup: the search for the owner of a call that this member does not own, and
//! the messages that wait for that owner. A finished lookup is cached as the route for later
//! messages.
//!
//! These are the main transitions between the variants of [`LookupPhase`]:
//!
//! | From | Event | To |
//! |---|---|---|
//! | `Idle` | A message arrives, and no owner is known. | `QueryingLikely` |
//! | `QueryingLikely` | No reply leads to an owner. | `QueryingAll` |
//! | `Idle`, or querying | The owner, or a replica to take over from it, is known. | `Relayed` |
//! | `Relayed` | The receiver has confirmed the messages. | `Idle` |
//! | `Relayed` | The receiver is unreachable or not the owner. | `Idle`, to choose again |
//! | `QueryingAll` | The replies do not prove that the call is unknown. | `Paused` |
//! | any | A claim has failed. | `Paused` |
//! | `Paused` | The pause is over. | as from `Idle` |
//!
//! The lookup is removed if no member has the call, or if this member claims it.
//!
//! The highest ballot that the lookup has seen names the presumed owner.

use callring_base::ids::{Ballot, MemberId};
use callring_base::time::Instant;
use smallvec::SmallVec;

use crate::context::MemberShard;
use crate::message_queue::MessageQueue;
use crate::wire::Members;

/// Some of the members that a lookup queries.
pub(super) type MemberList = SmallVec<MemberId, 6>;

/// The phase of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupPhase {
    /// Nothing is in progress.
    Idle,
    /// The members that the hash ring assigns to the call, and the one in `Lookup::hint`, have been
    /// queried.
    QueryingLikely,
    /// All members have been queried.
    QueryingAll,
    /// The queued messages have been relayed.
    Relayed(RelayAttempt),
    /// The next attempt starts at this time.
    Paused(Instant),
}

/// Where and when the queued messages were relayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RelayAttempt {
    pub(super) to: MemberId,
    /// The timestamp of the ping that accompanied the messages. When the member `to` echoes it in
    /// the same session, the messages count as received.
    pub(super) stamp: Instant,
    /// The session of the link to that member. It is `None` if there was no link, or if this member
    /// sent nothing because it was receiving from no other member (PROTOCOL.md rule 26).
    pub(super) session: Option<u64>,
    /// The third member that forwarded the messages because the direct link had failed (rule 35).
    pub(super) witness: Option<MemberShard>,
}

impl RelayAttempt {
    /// Returns whether frames are now forwarded by a `witness` other than the one used for these
    /// messages, which may therefore have been lost.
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
    /// The owner that the first message suggested, for example in its tag. It may be out of date.
    pub(super) hint: Option<MemberId>,
    pub(super) phase: LookupPhase,
    /// The members whose replies are awaited in this attempt.
    pub(super) asked: MemberList,
    /// When the latest queries were sent.
    pub(super) asked_at: Instant,
    /// The members that have replied in this attempt.
    pub(super) answered: MemberList,
    /// A reply in this attempt came from the owner or from a replica.
    pub(super) is_record_found: bool,
    /// The highest ballot that replies or the local replica have shown.
    pub(super) known_owner: Option<KnownOwner>,
    /// The ballot whose owner a replica has reported as silent.
    pub(super) reported_silent: Option<Ballot>,
    /// Members that turned out neither to own the call nor to be able to take it over.
    pub(super) excluded: SmallVec<MemberId, 4>,
    /// The messages that wait for the owner, or have been relayed and may need resending.
    pub(super) queue: MessageQueue,
    /// When the queued messages began to wait.
    pub(super) since: Instant,
    /// When the latest message was routed.
    pub(super) used_at: Instant,
    /// The sender of a queued message limits its own rate. This lookup may therefore query all
    /// members without a token from the bucket that limits such broadcasts.
    pub(super) is_sender_limited: bool,
}

impl Lookup {
    pub(super) fn new(hint: Option<MemberId>, now: Instant) -> Self {
        Self {
            hint,
            phase: LookupPhase::Idle,
            asked: SmallVec::new(),
            asked_at: now,
            answered: SmallVec::new(),
            is_record_found: false,
            known_owner: None,
            reported_silent: None,
            excluded: SmallVec::new(),
            queue: MessageQueue::default(),
            since: now,
            used_at: now,
            is_sender_limited: false,
        }
    }

    /// Returns whether no message is waiting, in whatever phase.
    pub(super) fn has_no_messages(&self) -> bool {
        self.queue.is_empty()
    }

    /// Notes a ballot of the call and, if it is known, its replica set. A lower ballot is ignored.
    pub(super) fn note_ballot(&mut self, ballot: Ballot, members: Option<&Members>) {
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
    pub(super) fn end_attempt(&mut self) {
        self.phase = LookupPhase::Idle;
        self.asked.clear();
        self.answered.clear();
        self.is_record_found = false;
    }
}
