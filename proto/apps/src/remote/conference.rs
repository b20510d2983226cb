//! A leg's membership of a conference room (SIP.md S15). It is a two-way stream whose host mixes,
//! so `streams` attaches it. This module executes the command and reports the events.

use callring_app::TaskOutcome;

use super::arguments::{self, StringList};
use super::conference_command::{Coached, ConferenceCommand};
use super::events::AppEvent;
use super::inbox::InboxEntry;
use super::legs::Legs;
use super::outbox::Outbox;
use super::party::{Party, PartyStage};
use super::party_stream::{Membership, RingingSeat, Slot, Stream};
use super::recording_pause::change_room_recording;
use super::setup::LegSetup;
use super::streams;
use crate::media::commands::{RecordingDelivery, RecordingSource, StreamPhase};
use crate::media::conference::{
    Exit, PARTICIPANTS_MAX, Participant, ParticipantAction, ParticipantSignal, ROOM_SCHEME,
    RecordingChange, RoomBot, RoomChange, RoomReport, RoomState,
};

fn id_text(id: u64) -> String {
    format!("{id:016x}")
}

/// Executes a `conference` command. For a party that is in that room, it only changes the options.
pub(super) fn enter(setup: &mut LegSetup<'_>, at: usize, mut command: ConferenceCommand) {
    let room = &*command.name.0;
    let is_entry = setup.legs.parties[at].room().is_none_or(|own| own != room);
    if is_entry && let Some(why) = undelivered_exit(&setup.legs, at, room) {
        let leg = setup.legs.parties[at].name();
        let reason = format!("the leg {leg:?} has left {room:?} since the event was sent: {why}");
        return setup.legs.warn(&reason, "a conference command is skipped");
    }

    let named = command.bot.as_ref().and_then(Option::as_ref);
    let following = named.and_then(|bot| streams::take_bot(&mut setup.legs.parties[at], bot));
    if is_entry {
        start(setup, at, room, following.is_some());
    }

    let legs = &mut setup.legs;
    match command.bot.take() {
        _ if following.is_some() => legs.parties[at].ext.room_bot = following,
        Some(Some(bot)) => _ = add_bot(legs, at, bot),
        Some(None) => _ = remove_bots(legs, at),
        None => {}
    }
    if let Some(records) = command.record {
        set_recorded(legs, at, records, is_entry);
    }
    set_options(legs, at, command);
}

/// Returns why the party has been taken out of this room, if the application has yet to learn of
/// that. Its command is then meant as a change, and would enter with the default options.
fn undelivered_exit(legs: &Legs<'_>, at: usize, room: &str) -> Option<&'static str> {
    let party = Some(legs.parties[at].number);
    let exits = legs.events.inbox.events("conference_left");
    let mut exits = exits.filter(|event| event.party == party);
    exits.find_map(|event| {
        let event = Some(event.to_json()).filter(|event| event["room"] == room)?;
        let causes = ["removed", "ended", "full", "failed"];
        causes.into_iter().find(|why| event["why"] == *why)
    })
}

/// Replaces the party's main stream with one to this room, with the default options.
fn start(setup: &mut LegSetup<'_>, at: usize, room: &str, has_following_bot: bool) {
    let (legs, engine) = (&mut setup.legs, &mut *setup.engine);
    let party = &legs.parties[at];
    let participant = Participant {
        room: room.to_owned(),
        leg: party.name().to_owned(),
        number: legs.numbers.next(),
        starts: true,
        max: PARTICIPANTS_MAX,
        ..Participant::default()
    };
    let ringing = (party.stage == PartyStage::Dialing).then(|| RingingSeat {
        id: engine.new_line(),
        state: RoomState::default(),
    });

    let command = arguments::Stream {
        url: StringList(vec![format!("{ROOM_SCHEME}{room}")]),
        ..arguments::Stream::default()
    };
    let mut seat = Stream::new(legs.numbers.next(), command, party.name());
    // The bot's stream keeps its ID, which may be the party's line.
    seat.id = has_following_bot.then(|| engine.new_line());
    seat.room = Some(Box::new(Membership {
        participant,
        ringing,
        ..Membership::default()
    }));
    streams::replace(legs, at, seat, false);
}

/// Replaces the party's bot with one to which the room's host connects.
fn add_bot(legs: &mut Legs<'_>, at: usize, command: arguments::Stream) -> Option<()> {
    legs.end_bot(at, "stopped", None);

    let member = legs.parties[at].membership_mut()?;
    let participant = &mut member.participant;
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
    member.bot_began = legs.now;
    Some(())
}

/// Removes the party's bot or, if it has none, all bots of its room. Those stay while the party's
/// entry waits for its answer or its prompt.
fn remove_bots(legs: &mut Legs<'_>, at: usize) -> Option<()> {
    if legs.end_bot(at, "stopped", None).is_some() {
        return Some(());
    }

    let party = &legs.parties[at];
    let is_delayed = party.stage == PartyStage::Dialing || party.is_prompted();
    let waits = is_delayed && !party.has_entered_room();
    for other in legs.parties.indexes().filter(|_| !waits) {
        if legs.parties[other].room() == legs.parties[at].room() {
            legs.end_bot(other, "stopped", None);
        }
    }
    let member = legs.parties[at].membership_mut()?;
    member.request(legs.numbers.next(), RoomChange::RemoveBots);
    Some(())
}

/// Applies the option `record`. The options of an entry neither stop nor resume a recording.
fn set_recorded(legs: &mut Legs<'_>, at: usize, records: bool, is_entry: bool) -> Option<()> {
    if records && !legs.settings.recordings {
        let reason = "recording requires `recordings` in [app.NAME]";
        legs.warn(reason, "cannot record the room");
        return None;
    }

    let changes: &[_] = match (records, is_entry) {
        (true, true) => &[RecordingChange::Start],
        (true, false) => &[RecordingChange::Start, RecordingChange::Resume],
        (false, true) => &[],
        (false, false) => &[RecordingChange::Stop],
    };
    let member = legs.parties[at].membership_mut()?;
    // A host of release 0.1.1 reads only this flag.
    member.participant.state.is_recorded |= records;

    let room = member.participant.room.clone();
    for &change in changes {
        if legs.parties[at].has_entered_room() {
            change_room_recording(legs, &room, change);
        } else {
            let member = legs.parties[at].membership_mut()?;
            member.request(legs.numbers.next(), RoomChange::Recording(change));
        }
    }
    Some(())
}

/// Applies the options that concern only the party, and its prompts for the room.
fn set_options(legs: &mut Legs<'_>, at: usize, command: ConferenceCommand) -> Option<()> {
    let party = &mut legs.parties[at];
    party.is_held = command.hold.unwrap_or(party.is_held);

    let member = party.membership_mut()?;
    let participant = &mut member.participant;
    for (option, value) in [
        (&mut participant.is_muted, command.muted),
        (&mut participant.has_tone, command.tone),
        (&mut participant.starts, command.start_on_entry),
        (&mut participant.passes_digits, command.pass_digits),
        (&mut member.ends, command.end_on_exit),
    ] {
        *option = value.unwrap_or(*option);
    }
    participant.max = command.max.unwrap_or(participant.max);
    if let Some(coach) = command.coach {
        let own = legs.call.id();
        participant.coaches = coach.map(|Coached { call, leg }| (call.unwrap_or(own), leg.0));
    }
    if let Some(prompts) = command.play {
        participant.prompt = Some((legs.numbers.next(), prompts.0));
    }

    (member.music, member.has_changed) = (command.music.or(member.music.take()), true);
    Some(())
}

/// Returns what the room's host is sent for the party's stream in this slot, if that is a seat.
pub(super) fn participant(party: &Party, slot: Slot) -> Option<Participant> {
    let member = party.stream(slot)?.room.as_ref()?;
    let own = member.participant.clone();
    Some(match slot {
        Slot::Ringing => Participant {
            ringing: Some(party.ringing()),
            state: member.ringing?.state,
            prompt: None,
            bot: None,
            changes: Vec::new(),
            ..own
        },
        _ => Participant {
            following_bot: party.ext.room_bot.as_ref().map(|bot| bot.number),
            ringing_id: member.ringing.map_or(0, |seat| seat.state.id),
            ..own
        },
    })
}

/// Applies a signal from the API. Returns `None` if it names no participant.
pub(super) fn on_signal(legs: &mut Legs<'_>, signal: &ParticipantSignal) -> Option<()> {
    let (app, room) = &signal.media_room;
    let matches = |at: &usize| {
        let party = &legs.parties[*at];
        party.room() == Some(room) && signal.leg.as_ref().is_none_or(|leg| leg == party.name())
    };
    let found = Vec::from_iter(legs.parties.indexes().filter(matches));
    let (&[at], true) = (&found[..], app == legs.settings.name) else {
        return None;
    };
    let party = &mut legs.parties[at];
    party.membership_mut()?.has_changed = true;
    match signal.action {
        action @ (ParticipantAction::Mute | ParticipantAction::Unmute) => {
            party.membership_mut()?.participant.is_muted = action == ParticipantAction::Mute;
        }
        ParticipantAction::Hold => party.is_held = true,
        ParticipantAction::Unhold => party.is_held = false,
        ParticipantAction::Remove => legs.end_stream(at, "removed", None),
    }
    Some(())
}

/// Applies what the host has reported, and queues the events and the upload for what is new.
pub(super) fn on_report(
    legs: &mut Legs<'_>,
    uploads: &mut Outbox,
    at: usize,
    slot: Slot,
    report: RoomReport,
) -> Option<()> {
    let member = legs.parties[at].membership_mut()?;
    if slot == Slot::Ringing {
        member.ringing.as_mut()?.state.merge(report.state);
        return Some(());
    }

    let participant = &mut member.participant;
    let previous = participant.clone();
    let before = previous.state;
    participant.state.merge(report.state);
    (participant.prompt).take_if(|(number, _)| report.prompt == Some(*number));
    (participant.changes).retain(|(number, _)| Some(*number) > report.change);

    let (room, state) = (&*previous.room, participant.state);
    upload_stopped(legs, uploads, &previous, &report);

    let conference_id = &id_text(state.id);
    if before.id == 0 {
        let event = AppEvent::ConferenceJoined {
            room,
            conference_id,
            participants: report.participants,
        };
        legs.report(at, &event);
    }
    if state.has_started && !before.has_started {
        let event = AppEvent::ConferenceStarted {
            room,
            conference_id,
        };
        legs.report(at, &event);
    }
    on_bot_report(legs, at, report)
}

/// Queues the upload of the recordings that have been stopped since the participant's last report,
/// if the host has assigned that to it.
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
fn on_bot_report(legs: &mut Legs<'_>, at: usize, report: RoomReport) -> Option<()> {
    let party = &mut legs.parties[at];
    let following = party.ext.room_bot.as_ref().map(|bot| bot.number);
    let hosted = party.membership_mut()?.participant.bot.as_mut();
    let number = following.or(hosted.as_ref().map(|bot| bot.number))?;
    if report.removed_bot == Some(number) {
        return legs.end_bot(at, "stopped", None);
    }

    let (_, phase) = report.bot.filter(|(reported, _)| *reported == number)?;
    hosted?.has_connected |= phase == StreamPhase::Connected;
    match phase {
        StreamPhase::Closed => legs.end_bot(at, "closed", None),
        StreamPhase::Failed(reason) => legs.end_bot(at, "failed", Some(&reason)),
        _ => None,
    }
}

/// Queues the upload of the recordings of the conference with these IDs. If the room continues,
/// that is only the number that have `finished`.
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

/// Handles the outcome of the first exit. The last participant's call reports the room's end, and
/// uploads its recording.
pub(super) fn on_exit(
    legs: &mut Legs<'_>,
    uploads: &mut Outbox,
    outcome: &TaskOutcome,
) -> Option<()> {
    let exit = postcard::from_bytes::<Exit>(&legs.exits.first());
    legs.exits.on_outcome(outcome, legs.now);
    let ids: Vec<u64> = postcard::from_bytes(outcome.as_ref().ok()?).ok()?;
    let (exit, id) = (exit.ok()?, ids.iter().min()?);
    let event = AppEvent::ConferenceEnded {
        room: &exit.room,
        conference_id: &id_text(*id),
    };
    legs.events
        .inbox
        .push(InboxEntry::Event(event.to_stored(None)));
    if exit.state.is_recorded {
        queue_upload(legs, uploads, &exit.room, &ids, None);
    }
    Some(())
}
