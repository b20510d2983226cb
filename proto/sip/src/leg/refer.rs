//! Implicit subscriptions created by an in-dialog REFER (RFC 3515, RFC 6665, RFC 4488). Ending one
//! does not end the call, and a BYE does not end them (RFC 5057 4, 5).
//!
//! The REFER's CSeq identifies its subscription (RFC 3515 2.4.6). We are the notifier for a REFER
//! that we accept, and the subscriber for one that we send. The application carries out the
//! transfer and reports its progress as status lines, which wait here until a NOTIFY carries them.
//! Methods return a rejection for a request that they cannot accept.

use bytes::Bytes;
use callring_base::limits::SUBSCRIPTIONS_PER_CALL_MAX;
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};

use super::client_transaction::ClientTx;
use super::client_transactions::ClientTransactions;
use super::notifier::{NotifyContent, expiry};
use super::outbox::Outbox;
use super::reply::Reply;
use crate::capabilities::EVENTS;
use crate::header::{HeaderName, Params};
use crate::message::Message;
use crate::method::Method;
use crate::scan;
use crate::transaction::timer::Remaining;

/// The default and maximum duration of a REFER subscription in seconds.
const EXPIRES_S: u32 = 180;

/// The ID of an Event header without an `id` parameter. It matches any REFER subscription.
const ANY_ID: u32 = 0;

/// The initial sipfrag for a REFER (RFC 3515 2.4.5).
const TRYING: &str = "SIP/2.0 100 Trying";

/// A REFER subscription. `T` is [`Instant`] in memory and [`Remaining`] in a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Subscription<T = Instant> {
    /// The REFER's CSeq.
    id: u32,
    /// True if we are the notifier, and false if we are the subscriber.
    we_notify: bool,
    /// The expiry time; `None` until the REFER's 2xx is released.
    ends: Option<T>,
}

impl Subscription {
    /// Whether we accepted the REFER but its 2xx is not yet released.
    fn is_unstarted(&self) -> bool {
        self.we_notify && self.ends.is_none()
    }

    /// Whether the REFER with CSeq `refer` created this subscription, and we are its notifier.
    fn notifies_for(&self, refer: u32) -> bool {
        self.we_notify && self.id == refer
    }

    /// Whether the `id` of an Event header selects this subscription.
    fn matches_event_id(&self, id: u32) -> bool {
        id == ANY_ID || self.id == id
    }

    fn snapshot(&self, now: Instant) -> Subscription<Remaining> {
        let ends = self.ends.unwrap_or_else(|| expiry(now, EXPIRES_S));
        Subscription {
            id: self.id,
            we_notify: self.we_notify,
            ends: Some(Remaining::until(ends, now)),
        }
    }

    fn restore(snapshot: &Subscription<Remaining>, now: Instant) -> Self {
        Self {
            id: snapshot.id,
            we_notify: snapshot.we_notify,
            ends: snapshot.ends.map(|remaining| remaining.from(now)),
        }
    }
}

/// A NOTIFY that is to be sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OwedNotify {
    /// The subscription's ID.
    id: u32,
    /// Subscription-State without `expires`.
    state: String,
    /// The sipfrag's status line.
    line: String,
}

impl OwedNotify {
    /// Reconstructs the entry from a sent NOTIFY.
    fn from_sent(notify: &Message) -> Self {
        let value = notify
            .header(HeaderName::SubscriptionState)
            .unwrap_or_default();
        let (state, _) = value.split_once(";expires=").unwrap_or((value, ""));
        let line = String::from_utf8_lossy(notify.body());

        Self {
            id: refer_id(notify).unwrap_or(ANY_ID),
            state: state.to_owned(),
            line: line.trim_end().to_owned(),
        }
    }

    /// The initial NOTIFY (RFC 3515 2.4.4).
    fn first(id: u32) -> Self {
        Self {
            id,
            state: "active".to_owned(),
            line: TRYING.to_owned(),
        }
    }
}

/// Returns the REFER id in the Event header, or `None` for another package. A missing id, which
/// means the only subscription, gives [`ANY_ID`].
fn refer_id(message: &Message) -> Option<u32> {
    let value = message.header(HeaderName::Event)?;
    let (package, params) = scan::cut_before(value, b';');
    let id = Params::new(params).value("id").and_then(scan::number);
    let id = id.and_then(|id| u32::try_from(id).ok()).unwrap_or(ANY_ID);

    // `EVENTS` is "refer".
    scan::trim(package)
        .eq_ignore_ascii_case(EVENTS)
        .then_some(id)
}

/// Whether a NOTIFY or SUBSCRIBE names an event package other than `refer`.
pub(super) fn is_other_package(request: &Message) -> bool {
    request.header(HeaderName::Event).is_some() && refer_id(request).is_none()
}

/// Whether a REFER or its 2xx has `Refer-Sub: false` (RFC 4488 4).
pub(super) fn declines_subscription(message: &Message) -> bool {
    message.header_named("Refer-Sub").is_some_and(is_false)
}

/// Whether a Refer-Sub value is `false`. Tokens are case-insensitive (RFC 3261 7.3.1).
fn is_false(value: &str) -> bool {
    let token = value.split(';').next().unwrap_or_default();
    token.trim().eq_ignore_ascii_case("false")
}

/// The REFER subscriptions of a dialog, in both directions.
#[derive(Clone, Debug, Default)]
pub(super) struct ReferSubscriptions {
    list: Vec<Subscription>,
    /// Pending NOTIFYs.
    notifies: Vec<OwedNotify>,
    /// The final NOTIFY has overtaken the response to our REFER. Not replicated.
    terminated_early: bool,
}

impl ReferSubscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty() && self.notifies.is_empty()
    }

    // ---- requests from the peer ----

    /// Checks the subscription limit, and that a REFER has exactly one Refer-To (RFC 3515 2.4.2).
    pub(super) fn admit(&self, refer: &Message) -> Result<(), Reply> {
        let full = self.list.len() >= SUBSCRIPTIONS_PER_CALL_MAX;
        match refer.values(HeaderName::ReferTo).count() {
            1 if full => Err(Reply::new(503).header("Retry-After", "10")),
            1 => Ok(()),
            _ => Err(Reply::new(400)),
        }
    }

    /// Creates the subscription for an accepted REFER, unless `Refer-Sub: false` suppresses it (RFC
    /// 4488 4).
    pub(super) fn accept(&mut self, refer: &Message, reply: &mut Reply) {
        let is_refer_sub = |(name, _): &&(String, String)| name.eq_ignore_ascii_case("Refer-Sub");
        let refer_sub = reply.headers.iter().find(is_refer_sub);
        if refer_sub.is_some_and(|(_, value)| is_false(value)) {
            return; // suppressed by the application
        }

        if declines_subscription(refer) {
            reply.headers.push(("Refer-Sub".into(), "false".into()));
            return;
        }

        self.list.push(Subscription {
            id: refer.cseq_number(),
            we_notify: true,
            ends: None,
        });
    }

    /// Starts the subscription when the REFER's 2xx is released. Returns true if a NOTIFY must
    /// follow at once (RFC 3515 2.4.4).
    pub(super) fn start(&mut self, refer: u32, now: Instant) -> bool {
        let unstarted = self
            .list
            .iter_mut()
            .find(|subscription| subscription.is_unstarted() && subscription.id == refer);
        let Some(unstarted) = unstarted else {
            return false;
        };

        unstarted.ends = Some(expiry(now, EXPIRES_S));
        self.notifies.insert(0, OwedNotify::first(refer));
        true
    }

    /// Refreshes or ends a subscription on an in-dialog SUBSCRIBE (RFC 6665 4.2.1). Returns the
    /// granted seconds.
    pub(super) fn refresh(
        &mut self,
        subscribe: &Message,
        now: Instant,
        out: &mut Outbox,
    ) -> Result<u32, Reply> {
        let id = refer_id(subscribe).ok_or_else(unknown_package)?;
        let found = self
            .list
            .iter_mut()
            .find(|subscription| subscription.we_notify && subscription.matches_event_id(id))
            .ok_or_else(|| Reply::new(481))?;

        let seconds = subscribe.expires().unwrap_or(EXPIRES_S).min(EXPIRES_S);
        found.ends = Some(expiry(now, seconds));

        let id = found.id;
        if seconds == 0 {
            self.list
                .retain(|subscription| !subscription.notifies_for(id));
            self.push_notify(id, "terminated;reason=timeout", TRYING, out);
        } else {
            self.push_notify(id, "active", TRYING, out);
        }
        Ok(seconds)
    }

    /// Checks a received NOTIFY: 489 for another package, 481 for an unknown subscription (RFC 6665
    /// 4.1.3). It is also accepted while our REFER is pending, because it may overtake the 2xx.
    pub(super) fn on_notify(&mut self, notify: &Message, refer_pending: bool) -> Result<(), Reply> {
        let id = refer_id(notify).ok_or_else(unknown_package)?;
        let is_selected = |subscription: &Subscription| {
            !subscription.we_notify && subscription.matches_event_id(id)
        };
        let exists = self.list.iter().any(is_selected);
        if !exists && !refer_pending {
            return Err(Reply::new(481));
        }

        let state = notify.header(HeaderName::SubscriptionState);
        let (state, _) = scan::cut_before(state.unwrap_or_default(), b';');
        if scan::trim(state).eq_ignore_ascii_case("terminated") {
            self.list.retain(|subscription| !is_selected(subscription));
            self.terminated_early |= !exists;
        }
        Ok(())
    }

    // ---- outcomes of our requests ----

    /// Creates the subscription for our REFER, unless the peer has already terminated it.
    /// `is_subscribed` is true if the REFER got a 2xx without `Refer-Sub: false`.
    pub(super) fn on_refer_outcome(&mut self, refer: &Message, is_subscribed: bool, now: Instant) {
        let terminated_early = std::mem::take(&mut self.terminated_early);
        if terminated_early || !is_subscribed {
            return;
        }

        self.list.push(Subscription {
            id: refer.cseq_number(),
            we_notify: false,
            ends: Some(expiry(now, EXPIRES_S)),
        });
    }

    /// Ends the subscription, but not the call, after a rejected NOTIFY (RFC 6665 4.2.2). Each side
    /// has its own CSeq numbers, so a subscription in the other direction may have the same ID.
    pub(super) fn end(&mut self, notify: &Message) {
        if let Some(id) = refer_id(notify) {
            self.list
                .retain(|subscription| !subscription.notifies_for(id));
        }
    }

    /// Queues a NOTIFY again, unless a newer one is queued or in flight.
    pub(super) fn retry_notify(
        &mut self,
        notify: &Message,
        clients: &ClientTransactions,
        out: &mut Outbox,
    ) {
        let retry = OwedNotify::from_sent(notify);
        let is_newer = |client: &ClientTx| {
            client.method == Method::Notify
                && client.is_open()
                && client.message().is_some_and(|sent| {
                    sent.cseq_number() > notify.cseq_number() && refer_id(&sent) == Some(retry.id)
                })
        };
        if self.notifies.iter().any(|owed| owed.id == retry.id) || clients.iter().any(is_newer) {
            return;
        }

        let is_active = self
            .list
            .iter()
            .any(|subscription| subscription.notifies_for(retry.id));
        if is_active || retry.state.starts_with("terminated") {
            self.notifies.push(retry);
            out.mark_changed();
        }
    }

    // ---- notifications ----

    /// Queues a NOTIFY with a status line for a REFER. `last` terminates the subscription. Does
    /// nothing if it has already ended.
    pub(super) fn notify(&mut self, refer: u32, line: &str, last: bool, out: &mut Outbox) {
        let is_for_refer = |subscription: &Subscription| subscription.notifies_for(refer);
        if !self.list.iter().any(is_for_refer) {
            return;
        }

        if last {
            self.list.retain(|subscription| !is_for_refer(subscription));
            self.push_notify(refer, "terminated;reason=noresource", line, out);
        } else {
            self.push_notify(refer, "active", line, out);
        }
    }

    /// Adds a NOTIFY to the end of the queue.
    fn push_notify(&mut self, id: u32, state: &str, line: &str, out: &mut Outbox) {
        self.notifies.push(OwedNotify {
            id,
            state: state.to_owned(),
            line: line.to_owned(),
        });
        out.mark_changed();
    }

    /// Ends the expired subscriptions. A subscriber that has left the call is not notified, because
    /// most have dropped the dialog by then.
    pub(super) fn on_timeout(&mut self, leg_ended: bool, now: Instant, out: &mut Outbox) {
        let has_expired =
            |subscription: &Subscription| subscription.ends.is_some_and(|ends| ends <= now);
        let expired: Vec<Subscription> = self.list.iter().copied().filter(has_expired).collect();
        self.list.retain(|subscription| !has_expired(subscription));
        out.mark_changed_if(!expired.is_empty());

        for subscription in expired
            .iter()
            .filter(|subscription| subscription.we_notify && !leg_ended)
        {
            self.push_notify(subscription.id, "terminated;reason=timeout", TRYING, out);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.list
            .iter()
            .filter_map(|subscription| subscription.ends)
            .min()
    }

    /// Whether a NOTIFY is to be sent. It must not overtake the 2xx to its REFER.
    pub(super) fn owes_notify(&self) -> bool {
        let awaits_2xx = |id| {
            self.list
                .iter()
                .any(|subscription| subscription.is_unstarted() && subscription.id == id)
        };
        self.notifies
            .first()
            .is_some_and(|first| !awaits_2xx(first.id))
    }

    /// Takes the next NOTIFY. `retrying` is true if the previous one failed transiently.
    pub(super) fn next_notify(&mut self, retrying: bool, now: Instant) -> Option<NotifyContent> {
        if self.notifies.is_empty() {
            return None;
        }

        let mut next = self.notifies.remove(0);
        // After a failure, skip to the subscription's latest state.
        while retrying && let Some(at) = self.notifies.iter().position(|other| other.id == next.id)
        {
            next = self.notifies.remove(at);
        }

        let OwedNotify {
            id,
            mut state,
            line,
        } = next;
        let subscription = self
            .list
            .iter()
            .find(|subscription| subscription.notifies_for(id));
        if let Some(ends) = subscription.and_then(|subscription| subscription.ends) {
            state.push_str(&format!(";expires={}", ends.since(now).as_secs()));
        }

        let body = Bytes::from(format!("{line}\r\n"));
        Some(NotifyContent {
            event: format!("refer;id={id}"),
            subscription_state: state,
            body: Some(("message/sipfrag;version=2.0".to_owned(), body)),
        })
    }

    // ---- snapshots ----

    /// Returns the subscriptions and owed NOTIFYs. A queued 2xx is stored as sent.
    pub(super) fn snapshot(&self, now: Instant) -> (Vec<Subscription<Remaining>>, Vec<OwedNotify>) {
        // The 2xx that is stored as sent would have been followed by the initial NOTIFY.
        let mut notifies = Vec::new();
        for subscription in &self.list {
            if subscription.is_unstarted() {
                notifies.push(OwedNotify::first(subscription.id));
            }
        }
        notifies.extend_from_slice(&self.notifies);

        let list = self
            .list
            .iter()
            .map(|subscription| subscription.snapshot(now));
        (list.collect(), notifies)
    }

    pub(super) fn restore(
        list: &[Subscription<Remaining>],
        notifies: Vec<OwedNotify>,
        snapshot_at: Instant,
    ) -> Self {
        let list = list
            .iter()
            .map(|subscription| Subscription::restore(subscription, snapshot_at));
        Self {
            list: list.collect(),
            notifies,
            terminated_early: false,
        }
    }
}

/// The rejection of a request for another event package (RFC 6665 8.2.1).
fn unknown_package() -> Reply {
    Reply::new(489).header("Allow-Events", EVENTS)
}
