//! The session timer state machine of one dialog (RFC 4028).
//!
//! Every re-INVITE and UPDATE is a session refresh, whichever side sends it and for whatever
//! reason. The latest 2xx sets the interval and the refresher.
//!
//! | Event | Interval | Refresher | RFC 4028 |
//! |---|---|---|---|
//! | We send a 2xx | as requested, or else our own, or else none | table 2 | 9 |
//! | We receive a 2xx with Session-Expires | as given | as given, or else we | 7.2 |
//! | We receive a 2xx without it | as we requested, or else none | we | 7.2 |
//! | We receive a 422 | the retry requests its Min-SE | unchanged | 7.3 |
//! | Our own refresh is rejected, but not with 408 or 481 | restarted if we refresh | unchanged | |
//!
//! The largest Min-SE in a received request or 422 is the minimum for every interval that we choose
//! afterwards (7.4).

use std::borrow::Cow;

use callring_base::time::Instant;

use crate::dialog::session_timer::{
    MIN_SE, Refresher, SessionExpires, SessionTimer, min_se, parse_session_expires,
};
use crate::header::HeaderName;
use crate::message::Message;

/// The maximum number of consecutive retries after 422. Each proxy on the path may cause one.
const RETRIES_MAX: u8 = 5;

/// The Session-Expires and Min-SE of a request.
pub(super) type TimerFields = [(String, String); 2];

/// The interval that we want if the peer requests none.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimerPreference {
    pub(super) seconds: u32,
    /// Whether the peer has opened a connection to us (FLOWS.md F3.4).
    pub(super) inbound_connection: bool,
    /// Whether the peer is registered with this cluster. On its own connection, a registered peer
    /// is allowed a longer interval than another peer, and we refresh if it leaves us the choice.
    pub(super) registered: bool,
}

/// A dialog's session timer, if it has one, and the minimum interval on its path.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionTimerState {
    timer: Option<SessionTimer>,
    /// The largest Min-SE received, in seconds, and at least [`MIN_SE`].
    min_se: u32,
    /// Retries after 422 since the last 2xx. Not replicated.
    retries: u8,
}

impl Default for SessionTimerState {
    fn default() -> Self {
        Self::restore(None, None)
    }
}

impl SessionTimerState {
    pub(super) fn restore(timer: Option<SessionTimer>, min_se: Option<u32>) -> Self {
        Self {
            timer,
            min_se: min_se.unwrap_or(MIN_SE),
            retries: 0,
        }
    }

    pub(super) fn timer(&self) -> Option<SessionTimer> {
        self.timer
    }

    /// Whether there is a timer and we are its refresher.
    pub(super) fn we_refresh(&self) -> bool {
        self.timer.is_some_and(|timer| timer.ours)
    }

    /// The minimum interval, if the peer has raised it.
    pub(super) fn raised_min_se(&self) -> Option<u32> {
        (self.min_se > MIN_SE).then_some(self.min_se)
    }

    fn learn_min_se(&mut self, message: &Message) {
        self.min_se = self.min_se.max(min_se(message).unwrap_or(0));
    }

    /// Returns the timer for our 2xx to `request`. It takes effect in [`Self::on_2xx_queued`].
    pub(super) fn negotiate(
        &mut self,
        request: &Message,
        preference: Option<TimerPreference>,
    ) -> Option<SessionTimer> {
        self.learn_min_se(request);

        // `answer` reads the timer that the peer requests, which takes precedence. Without one,
        // `wanted` creates a timer with our preferred interval and us as the refresher.
        let timer = match SessionTimer::answer(request) {
            Some(peer_timer) => peer_timer,
            None => SessionTimer::wanted(preference?.seconds.max(self.min_se)),
        };
        let Some(preference) = preference.filter(|preference| preference.inbound_connection) else {
            return Some(timer);
        };

        // A connection that the peer opened can fail unnoticed, so it gets a shorter interval. The
        // interval is not shortened below the dialog's Min-SE, and never exceeds the one chosen
        // above.
        let mut shortened = timer.over_connection(request, preference.registered);
        shortened.interval = shortened.interval.max(self.min_se).min(timer.interval);
        Some(shortened)
    }

    /// Replaces the timer when our 2xx has been built. The new timer starts only when that 2xx is
    /// sent.
    pub(super) fn on_2xx_queued(&mut self, timer: Option<SessionTimer>) {
        self.timer = timer;
    }

    /// Starts a new session interval at `now`, if there is a timer.
    pub(super) fn restart(&mut self, now: Instant) {
        self.timer = self.timer.map(|timer| timer.started(now));
    }

    /// Postpones the BYE, which normally precedes the session's expiry, to the expiry itself.
    pub(super) fn postpone_bye(&mut self) {
        if let Some(timer) = &mut self.timer {
            timer.extend_to_expiry();
        }
    }

    /// Completes the header fields of our re-INVITE or UPDATE so that the timer and its refresher
    /// stay unchanged. An application that sets either field negotiates the timer itself.
    pub(super) fn with_timer_fields<'a>(
        &self,
        fields: &'a [(String, String)],
    ) -> Cow<'a, [(String, String)]> {
        let set_by_application = fields
            .iter()
            .map(|(name, _)| HeaderName::from_bytes(name.as_bytes()))
            .any(|name| matches!(name, HeaderName::SessionExpires | HeaderName::MinSe));
        if set_by_application {
            return fields.into();
        }
        let Some(mut timer) = self.timer else {
            return fields.into();
        };

        timer.interval = timer.interval.max(self.min_se);
        [fields, &self.timer_fields(timer.in_request())]
            .concat()
            .into()
    }

    fn timer_fields(&self, session_expires: String) -> TimerFields {
        [
            ("Session-Expires".to_owned(), session_expires),
            ("Min-SE".to_owned(), self.min_se.to_string()),
        ]
    }

    /// Handles the 2xx to our INVITE or UPDATE. A peer that omits Session-Expires will not refresh.
    /// We then refresh ourselves, so that the call is still cleared if the peer fails. `request`
    /// supplies the request that we sent, and is called only in that case.
    pub(super) fn on_2xx_received(
        &mut self,
        request: impl FnOnce() -> Option<Message>,
        response: &Message,
        now: Instant,
    ) {
        // `asked` reads the Session-Expires of our request, and `accepted` that of the 2xx.
        let from_our_request = || Some(SessionTimer::asked(&request()?)?.started(now));
        self.timer = SessionTimer::accepted(response, now).or_else(from_our_request);
        self.retries = 0;
    }

    /// Returns the header fields with which to retry `request`, or `None` if a retry cannot help.
    pub(super) fn on_422(&mut self, request: &Message, response: &Message) -> Option<TimerFields> {
        self.learn_min_se(response);

        let SessionExpires { seconds, refresher } =
            parse_session_expires(request).unwrap_or_default();
        // A proxy may shorten the interval down to our Min-SE, so either value can be the cause.
        let shortest = seconds.min(min_se(request).unwrap_or(MIN_SE));
        let required = min_se(response)?;
        let already_satisfied = required <= shortest;
        if already_satisfied || self.retries >= RETRIES_MAX {
            return None;
        }

        self.retries = self.retries.saturating_add(1);
        let parameter = match refresher {
            Some(Refresher::Uac) => ";refresher=uac",
            Some(Refresher::Uas) => ";refresher=uas",
            None => "",
        };
        Some(self.timer_fields(format!("{}{parameter}", seconds.max(self.min_se))))
    }
}
