//! The signals that a call has accepted lately (PROTOCOL.md rule 28).
//!
//! A member relays a signal again if the owner is slow or has failed, although the first copy may
//! have arrived. The list is part of the record, so a successor recognises the second copy too.

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::shard::common::{Requester, codec};

/// For how long a signal is remembered. Its sender gives up after 5 s, and the last copy may then
/// wait for 8 s at another member.
const RETENTION_MS: u32 = 15_000;
/// The most signals that are remembered. A member relays at most 16 to one call at a time.
const SIGNALS_MAX: usize = 64;

/// Identifies a signal across its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignalId([u8; 8]);

impl SignalId {
    pub(crate) fn of(requester: Requester) -> Self {
        let Requester {
            member,
            shard,
            request_id,
        } = requester;
        let bytes = codec::encode(&(member, shard, request_id));
        Self(SipHasher13::new().hash(&bytes).to_be_bytes())
    }
}

/// Each signal with the call's age at its arrival in milliseconds, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AcceptedSignals(Vec<(SignalId, u32)>);

impl AcceptedSignals {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, id: SignalId) -> bool {
        self.0.iter().any(|(known, _)| *known == id)
    }

    pub(crate) fn add(&mut self, id: SignalId, age_ms: u32) {
        self.0
            .retain(|(_, at)| age_ms.saturating_sub(*at) < RETENTION_MS);
        if self.0.len() >= SIGNALS_MAX {
            self.0.remove(0);
        }
        self.0.push((id, age_ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_signals_are_forgotten_by_number_and_by_age() {
        let id = |number: usize| SignalId((number as u64).to_be_bytes());
        let mut signals = AcceptedSignals::default();
        (0..=SIGNALS_MAX).for_each(|number| signals.add(id(number), 0));
        assert!(!signals.contains(id(0)) && signals.contains(id(1)));

        signals.add(id(0), RETENTION_MS);
        assert_eq!(signals.0, [(id(0), RETENTION_MS)]);
    }
}
