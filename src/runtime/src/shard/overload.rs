//! Detects when a shard cannot even read its input, although it sheds new requests. It must then
//! throttle its sources.
//!
//! The measure is the time since the input queues were last empty, which is an upper bound of their
//! queueing delay.

use callring_proto::base::time::{Duration, Instant};

use super::pacing::Unread;

/// The delay at which shedding has proved insufficient.
const THROTTLE_DELAY: Duration = Duration::from_millis(600);
/// Replaces [`THROTTLE_DELAY`] while the shard still limits a source.
const RETHROTTLE_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct OverloadDetector {
    /// Since when every turn (pass of the shard's loop) has left input unread.
    behind_since: Option<Instant>,
    is_overloaded: bool,
}

impl OverloadDetector {
    /// Notes whether a turn has left input unread. `is_throttling` is true while the shard still
    /// limits a source, which lowers the threshold. Returns whether the shard is overloaded, if
    /// that has changed.
    pub(super) fn update(
        &mut self,
        unread: Unread,
        is_throttling: bool,
        now: Instant,
    ) -> Option<bool> {
        let delay = if unread == Unread::Some {
            now.since(*self.behind_since.get_or_insert(now))
        } else {
            self.behind_since = None;
            Duration::ZERO
        };
        let delay_max = if is_throttling {
            RETHROTTLE_DELAY
        } else {
            THROTTLE_DELAY
        };

        let is_overloaded = delay >= delay_max;
        let was_overloaded = std::mem::replace(&mut self.is_overloaded, is_overloaded);
        (is_overloaded != was_overloaded).then_some(is_overloaded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_backlog_is_an_overload() {
        let backlogs = [0..590, 600..750, 1_000..1_700];
        let mut detector = OverloadDetector::default();
        let changes = (0..2_000).filter_map(|ms| {
            let unread = Unread::when(backlogs.iter().any(|span| span.contains(&ms)));
            let now = Instant::START + Duration::from_millis(ms);
            Some((ms, detector.update(unread, false, now)?))
        });
        assert_eq!(Vec::from_iter(changes), [(1_600, true), (1_700, false)]);
    }
}
