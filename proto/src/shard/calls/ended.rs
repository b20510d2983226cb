//! Remembers the keys of recently ended calls, so that retransmissions for them are recognised.

use std::collections::VecDeque;

use callring_base::ids::CallId;
use callring_base::limits::T1_X64;
use callring_base::map::{KeyedState, Map};
use callring_base::time::{Duration, Instant};
use callring_sip::call::SipCall;
use callring_sip::leg::branch_hash;
use callring_sip::message::Message;
use callring_sip::method::Method;

/// The hashes of the remote tags of an ended call's first and last dialogs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RemoteTags([u32; 2]);

impl RemoteTags {
    pub(super) fn of(call: &SipCall) -> Self {
        let last = call.legs().last().map_or(call.first(), |(_, leg)| leg);
        Self([call.first(), last].map(|leg| tag_hash(&leg.dialog().remote_tag)))
    }
}

fn tag_hash(tag: &str) -> u32 {
    u32::try_from(branch_hash(tag) >> 32).unwrap_or(0)
}

/// The keys of ended calls, in time buckets that expire as a whole.
pub(crate) struct EndedCalls {
    hasher: KeyedState,
    /// Each bucket with its start time, oldest first.
    buckets: VecDeque<(Instant, Map<CallId, RemoteTags>)>,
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
        self.buckets.iter().any(|(_, keys)| keys.contains_key(&key))
    }

    /// Returns whether `message` is a 2xx that creates another dialog of an ended call, as that of
    /// a second fork does (RFC 3261 13.2.2.4).
    pub(crate) fn is_new_dialog(&self, key: CallId, message: &Message) -> bool {
        let mut known = self.buckets.iter().filter_map(|(_, keys)| keys.get(&key));
        let tag = message.to_tag().unwrap_or_default();
        matches!(message.status(), Some(200..300))
            && *message.method() == Method::Invite
            && !known.any(|tags| tags.0.contains(&tag_hash(tag)))
    }

    /// Returns when [`EndedCalls::expire`] should next be called.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let (since, _) = self.buckets.front()?;
        Some(*since + T1_X64 + BUCKET_WIDTH)
    }

    /// Remembers the key of an ended call for 64*T1.
    pub(super) fn add(&mut self, key: CallId, tags: RemoteTags, now: Instant) {
        self.expire(now);
        let present = |(since, _): &&mut (Instant, _)| now.since(*since) < BUCKET_WIDTH;
        if let Some((_, keys)) = self.buckets.back_mut().filter(present) {
            keys.insert(key, tags);
        } else {
            let mut keys = Map::with_hasher(self.hasher);
            keys.insert(key, tags);
            self.buckets.push_back((now, keys));
        }
    }

    /// Forgets a call that may still be running at another owner.
    pub(crate) fn remove(&mut self, key: CallId) {
        for (_, keys) in &mut self.buckets {
            keys.remove(&key);
        }
    }

    /// Forgets ended calls for which no retransmission can still arrive.
    pub(crate) fn expire(&mut self, now: Instant) {
        let old = |(since, _): &mut (Instant, _)| {
            now.since(*since) >= T1_X64.saturating_add(BUCKET_WIDTH)
        };
        while self.buckets.pop_front_if(old).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // One call ends every second.
    #[test]
    fn ended_call_is_remembered_for_64_t1() {
        let mut calls = EndedCalls::new(KeyedState::new(1, 2));
        let at = |second: u64| Instant::START + Duration::from_secs(second);
        let key = |nonce: u64| CallId { position: 7, nonce };
        for second in 0..200 {
            calls.add(key(second), RemoteTags::default(), at(second));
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
