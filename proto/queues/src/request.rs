//! The requests of operators and API clients, and their responses.

use callring_base::ids::CallId;
use serde::{Deserialize, Serialize};

use crate::directory::Login;
use crate::limits::AGENTS_MAX;
use crate::ticket::{Agent, QueueName};

/// A request to the host. Repeating one has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Lists the queues of one application or of all, and the trunks for which calls wait.
    List(Option<String>),
    /// Returns a queue with its agents and the selected callers.
    Show(QueueName, CallerSelection),
    /// Logs an agent in, pauses it or logs it out.
    SetLogin(QueueName, Agent, Login),
    /// Stores a queue, so that it exists without callers and has this limit of callers.
    Store(QueueName, u32),
    /// Removes a queue without callers, with its stored limit and its logins.
    Remove(QueueName),
}

/// The callers that a [`Request::Show`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallerSelection {
    /// Up to `limit` callers, after the first `skip`.
    Range {
        /// How many are left out.
        skip: usize,
        /// How many are returned at most.
        limit: usize,
    },
    /// The callers of this call.
    Call(CallId),
}

/// The result of a [`Request`].
pub type Response = Result<Status, QueueError>;

/// What a successful [`Request`] returns.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Status {
    /// For [`Request::List`].
    List(Vec<QueueStatus>, Vec<TrunkStatus>),
    /// For [`Request::Show`].
    Queue(QueueDetail),
    /// The change is replicated.
    Changed,
}

/// Why a [`Request`] has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum QueueError {
    /// There is no such queue.
    #[error("there is no such queue")]
    NoQueue,
    /// The queue still has callers.
    #[error("the queue has callers")]
    NotEmpty,
    /// The queue has too many agents.
    #[error("the queue has {AGENTS_MAX} agents already")]
    TooManyAgents,
    /// The cluster has too many logins and stored queues.
    #[error("the cluster has no room for further logins and stored queues")]
    DirectoryFull,
    /// No host has responded. A change may still take effect.
    #[error("the queues are unavailable while a member fails or is cut off; try again")]
    Unavailable,
    /// The agent is a registered user that does not exist.
    #[error("the registrar has no such user")]
    UnknownUser,
}

/// The state of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStatus {
    /// Its application.
    pub app: String,
    /// Its name.
    pub name: String,
    /// The callers that have no conversation yet.
    pub callers: u32,
    /// Its stored limit of callers, or else that of its latest caller.
    pub max: u32,
    /// The wait of the caller that entered first.
    pub longest_wait_s: u64,
    /// The average wait of its callers so far.
    pub average_wait_s: u64,
    /// The wait that a further caller must expect, if any caller has been connected.
    pub expected_wait_s: Option<u64>,
    /// The legs that wait for a caller.
    pub takers: u32,
    /// The number of its agents in each state that any of them has.
    pub agents: Vec<(AgentState, u32)>,
    /// What has happened since this member became the host.
    pub totals: QueueTotals,
}

/// What has become of a queue's callers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueTotals {
    /// The callers that were connected.
    pub connected: u64,
    /// The sum of their waits.
    pub waited_ms: u64,
    /// The callers that left without being connected.
    pub left: u64,
    /// The callers that found the queue full.
    pub refused: u64,
}

/// A queue with its agents and callers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueDetail {
    /// The queue.
    pub queue: QueueStatus,
    /// The agents that are logged in or paused, and then the listed ones that have logged out.
    pub agents: Vec<AgentStatus>,
    /// The selected callers, in the order in which they will be served.
    pub callers: Vec<CallerStatus>,
}

/// An agent of a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// What is dialled for it.
    pub agent: String,
    /// Its state.
    pub state: AgentState,
    /// The time since its last call, if that is known and it has no call now.
    pub idle_s: Option<u64>,
}

/// Whether an agent can take a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentState {
    /// It gets the next caller.
    Available,
    /// Its phone rings, for any call.
    Ringing,
    /// It is in any call.
    Talking,
    /// It has just ended a conversation, or has just missed a caller.
    WrappingUp,
    /// It has paused.
    Paused,
    /// It has no registered phone, or its phone has not responded.
    Unreachable,
    /// The queue's settings list it, and it has logged out.
    LoggedOut,
}

impl AgentState {
    /// Every state.
    pub const ALL: [Self; 7] = [
        Self::Available,
        Self::Ringing,
        Self::Talking,
        Self::WrappingUp,
        Self::Paused,
        Self::Unreachable,
        Self::LoggedOut,
    ];

    /// Returns its name in JSON and in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Available => "available",
            Self::Ringing => "ringing",
            Self::Talking => "talking",
            Self::WrappingUp => "wrapping_up",
            Self::Paused => "paused",
            Self::Unreachable => "unreachable",
            Self::LoggedOut => "logged_out",
        }
    }
}

/// A caller in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerStatus {
    /// Its call.
    pub call: CallId,
    /// 1 for the first caller.
    pub position: u32,
    /// Its priority.
    pub priority: u8,
    /// Its wait so far.
    pub wait_ms: u64,
    /// Whether an agent rings for it, or it is being connected to a taker.
    pub is_assigned: bool,
}

/// A trunk for which outbound calls are paced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrunkStatus {
    /// The name of its peer.
    pub trunk: String,
    /// The outbound calls that wait for it.
    pub waiting: u32,
    /// The wait of the first of them.
    pub longest_wait_s: u64,
    /// All calls that it carries.
    pub calls: u32,
}
