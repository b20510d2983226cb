//! Frames for call setup, before any local tag is known (SIP.md S3): reservations, transaction
//! queries, placement and silence queries. Hashes and payloads are opaque here.
//!
//! The owner of a new call reserves its INVITE transaction with the arbiters. An arbiter's decision
//! is its *verdict*, and an *objection* is a rejection that it sends unasked.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use serde::{Deserialize, Serialize};

/// Reservations for calls that the sender has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationBatch {
    /// Whether the sender waits for verdicts. If not, it wants only objections.
    pub wants_verdicts: bool,
    /// The reservations.
    pub reservations: Vec<Reservation>,
}

/// Reserves an initial INVITE's transaction for one call (SIP.md S3.1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The call.
    pub key: CallId,
    /// A keyed hash of the transaction: branch, sent-by and method.
    pub transaction: u128,
    /// A keyed hash of what merged requests have in common: Call-ID, From tag and CSeq number. For
    /// an authenticated request, a hash of its nonce.
    pub attempt: u64,
    /// A keyed hash of the Request-URI, or 0 for an authenticated request.
    pub target: u64,
    /// The call whose reservation of this transaction is to be replaced. It is the call itself in
    /// a refresh (S3.3).
    pub replaces: Option<CallId>,
    /// The *fallback response*: a failure response that an arbiter sends if the owner dies before
    /// the call has a record (S3.3).
    pub fallback_response: Bytes,
}

impl Reservation {
    /// Returns whether it has a fallback response, which the owner clears once the caller has had a
    /// final response.
    pub(crate) fn has_fallback_response(&self) -> bool {
        !self.fallback_response.is_empty()
    }

    /// Returns whether the owner repeats it to show that the call is still ringing (S3.3).
    pub(crate) fn is_refresh(&self) -> bool {
        self.replaces == Some(self.key)
    }
}

/// The reply to a [`ReservationBatch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdicts {
    /// One verdict per reservation that asked for one or was rejected.
    pub verdicts: Vec<Verdict>,
}

/// An arbiter's decision on one reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The reservation's call.
    pub key: CallId,
    /// The decision.
    pub result: ReservationResult,
}

/// Whether a reservation is granted, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReservationResult {
    /// It is the first for its transaction.
    Granted,
    /// The transaction belongs to another call.
    Taken {
        /// That call.
        key: CallId,
        /// The member that reserved it.
        owner: MemberId,
    },
    /// The same request arrived by another path and is being served (RFC 3261 8.2.2.2).
    Merged,
    /// The transaction has ended, or was given the fallback response after its owner died.
    Ended,
}

/// Reservations on which the sender abstains, because it has just stalled and may have missed
/// others (rule 27).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Abstention {
    /// The reservations' calls.
    pub calls: Vec<CallId>,
}

/// The outcomes of transactions whose reservations the receiver holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeBatch {
    /// The outcome of each call.
    pub calls: Vec<(CallId, InviteOutcome)>,
}

/// The state that an INVITE transaction has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InviteOutcome {
    /// It was answered with a 2xx, so the call has a record.
    Answered,
    /// It was rejected, so another attempt is not a merged request.
    Refused,
    /// It has terminated.
    Over,
}

/// Queries the call and owner of an INVITE transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionQuery {
    /// The ring position of its Call-ID.
    pub position: u64,
    /// As in [`Reservation::transaction`].
    pub transaction: u128,
}

/// The reply to a [`TransactionQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionReply {
    /// The transaction that was queried.
    pub transaction: u128,
    /// The call and the member that reserved it, if the sender knows them.
    pub found: Option<(CallId, MemberId)>,
}

/// A request without a local tag, which the receiver was chosen to serve as its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submit {
    /// The number of members that it has passed.
    pub hops: u8,
    /// The flow on which it arrived.
    pub flow: Flow,
    /// The raw bytes.
    pub bytes: Bytes,
}

/// Queries whether the receiver also finds a member's shard silent (S3.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilenceQuery {
    /// The member.
    pub member: MemberId,
    /// Its shard.
    pub shard: u16,
}

/// The reply to a [`SilenceQuery`], from the sender's own failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilenceReply {
    /// The member that was queried about.
    pub member: MemberId,
    /// Its shard.
    pub shard: u16,
    /// Whether that shard responds to the sender.
    pub is_responsive: bool,
}
