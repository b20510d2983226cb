//! The JSON types of the admin interface. Scripts rely on the field names, which tests pin and
//! which may change only with a `/v2`.
//!
//! Most responses cover the whole cluster. The *responding member* is the one that received the
//! request. It queries the others, and lists those whose data is missing as `unreachable`.

use std::collections::BTreeMap;

pub use callring_media::admin::{MediaEngine, MediaEnginesResponse};
pub use callring_media::conference::control::{
    Conference, ConferenceParticipant, ConferencesResponse,
};
pub use callring_media::stream::StreamRow;
use callring_proto::io::Histogram;
pub use callring_proto::io::MissingRegistration;
use callring_runtime::config_reader::Setting;
pub use callring_runtime::http::server::ErrorResponse;
pub use callring_runtime::quality::LegQuality;
pub use callring_runtime::service_errors::CallError;
use serde::{Deserialize, Serialize};

pub use crate::registrar::admin::{Contact, Registration, RegistrationsResponse};
pub use crate::registrar::subscriptions::{Subscription, SubscriptionsResponse};
pub use crate::trace::admin::{TraceResponse, TracedCall};

/// The overall health of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// No action is needed.
    Ok,
    /// Calls are served with less redundancy than configured.
    Degraded,
    /// Calls are being lost, or the next failure will lose them.
    Critical,
}

impl Verdict {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Degraded => "degraded",
            Self::Critical => "critical",
        }
    }
}

/// The output of `callring status`: totals over the live members, as seen by the responding member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The name of the responding member.
    pub name: String,
    /// The cluster's name; empty for a standalone node.
    pub cluster: String,
    /// Members that are alive or suspect.
    pub members_alive: usize,
    /// All members except those that left gracefully.
    pub members_total: usize,
    /// The number of membership changes that the responding member has seen.
    pub view_epoch: u64,
    /// Calls owned.
    pub calls_owned: u64,
    /// Replicas held for other owners.
    pub calls_replica: u64,
    /// Owned calls that are not answered yet.
    pub in_setup: u64,
    /// Owned calls with fewer live replicas than configured.
    pub under_replicated: u64,
    /// Answered calls whose latest state is on only one live member.
    pub uncovered: u64,
    /// SIP messages sent while no other live member had a replica.
    pub degraded: u64,
    /// Calls taken over from owners that had stopped responding.
    pub takeovers: u64,
    /// Attempts to take ownership.
    pub claimed: u64,
    /// Calls taken over after their owner was declared down, without waiting for a SIP request.
    pub adopted: u64,
    /// Calls offered to a successor for handover.
    pub invited: u64,
    /// Handovers completed.
    pub handed_over: u64,
    /// Completed changes of a replica set.
    pub repaired: u64,
    /// Messages forwarded to the owner of their call.
    pub relayed: u64,
    /// The number of times that a member gave up a call because the call had a newer owner.
    pub fenced: u64,
    /// Microseconds that outgoing messages and tasks waited for replication.
    pub gate_hold_us: Histogram,
    /// Microseconds from the first message for a failed owner's call to the first message sent for
    /// that call.
    pub takeover_us: Histogram,
    /// Records per batch sent to a replica.
    pub batch_records: Histogram,
    /// The overall health.
    pub verdict: Verdict,
    /// Problems to investigate, most urgent first.
    pub advice: Vec<String>,
}

/// The response to `GET /v1/status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusResponse {
    /// The status.
    #[serde(flatten)]
    pub status: Status,
    /// Live members that did not respond in time, and are missing from the totals.
    pub unreachable: Vec<String>,
}

/// A member's state in the membership protocol (SWIM).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The member responds to probes.
    Alive,
    /// The member missed a probe, and may still refute the suspicion.
    Suspect,
    /// Declared dead.
    Down,
    /// The member left gracefully.
    Left,
}

impl State {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Left => "left",
        }
    }
}

/// One row of `callring members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node name.
    pub name: String,
    /// The membership state.
    pub state: State,
    /// Whether the member is handing its calls over and accepts no new ones.
    pub draining: bool,
    /// `member` or `edge`. An edge node receives SIP for the members, and owns no calls.
    pub role: String,
    /// Failure domain; may be empty.
    pub zone: String,
    /// A group of members that can fail as a whole, such as a data centre; may be empty.
    #[serde(default)]
    pub site: String,
    /// The labels by which routes select the member.
    #[serde(default)]
    pub labels: Vec<String>,
    /// The admission weight: the percentage of its normal share of new calls that edge nodes send
    /// to the member. 0 means standby.
    #[serde(default)]
    pub intake: Option<u8>,
    /// The member's weight on the consistent hash ring, which sets its share of replicas.
    pub weight: u16,
    /// The number of the node's current run. It rises when the node rejoins a running cluster.
    pub incarnation: u32,
    /// The address of its cluster listener; null for a standalone node.
    pub cluster_addr: Option<String>,
    /// SIP listeners as advertised.
    pub sip: Vec<String>,
    /// The callring version, or the `--version` of a [`crate::Program`].
    pub version: String,
    /// The state version of each of its applications, by name; null if its callring version does
    /// not report them.
    #[serde(default)]
    pub apps: Option<BTreeMap<String, u16>>,
    /// Hash of the settings that all members should share.
    pub config_hash: String,
    /// The round-trip time from the responding member, in microseconds; null for that member itself
    /// or without a link.
    pub rtt_us: Option<u64>,
    /// Calls that it owns; null if it did not respond.
    pub calls_owned: Option<u64>,
    /// Replicas that it holds; null if it did not respond.
    pub calls_replica: Option<u64>,
    /// SIP messages received since it started; null if it did not respond.
    #[serde(default)]
    pub sip_in: Option<u64>,
    /// SIP messages sent; null if it did not respond.
    #[serde(default)]
    pub sip_out: Option<u64>,
    /// INVITEs received; null if it did not respond.
    #[serde(default)]
    pub invites: Option<u64>,
}

/// The response to `GET /v1/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersResponse {
    /// The members, sorted by name.
    pub members: Vec<Member>,
    /// Live members that did not respond in time.
    pub unreachable: Vec<String>,
}

/// A peer's reachability, as measured by OPTIONS pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerState {
    /// All its addresses respond.
    Up,
    /// Some of its addresses respond.
    Partly,
    /// None of its addresses responds.
    Down,
    /// The peer is not monitored.
    #[serde(rename = "unasked")]
    Unmonitored,
}

impl PeerState {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Partly => "partly",
            Self::Down => "down",
            Self::Unmonitored => "unasked",
        }
    }
}

/// One row of `callring peers`: a trunk or another SIP endpoint that a `[[peer]]` table names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The peer's name.
    pub name: String,
    /// Its reachability.
    pub state: PeerState,
    /// Inbound and outbound calls with the peer, across the cluster.
    pub calls: u64,
    /// The limit on concurrent calls; null if there is none.
    pub max_calls: Option<u32>,
    /// The limit on new calls per second; null if there is none.
    pub max_cps: Option<u32>,
    /// Milliseconds since its last response; null if it has never responded.
    pub answered_ms: Option<u64>,
    /// Addresses that respond.
    pub up: Vec<String>,
    /// Addresses that do not respond.
    pub down: Vec<String>,
}

/// The response to `GET /v1/peers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeersResponse {
    /// The peers, sorted by name.
    pub peers: Vec<Peer>,
    /// Live members that did not respond in time.
    pub unreachable: Vec<String>,
}

/// The response to `GET /v1/peers/servers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerServersResponse {
    /// The addresses of all peers.
    pub servers: Vec<PeerServer>,
    /// Members that did not respond.
    pub unreachable: Vec<String>,
}

/// A *server*: one address of a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerServer {
    /// The peer's name.
    pub peer: String,
    /// The address.
    pub address: std::net::SocketAddr,
    /// `up`, `down` or `unmonitored`.
    pub state: String,
    /// The cluster's outgoing legs to it.
    pub calls: u32,
    /// Whether the operator has drained it, so that it gets no new calls.
    pub draining: bool,
    /// Whether the drain also redials the calls of this address at other addresses.
    pub moving: bool,
}

/// One row of `callring calls`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The call key, which is not the Call-ID.
    pub key: String,
    /// The first leg's Call-ID.
    pub call_id: String,
    /// The owner's name.
    pub owner: String,
    /// The names of the members that hold replicas.
    pub replicas: Vec<String>,
    /// The number of ownership changes, plus one.
    pub epoch: u32,
    /// The number of state changes.
    pub version: u64,
    /// `queued`, `early`, `answered`, `confirmed`, `legless` or `ending`.
    pub state: callring_proto::io::CallState,
    /// The application that runs it.
    pub app: String,
    /// The number of dialogs.
    pub legs: usize,
    /// Seconds since call setup began.
    pub age_s: u64,
    /// The first leg's From URI.
    #[serde(default)]
    pub from: String,
    /// The first leg's To URI.
    #[serde(default)]
    pub to: String,
    /// The names of the peers that the call counts against.
    #[serde(default)]
    pub peers: Vec<String>,
    /// The first leg's transport: `udp`, `tcp`, `tls`, `ws` or `wss`.
    #[serde(default)]
    pub transport: String,
    /// Whether that leg's connection is lost and its UA has not reconnected yet.
    #[serde(default)]
    pub flow_lost: bool,
    /// The version that the application declares for its state.
    pub app_version: Option<String>,
    /// Its audio streams.
    #[serde(default)]
    pub streams: Vec<StreamRow>,
}

/// The response to `GET /v1/calls`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallsResponse {
    /// The calls, newest first.
    pub calls: Vec<Call>,
    /// Whether the limit truncated the list.
    pub more: bool,
    /// Live members that did not respond in time.
    pub unreachable: Vec<String>,
}

/// The response to `GET /v1/config`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsResponse {
    /// The name of the responding member.
    #[serde(rename = "asked")]
    pub responding_member: String,
    /// The effective settings of each member, by member name, without secrets.
    pub members: BTreeMap<String, Vec<Setting>>,
    /// Live members that did not respond in time.
    pub unreachable: Vec<String>,
}

/// The response to `GET /v1/calls/{key}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallResponse {
    /// The fields that the call list also shows.
    #[serde(flatten)]
    pub call: Call,
    /// Whether the call has fewer live replicas than configured.
    pub degraded: bool,
    /// The user that the caller authenticated as: `name@domain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The dialogs, one text per leg.
    pub dialogs: Vec<String>,
    /// The application's state, as the application formats it.
    pub app_state: String,
    /// The application's timers, earliest first.
    #[serde(default)]
    pub timers: Vec<Timer>,
    /// Durable tasks that have not completed, oldest first.
    #[serde(default)]
    pub tasks: Vec<Task>,
    /// The audio quality so far, of each leg that passes a media engine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quality: Vec<LegQuality>,
    /// The number of outgoing messages and tasks that wait for replication.
    pub held: usize,
    /// The size of the record in bytes.
    pub record_bytes: usize,
    /// The version of the record on each member that has it.
    pub copies: Vec<CallCopy>,
    /// Live members that did not respond in time.
    pub unreachable: Vec<String>,
}

/// A timer of the application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timer {
    /// The id that the application chose.
    pub id: u16,
    /// Milliseconds until the timer fires.
    pub left_ms: u64,
}

/// A durable task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// The task's sequence number within the call.
    pub number: u32,
    /// The name of the task function.
    pub name: String,
}

/// One member's version of a call's record, as owner or replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallCopy {
    /// The member's name.
    pub member: String,
    /// Whether it owns the call.
    pub owned: bool,
    /// The epoch on this member, which rises with each ownership change.
    pub epoch: u32,
    /// The version on this member, which rises with each state change.
    pub version: u64,
}

/// The response to `GET /v1/ring`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RingResponse {
    /// The number of membership changes that the responding member has seen.
    pub view_epoch: u64,
    /// Each member's share of the ring, sorted by name.
    pub shares: Vec<Share>,
    /// The placement of the requested key, if the request had one.
    pub key: Option<RingKey>,
}

/// A member's share of the hash ring.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Share {
    /// The member's name.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// Its weight.
    pub weight: u16,
    /// The fraction of the ring for which the member is the first choice, from 0 to 1.
    pub share: f64,
}

/// The placement of a call key on the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingKey {
    /// The key.
    pub key: String,
    /// The members that the ring selects, in order of preference. The call's record (`callring
    /// call`) may name others.
    pub proposed: Vec<String>,
}

/// One node's drain progress: the response to `GET` and `POST /v1/drain`, `POST /v1/undrain` and
/// `POST /v1/leave`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Draining {
    /// The node's name.
    pub name: String,
    /// Whether the node is handing its calls over and accepts no new ones.
    pub draining: bool,
    /// Calls it still owns.
    pub calls_owned: u64,
    /// Owned calls that are not answered yet.
    pub in_setup: u64,
    /// Open UA connections. On a draining node, those that it still has to close.
    #[serde(default)]
    pub connections_left: u64,
    /// Users whose registrations it still has to hand over.
    #[serde(default)]
    pub registrations_left: u64,
    /// The audio streams that it hosts. They are not handed over.
    #[serde(default)]
    pub streams_left: usize,
    /// Unresponsive shards, whose calls are not counted.
    pub shards_unresponsive: usize,
    /// The longest time that the node spends on handover when it leaves, in seconds.
    pub stop_timeout_s: u64,
}

/// One row of `callring flows`: a connection from a UA or to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The member that holds the connection.
    #[serde(default)]
    pub member: String,
    /// `tcp`, `tls`, `ws` or `wss`.
    pub transport: String,
    /// The remote address.
    pub remote: String,
    /// The local address as advertised: `host[:port]`.
    pub local: String,
    /// The DNS names that the remote end authenticated with a certificate.
    pub names: Vec<String>,
    /// Whether the connection is outbound, or a call or a REGISTER was accepted on it. Other
    /// connections are evicted first.
    pub known: bool,
    /// Whether the connection is outbound.
    pub ours: bool,
    /// Seconds since the connection was established.
    pub age_s: u64,
}

/// The response to `GET /v1/flows`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowsResponse {
    /// The connections, newest first.
    pub flows: Vec<Flow>,
    /// Whether the limit truncated the list.
    pub more: bool,
    /// Live members that did not respond in time.
    pub unreachable: Vec<String>,
}

/// A server certificate for SIP over TLS.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The file name.
    pub name: String,
    /// Seconds until it expires.
    pub expires_in_s: i64,
}

/// The response to `GET /v1/safe-to-stop`, which covers only the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SafeToStop {
    /// The node's name.
    pub name: String,
    /// Whether the node could stop or crash at this moment without losing an answered call.
    pub safe: bool,
    /// The reason, in one line.
    pub reason: String,
    /// Other consequences of stopping it.
    pub notes: Vec<String>,
}

/// A job that one member runs for the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duty {
    /// `task:NAME`, `register:PEER` or `options:PEER`.
    pub name: String,
    /// The member that runs it; null while a task has no owner.
    pub owner: Option<String>,
    /// For a task, a number that rises with each ownership change.
    pub epoch: Option<u32>,
    /// For a task, the number of its latest run.
    pub number: Option<u32>,
    /// `done`, `tried`, `failed` or `waiting`.
    pub state: String,
    /// Seconds since the latest attempt began.
    pub last: Option<u64>,
    /// For a registration, the seconds until it expires.
    pub left_s: Option<u64>,
    /// Seconds until it is due again; null if that is not known.
    pub next_s: Option<u64>,
    /// The reason why it failed or is waiting.
    pub error: Option<String>,
}

/// The response to `GET /v1/duties`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DutiesResponse {
    /// The duties, sorted by name.
    pub duties: Vec<Duty>,
    /// Live members that did not respond in time.
    pub unreachable: Vec<String>,
}

/// The response to `POST /v1/reload`, which covers only the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloaded {
    /// The node's name.
    pub name: String,
    /// The SIP certificates in use after the reload.
    pub certificates: Vec<Certificate>,
    /// The number of users in the users file; `None` if no such file is configured.
    #[serde(default)]
    pub users: Option<usize>,
    /// Other files that were reloaded: application secrets, and the API's tokens and certificate.
    #[serde(default)]
    pub files: Vec<String>,
    /// Changed settings that have taken effect, such as `[[route]]` or `[limits] calls`.
    #[serde(default)]
    pub changed: Vec<String>,
    /// Changed settings that take effect only after a restart.
    #[serde(default)]
    pub restart: Vec<String>,
}

/// The response to `POST /v1/members/reload`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterReloaded {
    /// The members that have reloaded, sorted by name.
    pub reloaded: Vec<Reloaded>,
    /// The members that keep their configuration, each with the error.
    pub failed: BTreeMap<String, String>,
    /// Live members that did not confirm in time.
    pub unreachable: Vec<String>,
}

/// A status, with the fields that `GET /v1/status` has beyond [`Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetailedStatus {
    /// The status.
    #[serde(flatten)]
    pub status: Status,
    /// For each virtual IP, the names of the members whose hosts have it.
    #[serde(default)]
    pub virtual_ips: BTreeMap<String, Vec<String>>,
    /// The users that are registered at callring, or through it at a PBX.
    #[serde(default)]
    pub registrations: u64,
    /// The subscriptions that endpoints have at a PBX through callring.
    #[serde(default)]
    pub subscriptions: u64,
    /// The users that a running server of their PBX has no registration for, up to 100 for each
    /// shard.
    #[serde(default)]
    pub missing_registrations: Vec<MissingRegistration>,
    /// Whether the totals may be wrong, because members are missing or records are changing owners.
    #[serde(default)]
    pub incomplete: bool,
    /// The name and version of the responding member's [`crate::Program`], if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
}

/// A peer, with the fields that `GET /v1/peers` has beyond [`Peer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetailedPeer {
    /// The peer.
    #[serde(flatten)]
    pub peer: Peer,
    /// `registered`, `registering` or `failed`; null if callring does not register with it.
    #[serde(default)]
    pub registration: Option<String>,
}

/// The response to `GET /v1/sources`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcesResponse {
    /// Banned sources first, then the others by descending traffic.
    pub sources: Vec<Source>,
    /// Whether the list was truncated.
    pub more: bool,
    /// Members that did not respond.
    pub unreachable: Vec<String>,
}

/// A source of SIP traffic, summed over all members, or a banned network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// An address, or a network.
    pub source: String,
    /// The name of the matching peer, if any.
    pub peer: Option<String>,
    /// Messages in the last full second.
    pub rate: u64,
    /// The part of `rate` that was rejected or dropped through the source's fault.
    pub refused_rate: u64,
    /// Messages since tracking began. When there are many sources, those with little traffic are no
    /// longer tracked.
    pub messages: u64,
    /// The part of `messages` that was rejected or dropped through the source's fault.
    pub refused: u64,
    /// Active calls that the source started.
    pub calls: u64,
    /// Seconds for which it is still banned.
    pub banned_s: Option<u32>,
    /// `flood` or `operator`.
    pub banned_by: Option<String>,
}
