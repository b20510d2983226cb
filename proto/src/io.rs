//! The inputs and outputs of a shard. The enums are closed, so the compiler finds every place that
//! a new variant affects.
//!
//! The runtime that drives a shard must guarantee the following:
//!
//! - It delivers inputs in arrival order. [`Input::LinkUp`] precedes every frame of its link and
//!   [`Input::LinkDown`] follows the last. Replication stream frames stay in order within a
//!   session.
//! - It executes outputs in order, and loses only those that the network could have lost anyway.
//! - It drops datagrams that were queued during a long stall (see [`has_stalled`]).
//!
//! For connections (FLOWS.md F1) it must also guarantee:
//!
//! - Each has an id that is never reused ([`Connection`]). All its messages go, in order, to the
//!   shard that the id selects, between its [`Input::ConnectionOpened`] and its
//!   [`Input::ConnectionClosed`].
//! - Messages are written whole and in order, or the connection is closed. No single message is
//!   skipped.
//! - After a stall, connections are closed instead of being read further.
//! - An outbound connection ([`Connection::is_ours`]) is opened when the first message is sent on
//!   it.
//!
//! [`Connection`]: callring_base::flow::Connection
//! [`Connection::is_ours`]: callring_base::flow::Connection::is_ours

mod control;
mod duties;
mod number_search;
mod registrations;
mod sources;
mod timeline;
mod trace;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use callring_base::dns::{Question, Reply};
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::limits::T1_X64;
use callring_base::peer::PeerReportMap;
use callring_base::quota::Ban;
use callring_base::reason::Outcome;
use callring_base::task::{TaskOutcome, TaskRun};
use callring_base::time::{Duration, Instant};
use callring_base::tls_failure::TlsFailure;
use callring_cluster::policy::ReplicateFrom;
use callring_cluster::view::View;
use callring_sip::htdigest::Users;
use callring_sip::locator::Locator;
use callring_sip::message::Message;
pub use control::{
    CallDetail, CallFilter, CallState, CallSummary, CdrSinkSummary, ControlRequest,
    ControlResponse, Coverage, FlowSummary, Histogram, OutcomeSummary, PeerSummary, SEARCH_TIMEOUT,
    Summary, UnreadableCalls,
};
pub use duties::{DutyKind, DutyState, DutySummary};
pub use number_search::NumberSearch;
pub use registrations::{
    BindingSummary, MissingRegistration, SubscriptionSummary, UserFilter, UserSummary,
};
use serde::{Deserialize, Serialize};
pub use sources::{CallCounts, NewCallCounts, SourceSummary, SourcesSummary};
pub use timeline::CallEvent;
pub use trace::{RejectedRequest, Step, TraceRules};

/// Returns whether a runtime that handles at `now` what was `due` earlier has stalled for longer
/// than a transaction lasts (64*T1, RFC 3261 17.2). A request queued that long would start a
/// transaction that its sender has abandoned.
#[must_use]
pub fn has_stalled(due: Instant, now: Instant) -> bool {
    now.since(due) >= T1_X64
}

/// A SIP message with all that the shard which received it has found out, so that the shard to
/// which it belongs neither parses nor decrypts anything again.
#[derive(Clone, Debug)]
pub struct ForwardedSip {
    pub(crate) flow: Flow,
    /// The message as received.
    pub(crate) bytes: Bytes,
    pub(crate) message: Message,
    /// The content of its tag or branch, if that has selected the shard.
    pub(crate) locator: Option<Locator>,
}

impl ForwardedSip {
    /// Copies a message whose shard no locator has selected.
    pub(crate) fn of(message: &Message, flow: &Flow) -> Self {
        Self {
            flow: flow.clone(),
            bytes: message.bytes().clone(),
            message: message.clone(),
            locator: None,
        }
    }
}

/// An input to a shard. For the passing of time, see [`crate::shard::Shard::handle_timeout`].
#[derive(Clone, Debug)]
pub enum Input {
    /// A datagram or framed message arrived at one of this node's SIP sockets.
    Sip {
        /// The local socket and the remote address.
        flow: Flow,
        /// The message as received.
        bytes: Bytes,
    },
    /// Another shard of this node has received a message that belongs to this one.
    ForwardedSip(Box<ForwardedSip>),
    /// A SIP connection was established.
    ConnectionOpened(Flow),
    /// A connection has closed. Anything written to it afterwards is lost.
    ConnectionClosed {
        /// The connection.
        flow: Flow,
        /// Why it closed.
        cause: FlowEnd,
    },
    /// A connection's send queue has become congested, or has recovered. Recovery is reported
    /// before any other input.
    Congestion {
        /// [`Connection::number`](callring_base::flow::Connection::number).
        number: u64,
        /// Whether the queue is congested.
        is_congested: bool,
    },
    /// Another shard of this node has a message to send on a connection that this shard holds.
    SendOnConnection {
        /// The connection.
        flow: Flow,
        /// The message.
        bytes: Bytes,
    },
    /// A frame for this shard arrived from a member.
    Frame {
        /// The sender, as identified by the link's certificate and incarnation.
        from: MemberId,
        /// The link's session.
        session: u64,
        /// Header and body.
        bytes: Bytes,
    },
    /// Membership or metadata changed.
    View(Arc<View>),
    /// A link to a member was established. Its lifetime is called a *session*.
    LinkUp {
        /// The member at its other end.
        member: MemberId,
        /// Unique among the links of this pair of incarnations, and higher than its predecessors.
        session: u64,
        /// How many shards the member has.
        shards: u16,
    },
    /// A link ended.
    LinkDown {
        /// The member at its other end.
        member: MemberId,
        /// The session that ended.
        session: u64,
    },
    /// A member's host reports its port as unreachable, so the process has gone. A node that
    /// receives from no member can thereby distinguish their failure from the loss of its own
    /// network.
    PortClosed(MemberId),
    /// The combined peer reports of this node's other shards and of the live members. It replaces
    /// the previous one.
    Peers(Arc<PeerReportMap>),
    /// Replaces the user table for digest authentication.
    Users(Arc<Users>),
    /// The nonce epoch: a cluster-wide counter that advances every 15 s. A digest nonce that is two
    /// epochs old is challenged again.
    NonceEpoch(u32),
    /// Replaces the point from which calls are replicated, unless their route sets it.
    ReplicateFrom(ReplicateFrom),
    /// Whether the shard receives more than it can process. If so, it sheds the heaviest sources
    /// first.
    Overloaded(bool),
    /// The bytes of memory that the node has left for new calls.
    FreeMemory(u64),
    /// Another shard of this node has imposed or lifted a ban.
    Ban(Ban),
    /// Another shard of this node has checked a password, or received such a report from a member.
    Logins(Arc<callring_cluster::wire::LoginReport>),
    /// A call's owner searches for a peer's new connection, or a shard has found it.
    PeerConnection(Arc<callring_cluster::wire::PeerConnection>),
    /// A message about queues from the shard of this node with this index.
    Queues(u16, Arc<callring_queues::Message>),
    /// The call counts of another shard of this node have changed.
    Counts(Arc<CallCounts>),
    /// The virtual address of the listener at this index has moved to this host. Every shard
    /// receives this.
    VirtualIpAcquired(u16),
    /// Sets which calls are traced. For all other calls, only rare events such as a takeover are
    /// reported.
    Trace(Arc<TraceRules>),
    /// Membership falsely declared this node down. It continues under this new member ID.
    NewIncarnation(MemberId),
    /// A task has finished. The outcome is dropped if the call is not waiting for it.
    TaskDone {
        /// The task's call.
        key: CallId,
        /// As in the [`TaskRun`].
        number: u32,
        /// As in the [`TaskRun`].
        epoch: u32,
        /// The task's outcome.
        outcome: TaskOutcome,
    },
    /// The result of an [`Output::Resolve`]. A late result still serves later lookups.
    Resolved {
        /// The DNS query.
        question: Question,
        /// The DNS response.
        reply: Reply,
    },
    /// A control request.
    Control {
        /// An id chosen by the requester, returned in [`Output::Control`].
        id: u64,
        /// The request.
        request: ControlRequest,
    },
}

/// Why a connection ended. A UA that closed the connection itself is not prompted to reconnect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FlowEnd {
    /// The remote end closed it.
    Closed,
    /// It failed with a network error, or the remote end stopped reading.
    Broken,
    /// The remote end sent malformed data, sent too much, or sent too slowly.
    #[serde(rename = "Misused")]
    ProtocolViolation,
    /// This node closed it to free its slot, to shut down, or after a stall.
    #[serde(rename = "Ours")]
    ClosedLocally,
    /// An outbound connection could not be established. None of its messages were written.
    #[serde(rename = "Unreached")]
    ConnectFailed,
    /// Its local address moved to another host. The remote end is not notified.
    Moved,
    /// Like `ConnectFailed`, because the TLS handshake has failed.
    TlsFailed(TlsFailure),
}

impl FlowEnd {
    /// Returns whether an outbound connection has failed before its server could read a message.
    #[must_use]
    pub const fn is_connect_failure(self) -> bool {
        matches!(self, Self::ConnectFailed | Self::TlsFailed(_))
    }

    /// Returns the cause of a failed TLS handshake.
    #[must_use]
    pub const fn tls_failure(self) -> Option<TlsFailure> {
        match self {
            Self::TlsFailed(failure) => Some(failure),
            _ => None,
        }
    }

    /// Returns the label used in logs and counters.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Broken => "broken",
            Self::ProtocolViolation => "misused",
            Self::ClosedLocally => "ours",
            Self::ConnectFailed | Self::TlsFailed(_) => "unreached",
            Self::Moved => "moved",
        }
    }
}

/// An action that a shard requests from the runtime.
#[derive(Clone, Debug)]
pub enum Output {
    /// Sends a SIP message from this node's socket `flow.listener` to `flow.remote`, or on the
    /// flow's connection.
    Sip {
        /// Socket and remote address, or the connection.
        flow: Flow,
        /// The message.
        bytes: Bytes,
    },
    /// Closes a connection.
    Close {
        /// The connection.
        flow: Flow,
        /// If true, incoming messages are still accepted for a while. Otherwise it closes at once.
        graceful: bool,
    },
    /// Resets a UA's connection to a failed host, if that connection's local address has moved
    /// here. The UA may not have noticed the failure (FLOWS.md F4.1).
    ResetConnection(Flow),
    /// Marks a connection as having carried a call or a successful REGISTER. Connections of unknown
    /// sources are evicted before it.
    ConnectionProven(Flow),
    /// Sends a frame to a member. Its header names the shard and whether it uses the replication
    /// stream.
    Frame {
        /// The recipient.
        to: MemberId,
        /// Header and body.
        bytes: Bytes,
    },
    /// Forwards an input to another shard of this node.
    Forward {
        /// The shard's index.
        shard: u16,
        /// The input, to be delivered unchanged.
        input: Input,
        /// Whether the input may start a call. Such inputs are dropped first when the queue is
        /// full.
        may_start_call: bool,
    },
    /// Starts a run of a durable task. The runtime reports its end with at most one
    /// [`Input::TaskDone`]; the core also enforces the timeout.
    Task(TaskRun),
    /// Sends a DNS query. The core times out if no [`Input::Resolved`] arrives.
    Resolve(Question),
    /// The end of a call that this shard owned. Only emitted after
    /// [`crate::shard::Shard::report_call_ends`].
    CallEnded(Box<CallEnd>),
    /// A trace event of a call that this shard owns. Only emitted after an [`Input::Trace`].
    Step(CallId, Box<Step>),
    /// This shard's peer report for other shards and members. It replaces the previous one.
    Peers(PeerReportMap),
    /// The response to an [`Input::Control`]. Every request gets exactly one.
    Control {
        /// The request's id.
        id: u64,
        /// The response.
        response: ControlResponse,
    },
}

/// The summary of an ended call. Its SIP fields are as the remote UA sent them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallEnd {
    /// The call key.
    pub key: CallId,
    /// The first leg's Call-ID.
    pub call_id: String,
    /// The first leg's From URI.
    pub from: String,
    /// The first leg's To URI.
    pub to: String,
    /// The first leg's remote address.
    pub source: SocketAddr,
    /// The remote address of the outgoing leg that was answered, or else of the last one tried.
    pub destination: Option<SocketAddr>,
    /// The To URI of the leg to `destination`.
    pub target: Option<String>,
    /// The peer of the first leg.
    pub source_peer: Option<String>,
    /// The peer of the leg to `destination`.
    pub destination_peer: Option<String>,
    /// The authenticated caller, as `name@domain`.
    pub user: Option<String>,
    /// The application that ran it.
    pub app: String,
    /// Final status of the first leg's INVITE; 0 if it had none.
    pub status: u16,
    /// The reason code, and the party that ended the call.
    pub outcome: Outcome,
    /// How the first leg ended, in a few words.
    pub why: &'static str,
    /// The final status and end reason of the leg to `destination`.
    pub callee: Option<(u16, &'static str)>,
    /// The time since the call started, including time under previous owners.
    pub duration: Duration,
    /// How long ago the call has ended for its caller. A callee may delay the report.
    pub delay: Duration,
    /// Whether the call was answered.
    pub is_answered: bool,
    /// The owner's name.
    pub owner: Arc<str>,
    /// Changes of owner so far.
    pub takeovers: u32,
}
