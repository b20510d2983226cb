//! Control requests to a shard, and their responses. Members exchange them as JSON, so every added
//! field needs a default.
//!
//! The runtime passes a [`ControlRequest`] to a shard as [`Input::Control`](super::Input::Control),
//! and later receives a [`ControlResponse`] under the same ID, unless it has requested none.
//! Statistics and listings cover only that shard.

use bytes::Bytes;
use callring_base::error::{OriginateError, SignalError};
use callring_base::ids::{CallId, MemberId, NodeId, Version};
use callring_base::quota::Net;
use callring_base::time::Duration;
use callring_cluster::Outage;
use serde::{Deserialize, Serialize};

use super::{
    DutySummary, MissingRegistration, NumberSearch, SourcesSummary, UserFilter, UserSummary,
};

/// A management query or command for a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlRequest {
    /// Returns the shard's counters and gauges.
    Summary,
    /// Lists the calls that the shard owns, and the orphans that it would take over.
    Calls(Box<CallFilter>),
    /// Lists the users whose bindings the shard owns.
    Users(Box<UserFilter>),
    /// Lists up to this many of the heaviest sources, and of the bans.
    Sources(usize),
    /// Bans a network on all members.
    Ban {
        /// The network.
        net: Net,
        /// The ban's duration. 0 lifts the ban.
        seconds: u32,
    },
    /// Returns the details of a call, if this shard owns it or holds a replica.
    Call(CallId),
    /// Delivers a signal (a message from outside SIP) to a call, on whichever member owns it.
    Signal {
        /// The call.
        key: CallId,
        /// The signal: see [`callring_app::Signal`].
        body: Bytes,
    },
    /// Originates a call.
    #[serde(rename = "Begin")]
    Originate {
        /// The request that is passed to [`callring_app::App::begin`].
        order: Bytes,
    },
    /// Originates a call idempotently: see [`crate::shard::originate_once`].
    #[serde(rename = "BeginOnce")]
    OriginateOnce {
        /// The call's key.
        key: CallId,
        /// The name of the call's application.
        app: String,
        /// The request that is passed to [`callring_app::App::check_originate`].
        order: Bytes,
    },
    /// Returns the shard's [`Coverage`], and pings these members.
    #[doc(hidden)]
    Coverage(Vec<NodeId>),
    /// Returns the [`Outage`] of this member, and pings it.
    #[doc(hidden)]
    Outage(NodeId),
    /// Returns the described states of those of the calls that the shard owns.
    #[doc(hidden)]
    AppStates {
        /// Calls of any other application are left out.
        app: String,
        /// The calls.
        keys: Vec<CallId>,
    },
    /// Checks that the shard responds.
    #[doc(hidden)]
    Ping,
    /// Returns whether a caller waits for its answer on a connection to a virtual IP.
    #[doc(hidden)]
    HasWaitingCaller,
    /// Sends a request to the host of the queues.
    Queues(callring_queues::Request),
}

/// What decides whether a list that was collected from the members is complete.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The pinged members that respond neither on their direct link nor through a third member.
    pub failed: Vec<NodeId>,
    /// The members that are down, but may be the majority on the other side of a partition.
    pub separated: Vec<NodeId>,
    /// The milliseconds since a record last moved to another owner.
    pub yielded_ms: Option<u32>,
}

/// Selects the calls to list. A call must match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallFilter {
    /// The maximum number of calls to return. The newest ones are returned.
    pub limit: usize,
    /// Only calls that run this application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// Only calls that this node owns.
    pub owner: Option<NodeId>,
    /// Only calls with this [`CallSummary::state`]. See [`Self::in_state`].
    pub state: Option<CallState>,
    /// The [`CallSummary::is_queued`] of those calls.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_queued: bool,
    /// Only calls whose From URI contains this.
    pub from: Option<String>,
    /// Only calls whose To URI contains this.
    pub to: Option<String>,
    /// Only calls whose From or To URI matches this [`NumberSearch`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<String>,
    /// Only calls that have not ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub running: bool,
    /// Only calls that count towards this peer.
    #[serde(default)]
    pub peer: Option<String>,
    /// Only calls whose first leg has this Call-ID.
    #[serde(default)]
    pub call_id: Option<String>,
    /// Only calls with this [`CallSummary::app_version`].
    #[serde(default)]
    pub app_version: Option<String>,
    /// Only calls that are at least this many seconds old.
    #[serde(default)]
    pub older_s: Option<u64>,
    /// The members that list their own records. If set, the replicas of all others are listed too.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing_owners: Option<Vec<MemberId>>,
}

impl CallFilter {
    /// Returns the filter for the calls with this [`CallSummary::shown_state`].
    #[must_use]
    pub fn in_state(state: CallState) -> Self {
        let is_queued = state == CallState::Queued;
        Self {
            state: Some(if is_queued { CallState::Legless } else { state }),
            is_queued,
            ..Self::default()
        }
    }

    /// Returns whether the filter may need a full scan of the calls. A Call-ID is looked up
    /// directly.
    #[must_use]
    pub const fn needs_scan(&self) -> bool {
        self.state.is_some()
            || self.from.is_some()
            || self.to.is_some()
            || self.number.is_some()
            || self.peer.is_some()
            || self.app_version.is_some()
            || self.older_s.is_some()
    }

    /// Returns whether `call` matches. The member that collects the responses filters again,
    /// because older members may ignore some fields.
    #[must_use]
    pub fn matches(&self, call: &CallSummary) -> bool {
        let within = |text: &Option<String>, uri: &str| {
            text.as_ref().is_none_or(|text| uri.contains(text.as_str()))
        };
        let of_peer = |peer: &String| call.peers.contains(peer);
        let has_state = |state| state == call.state && self.is_queued == call.is_queued;
        let has_number = |text: &String| {
            let search = NumberSearch::new(text);
            search.matches(&call.from) || search.matches(&call.to)
        };
        self.owner.is_none_or(|owner| owner == call.owner.node)
            && !(self.running && call.state == CallState::Ending)
            && self.number.as_ref().is_none_or(has_number)
            && self.state.is_none_or(has_state)
            && self.older_s.is_none_or(|age| call.age_s >= age)
            && within(&self.from, &call.from)
            && within(&self.to, &call.to)
            && self.peer.as_ref().is_none_or(of_peer)
            && self.app.as_ref().is_none_or(|app| *app == call.app)
            && self.call_id.as_ref().is_none_or(|id| *id == call.call_id)
            && (self.app_version.is_none() || self.app_version == call.app_version)
    }
}

/// The timeout of the scan for a [`ControlRequest::Calls`], which may have to decode a million
/// calls. After it, there is no response.
pub const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The response to a [`ControlRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ControlResponse {
    /// For [`ControlRequest::Summary`].
    Summary(Box<Summary>),
    /// For [`ControlRequest::Calls`].
    Calls(Vec<CallSummary>),
    /// For [`ControlRequest::Users`].
    Users(Vec<UserSummary>),
    /// For [`ControlRequest::Sources`].
    Sources(SourcesSummary),
    /// For [`ControlRequest::Ban`]. False if there are too many bans, or there was none to lift.
    Banned(bool),
    /// For [`ControlRequest::Call`].
    Call(Option<Box<CallDetail>>),
    /// For [`ControlRequest::Signal`]: whether the signal was accepted.
    Signal(Result<(), SignalError>),
    /// For [`ControlRequest::Originate`]: the new call, or why there is none. If no response
    /// arrives, the call may still exist.
    #[serde(rename = "Begun")]
    Originated(Result<CallId, OriginateError>),
    /// For [`ControlRequest::OriginateOnce`]: the call, and whether this request created it.
    #[serde(rename = "BegunOnce")]
    OriginatedOnce(Result<(CallId, bool), OriginateError>),
    /// For [`ControlRequest::Coverage`].
    #[doc(hidden)]
    Coverage(Coverage),
    /// For [`ControlRequest::Outage`]. It is `None` unless the member is unreachable.
    #[doc(hidden)]
    Outage(Option<Outage>),
    /// For [`ControlRequest::AppStates`].
    #[doc(hidden)]
    AppStates(Vec<(CallId, String)>),
    /// For [`ControlRequest::Ping`].
    #[doc(hidden)]
    Pong,
    /// For [`ControlRequest::HasWaitingCaller`].
    #[doc(hidden)]
    HasWaitingCaller(bool),
    /// For [`ControlRequest::Queues`].
    Queues(callring_queues::Response),
}

/// The state of a call, as `callring calls` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CallState {
    /// No final response yet.
    Early,
    /// A 2xx was sent or received, its ACK was not.
    Answered,
    /// The ACK was sent or received.
    Confirmed,
    /// The call continues without a leg.
    Legless,
    /// The call has ended. Its tombstone prevents a stale replica from restoring it.
    Ending,
    /// The call waits for its trunk. Release 0.1.2 cannot read this variant, so members exchange it
    /// as `Legless` with [`CallSummary::is_queued`].
    Queued,
}

/// One line of `callring calls`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CallSummary {
    /// The call key.
    pub key: CallId,
    /// The first leg's Call-ID.
    pub call_id: String,
    /// The owner, according to the record.
    pub owner: MemberId,
    /// The members that hold replicas, according to the record.
    pub replicas: Vec<MemberId>,
    /// Changes of owner so far, plus one.
    pub epoch: u32,
    /// Changes of state so far.
    pub version: Version,
    /// The call's state. See [`Self::shown_state`].
    pub state: CallState,
    /// Whether the call is legless because it waits for its trunk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_queued: bool,
    /// The application that runs it.
    pub app: String,
    /// The number of dialogs.
    pub legs: usize,
    /// Seconds since the call started.
    pub age_s: u64,
    /// The first leg's From URI.
    pub from: String,
    /// The first leg's To URI.
    pub to: String,
    /// The peers that the call counts towards.
    #[serde(default)]
    pub peers: Vec<String>,
    /// Whether the call has fewer live replicas than the policy requires.
    pub degraded: bool,
    /// The first leg's transport: `udp`, `tcp`, `tls`, `ws` or `wss`.
    #[serde(default)]
    pub transport: String,
    /// Whether the UA's connection was lost and has not been replaced yet.
    #[serde(default)]
    pub flow_lost: bool,
    /// See [`callring_app::App::version`].
    #[serde(default)]
    pub app_version: Option<String>,
}

impl CallSummary {
    /// Returns the state that users see.
    #[must_use]
    pub const fn shown_state(&self) -> CallState {
        if self.is_queued {
            CallState::Queued
        } else {
            self.state
        }
    }
}

/// The details of one call, as `callring call KEY` shows them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CallDetail {
    /// The call's entry in the list of calls.
    pub summary: CallSummary,
    /// Whether the responding member owns the call. If not, it holds a replica.
    pub owned: bool,
    /// The authenticated caller, as `name@domain`.
    #[serde(default)]
    pub user: Option<String>,
    /// The dialogs, one text per leg.
    pub legs: Vec<String>,
    /// The application's state, in `Debug` format.
    pub app_state: String,
    /// The application's timers: id, and milliseconds until expiry.
    #[serde(default)]
    pub timers: Vec<(u16, u64)>,
    /// The pending durable tasks: id within the call, and function name.
    #[serde(default)]
    pub tasks: Vec<(u32, String)>,
    /// The number of outputs that wait for replication.
    pub held: usize,
    /// The size of the record's state in bytes.
    pub record_bytes: usize,
}

/// The calls that were hung up because no member could read their state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreadableCalls {
    /// How many there were since the start.
    pub count: u64,
    /// The seconds since the last one.
    pub ago_s: u64,
    /// Why the last one could not be read.
    pub problem: String,
}

/// A shard's counters and gauges. A member of another version may omit some.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// Gauge: calls owned, tombstones not counted.
    pub calls_owned: u64,
    /// Gauge: replicas held for other owners, tombstones not counted.
    pub calls_replica: u64,
    /// Gauge: owned calls with fewer live replicas than the policy requires.
    pub under_replicated: u64,
    /// Gauge: owned calls that are not answered yet.
    pub in_setup: u64,
    /// Gauge: answered calls of which no other live member has the latest state.
    pub uncovered: u64,
    /// Gauge: answered calls that have a replica, but that no other live member can read.
    pub without_reader: u64,
    /// The calls that were hung up because no member could read them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<UnreadableCalls>,
    /// Gauge: replicas that are being claimed, or whose owner is gone.
    pub ownerless: u64,
    /// The milliseconds since a record last moved to another owner.
    pub yielded_ms: Option<u32>,
    /// Gauge: shards that can reach at most half of the last stable view. Such a shard adopts no
    /// orphans and defers timer-driven actions.
    pub in_minority: u64,
    /// 1 if almost no memory is left for new calls.
    #[serde(default)]
    pub out_of_memory: u64,
    /// Gauge: shards that have shed a message in the last seconds.
    #[serde(default)]
    pub overloaded: u64,
    /// Gauge: outputs waiting for replicas.
    pub held: u64,
    /// Gauge: live transactions.
    pub transactions: u64,
    /// Gauge: SIP connections. During a drain, those that remain to be closed.
    #[serde(default)]
    pub connections_left: u64,
    /// Gauge: users whose registrations are owned.
    #[serde(default)]
    pub registrations: u64,
    /// Gauge: users whose registrations no other live member has.
    pub registrations_uncovered: u64,
    /// Gauge: shared records owned, including those whose value was just removed or has just
    /// expired.
    pub shared_records: u64,
    /// Gauge: shared records that no other live member has.
    pub shared_uncovered: u64,
    /// Gauge: proxied subscriptions whose records it owns.
    pub subscriptions: u64,
    /// The users that a running server of their PBX does not know, up to 100 for each shard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_registrations: Vec<MissingRegistration>,
    /// Whether another member could take over the owned records.
    #[serde(rename = "has_heirs")]
    pub has_successors: bool,
    /// Merges that added another member's state to a record other than a call's, as when two
    /// members had accepted REGISTERs for one user.
    #[serde(default)]
    pub names_merged_total: u64,
    /// REGISTER responses sent by the owner of the user's bindings, by status.
    #[serde(default)]
    pub registers: Vec<(String, u64)>,
    /// Gauge: INVITE reservations held. Each remembers an INVITE transaction, so that a
    /// retransmission to another member starts no second call.
    #[serde(default, rename = "births")]
    pub invite_reservations: u64,
    /// Outputs released while no live member held a replica.
    pub degraded_total: u64,
    /// Calls taken over from a silent owner.
    pub takeovers_total: u64,
    /// Claims started. A claim is a member's attempt to become a call's owner.
    pub claimed_total: u64,
    /// Orphans taken over, without a request for them, after their owner was declared down.
    pub adopted_total: u64,
    /// Calls offered to their successors for handover.
    #[serde(rename = "invited_total")]
    pub handovers_offered_total: u64,
    /// Calls handed over to the successor that they were offered to.
    pub handed_over_total: u64,
    /// Completed changes of a replica set.
    pub repaired_total: u64,
    /// Missing replicas found by anti-entropy.
    pub gaps_total: u64,
    /// Claims that were rejected.
    pub claims_refused_total: u64,
    /// SIP messages and signals relayed to a call on another member.
    pub relayed_total: u64,
    /// New requests forwarded to the member that was selected to serve them.
    #[serde(default)]
    pub submitted_total: u64,
    /// Requests resubmitted to another member because the first became silent.
    #[serde(default)]
    pub resubmitted_total: u64,
    /// Calls whose owner failed before they had a record, and whose caller was sent the fallback
    /// response.
    #[serde(default, rename = "births_ended_total")]
    pub setups_lost_total: u64,
    /// Times that this shard gave up a record because another member had claimed it or become its
    /// owner.
    pub fenced_total: u64,
    /// SIP messages in, by method or status class.
    pub sip_in: Vec<(String, u64)>,
    /// SIP messages out, by method or status code.
    pub sip_out: Vec<(String, u64)>,
    /// SIP messages rejected or dropped, by reason.
    pub sip_rejected: Vec<(String, u64)>,
    /// Reason codes and CDR delivery.
    #[serde(default)]
    pub outcomes: OutcomeSummary,
    /// Every address of every peer, with the peer's name.
    #[serde(default)]
    pub servers: Vec<(String, std::net::SocketAddr)>,
    /// Digest challenges and authentication results, by outcome.
    #[serde(default)]
    pub auth: Vec<(String, u64)>,
    /// A hash of the user table, or `None` if authentication is disabled.
    pub users_hash: Option<u64>,
    /// Statistics of lost connections.
    #[serde(default)]
    pub flows: FlowSummary,
    /// Frames that could not be decoded.
    pub frames_bad_total: u64,
    /// Outputs released by the gate, which holds each until the state behind it is replicated.
    pub gate_released_total: u64,
    /// Time that outputs were held at the gate, in microseconds.
    pub gate_hold: Histogram,
    /// Time from the first message for an orphan to the call's first output.
    pub takeover: Histogram,
    /// Records per batch.
    pub batch_records: Histogram,
    /// The members that this shard currently considers silent.
    pub silent: Vec<MemberId>,
    /// Smoothed round-trip times to members, microseconds.
    pub rtt_us: Vec<(MemberId, u64)>,
    /// The configured peers, in configuration order.
    pub peers: Vec<PeerSummary>,
    /// The duties (cluster singletons) that this shard runs, and the periodic tasks that it could
    /// run.
    pub duties: Vec<DutySummary>,
    /// Duty runs, keyed by kind and outcome separated by a space.
    pub duty_runs: Vec<(String, u64)>,
    /// The queues, if this shard is their host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub queues: Vec<callring_queues::QueueStatus>,
    /// The trunks for which that host paces calls.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paced_trunks: Vec<callring_queues::TrunkStatus>,
}

/// Statistics of reason codes and CDR delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutcomeSummary {
    /// Ended calls, keyed by reason code and ending party separated by a space.
    pub calls_ended: Vec<(String, u64)>,
    /// The redials that have reached each stage.
    pub redials: Vec<(String, u64)>,
    /// Requests that were rejected without starting a call, by reason code.
    pub requests_rejected: Vec<(String, u64)>,
    /// The configured CDR sinks.
    pub cdr_sinks: Vec<CdrSinkSummary>,
    /// Gauge: tasks of ended calls that have failed, and are retried.
    pub tasks_retrying: u64,
    /// Gauge: ended calls with unfinished tasks that no other member would run if this one stopped.
    /// Only the node itself reads it.
    #[serde(skip)]
    pub final_tasks_uncovered: u64,
}

/// The delivery state of a CDR sink.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CdrSinkSummary {
    /// `file` or `url`.
    pub sink: String,
    /// Gauge: CDRs that the sink has not confirmed.
    pub pending: u64,
    /// CDRs that it has confirmed.
    pub delivered_total: u64,
    /// CDRs that were written to the log instead.
    pub dropped_total: u64,
    /// Why the last attempt failed, if it did.
    pub error: Option<String>,
}

impl Summary {
    /// Returns a lower bound on the registrations and shared records that a draining member must
    /// still hand over: those that it owns, and those of which it has the last replica. Unlike
    /// calls they never end, so the result is 0 if no member can take them.
    #[must_use]
    pub fn registrations_left(&self) -> u64 {
        if self.has_successors {
            let shared = self.shared_records.max(self.shared_uncovered);
            self.registrations.max(self.registrations_uncovered) + shared
        } else {
            0
        }
    }
}

/// The status of a peer on one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSummary {
    /// The peer's name.
    pub name: String,
    /// Gauge: calls with the peer that this shard owns.
    pub calls: u64,
    /// The cluster-wide limit on concurrent calls, if any.
    pub max_calls: Option<u32>,
    /// The limit on new calls per second, if any.
    pub max_cps: Option<u32>,
    /// The addresses that are pinged with OPTIONS, and whether each is up.
    pub addresses: Vec<(String, bool)>,
    /// Whether this shard sends the pings.
    #[serde(rename = "asks")]
    pub sends_pings: bool,
    /// Milliseconds since any of the addresses last responded, if known here.
    pub answered_ms: Option<u64>,
}

/// A histogram of integers with fixed bucket bounds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// The upper bounds, in ascending order.
    pub bounds: Vec<u64>,
    /// The number of values in each bucket, not cumulative. The extra last entry counts the values
    /// above all bounds.
    pub counts: Vec<u64>,
    /// Sum of all values.
    pub sum: u64,
}

/// Statistics of legs whose connection was lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowSummary {
    /// Gauge: legs that are waiting for their UA to reconnect.
    pub legs_unreachable: u64,
    /// Legs that continued on a new connection, by how it was found.
    pub repaired: Vec<(String, u64)>,
    /// Time from detecting the loss to the recovery, in microseconds.
    pub repair: Histogram,
    /// Legs whose UA turned out, when probed, to have hung up while it was disconnected.
    #[serde(rename = "hung_up_unheard_total")]
    pub disconnected_hangups_total: u64,
}
