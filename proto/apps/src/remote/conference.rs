//! A leg's membership of a conference room (SIP.md S15). It is a two-way stream whose host mixes,
//! so `streams` attaches it. This module has the command, the events and the exit.

use callring_app::TaskOutcome;
use callring_base::ids::CallId;
use serde::{Deserialize, Deserializer, Serialize};

use super::commands::{self, Name, StringList, check_prompt, ensure};
use super::events::{AppEvent, truncate};
use super::inbox::InboxEntry;
use super::legs::Legs;
use super::outbox::Outbox;
use super::party::Party;
use super::streams;
use crate::common::Ms;
use crate::media::commands::{
    DTMF_PREFIX, RecordingDelivery, RecordingSource, StreamPhase, StreamSpec,
};
use crate::media::conference::{
    Exit, PARTICIPANTS_MAX, Participant, ParticipantAction, ParticipantSignal, ROOM_SCHEME,
    RoomBot, RoomReport,
};

/// Tells an argument that is null from one that is absent.
fn given<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Coached {
    #[serde(default, deserialize_with = "commands::optional_key")]
    call: Option<CallId>,
    leg: Name,
}

/// The arguments of `conference`. One that is absent keeps its value.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(clippy::option_option, reason = "null resets an argument")]
pub(super) struct ConferenceCommand {
    name: Name,
    muted: Option<bool>,
    hold: Option<bool>,
    #[serde(default, deserialize_with = "given")]
    coach: Option<Option<Coached>>,
    tone: Option<bool>,
    music: Option<String>,
    start_on_entry: Option<bool>,
    end_on_exit: Option<bool>,
    max: Option<u16>,
    record: Option<bool>,
    play: Option<StringList>,
    #[serde(default, deserialize_with = "given")]
    bot: Option<Option<commands::Stream>>,
}

impl ConferenceCommand {
    pub(super) fn check(&self) -> Result<(), String> {
        let is_path = matches!(&*self.name.0, "." | "..");
        ensure(!is_path, "name: expected a name other than . and ..")?;
        let fits = self
            .max
            .is_none_or(|max| (2..=PARTICIPANTS_MAX).contains(&max));
        ensure(fits, &format!("max: expected 2 to {PARTICIPANTS_MAX}"))?;
        let prompts = self
            .play
            .iter()
            .flat_map(|list| &list.0)
            .map(|one| ("play", one));
        for (field, prompt) in prompts.chain(self.music.iter().map(|one| ("music", one))) {
            ensure(!prompt.starts_with(DTMF_PREFIX), "a room cannot play DTMF")
                .and_then(|()| check_prompt(prompt))
                .map_err(|reason| format!("{field}: {reason}"))?;
        }
        self.bot.iter().flatten().try_for_each(|bot| {
            let is_plain = bot.listen.is_none() && bot.connect_first.is_none();
            ensure(is_plain, "expected only url and parameters")
                .and_then(|()| bot.check())
                .map_err(|reason| format!("bot: {reason}"))
        })
    }
}

/// The part of a party's stream that concerns its room.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Membership {
    pub(super) participant: Participant,
    /// Replaces the `hold` prompt. It is empty for silence.
    music: Option<String>,
    ends: bool,
    bot_began: Ms,
    /// Whether the host has yet to be sent a change.
    pub(super) has_changed: bool,
}

impl Membership {
    /// Returns the prompt that plays on hold and before the start.
    pub(super) fn music(&self, default: Option<&String>) -> Option<String> {
        self.music
            .as_ref()
            .or(default)
            .filter(|one| !one.is_empty())
            .cloned()
    }
}

fn membership(party: &mut Party) -> Option<&mut Membership> {
    party.ext.stream.as_mut()?.room.as_deref_mut()
}

fn id_text(id: u64) -> String {
    format!("{id:016x}")
}

/// Replaces the party's stream with one to this room, with the default options.
fn start(legs: &mut Legs<'_>, at: usize, room: String) {
    let stream = commands::Stream {
        url: StringList(vec![format!("{ROOM_SCHEME}{room}")]),
        ..commands::Stream::default()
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
        end_bot(legs, at, "stopped", None);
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
    let member = membership(party)?;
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

/// Removes the party's bot, if it has one, and queues the `streamed` event.
pub(super) fn end_bot(
    legs: &mut Legs<'_>,
    at: usize,
    why: &str,
    error: Option<&str>,
) -> Option<()> {
    let member = membership(&mut legs.parties[at])?;
    member.participant.bot.take()?;
    member.has_changed = true;
    let (ms, error) = (
        legs.now.saturating_sub(member.bot_began),
        error.map(truncate),
    );
    legs.report(at, &AppEvent::Streamed { ms, why, error });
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
    membership(party)?.has_changed = true;
    match signal.action {
        action @ (ParticipantAction::Mute | ParticipantAction::Unmute) => {
            membership(party)?.participant.is_muted = action == ParticipantAction::Mute;
        }
        ParticipantAction::Hold => party.is_held = true,
        ParticipantAction::Unhold => party.is_held = false,
        ParticipantAction::Remove => streams::end(legs, at, "removed", None),
    }
    Some(())
}

/// Applies what the host has reported, and queues the events for what is new.
pub(super) fn on_report(legs: &mut Legs<'_>, at: usize, report: RoomReport) -> Option<()> {
    let one = &mut membership(&mut legs.parties[at])?.participant;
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
        StreamPhase::Closed => end_bot(legs, at, "closed", None),
        StreamPhase::Failed(reason) => end_bot(legs, at, "failed", Some(&reason)),
        _ => None,
    }
}

/// Queues the exit of a party that a host may have seated.
pub(super) fn leave(legs: &mut Legs<'_>, member: Membership) {
    let Participant {
        room,
        number,
        state,
        ..
    } = member.participant;
    let (app, ends) = (legs.settings.name.to_owned(), member.ends && state.id != 0);
    legs.exits.push(&Exit {
        app,
        room,
        number,
        state,
        ends,
    });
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
