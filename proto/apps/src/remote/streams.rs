//! Executes the commands that start and stop a leg's audio streams (SIP.md S12).
//!
//! A party has one *main* stream, which is two-way or only listens, and up to four named
//! *listeners*. A two-way stream is the party's source of audio, so starting one answers the call
//! and ends a bridge. The commands change only the party, and `open_streams` opens the streams.

use callring_app::{Task, TaskOutcome};
use callring_sip::uri::{Uri, unescape};

use super::arguments;
use super::commands::Activity;
use super::legs::Legs;
use super::party::{Party, PartyId};
use super::party_stream::{Slot, Stream};
use super::setup::LegSetup;
use super::stream_end_cause::{NO_ENGINE, StreamEnd};
use super::task_payloads::CONNECT_TASK;
use crate::media::commands::CONNECT_BOT;

/// The maximum number of listeners of one leg.
const LISTENERS_MAX: usize = 4;

/// Returns the user part of a SIP URI or the number of a tel URI, without parameters.
pub(super) fn number_of(uri: &str) -> String {
    let user = Uri::parse(uri).ok().and_then(|uri| {
        if uri.is_sip() {
            uri.user_text()
        } else {
            Some(unescape(uri.opaque()))
        }
    });
    user.unwrap_or_default().split(';').take(1).collect()
}

/// Executes a `stream` command. Without a name, it replaces the party's main stream.
pub(super) fn start(setup: &mut LegSetup<'_>, party_id: PartyId, command: arguments::Stream) {
    if command.name.is_some() {
        return add_listener(setup, party_id, command);
    }

    let legs = &mut setup.legs;
    let connects_first = command.connect_first == Some(true);
    let party = &mut legs.parties[party_id];
    let following = party.room_bot.take_if(|bot| bot.is_to_bot(&command));
    let stream =
        following.unwrap_or_else(|| Stream::new(legs.numbers.next(), command, party.name()));
    replace(legs, party_id, stream, connects_first);
}

/// Makes `stream` the party's main stream. If it `connects_first`, an unanswered call is answered
/// only once a bot has accepted the connection.
pub(super) fn replace(
    legs: &mut Legs<'_>,
    party_id: PartyId,
    mut stream: Stream,
    connects_first: bool,
) {
    legs.end_main_stream(party_id, StreamEnd::Stopped);

    let is_source = stream.is_two_way() && legs.settings.media;
    let is_unanswered = legs.parties[party_id].is_unanswered_caller()
        && legs.parties[party_id].sdp.request.is_none();
    stream.is_connecting = is_source && is_unanswered && connects_first;
    if stream.is_connecting {
        let payload = postcard::to_vec(&(legs.settings.name, &stream.spec.urls))
            .expect("writing to a Vec cannot fail");
        let limit = legs.settings.patience + 2 * legs.settings.timeout;
        let task = Task::new(CONNECT_BOT, payload).timeout(limit);
        legs.call.run_task(CONNECT_TASK, task);
    } else if is_source {
        legs.schedule_answer(party_id);
    }

    if is_source {
        legs.parties.unjoin(party_id);
        legs.parties[party_id].is_held = false;
    }

    legs.parties[party_id].main_stream = Some(stream);
    if !legs.settings.media {
        legs.end_main_stream(party_id, StreamEnd::Failed(NO_ENGINE));
    }
}

/// Adds a listener to the party, in place of one with the same name.
fn add_listener(setup: &mut LegSetup<'_>, party_id: PartyId, command: arguments::Stream) {
    let legs = &mut setup.legs;
    let mut listener = Stream::new(legs.numbers.next(), command, legs.parties[party_id].name());
    listener.id = Some(setup.engine.new_line());
    legs.end_listeners(party_id, listener.name.as_deref(), StreamEnd::Stopped);

    let listeners = &mut legs.parties[party_id].listeners;
    let position = listeners.len();
    // The listener is added before it is checked, so that its failure is reported like any other.
    listeners.push(listener);

    let error = if !legs.settings.media {
        NO_ENGINE
    } else if position >= LISTENERS_MAX {
        &format!("the leg has {LISTENERS_MAX} streams with a name already")
    } else {
        return;
    };
    legs.end_slot(party_id, Slot::Listener(position), StreamEnd::Failed(error));
}

/// Removes and returns the party's bot, if it is the one that `command` names.
pub(super) fn take_bot(party: &mut Party, command: &arguments::Stream) -> Option<Stream> {
    [&mut party.room_bot, &mut party.main_stream]
        .into_iter()
        .find_map(|slot| slot.take_if(|stream| stream.is_to_bot(command)))
}

/// Executes a `stop` command without a name. In a room, `stream` means the party's bot.
pub(super) fn stop(legs: &mut Legs<'_>, party_id: PartyId, activity: Option<Activity>) {
    if activity.is_none() {
        legs.end_listeners(party_id, None, StreamEnd::Stopped);
    }

    let main_activity = match legs.parties[party_id].room() {
        Some(_) => Activity::Conference,
        None => Activity::Stream,
    };
    if activity.is_none_or(|activity| activity == main_activity) {
        legs.end_main_stream(party_id, StreamEnd::Stopped);
    } else if activity == Some(Activity::Stream) {
        legs.end_room_bot(party_id, StreamEnd::Stopped);
    }
}

/// Executes a `stop` command that names a listener.
pub(super) fn stop_listener(legs: &mut Legs<'_>, party_id: PartyId, name: &str) {
    if !legs.end_listeners(party_id, Some(name), StreamEnd::Stopped) {
        let leg = legs.parties[party_id].name();
        let reason = format!("the leg {leg:?} has no stream {name:?}");
        legs.warn(&reason, "cannot stop a stream");
    }
}

/// Handles the outcome of connecting to a bot before the call is answered.
pub(super) fn on_connected(legs: &mut Legs<'_>, outcome: TaskOutcome) {
    let is_connecting = |party: &Party| {
        party
            .main_stream
            .as_ref()
            .is_some_and(|stream| stream.is_connecting)
    };
    let Some(party_id) = legs.parties.find(is_connecting) else {
        return;
    };
    if let Some(stream) = &mut legs.parties[party_id].main_stream {
        stream.is_connecting = false;
    }

    let result = outcome
        .map_err(|error| error.to_string())
        .and_then(|bytes| {
            postcard::from_bytes::<Result<(), String>>(&bytes).map_err(|error| error.to_string())?
        });
    match result {
        // A failure ends the stream only while the call is unanswered. If another command has
        // answered the call meanwhile, the stream keeps trying to connect.
        Err(reason) if legs.parties[party_id].is_unanswered_caller() => {
            legs.end_main_stream(party_id, StreamEnd::Failed(&reason));
        }
        _ => legs.schedule_answer(party_id),
    }
}
