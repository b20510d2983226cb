//! What a call reports to the host, and what the host orders it to do.

use callring_base::ids::CallId;
use serde::{Deserialize, Serialize};

/// Identifies a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QueueName {
    /// The application whose calls use it.
    pub app: String,
    /// Its name within that application.
    pub name: String,
}

/// An endpoint that a queue rings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Agent {
    /// Identifies it in all queues and in all calls, however its target is spelt.
    pub identity: String,
    /// What is dialled.
    pub target: String,
}

/// Identifies a ticket in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TicketId {
    /// The call that holds it.
    pub call: CallId,
    /// See [`Ticket::number`].
    pub number: u32,
}

/// A leg's request for an agent, a caller or a channel of a trunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// Identifies it within its call.
    pub number: u32,
    /// Increases when the call accepts or gives up an assignment, and with each new owner.
    pub revision: u64,
    /// The age of the call when the ticket was issued.
    pub issued_ms: u64,
    /// Its order of arrival, once a host has admitted it.
    pub place: Option<u64>,
    /// What it waits for.
    pub role: Role,
}

/// What a ticket waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// An agent or a taker.
    Caller(Caller),
    /// The first caller of a queue.
    Taker {
        /// The queue.
        queue: QueueName,
        /// A text for the call of that caller.
        note: Option<String>,
    },
    /// A free channel of a trunk.
    Outbound {
        /// The trunks that the call could use, most preferred first. `None` stands for a target
        /// without limits.
        trunks: Vec<Option<String>>,
        /// The index of the trunk that has been granted, until the leg counts as a call of it.
        granted: Option<usize>,
    },
}

/// A caller in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The queue.
    pub queue: QueueName,
    /// Callers with a higher priority are served first.
    pub priority: u8,
    /// Whether it has lost its agent in a conversation, and so precedes all others.
    pub has_returned: bool,
    /// The number of callers at which the queue refuses this one.
    pub max: u32,
    /// Agents that the application has listed for the queue.
    pub agents: Vec<Agent>,
    /// How agents are rung for it.
    pub ring: RingOptions,
    /// How far it is served.
    pub stage: CallerStage,
    /// The identities of the agents that have not taken its latest assignment.
    pub misses: Vec<(String, Miss)>,
}

/// How agents are rung.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingOptions {
    /// Which agents ring.
    pub strategy: Strategy,
    /// How long they ring.
    pub ring_ms: u64,
    /// How long an agent gets no further caller after the conversation.
    pub wrap_up_ms: u64,
}

/// Which of the available agents ring for a caller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Strategy {
    /// The one that has been idle for longest.
    #[default]
    LongestIdle,
    /// All of them, up to [`RINGING_MAX`](crate::limits::RINGING_MAX).
    All,
}

/// How far a caller is served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallerStage {
    /// It has no assignment.
    Waiting,
    /// The agents with these identities ring.
    Ringing(Vec<String>),
    /// It is being connected to this taker.
    Connecting(TicketId),
    /// It has left the queue, and talks to the agent with this identity or to a taker.
    Connected(Option<String>),
}

impl CallerStage {
    /// Adds agents to those that ring.
    pub fn add_ringing(&mut self, agents: &[Agent]) {
        let added = agents.iter().map(|agent| &agent.identity);
        *self = Self::Ringing(self.agents().iter().chain(added).cloned().collect());
    }

    /// Returns the identities of the agents that no other caller may get.
    #[must_use]
    pub fn agents(&self) -> &[String] {
        match self {
            Self::Ringing(agents) => agents,
            Self::Connected(agent) => agent.as_slice(),
            Self::Waiting | Self::Connecting(_) => &[],
        }
    }
}

/// Why an agent has not taken a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Miss {
    /// Its phone has rung without an answer, or has declined.
    Unanswered,
    /// Its phone could not be reached, or was lost.
    Unreachable,
}

/// The host's instruction for one ticket. It may be lost or repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// See [`Ticket::number`].
    pub number: u32,
    /// What to do.
    pub instruction: Instruction,
}

/// What a listing shows of a call that waits for a trunk, and so has no dialog yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingDial {
    /// The URI that it will present.
    pub from: String,
    /// Its first target.
    pub to: String,
    /// The trunks that it waits for.
    pub trunks: Vec<String>,
}

/// What the host orders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Instruction {
    /// Store this place, unless the ticket has one. A caller also gets its current position.
    Place(u64, Option<Position>),
    /// The queue is full.
    Refuse,
    /// Take this assignment, if the ticket still has this revision.
    Assign(u64, Assignment),
}

/// What a ticket has waited for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Assignment {
    /// Ring these agents.
    Agents(Vec<Agent>),
    /// Connect to this taker, which has this note.
    Taker(TicketId, Option<String>),
    /// Dial the trunk with this index in the ticket.
    Trunk(usize),
}

/// Where a caller stands in its queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// 1 for the first caller.
    pub position: u32,
    /// The number of callers in the queue.
    pub size: u32,
    /// The number of callers at which the queue would have refused this one.
    pub max: u32,
    /// How long the callers in the queue have waited on average.
    pub average_wait_ms: u64,
    /// The recent time between two callers that were connected, if any have been.
    pub interval_ms: Option<u64>,
}
