//! The outputs of the cluster layer.
//!
//! An *output* is an externally visible action of a call, which the *gate*
//! holds until the state behind it is replicated.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::time::{Duration, Instant};

use crate::wire::{
    Address, Egress, Frame, HandoverRequest, Record, RelayPayload, ReservationResult, SignalAnswer,
    Submit,
};

/// An action for the shard to perform. `HeldOutput` is the type of the outputs held at the gate,
/// and is opaque to the cluster layer.
#[derive(Debug)]
pub enum Effect<HeldOutput> {
    /// Send a frame to a member.
    Frame {
        /// The destination member.
        to: MemberId,
        /// The source and destination shards.
        address: Address,
        /// The frame.
        frame: Frame,
    },
    /// A held output may be sent.
    Release {
        /// The call.
        key: CallId,
        /// The output.
        output: HeldOutput,
        /// How long it was held.
        held: Duration,
    },
    /// Discard a held output, because the call has another owner.
    Drop {
        /// The call.
        key: CallId,
        /// The output.
        output: HeldOutput,
    },
    /// Deliver a message to an active call that this member owns.
    Deliver {
        /// The call.
        key: CallId,
        /// The message.
        message: RelayPayload,
    },
    /// This member has become the owner. Restore the call from its record.
    Activated {
        /// The call.
        key: CallId,
        /// The record, with its current age. Local CSeq numbers start above `cseq_floor` (rule 23).
        record: Box<Record>,
        /// The highest local CSeq number that earlier owners may have used.
        cseq_floor: u32,
        /// When the first message arrived that has waited for this takeover, if any did.
        first_message_at: Option<Instant>,
        /// The previous owner, if it was silent. [`MemberId::DARK`] means that the call was
        /// restored from a store, and that its endpoints went unserved for a while (rule 31).
        taken_from: Option<MemberId>,
    },
    /// The owner of a call asks this member to take it over. Call
    /// [`Routing::accept_handover`](crate::Routing::accept_handover) if this member can read its
    /// replica, and [`Routing::decline`](crate::Routing::decline) if not (rule 40b).
    HandoverOffered(HandoverRequest),
    /// This member has stored its first replica of a call from an owner that runs another build.
    /// Call [`Routing::decline`](crate::Routing::decline) if it fails to decode a state that it
    /// advertises (rule 40a).
    ForeignReplica {
        /// The call.
        key: CallId,
    },
    /// No member has taken a call since [`OwnedMut::seek_reader`](crate::OwnedMut::seek_reader).
    /// It runs here again, and must be ended (rule 40d).
    NoReader {
        /// The record, with its current age.
        record: Box<Record>,
        /// The highest local CSeq number that earlier owners may have used.
        cseq_floor: u32,
    },
    /// This member no longer owns the record: it has lost it to another member, or has removed it
    /// because the call has ended or the record has expired. Discard all its state at once (rule
    /// 8).
    Yielded {
        /// The call.
        key: CallId,
    },
    /// An endpoint ended the call here, and an owner with a higher ballot may not know. Notify that
    /// owner (rule 22).
    EndedHere {
        /// The call.
        key: CallId,
        /// The higher ballot.
        ballot: Ballot,
    },
    /// A local record has lost to one of a higher ballot that may not derive
    /// from it (rule 29). Emitted only after [`super::Cluster::report_superseded`] has been called.
    Superseded {
        /// The superseded record.
        former: Box<Record>,
        /// The higher ballot.
        ballot: Ballot,
    },
    /// No live member knows the call. For an originate request, this member must now claim it.
    NotFound {
        /// The call.
        key: CallId,
        /// The message that was being routed.
        message: RelayPayload,
        /// This member is in a minority or a store is missing, so the call may still exist.
        cut_off: bool,
    },
    /// Send a SIP message from a local socket, for a call owned elsewhere.
    Egress(Egress),
    /// The result of a signal sent from this member.
    SignalAnswer(SignalAnswer),
    /// A message about queues has arrived.
    Queues {
        /// The member that has sent it.
        from: MemberId,
        /// That member's shard.
        shard: u16,
        /// The message.
        body: Bytes,
    },
    /// A named record owned here, such as a user's registrations, has gained state
    /// from another member (NAMES.md N4).
    RecordMerged {
        /// The named record.
        key: CallId,
    },
    /// The arbiters have granted or denied this member an INVITE (SIP.md
    /// S3.1).
    ReservationDecided {
        /// The call.
        key: CallId,
        /// The result.
        result: ReservationResult,
    },
    /// A reservation is undecided again, for example because this member stalled while the call
    /// rang. The call's outputs must wait for another [`Effect::ReservationDecided`].
    ReservationReopened {
        /// The call.
        key: CallId,
    },
    /// The owner of a call died before it had a record, so send the response
    /// that it prepared (SIP.md S3.3). For a call owned here, its INVITE is given up, and
    /// [`Effect::ReservationDecided`] follows (S3.8).
    FallbackResponse {
        /// The call.
        key: CallId,
        /// The fallback response from the reservation.
        response: Bytes,
    },
    /// Write the record of a call that has none, because it is to be handed over or
    /// a replica has become available.
    RecordNeeded {
        /// The call.
        key: CallId,
    },
    /// A request has no local tag, and no member that can be reached knows its
    /// transaction. Also emitted for a request that this member gives up after holding it in a
    /// partition (SIP.md S3.8).
    Unroutable {
        /// The request.
        message: RelayPayload,
    },
    /// A silent member's clients or address have moved to other members. Calls owned
    /// here may have had connections on it (FLOWS.md F4.6).
    MemberFailed,
    /// This member was chosen to serve a request.
    Submitted(Submit),
    /// The member chosen to serve a request is silent. Handle the request as if it
    /// had just arrived (SIP.md S3.6).
    Resubmit {
        /// The flow on which it arrived.
        flow: Flow,
        /// The request.
        bytes: Bytes,
    },
}
