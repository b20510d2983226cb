//! The grace period after this member has stalled or been isolated (PROTOCOL.md rules 26 and 27).
//!
//! A *stall* is a time in which this process did not run, and an *echo* is a reply that returns one
//! of its timestamps.
//!
//! A member normally counts as silent once its reply is overdue by the timeout `silence`. During
//! the grace period, none does until it has echoed a new timestamp or has had time to. An isolated
//! member, which receives from no other, also stops sending, so that the others find it silent and
//! take over. This module sets the duration; the failure detector applies it to each member.

use callring_base::time::{Duration, Instant};

/// The time allowed for lost links to reconnect, with a wide margin. PROTOCOL.md calls it T.
pub(crate) const RECONNECT_TIME: Duration = Duration::from_secs(2);
/// A member that had two or more others and receives nothing for this long assumes that it is the
/// only one left.
pub(crate) const ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);
/// After a shorter stall, silent members stay silent, so that a dead member need not be detected
/// again each time an overloaded node stalls.
const LONG_STALL: Duration = Duration::from_secs(1);
/// A stall of this many times `silence` starts a grace period, because the others have had time to
/// take over. After a shorter one it is enough to ping them again.
const GRACE_STALL_FACTOR: u32 = 4;

/// A period in which the state of the other members is unknown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GracePeriod {
    /// Only echoes of timestamps from this time on prove liveness.
    since: Instant,
    /// The duration of the stall, or at least [`RECONNECT_TIME`] if links were lost.
    span: Duration,
    /// When the first such echo arrived.
    echoed: Option<Instant>,
    /// This member receives nothing, and therefore sends nothing.
    isolated: bool,
}

impl GracePeriod {
    /// Starts a grace period after a stall of `span`.
    pub(crate) const fn after_stall(span: Duration, since: Instant) -> Self {
        Self {
            since,
            span,
            echoed: None,
            isolated: false,
        }
    }

    /// Starts a grace period because two or more members owe a reply and nothing is received.
    pub(crate) const fn for_isolation(since: Instant) -> Self {
        Self {
            since,
            span: Duration::ZERO,
            echoed: None,
            isolated: true,
        }
    }

    /// Extends the span to that of `before`, the grace period that this one replaces.
    pub(super) fn after(self, before: &Self) -> Self {
        let span = self.span.max(before.span);
        Self { span, ..self }
    }

    pub(super) const fn is_isolated(&self) -> bool {
        self.isolated
    }

    /// Returns whether earlier findings of silence are too old to keep.
    pub(super) fn clears_silence(&self) -> bool {
        self.isolated || self.span >= LONG_STALL
    }

    /// Returns whether this period follows a stall of at least `span`.
    pub(crate) fn follows_stall_of(&self, span: Duration) -> bool {
        !self.isolated && self.span >= span
    }

    /// Returns whether no echo has arrived.
    pub(super) const fn is_unanswered(&self) -> bool {
        self.echoed.is_none()
    }

    /// Ends the isolation, because a frame of any age has arrived.
    pub(super) const fn on_frame(&mut self) {
        self.isolated = false;
    }

    /// Notes a response other than an echo, such as a refused connection.
    pub(super) fn on_response(&mut self, now: Instant) {
        self.isolated = false;
        self.echoed.get_or_insert(now);
    }

    /// Records an echo, and returns whether it proves that its sender is alive.
    pub(super) fn on_echo(&mut self, stamp: Instant, now: Instant) -> bool {
        let proves = stamp >= self.since;
        if proves {
            self.echoed.get_or_insert(now);
        }
        proves
    }

    /// Extends the period to at least the time that a lost link needs to reconnect.
    pub(super) fn lose_link(&mut self) {
        self.span = self.span.max(RECONNECT_TIME);
    }

    /// Returns when the period ends. From the first valid echo, the others get as long as the stall
    /// lasted. Without any echo, a member that `had_several` others waits for `ISOLATION_TIMEOUT`;
    /// in a cluster of two, the other member is simply taken as gone.
    pub(super) fn until(&self, had_several: bool, silence: Duration) -> Instant {
        let shortest = silence.min(RECONNECT_TIME);
        let longest = silence.max(RECONNECT_TIME);

        match self.echoed {
            Some(at) => at + self.span.max(at.since(self.since)).clamp(shortest, longest),
            None if had_several => self.since + ISOLATION_TIMEOUT,
            None => self.since + self.span.clamp(shortest, longest),
        }
    }
}

/// The result of checking whether this member has stalled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StallCheck {
    /// The stall was long enough for others to have waited for this member.
    pub(crate) stalled: bool,
    /// Set if the stall was long enough to need a grace period.
    pub(crate) grace: Option<GracePeriod>,
}

impl StallCheck {
    /// Classifies a stall of `span` that has ended `now`.
    pub(super) fn new(span: Duration, silence: Duration, now: Instant) -> Self {
        let needs_grace = span >= silence * GRACE_STALL_FACTOR;
        if needs_grace {
            tracing::debug!(
                ?span,
                "process stalled; the state of other members is unknown"
            );
        }

        Self {
            stalled: span > silence / 4,
            grace: needs_grace.then(|| GracePeriod::after_stall(span, now)),
        }
    }
}
