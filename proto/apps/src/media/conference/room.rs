//! One room at its host, the member that mixes it: its participants, its recording, and which
//! channel receives which audio (SIP.md S15). Times are in ms.
//!
//! A room holds one [`Seat`] for each participant, and for each leg that is still ringing, keyed by
//! the *token* of that leg's stream. It performs no I/O. Its *driver*, the runtime or the
//! simulator, queries it for the audiences and takes the work that is left in [`RoomEffects`].
//!
//! After a host fails, the participants arrive at the next one individually. A new participant may
//! meanwhile take the last place. A participant that has moved from the failed host takes
//! precedence, so the newest participant is then *evicted*: it is rejected after all.
//!
//! A participant may bring a bot, which exchanges audio with the room.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use callring_base::ids::CallId;

use super::{
    PARTICIPANTS_MAX, Participant, ROOM_FULL, RecordingChange, RecordingPhase, Ringing,
    RoomAudience, RoomChange, RoomChannel, RoomRecording, RoomReport, RoomState, StepVersion,
};
use crate::media::commands::{LineId, StreamPhase};

/// For how long after a move further participants may still arrive from the previous host.
const MOVE_WINDOW_MS: u64 = 3_000;
/// For how long a room counts as in use at this host after a call has used one of its seats. A seat
/// without RTP is confirmed by a signal to its call every 2 s.
const SERVED_FOR_MS: u64 = 2_500;
/// The maximum number of IDs of conferences that have merged into one room.
const IDS_MAX: usize = 16;
/// The maximum number of lists of prompts that wait to be loaded.
const PROMPTS_MAX: usize = 32;
/// Beyond this many entries, the [`AppliedChanges`] of absent participants are dropped.
const APPLIED_MAX: usize = 2 * PARTICIPANTS_MAX as usize;

/// A call and a [`Participant::number`].
pub(super) type ParticipantId = (CallId, u32);

/// The host's entry for one participant or ringing leg. The token of the leg's stream identifies
/// it.
#[derive(Clone, Debug)]
pub struct Seat {
    /// Its call.
    pub call: CallId,
    /// The ID of its stream within the call. By default, that is the ID of the leg's connection to
    /// the media engine.
    pub line: LineId,
    /// The version of the request that has opened or last updated the seat.
    pub version: StepVersion,
    /// What its call has last sent.
    pub participant: Participant,
}

impl Seat {
    /// Returns whether it is a participant, rather than a leg that is still ringing.
    #[must_use]
    pub const fn is_counted(&self) -> bool {
        self.participant.ringing.is_none()
    }

    pub(super) const fn participant_id(&self) -> ParticipantId {
        (self.call, self.participant.number)
    }

    /// Returns the number of its bot. The host connects to a *hosted* bot, while a *following* bot
    /// keeps the stream that it had with the leg before.
    fn bot_number(&self) -> Option<u32> {
        let hosted = self.participant.bot.as_ref().map(|bot| bot.number);
        hosted.or(self.participant.following_bot)
    }
}

/// The work that changes of a room have left for its driver.
#[derive(Debug, Default)]
pub struct RoomEffects {
    /// Whether a seat was added, changed or removed, or the room's state has changed.
    pub has_changed: bool,
    /// Whether the calls of all seats must be signalled.
    pub signals: bool,
    /// A tone to play: true for an entry, and false for an exit.
    pub tone: Option<bool>,
    /// Lists of prompts to play, each with the call to which a failure is reported.
    pub prompts: Vec<(CallId, Vec<String>)>,
    /// The same as `tone` for coaches, each with its audience.
    pub private_tones: Vec<(bool, RoomAudience)>,
    /// The same as `prompts` for coaches, each with its audience.
    pub private_prompts: Vec<(CallId, Vec<String>, RoomAudience)>,
}

/// A participant that has entered at this host lately.
#[derive(Clone, Copy, Debug)]
struct Newcomer {
    token: u64,
    admitted_at: u64,
}

/// The requests of a participant that this host has executed. They are kept apart from the seat, so
/// that they are not executed again when the seat is replaced.
#[derive(Clone, Copy, Debug, Default)]
struct AppliedChanges {
    /// The number of its last change.
    change: Option<u32>,
    /// The number of its bot that another participant has removed.
    removed_bot: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tone {
    Entry,
    Exit,
}

/// One conference.
#[derive(Debug, Default)]
pub struct Room {
    /// Its state.
    pub state: RoomState,
    /// Whether it was ended for all participants.
    pub is_closed: bool,
    /// Its participants and its ringing legs, by token.
    pub seats: BTreeMap<u64, Seat>,
    /// The work for its driver, which takes it.
    pub effects: RoomEffects,
    /// The IDs of the conferences that have merged into it, beginning with its first.
    pub(super) ids: Vec<u64>,
    /// The participant that has left last.
    pub(super) emptied_by: Option<ParticipantId>,
    /// Whether its last participant has left, which ends it for its ringing legs.
    pub(super) is_emptied: bool,
    /// The number of the last list of prompts that each seat has requested, by token.
    prompts: BTreeMap<u64, u32>,
    /// What has been executed for each participant.
    applied: BTreeMap<ParticipantId, AppliedChanges>,
    /// Whether the recording's current pause was requested at this host.
    is_paused_here: bool,
    /// The seats that were admitted lately, oldest first.
    newcomers: VecDeque<Newcomer>,
    /// The tokens of new participants that must leave again, because one from the previous host has
    /// arrived and needs the place.
    evicted: BTreeSet<u64>,
    /// Until this time, further participants may still arrive from the previous host.
    moving_until: u64,
    /// When this host created it.
    created_at: u64,
    /// When a call last used one of its seats.
    used_at: u64,
}

impl Room {
    pub(super) fn new(id: u64, now: u64) -> Self {
        Self {
            state: RoomState {
                id,
                ..RoomState::default()
            },
            ids: vec![id],
            created_at: now,
            ..Self::default()
        }
    }

    /// Returns its participants: the seats that are not ringing.
    pub fn participants(&self) -> impl Iterator<Item = (u64, &Seat)> {
        let seats = self.seats.iter().map(|(token, seat)| (*token, seat));
        seats.filter(|(_, seat)| seat.is_counted())
    }

    /// Returns whether it has a participant. A room without one is not listed.
    #[must_use]
    pub fn has_participants(&self) -> bool {
        self.participants().next().is_some()
    }

    /// Returns whether new participants with its name enter it.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.is_closed && !self.is_emptied && !self.seats.is_empty()
    }

    /// Returns whether this seat is not mixed, and its call is about to learn that the room is
    /// full.
    #[must_use]
    pub fn is_evicted(&self, token: u64) -> bool {
        self.evicted.contains(&token)
    }

    /// Returns whether it is open and a call has used one of its seats lately. It is false for the
    /// outdated copy that a stalled or disconnected host keeps after the participants have moved to
    /// another host.
    #[must_use]
    pub fn is_served(&self, now: u64) -> bool {
        self.is_open() && now <= self.used_at + SERVED_FOR_MS
    }

    /// Notes a time at which a call has used one of its seats.
    pub fn on_use(&mut self, at: u64) {
        self.used_at = self.used_at.max(at);
    }

    /// Returns for how long it has been at this host.
    #[must_use]
    pub const fn hosted_for(&self, now: u64) -> u64 {
        now.saturating_sub(self.created_at)
    }

    /// Makes the participants' calls look for the room's host again.
    pub const fn request_move(&mut self, now: u64) {
        self.effects.signals = true;
        self.moving_until = now + MOVE_WINDOW_MS;
    }

    /// Returns the token of the participant that this one coaches, if that is present.
    #[must_use]
    pub(crate) fn coached_by(&self, seat: &Seat) -> Option<u64> {
        let (call, leg) = seat.participant.coaches.as_ref()?;
        let is_target = |other: &Seat| other.call == *call && other.participant.leg == *leg;
        self.find(|other| other.is_counted() && is_target(other))
    }

    /// Returns whether the participants' audio is mixed.
    #[must_use]
    pub const fn is_mixed(&self) -> bool {
        self.state.has_started && !self.is_closed && !self.is_emptied
    }

    /// Returns whether the audio for [`RoomAudience::Room`] is being written to the recording.
    #[must_use]
    pub fn is_recording(&self) -> bool {
        let is_running = self.state.recording_phase() == RecordingPhase::Running;
        is_running && self.is_mixed() && self.has_participants()
    }

    /// Returns whether a seat has a bot, hosted or following, that has not been removed.
    #[must_use]
    pub fn has_bot(&self, token: u64) -> bool {
        self.seats.get(&token).is_some_and(|seat| {
            seat.is_counted() && seat.bot_number().is_some() && self.removed_bot(seat).is_none()
        })
    }

    /// Returns whether a channel gets the audio that is addressed to it. A leg's call can also
    /// interrupt that, for a prompt or music.
    #[must_use]
    pub fn receives(&self, channel: RoomChannel) -> bool {
        match channel {
            RoomChannel::Leg(token) => self
                .admitted(token)
                .is_some_and(|seat| seat.is_counted() && !seat.participant.is_held),
            RoomChannel::Bot(token) => self.has_bot(token) && !self.is_evicted(token),
        }
    }

    /// Returns the audience of a seat's leg, or of the ringback tone that replaces its audio.
    #[must_use]
    pub fn audience(&self, token: u64) -> RoomAudience {
        let Some(seat) = self.admitted(token) else {
            return RoomAudience::Nobody;
        };

        let is_muted = seat.participant.is_muted || seat.participant.is_held;
        let is_audible = match seat.participant.ringing {
            None => self.is_mixed() && !is_muted,
            Some(Ringing::Silent) => false,
            Some(Ringing::Ringback) => self.is_open(),
            Some(Ringing::EarlyMedia) => self.is_open() && !is_muted,
        };
        if !is_audible {
            return RoomAudience::Nobody;
        }

        let bot = self.has_bot(token).then_some(RoomChannel::Bot(token));
        self.audience_with(token, seat, bot)
    }

    /// Returns the audience of a seat's bot. Muting or holding the leg does not change it.
    #[must_use]
    pub fn bot_audience(&self, token: u64) -> RoomAudience {
        if self.is_mixed() && self.has_bot(token) {
            self.prompt_audience(token)
        } else {
            RoomAudience::Nobody
        }
    }

    /// Returns the audience of a seat's prompts and tones.
    #[must_use]
    pub(crate) fn prompt_audience(&self, token: u64) -> RoomAudience {
        self.admitted(token).map_or(RoomAudience::Nobody, |seat| {
            self.audience_with(token, seat, Some(RoomChannel::Leg(token)))
        })
    }

    /// Returns the seats that get the digits of this seat's leg.
    #[must_use]
    pub fn digit_receivers(&self, token: u64) -> Vec<u64> {
        let passes_digits = |seat: &Seat| seat.is_counted() && seat.participant.passes_digits;
        if !self.seats.get(&token).is_some_and(passes_digits) {
            return Vec::new();
        }

        let audience = self.audience(token);
        let is_reached = |leg| audience.includes(leg) && self.receives(leg);
        self.participants()
            .filter(|(other, seat)| *other != token && passes_digits(seat))
            .map(|(other, _)| other)
            .filter(|other| is_reached(RoomChannel::Leg(*other)))
            .collect()
    }

    /// Returns the whole room or, for a coach, the leg that it coaches and the channel `own`, which
    /// is the coach's own leg or bot.
    fn audience_with(&self, token: u64, seat: &Seat, own: Option<RoomChannel>) -> RoomAudience {
        if seat.participant.coaches.is_none() {
            return RoomAudience::Room;
        }

        let target = self.coached_by(seat).filter(|target| *target != token);
        RoomAudience::only(target.map(RoomChannel::Leg), own)
    }

    /// Returns the audiences of the ringing legs that have ringback or early media. Until the room
    /// starts, the participants in those audiences get that audio in place of their hold music.
    fn ringing_audiences(&self) -> Vec<RoomAudience> {
        if self.state.has_started {
            return Vec::new();
        }

        let has_audio = |ringing| ringing != Ringing::Silent;
        self.seats
            .iter()
            .filter(|(_, seat)| seat.participant.ringing.is_some_and(has_audio))
            .map(|(token, seat)| self.audience_with(*token, seat, None))
            .collect()
    }

    /// Returns a seat, unless it is evicted.
    fn admitted(&self, token: u64) -> Option<&Seat> {
        if self.is_evicted(token) {
            return None;
        }
        self.seats.get(&token)
    }

    /// Returns the number of a seat's current bot, if another participant has removed it.
    fn removed_bot(&self, seat: &Seat) -> Option<u32> {
        let removed = self.applied.get(&seat.participant_id())?.removed_bot;
        removed.filter(|number| seat.bot_number() == Some(*number))
    }

    pub(super) fn find(&self, matches: impl Fn(&Seat) -> bool) -> Option<u64> {
        self.seats
            .iter()
            .find(|(_, seat)| matches(seat))
            .map(|(token, _)| *token)
    }

    /// Returns whether it would exceed its limit with this participant. The limit is the lowest
    /// `max` among the participants.
    pub(super) fn is_full(&self, entering: &Seat) -> bool {
        let size = self.participants().count() - self.evicted.len();
        let present = self.participants().map(|(_, seat)| seat);
        present
            .chain([entering])
            .any(|seat| size >= seat.participant.max.into())
    }

    /// Returns the phase and the report that the host sends to a seat's call.
    pub(super) fn status(&self, token: u64) -> Option<(StreamPhase, RoomReport)> {
        let seat = self.seats.get(&token)?;
        let gets_ringing = seat.is_counted()
            && self
                .ringing_audiences()
                .iter()
                .any(|audience| audience.includes(RoomChannel::Leg(token)));
        let phase = if self.is_closed || self.is_emptied {
            StreamPhase::Closed
        } else if self.is_evicted(token) {
            StreamPhase::Failed(ROOM_FULL.into())
        } else if self.state.has_started || gets_ringing {
            StreamPhase::Connected
        } else {
            StreamPhase::Waiting
        };

        let applied = self.applied.get(&seat.participant_id());
        let uploads = self.state.recording.uploader == Some(seat.participant_id());
        let report = RoomReport {
            state: self.state,
            participants: self.participants().count(),
            prompt: self.prompts.get(&token).copied(),
            bot: None,
            change: applied.and_then(|applied| applied.change),
            removed_bot: self.removed_bot(seat),
            ids: if uploads {
                self.ids.clone()
            } else {
                Vec::new()
            },
        };
        Some((phase, report))
    }

    /// Queues a list of prompts for the whole room. Returns false if too many are waiting.
    pub fn play(&mut self, call: CallId, prompts: Vec<String>) -> bool {
        self.play_to(call, prompts, RoomAudience::Room)
    }

    fn play_to(&mut self, call: CallId, prompts: Vec<String>, audience: RoomAudience) -> bool {
        let effects = &mut self.effects;
        if effects.prompts.len() + effects.private_prompts.len() >= PROMPTS_MAX {
            return false;
        }

        match audience {
            RoomAudience::Room => effects.prompts.push((call, prompts)),
            _ => effects.private_prompts.push((call, prompts, audience)),
        }
        true
    }

    fn play_tone(&mut self, tone: Tone, audience: RoomAudience) {
        let is_entry = tone == Tone::Entry;
        match audience {
            RoomAudience::Room => self.effects.tone = Some(is_entry),
            RoomAudience::Nobody => {}
            _ => self.effects.private_tones.push((is_entry, audience)),
        }
    }

    /// Changes the recording for the API. Returns false if the change does not apply to its phase.
    pub fn change_recording(&mut self, change: RecordingChange) -> bool {
        let Some((_, seat)) = self
            .participants()
            .find(|(token, _)| !self.is_evicted(*token))
        else {
            return false;
        };
        self.change_recording_for(seat.participant_id(), change)
    }

    fn change_recording_for(&mut self, requester: ParticipantId, change: RecordingChange) -> bool {
        use RecordingPhase::{Paused, Running, Stopped};

        let phase = match (change, self.state.recording_phase()) {
            (RecordingChange::Start, Stopped) | (RecordingChange::Resume, Paused) => Running,
            (RecordingChange::Pause, Running) => Paused,
            (RecordingChange::Stop, Running | Paused) => Stopped,
            _ => return false,
        };

        let recording = &mut self.state.recording;
        recording.version = recording.version.saturating_add(1);
        recording.phase = phase;
        if phase == Stopped {
            recording.finished = recording.finished.saturating_add(1);
            recording.uploader = Some(requester);
        }

        self.state.is_recorded = true;
        self.is_paused_here = phase == Paused;
        self.effects.has_changed = true;
        self.effects.signals = true;
        true
    }

    /// Merges a participant's copy of the state.
    fn merge(&mut self, copy: RoomState) {
        if copy.id != 0 && !self.ids.contains(&copy.id) && self.ids.len() < IDS_MAX {
            self.ids.push(copy.id);
        }

        let own = self.state.recording;
        self.state.merge(copy);

        // The copy with the higher version wins. A winning copy from another host may lack a stop
        // or a pause that was requested at this host. That stop or pause is then applied again
        // under a new version.
        let merged = self.state.recording;
        let version = merged.version.saturating_add(1);
        if merged.finished < own.finished {
            self.state.recording = RoomRecording { version, ..own };
        } else if self.is_paused_here && merged.phase == RecordingPhase::Running {
            self.state.recording = RoomRecording {
                version,
                phase: RecordingPhase::Paused,
                ..merged
            };
        }

        self.is_paused_here &= self.state.recording.phase == RecordingPhase::Paused;
    }

    /// Applies those of a participant's changes that are new to this host.
    fn apply_changes(&mut self, requester: ParticipantId, changes: &[(u32, RoomChange)]) {
        for &(number, change) in changes {
            let applied = self.applied.entry(requester).or_default();
            if applied.change >= Some(number) {
                continue;
            }
            applied.change = Some(number);

            match change {
                RoomChange::Recording(change) => _ = self.change_recording_for(requester, change),
                RoomChange::RemoveBots => self.remove_bots(requester),
            }
        }

        if self.applied.len() > APPLIED_MAX {
            let present = BTreeSet::from_iter(self.seats.values().map(Seat::participant_id));
            self.applied.retain(|id, _| present.contains(id));
        }
    }

    fn remove_bots(&mut self, requester: ParticipantId) {
        for seat in self.seats.values().filter(|seat| seat.is_counted()) {
            let id = seat.participant_id();
            if id != requester && seat.bot_number().is_some() {
                self.applied.entry(id).or_default().removed_bot = seat.bot_number();
                self.effects.signals = true;
            }
        }
    }

    /// Returns whether the room can start. It needs two participants or bots, and a participant
    /// with `starts` set. Coaches and their bots do not count.
    fn is_ready_to_start(&self) -> bool {
        let speakers = || {
            self.participants()
                .filter(|(_, seat)| seat.participant.coaches.is_none())
        };
        let bots = speakers().filter(|(token, _)| self.has_bot(*token)).count();
        speakers().count() + bots >= 2 && speakers().any(|(_, seat)| seat.participant.starts)
    }

    /// Adds a seat. `replaces_participant` is whether it replaces a participant on the same line.
    pub(super) fn admit(&mut self, token: u64, seat: Seat, replaces_participant: bool, now: u64) {
        // Only a participant that another host has admitted knows the room's ID.
        let has_moved = seat.participant.state.id != 0;
        let needs_place = seat.is_counted() && !replaces_participant;
        let has_tone = needs_place && !has_moved && seat.participant.has_tone;

        self.newcomers
            .retain(|newcomer| now < newcomer.admitted_at + MOVE_WINDOW_MS);
        if has_moved {
            self.moving_until = now + MOVE_WINDOW_MS;
        } else if needs_place {
            self.newcomers.push_back(Newcomer {
                token,
                admitted_at: now,
            });
        }
        // The room can be full here only for a participant that has moved. It evicts the newest.
        if needs_place
            && self.is_full(&seat)
            && let Some(newest) = self.newcomers.pop_back()
        {
            self.evicted.insert(newest.token);
            self.effects.signals = true;
        }

        // If no call has used this copy of the room lately, the room may have run at another host,
        // where the recording may have been resumed. A pause that was requested here must then not
        // be applied again.
        self.is_paused_here &= now <= self.used_at + SERVED_FOR_MS;
        self.on_use(now);
        self.set_seat(token, seat);
        if has_tone {
            self.play_tone(Tone::Entry, self.prompt_audience(token));
        }
    }

    /// Stores a seat, and applies the state, the changes and the prompts that its call has sent.
    pub(super) fn set_seat(&mut self, token: u64, seat: Seat) {
        // The other calls are signalled only if the room's state, or what they receive, changes.
        let before = (self.state, self.ringing_audiences());
        let id = seat.participant_id();
        let call = seat.call;
        let prompt = seat.participant.prompt.clone();
        let changes = seat.participant.changes.clone();

        self.merge(seat.participant.state);
        self.seats.insert(token, seat);
        self.apply_changes(id, &changes);

        // The call repeats its prompts until they are confirmed, so each number plays only once.
        if let Some((number, prompts)) = prompt {
            let is_new = self.prompts.insert(token, number) != Some(number);
            if is_new && !self.play_to(call, prompts, self.prompt_audience(token)) {
                tracing::warn!(key = %call, "too many prompts are waiting in a room; skipping one");
            }
        }

        self.state.has_started = self.state.has_started || self.is_ready_to_start();
        let concerns_others = before != (self.state, self.ringing_audiences());
        self.effects.signals |= concerns_others && self.seats.len() > 1;
        self.effects.has_changed = true;
    }

    /// Removes a seat. `has_left` is false if the participant may continue in another seat or at
    /// another host. Returns `None` if the token has no seat.
    pub(super) fn remove(&mut self, token: u64, has_left: bool, now: u64) -> Option<()> {
        let ringing = self.ringing_audiences();
        let seat = self.seats.remove(&token)?;
        self.prompts.remove(&token);
        self.evicted.remove(&token);
        self.newcomers.retain(|newcomer| newcomer.token != token);
        self.effects.has_changed = true;
        self.effects.signals |= ringing != self.ringing_audiences();
        if !seat.is_counted() {
            return Some(());
        }

        if has_left && seat.participant.has_tone {
            self.play_tone(Tone::Exit, self.audience_with(token, &seat, None));
        }

        if !self.has_participants() {
            // The room does not end while participants may still be arriving from the previous
            // host.
            let is_last = has_left && now >= self.moving_until;
            self.emptied_by = is_last.then_some(seat.participant_id());
            if is_last {
                self.end_as_emptied();
            }
        } else if has_left
            && self
                .participants()
                .all(|(_, seat)| seat.participant.is_link)
        {
            self.is_closed = true;
            self.effects.signals = true;
        }
        Some(())
    }

    /// Ends the room because its last participant has left. The calls of its ringing legs are
    /// signalled.
    pub(super) fn end_as_emptied(&mut self) {
        self.is_emptied = true;
        self.effects.has_changed = true;
        self.effects.signals |= !self.seats.is_empty();
    }
}
