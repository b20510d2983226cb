//! The steps that make the hosts of streams agree with what the parties have requested (SIP.md
//! S12).

use std::collections::{BTreeMap, BTreeSet};

use callring_app::Command;
use callring_base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

use super::conference;
use super::legs::Legs;
use super::outbox::Outbox;
use super::party::{Parties, Party};
use super::party_stream::Slot;
use super::recognition;
use super::streams::number_of;
use crate::common::{Ms, is_default};
use crate::media::commands::{
    Attachment, LineId, MediaStep, StepOptions, StepResult, StreamPhase, StreamReport,
    StreamRequest, StreamRole, StreamSignal, StreamStatus,
};
use crate::media::conference::{ROOM_FULL, Ringing};
use crate::media::line_session::{NextStep, upkeep};

/// A stream that a host has, or will have after the step in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct OpenStream {
    number: u32,
    token: u64,
    /// The token and the number of the connection that was last reported.
    connection: Option<(u64, u32)>,
    is_paused: bool,
    /// Whether a step has fetched its status since the last change.
    is_current: bool,
    /// Whether another owner may have attached another stream since the last step.
    reclaims: bool,
    /// The last [`StreamReport::rtp_timeouts`].
    #[serde(default, skip_serializing_if = "is_default")]
    rtp_timeouts: u32,
    /// The last [`StepOptions::attachment`].
    #[serde(default, skip_serializing_if = "is_default")]
    attachment: Option<Attachment>,
    /// What its room was last sent about a party that is being dialled.
    #[serde(default, skip_serializing_if = "is_default")]
    ringing: Option<Ringing>,
    /// The number of the `collect` for which its host was last asked to recognise speech.
    #[serde(default, skip_serializing_if = "is_default")]
    collect: Option<u32>,
    /// Whether that step has reported a prompt.
    #[serde(default, skip_serializing_if = "is_default")]
    is_prompted: bool,
}

/// The call's streams at their hosts, by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenStreams {
    open: BTreeMap<LineId, OpenStream>,
    /// The stream of the step in progress, and whether that step closes it.
    running: Option<(LineId, bool)>,
}

/// Returns the party that still wants the stream with this ID and number, and its slot.
fn find(parties: &Parties, id: LineId, number: u32) -> Option<(usize, Slot)> {
    parties.indexes().find_map(|at| {
        let party = &parties[at];
        let is_it = |slot| party.stream(slot).is_some_and(|own| own.number == number);
        let mut slots = party.slots();
        let (slot, _) = slots.find(|(slot, own)| *own == id && is_it(*slot))?;
        Some((at, slot))
    })
}

/// Returns how the stream in this slot must be connected, if its line is among `lines`.
fn attachment(party: &Party, slot: Slot, lines: &BTreeSet<LineId>) -> Option<Attachment> {
    let has_line = lines.contains(&party.line);
    let role = match slot {
        Slot::Ringing if has_line && party.ringing() == Ringing::EarlyMedia => StreamRole::Main,
        Slot::Ringing => return Some(Attachment::new(*lines.first()?, StreamRole::Detached)),
        _ if !has_line || !party.is_up() => return None,
        Slot::Main => StreamRole::Main,
        Slot::RoomBot => StreamRole::RoomBot,
        Slot::Listener(_) | Slot::Speech => StreamRole::Listener,
    };

    let mut attachment = Attachment::new(party.line, role);
    attachment.sends_digits = slot == Slot::Main && party.stream(slot)?.passes_digits();
    Some(attachment)
}

impl OpenStreams {
    /// Schedules a step for each stream, after a takeover or a move to another engine.
    pub(super) fn invalidate(&mut self) {
        for (id, open) in &mut self.open {
            open.is_current = false;
            open.reclaims |= self.running.is_some_and(|(other, _)| other == *id);
        }
    }

    /// Returns whether a step has returned the token of the stream with this number.
    pub(super) fn has_token(&self, number: u32) -> bool {
        self.open
            .values()
            .any(|open| open.number == number && open.token != 0)
    }

    /// Handles a signal. Returns false if the call does not use that stream.
    pub(super) fn on_signal(&mut self, signal: StreamSignal) -> bool {
        let (id, token) = signal.media_stream;
        let is_running = self.running.is_some_and(|(other, _)| other == id);
        let Some(open) = self.open.get_mut(&id) else {
            return false;
        };
        // A step that has not completed may have assigned a new token.
        let may_use = open.token == token || is_running || !open.is_current;
        open.is_current &= !signal.has_changed;
        if !may_use {
            (open.is_current, open.reclaims) = (false, true);
        }
        may_use
    }

    /// Returns the next step for a stream that has ended: its parting, or its removal.
    pub(super) fn next_removal(
        &mut self,
        legs: &mut Legs<'_>,
        lines: &BTreeSet<LineId>,
    ) -> NextStep {
        while let Some(parting) = legs.partings.first() {
            let mut open = self.open.iter_mut();
            let found = open.find(|(_, open)| open.number == parting.number);
            if let Some(((&id, open), &line)) = found.zip(lines.first()) {
                open.attachment = Some(Attachment::new(line, StreamRole::Detached));
                self.running = Some((id, false));
                return upkeep(MediaStep::Stream(id, parting.request()));
            }
            legs.partings.remove(0);
        }

        let (parties, mut open) = (&*legs.parties, self.open.iter());
        let (&id, _) = open.find(|(id, open)| find(parties, **id, open.number).is_none())?;
        self.running = Some((id, true));
        upkeep(MediaStep::CloseStream(id))
    }

    /// Returns the next step that opens, pauses, continues or checks a stream on one of `lines`.
    pub(super) fn next_update(
        &mut self,
        legs: &mut Legs<'_>,
        lines: &BTreeSet<LineId>,
    ) -> NextStep {
        // Changes of a room go first and in their order, so that none applies to what later
        // commands have brought into it.
        let mut order = Vec::from_iter(legs.parties.indexes());
        order.dyn_sort_by_key(|at| legs.parties[*at].first_room_change().unwrap_or(u32::MAX));

        for at in order {
            let party = &mut legs.parties[at];
            for (slot, id) in Vec::from_iter(party.slots()) {
                let step = attachment(party, slot, lines)
                    .and_then(|attachment| self.update(party, slot, id, attachment, legs.now));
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
        let is_source = slot == Slot::Main && party.two_way_stream().is_some();
        let is_paused = match slot {
            Slot::Speech => !party.is_listening(),
            _ => is_source && (party.playing.is_some() || party.is_held),
        };
        let ringing = (slot == Slot::Ringing).then(|| party.ringing());
        let speech = party.speech_options(slot);
        // A participant enters its room also if it is on hold.
        let waits = match party.room() {
            Some(_) if is_source => party.is_prompted(),
            _ => is_paused && is_source,
        };
        let (may_begin, is_held) = (party.is_media_ready() && !waits, party.is_held);

        let stream = party.stream_mut(slot)?;
        if ringing.is_none() {
            stream.began = Some(stream.began.or(may_begin.then_some(now))?);
        }
        let open = self.open.entry(id).or_default();
        if let Some(speech) = speech {
            open.is_current &=
                open.collect == Some(speech.number) && open.is_prompted == speech.is_prompted;
            (open.collect, open.is_prompted) = (Some(speech.number), speech.is_prompted);
        }
        if let Some(member) = &mut stream.room {
            let was_held = std::mem::replace(&mut member.participant.is_held, is_held);
            open.is_current &= !std::mem::take(&mut member.has_changed) && was_held == is_held;
        }
        let attachment = Some(attachment).filter(|own| *own != Attachment::main(id));
        let is_same = open.is_paused == is_paused && open.attachment == attachment;
        if open.is_current && is_same && open.ringing == ringing && stream.digits.is_empty() {
            return None;
        }

        (open.number, open.is_current, open.is_paused) = (stream.number, true, is_paused);
        (open.attachment, open.ringing) = (attachment, ringing);
        self.running = Some((id, false));
        let (mut spec, digits) = (stream.spec.clone(), std::mem::take(&mut stream.digits));
        for (name, uri) in [
            ("from_number", &party.cdr.from),
            ("to_number", &party.cdr.to),
        ] {
            let parameter = spec.parameters.entry(name.into());
            parameter.or_insert_with(|| number_of(uri));
        }
        let request = StreamRequest {
            spec,
            is_paused,
            reclaims: std::mem::take(&mut open.reclaims),
            digits,
        };
        upkeep(MediaStep::Stream(id, request))
    }

    /// Returns the options of the step that has just been returned for `id`.
    pub(super) fn options(&self, legs: &Legs<'_>, id: LineId) -> Option<StepOptions> {
        let (open, parties) = (self.open.get(&id)?, &*legs.parties);
        let mut partings = legs.partings.iter();
        if let Some(parting) = partings.find(|parting| parting.number == open.number) {
            return Some(StepOptions {
                participant: Some(parting.participant.clone()),
                attachment: open.attachment,
                ..StepOptions::default()
            });
        }

        let (at, slot) = find(parties, id, open.number)?;
        Some(StepOptions {
            speech: parties[at].speech_options(slot),
            has_ended: parties[at].stream(slot)?.has_ended,
            participant: conference::participant(&parties[at], slot),
            attachment: open.attachment,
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
    ) -> Option<()> {
        let (id, is_closing) = self.running.take()?;
        let open = self.open.get_mut(&id)?;
        let found = find(legs.parties, id, open.number);
        match result {
            StepResult::Lost if has_lines || found.is_some() => open.is_current = false,
            _ if is_closing => drop(self.open.remove(&id)),
            _ if found.is_none() => open.on_parted(legs, uploads, report),
            StepResult::Stream(status) => {
                let (at, slot) = found?;
                open.on_report(legs, at, slot, &report);
                if let Some(report) = report.room {
                    conference::on_report(legs, uploads, at, slot, report);
                }
                open.token = status.token;
                match open.collect {
                    Some(number) => {
                        recognition::on_status(legs, at, number, &status.phase, report.speech)
                    }
                    None => open.on_status(legs, at, slot, status),
                };
            }
            StepResult::Refused(reason) => {
                let (at, slot) = found?;
                legs.end_slot(at, slot, "failed", Some(reason));
            }
            _ => {}
        }
        None
    }
}

impl OpenStream {
    /// Handles the result of a step for a stream that has ended, which may have been its parting.
    fn on_parted(&self, legs: &mut Legs<'_>, uploads: &mut Outbox, report: StreamReport) {
        let mut partings = legs.partings.iter();
        let index = partings.position(|parting| parting.number == self.number);
        let is_detached = (self.attachment).is_some_and(|own| own.role == StreamRole::Detached);
        if let Some(index) = index.filter(|_| is_detached) {
            let participant = legs.partings.remove(index).participant;
            if let Some(report) = report.room {
                conference::upload_stopped(legs, uploads, &participant, &report);
            }
        }
    }

    fn on_report(&mut self, legs: &mut Legs<'_>, at: usize, slot: Slot, report: &StreamReport) {
        if let Some(stream) = legs.parties[at].stream_mut(slot) {
            stream.has_ended |= report.has_ended;
        }
        let before = std::mem::replace(&mut self.rtp_timeouts, report.rtp_timeouts);
        if report.rtp_timeouts > before {
            legs.probe(at);
        }
    }

    fn on_status(
        &mut self,
        legs: &mut Legs<'_>,
        at: usize,
        slot: Slot,
        status: &StreamStatus,
    ) -> Option<()> {
        if let Some(text) = self.describe_connection(&legs.parties[at], slot, status) {
            legs.call.push_command(Command::StreamChanged(text));
        }

        let stream = legs.parties[at].stream_mut(slot)?;
        match &status.phase {
            StreamPhase::Closed if stream.room.is_some() => legs.end_slot(at, slot, "ended", None),
            StreamPhase::Closed => legs.end_slot(at, slot, "closed", None),
            StreamPhase::Failed(reason) if reason == ROOM_FULL => {
                legs.end_slot(at, slot, "full", None);
            }
            StreamPhase::Failed(reason) => legs.end_slot(at, slot, "failed", Some(reason)),
            StreamPhase::Connecting => {}
            _ if slot == Slot::Ringing => {}
            phase => stream.is_waiting = *phase == StreamPhase::Waiting,
        }
        Some(())
    }

    /// Returns the line for `callring why`, if the status has a new connection.
    fn describe_connection(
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
        let (leg, member, url) = (party.name(), &status.member, &status.url);
        Some(match party.room().filter(|_| stream.room.is_some()) {
            Some(room) => format!("{verb} {leg} to the room {room:?} at {member}"),
            None => format!("{verb} {} from {member} to {url}{cause}", stream.label(leg)),
        })
    }
}
