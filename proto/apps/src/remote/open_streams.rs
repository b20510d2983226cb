//! Keeps the streams that are open at their hosts in line with those that the parties request
//! (SIP.md S12).
//!
//! The call reaches a stream's host in the media steps that `media_control` runs one at a time. A
//! `Stream` step opens or updates a stream, and returns its status. An [`OpenStream`] records what
//! the host was last sent.
//!
//! A step is due when the party's request differs from that record, or when the record may be out
//! of date: after a takeover, a move to another engine, or a signal from the host. A stream that no
//! party wants any more is closed.

use std::collections::{BTreeMap, BTreeSet};

use callring_app::Command;
use callring_base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

use super::hangup_guard::{HangupGuard, Verdict};
use super::legs::Legs;
use super::outbox::Outbox;
use super::party::{Parties, Party, PartyId};
use super::party_stream::{Membership, Slot};
use super::stream_end_cause::StreamEnd;
use super::streams::number_of;
use super::{conference, machine_detection, recognition};
use crate::common::{Ms, is_default};
use crate::media::commands::{
    Attachment, LineId, MediaStep, StepOptions, StepResult, StreamPhase, StreamReport,
    StreamRequest, StreamRole, StreamSignal, StreamSpec, StreamStatus,
};
use crate::media::conference::{ROOM_FULL, Ringing};
use crate::media::conversation::ConversationOptions;
use crate::media::line_session::{NextStep, step_without_result};

/// A stream that a host has, or will have after the step in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct OpenStream {
    /// The number of the party's stream that it serves. The number identifies the application's
    /// request, so a later request that reuses the stream's ID has another number.
    number: u32,
    /// The host's identifier for the stream, or 0 until a step has returned one. It changes when
    /// another host resumes the stream.
    token: u64,
    /// The token and the number of the connection that was last reported.
    connection: Option<(u64, u32)>,
    /// The last [`StreamRequest::is_paused`].
    is_paused: bool,
    /// Whether a step has been started since the last event that may have changed the stream. If
    /// not, a step is due.
    is_current: bool,
    /// Whether the engine may be sending the party's audio to a stream that another owner of the
    /// call has opened, before a takeover or during a partition. The next step then takes the audio
    /// back.
    reclaims: bool,
    /// The last [`StepOptions::attachment`].
    #[serde(default, skip_serializing_if = "is_default")]
    attachment: Option<Attachment>,
    /// What its room was last sent about a party that is being dialled.
    #[serde(default, skip_serializing_if = "is_default")]
    ringing: Option<Ringing>,
    /// The number of the `collect` for which its host was last asked to recognise speech.
    #[serde(default, skip_serializing_if = "is_default")]
    collect: Option<u32>,
    /// Whether the host was then notified that a prompt is playing.
    #[serde(default, skip_serializing_if = "is_default")]
    is_prompted: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    hangup_guard: HangupGuard,
}

/// A stream's step that is in progress. It is stored as a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(LineId, bool)", into = "(LineId, bool)")]
struct RunningStep {
    id: LineId,
    /// Whether the step closes the stream.
    is_closing: bool,
}

impl RunningStep {
    const fn updating(id: LineId) -> Self {
        Self {
            id,
            is_closing: false,
        }
    }

    const fn closing(id: LineId) -> Self {
        Self {
            id,
            is_closing: true,
        }
    }
}

impl From<(LineId, bool)> for RunningStep {
    fn from(pair: (LineId, bool)) -> Self {
        let (id, is_closing) = pair;
        Self { id, is_closing }
    }
}

impl From<RunningStep> for (LineId, bool) {
    fn from(step: RunningStep) -> Self {
        (step.id, step.is_closing)
    }
}

/// The call's streams at their hosts, by the ID that names them in steps and signals.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenStreams {
    open: BTreeMap<LineId, OpenStream>,
    /// The step in progress, if it concerns a stream.
    running: Option<RunningStep>,
}

/// The place of a stream among the parties.
#[derive(Clone, Copy)]
struct Location {
    /// Its party.
    party_id: PartyId,
    slot: Slot,
}

/// Finds the stream with this ID and number. Returns `None` if no party wants it any more.
fn locate(parties: &Parties, id: LineId, number: u32) -> Option<Location> {
    for (party_id, party) in parties.with_ids() {
        for (slot, slot_id) in party.slots() {
            let stream = party.stream(slot);
            if slot_id == id && stream.is_some_and(|stream| stream.number == number) {
                return Some(Location { party_id, slot });
            }
        }
    }
    None
}

/// Returns how the stream in this slot must be connected, or `None` if it cannot be yet. `lines`
/// are the legs' connections that exist on the media engine.
fn attachment(party: &Party, slot: Slot, lines: &BTreeSet<LineId>) -> Option<Attachment> {
    let has_line = lines.contains(&party.line);
    let role = match slot {
        Slot::Ringing if has_line && party.audio_while_dialled() == Ringing::EarlyMedia => {
            StreamRole::Main
        }
        // Without early media the stream gets no RTP, and any line serves to identify the engine.
        Slot::Ringing => return Some(Attachment::new(*lines.first()?, StreamRole::Detached)),
        _ if !has_line || !party.is_up() => return None,
        Slot::Main => StreamRole::Main,
        Slot::RoomBot => StreamRole::RoomBot,
        Slot::Listener(_) | Slot::Speech | Slot::Detector => StreamRole::Listener,
    };

    let mut attachment = Attachment::new(party.line, role);
    attachment.sends_digits = slot == Slot::Main && party.stream(slot)?.sends_digits();
    Some(attachment)
}

/// Returns whether the stream in this slot supplies the audio that the party receives.
fn is_audio_source(party: &Party, slot: Slot) -> bool {
    slot == Slot::Main && party.two_way_stream().is_some()
}

/// Returns whether the stream in this slot must exchange no audio for now.
fn is_paused(party: &Party, slot: Slot) -> bool {
    match slot {
        Slot::Speech => !party.is_listening(),
        _ => is_audio_source(party, slot) && (party.playing.is_some() || party.is_held),
    }
}

/// Returns whether the stream in this slot may be sent to its host for the first time.
fn may_begin(party: &Party, slot: Slot) -> bool {
    if !party.is_media_ready() {
        return false;
    }

    if !is_audio_source(party, slot) {
        true
    } else if party.room().is_some() {
        // A participant enters its room after its prompt, even if it is on hold.
        !party.has_prompt()
    } else {
        !is_paused(party, slot)
    }
}

/// Adds the party's numbers to the parameters for a bot, unless the application has set them.
fn add_numbers(spec: &mut StreamSpec, party: &Party) {
    for (name, uri) in [
        ("from_number", &party.cdr.from),
        ("to_number", &party.cdr.to),
    ] {
        spec.parameters
            .entry(name.into())
            .or_insert_with(|| number_of(uri));
    }
}

/// Returns the options of a stream that is a conversation, with what its `setup` has of the party.
fn conversation_options(party: &Party, slot: Slot) -> Option<Box<ConversationOptions>> {
    let mut options = party.stream(slot)?.conversation.clone()?;
    let direction = match party.cdr.incoming {
        true => "inbound",
        false => "outbound-api",
    };
    for (name, value) in [
        ("from", number_of(&party.cdr.from)),
        ("to", number_of(&party.cdr.to)),
        ("direction", direction.to_owned()),
    ] {
        options.setup.entry(name.into()).or_insert(value);
    }
    Some(options)
}

impl OpenStreams {
    /// Schedules a step for each stream, after a takeover or a move to another engine.
    pub(super) fn invalidate(&mut self) {
        for (id, open) in &mut self.open {
            open.is_current = false;
            // If a step for this stream was running, the previous owner may have opened a stream
            // without storing its token. The next step must take the audio back from that stream.
            open.reclaims |= self.running.is_some_and(|step| step.id == *id);
        }
    }

    /// Returns whether a step has returned the token of the stream with this number.
    pub(super) fn has_token(&self, number: u32) -> bool {
        self.open
            .values()
            .any(|open| open.number == number && open.token != 0)
    }

    /// Decides on a request to hang up a party, which its bot may have sent because the stream's
    /// host has failed.
    pub(super) fn judge_hangup(&mut self, party: &Party, now: Ms) -> Verdict {
        let number = party.two_way_stream().map(|stream| stream.number);
        let Some(open) = self
            .open
            .values_mut()
            .find(|open| Some(open.number) == number)
        else {
            return Verdict::Accept;
        };

        let was_asking = open.hangup_guard == HangupGuard::Asking;
        let verdict = open.hangup_guard.on_request(now);
        // A repeated request must not outdate the step that the first has caused.
        open.is_current &= verdict != Verdict::Wait || was_asking;
        verdict
    }

    /// Handles a host's signal. Returns false if it must be rejected, because the call does not use
    /// that stream.
    pub(super) fn on_signal(&mut self, signal: StreamSignal) -> bool {
        let (id, token) = signal.media_stream;
        let has_running_step = self.running.is_some_and(|step| step.id == id);
        let Some(open) = self.open.get_mut(&id) else {
            return false;
        };

        // A step that has not completed may have assigned a new token. While a step is running or
        // due, a signal with an unknown token is therefore accepted too.
        let is_accepted = open.token == token || has_running_step || !open.is_current;
        open.is_current &= !signal.has_changed;
        // A signal with another token comes from a stream that the call does not know. That stream
        // may have taken the line's audio, so the next step takes the audio back.
        if !is_accepted {
            open.is_current = false;
            open.reclaims = true;
        }
        is_accepted
    }

    /// Returns the next step for a stream that has ended: its [final update](super::final_update),
    /// or its removal.
    pub(super) fn next_removal(
        &mut self,
        legs: &mut Legs<'_>,
        lines: &BTreeSet<LineId>,
    ) -> NextStep {
        while let Some(final_update) = legs.final_updates.first() {
            let found = self
                .open
                .iter_mut()
                .find(|(_, open)| open.number == final_update.number);
            if let Some((&id, open)) = found
                && let Some(&line) = lines.first()
            {
                open.attachment = Some(Attachment::new(line, StreamRole::Detached));
                self.running = Some(RunningStep::updating(id));
                return step_without_result(MediaStep::Stream(id, final_update.request()));
            }
            // Without an open stream or a line, the update cannot be sent.
            legs.final_updates.remove(0);
        }

        let (&id, _) = self
            .open
            .iter()
            .find(|(id, open)| locate(legs.parties, **id, open.number).is_none())?;
        self.running = Some(RunningStep::closing(id));
        step_without_result(MediaStep::CloseStream(id))
    }

    /// Returns the next step that opens, pauses, continues or checks a stream on one of `lines`.
    pub(super) fn next_update(
        &mut self,
        legs: &mut Legs<'_>,
        lines: &BTreeSet<LineId>,
    ) -> NextStep {
        // Parties with unconfirmed changes or prompts for a room go first, in the order in which
        // those were requested. Otherwise a change such as the removal of all bots could reach the
        // room after a bot that a later command has added.
        let mut order = Vec::from_iter(legs.parties.ids());
        order.dyn_sort_by_key(|party_id| {
            let membership = legs.parties[*party_id].membership();
            membership
                .and_then(Membership::first_request)
                .unwrap_or(u32::MAX)
        });

        for party_id in order {
            let party = &mut legs.parties[party_id];
            for (slot, id) in Vec::from_iter(party.slots()) {
                let Some(attachment) = attachment(party, slot, lines) else {
                    continue;
                };
                let step = self.update(party, slot, id, attachment, legs.now);
                if step.is_some() {
                    return step;
                }
            }
        }
        None
    }

    /// Returns the step for one stream, if it needs one.
    fn update(
        &mut self,
        party: &mut Party,
        slot: Slot,
        id: LineId,
        attachment: Attachment,
        now: Ms,
    ) -> NextStep {
        let is_paused = is_paused(party, slot);
        let may_begin = may_begin(party, slot);
        let ringing = (slot == Slot::Ringing).then(|| party.audio_while_dialled());
        let speech = party.speech_options(slot);
        let is_held = party.is_held;

        // A party that is being dialled is sent to its room at once, but its stream does not count
        // as begun until it has answered.
        let stream = party.stream_mut(slot)?;
        if slot != Slot::Ringing && stream.began.is_none() {
            if !may_begin {
                return None;
            }
            stream.began = Some(now);
        }

        // A change of the speech options or of the participant's options needs a step.
        let open = self.open.entry(id).or_default();
        if let Some(speech) = speech {
            open.is_current &=
                open.collect == Some(speech.number) && open.is_prompted == speech.is_prompted;
            open.collect = Some(speech.number);
            open.is_prompted = speech.is_prompted;
        }
        if let Some(membership) = &mut stream.room {
            let was_held = std::mem::replace(&mut membership.participant.is_held, is_held);
            let has_changed = std::mem::take(&mut membership.has_changed);
            open.is_current &= !has_changed && was_held == is_held;
        }

        // The default attachment is left out of the step.
        let attachment = Some(attachment).filter(|own| *own != Attachment::main(id));
        let is_unchanged =
            open.is_paused == is_paused && open.attachment == attachment && open.ringing == ringing;
        if open.is_current && is_unchanged && stream.digits.is_empty() {
            return None;
        }

        open.number = stream.number;
        open.is_current = true;
        open.is_paused = is_paused;
        open.attachment = attachment;
        open.ringing = ringing;
        self.running = Some(RunningStep::updating(id));

        let mut spec = stream.spec.clone();
        let digits = std::mem::take(&mut stream.digits);
        if stream.conversation.is_none() {
            add_numbers(&mut spec, party);
        }

        let request = StreamRequest {
            spec,
            is_paused,
            reclaims: std::mem::take(&mut open.reclaims),
            digits,
        };
        step_without_result(MediaStep::Stream(id, request))
    }

    /// Returns the options of the step that has just been returned for `id`.
    pub(super) fn options(&self, legs: &Legs<'_>, id: LineId) -> Option<StepOptions> {
        let open = self.open.get(&id)?;
        let parties = &*legs.parties;
        if let Some(final_update) = legs
            .final_updates
            .iter()
            .find(|final_update| final_update.number == open.number)
        {
            return Some(StepOptions {
                participant: Some(final_update.participant.clone()),
                attachment: open.attachment,
                ..StepOptions::default()
            });
        }

        let Location { party_id, slot } = locate(parties, id, open.number)?;
        Some(StepOptions {
            speech: parties[party_id].speech_options(slot),
            has_ended: parties[party_id].stream(slot)?.has_ended,
            participant: conference::participant(&parties[party_id], slot),
            attachment: open.attachment,
            conversation: conversation_options(&parties[party_id], slot),
            detection: machine_detection::options(parties[party_id].stream(slot)?, legs.now),
            ..StepOptions::default()
        })
    }

    /// Applies the result of a step, if it concerned a stream. `has_lines` is whether the call
    /// still needs an engine.
    pub(super) fn on_result(
        &mut self,
        legs: &mut Legs<'_>,
        uploads: &mut Outbox,
        result: &StepResult,
        report: StreamReport,
        has_lines: bool,
    ) {
        let Some(RunningStep { id, is_closing }) = self.running.take() else {
            return;
        };
        let Some(open) = self.open.get_mut(&id) else {
            return;
        };

        // After the loss of the engine, the step is repeated unless the whole session is dropped.
        let location = locate(legs.parties, id, open.number);
        if *result == StepResult::Lost && (has_lines || location.is_some()) {
            open.is_current = false;
            return;
        }
        if is_closing {
            self.open.remove(&id);
            return;
        }
        let Some(location) = location else {
            return open.on_final_result(legs, uploads, report);
        };

        match result {
            StepResult::Stream(status) => open.on_updated(legs, uploads, location, status, report),
            StepResult::Refused(reason) => {
                legs.end_slot(location.party_id, location.slot, StreamEnd::Failed(reason));
            }
            _ => {}
        }
    }
}

impl OpenStream {
    /// Handles a successful step for a stream that a party still wants.
    fn on_updated(
        &mut self,
        legs: &mut Legs<'_>,
        uploads: &mut Outbox,
        location: Location,
        status: &StreamStatus,
        report: StreamReport,
    ) {
        let Location { party_id, slot } = location;
        if let Some(stream) = legs.parties[party_id].stream_mut(slot) {
            stream.has_ended |= report.has_ended;
            if let Some((options, progress)) = stream.conversation.as_mut().zip(report.conversation)
            {
                options.progress = progress;
            }
        }
        if let Some(room_report) = report.room {
            conference::on_report(legs, uploads, party_id, slot, room_report);
        }
        if slot == Slot::Main && legs.is_twiml {
            self.update_hangup_guard(status, legs.now);
        }
        self.token = status.token;

        if slot == Slot::Detector {
            return machine_detection::on_status(legs, party_id, &status.phase, report.detection);
        }
        // The status of a stream that recognises speech concerns only its `collect`.
        let Some(collect) = self.collect else {
            return self.on_status(legs, party_id, slot, status);
        };
        if let Some(stage) = report.speech {
            recognition::on_status(legs, party_id, collect, &status.phase, stage);
        }
    }

    fn update_hangup_guard(&mut self, status: &StreamStatus, now: Ms) {
        if self.token != 0 && status.token != 0 && status.token != self.token {
            self.hangup_guard = HangupGuard::Moved(now);
        } else if self.is_current && status.phase != StreamPhase::Connecting {
            // The status of a host that has not responded is `Connecting`.
            self.hangup_guard.on_response(now);
        }
    }

    /// Handles the result of a step for a stream that has ended, which may have been its final
    /// update.
    fn on_final_result(&self, legs: &mut Legs<'_>, uploads: &mut Outbox, report: StreamReport) {
        let position = legs
            .final_updates
            .iter()
            .position(|final_update| final_update.number == self.number);
        let is_detached = self
            .attachment
            .is_some_and(|attachment| attachment.role == StreamRole::Detached);

        if is_detached && let Some(position) = position {
            let participant = legs.final_updates.remove(position).participant;
            if let Some(report) = report.room {
                conference::upload_stopped(legs, uploads, &participant, &report);
            }
        }
    }

    /// Applies the state of the connection to a bot or a room, which may end the party's stream.
    fn on_status(
        &mut self,
        legs: &mut Legs<'_>,
        party_id: PartyId,
        slot: Slot,
        status: &StreamStatus,
    ) {
        if let Some(text) = self.note_connection(&legs.parties[party_id], slot, status) {
            legs.call.push_command(Command::StreamChanged(text));
        }

        let Some(stream) = legs.parties[party_id].stream_mut(slot) else {
            return;
        };
        match &status.phase {
            StreamPhase::Closed if stream.room.is_some() => {
                legs.end_slot(party_id, slot, StreamEnd::RoomEnded);
            }
            StreamPhase::Closed => legs.end_slot(party_id, slot, StreamEnd::Closed),
            StreamPhase::Failed(reason) if reason == ROOM_FULL => {
                legs.end_slot(party_id, slot, StreamEnd::RoomFull);
            }
            StreamPhase::Failed(reason) => legs.end_slot(party_id, slot, StreamEnd::Failed(reason)),
            StreamPhase::Connecting => {}
            _ if slot == Slot::Ringing => {}
            phase => stream.is_waiting = *phase == StreamPhase::Waiting,
        }
    }

    /// Remembers the connection in `status`. If it is new, returns a text about it for
    /// `callring why`.
    fn note_connection(
        &mut self,
        party: &Party,
        slot: Slot,
        status: &StreamStatus,
    ) -> Option<String> {
        let connection = (status.token, status.connections);
        if slot == Slot::Ringing || status.connections == 0 || self.connection == Some(connection) {
            return None;
        }

        let stream = party.stream(slot)?;
        let (verb, cause) = match self.connection.replace(connection) {
            None => ("connected", ""),
            Some((token, _)) if token == status.token => ("resumed", ", after the loss of its bot"),
            Some(_) if stream.room.is_some() => ("moved", ""),
            Some(_) => ("resumed", ", after the loss of its node"),
        };

        let leg = party.name();
        let member = &status.member;
        let url = &status.url;
        Some(match party.room() {
            Some(room) if stream.room.is_some() => {
                format!("{verb} {leg} to the room {room:?} at {member}")
            }
            _ => format!("{verb} {} from {member} to {url}{cause}", stream.label(leg)),
        })
    }
}
