//! The rate limits for the wrong PINs of one application, as token buckets.
//!
//! A wrong PIN counts in several scopes. A wider scope has a larger burst and a higher rate, so a
//! guesser that has exhausted its own scope leaves attempts for the callers outside it.
//!
//! A long PIN can afford more guesses, so the scopes that unrelated callers share count only a
//! random sample of the wrong ones. That multiplies their bursts and rates, while the buckets still
//! have the whole seconds that all releases read.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_proto::base::quota::Net;
use callring_proto::sip::Uri;
use data_encoding::BASE64_NOPAD;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// This many buckets fit in the 8 KiB of the replicated record that holds them.
const BUCKETS_MAX: usize = 300;
/// Every bucket is full again after this time.
pub(super) const REFILL_MAX_S: u64 = 900;
/// The number of possible PINs for which the limits apply as they are. One peer needs about half a
/// year on average to guess such a PIN in one room.
const PINS_PER_LIMIT: u64 = 5_000_000;
/// A longer PIN has the same limits as one of this length.
const SCALED_DIGITS_MAX: usize = 10;

/// Which scopes count a wrong PIN.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scopes {
    All,
    CallerOnly,
}

impl Scopes {
    /// Draws the scopes for one attempt at `pin`. The caller must be unable to predict `seed`.
    pub(super) fn sample(pin: &str, seed: &Value) -> Self {
        let pins = 10_u64.pow(pin.len().min(SCALED_DIGITS_MAX) as u32);
        let one_in = (pins / PINS_PER_LIMIT).max(1);
        if u64::from_be_bytes(hash(seed)).is_multiple_of(one_in) {
            Self::All
        } else {
            Self::CallerOnly
        }
    }
}

struct Limit {
    scope: &'static str,
    /// The wrong PINs that a full bucket allows at once.
    burst: u64,
    /// The time in which the bucket regains one attempt.
    interval_s: u64,
    /// How long a caller may wait for an attempt. In a scope with unrelated callers, waiting slows
    /// a guesser without locking the others out.
    wait_max_s: u64,
}

/// For one From number at one origin. The origin is a configured peer, a user or a source network.
const CALLER: Limit = Limit {
    scope: "caller",
    burst: 10,
    interval_s: 60,
    wait_max_s: 0,
};
/// For one user or source network that is not a configured peer.
const SOURCE: Limit = Limit {
    scope: "source",
    burst: 20,
    interval_s: 30,
    wait_max_s: 0,
};
/// For the calls from one configured peer, such as a trunk, to one room.
const PEER_ROOM: Limit = Limit {
    scope: "peer_room",
    burst: 20,
    interval_s: 6,
    wait_max_s: 30,
};
/// For all calls from one configured peer.
const PEER: Limit = Limit {
    scope: "peer",
    burst: 40,
    interval_s: 4,
    wait_max_s: 30,
};
const ROOM: Limit = Limit {
    scope: "room",
    ..PEER
};
/// All rooms of an application have the same PIN, and a guesser can dial any of them.
const APPLICATION: Limit = Limit {
    scope: "application",
    burst: 60,
    interval_s: 3,
    wait_max_s: 30,
};

/// The fields of the event `incoming` that identify a caller. A call from an earlier release lacks
/// them.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PinCaller {
    pub(super) source: Option<SocketAddr>,
    pub(super) peer: Option<String>,
    pub(super) user: Option<String>,
    pub(super) from: String,
}

struct Bucket {
    key: String,
    limit: Limit,
}

impl PinCaller {
    /// Returns the number or name in From, unless it is withheld.
    fn number(&self) -> Option<String> {
        let user = match self.from.strip_prefix("tel:") {
            Some(number) => number.to_owned(),
            None => Uri::parse(&self.from).ok()?.user_text()?,
        };
        let number = user.split(';').next()?;
        (!number.eq_ignore_ascii_case("anonymous")).then(|| number.to_owned())
    }

    /// Returns the buckets in which its wrong PINs count, the narrowest first.
    fn buckets(&self, room: &str) -> Vec<Bucket> {
        let origin = match (&self.peer, &self.user) {
            (Some(peer), _) => json!({"peer": peer}),
            (None, Some(user)) => json!({"user": user}),
            (None, None) => json!(self.source.map(|source| Net::source(source.ip()))),
        };

        let mut buckets = Vec::new();
        let mut add = |limit: Limit, subject: Value| {
            let key = fingerprint(&json!([limit.scope, subject]));
            buckets.push(Bucket { key, limit });
        };

        // From can be forged, so it only distinguishes the callers of one origin.
        if let Some(number) = self.number() {
            add(CALLER, json!([origin, number]));
        }
        if self.peer.is_some() {
            add(PEER_ROOM, json!([origin, room]));
            add(PEER, origin);
        } else {
            add(SOURCE, origin);
        }
        add(ROOM, json!(room));
        add(APPLICATION, Value::Null);
        buckets
    }
}

/// Returns a hash that is the same on every member.
fn hash(value: &Value) -> [u8; 8] {
    let full = digest(&SHA256, value.to_string().as_bytes());
    *full.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

pub(super) fn fingerprint(value: &Value) -> String {
    BASE64_NOPAD.encode(&hash(value))
}

/// Whether a caller may try a PIN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PinAdmission {
    Allowed { wait_s: u64 },
    Refused { scope: &'static str },
}

/// For each bucket that is not full, the Unix time at which it will be. Members of different
/// releases share this JSON and its keys.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct PinBuckets(BTreeMap<String, u64>);

impl PinBuckets {
    /// Returns the seconds until a bucket is full. A time too far ahead is from a wrong clock.
    fn refill_s(full_at: u64, now_s: u64) -> Option<u64> {
        Some(full_at.saturating_sub(now_s)).filter(|refill_s| (1..=REFILL_MAX_S).contains(refill_s))
    }

    pub(super) fn admit(&self, caller: &PinCaller, room: &str, now_s: u64) -> PinAdmission {
        let mut wait_s = 0;
        for Bucket { key, limit } in caller.buckets(room) {
            let refill_s = self.0.get(&key).and_then(|at| Self::refill_s(*at, now_s));
            // An attempt is available once the bucket lacks no more than `burst - 1` of them.
            let burst_s = (limit.burst - 1) * limit.interval_s;
            let next_s = refill_s.unwrap_or_default().saturating_sub(burst_s);
            if next_s > limit.wait_max_s {
                return PinAdmission::Refused { scope: limit.scope };
            }
            wait_s = wait_s.max(next_s);
        }

        PinAdmission::Allowed { wait_s }
    }

    /// Counts a wrong PIN of a caller that was admitted.
    pub(super) fn count(&mut self, caller: &PinCaller, room: &str, scopes: Scopes, now_s: u64) {
        self.0.retain(|_, at| Self::refill_s(*at, now_s).is_some());

        let mut counted = Vec::new();
        for Bucket { key, limit } in caller.buckets(room) {
            let mut full_at = self.0.remove(&key);
            if scopes == Scopes::All || limit.scope == CALLER.scope {
                full_at = Some(full_at.unwrap_or(now_s) + limit.interval_s);
            }
            counted.extend(full_at.map(|full_at| (key, full_at)));
        }

        // The buckets of this attempt are never evicted. They include the application's bucket, so
        // that limit always holds.
        while self.0.len() + counted.len() > BUCKETS_MAX
            && let Some((fullest, _)) = self.0.iter().min_by_key(|(_, at)| **at)
        {
            let fullest = fullest.clone();
            self.0.remove(&fullest);
        }
        self.0.extend(counted);
    }
}
