//! The layouts of a call's state. The first byte is the version:
//!
//! | Version | Content |
//! |---|---|
//! | 1 | [`StateV1`]; it is only read |
//! | 2 | [`StateV2`], optional sections, extension fields |
//! | 3 | the content of version 2, compressed |
//!
//! The sections are the pending INVITEs, the authenticated user and the state of a lingering call.
//! They are written up to the last one that is not empty. An empty name stands for no user.

use bytes::Bytes;
use callring_app::{Apps, TimerId};
use callring_base::extension::{ExtensionError, Suffix, append};
use callring_base::time::{Duration, Instant, millis};
use callring_cluster::wire::strip_envelope;
use callring_sip::call::OtherLegsSnapshot;
use callring_sip::effect::LegId;
use callring_sip::leg::{LegSnapshot, LegSnapshotExt, PendingInviteSnapshot};
use serde::{Deserialize, Serialize};

use super::tasks::StoredTasks;
use super::{accounting, compress};
use crate::shard::call_state::{
    AcceptedSignals, ActiveCall, CallSnapshot, SipSnapshot, UnreadableCall,
};

const FIRST_VERSION: u8 = 1;
const UNCOMPRESSED_VERSION: u8 = 2;
const COMPRESSED_VERSION: u8 = 3;
/// A larger state is compressed even if it is soon replaced. That costs less than the packets that
/// it saves on the way to each replica.
const UNCOMPRESSED_BYTES_MAX: usize = 2_048;

/// The fields are documented on [`CallSnapshot`].
#[derive(Serialize, Deserialize)]
struct StateV1 {
    first_leg: LegSnapshot,
    app: String,
    #[serde(with = "serde_bytes")]
    app_state: Vec<u8>,
    timers: Vec<(TimerId, u32)>,
    age_ms: u32,
}

#[derive(Serialize, Deserialize)]
struct StateV2 {
    v1: StateV1,
    first_leg_ext: LegSnapshotExt,
    other_legs: OtherLegsSnapshot,
    app_version: u16,
    tasks: StoredTasks,
    /// The last entry may be the call's [`accounting`].
    peers: Vec<(LegId, String)>,
}

type PendingInvites = Vec<(LegId, PendingInviteSnapshot)>;

impl From<StateV1> for StateV2 {
    fn from(v1: StateV1) -> Self {
        Self {
            v1,
            first_leg_ext: LegSnapshotExt::default(),
            other_legs: OtherLegsSnapshot::default(),
            app_version: 1,
            tasks: StoredTasks::default(),
            peers: Vec::new(),
        }
    }
}

impl StateV2 {
    fn of(call: &ActiveCall, app_state: Vec<u8>, now: Instant) -> Self {
        // A timer counts from the age as it is stored, and is rounded up. A restored call is thus
        // never younger when the timer fires than the original would have been.
        let age_ms = millis(now.since(call.started));
        let origin = call.started + Duration::from_millis(age_ms.into());
        let round_up = Duration::from_nanos(999_999);
        let remaining_ms =
            |(id, at): &(TimerId, Instant)| (*id, millis(at.since(origin) + round_up));

        let mut peers = call.peers.clone();
        let signals = &call.accepted_signals;
        if !call.accounting.is_derivable(&call.sip) || !signals.is_empty() {
            peers.push(accounting::to_entry(&call.accounting, signals));
        }

        Self {
            v1: StateV1 {
                first_leg: call.sip.first().snapshot(now),
                app: call.app.name().to_owned(),
                app_state,
                timers: call.timers.iter().map(remaining_ms).collect(),
                age_ms,
            },
            first_leg_ext: call.sip.first().extra_snapshot(now),
            other_legs: call.sip.snapshot_other_legs(now),
            app_version: call.app.state_version(),
            tasks: StoredTasks::from(&call.tasks),
            peers,
        }
    }

    /// Returns the snapshot of a call that has neither sections nor accounting.
    fn into_snapshot(self) -> CallSnapshot {
        CallSnapshot {
            sip: SipSnapshot {
                first_leg: self.v1.first_leg,
                first_leg_ext: self.first_leg_ext,
                other_legs: self.other_legs,
            },
            pending_invites: Vec::new(),
            app: self.v1.app,
            app_version: self.app_version,
            app_state: self.v1.app_state,
            timers: self.v1.timers,
            age_ms: self.v1.age_ms,
            tasks: self.tasks.into(),
            peers: self.peers,
            user: None,
            lingering: None,
            accounting: None,
            accepted_signals: AcceptedSignals::default(),
        }
    }
}

/// An error in decoding the layout of a record's state.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LayoutError {
    #[error("the state has version {0}, but this build reads up to {COMPRESSED_VERSION}")]
    Version(u8),
    #[error("cannot decode the state: {0}")]
    Body(#[from] ExtensionError),
    #[error("cannot decompress the state")]
    Compression,
}

/// An error in restoring a call from a record's state. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error("the state has duplicate legs or too many legs")]
    Legs,
    #[error(transparent)]
    App(#[from] Box<UnreadableCall>),
}

impl StateError {
    /// Returns the call if only its application's state is unreadable. That is enough to inspect
    /// the call, and to write it back.
    pub(crate) fn without_app(self) -> Result<ActiveCall, Self> {
        match self {
            Self::App(unreadable) => Ok(unreadable.call),
            other => Err(other),
        }
    }
}

/// Encodes a call as its record's state. `app_state` is from [`ActiveCall::app_state`].
pub(crate) fn encode_call(call: &ActiveCall, app_state: Vec<u8>, now: Instant) -> Bytes {
    let mut written = Vec::with_capacity(2 * UNCOMPRESSED_BYTES_MAX);
    written.push(UNCOMPRESSED_VERSION);
    append(&StateV2::of(call, app_state, now), &mut written);
    append_sections(call, &mut written);

    // No spare capacity: the buffer is kept for the whole call.
    let is_compressed = call.is_lasting() || written.len() > UNCOMPRESSED_BYTES_MAX;
    Bytes::from(if is_compressed {
        compress::compress(COMPRESSED_VERSION, &written[1..])
    } else {
        written.into_boxed_slice()
    })
}

fn append_sections(call: &ActiveCall, out: &mut Vec<u8>) {
    let invites: PendingInvites = call
        .sip
        .legs()
        .filter_map(|(id, leg)| Some((id, leg.dial_snapshot()?)))
        .collect();
    match (&call.user, &call.lingering) {
        (None, None) if invites.is_empty() => {}
        (None, None) => append(&invites, out),
        (Some(user), None) => append(&(invites, user), out),
        (Some(user), Some(lingering)) => append(&(invites, user, lingering), out),
        (None, Some(lingering)) => append(&(invites, (LegId::FIRST, ""), lingering), out),
    }
}

/// Restores a call from a record's state that was written `age` ago.
pub(crate) fn decode_call(
    state: &[u8],
    age: Duration,
    apps: &Apps,
    now: Instant,
) -> Result<ActiveCall, StateError> {
    let snapshot = read_snapshot(state)?;
    if !snapshot.sip.other_legs.is_valid() {
        return Err(StateError::Legs);
    }

    Ok(ActiveCall::restore(snapshot, age, apps, now)?)
}

/// Decodes a record's state without restoring the call.
pub(crate) fn read_snapshot(state: &[u8]) -> Result<CallSnapshot, LayoutError> {
    match strip_envelope(state)?.split_first() {
        Some((&FIRST_VERSION, body)) => {
            let (state, _) = Suffix::split::<StateV1>(body)?;
            Ok(StateV2::from(state).into_snapshot())
        }
        Some((&UNCOMPRESSED_VERSION, body)) => Ok(read_uncompressed(body)?),
        Some((&COMPRESSED_VERSION, packed)) => {
            let body = compress::decompress(packed).ok_or(LayoutError::Compression)?;
            Ok(read_uncompressed(&body)?)
        }
        Some((other, _)) => Err(LayoutError::Version(*other)),
        None => Err(LayoutError::Version(0)),
    }
}

/// Returns false if `text` is in no URI or name of a record's state. These are stored verbatim, so
/// a search need not decode the states that lack it.
pub(crate) fn may_contain(state: &[u8], text: &str) -> bool {
    let contains = |bytes: &[u8]| memchr::memmem::find(bytes, text.as_bytes()).is_some();
    match strip_envelope(state).map(<[u8]>::split_first) {
        Ok(Some((&COMPRESSED_VERSION, packed))) => {
            compress::decompress(packed).is_some_and(|body| contains(&body))
        }
        _ => contains(state),
    }
}

fn read_uncompressed(body: &[u8]) -> Result<CallSnapshot, ExtensionError> {
    let (state, mut suffix) = Suffix::split::<StateV2>(body)?;
    let mut snapshot = state.into_snapshot();
    if let Some((accounting, signals)) = accounting::take_from(&mut snapshot.peers)? {
        snapshot.accounting = Some(accounting);
        snapshot.accepted_signals = signals;
    }

    snapshot.pending_invites = suffix.section()?.unwrap_or_default();
    let user = suffix.section::<(LegId, String)>()?;
    snapshot.user = user.filter(|(_, name)| !name.is_empty());
    snapshot.lingering = suffix.section()?;
    suffix.finish()?;
    Ok(snapshot)
}

/// Returns a record's state uncompressed, for tests that inspect it.
#[must_use]
pub fn plain_state(state: &[u8]) -> Vec<u8> {
    let state = strip_envelope(state).unwrap_or(state);
    let packed = state.strip_prefix(&[COMPRESSED_VERSION]);
    let plain = packed.and_then(compress::decompress);
    plain.map_or_else(
        || state.to_vec(),
        |body| [&[UNCOMPRESSED_VERSION], &*body].concat(),
    )
}

#[cfg(test)]
mod tests {
    use callring_base::extension::Extensions;

    use super::*;
    use crate::shard::call_state::Lingering;

    const STATE: &[u8] = include_bytes!("../../../tests/golden/v2/call-state.bin");
    const SECTIONS: &[u8] = include_bytes!("../../../tests/golden/46a28dd8/call-sections.bin");

    #[test]
    fn search_rules_out_a_state_without_decoding_it() {
        let snapshot = read_snapshot(STATE).unwrap();
        let compressed = compress::compress(COMPRESSED_VERSION, &plain_state(STATE)[1..]);
        for state in [STATE, &compressed] {
            for dialog in snapshot.sip.dialogs() {
                assert!(may_contain(state, &dialog.local_uri));
                assert!(may_contain(state, &dialog.remote_uri));
            }
            assert!(!may_contain(state, "+49301234567"));
        }
    }

    #[test]
    fn golden_sections_are_read_unless_they_are_damaged() {
        let read = |suffix: &[u8]| read_snapshot(&[STATE, suffix].concat());
        let user = (LegId::FIRST, "alice".to_owned());
        let lingering = Lingering {
            ticket: Some(300),
            ended_dialogs: vec![1, 2],
            ..Lingering::default()
        };
        let sections = (PendingInvites::new(), &user, &lingering);
        assert_eq!(postcard::to_vec(&sections).unwrap(), SECTIONS);
        let after_user = 1 + postcard::to_vec(&user).unwrap().len();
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
