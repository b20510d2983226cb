//! The outputs of the cluster layer.

use bytes::Bytes;

use crate::wire::{
    Address, Egress, Frame, Record, RelayPayload, ReservationResult, SignalAnswer, Submit,
};
use callring_base::flow::Flow;
use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::time::{Duration, Instant};

/// An action for the shard to perform. `H` is an output held at the gate, opaque to the cluster
/// layer.
#[derive(Debug)]
pub enum Effect<H> {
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
        output: H,
        /// How long it was held.
        held: Duration,
    },
    /// Discard a held output, because the call has another owner.
    Drop {
        /// The call.
        key: CallId,
        /// The output.
        output: H,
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
        /// The highest CSeq lease of the record that was taken over.
        cseq_floor: u32,
        /// When the first message for the orphaned call arrived, if any did.
        asked: Option<Instant>,
        /// The previous owner, if it was silent. [`MemberId::DARK`] means that the call was
        /// restored from a store, and that its endpoints went unserved for a while (rule 31).
        taken_from: Option<MemberId>,
    },
    /// This member has lost the call. Discard all its state at once (rule 8).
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
    /// A local record was superseded by one of a higher ballot that may not derive from it (rule
    /// 29). Emitted only after [`super::Cluster::report_superseded`] has been called.
    Outbid {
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
    /// A named record owned here has gained state by a merge from another member (NAMES.md N4).
    Grown {
        /// The named record.
        key: CallId,
    },
    /// A reservation of this member has been decided (SIP.md S3.1).
    Judged {
        /// The call.
        key: CallId,
        /// The result.
        judgement: ReservationResult,
    },
    /// A granted reservation was reopened, as when this member stalled while the call rang. The
    /// call's outputs must wait for another [`Effect::Judged`].
    Unsure {
        /// The call.
        key: CallId,
    },
    /// The owner of a call died before it had a record. Send the fallback response (SIP.md S3.3).
    /// For a call owned here, its INVITE is given up, and [`Effect::Judged`] follows (S3.8).
    End {
        /// The call.
        key: CallId,
        /// The fallback response from the reservation.
        end: Bytes,
    },
    /// Create the record of a call that has none, because it is to be handed over or a replica has
    /// become available.
    Expose {
        /// The call.
        key: CallId,
    },
    /// A request has no local tag, and no member that can be reached knows its transaction.
    Nowhere {
        /// The request.
        message: RelayPayload,
    },
    /// A silent member's clients or address have moved elsewhere. Calls owned here may have had
    /// connections on it (FLOWS.md F4.6).
    Deserted,
    /// This member was chosen to serve a request.
    Submitted(Submit),
    /// The member chosen to serve a request is silent. Handle the request as if it had just
    /// arrived.
    Again {
        /// The flow on which it arrived.
        flow: Flow,
        /// The request.
        bytes: Bytes,
    },
}
