//! Remembers the keys of recently ended calls, so that retransmissions for them are recognised.
//!
//! A call that has ended is dropped, but its messages may be retransmitted for another 64*T1. Its
//! key is enough to respond to those without asking other members. The hashes of its dialogs
//! distinguish a retransmitted 2xx, which needs only an ACK, from that of another fork, which needs
//! a BYE as well.

use std::collections::VecDeque;

use callring_base::ids::CallId;
use callring_base::limits::T1_X64;
use callring_base::map::{KeyedState, Map, Set};
use callring_base::time::{Duration, Instant};
use callring_sip::call::dialog_hash;
use callring_sip::message::Message;
use callring_sip::method::Method;

/// The calls that ended within `BUCKET_WIDTH`.
struct Bucket {
    since: Instant,
    /// Each call with the hashes of its first two dialogs.
    calls: Map<CallId, [u32; 2]>,
    /// The hashes of further dialogs, which few calls have.
    further_dialogs: Set<(CallId, u32)>,
}

impl Bucket {
    fn has_dialog(&self, key: CallId, dialog: u32) -> bool {
        self.calls
            .get(&key)
            .is_some_and(|dialogs| dialogs.contains(&dialog))
            || self.further_dialogs.contains(&(key, dialog))
    }
}

/// The keys of ended calls, in time buckets that expire as a whole.
pub(crate) struct EndedCalls {
    hasher: KeyedState,
    /// Oldest first.
    buckets: VecDeque<Bucket>,
}

/// The time that one bucket covers.
const BUCKET_WIDTH: Duration = Duration::from_secs(4);

impl EndedCalls {
    pub(super) fn new(hasher: KeyedState) -> Self {
        let buckets = VecDeque::new();
        Self { hasher, buckets }
    }

    /// Returns whether the call ended here recently and only its key remains.
    pub(crate) fn contains(&self, key: CallId) -> bool {
        self.buckets
            .iter()
            .any(|bucket| bucket.calls.contains_key(&key))
    }

    /// Returns whether `message` is a 2xx that creates another dialog of an ended call, as that of
    /// a second fork does (RFC 3261 13.2.2.4).
    pub(crate) fn is_new_dialog(&self, key: CallId, message: &Message) -> bool {
        let dialog = dialog_hash(message.call_id(), message.to_tag().unwrap_or_default());
        matches!(message.status(), Some(200..300))
            && *message.method() == Method::Invite
            && !self
                .buckets
                .iter()
                .any(|bucket| bucket.has_dialog(key, dialog))
    }

    /// Returns when [`EndedCalls::expire`] should next be called.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        Some(self.buckets.front()?.since + T1_X64 + BUCKET_WIDTH)
    }

    /// Remembers the key of an ended call for 64*T1.
    pub(super) fn add(&mut self, key: CallId, dialogs: &[u32], now: Instant) {
        self.expire(now);
        let is_current = |bucket: &mut Bucket| now.since(bucket.since) < BUCKET_WIDTH;
        let current = self.buckets.pop_back_if(is_current);
        let mut bucket = current.unwrap_or_else(|| Bucket {
            since: now,
            calls: Map::with_hasher(self.hasher),
            further_dialogs: Set::with_hasher(self.hasher),
        });

        // A call with one dialog has its hash twice.
        let first = [dialogs.first(), dialogs.get(1).or(dialogs.first())];
        let first = first.map(|hash| hash.copied().unwrap_or_default());
        bucket.calls.insert(key, first);
        let further = dialogs.iter().skip(first.len()).map(|hash| (key, *hash));
        bucket.further_dialogs.extend(further);
        self.buckets.push_back(bucket);
    }

    /// Forgets a call that may still be running at another owner.
    pub(crate) fn remove(&mut self, key: CallId) {
        for bucket in &mut self.buckets {
            bucket.calls.remove(&key);
        }
    }

    /// Forgets ended calls for which no retransmission can still arrive.
    pub(crate) fn expire(&mut self, now: Instant) {
        let is_expired =
            |bucket: &mut Bucket| now.since(bucket.since) >= T1_X64.saturating_add(BUCKET_WIDTH);
        while self.buckets.pop_front_if(is_expired).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_2xx_of_any_leg_is_no_new_dialog() {
        let mut calls = EndedCalls::new(KeyedState::new(1, 2));
        let key = CallId {
            position: 7,
            nonce: 1,
        };
        let dialogs = ["a", "b", "c", "d"].map(|tag| dialog_hash("c", tag));
        calls.add(key, &dialogs, Instant::START);
        for tag in ["a", "b", "c", "d", "new"] {
            let text = format!(
                "SIP/2.0 200 OK\r\nVia: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1\r\n\
                 From: <sip:a@192.0.2.1>;tag=1\r\nTo: <sip:b@192.0.2.9>;tag={tag}\r\n\
                 Call-ID: c\r\nCSeq: 1 INVITE\r\nContent-Length: 0\r\n\r\n"
            );
            let response = Message::parse(text.into()).unwrap();
            assert_eq!(calls.is_new_dialog(key, &response), tag == "new");
        }
    }

    // One call ends every second.
    #[test]
    fn ended_call_is_remembered_for_64_t1() {
        let mut calls = EndedCalls::new(KeyedState::new(1, 2));
        let at = |second: u64| Instant::START + Duration::from_secs(second);
        let key = |nonce: u64| CallId { position: 7, nonce };
        for second in 0..200 {
            calls.add(key(second), &[], at(second));
            for age in 0..=second {
                let known = calls.contains(key(second - age));
                assert!(known || age >= 32, "{second} {age}");
                assert!(!known || age <= 40, "{second} {age}");
            }
        }
        calls.expire(at(300));
        assert!(calls.buckets.is_empty());
    }
}
