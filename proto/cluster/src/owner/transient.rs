//! State that an owned call needs only during a reconfiguration, claim or handover. It is boxed
//! because most calls have none.
//!
//! Through [`LazyTransient`], reading the state never allocates it, and any mutable access does.
//! Callers therefore read a field before they clear it.

use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;

use crate::message_queue::MessageQueue;
use crate::wire::Members;
use callring_base::ids::{Ballot, MemberId, Version};
use callring_base::time::Instant;

/// The changes in progress for an owned call.
#[derive(Debug, Default)]
pub(super) struct TransientState {
    /// The version that started the current reconfiguration (rule 17).
    pub(super) reconfiguration: Option<Version>,
    /// Members that have a replica but are not listed, as found by the claim: the former owner, and
    /// any left by an earlier change. They may drop it when the reconfiguration completes.
    pub(super) stray: Members,
    /// The handover that this member has requested (rule 16).
    pub(super) handover: Option<RequestedHandover>,
    /// Since when a handover has waited for the call to become idle.
    pub(super) handover_since: Option<Instant>,
    /// A higher ballot that another member has claimed in vain. That member rejects this owner's
    /// records until the owner has claimed a ballot above it.
    pub(super) rejected_claim: Option<RejectedClaim>,
    /// The previous owner, if the call was taken over without its consent. Cleared on activation.
    pub(super) taken_from: Option<MemberId>,
    /// The members that have failed to read their replica (rule 40).
    pub(super) declined_by: Vec<MemberId>,
    /// Set while this member cannot read the call: when it stops waiting for one that can (rule
    /// 40d).
    pub(super) interim_until: Option<Instant>,
    /// Messages that wait for the activation, in which the replicas acknowledge the new owner, or
    /// for a member that can read the call.
    pub(super) queue: MessageQueue,
}

/// A request to a successor to claim the call.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestedHandover {
    pub(super) successor: MemberId,
    pub(super) requested_at: Instant,
}

/// The highest ballot among the claims that this member has rejected, and when to supersede it.
#[derive(Clone, Copy, Debug)]
pub(super) struct RejectedClaim {
    pub(super) ballot: Ballot,
    pub(super) supersede_at: Instant,
}

/// A `TransientState` that is allocated on first write, and reads as empty until then.
#[derive(Debug, Default)]
pub(super) struct LazyTransient(Option<Box<TransientState>>);

static EMPTY: LazyLock<TransientState> = LazyLock::new(TransientState::default);

impl Deref for LazyTransient {
    type Target = TransientState;

    fn deref(&self) -> &TransientState {
        self.0.as_deref().unwrap_or_else(|| &EMPTY)
    }
}

impl DerefMut for LazyTransient {
    fn deref_mut(&mut self) -> &mut TransientState {
        self.0.get_or_insert_default()
    }
}

impl From<TransientState> for LazyTransient {
    fn from(state: TransientState) -> Self {
        Self(Some(Box::new(state)))
    }
}

impl LazyTransient {
    /// Returns whether this member owns the call without being able to read it.
    pub(super) fn is_interim(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|state| state.interim_until.is_some())
    }

    /// Returns whether this member or a replica has failed to read the call.
    pub(super) fn has_unable_member(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|state| state.interim_until.is_some() || !state.declined_by.is_empty())
    }

    /// Frees the state if it is empty.
    pub(super) fn free_if_empty(&mut self) {
        let has_claim =
            self.rejected_claim.is_some() || self.taken_from.is_some() || !self.queue.is_empty();
        let has_handover = self.handover.is_some() || self.handover_since.is_some();
        let has_reconfiguration = self.reconfiguration.is_some() || !self.stray.is_empty();

        if !has_claim && !has_handover && !has_reconfiguration && !self.has_unable_member() {
            self.0 = None;
        }
    }
}
