//! A leg's subscriptions, and the pacing, sending and outcomes of their NOTIFYs (RFC 6665 4.2.2).
//!
//! A leg is either a *standalone* subscription, created by a SUBSCRIBE and run by a [`Notifier`],
//! or a call that may have [`ReferSubscriptions`] in its dialog. Those two supply the content of
//! each NOTIFY. [`Subscriptions`] dispatches to whichever applies, and holds what they share: the
//! earliest time for the next NOTIFY, and the retries after transient failures.

use std::borrow::Cow;

use bytes::Bytes;
use callring_base::time::{Duration, Instant};

use super::client_transaction::{ClientOutcome, RequestPurpose};
use super::client_transactions::ClientTransactions;
use super::error::CallError;
use super::notifier::{Notifier, NotifyContent};
use super::outbox::Outbox;
use super::refer::{OwedNotify, ReferSubscriptions, Subscription, declines_subscription};
use super::reply::Reply;
use super::server_transactions::SentResponse;
use super::uac::{Egress, RequestWriter, as_body};
use crate::dialog::{Dialog, DialogState};
use crate::effect::EndCause;
use crate::header::HeaderName;
use crate::message::Message;
use crate::method::Method;
use crate::transaction::timer::{Remaining, after, earliest};

/// The maximum number of retries of a NOTIFY after transient failures.
const TRIES_MAX: u8 = 10;

/// The delay before such a retry.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A leg's subscriptions, and when its next NOTIFY may be sent.
#[derive(Clone, Debug, Default)]
pub struct Subscriptions {
    /// Set if a SUBSCRIBE created the leg. It is boxed because most legs have none.
    standalone: Option<Box<Notifier>>,
    /// The subscriptions that REFERs have created in the dialog.
    referrals: ReferSubscriptions,
    /// The earliest send time, if the NOTIFY is delayed.
    notify_at: Option<Instant>,
    /// The number of consecutive transient failures.
    transient_failures: u8,
    /// Whether the application receives NOTIFY and SUBSCRIBE of packages other than `refer`; see
    /// [`Self::forward_events`]. Not replicated.
    forwards_events: bool,
}

/// The replicated state of [`Subscriptions`]. A leg's snapshot stores these fields separately.
pub(super) struct SubscriptionsSnapshot {
    pub(super) standalone: Option<Notifier<Remaining>>,
    pub(super) referrals: Vec<Subscription<Remaining>>,
    pub(super) notifies: Vec<OwedNotify>,
}

impl Subscriptions {
    /// Creates the state of a leg whose initial request is this SUBSCRIBE.
    pub(super) fn standalone(subscribe: &Message) -> Self {
        Self {
            standalone: Some(Box::new(Notifier::new(subscribe))),
            ..Self::default()
        }
    }

    // ---- queries ----

    pub(super) fn is_standalone(&self) -> bool {
        self.standalone.is_some()
    }

    /// The method of the leg's initial request.
    pub(super) fn initial_method(&self) -> &'static Method {
        if self.is_standalone() {
            &Method::Subscribe
        } else {
            &Method::Invite
        }
    }

    /// Whether a REFER subscription exists or still owes a NOTIFY.
    pub(super) fn has_referrals(&self) -> bool {
        !self.referrals.is_empty()
    }

    pub(super) fn has_scheduled_notify(&self) -> bool {
        self.notify_at.is_some()
    }

    /// Whether nothing remains that would outlive the leg's end.
    pub(super) fn is_idle(&self) -> bool {
        !self.has_referrals() && !self.has_scheduled_notify()
    }

    /// Whether no NOTIFY is waiting to be sent. Never true for a standalone subscription.
    pub(super) fn is_quiescent(&self) -> bool {
        !self.is_standalone() && !self.referrals.owes_notify() && !self.has_scheduled_notify()
    }

    pub(super) fn forwards_events(&self) -> bool {
        self.forwards_events
    }

    /// When the next REFER subscription expires.
    pub(crate) fn refer_expiry(&self) -> Option<Instant> {
        self.referrals.next_deadline()
    }

    pub(super) fn next_deadline(&self, leg_ended: bool) -> Option<Instant> {
        let expiry = match &self.standalone {
            Some(notifier) if !leg_ended => notifier.deadline(),
            _ => None,
        };
        earliest(expiry, earliest(self.refer_expiry(), self.notify_at))
    }

    /// Whether a NOTIFY is due. A standalone subscription has only one in flight at a time.
    pub(super) fn owes_notify(
        &self,
        dialog: &Dialog,
        clients: &ClientTransactions,
        now: Instant,
    ) -> bool {
        if self.notify_at.is_some_and(|at| at > now) {
            return false;
        }

        match &self.standalone {
            Some(notifier) => {
                notifier.owes_notify()
                    && dialog.stage == DialogState::Confirmed
                    && !clients.has_open(&Method::Notify)
            }
            None => self.referrals.owes_notify(),
        }
    }

    // ---- commands ----

    /// Makes the leg report every NOTIFY and SUBSCRIBE of a package other than `refer` instead of
    /// rejecting it, and a REFER's NOTIFYs even after the leg has ended. A snapshot omits this.
    pub fn forward_events(&mut self) {
        self.forwards_events = true;
    }

    /// Reports the progress of a transfer; see [`ReferSubscriptions::notify`].
    pub(super) fn notify_referrer(&mut self, refer: u32, line: &str, last: bool, out: &mut Outbox) {
        self.referrals.notify(refer, line, last, out);
    }

    /// Sets the standalone subscription's state. Returns false if there is no such subscription, or
    /// it is terminating.
    pub(super) fn publish(&mut self, content_type: &str, body: Bytes) -> bool {
        match &mut self.standalone {
            Some(notifier) => notifier.publish(content_type, body),
            None => false,
        }
    }

    /// Terminates the standalone subscription with a final NOTIFY.
    pub(super) fn stop_standalone(&mut self, out: &mut Outbox) {
        if let Some(notifier) = &mut self.standalone {
            notifier.stop(out);
        }
    }

    /// Makes the standalone subscription send its state again, at `at` or else without delay.
    pub(super) fn repeat_notify(&mut self, at: Option<Instant>) {
        if let Some(notifier) = &mut self.standalone {
            notifier.request_notify();
            self.notify_at = at;
        }
    }

    pub(super) fn delay_notify(&mut self, at: Instant) {
        self.notify_at = Some(at);
    }

    /// Drops what does not outlive the leg. A BYE does not end REFER subscriptions.
    pub(super) fn on_leg_ended(&mut self, cause: EndCause) {
        if self.is_standalone() || !matches!(cause, EndCause::PeerBye | EndCause::OwnBye) {
            *self = Self {
                standalone: self.standalone.take(),
                ..Self::default()
            };
        }
    }

    // ---- timers ----

    /// Ends expired REFER subscriptions and clears an elapsed delay.
    pub(super) fn on_timeout(&mut self, leg_ended: bool, now: Instant, out: &mut Outbox) {
        self.referrals.on_timeout(leg_ended, now, out);
        self.notify_at = self.notify_at.filter(|at| *at > now);
    }

    /// Terminates the standalone subscription if it has expired.
    pub(super) fn expire_standalone(&mut self, now: Instant, out: &mut Outbox) {
        if let Some(notifier) = &mut self.standalone {
            notifier.on_timeout(now, out);
        }
    }

    // ---- requests from the peer ----

    /// Returns the rejection for a REFER that cannot be accepted; see
    /// [`ReferSubscriptions::admit`].
    pub(super) fn admit_refer(&self, refer: &Message) -> Result<(), Reply> {
        self.referrals.admit(refer)
    }

    /// See [`ReferSubscriptions::on_notify`].
    pub(super) fn on_notify(&mut self, notify: &Message, refer_pending: bool) -> Result<(), Reply> {
        self.referrals.on_notify(notify, refer_pending)
    }

    /// Refreshes or ends a subscription on an in-dialog SUBSCRIBE. Returns the granted seconds.
    pub(super) fn refresh(
        &mut self,
        subscribe: &Message,
        now: Instant,
        out: &mut Outbox,
    ) -> Result<u32, Reply> {
        match &mut self.standalone {
            Some(notifier) => notifier.refresh(subscribe, now),
            None => self.referrals.refresh(subscribe, now, out),
        }
    }

    /// Applies our 2xx to `request`, and completes its header fields, if the request is a SUBSCRIBE
    /// or REFER.
    pub(super) fn accept(&mut self, request: &Message, reply: &mut Cow<'_, Reply>) {
        if *request.method() == Method::Refer {
            self.referrals.accept(request, reply.to_mut());
        } else if *request.method() == Method::Subscribe
            && let Some(notifier) = &mut self.standalone
        {
            notifier.accept(request, reply.to_mut());
        }
    }

    /// Starts the subscription that a released 2xx to a SUBSCRIBE or REFER creates.
    pub(super) fn start(&mut self, sent: &SentResponse, leg_ended: bool, now: Instant) {
        let notify_now = match (&mut self.standalone, &sent.method) {
            (Some(notifier), Method::Subscribe) if !leg_ended => notifier.start(now),
            (_, Method::Refer) => self.referrals.start(sent.cseq, now),
            _ => false,
        };

        if notify_now {
            self.notify_at = Some(now);
        }
    }

    // ---- our requests ----

    /// Queues the next NOTIFY, if there is one.
    pub(super) fn send(
        &mut self,
        mut writer: RequestWriter<'_>,
        egress: Egress,
        leg_ended: bool,
        now: Instant,
    ) -> Result<(), CallError> {
        let retrying = self.transient_failures > 0;
        let content = match &mut self.standalone {
            Some(notifier) if !leg_ended => Some(notifier.next_notify(now)),
            _ => self.referrals.next_notify(retrying, now),
        };
        let Some(NotifyContent {
            event,
            subscription_state,
            body,
        }) = content
        else {
            return Ok(());
        };

        self.notify_at = None;
        let fields = [
            ("Event".to_owned(), event),
            ("Subscription-State".to_owned(), subscription_state),
        ];
        let body = as_body(&body);
        writer.write(
            Method::Notify,
            RequestPurpose::Notify,
            &fields,
            body,
            egress,
        )?;
        Ok(())
    }

    /// Handles the outcome of our REFER, which may start a subscription, or NOTIFY, which may end
    /// one. Returns why the leg ends, if it was a standalone subscription.
    pub(super) fn on_outcome(
        &mut self,
        outcome: &ClientOutcome<'_>,
        clients: &ClientTransactions,
        out: &mut Outbox,
    ) -> Option<EndCause> {
        let status = outcome.status;
        let retry_at = self.plan_retry(outcome);

        if let Some(notifier) = &mut self.standalone {
            if retry_at.is_none() {
                // A rejection or timeout ends the subscription (RFC 6665 4.2.2).
                return if status >= 300 {
                    Some(EndCause::Lost)
                } else {
                    notifier.end_cause()
                };
            }

            notifier.request_notify();
            self.notify_at = retry_at;
            return None;
        }

        let request = clients.find(outcome.id)?.message()?;
        match request.method() {
            Method::Notify if retry_at.is_some() => {
                self.referrals.retry_notify(&request, clients, out);
                self.notify_at = retry_at;
            }
            Method::Notify if status >= 300 => self.referrals.end(&request),
            Method::Refer => {
                let is_subscribed =
                    status < 300 && !outcome.response.is_some_and(declines_subscription);
                self.referrals
                    .on_refer_outcome(&request, is_subscribed, outcome.now);
            }
            _ => {}
        }
        None
    }

    /// Counts consecutive transient failures, and returns when to retry a NOTIFY that had this
    /// outcome, if at all. A transient failure does not end a subscription (RFC 6665 4.2.2);
    /// linphone responds 491 to a NOTIFY during a re-INVITE.
    fn plan_retry(&mut self, outcome: &ClientOutcome<'_>) -> Option<Instant> {
        let has_retry_after = |message: &Message| message.header(HeaderName::RetryAfter).is_some();
        let is_transient = outcome.status == 491
            || (outcome.status >= 500 && outcome.response.is_some_and(has_retry_after));
        if !is_transient {
            self.transient_failures = 0;
            return None;
        }

        self.transient_failures = self.transient_failures.saturating_add(1);
        (self.transient_failures <= TRIES_MAX).then(|| after(outcome.now, RETRY_DELAY))
    }

    // ---- snapshots ----

    pub(super) fn snapshot(&self, dialog: &Dialog, now: Instant) -> SubscriptionsSnapshot {
        let has_2xx = dialog.stage == DialogState::Confirmed;
        let (referrals, notifies) = self.referrals.snapshot(now);

        SubscriptionsSnapshot {
            standalone: self
                .standalone
                .as_ref()
                .map(|notifier| notifier.snapshot(has_2xx, now)),
            referrals,
            notifies,
        }
    }

    /// Restores the subscriptions. A NOTIFY that the snapshot owes is due at once.
    pub(super) fn restore(
        snapshot: SubscriptionsSnapshot,
        leg_ended: bool,
        snapshot_at: Instant,
    ) -> Self {
        let standalone = snapshot.standalone.as_ref();
        let standalone_owes = !leg_ended && standalone.is_some_and(Notifier::is_owed);
        let owes_notify = standalone_owes || !snapshot.notifies.is_empty();

        Self {
            standalone: standalone
                .map(|notifier| Box::new(Notifier::restore(notifier, snapshot_at))),
            referrals: ReferSubscriptions::restore(
                &snapshot.referrals,
                snapshot.notifies,
                snapshot_at,
            ),
            notify_at: owes_notify.then_some(snapshot_at),
            ..Self::default()
        }
    }
}
