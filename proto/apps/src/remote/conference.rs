//! A leg's membership of a conference room (SIP.md S15). It is a two-way stream whose host mixes,
//! so `streams` attaches it. This module executes the command and reports the events.

use callring_app::TaskOutcome;

use super::arguments::{self, StringList};
use super::conference_command::{Coached, ConferenceCommand};
use super::events::AppEvent;
use super::inbox::InboxEntry;
use super::legs::Legs;
use super::outbox::Outbox;
use super::party_stream::Membership;
use super::streams;
use crate::media::commands::{RecordingDelivery, RecordingSource, StreamPhase, StreamSpec};
use crate::media::conference::{
    Exit, PARTICIPANTS_MAX, Participant, ParticipantAction, ParticipantSignal, ROOM_SCHEME,
    RoomBot, RoomReport,
};

fn id_text(id: u64) -> String {
    format!("{id:016x}")
}

/// Replaces the party's stream with one to this room, with the default options.
fn start(legs: &mut Legs<'_>, at: usize, room: String) {
    let stream = arguments::Stream {
        url: StringList(vec![format!("{ROOM_SCHEME}{room}")]),
        ..arguments::Stream::default()
    };
    let participant = Participant {
        room,
        leg: legs.parties[at].name().to_owned(),
        number: legs.numbers.next(),
        starts: true,
        max: PARTICIPANTS_MAX,
        ..Participant::default()
    };
    let member = Membership {
        participant,
        ..Membership::default()
    };
    streams::start(legs, at, stream, Some(member));
}

/// Executes a `conference` command. For a party that is in that room, it only changes the options.
pub(super) fn enter(legs: &mut Legs<'_>, at: usize, command: ConferenceCommand) -> Option<()> {
    if legs.parties[at].room() != Some(&command.name.0) {
        start(legs, at, command.name.0);
    }
    if command.bot.is_some() {
        legs.end_bot(at, "stopped", None);
    }
    let records = command.record == Some(true);
    if records && !legs.settings.recordings {
        legs.warn(
            "recording requires `recordings` in [app.NAME]",
            "cannot record the room",
        );
    }
    let party = &mut legs.parties[at];
    party.is_held = command.hold.unwrap_or(party.is_held);
    let member = party.membership_mut()?;
    let one = &mut member.participant;
    for (option, value) in [
        (&mut one.is_muted, command.muted),
        (&mut one.has_tone, command.tone),
        (&mut one.starts, command.start_on_entry),
        (&mut member.ends, command.end_on_exit),
    ] {
        *option = value.unwrap_or(*option);
    }
    one.max = command.max.unwrap_or(one.max);
    one.state.is_recorded |= records && legs.settings.recordings;
    if let Some(coach) = command.coach {
        one.coaches = coach.map(|Coached { call, leg }| (call.unwrap_or(legs.call.id()), leg.0));
    }
    if let Some(prompts) = command.play {
        one.prompt = Some((legs.numbers.next(), prompts.0));
    }
    if let Some(Some(bot)) = command.bot {
        let mut parameters = bot.parameters;
        parameters.insert("callring_leg".into(), one.leg.clone());
        parameters.insert("callring_conference".into(), one.room.clone());
        let spec = StreamSpec {
            urls: bot.url.0,
            listen: None,
            parameters,
        };
        one.bot = Some(RoomBot {
            number: legs.numbers.next(),
            spec,
            has_connected: false,
        });
        member.bot_began = legs.now;
    }
    (member.music, member.has_changed) = (command.music.or(member.music.take()), true);
    Some(())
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

/// Applies what the host has reported, and queues the events for what is new.
pub(super) fn on_report(legs: &mut Legs<'_>, at: usize, report: RoomReport) -> Option<()> {
    let one = &mut legs.parties[at].membership_mut()?.participant;
    let before = one.state;
    one.state.merge(report.state);
    one.prompt
        .take_if(|(number, _)| report.prompt == Some(*number));
    let bot = one
        .bot
        .as_mut()
        .zip(report.bot)
        .filter(|(bot, (number, _))| bot.number == *number);
    let bot = bot.map(|(bot, (_, phase))| {
        bot.has_connected |= phase == StreamPhase::Connected;
        phase
    });
    let (room, state) = (&*one.room.clone(), one.state);
    let conference_id = &id_text(state.id);
    if before.id == 0 {
        let participants = report.participants;
        legs.report(
            at,
            &AppEvent::ConferenceJoined {
                room,
                conference_id,
                participants,
            },
        );
    }
    if state.has_started && !before.has_started {
        legs.report(
            at,
            &AppEvent::ConferenceStarted {
                room,
                conference_id,
            },
        );
    }
    match bot? {
        StreamPhase::Closed => legs.end_bot(at, "closed", None),
        StreamPhase::Failed(reason) => legs.end_bot(at, "failed", Some(&reason)),
        _ => None,
    }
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
        legs.cdr.add_recording(&exit.room);
        let delivery = RecordingDelivery {
            app: exit.app,
            name: exit.room,
            number: exit.number,
            place: format!("{ROOM_SCHEME}{ids:?}"),
            is_last: true,
        };
        uploads.push_encoded(delivery.encode(&RecordingSource::default()));
    }
    Some(())
}
