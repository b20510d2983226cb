//! Store format 1: the bytes under each key of a store.
//!
//! A value is the format number, a wall-clock time, and a head or a record, all in postcard. A
//! section may follow: for a record whether it is pinned, and for the head when each node last
//! served. Extension fields follow that section. The earliest releases with this format ignore
//! both, and some later ones read the section but ignore the extension fields.
//!
//! The *head* is the one entry that describes the store. It is rewritten periodically, and its time
//! shows that all records were still current then, so unchanged records need not be rewritten. A
//! record that was loaded and is not decided yet is *pinned*: it keeps its own time instead.

use std::collections::BTreeMap;

use callring_base::extension::Suffix;
use callring_base::ids::{CallId, NodeId};
use callring_base::time::{Duration, millis};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::recovery::LastMembership;
use crate::wire::Record;

const FORMAT: u8 = 1;
/// The key of the head. No call has it.
const HEAD_KEY: Key = [0; 16];

/// Records are not restored from a store that has not been written for this long.
pub const EXPIRY: Duration = Duration::from_hours(48);

/// The key of an entry in a store.
pub type Key = [u8; 16];

/// An entry to write, or to delete if it has no value.
pub type Change = (Key, Option<Vec<u8>>);

fn encode(time: Duration, value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(&(FORMAT, time, value)).expect("writing to a Vec cannot fail")
}

/// Returns the time, the value, and the bytes after it.
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<(Duration, T, Suffix<'_>)> {
    let ((time, value), suffix) = Suffix::split(bytes.strip_prefix(&[FORMAT])?).ok()?;
    Some((time, value, suffix))
}

/// The section after a record, which states whether it is pinned. Releases that know this section
/// but no extension fields read it as a `bool`, and take any other value for a record that is not
/// pinned.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Pin {
    /// Pinned, and not known to be outdated.
    Current,
    /// Pinned, and known to be outdated.
    Outdated,
    /// Not pinned. This is written only if extension fields follow.
    Unpinned,
}

/// Encodes the bare record, which earlier releases can read, and then its extension fields.
fn encode_record(time: Duration, record: &Record, pin: Pin) -> Vec<u8> {
    // In memory, the extension fields are a prefix of the state. If that prefix is damaged it stays
    // there, and the reader of the state reports it.
    let fields = record.extensions().unwrap_or_default();
    if pin == Pin::Unpinned && fields.is_empty() {
        return encode(time, record);
    }

    let bare = Record {
        state: record.bare_state(),
        ..record.clone()
    };
    let mut bytes = encode(time, &(bare, pin));
    bytes.extend(fields.encode());
    bytes
}

/// Encodes a result of [`Persistence::take_unstored`](crate::Persistence::take_unstored). `wall` is
/// the time since 1970, as are all wall-clock times in this module.
#[must_use]
pub fn encode_change(change: &(CallId, Option<Record>), wall: Duration) -> Change {
    let (key, record) = change;
    let encode = |record| encode_record(wall, record, Pin::Unpinned);
    (key.to_bytes(), record.as_ref().map(encode))
}

/// The entry that describes a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// A keyed hash that identifies the cluster.
    pub cluster: u64,
    /// The writer, and the members with a store that it knew.
    pub members: LastMembership,
    /// When the store last held all of the writer's records.
    pub current_at: Duration,
    /// When the writer last saw each node serve.
    pub served: BTreeMap<NodeId, Duration>,
}

impl Head {
    /// Encodes the entry.
    #[must_use]
    pub fn encode(&self) -> Change {
        let value = (self.cluster, &self.members, &self.served);
        (HEAD_KEY, Some(encode(self.current_at, &value)))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (current_at, (cluster, members), mut suffix) = decode(bytes)?;
        let served = suffix.section().ok()?.unwrap_or_default();
        suffix.finish().ok()?;
        Some(Self {
            cluster,
            members,
            current_at,
            served,
        })
    }
}

/// A record as a store holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    /// The record, with its age at `current_at`.
    pub record: Record,
    /// When this was last known to be the writer's newest version.
    pub current_at: Duration,
    /// An earlier start loaded the record and did not resolve it.
    pub pinned: bool,
    /// The record is already known to be outdated.
    pub outdated: bool,
}

impl StoredRecord {
    /// Encodes the record with its own time, so that a later head does not make it look current.
    #[must_use]
    pub fn pin(&self, outdated: bool) -> Change {
        let pin = if outdated {
            Pin::Outdated
        } else {
            Pin::Current
        };
        let value = encode_record(self.current_at, &self.record, pin);
        (self.record.key.to_bytes(), Some(value))
    }

    fn decode(bytes: &[u8], head: Option<&Head>) -> Option<Self> {
        let (written, mut record, mut suffix) = decode::<Record>(bytes)?;
        let pin = suffix.section::<Pin>().ok()?.unwrap_or(Pin::Unpinned);
        record.set_extensions(&suffix.finish().ok()?);
        if record.is_placeholder() {
            return None;
        }

        // An unpinned record was still current when the head was last written.
        let current_at = match (pin, head) {
            (Pin::Unpinned, Some(head)) => written.max(head.current_at),
            _ => written,
        };
        let unchanged_for = current_at.saturating_sub(written);
        record.age_ms = record.age_ms.saturating_add(millis(unchanged_for));

        let outdated = match pin {
            Pin::Current => false,
            Pin::Outdated => true,
            Pin::Unpinned => head.is_none(),
        };
        Some(Self {
            record,
            current_at,
            pinned: pin != Pin::Unpinned,
            outdated,
        })
    }
}

/// The parsed entries of a store.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// The head. Without one, every record counts as outdated.
    pub head: Option<Head>,
    /// The records that can be decoded.
    pub records: Vec<StoredRecord>,
    /// The number of entries that cannot be decoded.
    pub undecodable: usize,
}

impl Contents {
    /// Parses the entries.
    #[must_use]
    pub fn parse(entries: &[(Key, Vec<u8>)]) -> Self {
        let head = entries
            .iter()
            .find(|(key, _)| *key == HEAD_KEY)
            .and_then(|(_, bytes)| Head::decode(bytes));
        let records: Vec<_> = entries
            .iter()
            .filter(|(key, _)| *key != HEAD_KEY)
            .filter_map(|(_, bytes)| StoredRecord::decode(bytes, head.as_ref()))
            .collect();

        Self {
            undecodable: entries.len() - records.len() - usize::from(head.is_some()),
            head,
            records,
        }
    }

    /// The keys of all entries except the head, for
    /// [`Persistence::resync_store`](crate::Persistence::resync_store).
    #[must_use]
    pub fn keys(entries: &[(Key, Vec<u8>)]) -> Vec<CallId> {
        entries
            .iter()
            .filter(|(key, _)| *key != HEAD_KEY)
            .map(|(key, _)| CallId::from_bytes(*key))
            .collect()
    }
}
