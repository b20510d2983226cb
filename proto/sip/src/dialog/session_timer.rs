//! Session timers (RFC 4028): interval and refresher negotiation, and the resulting deadlines.
//!
//! The leg sends the refreshes and the BYE. If the peer requests a timer, we accept it and, given
//! the choice, let the peer refresh. If only we want one, we refresh, whether or not the peer
//! supports timers.
//!
//! The constructors of [`SessionTimer`] differ in where the interval comes from:
//!
//! | Constructor | Source of the interval |
//! |---|---|
//! | `answer` | the peer's request |
//! | `wanted` | our own preference |
//! | `asked` | our request |
//! | `accepted` | the peer's 2xx to our request |

use callring_base::time::{Duration, Instant};
use serde::{Deserialize, Serialize};

use crate::header::{HeaderName, Params};
use crate::message::Message;
use crate::scan;
use crate::transaction::timer::{Remaining, after};

/// The minimum session interval in seconds (RFC 4028 4), and our Min-SE.
pub const MIN_SE: u32 = 90;
/// The maximum interval in seconds for a UA registered over a connection.
pub const REGISTERED_SE: u32 = 600;
/// The maximum interval in seconds for any other UA that has opened a connection to us.
const CONNECTED_SE: u32 = 180;
/// The longest time in seconds by which the BYE precedes the expiry (RFC 4028 10).
const BYE_MARGIN_MAX_S: u64 = 32;

/// A negotiated session timer. `T` is [`Instant`] in memory and [`Remaining`] in the call's
/// replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionTimer<T = Instant> {
    /// The session interval in seconds.
    pub interval: u32,
    /// True if we are the refresher. A cluster member that takes the call over inherits the role.
    pub ours: bool,
    /// When the session expires; `None` until our 2xx has been sent.
    ends: Option<T>,
}

/// The value of a Session-Expires header field.
#[derive(Default)]
pub(crate) struct SessionExpires {
    pub(crate) seconds: u32,
    pub(crate) refresher: Option<Refresher>,
}

/// The side that refreshes the session, named by its role in the transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refresher {
    Uac,
    Uas,
}

/// Parses a message's Session-Expires (RFC 4028 4).
pub(crate) fn parse_session_expires(message: &Message) -> Option<SessionExpires> {
    let value = message.header(HeaderName::SessionExpires)?;
    let (seconds, params) = scan::cut_before(value, b';');
    let seconds = scan::number(scan::trim(seconds))?;

    let refresher = match Params::new(params).value("refresher") {
        Some(role) if role.eq_ignore_ascii_case("uac") => Some(Refresher::Uac),
        Some(role) if role.eq_ignore_ascii_case("uas") => Some(Refresher::Uas),
        _ => None,
    };
    Some(SessionExpires {
        seconds: u32::try_from(seconds).unwrap_or(u32::MAX),
        refresher,
    })
}

/// Whether the request came over a WebSocket. We then prefer to be the refresher, because a browser
/// ends the call if its own refresh hits a dead connection (FLOWS.md F3.4).
fn is_from_browser(request: &Message) -> bool {
    let transport = request.top_via().map_or("", |via| via.transport);
    transport.eq_ignore_ascii_case("WS") || transport.eq_ignore_ascii_case("WSS")
}

/// Whether to reject a request with 422: its interval is below our minimum and it supports timers
/// (RFC 4028 9).
#[must_use]
pub fn is_too_small(request: &Message) -> bool {
    parse_session_expires(request).is_some_and(|expires| expires.seconds < MIN_SE)
        && supports_timer(request)
}

/// Whether a request's sender supports session timers.
pub(crate) fn supports_timer(request: &Message) -> bool {
    request.lists(HeaderName::Supported, "timer") || request.lists(HeaderName::Require, "timer")
}

/// The Min-SE of a request or a 422 in seconds (RFC 4028 5).
pub(crate) fn min_se(message: &Message) -> Option<u32> {
    let (seconds, _) = scan::cut_before(message.header(HeaderName::MinSe)?, b';');
    let seconds = scan::number(scan::trim(seconds))?;
    Some(u32::try_from(seconds).unwrap_or(u32::MAX))
}

impl SessionTimer {
    /// Negotiates the timer for our 2xx to `request` (RFC 4028 9). Returns `None` if none was
    /// requested.
    #[must_use]
    pub fn answer(request: &Message) -> Option<Self> {
        let expires = parse_session_expires(request)?;

        // RFC 4028 9, table 2: a UAC without timer support cannot refresh; an explicit refresher is
        // honoured.
        let ours = match expires.refresher {
            _ if !supports_timer(request) => true,
            Some(refresher) => refresher == Refresher::Uas,
            None => is_from_browser(request),
        };
        Some(Self {
            interval: expires.seconds.max(MIN_SE),
            ours,
            ends: None,
        })
    }

    /// A timer for a session in which the peer has requested none. We are the refresher.
    #[must_use]
    pub fn wanted(seconds: u32) -> Self {
        Self {
            interval: seconds.max(MIN_SE),
            ours: true,
            ends: None,
        }
    }

    /// Shortens the timer for a request that arrived on a connection, which may fail (FLOWS.md
    /// F3.4). If the request leaves the choice to us, it also selects the refresher. We refresh for
    /// a browser, and for a registered UA, which we can reach again through its next registration.
    /// Any other UA refreshes, because sending the refresh makes it reconnect.
    #[must_use]
    pub(crate) fn over_connection(self, request: &Message, registered: bool) -> Self {
        let min_se = min_se(request).unwrap_or(MIN_SE);
        let max_se = if registered {
            REGISTERED_SE
        } else {
            CONNECTED_SE
        };

        let may_choose_refresher = supports_timer(request)
            && parse_session_expires(request).is_none_or(|expires| expires.refresher.is_none());
        let ours = if may_choose_refresher {
            registered || is_from_browser(request)
        } else {
            self.ours
        };

        Self {
            // RFC 4028 9: a UAS may shorten it, down to the request's Min-SE.
            interval: self.interval.min(max_se.max(min_se)),
            ours,
            ..self
        }
    }

    /// The timer that one of our own requests has asked for, with us as the refresher.
    #[must_use]
    pub fn asked(request: &Message) -> Option<Self> {
        parse_session_expires(request).map(|expires| Self::wanted(expires.seconds))
    }

    /// The started timer from the 2xx to our refresh (RFC 4028 7.2), or `None` if it has no
    /// Session-Expires.
    #[must_use]
    pub fn accepted(response: &Message, now: Instant) -> Option<Self> {
        let expires = parse_session_expires(response)?;
        let timer = Self {
            interval: expires.seconds.max(MIN_SE),
            ours: expires.refresher != Some(Refresher::Uas),
            ends: None,
        };
        Some(timer.started(now))
    }

    /// Restarts the interval at `now`.
    #[must_use]
    pub fn started(self, now: Instant) -> Self {
        let ends = Some(after(now, self.duration()));
        Self { ends, ..self }
    }

    /// Whether the timer is running.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.ends.is_some()
    }

    /// The session interval.
    fn duration(&self) -> Duration {
        Duration::from_secs(u64::from(self.interval))
    }

    /// When to send BYE if no refresh has arrived: a third of the interval, at most 32 s, before
    /// expiry (RFC 4028 10).
    #[must_use]
    pub fn bye_at(&self) -> Option<Instant> {
        #[expect(clippy::arithmetic_side_effects, reason = "Instant saturates")]
        self.ends.map(|ends| ends - self.margin())
    }

    /// How long before expiry the BYE is sent.
    fn margin(&self) -> Duration {
        Duration::from_secs(u64::from(self.interval / 3).min(BYE_MARGIN_MAX_S))
    }

    /// Postpones the BYE of [`Self::bye_at`] to the actual expiry time, by extending the session
    /// by that margin.
    pub(crate) fn extend_to_expiry(&mut self) {
        self.ends = self.ends.map(|ends| after(ends, self.margin()));
    }

    /// When to send our refresh: at half the interval (RFC 4028 10). `None` if the peer refreshes.
    #[must_use]
    pub fn refresh_at(&self) -> Option<Instant> {
        if !self.ours {
            return None;
        }

        #[expect(clippy::arithmetic_side_effects, reason = "Instant saturates")]
        self.ends.map(|ends| ends - self.duration() / 2)
    }

    /// The Session-Expires value for our 2xx.
    #[must_use]
    pub(crate) fn in_response(&self) -> String {
        let refresher = if self.ours { "uas" } else { "uac" };
        format!("{};refresher={refresher}", self.interval)
    }

    /// The Session-Expires value for our refresh, which keeps the refresher role unchanged.
    #[must_use]
    pub(crate) fn in_request(&self) -> String {
        let refresher = if self.ours { "uac" } else { "uas" };
        format!("{};refresher={refresher}", self.interval)
    }

    /// Takes a snapshot at `now`. A timer that has not started is stored as if it started then.
    #[must_use]
    pub fn snapshot(&self, now: Instant) -> SessionTimer<Remaining> {
        let ends = self.ends.unwrap_or_else(|| after(now, self.duration()));
        SessionTimer {
            interval: self.interval,
            ours: self.ours,
            ends: Some(Remaining::until(ends, now)),
        }
    }

    /// Restores a timer from its snapshot.
    #[must_use]
    pub fn restore(snapshot: SessionTimer<Remaining>, now: Instant) -> Self {
        Self {
            interval: snapshot.interval,
            ours: snapshot.ours,
            ends: snapshot.ends.map(|remaining| remaining.from(now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(extra: &str) -> Message {
        let text = format!(
            "INVITE sip:h SIP/2.0\r\nVia: SIP/2.0/UDP h;branch=z9hG4bK1\r\n\
             From: <sip:a@h>;tag=1\r\nTo: <sip:b@h>\r\nCall-ID: c\r\nCSeq: 1 INVITE\r\n{extra}\r\n"
        );
        Message::parse(text.into()).unwrap()
    }

    #[test]
    fn we_refresh_for_browsers_by_default() {
        for (param, ours) in [("", true), (";refresher=uac", false)] {
            let request = message(&format!("x: 90{param}\r\nk: timer\r\n"));
            let text = String::from_utf8_lossy(request.bytes()).replace("/UDP", "/WSS");
            let request = Message::parse(text.into()).unwrap();
            assert_eq!(SessionTimer::answer(&request).unwrap().ours, ours);
        }
    }

    #[test]
    fn interval_is_shorter_on_connections() {
        for (extra, registered, want) in [
            ("x: 1800\r\nk: timer\r\n", true, "600;refresher=uas"),
            ("x: 1800\r\nk: timer\r\n", false, "180;refresher=uac"),
            (
                "x: 120;refresher=uac\r\nk: timer\r\n",
                true,
                "120;refresher=uac",
            ),
            (
                "x: 1800\r\nMin-SE: 900\r\nk: timer\r\n",
                false,
                "900;refresher=uac",
            ),
            ("k: timer\r\n", false, "180;refresher=uac"),
            ("", false, "180;refresher=uas"),
        ] {
            let request = message(extra);
            let timer = SessionTimer::answer(&request).unwrap_or(SessionTimer::wanted(1_800));
            assert_eq!(
                timer.over_connection(&request, registered).in_response(),
                want,
                "{extra}"
            );
        }
    }

    #[test]
    fn refresher_follows_rfc_4028_table_2() {
        for (extra, want) in [
            ("", None),
            ("Supported: timer\r\n", None),
            ("Session-Expires: 1800\r\n", Some("1800;refresher=uas")),
            (
                "Session-Expires: 1800\r\nSupported: timer\r\n",
                Some("1800;refresher=uac"),
            ),
            (
                "x: 200 ;Refresher = UAS\r\nk: 100rel, Timer\r\n",
                Some("200;refresher=uas"),
            ),
            (
                "x: 200;refresher=uac\r\nk: timer\r\n",
                Some("200;refresher=uac"),
            ),
            ("x: 5\r\n", Some("90;refresher=uas")),
            ("x: five\r\n", None),
        ] {
            let agreed = SessionTimer::answer(&message(extra));
            let header = agreed.map(|timer| timer.in_response());
            assert_eq!(header.as_deref(), want, "{extra}");
        }
        assert!(is_too_small(&message("x: 89\r\nk: timer\r\n")));
        assert!(
            !is_too_small(&message("x: 89\r\n")),
            "422 needs timer support"
        );
        assert!(!is_too_small(&message("x: 90\r\nk: timer\r\n")));
    }

    // The deadlines of RFC 4028 10, before and after a snapshot.
    #[test]
    fn refresh_at_half_and_give_up_a_third_or_32_s_before_the_end() {
        let now = Instant::from_nanos(1_000_000_000_000);
        for (interval, refresh, gives_up) in [(1_800, 900, 1_768), (90, 45, 60)] {
            let timer = SessionTimer {
                interval,
                ours: true,
                ends: None,
            };
            assert_eq!(timer.bye_at(), None);
            let timer = timer.started(now);
            let after = |at: Option<Instant>| at.unwrap().since(now).as_secs();
            assert_eq!(after(timer.refresh_at()), refresh);
            assert_eq!(after(timer.bye_at()), gives_up);
            let successor = SessionTimer::restore(timer.snapshot(now), now);
            assert_eq!(successor, timer);
            let theirs = SessionTimer {
                ours: false,
                ..timer
            };
            assert_eq!(theirs.refresh_at(), None);
        }
    }
}
