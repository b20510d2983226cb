//! The initial INVITE of an outgoing leg: its ring timeout, CANCEL, retries and target failover
//! (RFC 3261 8.1.1, 9.1, 12.1.2, 13.2.2; RFC 3263 4.3; RFC 4028 7.3).
//!
//! [`DialState`] lives as long as the leg, because another fork may still answer the INVITE.
//! [`Dialler`] applies it to the INVITE's transaction.
//!
//! If the next hop is a host name, the leg waits for resolution and then tries each target in turn
//! with the same INVITE. It moves on after a 503, or if a target is *silent*: it has sent no
//! response at all in time. A late 2xx from an earlier target creates an unwanted dialog, and a
//! late provisional response triggers a CANCEL (`SipCall::on_response`).

use bytes::Bytes;
use callring_base::limits::{T1_X64, TARGET_SILENCE};
use callring_base::time::{Duration, Instant, millis};
use serde::{Deserialize, Serialize};

use super::client_transaction::{ClientTx, RequestPurpose};
use super::client_transactions::ClientTransactions;
use super::dial::Dial;
use super::outbox::Outbox;
use super::uac::PendingRequest;
use crate::dialog::offer::Negotiation;
use crate::dialog::{Dialog, DialogState, Session, next_hop_uri, sdp_of};
use crate::effect::{ClientRequestId, EndCause, Event};
use crate::message::Message;
use crate::method::Method;
use crate::resolve::{Target, TargetSet};
use crate::transaction::timer::{Remaining, after, earliest};
use crate::uri::Uri;

/// The state of the CANCEL for an initial INVITE.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum CancelState<T> {
    /// Not cancelled.
    No,
    /// Waiting for a provisional response (RFC 3261 9.1).
    Wanted,
    /// The CANCEL is queued (`None`), or has been sent and this is the deadline for the INVITE's
    /// final response.
    Sent(Option<T>),
}

/// The state of an initial INVITE beyond its transaction. `T` is [`Instant`] in memory and
/// [`Remaining`] in a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DialState<T = Instant> {
    /// The INVITE's Request-URI and Route values, from which each fork and retry starts.
    target: String,
    routes: Vec<String>,
    max_forwards: u8,
    /// The ring timeout in milliseconds.
    ring_ms: u32,
    /// The ring deadline; `None` until the INVITE is released.
    rings_until: Option<T>,
    cancel: CancelState<T>,
    /// A 2xx has arrived.
    answered: bool,
    /// The INVITE was retried after a 422.
    retried: bool,
    /// The INVITE to send or retry. A record stores it separately, in [`PendingInviteSnapshot`].
    #[serde(skip)]
    unsent: Option<UnsentInvite>,
    /// The resolved targets, if the next hop is a host name. A record stores them in
    /// [`PendingInviteSnapshot`] too.
    #[serde(skip)]
    target_set: Option<TargetSet>,
    /// Whether the application has an alternative destination. Not replicated.
    #[serde(skip)]
    has_alternative: bool,
    /// See [`Dial::is_emergency`]. Not replicated.
    #[serde(skip)]
    is_emergency: bool,
    /// Whether the INVITE goes to a registered binding. Not replicated.
    #[serde(skip)]
    is_to_binding: bool,
    /// When to give up on a target that has sent no response at all. Not replicated.
    #[serde(skip)]
    silent_until: Option<Instant>,
}

/// An attempt of the initial INVITE that is waiting to be sent.
#[derive(Clone, Debug, PartialEq)]
struct UnsentInvite {
    request: PendingRequest,
    /// When to send it; `None` while its next hop is being resolved.
    due: Option<Instant>,
}

/// How long before the end of `TARGET_SILENCE` a target counts as unresponsive. An attempt to
/// connect to a dead host fails within this time, and so ends the wait early.
const UNRESPONSIVE_MARGIN: Duration = Duration::from_millis(1_500);

/// A due time that has always passed.
const AT_ONCE: Instant = Instant::START;

/// The unsent INVITE and its ordered targets, stored beside a leg's snapshot. A member that takes
/// the call over keeps this order and does not repeat the random selection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingInviteSnapshot {
    unsent: Option<PendingRequest>,
    targets: Option<TargetSet>,
}

impl DialState {
    pub(super) fn new(dial: &Dial) -> Self {
        Self {
            target: dial.target.clone(),
            routes: dial.routes.clone(),
            max_forwards: dial.max_forwards,
            ring_ms: millis(dial.ring_timeout),
            rings_until: None,
            cancel: CancelState::No,
            answered: false,
            retried: false,
            unsent: None,
            target_set: None,
            has_alternative: dial.has_alternative,
            is_emergency: dial.is_emergency,
            is_to_binding: dial.flow.is_some(),
            silent_until: None,
        }
    }

    /// Copies the state for a new fork, which is another dialog of the same INVITE. The ring
    /// deadline is not copied, because only one of the forks runs that timer.
    pub(super) fn fork(&self) -> Self {
        Self {
            rings_until: None,
            ..self.clone()
        }
    }

    pub(super) fn max_forwards(&self) -> u8 {
        self.max_forwards
    }

    /// Whether the INVITE is that of an emergency call.
    #[must_use]
    pub fn is_emergency(&self) -> bool {
        self.is_emergency
    }

    /// Whether a 2xx has arrived.
    pub(super) fn is_answered(&self) -> bool {
        self.answered
    }

    pub(super) fn on_answered(&mut self) {
        self.answered = true;
    }

    /// The URI of the INVITE's next hop.
    pub(super) fn next_hop(&self) -> String {
        next_hop_uri(&self.target, &self.routes)
    }

    /// The host of the INVITE's next hop.
    #[must_use]
    pub fn host(&self) -> Option<String> {
        Some(Uri::parse(&self.next_hop()).ok()?.host.as_str().to_owned())
    }

    /// Resets `dialog` to its state before any response to `invite`, and returns the offer/answer
    /// state of that time.
    pub(super) fn reset_dialog(
        &self,
        dialog: &mut Dialog,
        invite: Option<&ClientTx>,
    ) -> Negotiation {
        dialog.stage = DialogState::Early; // even if the source dialog is confirmed
        dialog.remote_tag.clear();
        dialog.remote_target.clone_from(&self.target);
        dialog.route_set.clone_from(&self.routes);
        dialog.remote_seq = None;
        dialog.peer_allow = None;
        dialog.peer_supported = None;
        dialog.session = Session::default();

        let mut negotiation = Negotiation::default();
        if let Some(request) = invite.and_then(ClientTx::message) {
            dialog.local_seq = request.cseq_number(); // RFC 3261 12.1.2
            let offer = sdp_of(&request);
            if !offer.is_empty() {
                negotiation.on_our_offer(request.cseq_number());
                negotiation.sends(&offer, &Bytes::new());
            }
        }

        negotiation
    }

    // ---- cancellation ----

    /// Whether the INVITE has been, or is to be, cancelled.
    pub(super) fn is_cancelled(&self) -> bool {
        self.cancel != CancelState::No
    }

    /// Records that a CANCEL was queued.
    pub(super) fn on_cancel(&mut self) {
        self.cancel = CancelState::Sent(None);
    }

    // ---- timers ----

    /// Starts the timers for a request that has just been released.
    pub(super) fn on_sent(&mut self, purpose: RequestPurpose, now: Instant) {
        let ring = Duration::from_millis(u64::from(self.ring_ms));
        match purpose {
            RequestPurpose::Dial => {
                // The ring timeout covers all targets together.
                self.rings_until.get_or_insert_with(|| after(now, ring));
                let has_next = self.target_set.as_ref().is_some_and(TargetSet::has_next);
                let can_fail_over = has_next || self.has_alternative;
                self.silent_until = can_fail_over.then(|| after(now, TARGET_SILENCE));
            }
            // The initial INVITE is not cancelled, so this CANCEL is for a re-INVITE.
            RequestPurpose::Cancel if !self.is_cancelled() => {}
            RequestPurpose::Cancel => self.cancel = CancelState::Sent(Some(after(now, T1_X64))),
            RequestPurpose::App
            | RequestPurpose::Refresh
            | RequestPurpose::Prack
            | RequestPurpose::Notify => {}
        }
    }

    /// Removes and returns the deadline, so that another fork can hold it.
    pub(super) fn take_deadline(&mut self) -> Option<Instant> {
        self.deadline_mut()?.take()
    }

    /// Accepts another fork's deadline. Returns false if this fork has its own or can hold none.
    pub(super) fn adopt_deadline(&mut self, at: Instant) -> bool {
        match self.deadline_mut() {
            Some(deadline @ None) => {
                *deadline = Some(at);
                true
            }
            Some(Some(_)) | None => false,
        }
    }

    /// The field with the current deadline; `None` while a CANCEL waits for a provisional response.
    fn deadline_mut(&mut self) -> Option<&mut Option<Instant>> {
        match &mut self.cancel {
            CancelState::No => Some(&mut self.rings_until),
            CancelState::Wanted => None,
            CancelState::Sent(at) => Some(at),
        }
    }

    /// The deadline for the INVITE's final response.
    fn deadline(&self) -> Option<Instant> {
        match self.cancel {
            CancelState::No => self.rings_until,
            CancelState::Wanted => None,
            CancelState::Sent(at) => at,
        }
    }

    /// When to give up on a target that has not responded to `invite`, if there is an alternative.
    fn silence_deadline(&self, invite: &ClientTx) -> Option<Instant> {
        if invite.is_proceeding() || self.is_cancelled() {
            return None;
        }
        self.silent_until
    }

    /// Whether the server that has `invite` is about to be left for another, because it has not
    /// responded. A fallback to another transport of the same address does not count.
    pub(super) fn is_unresponsive(&self, invite: &ClientTx, now: Instant) -> bool {
        let is_overdue = self
            .silence_deadline(invite)
            .is_some_and(|deadline| deadline <= after(now, UNRESPONSIVE_MARGIN));
        let next = self.targets().and_then(TargetSet::peek);
        is_overdue
            && !self.is_to_binding
            && next.is_none_or(|next| next.address != invite.flow.remote)
    }

    /// When [`Dialler::on_timeout`] or the unsent INVITE is due.
    pub(super) fn next_deadline(&self, clients: &ClientTransactions) -> Option<Instant> {
        let timer = |invite| earliest(self.deadline(), self.silence_deadline(invite));
        clients
            .unanswered_initial_invite()
            .and_then(timer)
            .or(self.retries_at())
    }

    // ---- retries ----

    /// Schedules a retry. Returns false if the INVITE is cancelled.
    pub(super) fn try_schedule_retry(&mut self, request: PendingRequest) -> bool {
        if self.is_cancelled() {
            return false;
        }

        self.unsent = Some(UnsentInvite {
            request,
            due: Some(AT_ONCE),
        });
        true
    }

    /// Like `try_schedule_retry`, for an INVITE whose session interval was raised.
    pub(super) fn try_schedule_after_422(&mut self, request: PendingRequest) -> bool {
        self.retried = true;
        self.try_schedule_retry(request)
    }

    /// Whether a first attempt or retry is waiting to be sent.
    pub(super) fn is_unsent(&self) -> bool {
        self.unsent.is_some()
    }

    /// Whether the unsent INVITE needs a new CSeq number.
    #[must_use]
    pub fn needs_new_cseq(&self) -> bool {
        self.unsent
            .as_ref()
            .is_some_and(|unsent| unsent.request.fixed_cseq().is_none())
    }

    /// When the unsent INVITE is due; `None` during resolution.
    pub(super) fn retries_at(&self) -> Option<Instant> {
        self.unsent.as_ref()?.due
    }

    pub(super) fn delay_retry(&mut self, until: Instant) {
        if let Some(unsent) = &mut self.unsent {
            unsent.due = Some(until);
        }
    }

    pub(super) fn take_retry(&mut self) -> Option<PendingRequest> {
        self.unsent.take().map(|unsent| unsent.request)
    }

    // ---- targets ----

    /// Holds the INVITE until its next hop is resolved.
    pub(super) fn await_resolution(&mut self, request: PendingRequest) {
        self.unsent = Some(UnsentInvite { request, due: None });
    }

    pub(super) fn is_resolving(&self) -> bool {
        self.unsent
            .as_ref()
            .is_some_and(|unsent| unsent.due.is_none())
    }

    /// Stores the resolved targets and makes the INVITE due.
    pub(super) fn set_targets(&mut self, targets: TargetSet) {
        self.target_set = Some(targets);
        if let Some(unsent) = &mut self.unsent {
            unsent.due.get_or_insert(AT_ONCE);
        }
    }

    pub(super) fn targets(&self) -> Option<&TargetSet> {
        self.target_set.as_ref()
    }

    /// The current target, if the next hop was resolved.
    #[must_use]
    pub fn target(&self) -> Option<Target> {
        self.targets()?.target()
    }

    /// Advances to the next target and returns it, if there is one.
    pub(super) fn next_target(&mut self) -> Option<Target> {
        self.target_set.as_mut()?.advance()
    }

    /// See [`TargetSet::try_tcp_first`].
    pub fn try_tcp_first(&mut self) -> bool {
        self.target_set
            .as_mut()
            .is_some_and(TargetSet::try_tcp_first)
    }

    /// Whether the INVITE has moved on from its first target.
    pub(crate) fn has_failed_over(&self) -> bool {
        self.targets().is_some_and(TargetSet::has_advanced)
    }

    /// Returns the unsent INVITE and targets for the record, or `None` if there are none.
    ///
    /// An answered leg normally needs neither. If its dialog has moved to another IP address, the
    /// targets are kept, because the target that received the INVITE still determines which
    /// credentials the leg uses.
    pub(super) fn pending_snapshot(&self, dialog: &Dialog) -> Option<PendingInviteSnapshot> {
        if self.answered {
            let dialled = self.target()?.address.ip();
            let has_moved = dialled != dialog.flow.remote.ip().to_canonical();
            return has_moved.then(|| PendingInviteSnapshot {
                unsent: None,
                targets: self.target_set.clone(),
            });
        }

        if self.unsent.is_none() && self.target_set.is_none() {
            return None;
        }
        Some(PendingInviteSnapshot {
            unsent: self.unsent.as_ref().map(|unsent| unsent.request.clone()),
            targets: self.target_set.clone(),
        })
    }

    /// Restores the result of [`Self::pending_snapshot`], and restarts the wait for a response.
    pub(super) fn restore_pending(&mut self, snapshot: PendingInviteSnapshot, now: Instant) {
        let PendingInviteSnapshot { unsent, targets } = snapshot;
        let has_next = targets.as_ref().is_some_and(TargetSet::has_next);
        self.silent_until = has_next.then(|| after(now, TARGET_SILENCE));

        // An INVITE that was retried after a 422 has been sent before, and needs no resolution.
        let is_resolved = targets.is_some() || self.retried;
        let due = is_resolved.then_some(AT_ONCE);
        self.unsent = unsent.map(|request| UnsentInvite { request, due });
        self.target_set = targets;
    }

    // ---- snapshots ----

    /// Takes a snapshot. A queued INVITE or CANCEL is stored as sent.
    pub(super) fn snapshot(&self, now: Instant) -> DialState<Remaining> {
        self.map(|at, full_duration| {
            // A timer that has not started is stored as if it started now.
            let deadline = at.unwrap_or(after(now, full_duration));
            Some(Remaining::until(deadline, now))
        })
    }

    pub(super) fn restore(snapshot: &DialState<Remaining>, snapshot_at: Instant) -> Self {
        snapshot.map(|remaining, _| remaining.map(|remaining| remaining.from(snapshot_at)))
    }
}

impl<T: Copy> DialState<T> {
    /// Copies the replicated fields. `convert` gets each deadline with its timer's duration.
    fn map<U>(&self, convert: impl Fn(Option<T>, Duration) -> Option<U>) -> DialState<U> {
        DialState {
            target: self.target.clone(),
            routes: self.routes.clone(),
            max_forwards: self.max_forwards,
            ring_ms: self.ring_ms,
            rings_until: convert(self.rings_until, Duration::from_millis(self.ring_ms.into())),
            cancel: match self.cancel {
                CancelState::No => CancelState::No,
                CancelState::Wanted => CancelState::Wanted,
                CancelState::Sent(at) => CancelState::Sent(convert(at, T1_X64)),
            },
            answered: self.answered,
            retried: self.retried,
            unsent: None,
            target_set: None,
            has_alternative: false,
            is_emergency: false,
            is_to_binding: false,
            silent_until: None,
        }
    }
}

/// Borrows the fields of a leg that are needed to cancel, retry or give up on its initial INVITE.
pub(super) struct Dialler<'a> {
    pub(super) state: &'a mut DialState,
    pub(super) clients: &'a mut ClientTransactions,
    pub(super) out: &'a mut Outbox,
    /// The application's header fields for a CANCEL.
    pub(super) cancel_headers: &'a [(String, String)],
}

impl Dialler<'_> {
    /// Handles the INVITE's final response, or `None` on a timeout. Returns why the leg ends, if it
    /// does.
    pub(super) fn on_outcome(
        mut self,
        id: ClientRequestId,
        message: Option<Message>,
    ) -> Option<EndCause> {
        let status = message.as_ref().and_then(Message::status).unwrap_or(408);
        let accepted = status < 300;
        let target_failed = status == 503 || message.is_none();
        if target_failed && self.try_next_target(id) {
            return None;
        }

        // An INVITE that was given up has already been reported as timed out.
        let is_reported = self.clients.find(id).is_some_and(ClientTx::is_given_up);
        // A 2xx that has crossed our CANCEL is not reported, because that dialog is ended with a
        // BYE.
        let crossed_cancel = accepted && self.state.is_cancelled();
        if !is_reported && !crossed_cancel {
            // `mark` is the application's label for a request. The initial INVITE has none, so it
            // is 0.
            self.out.report(Event::Response {
                mark: 0,
                method: Method::Invite,
                message,
            });
        }

        (!accepted).then_some(EndCause::Rejected)
    }

    /// Schedules the INVITE for the next target after a failure. Returns false if there is none or
    /// the INVITE is cancelled.
    fn try_next_target(&mut self, id: ClientRequestId) -> bool {
        // Advance a copy, because the targets may change only once the retry is scheduled.
        let mut targets = self.state.target_set.clone();
        let Some(next) = targets.as_mut().and_then(TargetSet::advance) else {
            return false;
        };

        // A fallback from TCP to UDP stays with the server, and keeps its nonce.
        self.clients
            .reset_digests(|client| client.id == id && client.flow.remote != next.address);

        let client = self.clients.find(id).filter(|client| !client.is_given_up());
        let Some(request) = client.and_then(PendingRequest::for_next_target) else {
            return false;
        };
        if !self.state.try_schedule_retry(request) {
            return false;
        }

        self.state.next_target();
        self.state.silent_until = None;
        self.out.mark_changed();
        true
    }

    /// Drops the pending INVITE in favour of the next target. Returns false if there is none.
    pub(super) fn fail_over(&mut self, id: ClientRequestId) -> bool {
        let advanced = self.try_next_target(id);
        if advanced {
            self.clients.remove(id);
        }
        advanced
    }

    /// Cancels the INVITE. The CANCEL waits for a provisional response, and a 2xx may still arrive
    /// (RFC 3261 9.1). The leg ends at once only if the INVITE was waiting to be sent.
    pub(super) fn cancel(mut self) -> Option<EndCause> {
        if self.state.is_cancelled() {
            return None;
        }

        self.state.cancel = CancelState::Wanted;
        self.out.mark_changed();
        if self.clients.unanswered_initial_invite().is_none() {
            return Some(EndCause::Rejected);
        }

        self.clients.stop_initial_invite_on_stream();
        self.send_wanted_cancel();
        None
    }

    /// Queues the CANCEL that waits for a provisional response, if there has been one.
    pub(super) fn send_wanted_cancel(&mut self) {
        let invite = self.clients.unanswered_initial_invite();
        if invite.is_some_and(ClientTx::is_proceeding) && self.state.cancel == CancelState::Wanted {
            self.force_cancel();
        }
    }

    /// Queues a CANCEL for the INVITE, even without a provisional response, unless one was already
    /// queued.
    pub(super) fn force_cancel(&mut self) {
        if matches!(self.state.cancel, CancelState::Sent(_)) {
            return;
        }
        let Some(id) = self
            .clients
            .unanswered_initial_invite()
            .map(|invite| invite.id)
        else {
            return;
        };

        let is_queued = self.clients.cancel(id, self.cancel_headers, self.out);
        if is_queued {
            self.state.on_cancel();
        }
    }

    /// Fires the ring and silence timers. Returns a cancelled INVITE whose final response is no
    /// longer awaited (RFC 3261 9.1).
    ///
    /// A silent target is replaced by the next one. Without another target, the INVITE is given up
    /// so that the application can try its alternative.
    pub(super) fn on_timeout(mut self, now: Instant) -> Option<ClientRequestId> {
        let invite = self.clients.unanswered_initial_invite()?;
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        let id = invite.id;

        let expired = is_due(self.state.deadline());
        if expired && self.state.is_cancelled() {
            return Some(id);
        }

        if !expired {
            let is_silent = is_due(self.state.silence_deadline(invite));
            if !is_silent {
                return None;
            }

            let has_failed_over = self.fail_over(id);
            if has_failed_over {
                return None;
            }
        }

        let was_awaited = self.clients.give_up(id);
        if was_awaited {
            self.out.report_timeout(0, Method::Invite); // 0: the INVITE has no label
        }
        self.cancel(); // the INVITE is pending, so the leg does not end yet
        None
    }
}
