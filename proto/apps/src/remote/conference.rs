//! A leg's membership of a conference room (SIP.md S15).
//!
//! A party is connected to a room by a two-way audio stream, in the same way as to a bot. `streams`
//! attaches that stream. The stream's host is the member that mixes the room. This module executes
//! the `conference` command, and turns the host's reports into events.
//!
//! A participant may bring a bot. If the leg is already connected to that bot, the bot keeps its
//! stream and follows the leg into the room. Otherwise the room's host connects to the bot.

use callring_app::TaskOutcome;

use super::arguments::{self, StringList};
use super::conference_command::{Change, Coached, ConferenceCommand};
use super::events::{AppEvent, StoredEvent};
use super::inbox::InboxEntry;
use super::legs::Legs;
use super::outbox::Outbox;
use super::party::{Party, PartyId};
use super::party_stream::{Membership, RingingSeat, Slot, Stream};
use super::recording_pause::change_room_recording;
use super::setup::LegSetup;
use super::stream_end_cause::StreamEnd;
use super::streams;
use crate::media::commands::{RecordingDelivery, RecordingSource, StreamPhase};
use crate::media::conference::{
    Exit, PARTICIPANTS_MAX, Participant, ParticipantAction, ParticipantSignal, ROOM_SCHEME,
    RecordingChange, RoomBot, RoomChange, RoomReport, RoomState,
};

/// Formats a room's ID as the `conference_id` of events.
fn id_text(id: u64) -> String {
    format!("{id:016x}")
}

/// Executes a `conference` command. If the party is in the named room already, the command only
/// changes the party's options.
pub(super) fn enter(setup: &mut LegSetup<'_>, party_id: PartyId, mut command: ConferenceCommand) {
    let room = &*command.name.0;
    let is_entry = setup.legs.parties[party_id]
        .room()
        .is_none_or(|own| own != room);
    if is_entry && let Some(exit) = undelivered_exit(&setup.legs, party_id, room) {
        let leg = setup.legs.parties[party_id].name();
        let reason = format!("the leg {leg:?} has left {room:?} since the event was sent: {exit}");
        return setup.legs.warn(&reason, "a conference command is skipped");
    }

    // A bot that follows the leg is detached first, so that the entry does not end its stream.
    let named = command.bot.value();
    let following = named.and_then(|bot| streams::take_bot(&mut setup.legs.parties[party_id], bot));
    if is_entry {
        open_room_stream(setup, party_id, room, following.is_some());
    }

    let legs = &mut setup.legs;
    match std::mem::take(&mut command.bot) {
        // The leg is connected to that bot already, so the host opens no new connection.
        _ if following.is_some() => legs.parties[party_id].room_bot = following,
        Change::Set(bot) => add_bot(legs, party_id, bot),
        Change::Remove => remove_bots(legs, party_id),
        Change::Keep => {}
    }
    if let Some(records) = command.record {
        set_recorded(legs, party_id, records, is_entry);
    }
    set_options(legs, party_id, command);
}

/// Returns why the party has been taken out of this room, if the `conference_left` event is still
/// queued.
///
/// The application then assumes that the party is in the room, so its `conference` command is meant
/// to change options. Executing the command would make the party enter again, with the default for
/// every option that the command omits.
fn undelivered_exit(legs: &Legs<'_>, party_id: PartyId, room: &str) -> Option<&'static str> {
    let party = Some(legs.parties[party_id].number);
    legs.events
        .inbox
        .events("conference_left")
        .filter(|event| event.party == party)
        .map(StoredEvent::to_json)
        .filter(|event| event["room"] == room)
        .find_map(|event| {
            ["removed", "ended", "full", "failed"]
                .into_iter()
                .find(|reason| event["why"] == *reason)
        })
}

/// Replaces the party's main stream with one to this room, with the default options.
fn open_room_stream(
    setup: &mut LegSetup<'_>,
    party_id: PartyId,
    room: &str,
    has_following_bot: bool,
) {
    let legs = &mut setup.legs;
    let engine = &mut *setup.engine;
    let party = &legs.parties[party_id];
    let participant = Participant {
        room: room.to_owned(),
        leg: party.name().to_owned(),
        number: legs.numbers.next(),
        starts: true,
        max: PARTICIPANTS_MAX,
        ..Participant::default()
    };
    let ringing = party.is_dialing().then(|| RingingSeat {
        id: engine.new_line(),
        state: RoomState::default(),
    });

    let command = arguments::Stream {
        url: StringList(vec![format!("{ROOM_SCHEME}{room}")]),
        ..arguments::Stream::default()
    };
    let mut room_stream = Stream::new(legs.numbers.next(), command, party.name());
    // A stream without an ID of its own uses the ID of the party's media line. The following bot's
    // stream may be using that ID, so the stream to the room gets a new one.
    room_stream.id = has_following_bot.then(|| engine.new_line());
    room_stream.room = Some(Box::new(Membership {
        participant,
        ringing,
        ..Membership::default()
    }));

    let connects_first = false;
    streams::replace(legs, party_id, room_stream, connects_first);
}

/// Replaces the party's bot with one to which the room's host connects.
fn add_bot(legs: &mut Legs<'_>, party_id: PartyId, command: arguments::Stream) {
    legs.end_room_bot(party_id, StreamEnd::Stopped);
    let Some(membership) = legs.parties[party_id].membership_mut() else {
        return;
    };

    let participant = &mut membership.participant;
    let Stream {
        number, mut spec, ..
    } = Stream::new(legs.numbers.next(), command, &participant.leg);
    let room = participant.room.clone();
    spec.parameters.insert("callring_conference".into(), room);

    participant.bot = Some(RoomBot {
        number,
        spec,
        has_connected: false,
    });
    membership.bot_began = legs.now;
}

/// Removes the party's bot or, if it has none, all bots of its room. If the party has yet to enter
/// because it is ringing or has a prompt, the other bots stay until the party enters.
fn remove_bots(legs: &mut Legs<'_>, party_id: PartyId) {
    if legs.end_room_bot(party_id, StreamEnd::Stopped) {
        return;
    }

    let party = &legs.parties[party_id];
    let is_delayed = party.is_dialing() || party.has_prompt();
    let entry_waits = is_delayed && !party.has_entered_room();
    // The bots of this call's parties end here, and the room's host removes those of other calls.
    if !entry_waits {
        for other in legs.parties.ids() {
            if legs.parties[other].room() == legs.parties[party_id].room() {
                legs.end_room_bot(other, StreamEnd::Stopped);
            }
        }
    }

    if let Some(membership) = legs.parties[party_id].membership_mut() {
        membership.request(legs.numbers.next(), RoomChange::RemoveBots);
    }
}

/// Applies the option `record`. If the command makes the party enter the room (`is_entry`), the
/// option can start a recording, but neither stops nor resumes one.
fn set_recorded(legs: &mut Legs<'_>, party_id: PartyId, records: bool, is_entry: bool) {
    if records && !legs.settings.recordings {
        let reason = "recording requires `recordings` in [app.NAME]";
        legs.warn(reason, "cannot record the room");
        return;
    }

    let changes: &[_] = if is_entry {
        if records {
            &[RecordingChange::Start]
        } else {
            &[]
        }
    } else if records {
        // The room ignores whichever of the two does not apply to its recording.
        &[RecordingChange::Start, RecordingChange::Resume]
    } else {
        &[RecordingChange::Stop]
    };
    let Some(membership) = legs.parties[party_id].membership_mut() else {
        return;
    };
    membership.participant.state.is_recorded |= records;

    let room = membership.participant.room.clone();
    for &change in changes {
        if legs.parties[party_id].has_entered_room() {
            change_room_recording(legs, &room, change);
        } else if let Some(membership) = legs.parties[party_id].membership_mut() {
            membership.request(legs.numbers.next(), RoomChange::Recording(change));
        }
    }
}

/// Applies the options that concern only the party, and its prompts for the room.
fn set_options(legs: &mut Legs<'_>, party_id: PartyId, command: ConferenceCommand) {
    let party = &mut legs.parties[party_id];
    party.is_held = command.hold.unwrap_or(party.is_held);

    let Some(membership) = party.membership_mut() else {
        return;
    };
    let participant = &mut membership.participant;
    for (option, value) in [
        (&mut participant.is_muted, command.muted),
        (&mut participant.has_tone, command.tone),
        (&mut participant.starts, command.start_on_entry),
        (&mut participant.passes_digits, command.pass_digits),
        (&mut membership.ends_on_exit, command.end_on_exit),
    ] {
        *option = value.unwrap_or(*option);
    }
    participant.max = command.max.unwrap_or(participant.max);

    match command.coach {
        Change::Set(Coached { call, leg }) => {
            participant.coaches = Some((call.unwrap_or(legs.call.id()), leg.0));
        }
        Change::Remove => participant.coaches = None,
        Change::Keep => {}
    }

    membership.music = command.music.or(membership.music.take());
    membership.has_changed = true;

    if let Some(prompts) = command.play
        && !membership.play(legs.numbers.next(), prompts.0)
    {
        let reason = "32 lists or 16 KiB of this leg's prompts are waiting";
        legs.warn(reason, "a prompt for the room is skipped");
    }
}

/// Returns the `Participant` to send to the room's host. Returns `None` if the party's stream in
/// this slot does not go to a room.
pub(super) fn participant(party: &Party, slot: Slot) -> Option<Participant> {
    let membership = party.stream(slot)?.room.as_ref()?;
    let participant = membership.participant.clone();
    Some(match slot {
        Slot::Ringing => Participant {
            ringing: Some(party.audio_while_dialled()),
            state: membership.ringing?.state,
            prompt: None,
            bot: None,
            changes: Vec::new(),
            ..participant
        },
        _ => Participant {
            following_bot: party.room_bot.as_ref().map(|bot| bot.number),
            ringing_id: membership.ringing.map_or(0, |seat| seat.state.id),
            ..participant
        },
    })
}

/// Applies a signal from the API. Returns false unless it names exactly one participant.
pub(super) fn on_signal(legs: &mut Legs<'_>, signal: &ParticipantSignal) -> bool {
    let (app, room) = &signal.media_room;
    if app != legs.settings.name {
        return false;
    }

    let is_named = |party_id: &PartyId| {
        let party = &legs.parties[*party_id];
        party.room() == Some(room) && signal.leg.as_ref().is_none_or(|leg| leg == party.name())
    };
    let found = Vec::from_iter(legs.parties.ids().filter(is_named));
    let [party_id] = found[..] else {
        return false;
    };
    let party = &mut legs.parties[party_id];
    let Some(membership) = party.membership_mut() else {
        return false;
    };

    membership.has_changed = true;
    match signal.action {
        ParticipantAction::Mute => membership.participant.is_muted = true,
        ParticipantAction::Unmute => membership.participant.is_muted = false,
        ParticipantAction::Hold => party.is_held = true,
        ParticipantAction::Unhold => party.is_held = false,
        ParticipantAction::Remove => legs.end_main_stream(party_id, StreamEnd::Removed),
    }
    true
}

/// Applies what the host has reported, and queues the events and the upload for what is new.
pub(super) fn on_report(
    legs: &mut Legs<'_>,
    uploads: &mut Outbox,
    party_id: PartyId,
    slot: Slot,
    report: RoomReport,
) {
    let Some(membership) = legs.parties[party_id].membership_mut() else {
        return;
    };
    if slot == Slot::Ringing {
        // A ringing leg has not entered yet, so its reports cause no events.
        if let Some(seat) = &mut membership.ringing {
            seat.state.merge(report.state);
        }
        return;
    }

    if let Some(accepted) = report.prompt {
        membership.on_prompt_accepted(accepted);
    }

    let participant = &mut membership.participant;
    let previous = participant.clone();
    let previous_state = previous.state;
    participant.state.merge(report.state);
    // Drop the changes that the host has confirmed.
    participant
        .changes
        .retain(|(number, _)| Some(*number) > report.change);

    let room = &*previous.room;
    let state = participant.state;
    upload_stopped(legs, uploads, &previous, &report);

    let conference_id = &id_text(state.id);
    // The ID is 0 until a host has admitted the participant.
    if previous_state.id == 0 {
        let event = AppEvent::ConferenceJoined {
            room,
            conference_id,
            participants: report.participants,
        };
        legs.queue_event(party_id, &event);
    }
    if state.has_started && !previous_state.has_started {
        let event = AppEvent::ConferenceStarted {
            room,
            conference_id,
        };
        legs.queue_event(party_id, &event);
    }

    on_bot_report(legs, party_id, report);
}

/// Queues the upload of the recordings that have been stopped since the participant's last report,
/// if the host has chosen this participant as the uploader.
pub(super) fn upload_stopped(
    legs: &mut Legs<'_>,
    uploads: &mut Outbox,
    participant: &Participant,
    report: &RoomReport,
) {
    let recording = report.state.recording;
    let is_uploader = recording.uploader == Some((legs.call.id(), participant.number));
    if is_uploader && recording.finished > participant.state.recording.finished {
        let finished = Some(recording.finished);
        queue_upload(legs, uploads, &participant.room, &report.ids, finished);
    }
}

/// Applies what the host has reported of the party's bot.
fn on_bot_report(legs: &mut Legs<'_>, party_id: PartyId, report: RoomReport) {
    let party = &mut legs.parties[party_id];
    let following = party.room_bot.as_ref().map(|bot| bot.number);
    let Some(membership) = party.membership_mut() else {
        return;
    };
    let hosted = membership.participant.bot.as_mut();
    let Some(number) = following.or(hosted.as_ref().map(|bot| bot.number)) else {
        return;
    };

    if report.removed_bot == Some(number) {
        legs.end_room_bot(party_id, StreamEnd::Stopped);
        return;
    }

    if let Some(bot) = hosted
        && let Some((reported, phase)) = report.bot
        && reported == number
    {
        bot.has_connected |= phase == StreamPhase::Connected;
        let end = match &phase {
            StreamPhase::Closed => StreamEnd::Closed,
            StreamPhase::Failed(reason) => StreamEnd::Failed(reason),
            _ => return,
        };
        legs.end_room_bot(party_id, end);
    }
}

/// Queues the upload of a room's recordings. `ids` are those of the conferences that have merged
/// into the room. While the room continues, `finished` is the number of its recordings that have
/// been stopped. `None` uploads all of them, after the room's end.
fn queue_upload(
    legs: &mut Legs<'_>,
    uploads: &mut Outbox,
    room: &str,
    ids: &[u64],
    finished: Option<u32>,
) {
    legs.cdr.add_recording(room);

    let delivery = RecordingDelivery {
        app: legs.settings.name.to_owned(),
        name: room.to_owned(),
        number: legs.numbers.next(),
        place: format!("{ROOM_SCHEME}{ids:?}"),
        is_last: true,
    };
    let source = RecordingSource {
        finished,
        ..RecordingSource::default()
    };
    uploads.push_encoded(delivery.encode(&source));
}

/// Handles the outcome of the task that has sent the oldest queued exit to its room. If that exit
/// has ended the room, this call reports the end and uploads the room's recording.
pub(super) fn on_exit(legs: &mut Legs<'_>, uploads: &mut Outbox, outcome: &TaskOutcome) {
    let exit = postcard::from_bytes::<Exit>(&legs.exits.first());
    legs.exits.on_outcome(outcome, legs.now);
    let (Ok(exit), Ok(result)) = (exit, outcome) else {
        return;
    };

    // If this exit has ended the room, the result has the IDs of all conferences that have merged
    // into the room. The lowest ID is the oldest, and is the one that events report.
    let ids: Vec<u64> = match postcard::from_bytes(result) {
        Ok(ids) => ids,
        Err(error) => {
            tracing::error!(key = ?legs.call.id(), %error, "invalid result of a conference exit");
            return;
        }
    };
    let Some(id) = ids.iter().min() else {
        return;
    };
    let event = AppEvent::ConferenceEnded {
        room: &exit.room,
        conference_id: &id_text(*id),
    };
    legs.events.inbox.push(InboxEntry::Event(event.to_stored()));

    if exit.state.is_recorded {
        queue_upload(legs, uploads, &exit.room, &ids, None);
    }
}
