//! The messages of PROTOCOL.md section 3.
//!
//! *Ordered* frames travel on the replication stream, and keep their order within a session. All
//! others may be reordered, duplicated or lost with a connection.

use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::quota::Ban;
use serde::{Deserialize, Serialize};

use super::logins::LoginReport;
use super::named_record::{MergeAck, MergeRequest};
use super::peer_connection::PeerConnection;
use super::record::{Members, Record};
use super::relay::{Egress, LateRelay, NotOwner, Relay, SignalAnswer};
use super::setup::{
    Abstention, OutcomeBatch, ReservationBatch, SilenceQuery, SilenceReply, Submit,
    TransactionQuery, TransactionReply, Verdicts,
};

/// A message from one member's shard to another's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Ordered: records to replicate.
    Batch(Batch),
    /// Ordered: acknowledges applied records and lists rejected ones.
    Ack(ReplicationAck),
    /// Ordered: requests an echo of a new timestamp.
    Ping(Ping),
    /// Ordered: the reply to a ping. The shard itself sends it, so a hung shard is silent.
    Pong(Pong),
    /// Ordered: allows the receiver to drop its replica.
    Release(Release),
    /// Ordered: an owner's anti-entropy summary of one ring segment.
    AntiEntropySummary(AntiEntropySummary),
    /// Ordered: the sender's replicas in a segment whose summary did not match.
    Gaps(Gaps),
    /// Ordered: the sender receives from no member. This is no sign of life, but requests a ping.
    Isolated(Isolated),
    /// Ordered: the sender's earlier acks may have become invalid.
    Missed(Missed),
    /// A member appears to have failed, so the receiver should check whether it is silent.
    FailureHint(FailureHint),
    /// Queries who owns a call.
    Locate(Locate),
    /// The reply to a `Locate`.
    Located(Located),
    /// Queries many calls. Each known call gets its own `Located`.
    LocateAll(Keys),
    /// The calls of a `LocateAll` that the sender does not know.
    Unknown(Keys),
    /// Ordered: sources that are banned or unbanned.
    Bans(Bans),
    /// Failed logins, and the endpoints that are exempt from the resulting blocks.
    Logins(LoginReport),
    /// Searches for a peer's new connection, or reports it.
    PeerConnection(PeerConnection),
    /// A message between a shard and the host of the queues. Releases before 0.2.0 cannot read it.
    Queues(bytes::Bytes),
    /// Asks the successor to take over a call whose owner is silent.
    TakeOver(TakeOver),
    /// Claims ownership of a call.
    Claim(Claim),
    /// Promises to acknowledge no lower ballot.
    Promise(Promise),
    /// Rejects a claim or a takeover request.
    ClaimRejection(ClaimRejection),
    /// Asks the receiver to take over a call from the sender.
    HandoverRequest(HandoverRequest),
    /// Asks the owner to merge the sender's state of a named record, such as a user's
    /// registrations.
    MergeRequest(MergeRequest),
    /// Acknowledges that merge.
    MergeAck(MergeAck),
    /// A message for a call that the receiver is thought to own.
    Relay(Relay),
    /// The same, for a message that has waited. Releases before 0.2.0 cannot read it.
    LateRelay(LateRelay),
    /// The sender does not own the call.
    NotOwner(NotOwner),
    /// Asks the receiver to send a SIP message from its socket.
    Egress(Egress),
    /// The result of a signal.
    SignalAnswer(SignalAnswer),
    /// Ordered: reservations of initial INVITEs, which ensure that only one member answers each.
    Reservations(ReservationBatch),
    /// Ordered: an arbiter's verdicts on reservations.
    Verdicts(Verdicts),
    /// Ordered: the outcomes of reserved transactions.
    Outcomes(OutcomeBatch),
    /// The sender abstains from arbitration, so the next arbiter must be asked.
    Abstention(Abstention),
    /// Queries the owner of an INVITE transaction.
    TransactionQuery(TransactionQuery),
    /// The reply to a `TransactionQuery`.
    TransactionReply(TransactionReply),
    /// A request that the receiver was chosen to serve.
    Submit(Submit),
    /// Queries whether a member is silent to the receiver too.
    SilenceQuery(SilenceQuery),
    /// The reply to a `SilenceQuery`.
    SilenceReply(SilenceReply),
}

/// Consecutive records on a replication stream, at positions `first`, `first + 1` and so on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The link's session. Frames of older sessions are dropped (rule 18).
    pub session: u64,
    /// The send timestamp, in nanoseconds on the owner's clock. The ack echoes it (rule 5).
    pub stamp: u64,
    /// The stream position of the first record.
    pub first: u64,
    /// The records.
    pub records: Vec<Record>,
}

/// A cumulative ack of a replication stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationAck {
    /// The session of the batches.
    pub session: u64,
    /// Every record below this position has been applied or is in `rejected`.
    pub upto: u64,
    /// The latest timestamp received on the stream.
    pub echo: u64,
    /// Records rejected because of a higher promise, which fences their owner (rules 4, 8).
    pub rejected: Vec<RejectedRecord>,
}

/// A record that a replica rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedRecord {
    /// The call.
    pub key: CallId,
    /// The ballot that the replica has promised.
    pub promised: Ballot,
}

/// A liveness probe; see [`Pong`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// The link's session.
    pub session: u64,
    /// The sender's timestamp.
    pub stamp: u64,
}

/// The shard's own reply to a [`Ping`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    /// The link's session.
    pub session: u64,
    /// The ping's timestamp.
    pub echo: u64,
}

/// Reports that the sender receives from no member (rule 26). It is no sign of life, so the
/// receiver continues without the sender.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolated {
    /// The link's session.
    pub session: u64,
}

/// Invalidates the sender's earlier acks. It is sent when a session starts and whenever the sender
/// finds the receiver silent, so it precedes every echo that follows a promise to another member
/// (NAMES.md N9).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missed {
    /// The link's session.
    pub session: u64,
}

/// Reports that a member appears to have failed: its host refuses connections, it is silent to a
/// majority, or its clients have left it. Successors that also find it silent need not wait for
/// membership (rule 34, FLOWS.md F4.6).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureHint {
    /// That member.
    pub member: MemberId,
}

/// Allows the receiver to drop a replica at or below a ballot and version, the *release mark*.
/// Newer ones stay (rule 18).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The call.
    pub key: CallId,
    /// The ballot of the release mark.
    pub ballot: Ballot,
    /// The version of the release mark.
    pub version: Version,
}

/// Queries what a member knows of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locate {
    /// The call.
    pub key: CallId,
}

/// A list of calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    /// Their keys.
    pub keys: Vec<CallId>,
}

/// An update to the bans, or all current bans when a link starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bans {
    /// The bans.
    pub bans: Vec<Ban>,
}

/// The reply to [`Locate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Located {
    /// The call.
    pub key: CallId,
    /// What the sender knows.
    pub result: LocateResult,
}

/// What a member knows of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocateResult {
    /// It owns the call.
    Owner {
        /// Its ballot.
        ballot: Ballot,
    },
    /// It holds a replica.
    Copy {
        /// The replica's ballot, or the higher one that the member has promised.
        ballot: Ballot,
        /// The record's replica set, in order. The first that is not silent is the successor.
        members: Members,
        /// Whether the owner is silent to the sender.
        owner_silent: bool,
    },
    /// It has no replica.
    Unknown {
        /// The ballot up to which it has released one, if it ever had one.
        released: Option<Ballot>,
    },
}

/// Asks the successor to take over, because the owner is silent to the member that has a message
/// for the call (rule 9).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeOver {
    /// The call.
    pub key: CallId,
    /// The ballot whose owner is silent.
    pub ballot: Ballot,
}

/// Requests promises for a new ballot (rule 10).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The call.
    pub key: CallId,
    /// The ballot claimed.
    pub ballot: Ballot,
}

/// The owner's request that a successor claim the call, which the owner will then promise (rule
/// 16).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverRequest {
    /// The call.
    pub key: CallId,
    /// The owner's ballot.
    pub ballot: Ballot,
    /// The latest version.
    pub version: Version,
}

/// The ballot and version of one replica (rule 21).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaMark {
    /// The call.
    pub key: CallId,
    /// The replica's ballot.
    pub ballot: Ballot,
    /// The replica's version.
    pub version: Version,
}

/// An owner's summary of the fully acknowledged records that the receiver should hold in one ring
/// segment (rule 21).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AntiEntropySummary {
    /// The link's session.
    pub session: u64,
    /// The segment: the five highest bits of its positions.
    pub segment: u8,
    /// The number of records.
    pub calls: u32,
    /// The sum of the hashes of their marks, which is independent of order.
    pub hash: u64,
}

/// The reply to an [`AntiEntropySummary`] that does not match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gaps {
    /// The link's session.
    pub session: u64,
    /// The summary's segment.
    pub segment: u8,
    /// Every replica in that segment whose owner is the summary's sender.
    pub marks: Vec<ReplicaMark>,
}

/// Grants a claim, and carries all that the sender knows of the call (rule 11).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// The call.
    pub key: CallId,
    /// The ballot promised.
    pub ballot: Ballot,
    /// The sender's record.
    pub record: PromiseRecord,
}

/// The record in a promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromiseRecord {
    /// The record, with its current age.
    Known(Record),
    /// The sender has no replica.
    Unknown,
    /// The sender's replica was released. Any replica at or below this mark is obsolete (rule 13).
    Released {
        /// The ballot of the release mark.
        ballot: Ballot,
        /// The version of the release mark.
        version: Version,
    },
}

/// Rejects a claim or a takeover request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRejection {
    /// The call.
    pub key: CallId,
    /// The ballot in the request.
    pub ballot: Ballot,
    /// The reason.
    pub reason: RejectionReason,
}

/// The reason why a claim was rejected (rule 11).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RejectionReason {
    /// The owner is not silent to the sender, and can be reached through it.
    Alive {
        /// The owner's ballot.
        ballot: Ballot,
    },
    /// The sender has promised an equal or higher ballot.
    Promised {
        /// That ballot.
        ballot: Ballot,
    },
    /// The sender owns the call.
    Owner {
        /// Its ballot.
        ballot: Ballot,
    },
    /// The sender has no replica, and so cannot be the successor.
    NoCopy,
}
