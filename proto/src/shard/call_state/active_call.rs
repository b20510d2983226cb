//! An active call on its owner (SIP state, application and timers), and its encoding as a record's
//! state.
//!
//! The encoded state is what replicas store, and what a takeover or the end of hibernation
//! restores. Members of different releases must read each other's, so the layout has grown only at
//! its end. Its first byte is the version: 1 is [`StateV1`], 2 is [`StateV2`] with optional
//! trailing sections, and 3 is the same compressed. Times are stored as durations, because the
//! members' clocks differ.
//!
//! A call *hibernates* while it is idle: only its encoded state is kept.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::accounting::{Accounting, CdrCoverage};
use super::anti_amplification::SendBudget;
use super::compress;
use super::index_entry::IndexEntry;
use super::lingering::Lingering;
use super::pending_setup::PendingSetup;
use super::tasks::{Tasks, TasksSnapshot};
use crate::shard::common::earliest;
use callring_app::{AnyApp, AppStateError, Apps, Event, InDialogRequest, SignalRejection, TimerId};
use callring_base::extension::{ExtensionError, Suffix};
use callring_base::flow::Flow;
use callring_base::limits::PEERS_PER_CALL_MAX;
use callring_base::time::{Duration, Instant, millis};
use callring_cluster::wire::strip_envelope;
use callring_sip::call::{OtherLegsSnapshot, SipCall};
use callring_sip::dialog::{Dialog, DialogRole, DialogState};
use callring_sip::effect::{LegId, RequestId};
use callring_sip::header::NameAddr;
use callring_sip::leg::{Leg, LegSnapshot, LegSnapshotExt, PendingInviteSnapshot};
use callring_sip::message::Message;
use callring_sip::resolve::TargetSet;

/// The newest version of the state's layout, which is its first byte. It is the layout of
/// [`UNCOMPRESSED_VERSION`], compressed. Readers accept all versions.
const STATE_VERSION: u8 = 3;
/// The newest uncompressed layout.
const UNCOMPRESSED_VERSION: u8 = 2;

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
    /// Set if the call *lingers*: its application may keep it after all its legs have ended.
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
    /// When each leg's latest OPTIONS was sent, unless another waits for replication. Such a
    /// *probe* shows whether a server still has the dialog.
    pub(crate) probes_sent_at: Vec<(LegId, Instant)>,
    /// When the latest request other than OPTIONS was sent.
    pub(crate) request_sent_at: Option<Instant>,
    /// Why the application rejected the last signal (a message from outside SIP).
    pub(crate) signal_rejection: Option<SignalRejection>,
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

/// An application request that waits for the answer to an outstanding offer, or for its CSeq
/// *lease*: a block of CSeq numbers that must be replicated before it is used.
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

/// Version 1 of a record's state. The layout is frozen.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StateV1 {
    /// The first leg.
    pub(crate) sip: LegSnapshot,
    pub(crate) app: String,
    #[serde(with = "serde_bytes")]
    pub(crate) app_state: Vec<u8>,
    /// Each timer with its remaining milliseconds.
    pub(crate) timers: Vec<(TimerId, u32)>,
    pub(crate) age_ms: u32,
}

/// The current layout of a record's state.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StateV2 {
    pub(crate) base: StateV1,
    /// The fields of the first leg that version 1 lacks.
    pub(crate) more: LegSnapshotExt,
    /// All further legs.
    pub(crate) legs: OtherLegsSnapshot,
    /// Version of the application's state.
    pub(crate) app_version: u16,
    pub(crate) tasks: TasksSnapshot,
    /// Legs that count as calls of a peer.
    pub(crate) peers: Vec<(LegId, String)>,
    /// The first optional trailing section.
    #[serde(skip)]
    pub(crate) pending_invites: PendingInvites,
    /// The second trailing section: see [`ActiveCall::user`].
    #[serde(skip)]
    pub(crate) user: Option<(LegId, String)>,
    /// The third trailing section. If there is no user, an empty user name precedes it.
    #[serde(skip)]
    pub(crate) lingering: Option<Box<Lingering>>,
    /// In the record, this is the last entry of `peers`.
    #[serde(skip)]
    pub(crate) accounting: Option<Accounting>,
}

/// The legs whose INVITE is unsent, or in progress to one of several targets. Older members ignore
/// this section.
type PendingInvites = Vec<(LegId, PendingInviteSnapshot)>;

impl From<StateV1> for StateV2 {
    fn from(base: StateV1) -> Self {
        Self {
            base,
            more: LegSnapshotExt::default(),
            legs: OtherLegsSnapshot::default(),
            app_version: 1,
            tasks: TasksSnapshot::default(),
            peers: Vec::new(),
            pending_invites: Vec::new(),
            user: None,
            lingering: None,
            accounting: None,
        }
    }
}

/// An error in decoding a record's state. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    #[error("the state has version {0}, but this build reads up to {STATE_VERSION}")]
    Version(u8),
    #[error("cannot decode the state: {0}")]
    Body(#[from] ExtensionError),
    #[error("cannot decompress the state")]
    Compression,
    #[error("the state has duplicate legs or too many legs")]
    Legs,
    #[error("application {0} does not exist on this node")]
    App(String),
    #[error(transparent)]
    AppState(#[from] AppStateError),
}

fn read_plain(body: &[u8]) -> Result<StateV2, ExtensionError> {
    let (mut state, mut suffix) = Suffix::split::<StateV2>(body)?;
    state.accounting = Accounting::take_from(&mut state.peers)?;

    state.pending_invites = suffix.section()?.unwrap_or_default();
    let user = suffix.section::<(LegId, String)>()?;
    state.user = user.filter(|(_, name)| !name.is_empty());
    state.lingering = suffix.section()?;
    suffix.finish()?;
    Ok(state)
}

/// Decodes a record's state without restoring the call.
pub(crate) fn read_state(state: &[u8]) -> Result<StateV2, StateError> {
    match strip_envelope(state)?.split_first() {
        Some((&1, body)) => Ok(Suffix::split::<StateV1>(body)?.0.into()),
        Some((&UNCOMPRESSED_VERSION, body)) => Ok(read_plain(body)?),
        Some((&STATE_VERSION, packed)) => {
            let body = compress::decompress(packed).ok_or(StateError::Compression)?;
            Ok(read_plain(&body)?)
        }
        Some((other, _)) => Err(StateError::Version(*other)),
        None => Err(StateError::Version(0)),
    }
}

/// Returns a record's state uncompressed, for tests that inspect it.
#[doc(hidden)]
#[must_use]
pub fn plain_state(state: &[u8]) -> Vec<u8> {
    let state = strip_envelope(state).unwrap_or(state);
    let packed = state.strip_prefix(&[STATE_VERSION]);
    let plain = packed.and_then(compress::decompress);
    plain.map_or_else(
        || state.to_vec(),
        |body| [&[UNCOMPRESSED_VERSION], &*body].concat(),
    )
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
            request_sent_at: None,
            signal_rejection: None,
            deferred: Vec::new(),
            ended_peers: Vec::new(),
            send_budget: None,
            takeover_started: None,
            inherited_targets: Vec::new(),
            dns_failures: InstantCount { at: now, count: 0 },
            probe_results: Vec::new(),
        }
    }

    /// Encodes the application's state for [`ActiveCall::encode`].
    pub(crate) fn app_state(&self) -> Vec<u8> {
        self.app.encode(self.state.as_ref())
    }

    /// Encodes the call as its record's state.
    pub(crate) fn encode(&self, app_state: Vec<u8>, now: Instant) -> Bytes {
        // Rounding down would let a timer fire early after a takeover.
        let round_up = Duration::from_nanos(999_999);
        let remaining_ms = |(id, at): &(TimerId, Instant)| (*id, millis(at.since(now) + round_up));
        let base = StateV1 {
            sip: self.sip.first().snapshot(now),
            app: self.app.name().to_owned(),
            app_state,
            timers: self.timers.iter().map(remaining_ms).collect(),
            age_ms: millis(now.since(self.started)),
        };

        let mut out = Vec::with_capacity(1_024);
        let app_version = self.app.state_version();
        let mut peers = self.peers.clone();
        peers.extend(self.accounting.encode(self.sip.ended().is_some()));

        // Compress only the state of an established call, and the last state of an ended one. Any
        // other state is soon replaced.
        let is_up = |leg: &Leg| leg.dialog().stage == DialogState::Confirmed && !leg.is_unacked();
        let established = self
            .sip
            .legs()
            .all(|(_, leg)| is_up(leg) && !leg.is_refreshing());
        let is_lasting = established || self.sip.is_forgettable();

        if !is_lasting {
            out.push(UNCOMPRESSED_VERSION);
        }
        let whole = StateV2 {
            more: self.sip.first().extra_snapshot(now),
            legs: self.sip.more_legs(now),
            app_version,
            tasks: self.tasks.snapshot(),
            peers,
            ..StateV2::from(base)
        };
        let written = postcard::to_extend(&whole, out)
            .and_then(|out| self.encode_tail(out))
            .expect("writing to a Vec cannot fail");

        // No spare capacity: the buffer is kept for the whole call.
        Bytes::from(if is_lasting {
            compress::compress(STATE_VERSION, &written)
        } else {
            written.into_boxed_slice()
        })
    }

    /// Appends the sections that follow [`StateV2`], up to the last one that is not empty.
    fn encode_tail(&self, out: Vec<u8>) -> postcard::Result<Vec<u8>> {
        let invites: PendingInvites = self
            .sip
            .legs()
            .filter_map(|(id, leg)| Some((id, leg.dial_snapshot()?)))
            .collect();
        match (&self.user, &self.lingering) {
            (None, None) if invites.is_empty() => Ok(out),
            (None, None) => postcard::to_extend(&invites, out),
            (Some(user), None) => postcard::to_extend(&(invites, user), out),
            (Some(user), Some(lingering)) => postcard::to_extend(&(invites, user, lingering), out),
            (None, Some(lingering)) => {
                postcard::to_extend(&(invites, (LegId::FIRST, ""), lingering), out)
            }
        }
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
            self.timers.clear();
            self.tasks.clear();
        }
    }

    /// Returns whether an idempotent originate request created the call.
    pub(crate) fn is_from_idempotent_request(&self) -> bool {
        let lingering = self.lingering.as_ref();
        lingering.is_some_and(|lingering| lingering.ticket.is_some())
    }

    /// Restores a call from a record's state that was written `age` ago.
    pub(crate) fn decode(
        state: &[u8],
        age: Duration,
        apps: &Apps,
        now: Instant,
    ) -> Result<Self, StateError> {
        let StateV2 {
            base: state,
            more,
            legs,
            app_version,
            tasks,
            mut peers,
            pending_invites,
            user,
            lingering,
            accounting,
        } = read_state(state)?;

        peers.truncate(PEERS_PER_CALL_MAX);
        if !legs.is_sound() {
            return Err(StateError::Legs);
        }
        let Some(app) = apps.named(&state.app) else {
            return Err(StateError::App(state.app));
        };

        let written = now - age;
        let mut sip = SipCall::restore(state.sip, more, legs, written);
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
        let app_state = app.decode(app_version, &state.app_state)?;
        let timers = state.timers.into_iter();

        // If an ended call has no accounting, its owner had no CDR to deliver.
        let with_cdr = apps.expected_cdr_sinks().next().is_some() && sip.ended().is_none();
        let mut accounting = accounting.unwrap_or_else(|| Accounting::new(&sip));
        if with_cdr && accounting.cdr.is_none() {
            accounting.enable_cdr(&sip, CdrCoverage::Partial);
        }

        Ok(Self {
            accounting,
            tasks: Tasks::restore(tasks),
            timers: timers.map(|(id, ms)| (id, written + span(ms))).collect(),
            started: written - span(state.age_ms),
            peers,
            user: user.map(Box::new),
            lingering,
            ..Self::with_state(sip, app_state, Arc::clone(app), now)
        })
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
            && self.sip.is_at_rest()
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

    /// Returns whether an application timer has expired or a task has timed out.
    pub(crate) fn has_due(&self, now: Instant) -> bool {
        let is_task_late = self.tasks.next_deadline().is_some_and(|at| at <= now);
        is_task_late || self.timers.iter().any(|(_, at)| *at <= now)
    }

    /// Removes the expired timers, earliest first, and the timed-out tasks, and returns their
    /// events.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<Event> {
        let mut due: Vec<_> = self
            .timers
            .extract_if(.., |(_, at)| *at <= now)
            .map(|(id, at)| (at, id))
            .collect();
        due.sort_unstable();
        let timers = due.into_iter().map(|(_, id)| Event::Timer(id));
        timers.chain(self.tasks.take_timed_out(now)).collect()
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

#[cfg(test)]
mod tests {
    use callring_base::extension::Extensions;

    use super::*;

    const STATE: &[u8] = include_bytes!("../../../tests/golden/v2/call-state.bin");
    const SECTIONS: &[u8] = include_bytes!("../../../tests/golden/46a28dd8/call-sections.bin");

    #[test]
    fn released_sections_are_read_unless_they_are_damaged() {
        let read = |suffix: &[u8]| read_state(&[STATE, suffix].concat());
        let user = (LegId::FIRST, "alice".to_owned());
        let lingering = Lingering {
            ticket: Some(300),
            ended_dialogs: vec![1, 2],
            ..Lingering::default()
        };
        let sections = (PendingInvites::new(), &user, &lingering);
        assert_eq!(postcard::to_stdvec(&sections).unwrap(), SECTIONS);
        let after_user = 1 + postcard::to_stdvec(&user).unwrap().len();
        for cut in 0..SECTIONS.len() {
            let is_boundary = [0, 1, after_user].contains(&cut);
            assert_eq!(read(&SECTIONS[..cut]).is_ok(), is_boundary, "{cut} bytes");
        }

        let mut unknown = Extensions::default();
        unknown.set(200, "later");
        let extended = [SECTIONS, &unknown.encode()].concat();
        for suffix in [SECTIONS, &extended] {
            let state = read(suffix).unwrap();
            assert_eq!(state.user.as_ref(), Some(&user));
            assert_eq!(state.lingering.as_deref(), Some(&lingering));
        }
        assert!(read(&extended[..extended.len() - 1]).is_err());
    }
}
