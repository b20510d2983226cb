//! Remembers the IDs of a call's older signals as short hashes, so that a call can accept many
//! signals while its record stays small.
//!
//! A signal's ID serves to detect a duplicate. The call's event queue (`Inbox`) keeps the latest
//! IDs in full, and moves older ones here. Each entry is one `u64`, with a 48-bit hash of the ID
//! and a 16-bit time of arrival. The list is stored in base64.

use std::collections::VecDeque;

use data_encoding::BASE64_NOPAD;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher24;

use crate::common::Ms;

/// For how long an ID is remembered.
pub(super) const ID_TTL: Ms = 60_000;
/// With this many IDs, the oldest is forgotten early, but not before `ID_TTL_MIN`.
const HASHES_MAX: usize = 1_000;
const ID_TTL_MIN: Ms = 10_000;
/// The unit of an entry's time.
const TICK: Ms = 100;
/// Selects the time in an entry. The other bits are the hash.
const TIME_MASK: u64 = 0xffff;

/// The entries, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct SignalHashes(VecDeque<u64>);

impl From<SignalHashes> for String {
    fn from(hashes: SignalHashes) -> Self {
        let bytes = hashes.0.into_iter().flat_map(u64::to_be_bytes);
        BASE64_NOPAD.encode(&Vec::from_iter(bytes))
    }
}

impl TryFrom<String> for SignalHashes {
    type Error = data_encoding::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let bytes = BASE64_NOPAD.decode(text.as_bytes())?;
        let entries = bytes.as_chunks().0.iter().copied();
        Ok(Self(entries.map(u64::from_be_bytes).collect()))
    }
}

fn hash(id: &str) -> u64 {
    SipHasher24::new_with_keys(0, 0).hash(id.as_bytes()) & !TIME_MASK
}

/// Returns a lower bound of an entry's age. The time wraps after 109 minutes.
fn age(entry: u64, now: Ms) -> Ms {
    ((now / TICK).wrapping_sub(entry) & TIME_MASK).saturating_sub(1) * TICK
}

impl SignalHashes {
    pub(super) fn contains(&self, id: &str) -> bool {
        let hash = hash(id);
        self.0.iter().any(|entry| entry & !TIME_MASK == hash)
    }

    pub(super) fn expire(&mut self, now: Ms) {
        let is_expired = |entry: &mut u64| age(*entry, now) >= ID_TTL;
        while self.0.pop_front_if(is_expired).is_some() {}
    }

    pub(super) fn has_room(&self, now: Ms) -> bool {
        self.0.len() < HASHES_MAX || age(self.0[0], now) >= ID_TTL_MIN
    }

    /// Adds the ID of a signal.
    pub(super) fn push(&mut self, id: &str, arrived_at: Ms) {
        if self.0.len() >= HASHES_MAX {
            self.0.pop_front();
        }
        let time = (arrived_at / TICK) & TIME_MASK;
        self.0.push_back(hash(id) | time);
    }
}
