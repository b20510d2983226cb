//! Executes the commands that start and stop a leg's audio streams (SIP.md S12).

use callring_app::{Task, TaskOutcome};
use callring_sip::uri::{Uri, unescape};

use super::arguments;
use super::commands::Activity;
use super::legs::Legs;
use super::party::Party;
use super::party_stream::{Slot, Stream};
use super::setup::LegSetup;
use super::task_payloads::CONNECT_TASK;
use crate::media::commands::CONNECT_BOT;

/// The most listeners of one leg.
const LISTENERS_MAX: usize = 4;
pub(super) const NO_ENGINE: &str = "no [[media]] engine is configured";

/// Returns the user part of a SIP URI or the number of a tel URI, without parameters.
pub(super) fn number_of(uri: &str) -> String {
    let user = Uri::parse(uri).ok().and_then(|uri| match uri.is_sip() {
        true => uri.user_text(),
        false => Some(unescape(uri.opaque())),
    });
    user.unwrap_or_default().split(';').take(1).collect()
}

/// Executes a `stream` command. Without a name, it replaces the party's main stream.
pub(super) fn start(setup: &mut LegSetup<'_>, at: usize, command: arguments::Stream) {
    if command.name.is_some() {
        return add_listener(setup, at, command);
    }

    let legs = &mut setup.legs;
    let connects_first = command.connect_first == Some(true);
    let party = &mut legs.parties[at];
    let following = party.ext.room_bot.take_if(|bot| bot.is_to_bot(&command));
    let stream =
        following.unwrap_or_else(|| Stream::new(legs.numbers.next(), command, party.name()));
    replace(legs, at, stream, connects_first);
}

/// Makes `stream` the party's main stream. If it `connects_first`, an unanswered call stays so
/// until a bot accepts.
pub(super) fn replace(legs: &mut Legs<'_>, at: usize, mut stream: Stream, connects_first: bool) {
    legs.end_stream(at, "stopped", None);

    let is_source = stream.is_two_way() && legs.settings.media;
    let is_unanswered = legs.parties[at].is_ringing() && legs.parties[at].sdp.request.is_none();
    stream.is_connecting = is_source && is_unanswered && connects_first;
    if stream.is_connecting {
        let payload = postcard::to_stdvec(&(legs.settings.name, &stream.spec.urls));
        let limit = legs.settings.patience + 2 * legs.settings.timeout;
        let task = Task::new(CONNECT_BOT, payload.unwrap_or_default()).timeout(limit);
        legs.call.run_task(CONNECT_TASK, task);
    } else if is_source {
        legs.answer_call(at);
    }
    if is_source {
        legs.parties.unjoin(at);
        legs.parties[at].is_held = false;
    }

    legs.parties[at].ext.stream = Some(stream);
    if !legs.settings.media {
        legs.end_stream(at, "failed", Some(NO_ENGINE));
    }
}

/// Adds a listener to the party, in place of one with the same name.
fn add_listener(setup: &mut LegSetup<'_>, at: usize, command: arguments::Stream) {
    let legs = &mut setup.legs;
    let mut listener = Stream::new(legs.numbers.next(), command, legs.parties[at].name());
    listener.id = Some(setup.engine.new_line());
    legs.end_listeners(at, listener.name.as_deref(), "stopped");

    let listeners = &mut legs.parties[at].ext.listeners;
    let index = listeners.len();
    listeners.push(listener);
    let error = match legs.settings.media {
        true if index < LISTENERS_MAX => return,
        true => &format!("the leg has {LISTENERS_MAX} streams with a name already"),
        false => NO_ENGINE,
    };
    legs.end_slot(at, Slot::Listener(index), "failed", Some(error));
}

/// Removes and returns the party's bot, if it is the one that `command` names.
pub(super) fn take_bot(party: &mut Party, command: &arguments::Stream) -> Option<Stream> {
    let mut slots = [&mut party.ext.room_bot, &mut party.ext.stream].into_iter();
    slots.find_map(|slot| slot.take_if(|stream| stream.is_to_bot(command)))
}

/// Executes a `stop` command without a name. In a room, `stream` means the party's bot.
pub(super) fn stop(legs: &mut Legs<'_>, at: usize, what: Option<Activity>) {
    if what.is_none() {
        legs.end_listeners(at, None, "stopped");
    }

    let activity = legs.parties[at]
        .room()
        .map_or(Activity::Stream, |_| Activity::Conference);
    if what.is_none_or(|what| what == activity) {
        legs.end_stream(at, "stopped", None);
    } else if what == Some(Activity::Stream) {
        legs.end_bot(at, "stopped", None);
    }
}

/// Executes a `stop` command that names a listener.
pub(super) fn stop_listener(legs: &mut Legs<'_>, at: usize, name: &str) {
    if !legs.end_listeners(at, Some(name), "stopped") {
        let leg = legs.parties[at].name();
        let reason = format!("the leg {leg:?} has no stream {name:?}");
        legs.warn(&reason, "cannot stop a stream");
    }
}

/// Handles the outcome of connecting to a bot before the call is answered.
pub(super) fn on_connected(legs: &mut Legs<'_>, outcome: TaskOutcome) {
    let takes = |one: &mut Stream| std::mem::take(&mut one.is_connecting);
    let mut parties = legs.parties.iter_mut();
    let Some(at) = parties.position(|one| one.ext.stream.iter_mut().any(takes)) else {
        return;
    };
    let result = outcome
        .map_err(|error| error.to_string())
        .and_then(|bytes| {
            postcard::from_bytes::<Result<(), String>>(&bytes).map_err(|error| error.to_string())?
        });
    match result {
        // Another command may have answered the call, and the stream then keeps trying.
        Err(reason) if legs.parties[at].is_ringing() => {
            legs.end_stream(at, "failed", Some(&reason));
        }
        _ => legs.answer_call(at),
    }
}
