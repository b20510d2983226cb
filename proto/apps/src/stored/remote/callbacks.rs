//! The stored form of the queue of TwiML callbacks.

use data_encoding::BASE64_NOPAD;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::common::is_default;
use crate::remote::callbacks::{
    Attempts, CallbackQueue, Entry, PACKED_BYTES_MAX, RATIO_MAX, payloads,
};
use crate::remote::task_payloads::CALLBACK_TASK;

fn unpack(packed: &str) -> Option<String> {
    if packed.is_empty() {
        return Some(String::new());
    }

    let compressed = BASE64_NOPAD.decode(packed.as_bytes()).ok()?;
    let (size, block) = lz4_flex::block::uncompressed_size(&compressed).ok()?;
    // Each of the two entries that are never dropped can exceed the limit.
    let size = size.min(2 * PACKED_BYTES_MAX * RATIO_MAX);
    String::from_utf8(lz4_flex::block::decompress(block, size).ok()?).ok()
}

/// The JSON of a [`CallbackQueue`]. Release 0.1.2 knows the first two fields. It has only the
/// callbacks' task, which also stores the resources.
#[derive(Serialize, Deserialize)]
struct StoredQueue<Text> {
    waiting: Vec<Text>,
    #[serde(flatten)]
    sending: Attempts,
    #[serde(default, skip_serializing_if = "is_default")]
    storing: Attempts,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    packed: String,
}

impl Serialize for CallbackQueue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let stored = StoredQueue {
            waiting: payloads(&self.entries[..self.plain_len]),
            sending: self.sending,
            storing: self.storing,
            packed: self.packed.clone(),
        };
        stored.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CallbackQueue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = StoredQueue::<String>::deserialize(deserializer)?;
        let rest = unpack(&stored.packed).ok_or_else(|| de::Error::custom("damaged callbacks"))?;

        let plain_len = stored.waiting.len();
        let rest = rest.lines().map(str::to_owned);
        let mut entries = Vec::from_iter(stored.waiting.into_iter().chain(rest).map(Entry::new));
        // The callbacks' task handles the first entry, which under release 0.1.2 can be a resource.
        if stored.sending.is_running
            && let Some(first) = entries.first_mut()
        {
            first.task = CALLBACK_TASK;
        }

        Ok(Self {
            entries,
            sending: stored.sending,
            storing: stored.storing,
            plain_len,
            packed: stored.packed,
        })
    }
}
