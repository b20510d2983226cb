//! The layout of a call's unfinished tasks.

use callring_base::task::{Task, TaskId};
use callring_base::time::{Duration, millis};
use serde::{Deserialize, Serialize};

use crate::shard::call_state::Tasks;

/// Prefixes the name of a task whose payload is built from the application's state.
const PAYLOAD_FROM_STATE: char = '\0';
/// Marks the number of a best-effort task. The record of a call that does not linger cannot have
/// extension fields, and a member that does not know this bit keeps it as part of the number.
const BEST_EFFORT: u32 = 1 << 30;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct StoredTasks {
    next_number: u32,
    unfinished: Vec<StoredTask>,
}

#[derive(Serialize, Deserialize)]
struct StoredTask {
    number: u32,
    id: TaskId,
    name: String,
    #[serde(with = "serde_bytes")]
    payload: Vec<u8>,
    timeout_ms: u32,
}

impl From<&Tasks> for StoredTasks {
    fn from(tasks: &Tasks) -> Self {
        let unfinished = tasks.unfinished().map(|(number, id, task)| StoredTask {
            number: if task.is_best_effort {
                number | BEST_EFFORT
            } else {
                number
            },
            id,
            name: if task.of_state {
                format!("{PAYLOAD_FROM_STATE}{}", task.name)
            } else {
                task.name.clone()
            },
            payload: task.payload.to_vec(),
            timeout_ms: millis(task.timeout),
        });
        Self {
            next_number: tasks.next_number(),
            unfinished: unfinished.collect(),
        }
    }
}

impl From<StoredTasks> for Tasks {
    fn from(tasks: StoredTasks) -> Self {
        let unfinished = tasks.unfinished.into_iter().map(|stored| {
            let task = Task {
                name: stored
                    .name
                    .trim_start_matches(PAYLOAD_FROM_STATE)
                    .to_owned(),
                of_state: stored.name.starts_with(PAYLOAD_FROM_STATE),
                payload: stored.payload.into(),
                timeout: Duration::from_millis(u64::from(stored.timeout_ms)),
                is_best_effort: stored.number & BEST_EFFORT != 0,
                error: None,
            };
            (stored.number & !BEST_EFFORT, stored.id, task)
        });
        Self::restore(tasks.next_number, unfinished)
    }
}
