//! The JSON of queues, which is the same in the admin interface and in the applications' API.

use std::collections::BTreeMap;

use callring_proto::queues::{
    self, AgentState, AgentStatus, CallerStatus, Login, QueueStatus, QueueTotals, TrunkStatus,
};
use serde::{Deserialize, Serialize};

/// The response to `GET /v1/queues` of the admin interface.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct QueueList {
    pub(crate) queues: Vec<Queue>,
    /// The trunks for which outbound calls wait.
    pub(crate) trunks: Vec<TrunkStatus>,
}

/// A [`QueueStatus`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) app: String,
    pub(crate) name: String,
    /// The number of its callers.
    pub(crate) size: u32,
    pub(crate) max: u32,
    pub(crate) longest_wait_s: u64,
    pub(crate) average_wait_s: u64,
    pub(crate) expected_wait_s: Option<u64>,
    /// The number of legs that have dialled the queue, and wait for a caller.
    pub(crate) takers: u32,
    /// The number of its agents in every state.
    pub(crate) agent_counts: BTreeMap<AgentState, u32>,
    pub(crate) totals: QueueTotals,
}

/// Returns the number of a queue's agents in every state, including the states that none has.
pub(super) fn agent_counts(queue: &QueueStatus) -> BTreeMap<AgentState, u32> {
    let mut counts = BTreeMap::from(AgentState::ALL.map(|state| (state, 0)));
    counts.extend(queue.agents.iter().copied());
    counts
}

impl From<QueueStatus> for Queue {
    fn from(queue: QueueStatus) -> Self {
        Self {
            agent_counts: agent_counts(&queue),
            app: queue.app,
            name: queue.name,
            size: queue.callers,
            max: queue.max,
            longest_wait_s: queue.longest_wait_s,
            average_wait_s: queue.average_wait_s,
            expected_wait_s: queue.expected_wait_s,
            takers: queue.takers,
            totals: queue.totals,
        }
    }
}

/// A queue with its agents and some of its callers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueueDetail {
    #[serde(flatten)]
    pub(crate) queue: Queue,
    pub(crate) agents: Vec<AgentStatus>,
    pub(crate) callers: Vec<Caller>,
}

impl From<queues::QueueDetail> for QueueDetail {
    fn from(detail: queues::QueueDetail) -> Self {
        Self {
            queue: detail.queue.into(),
            agents: detail.agents,
            callers: detail.callers.into_iter().map(Caller::from).collect(),
        }
    }
}

/// A [`CallerStatus`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    /// The call key.
    pub(crate) call: String,
    pub(crate) position: u32,
    pub(crate) priority: u8,
    pub(crate) wait_s: u64,
    /// Whether an agent rings for it, or it is being connected.
    pub(crate) assigned: bool,
}

impl From<CallerStatus> for Caller {
    fn from(caller: CallerStatus) -> Self {
        Self {
            call: caller.call.to_string(),
            position: caller.position,
            priority: caller.priority,
            wait_s: caller.wait_ms / 1_000,
            assigned: caller.is_assigned,
        }
    }
}

/// The response to a login, a pause or a logout.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChangedLogin {
    pub(crate) app: String,
    pub(crate) name: String,
    pub(crate) agent: String,
    pub(crate) state: Login,
}
