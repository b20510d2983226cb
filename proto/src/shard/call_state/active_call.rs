//! An active call on its owner: its SIP state, application and timers.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use callring_app::{
    AnyApp, AppStateError, Apps, Event, InDialogRequest, SignalRejection, TimerId, UnreadableApp,
};
use callring_base::app_version::AppVersion;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::PEERS_PER_CALL_MAX;
use callring_base::task::{TaskOrigin, TaskRun};
use callring_base::time::{Duration, Instant};
use callring_sip::call::SipCall;
use callring_sip::dialog::{Dialog, DialogRole, DialogState};
use callring_sip::effect::{EndCause, LegId, RequestId};
use callring_sip::header::NameAddr;
use callring_sip::leg::Leg;
use callring_sip::message::Message;
use callring_sip::resolve::TargetSet;

use super::accepted_signals::AcceptedSignals;
use super::accounting::{Accounting, CdrCoverage};
use super::anti_amplification::SendBudget;
use super::index_entry::IndexEntry;
use super::lingering::Lingering;
use super::pending_setup::PendingSetup;
use super::snapshot::CallSnapshot;
use super::tasks::{PendingTask, Tasks};
use crate::shard::common::earliest;

/// The maximum number of application timers per call. Further timers are not set.
const TIMERS_MAX: usize = 32;

/// A call that this shard owns, in decoded form.
pub(crate) struct ActiveCall {
    /// The call's entry in the shard's indexes and counters.
    pub(crate) index: IndexEntry,
    pub(crate) sip: SipCall,
    pub(crate) app: Arc<dyn AnyApp>,
    /// The application's own state for this call.
    pub(crate) state: Box<dyn Any + Send>,
    pub(crate) timers: Vec<(TimerId, Instant)>,
    pub(crate) tasks: Tasks,
    pub(crate) started: Instant,
    pub(crate) accounting: Accounting,
    /// Replaces the first leg in the report of the call's end, because that leg may be removed by
    /// then or was never started. Not replicated.
    pub(crate) first_leg: Option<Box<LegSummary>>,
    /// Set if the call may outlive its legs.
    pub(crate) lingering: Option<Box<Lingering>>,
    /// Local CSeq numbers start above this, because a previous owner may have used the numbers up
    /// to it (PROTOCOL.md rule 23).
    pub(crate) cseq_floor: u32,
    /// Timer-driven actions are deferred until then, because this member is cut off from the
    /// majority.
    pub(crate) postponed_until: Option<Instant>,
    /// Set until the INVITE's reservation is granted, which selects this call among any that other
    /// members have started for the same INVITE (SIP.md S3.1).
    pub(crate) pending_setup: Option<Box<PendingSetup>>,
    /// The anti-amplification budget, until the caller's address is validated.
    pub(crate) send_budget: Option<Box<SendBudget>>,
    /// Whether the call is replicated before it is answered. `None` follows the policy.
    pub(crate) replicates_early: Option<bool>,
    /// Legs that count as calls of a peer.
    pub(crate) peers: Vec<(LegId, String)>,
    /// The peers of ended legs, whose BYE may still be challenged. Not replicated.
    pub(crate) ended_peers: Vec<(LegId, String)>,
    /// The authenticated leg and its user: see [`callring_app::Source::user`].
    pub(crate) user: Option<Box<(LegId, String)>>,
    /// The received requests that the previous owner left without a response, and that the
    /// application has chosen to keep pending after the takeover.
    pub(crate) kept_requests: Vec<(LegId, RequestId)>,
    /// How often the timers were processed again at one instant, to detect one that stays due.
    pub(crate) timer_rounds: InstantCount<u8>,
    /// Whether the application has faulted. It receives no further events.
    pub(crate) faulted: bool,
    /// Whether this member has sent the caller anything, after which the caller stops
    /// retransmitting.
    pub(crate) has_responded: bool,
    /// When each leg's latest probe was sent, unless another waits for replication.
    pub(crate) probes_sent_at: Vec<(LegId, Instant)>,
    /// When the latest request other than OPTIONS was sent.
    pub(crate) request_sent_at: Option<Instant>,
    /// Why the application rejected the last signal (a message from outside SIP).
    pub(crate) signal_rejection: Option<SignalRejection>,
    pub(crate) accepted_signals: AcceptedSignals,
    /// The application's requests that cannot be sent yet.
    pub(crate) deferred: Vec<DeferredRequest>,
    /// When the first message arrived that found the call without an owner. The first output
    /// measures the takeover time and clears it.
    pub(crate) takeover_started: Option<Instant>,
    /// The target sets of legs that were lost with the previous owner, by the URI that was
    /// resolved: see [`callring_sip::leg::Leg::inherited_targets`].
    pub(crate) inherited_targets: Vec<(String, TargetSet)>,
    /// How many legs have failed to resolve at one instant, to detect endless redialling.
    pub(crate) dns_failures: InstantCount<u16>,
    /// The legs whose probe has just finished.
    pub(crate) probe_results: Vec<(LegId, ProbeResult)>,
    pub(crate) liveness_probes: super::LivenessProbes,
}

/// What the report of a call's end shows of its first leg.
pub(crate) struct LegSummary {
    /// `None` for a target that was not dialled.
    pub(crate) id: Option<LegId>,
    pub(crate) call_id: String,
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) remote: SocketAddr,
    /// The final status of its INVITE, or 0.
    pub(crate) status: u16,
    pub(crate) cause: EndCause,
}

impl LegSummary {
    pub(crate) fn of(id: LegId, leg: &Leg, cause: EndCause) -> Self {
        let dialog = leg.dialog();
        let (from, to) = from_and_to(dialog);
        Self {
            id: Some(id),
            call_id: dialog.call_id.clone(),
            from: uri_of(from),
            to: uri_of(to),
            remote: dialog.flow.remote,
            status: leg.status().unwrap_or(0),
            cause,
        }
    }
}

/// Counts repetitions during which no time has passed.
#[derive(Clone, Copy)]
pub(crate) struct InstantCount<T> {
    /// When the latest one happened.
    pub(crate) at: Instant,
    pub(crate) count: T,
}

/// What a probe has shown about the dialog at a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    /// The server has responded and knows the dialog, or the probe was inconclusive.
    NotLost,
    /// The probe has timed out, or the server does not know the dialog.
    Lost,
}

/// An application request that waits for the answer to an outstanding offer, or for its CSeq lease
/// to be replicated.
pub(crate) struct DeferredRequest {
    pub(crate) leg: LegId,
    /// The number by which the application recognises the response.
    pub(crate) mark: u32,
    pub(crate) request: InDialogRequest,
    /// When the request times out.
    pub(crate) until: Instant,
    /// When to check the lease again, if the request waits for that. The call receives no event
    /// when the lease is acknowledged, so it has to poll.
    pub(crate) retry_at: Option<Instant>,
}

/// A call whose legs this node can restore, but not the state of its application.
#[derive(thiserror::Error)]
#[error("application {app}: {error}")]
pub(crate) struct UnreadableCall {
    /// The call, with an [`UnreadableApp`] in place of its application.
    pub(crate) call: ActiveCall,
    /// The application that has written the state.
    pub(crate) app: AppVersion,
    error: AppStateError,
}

impl fmt::Debug for UnreadableCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl ActiveCall {
    pub(crate) fn new(mut sip: SipCall, app: Arc<dyn AnyApp>, apps: &Apps, now: Instant) -> Self {
        let lingering = app.lingers().then(|| Lingering::of(&sip));
        sip.keep_open(lingering.is_some());

        let mut accounting = Accounting::new(&sip);
        if apps.expected_cdr_sinks().next().is_some() {
            accounting.enable_cdr(&sip, CdrCoverage::Complete);
        }

        Self {
            lingering,
            accounting,
            ..Self::with_state(sip, app.fresh(), app, now)
        }
    }

    fn with_state(
        sip: SipCall,
        state: Box<dyn Any + Send>,
        app: Arc<dyn AnyApp>,
        now: Instant,
    ) -> Self {
        Self {
            lingering: None,
            index: IndexEntry::default(),
            sip,
            state,
            app,
            timers: Vec::new(),
            tasks: Tasks::default(),
            started: now,
            accounting: Accounting::default(),
            first_leg: None,
            cseq_floor: 0,
            postponed_until: None,
            pending_setup: None,
            replicates_early: None,
            peers: Vec::new(),
            user: None,
            kept_requests: Vec::new(),
            timer_rounds: InstantCount { at: now, count: 0 },
            faulted: false,
            has_responded: false,
            probes_sent_at: Vec::new(),
            liveness_probes: super::LivenessProbes::default(),
            request_sent_at: None,
            signal_rejection: None,
            accepted_signals: AcceptedSignals::default(),
            deferred: Vec::new(),
            ended_peers: Vec::new(),
            send_budget: None,
            takeover_started: None,
            inherited_targets: Vec::new(),
            dns_failures: InstantCount { at: now, count: 0 },
            probe_results: Vec::new(),
        }
    }

    /// Encodes the application's state for the call's record.
    pub(crate) fn app_state(&self) -> Vec<u8> {
        self.app.encode(self.state.as_ref())
    }

    /// Ends a lingering call and clears its state, because its final record (its tombstone) may be
    /// retained for a long time.
    pub(crate) fn end_lingering(&mut self) {
        if let Some(lingering) = &mut self.lingering {
            lingering.has_ended = true;
            lingering.is_dirty = false;
            self.sip.keep_open(false);
            // The state is still needed to forward the outcome of a transfer.
            if !self.app.forwards_events() || self.sip.refer_expiry().is_none() {
                self.state = self.app.fresh();
            }
        }
    }

    /// Ends the application's timers and releases its locks, once it has received its last event.
    pub(crate) fn close(&mut self) {
        self.timers.clear();
        self.tasks.close();
    }

    /// Returns whether the call has ended, and is kept until its remaining tasks have succeeded.
    pub(crate) fn has_final_tasks(&self) -> bool {
        self.tasks.final_tasks().next().is_some() && self.sip.ended().is_some()
    }

    /// Returns the idempotency key of one of the tasks of this call, whose key is `key`.
    pub(crate) fn idempotency_key(&self, key: CallId, pending: &PendingTask) -> String {
        let run = TaskRun {
            key,
            number: pending.number,
            epoch: 0,
            task: pending.task.clone(),
            origin: self.task_origin(),
        };
        run.idempotency_key()
    }

    pub(crate) fn task_origin(&self) -> TaskOrigin {
        let ticket = self.ticket();
        TaskOrigin::Call { ticket }
    }

    /// Returns whether an idempotent originate request created the call.
    pub(crate) fn is_from_idempotent_request(&self) -> bool {
        self.ticket().is_some()
    }

    /// Identifies the idempotent originate request that has created the call, if any.
    fn ticket(&self) -> Option<u64> {
        self.lingering.as_ref()?.ticket
    }

    /// Restores a call from a snapshot that was taken `age` ago.
    pub(crate) fn restore(
        snapshot: CallSnapshot,
        age: Duration,
        apps: &Apps,
        now: Instant,
    ) -> Result<Self, Box<UnreadableCall>> {
        let CallSnapshot {
            sip,
            pending_invites,
            app,
            app_version,
            app_state,
            timers,
            age_ms,
            mut tasks,
            mut peers,
            user,
            lingering,
            accounting,
            accepted_signals,
        } = snapshot;

        peers.truncate(PEERS_PER_CALL_MAX);

        let written = now - age;
        let mut sip = sip.restore(written);
        sip.keep_open(
            lingering
                .as_ref()
                .is_some_and(|lingering| !lingering.has_ended),
        );
        for (id, invite) in pending_invites {
            if let Some(leg) = sip.leg_mut(id) {
                leg.restore_dial(invite, now);
            }
        }

        let span = |ms: u32| Duration::from_millis(u64::from(ms));
        let timers = timers.into_iter();

        // If an ended call has no accounting, its owner had no CDR to deliver.
        let with_cdr = apps.expected_cdr_sinks().next().is_some() && sip.ended().is_none();
        let mut accounting = accounting.unwrap_or_else(|| Accounting::new(&sip));
        if with_cdr && accounting.cdr.is_none() {
            accounting.enable_cdr(&sip, CdrCoverage::Partial);
        }

        if sip.ended().is_some() {
            tasks.close();
        }

        let with_app = |app, state| Self {
            accounting,
            accepted_signals,
            tasks,
            timers: timers.map(|(id, ms)| (id, written + span(ms))).collect(),
            started: written - span(age_ms),
            peers,
            user: user.map(Box::new),
            lingering,
            ..Self::with_state(sip, state, app, now)
        };

        let error = match apps.named(&app) {
            Some(own) => match own.decode(app_version, &app_state) {
                Ok(state) => return Ok(with_app(Arc::clone(own), state)),
                Err(error) => error,
            },
            None => AppStateError::Missing,
        };

        let app = AppVersion::new(&app, app_version);
        let stand_in = Arc::new(UnreadableApp {
            written_by: app.clone(),
            state: app_state,
        });
        let state = stand_in.fresh();
        let call = with_app(stand_in, state);
        Err(Box::new(UnreadableCall { call, app, error }))
    }

    /// Returns whether the call is established or has ended. Any other state is soon replaced.
    pub(crate) fn is_lasting(&self) -> bool {
        let is_established = |leg: &Leg| {
            leg.dialog().stage == DialogState::Confirmed
                && !leg.is_unacked()
                && !leg.is_refreshing()
        };
        self.sip.legs().all(|(_, leg)| is_established(leg)) || self.sip.can_be_dropped()
    }

    /// Returns whether the encoded state captures the whole call, so that it can hibernate.
    pub(crate) fn is_quiescent(&self) -> bool {
        let is_settled = self.pending_setup.is_none()
            && self.takeover_started.is_none()
            && self.postponed_until.is_none();
        let is_waiting =
            !self.tasks.is_idle() || !self.deferred.is_empty() || !self.kept_requests.is_empty();
        is_settled
            && !is_waiting
            && !self.faulted
            && self.index.setup_source.is_none()
            && self.sip.is_quiescent()
    }

    /// Validates the caller's address, or adds to its budget, on a received message.
    pub(crate) fn update_send_budget(&mut self, message: &Message, flow: &Flow) {
        if let Some(budget) = &mut self.send_budget
            && message.call_id() == self.sip.first().dialog().call_id
            && budget.on_received(message, flow)
        {
            self.send_budget = None;
        }
    }

    pub(crate) fn set_timer(&mut self, id: TimerId, at: Instant) {
        self.timers.retain(|(other, _)| *other != id);
        if self.timers.len() < TIMERS_MAX {
            self.timers.push((id, at));
        }
    }

    /// Returns whether an application timer has expired, or a task has timed out or is to start.
    pub(crate) fn has_due(&self, now: Instant) -> bool {
        let is_task_late = self.tasks.next_deadline().is_some_and(|at| at <= now);
        is_task_late || self.timers.iter().any(|(_, at)| *at <= now)
    }

    /// Removes the expired timers, earliest first, and returns their events.
    pub(crate) fn take_due_timers(&mut self, now: Instant) -> Vec<Event> {
        let mut due: Vec<_> = self
            .timers
            .extract_if(.., |(_, at)| *at <= now)
            .map(|(id, at)| (at, id))
            .collect();
        due.sort_unstable();
        due.into_iter().map(|(_, id)| Event::Timer(id)).collect()
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let timers = self.timers.iter().map(|(_, at)| *at);
        let timer = timers
            .chain(self.tasks.next_deadline())
            .min()
            .map(|at| self.postponed_until.map_or(at, |until| at.max(until)));
        let bye = if self.postponed_until.is_some() && self.sip.owes_bye() {
            self.postponed_until
        } else {
            None
        };
        let deferred = self
            .deferred
            .iter()
            .flat_map(|request| [Some(request.until), request.retry_at])
            .flatten()
            .min();
        earliest([timer, bye, deferred, self.sip.next_deadline()])
    }
}

/// Returns the URI in a From or To value, or the whole value if it cannot be parsed.
pub(crate) fn uri_of(value: &str) -> String {
    NameAddr::parse(value).map_or_else(|_| value.to_owned(), |name| name.uri.as_str().to_owned())
}

/// Returns the caller's and the callee's URI of a leg.
pub(crate) fn from_and_to(dialog: &Dialog) -> (&str, &str) {
    match dialog.orientation {
        DialogRole::Uas => (&dialog.remote_uri, &dialog.local_uri),
        DialogRole::Uac => (&dialog.local_uri, &dialog.remote_uri),
    }
}
