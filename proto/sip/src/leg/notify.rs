//! NOTIFYs of ours, whether a REFER or a SUBSCRIBE has asked for them: when the next one may go,
//! and what comes of it. RFC 6665 4.2.2.
//!
//! What they say is known to [`Referrals`](super::referral::Referrals) and to
//! [`Notifier`](super::notifier::Notifier).

use bytes::Bytes;

use super::client::{ClientTx, Purpose};
use super::life::{Life, Origin};
use super::uac::Egress;
use super::{CallError, Leg};
use crate::dialog::Stage;
use crate::effect::{Cause, OwnRequestId};
use crate::header::HeaderName;
use crate::message::Message;
use crate::method::Method;
use callring_base::time::{Duration, Instant};

/// Times that a NOTIFY is said again to a peer that has no time for it.
const TRIES_MAX: u8 = 10;

/// Between two of them.
const AGAIN: Duration = Duration::from_secs(1);

/// What a NOTIFY says.
pub(super) struct News {
    /// The value of Event.
    pub(super) event: String,
    /// The value of Subscription-State.
    pub(super) state: String,
    /// Content-Type and body.
    pub(super) body: Option<(String, Bytes)>,
}

/// When the next NOTIFY may go.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    /// Not before; none if nothing is put off.
    pub(super) at: Option<Instant>,
    /// NOTIFYs in a row that the peer had no time for.
    tries: u8,
}

impl Pace {
    /// That of a leg brought back.
    pub(super) fn restore(at: Option<Instant>) -> Self {
        Self { at, tries: 0 }
    }

    /// What was put off is asked for from now on, until it can go.
    pub(super) fn on_timeout(&mut self, now: Instant) {
        self.at = self.at.filter(|at| *at > now);
    }

    /// When a NOTIFY with this outcome is to be said again, if it is. RFC 6665 4.2.2 ends a
    /// subscription by what says that there is none, and not by what passes: linphone has 491 for a
    /// NOTIFY beside a re-INVITE.
    fn again(&mut self, status: u16, response: Option<&Message>, now: Instant) -> Option<Instant> {
        let later = |message: &Message| message.header(HeaderName::RetryAfter).is_some();
        let passes = status == 491 || (status >= 500 && response.is_some_and(later));
        self.tries = if passes {
            self.tries.saturating_add(1)
        } else {
            0
        };
        #[expect(clippy::arithmetic_side_effects, reason = "Instant saturates")]
        let at = now + AGAIN;
        (passes && self.tries <= TRIES_MAX).then_some(at)
    }
}

impl Leg {
    /// What has become of what a REFER asked for: a status line of the message it led to. `last`:
    /// it is the end of it. Nothing is said where the subscription is over.
    pub fn notify(&mut self, refer: u32, line: &str, last: bool) {
        if let Life::Up(up) = &mut self.life {
            up.referrals.notify(refer, line, last, &mut self.out);
        }
    }

    /// What the subscriber is to know from now on. It is told, and at each of its SUBSCRIBEs again.
    ///
    /// # Errors
    /// [`CallError::Ended`] if this is no subscription, or one that is ending.
    pub fn publish(&mut self, content_type: &str, body: Bytes) -> Result<(), CallError> {
        let (Life::Up(_), Origin::Subscribed(notifier)) = (&self.life, &mut self.origin) else {
            return Err(CallError::Ended);
        };
        if !notifier.publish(content_type, body) {
            return Err(CallError::Ended);
        }
        self.out.change();
        Ok(())
    }

    /// Whether a NOTIFY of ours is due.
    #[must_use]
    pub fn owes_notify(&self, now: Instant) -> bool {
        let Life::Up(up) = &self.life else {
            return false;
        };
        let waits = up.pace.at.is_some_and(|at| at > now);
        !waits
            && match &self.origin {
                Origin::Called | Origin::Dialled(_) => up.referrals.owes_notify(),
                Origin::Subscribed(notifier) => {
                    let underway = self.clients.has_open(&Method::Notify);
                    notifier.owes_notify() && self.dialog.stage == Stage::Confirmed && !underway
                }
            }
    }

    /// A NOTIFY that is due waits for something outside.
    pub fn delay_notify(&mut self, at: Instant) {
        if let Life::Up(up) = &mut self.life {
            up.pace.at = Some(at);
        }
    }

    /// Sends the NOTIFY that is due. A subscriber that can't be told is none.
    ///
    /// # Errors
    /// [`CallError`] if it can't be written; it is then given up.
    pub fn send_notify(&mut self, egress: Egress, now: Instant) -> Result<(), CallError> {
        let Life::Up(up) = &mut self.life else {
            return Ok(());
        };
        let news = match &mut self.origin {
            Origin::Called | Origin::Dialled(_) => up.referrals.next(up.pace.tries > 0, now),
            Origin::Subscribed(notifier) => Some(notifier.next(now)),
        };
        let Some(News { event, state, body }) = news else {
            return Ok(());
        };
        up.pace.at = None;
        let fields = [
            ("Event".to_owned(), event),
            ("Subscription-State".to_owned(), state),
        ];
        let body = body.as_ref();
        let body = body.map(|(kind, body)| (kind.as_str(), body.as_ref()));
        let mut requests = self.requests();
        let sent = requests.write(Method::Notify, &fields, body, egress, Purpose::Notify);
        if sent.is_err() && self.is_subscription() {
            self.end(Cause::Lost);
        }
        sent.map(|_| ())
    }

    /// A request of ours has its outcome: a REFER begins a subscription, a NOTIFY may end one.
    pub(super) fn on_subscription_outcome(
        &mut self,
        id: OwnRequestId,
        status: u16,
        response: Option<&Message>,
        now: Instant,
    ) {
        let answered = response.is_some();
        let up = match &mut self.life {
            Life::Up(up) => up,
            // There is nothing left that could begin or go on.
            Life::Ended(end) => {
                end.shared |= answered && matches!(self.origin, Origin::Subscribed(_));
                return;
            }
        };
        let again = up.pace.again(status, response, now);
        if let Origin::Subscribed(notifier) = &mut self.origin {
            if again.is_none() {
                return self.on_notified(status, answered);
            }
            notifier.repeat();
            up.pace.at = again;
            return;
        }
        let Some(request) = self.clients.find(id).and_then(ClientTx::message) else {
            return;
        };
        let refused = |message: &Message| message.header_named("Refer-Sub") == Some("false");
        match request.method() {
            Method::Notify if again.is_some() => {
                let (clients, out) = (&self.clients, &mut self.out);
                up.referrals.say_again(&request, clients, out);
                up.pace.at = again;
            }
            Method::Notify if status >= 300 => up.referrals.end(&request),
            Method::Refer if status < 300 && !response.is_some_and(refused) => {
                up.referrals.begin(&request, now);
            }
            _ => {}
        }
    }

    /// A NOTIFY of a subscription of its own has its outcome. RFC 6665 4.2.2: one that is refused,
    /// or not answered, ends the subscription.
    fn on_notified(&mut self, status: u16, answered: bool) {
        let Origin::Subscribed(notifier) = &self.origin else {
            return;
        };
        if status >= 300 {
            self.end(Cause::Lost);
        } else if let Some(cause) = notifier.is_told() {
            self.end(cause);
        }
        if let Life::Ended(end) = &mut self.life {
            end.shared |= answered;
        }
    }

    /// NOTIFYs of a dead owner's that nobody has answered are given up; what they said is said
    /// anew.
    pub(super) fn take_unanswered_state(&mut self) {
        if let Origin::Subscribed(notifier) = &mut self.origin
            && self.clients.has_open(&Method::Notify)
        {
            let open = |one: &ClientTx| one.method == Method::Notify && one.is_open();
            self.clients.forget(open);
            notifier.repeat();
            if let Life::Up(up) = &mut self.life {
                up.pace.at = None;
            }
        }
    }
}
