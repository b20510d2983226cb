//! Target refreshes after a takeover (SIP.md S1.2) and session refreshes (RFC 4028).
//!
//! A refresh is an UPDATE without SDP if the peer allows UPDATE, otherwise a re-INVITE with the
//! last SDP, byte for byte (RFC 3261 14.1, RFC 3311 5.1). A *target refresh* gives the peer the
//! Contact of the call's new owner. Whether one is needed is decided outside the leg. A *session
//! refresh* restarts the session timer.
//!
//! Either request does both jobs, so [`Refresher`] schedules at most one, and a target refresh has
//! precedence. It retries after glare and transient failures, and falls back to a re-INVITE if the
//! peer rejects UPDATE.

use std::borrow::Cow;

use callring_base::time::{Duration, Instant};

use super::client_transaction::{ClientOutcome, ClientTx, RequestPurpose};
use super::error::CallError;
use super::session_timer::{SessionTimerState, TimerPreference};
use super::uac::{Egress, PendingRequest, RequestWriter};
use crate::dialog::session_timer::SessionTimer;
use crate::dialog::{Dialog, DialogRole, is_session_refresh};
use crate::header::HeaderName;
use crate::message::Message;
use crate::method::Method;
use crate::transaction::timer::{after, earliest};

/// The delay before a blocked refresh is tried again.
pub(super) const BLOCKED_RETRY: Duration = Duration::from_secs(1);

/// The retry delay after a 481 from a peer that may not have received our 2xx yet.
const UNKNOWN_DIALOG_RETRY: Duration = Duration::from_secs(4);

/// The maximum number of attempts after transient failures. The peer then keeps the old target.
const TRIES_MAX: u8 = 6;

/// The maximum number of attempts after 491. The peer may be sending a request of its own to the
/// dead previous owner. It then rejects ours until its request times out, after 64*T1.
const GLARES_MAX: u8 = 12;
/// The extra back-off per 491, so that all attempts together outlast 64*T1.
const GLARE_STEP: Duration = Duration::from_millis(500);

/// The retry delay after a session refresh has timed out.
const TIMEOUT_RETRY: Duration = Duration::from_secs(60);

/// The time for which a refresh in flight is not due again: twice the transaction timeout.
const IN_FLIGHT_DELAY: Duration = Duration::from_secs(64);

/// What a refresh is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RefreshKind {
    /// To give the peer our current Contact.
    Target,
    /// Only to restart the session timer.
    Session,
}

/// A refresh that is due at some time, or under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Refresh {
    /// When the next attempt is due.
    at: Instant,
    /// The number of attempts sent so far.
    tries: u8,
    /// The peer listed UPDATE in Allow but rejected it, or the refresh must carry an offer.
    needs_reinvite: bool,
    kind: RefreshKind,
}

impl Refresh {
    /// The first attempt of a target refresh.
    const fn target(at: Instant) -> Self {
        Self {
            at,
            tries: 0,
            needs_reinvite: false,
            kind: RefreshKind::Target,
        }
    }

    /// The first attempt of a session refresh.
    const fn session(at: Instant) -> Self {
        Self {
            kind: RefreshKind::Session,
            ..Self::target(at)
        }
    }
}

/// A leg's next refresh and its session timer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Refresher {
    /// The scheduled refresh. Not replicated: a new owner schedules its own.
    refresh: Option<Refresh>,
    session: SessionTimerState,
}

/// What [`Refresher::send`] has done.
pub(super) enum RefreshSend {
    /// The request is built, and is sent once the call's state is replicated.
    Queued,
    /// No refresh was scheduled.
    NotScheduled,
    /// The refresh was dropped, because it must be a re-INVITE and there is no SDP for one.
    NoSdp,
}

/// The result of one refresh attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RefreshOutcome {
    /// The peer has the session.
    Accepted,
    /// Another attempt is scheduled.
    Retry,
    /// The peer rejected the refresh or did not respond.
    Failed,
    /// The peer does not have the dialog.
    Lost,
}

impl Refresher {
    /// Schedules a target refresh in place of any other. A re-INVITE that was required and has not
    /// been sent yet stays required.
    pub(super) fn plan_target_refresh(&mut self, at: Instant) {
        let needs_reinvite = self
            .refresh
            .is_some_and(|refresh| refresh.needs_reinvite && refresh.tries == 0);
        self.refresh = Some(Refresh {
            needs_reinvite,
            ..Refresh::target(at)
        });
    }

    /// Makes the scheduled target refresh a re-INVITE.
    pub(super) fn require_offer(&mut self) {
        if let Some(refresh) = &mut self.refresh
            && refresh.kind == RefreshKind::Target
        {
            refresh.needs_reinvite = true;
        }
    }

    /// Schedules a session refresh (RFC 4028), unless a target refresh is already scheduled.
    fn plan_session_refresh(&mut self, at: Instant) {
        if !self.has_target_refresh() {
            self.refresh = Some(Refresh::session(at));
        }
    }

    /// Schedules the session refresh at the timer's refresh time.
    fn plan_from_timer(&mut self) {
        if let Some(at) = self.session.timer().and_then(|timer| timer.refresh_at()) {
            self.plan_session_refresh(at);
        }
    }

    pub(super) fn has_target_refresh(&self) -> bool {
        self.refresh
            .is_some_and(|refresh| refresh.kind == RefreshKind::Target)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.refresh.is_some_and(|refresh| refresh.at <= now)
    }

    /// Whether our session refresh is overdue, as after a period in which no member ran the call.
    #[must_use]
    pub fn is_overdue(&self, now: Instant) -> bool {
        let at = self.session.timer().and_then(|timer| timer.refresh_at());
        at.is_some_and(|at| at <= now)
    }

    /// Whether the scheduled refresh can be an UPDATE.
    pub(super) fn allows_update(&self, dialog: &Dialog) -> bool {
        dialog.allows(&Method::Update)
            && !self.refresh.is_some_and(|refresh| refresh.needs_reinvite)
    }

    /// Postpones the scheduled refresh.
    pub(super) fn delay(&mut self, at: Instant) {
        if let Some(refresh) = &mut self.refresh {
            refresh.at = at;
        }
    }

    /// Queues the scheduled refresh, if any. After an error, the refresh is dropped.
    pub(super) fn send(
        &mut self,
        writer: &mut RequestWriter<'_>,
        egress: Egress,
        now: Instant,
    ) -> Result<RefreshSend, CallError> {
        let allows_update = self.allows_update(writer.dialog);
        let Some(refresh) = self.refresh.take() else {
            return Ok(RefreshSend::NotScheduled);
        };

        let fields = self.session.with_timer_fields(&[]);
        // If a previous owner made an offer and never saw its outcome, the peer may or may not have
        // applied it. That offer must be repeated unchanged.
        let agreed = &writer.dialog.session.local;
        let local_sdp = writer.negotiation.unsettled().unwrap_or(agreed).clone();

        // A re-INVITE is preferred in two cases. First, the peer may ignore the Contact of an
        // UPDATE (`is_moved_by_update` is false). Second, a previous owner may have sent a
        // re-INVITE on a connection that is now lost, so that we never see its 2xx. A new re-INVITE
        // reveals when that transaction is over: unlike an UPDATE, it is rejected until the peer
        // has responded to the earlier one (SIP.md S4).
        let may_miss_2xx =
            |client: &ClientTx| client.is_abandoned_reinvite() && client.flow.is_stream();
        let prefers_reinvite =
            !writer.dialog.is_moved_by_update() || writer.clients.iter().any(may_miss_2xx);

        // A re-INVITE without SDP would make the peer send a new offer.
        let can_reinvite = !local_sdp.is_empty();
        let (method, body) = if can_reinvite && (prefers_reinvite || !allows_update) {
            (
                Method::Invite,
                Some(("application/sdp", local_sdp.as_ref())),
            )
        } else if allows_update {
            (Method::Update, None)
        } else {
            return Ok(RefreshSend::NoSdp);
        };
        writer.write(method, RequestPurpose::Refresh, &fields, body, egress)?;

        // While the refresh is in flight, its response decides what happens next.
        self.refresh = Some(Refresh {
            at: after(now, IN_FLIGHT_DELAY),
            tries: refresh.tries.saturating_add(1),
            ..refresh
        });
        Ok(RefreshSend::Queued)
    }

    /// Adds Session-Expires and Min-SE to the header fields of our re-INVITE or UPDATE; see
    /// [`SessionTimerState::with_timer_fields`].
    pub(super) fn add_timer_fields<'a>(
        &self,
        fields: &'a [(String, String)],
    ) -> Cow<'a, [(String, String)]> {
        self.session.with_timer_fields(fields)
    }

    /// Returns the session timer for our 2xx to `request`; see [`SessionTimerState::negotiate`].
    pub(super) fn negotiate(
        &mut self,
        request: &Message,
        preference: Option<TimerPreference>,
    ) -> Option<SessionTimer> {
        self.session.negotiate(request, preference)
    }

    /// Applies the 2xx to our INVITE or UPDATE to the session timer.
    pub(super) fn on_2xx_received(&mut self, client: &ClientTx, response: &Message, now: Instant) {
        self.session
            .on_2xx_received(|| client.message(), response, now);
    }

    /// Returns the request with a longer session interval (RFC 4028 7.3), or `None` if a retry
    /// cannot help.
    pub(super) fn retry_after_422(
        &mut self,
        client: &ClientTx,
        response: &Message,
    ) -> Option<PendingRequest> {
        if !is_session_refresh(&client.method) {
            return None;
        }

        let mut retry = PendingRequest::from_transaction(client)?;
        for (name, value) in self.session.on_422(&client.message()?, response)? {
            retry.replace(&name, &value);
        }
        Some(retry)
    }

    /// Drops the scheduled refresh and sets the timer, because another transaction has refreshed
    /// the session.
    pub(super) fn reset(&mut self, timer: Option<SessionTimer>) {
        self.refresh = None;
        self.session.on_2xx_queued(timer);
    }

    /// Replaces the scheduled session refresh after the timer has changed.
    pub(super) fn replan(&mut self) {
        self.refresh
            .take_if(|refresh| refresh.kind == RefreshKind::Session);
        self.plan_from_timer();
    }

    /// Starts the timer when our 2xx is sent.
    pub(super) fn start(&mut self, now: Instant) {
        self.session.restart(now);
        self.plan_from_timer();
    }

    /// Whether a refresh is scheduled or under way.
    pub(super) fn has_refresh(&self) -> bool {
        self.refresh.is_some()
    }

    /// Evaluates the outcome of a refresh. `backoff` is the delay after a first 491. `unacked` is
    /// true if our 2xx is still waiting for its ACK.
    pub(super) fn on_outcome(
        &mut self,
        outcome: &ClientOutcome<'_>,
        backoff: Duration,
        unacked: bool,
    ) -> RefreshOutcome {
        let Some(mut refresh) = self.refresh.take() else {
            return RefreshOutcome::Retry;
        };
        let ClientOutcome { status, now, .. } = *outcome;

        // Any response but 408 and 481 proves that the peer is alive, which is enough when we are
        // the refresher.
        let alive = !matches!(status, 408 | 481);
        if alive && self.session.we_refresh() {
            self.session.restart(now);
        }

        let wait = match status {
            200..=299 => {
                self.plan_from_timer();
                return RefreshOutcome::Accepted;
            }
            491 => {
                let extra = GLARE_STEP.saturating_mul(refresh.tries.saturating_sub(1).into());
                backoff.saturating_add(extra)
            }
            500 | 503 => retry_after(outcome.response),
            // The peer does not support UPDATE after all, so retry with a re-INVITE.
            405 | 501 if !refresh.needs_reinvite => {
                refresh.needs_reinvite = true;
                Duration::ZERO
            }
            // The peer has not received our 2xx yet, so it has no dialog.
            481 if unacked => UNKNOWN_DIALOG_RETRY,
            // The peer has dropped the dialog (RFC 3261 12.2.1.2).
            481 => return RefreshOutcome::Lost,
            // The session ends only at its expiry (RFC 4028 10), not after a minute's network
            // outage.
            408 if self.session.we_refresh() => {
                self.plan_session_refresh(after(now, TIMEOUT_RETRY));
                return RefreshOutcome::Failed;
            }
            // A permanent rejection or a timeout. A timeout ends nothing: a firewall may pass only
            // the peer's own transactions.
            _ => {
                self.plan_from_timer();
                return RefreshOutcome::Failed;
            }
        };

        let tries_max = if status == 491 { GLARES_MAX } else { TRIES_MAX };
        if refresh.tries >= tries_max {
            self.plan_from_timer();
            return RefreshOutcome::Failed;
        }

        refresh.at = after(now, wait);
        self.refresh = Some(refresh);
        RefreshOutcome::Retry
    }

    /// When to send BYE if the session is not refreshed, which is shortly before it expires (RFC
    /// 4028 10).
    pub(super) fn expires_at(&self) -> Option<Instant> {
        self.session.timer().and_then(|timer| timer.bye_at())
    }

    /// Whether there is a session timer and we are its refresher.
    pub(super) fn we_refresh(&self) -> bool {
        self.session.we_refresh()
    }

    /// Postpones the BYE, which normally precedes the session's expiry, to the expiry itself.
    pub(super) fn postpone_bye(&mut self) {
        self.session.postpone_bye();
    }

    /// When the refresh or the session's expiry is due. The expiry is ignored if a BYE is already
    /// wanted.
    pub(super) fn next_deadline(&self, bye_wanted: bool) -> Option<Instant> {
        let refresh = self.refresh.map(|refresh| refresh.at);
        let expiry = if bye_wanted { None } else { self.expires_at() };
        earliest(refresh, expiry)
    }

    /// Whether the only scheduled refresh is the regular one, which `restore` would recreate.
    pub(super) fn has_only_regular_refresh(&self) -> bool {
        let planned = self.session.timer().and_then(|timer| timer.refresh_at());
        self.refresh == planned.map(Refresh::session)
    }

    pub(super) fn snapshot(&self) -> SessionTimerState {
        self.session
    }

    pub(super) fn restore(session: SessionTimerState) -> Self {
        let mut refresher = Self {
            refresh: None,
            session,
        };
        refresher.plan_from_timer();
        refresher
    }
}

/// The delay after a 491: 2.1 to 4 s for the side that generated the Call-ID, otherwise 0 to 2 s,
/// in steps of 10 ms (RFC 3261 14.1).
pub(super) fn glare_backoff(role: DialogRole, random: u64) -> Duration {
    let steps = match role {
        DialogRole::Uac => (random % 191).saturating_add(210),
        DialogRole::Uas => random % 201,
    };
    Duration::from_millis(steps.saturating_mul(10))
}

/// Parses Retry-After (RFC 3261 20.33), clamped to between 1 and 30 seconds.
fn retry_after(response: Option<&Message>) -> Duration {
    let value = response.and_then(|response| response.header(HeaderName::RetryAfter));
    let digits = |value: &str| {
        let end = value.find(|c: char| !c.is_ascii_digit());
        value.get(..end.unwrap_or(value.len()))?.parse().ok()
    };

    let seconds: u64 = value.and_then(digits).unwrap_or(2);
    Duration::from_secs(seconds.clamp(1, 30))
}

#[cfg(test)]
mod tests {
    use super::*;

    // The two ranges must not overlap, or the sides could collide again (RFC 3261 14.1).
    #[test]
    fn glare_is_2_1_to_4_s_for_the_owner_and_up_to_2_s_for_the_other() {
        for random in 0..1_000 {
            let (owner, other) = (
                glare_backoff(DialogRole::Uac, random).as_millis(),
                glare_backoff(DialogRole::Uas, random).as_millis(),
            );
            assert!((2_100..=4_000).contains(&owner) && owner % 10 == 0);
            assert!(other <= 2_000 && other % 10 == 0);
        }
    }
}
