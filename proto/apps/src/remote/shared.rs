//! Executes the `shared` commands of a call one at a time, and reports each in a `shared` event.
//!
//! A `shared` command reads or writes a named value that all calls of an application share across
//! the cluster. The commands wait in the call's record, so that they run in their order and survive
//! a takeover.

use std::collections::VecDeque;
use std::time::Duration;

use callring_app::{Call, SharedRecord, SharedVersion, TaskError};
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::Value;

use super::arguments::{Name, Seconds, deserialize_present};
use super::events::{AppEvent, StoredEvent};
use super::task_payloads::SHARED_TASK;
use crate::common::Ms;

const VALUE_BYTES_MAX: usize = 8 * 1024;
/// The limits of the commands that wait. They are in the call's record.
const WAITING_MAX: usize = 16;
const WAITING_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;
const TTL_DEFAULT: Ms = 86_400_000;

/// What the stored value must be for a write to take effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Condition {
    #[default]
    None,
    IsAbsent,
    HasVersion(u64),
}

fn deserialize_condition<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Condition, D::Error> {
    let value = Value::deserialize(deserializer)?;
    if value.is_null() {
        return Ok(Condition::IsAbsent);
    }

    value
        .as_str()
        .and_then(|text| u64::from_str_radix(text, 16).ok())
        .map(Condition::HasVersion)
        .ok_or_else(|| de::Error::custom("expected the `version` of a `shared` event, or null"))
}

/// The arguments of the command.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SharedCommand {
    name: Name,
    #[serde(default, deserialize_with = "deserialize_present")]
    value: Option<Value>,
    #[serde(default, deserialize_with = "deserialize_condition")]
    if_version: Condition,
    ttl_s: Option<Seconds>,
}

impl SharedCommand {
    pub(super) fn bytes(&self) -> usize {
        self.value
            .as_ref()
            .map_or(0, |value| value.to_string().len())
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let has_options = self.if_version != Condition::None || self.ttl_s.is_some();
        match self.value {
            None if has_options => Err("if_version and ttl_s require value".to_owned()),
            _ if self.bytes() > VALUE_BYTES_MAX => Err("value: more than 8 KiB".to_owned()),
            _ => Ok(()),
        }
    }
}

/// A `shared` command as the record stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Operation {
    name: String,
    /// The JSON to write. `null` removes the value, and a read has none.
    value: Option<String>,
    condition: Condition,
    ttl: Ms,
}

/// The operations whose events are not queued yet, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedQueue {
    waiting: VecDeque<Operation>,
    is_running: bool,
}

impl SharedQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns whether `count` more operations with values of `bytes` in total fit.
    pub(super) fn has_room(&self, count: usize, bytes: usize) -> bool {
        let values = self.waiting.iter().flat_map(|operation| &operation.value);
        let bytes = bytes + values.map(String::len).sum::<usize>();
        self.waiting.len() + count <= WAITING_MAX && bytes <= WAITING_BYTES_MAX
    }

    pub(super) fn push(&mut self, command: SharedCommand) {
        self.waiting.push_back(Operation {
            name: command.name.0,
            value: command.value.as_ref().map(Value::to_string),
            condition: command.if_version,
            ttl: command.ttl_s.map_or(TTL_DEFAULT, |ttl| ttl.0),
        });
    }

    /// Starts the oldest operation, unless it is running. Each application has its own names.
    pub(super) fn start(&mut self, call: &mut Call<'_, ()>, app: &str) {
        if self.is_running {
            return;
        }
        let Some(next) = self.waiting.front() else {
            return;
        };
        self.is_running = true;

        let name = format!("app/{app}/{}", next.name);
        let record = call.shared(&name);
        let ttl = Duration::from_millis(next.ttl);

        match next.value.as_deref() {
            None => record.get(SHARED_TASK),
            // The JSON value `null` stands for a removal.
            Some("null") => match next.condition {
                Condition::None => record.remove(SHARED_TASK),
                // There is nothing to remove if the condition holds, so a read is enough.
                Condition::IsAbsent => record.get(SHARED_TASK),
                Condition::HasVersion(version) => {
                    record.remove_if(SHARED_TASK, SharedVersion(version));
                }
            },
            Some(value) => {
                let value = value.to_owned();
                match next.condition {
                    Condition::None => record.put(SHARED_TASK, value, ttl),
                    Condition::IsAbsent => record.put_if(SHARED_TASK, None, value, ttl),
                    Condition::HasVersion(version) => {
                        record.put_if(SHARED_TASK, Some(SharedVersion(version)), value, ttl);
                    }
                }
            }
        }
    }

    /// Ends the running operation, and returns its event.
    pub(super) fn finish(
        &mut self,
        outcome: Result<SharedRecord, TaskError>,
    ) -> Option<StoredEvent> {
        self.is_running = false;
        let operation = self.waiting.pop_front()?;

        let error = outcome.as_ref().err().map(ToString::to_string);
        let record = outcome.unwrap_or_default();
        let bytes = record.value.unwrap_or_default();

        // A removal on the condition that there is no value has only read the record. It counts as
        // written if that condition holds.
        let was_absent = operation.condition == Condition::IsAbsent && record.version.is_none();

        let event = AppEvent::Shared {
            name: &operation.name,
            // A record without a value, or with one that is not JSON, is reported as `null`.
            value: serde_json::from_slice(&bytes).unwrap_or_default(),
            version: record.version.map(|version| format!("{:016x}", version.0)),
            written: record.written || (was_absent && error.is_none()),
            error,
        };
        Some(event.to_stored())
    }
}
