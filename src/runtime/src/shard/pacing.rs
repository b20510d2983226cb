//! Divides a shard's time, so that new requests get only what links and dialogs leave (SIP.md
//! S3.10).
//!
//! A new request is served on arrival while the shard has time. Otherwise the shard queues it, and
//! the end of a turn serves as many queued ones as the [`Pacer`] allows.

use callring_proto::base::time::{Duration, Instant};
use callring_proto::shard::Pace;

/// The time after which a turn leaves one source of input for the next.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// The short turns that must follow a long one before new requests are served. On a thread that
/// also runs the links, it takes that many to receive a frame and to send the reply.
const REST_TURNS: u8 = 2;
/// After this many turns in which queued requests have waited, a turn that has read all its input
/// serves one even if it is long. On a busy host, other processes can make every turn long.
const WAITING_TURNS_MAX: u8 = 2 * REST_TURNS;
/// Shedding begins once requests have been queued without a break for one of these times, in which
/// so many SIP messages have arrived. A burst of calls is thus served even by a slow node. With
/// still fewer messages, the wait is not due to the load, and shedding would not shorten it.
const OVERLOADS: [(Duration, usize); 2] = [
    (Duration::from_secs(1), 1_024),
    (Duration::from_secs(8), 64),
];
/// The most queued requests that a turn serves. A call causes more work later, which the loop must
/// see before it starts many more.
const REQUESTS_PER_TURN: usize = 16;
/// A shard without spare time still serves one queued request per this many SIP messages, so that a
/// flood cannot lock all callers out. A call has far fewer messages, so the shard still catches up.
const MESSAGES_PER_REQUEST: usize = 32;
/// Those requests take at most one part in this many of the time.
const TIME_SHARE: u32 = 8;
/// The longest that one of them delays the next. Its time may have included a stall.
const BLOCK_MAX: Duration = Duration::from_secs(1);

/// The time for one source of input within a turn.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeSlice {
    end: Instant,
}

impl TimeSlice {
    pub(super) fn starting(now: Instant) -> Self {
        Self {
            end: now + TIME_SLICE,
        }
    }

    pub(super) fn is_over(self, now: Instant) -> bool {
        now >= self.end
    }
}

/// Whether a turn has read all of its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unread {
    None,
    /// More input is probably waiting.
    Some,
}

impl Unread {
    pub(super) const fn when(has_more: bool) -> Self {
        if has_more { Self::Some } else { Self::None }
    }
}

#[derive(Debug)]
pub(super) struct Pacer {
    /// A turn that outlasts this is *long*.
    turn: TimeSlice,
    /// The SIP messages of this turn.
    turn_messages: usize,
    /// The SIP messages since queued requests were last served.
    messages: usize,
    /// When a turn first found requests queued, if every turn has since.
    backlog_since: Option<Instant>,
    /// The SIP messages since a turn last found no request queued.
    backlog_messages: usize,
    /// The turns since then, or since queued requests were last served.
    waiting_turns: u8,
    /// The short turns that must still pass before new requests are served.
    rest_turns: u8,
    /// Until then, a shard without spare time serves no queued request.
    blocked_until: Instant,
}

impl Pacer {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            turn: TimeSlice::starting(now),
            turn_messages: 0,
            messages: 0,
            backlog_since: None,
            backlog_messages: 0,
            waiting_turns: 0,
            rest_turns: 0,
            blocked_until: now,
        }
    }

    pub(super) fn begin_turn(&mut self, now: Instant) {
        self.turn = TimeSlice::starting(now);
        self.turn_messages = 0;
    }

    /// Counts SIP messages, including those that were dropped.
    pub(super) fn count_messages(&mut self, count: usize) {
        self.turn_messages += count;
        self.messages = self.messages.saturating_add(count);
        self.backlog_messages = self.backlog_messages.saturating_add(count);
    }

    /// Notes that no request is queued.
    pub(super) const fn on_empty_backlog(&mut self) {
        self.backlog_since = None;
        self.backlog_messages = 0;
        self.waiting_turns = 0;
    }

    /// Notes that requests are queued. Returns whether those that are overdue are to be shed.
    pub(super) fn on_backlog(&mut self, now: Instant) -> bool {
        let since = *self.backlog_since.get_or_insert(now);
        OVERLOADS
            .iter()
            .any(|&(time, messages)| now.since(since) >= time && self.backlog_messages >= messages)
    }

    fn has_spare_time(&self, now: Instant) -> bool {
        self.rest_turns == 0 && !self.turn.is_over(now)
    }

    /// Returns the pace for the next input.
    pub(super) fn pace(&self, now: Instant) -> Pace {
        if self.has_spare_time(now) {
            Pace::ServeOne
        } else {
            Pace::Queue
        }
    }

    /// Returns how many queued requests this turn may serve.
    pub(super) fn quota(&self, unread: Unread, now: Instant) -> usize {
        // After many messages, a connection may have more than its task has passed on.
        let has_read_all = unread == Unread::None && self.turn_messages < MESSAGES_PER_REQUEST;
        if has_read_all && self.has_spare_time(now) {
            REQUESTS_PER_TURN
        } else if has_read_all && self.waiting_turns >= WAITING_TURNS_MAX {
            1
        } else if now >= self.blocked_until {
            (self.messages / MESSAGES_PER_REQUEST).min(REQUESTS_PER_TURN)
        } else {
            0
        }
    }

    /// Notes that queued requests were served from `start` until `now`.
    pub(super) fn on_served(&mut self, start: Instant, now: Instant) {
        self.messages = 0;
        self.waiting_turns = 0;
        self.blocked_until = start + BLOCK_MAX.min(now.since(start) * TIME_SHARE);
    }

    pub(super) fn end_turn(&mut self, unread: Unread, now: Instant) {
        self.waiting_turns = self.waiting_turns.saturating_add(1);
        self.rest_turns = if self.turn.is_over(now) {
            REST_TURNS
        } else {
            let remaining = self.rest_turns.saturating_sub(1);
            remaining.max(u8::from(unread == Unread::Some))
        };
    }

    /// Returns whether a recent turn was long or has left input unread.
    pub(super) const fn is_resting(&self) -> bool {
        self.rest_turns > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_requests_wait_for_two_short_turns_after_a_long_one() {
        let mut pacer = Pacer::new(Instant::START);
        assert_eq!(pacer.pace(Instant::START), Pace::ServeOne);
        let now = Instant::START + TIME_SLICE;
        assert_eq!(pacer.pace(now), Pace::Queue);
        pacer.end_turn(Unread::None, now);

        let quotas = [(); 3].map(|()| {
            pacer.begin_turn(now);
            let quota = pacer.quota(Unread::None, now);
            pacer.end_turn(Unread::None, now);
            quota
        });
        assert_eq!(quotas, [0, 0, REQUESTS_PER_TURN]);
    }

    #[test]
    fn light_load_on_a_starved_host_is_served_and_not_shed() {
        let mut now = Instant::START;
        let mut pacer = Pacer::new(now);
        let quotas = [(); 5].map(|()| {
            pacer.begin_turn(now);
            pacer.count_messages(1);
            now += Duration::from_millis(100);
            let quota = pacer.quota(Unread::None, now);
            pacer.end_turn(Unread::None, now);
            quota
        });
        assert_eq!(quotas, [0, 0, 0, 0, 1]);
        assert!(!pacer.on_backlog(now));
        assert!(!pacer.on_backlog(now + Duration::from_mins(1)));
    }

    #[test]
    fn burst_is_served_and_lasting_overload_is_shed() {
        let start = Instant::START;
        let mut pacer = Pacer::new(start);
        for (time, messages) in OVERLOADS {
            pacer.on_empty_backlog();
            pacer.count_messages(messages);
            assert!(!pacer.on_backlog(start));
            assert!(!pacer.on_backlog(start + time / 2));
            assert!(pacer.on_backlog(start + time));
        }
    }

    #[test]
    fn shard_that_is_behind_gives_new_requests_a_small_share() {
        let start = Instant::START;
        let mut pacer = Pacer::new(start);
        pacer.count_messages(MESSAGES_PER_REQUEST - 1);
        assert_eq!(pacer.quota(Unread::Some, start), 0);
        pacer.count_messages(1);
        assert_eq!(pacer.quota(Unread::Some, start), 1);

        let cost = Duration::from_millis(5);
        pacer.on_served(start, start + cost);
        pacer.count_messages(MESSAGES_PER_REQUEST);
        assert_eq!(pacer.quota(Unread::Some, start + cost * 7), 0);
        assert_eq!(pacer.quota(Unread::Some, start + cost * 8), 1);
    }
}
