//! Notices that an endpoint's media comes from a new address without any signalling, as after its
//! router has reconnected.
//!
//! The engine drops the packets for a line that do not come from the address that it has learnt. It
//! is told to learn again only if that address has gone silent, so that nobody else can take the
//! audio of an endpoint that is sending.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

/// The previous address must have sent nothing for this long, which includes an RTCP interval.
const SILENCE_MIN: Duration = Duration::from_secs(8);

/// The packets that the engine has received for an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PacketCounts {
    accepted: u64,
    dropped: u64,
}

impl PacketCounts {
    /// Adds up these streams of the response to a query.
    pub(crate) fn of(streams: &[&Value]) -> Self {
        let mut counts = Self::default();
        for stream in streams {
            let count = |name: &str| stream["stats"][name].as_u64().unwrap_or(0);
            // rtpengine 10.5, which has no `stats_out`, counts the dropped packets as received.
            let excess = match stream.get("stats_out") {
                Some(_) => 0,
                None => count("errors"),
            };
            counts.accepted += count("packets").saturating_sub(excess);
            counts.dropped += count("errors");
        }
        counts
    }
}

/// An endpoint's counts, and the first query after its last accepted packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AddressWatch {
    counts: PacketCounts,
    since: Instant,
}

impl AddressWatch {
    pub(crate) const fn new(counts: PacketCounts, now: Instant) -> Self {
        Self { counts, since: now }
    }

    /// Applies the result of a query. Returns whether only other addresses have sent for a while.
    pub(crate) fn has_moved(&mut self, counts: PacketCounts, now: Instant) -> bool {
        if counts.accepted != self.counts.accepted {
            *self = Self::new(counts, now);
        }
        let has_moved = counts.dropped > self.counts.dropped && now - self.since >= SILENCE_MIN;
        if has_moved {
            *self = Self::new(counts, now);
        }
        has_moved
    }
}

/// Returns a command after which the engine learns the address of this tag again. Any change of a
/// filter has that effect, and this filter is never closed for an endpoint's tag.
pub(crate) fn relearn_command(tag: &str) -> Value {
    json!({"command": "unsilence media", "from-tag": tag, "flags": ["directional"]})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_learnt_again_only_after_the_previous_one_has_gone_silent() {
        let start = Instant::now();
        let mut watch = AddressWatch::new(PacketCounts::default(), start);
        let mut has_moved = |second, packets: u64, errors: u64| {
            let stream = json!({"stats": {"packets": packets, "errors": errors}});
            let now = start + Duration::from_secs(second);
            watch.has_moved(PacketCounts::of(&[&stream]), now)
        };
        assert!(!has_moved(9, 1_001, 1_000), "the endpoint still sends");
        assert!(!has_moved(18, 1_001, 1_000), "nobody sends");
        assert!(!has_moved(19, 1_002, 1_000));
        assert!(!has_moved(20, 1_052, 1_050), "the endpoint may be pausing");
        assert!(has_moved(28, 1_452, 1_450));
    }
}
