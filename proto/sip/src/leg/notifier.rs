//! The notifier side of a standalone subscription, created by an out-of-dialog SUBSCRIBE (RFC 6665
//! 4.2).
//!
//! The application supplies the state of the resource, which is the NOTIFY's body. Each NOTIFY
//! carries the full state (RFC 6665 4.2.2) and only one is in flight at a time, so the next one
//! covers any changes in between. [`Notifier`] returns a rejection for a request that it cannot
//! accept.
//!
//! A 2xx to a SUBSCRIBE takes effect when it is sent. Before that, it is queued at the
//! [gate](crate::effect) until the gate releases it.

use bytes::Bytes;
use callring_base::time::{Duration, Instant};
use serde::{Deserialize, Serialize};

use super::outbox::Outbox;
use super::reply::Reply;
use crate::capabilities::package;
use crate::effect::EndCause;
use crate::header::{HeaderName, Params};
use crate::message::Message;
use crate::method::Method;
use crate::scan;
use crate::transaction::timer::{Remaining, after};

/// The default and maximum subscription duration in seconds.
const EXPIRES_S: u32 = 3_600;

/// The Allow value in a subscription dialog.
const ALLOW: &str = "SUBSCRIBE, OPTIONS";

/// The content of a NOTIFY.
pub(super) struct NotifyContent {
    /// The value of Event.
    pub(super) event: String,
    /// The value of Subscription-State.
    pub(super) subscription_state: String,
    /// Content-Type and body.
    pub(super) body: Option<(String, Bytes)>,
}

/// Why a subscription ends with its next NOTIFY.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Termination {
    /// The subscriber unsubscribed, or only fetched the state once (RFC 6665 4.4.3).
    Unsubscribed,
    /// It was not refreshed.
    Expired,
    /// The application has ended it.
    Ours,
}

impl Termination {
    /// The `reason` parameter of the final Subscription-State (RFC 6665 4.1.3).
    const fn reason(self) -> &'static str {
        match self {
            Self::Unsubscribed | Self::Expired => "timeout",
            Self::Ours => "noresource",
        }
    }

    const fn cause(self) -> EndCause {
        match self {
            Self::Unsubscribed => EndCause::Unsubscribed,
            Self::Expired => EndCause::Expired,
            Self::Ours => EndCause::OwnBye,
        }
    }
}

/// A standalone subscription. `T` is [`Instant`] in memory and [`Remaining`] in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Notifier<T = Instant> {
    /// The subscriber's Event value.
    event: String,
    /// The duration last granted, in seconds.
    granted: u32,
    /// The expiry time; `None` until the 2xx is released.
    ends: Option<T>,
    /// The current state of the resource, as Content-Type and body.
    state: Option<(String, Bytes)>,
    /// A NOTIFY is to be sent.
    owed: bool,
    /// Set if the next NOTIFY is the last.
    termination: Option<Termination>,
}

impl Notifier {
    pub(super) fn new(subscribe: &Message) -> Self {
        let event = subscribe.header(HeaderName::Event).unwrap_or_default();
        Self {
            event: event.to_owned(),
            granted: 0,
            ends: None,
            state: None,
            owed: false,
            termination: None,
        }
    }

    /// Takes a snapshot. `has_2xx` is true if the initial SUBSCRIBE has a 2xx, queued or sent. A
    /// queued 2xx is stored as sent, so a member that restores the snapshot owes the first NOTIFY.
    pub(super) fn snapshot(&self, has_2xx: bool, now: Instant) -> Notifier<Remaining> {
        let is_2xx_queued = has_2xx && self.ends.is_none();
        let ends = if is_2xx_queued {
            Some(expiry(now, self.granted))
        } else {
            self.ends
        };
        // A duration of 0 is a fetch, whose first NOTIFY is also its last.
        let end_of_fetch =
            (is_2xx_queued && self.granted == 0).then_some(Termination::Unsubscribed);

        Notifier {
            event: self.event.clone(),
            granted: self.granted,
            ends: ends.map(|ends| Remaining::until(ends, now)),
            state: self.state.clone(),
            owed: self.owed || is_2xx_queued,
            termination: self.termination.or(end_of_fetch),
        }
    }

    pub(super) fn restore(snapshot: &Notifier<Remaining>, snapshot_at: Instant) -> Self {
        Self {
            event: snapshot.event.clone(),
            granted: snapshot.granted,
            ends: snapshot.ends.map(|remaining| remaining.from(snapshot_at)),
            state: snapshot.state.clone(),
            owed: snapshot.owed,
            termination: snapshot.termination,
        }
    }

    /// The expiry time, unless the subscription is already terminating.
    pub(super) fn deadline(&self) -> Option<Instant> {
        if self.termination.is_some() {
            return None;
        }
        self.ends
    }

    /// Whether the snapshot owes a NOTIFY.
    pub(super) fn is_owed(snapshot: &Notifier<Remaining>) -> bool {
        snapshot.owed
    }

    /// Schedules the final NOTIFY. An earlier reason takes precedence.
    fn end(&mut self, termination: Termination) {
        self.termination = self.termination.or(Some(termination));
        self.owed = true;
    }

    // ---- requests from the subscriber ----

    /// Checks an in-dialog request other than SUBSCRIBE. Only OPTIONS is allowed.
    pub(super) fn admit(request: &Message) -> Result<(), Reply> {
        match request.method() {
            Method::Options => Ok(()),
            _ => Err(Reply::new(405).header("Allow", ALLOW)),
        }
    }

    /// Sets the granted Expires in the application's 2xx to a SUBSCRIBE (RFC 6665 4.2.1.1). An
    /// Expires that the application has set can only shorten the duration.
    pub(super) fn accept(&mut self, subscribe: &Message, reply: &mut Reply) {
        let is_expires = |(name, _): &&(String, String)| name.eq_ignore_ascii_case("Expires");
        let app_seconds = reply
            .headers
            .iter()
            .find(is_expires)
            .and_then(|(_, value)| value.trim().parse().ok());
        let limit = grantable_seconds(subscribe);
        self.granted = app_seconds.map_or(limit, |seconds: u32| seconds.min(limit));

        reply.headers.retain(|field| !is_expires(&field));
        let granted = self.granted.to_string();
        reply.headers.push(("Expires".to_owned(), granted));
    }

    /// Starts the subscription when the first 2xx is released. Returns true if a NOTIFY must follow
    /// at once (RFC 6665 4.2.1.2).
    pub(super) fn start(&mut self, now: Instant) -> bool {
        if self.ends.is_some() {
            return false;
        }

        self.ends = Some(expiry(now, self.granted));
        self.owed = true;
        if self.granted == 0 {
            self.end(Termination::Unsubscribed);
        }
        true
    }

    /// Refreshes or ends the subscription (RFC 6665 4.2.1). Returns the granted seconds.
    pub(super) fn refresh(&mut self, subscribe: &Message, now: Instant) -> Result<u32, Reply> {
        let event = subscribe.header(HeaderName::Event).unwrap_or_default();
        if !package(event).eq_ignore_ascii_case(package(&self.event)) {
            return Err(Reply::new(489).header("Allow-Events", package(&self.event)));
        }

        // The id must match too (RFC 6665 4.5.2). A terminating subscription has its last NOTIFY
        // under way.
        if event_id(event) != event_id(&self.event) || self.termination.is_some() {
            return Err(Reply::new(481));
        }

        let seconds = grantable_seconds(subscribe);
        self.granted = seconds;
        self.ends = Some(expiry(now, seconds));
        self.owed = true;
        if seconds == 0 {
            self.end(Termination::Unsubscribed);
        }
        Ok(seconds)
    }

    // ---- notifications ----

    /// Sets the state to notify. Returns false if the subscription is terminating.
    pub(super) fn publish(&mut self, content_type: &str, body: Bytes) -> bool {
        if self.termination.is_some() {
            return false;
        }

        self.state = Some((content_type.to_owned(), body));
        self.owed |= self.ends.is_some();
        true
    }

    /// Terminates the subscription with a final NOTIFY.
    pub(super) fn stop(&mut self, out: &mut Outbox) {
        if self.termination.is_none() {
            self.end(Termination::Ours);
            out.mark_changed();
        }
    }

    pub(super) fn on_timeout(&mut self, now: Instant, out: &mut Outbox) {
        if self.deadline().is_some_and(|ends| ends <= now) {
            self.end(Termination::Expired);
            out.mark_changed();
        }
    }

    /// Schedules another NOTIFY, for example because the last one, or our Contact address, was lost
    /// with the member that ran the subscription before.
    pub(super) fn request_notify(&mut self) {
        self.owed = true;
    }

    /// Whether a NOTIFY is to be sent, even if a delay or a NOTIFY in flight still holds it back.
    pub(super) fn owes_notify(&self) -> bool {
        self.owed && self.ends.is_some()
    }

    /// Returns the content of the next NOTIFY and clears `owed`.
    pub(super) fn next_notify(&mut self, now: Instant) -> NotifyContent {
        self.owed = false;
        let subscription_state = match (self.termination, self.ends) {
            (Some(termination), _) => format!("terminated;reason={}", termination.reason()),
            (None, ends) => {
                let remaining = ends.map_or(0, |ends| ends.since(now).as_secs());
                format!("active;expires={remaining}")
            }
        };

        NotifyContent {
            event: self.event.clone(),
            subscription_state,
            body: self.state.clone(),
        }
    }

    /// The end cause, if the subscription is terminating and its last NOTIFY has been sent.
    pub(super) fn end_cause(&self) -> Option<EndCause> {
        if self.owed {
            return None;
        }
        self.termination.map(Termination::cause)
    }
}

/// The `id` parameter of an Event value.
fn event_id(event: &str) -> Option<&str> {
    let (_, params) = scan::cut_before(event, b';');
    Params::new(params).value("id")
}

/// The duration to grant, never more than requested (RFC 6665 4.2.1.1).
fn grantable_seconds(subscribe: &Message) -> u32 {
    subscribe.expires().unwrap_or(EXPIRES_S).min(EXPIRES_S)
}

/// The end of a subscription that is granted for `seconds` at `now`.
pub(super) fn expiry(now: Instant, seconds: u32) -> Instant {
    after(now, Duration::from_secs(seconds.into()))
}
