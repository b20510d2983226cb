//! Detects when a shard cannot even read its input, although it rejects new requests. The measure
//! is the time since its input queues were last empty, which is an upper bound of their delay.
//!
//! A short burst is tolerated: new requests are first dropped after [`FIRST_DELAY`]. For a while
//! after that, the lower [`TARGET_DELAY`] applies, so that the queues stay short. If the delay
//! grows in spite of that, the shard also throttles its sources.

use callring_proto::base::time::{Duration, Instant};

use super::pacing::Unread;

/// The delay at which an overload begins. It is a fifth of T1, so that the requests of dialogs are
/// read before their first retransmission.
const FIRST_DELAY: Duration = Duration::from_millis(100);
/// The delay that is tolerated during an overload.
const TARGET_DELAY: Duration = Duration::from_millis(20);
/// An overload is over when the delay has stayed below its target for this long.
const RECOVERY_TIME: Duration = Duration::from_millis(500);
/// The delay at which dropping new requests has proved insufficient.
const THROTTLE_DELAY: Duration = Duration::from_millis(600);
/// Replaces [`THROTTLE_DELAY`] while the shard still limits a source.
const RETHROTTLE_DELAY: Duration = FIRST_DELAY.checked_div(2).unwrap();

/// What a shard does to catch up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OverloadLevel {
    #[default]
    None,
    /// It drops the new requests of its busiest sources unparsed, until its queues are empty.
    DropNewRequests,
    /// It also lowers the rate that each source may send.
    ThrottleSources,
}

#[derive(Debug, Default)]
pub(super) struct OverloadDetector {
    /// Since when every turn (pass of the shard's loop) has left input unread.
    behind_since: Option<Instant>,
    /// When the level was last above `None`.
    last_overload: Option<Instant>,
    pub(super) level: OverloadLevel,
}

impl OverloadDetector {
    /// Notes whether a turn has left input unread. `is_throttling` is true while the shard still
    /// limits a source, which lowers the threshold for throttling. Returns the level if it has
    /// changed.
    pub(super) fn update(
        &mut self,
        unread: Unread,
        is_throttling: bool,
        now: Instant,
    ) -> Option<OverloadLevel> {
        let delay = if unread == Unread::Some {
            now.since(*self.behind_since.get_or_insert(now))
        } else {
            self.behind_since = None;
            Duration::ZERO
        };

        let was_just_overloaded = self
            .last_overload
            .is_some_and(|at| now.since(at) < RECOVERY_TIME);
        let drop_at = if was_just_overloaded {
            TARGET_DELAY
        } else {
            FIRST_DELAY
        };
        let throttle_at = if is_throttling {
            RETHROTTLE_DELAY
        } else {
            THROTTLE_DELAY
        };

        let level = if delay >= throttle_at {
            OverloadLevel::ThrottleSources
        } else if delay >= drop_at {
            OverloadLevel::DropNewRequests
        } else {
            OverloadLevel::None
        };

        if level != OverloadLevel::None {
            self.last_overload = Some(now);
        }
        if level == self.level {
            return None;
        }
        self.level = level;
        Some(level)
    }
}

#[cfg(test)]
mod tests {
    use super::OverloadLevel::{DropNewRequests, None, ThrottleSources};
    use super::*;

    #[test]
    fn burst_is_tolerated_and_lasting_overload_keeps_the_delay_short() {
        let backlogs = [0..90, 100..250, 260..290, 1_000..1_700];
        let mut detector = OverloadDetector::default();
        let changes = (0..2_000).filter_map(|ms| {
            let unread = Unread::when(backlogs.iter().any(|span| span.contains(&ms)));
            let now = Instant::START + Duration::from_millis(ms);
            Some((ms, detector.update(unread, false, now)?))
        });
        let expected = [
            (200, DropNewRequests),
            (250, None),
            (280, DropNewRequests),
            (290, None),
            (1_100, DropNewRequests),
            (1_600, ThrottleSources),
            (1_700, None),
        ];
        assert_eq!(Vec::from_iter(changes), expected);
    }
}
