//! Executes the commands that start and stop the audio stream between a leg and a bot or a room
//! (SIP.md S12).

use callring_app::{Task, TaskOutcome};
use callring_sip::uri::{Uri, unescape};

use super::arguments;
use super::commands::Activity;
use super::legs::Legs;
use super::party_stream::{Membership, Stream};
use super::task_payloads::CONNECT_TASK;
use crate::media::commands::{CONNECT_BOT, StreamSpec};

/// Returns the user part of a SIP URI or the number of a tel URI, without parameters.
pub(super) fn number_of(uri: &str) -> String {
    let user = Uri::parse(uri).ok().and_then(|uri| match uri.is_sip() {
        true => uri.user_text(),
        false => Some(unescape(uri.opaque())),
    });
    user.unwrap_or_default().split(';').take(1).collect()
}

/// Executes a `stream` command, which replaces the party's current stream.
pub(super) fn start(
    legs: &mut Legs<'_>,
    at: usize,
    command: arguments::Stream,
    room: Option<Membership>,
) {
    legs.end_stream(at, "stopped", None);
    let mut spec = StreamSpec {
        urls: command.url.0,
        listen: command.listen,
        parameters: command.parameters,
    };
    let is_two_way = spec.listen.is_none() && legs.settings.media;
    let is_unanswered = legs.parties[at].is_ringing() && legs.parties[at].sdp.request.is_none();
    let is_connecting = is_two_way && is_unanswered && command.connect_first == Some(true);
    if is_connecting {
        let payload = postcard::to_stdvec(&(legs.settings.name, &spec.urls)).unwrap_or_default();
        let limit = legs.settings.patience + 2 * legs.settings.timeout;
        let task = Task::new(CONNECT_BOT, payload).timeout(limit);
        legs.call.run_task(CONNECT_TASK, task);
    } else if is_two_way {
        legs.answer_call(at);
    }
    if is_two_way {
        legs.parties.unjoin(at);
        legs.parties[at].is_held = false;
    }
    let party = &mut legs.parties[at];
    spec.parameters
        .insert("callring_leg".into(), party.name().to_owned());
    party.ext.stream = Some(Stream {
        number: legs.numbers.next(),
        spec,
        began: None,
        is_waiting: false,
        digits: String::new(),
        is_connecting,
        has_ended: false,
        room: room.map(Box::new),
    });
    if !legs.settings.media {
        legs.end_stream(at, "failed", Some("no [[media]] engine is configured"));
    }
}

/// Executes a `stop` command. In a room, `stream` means the party's bot.
pub(super) fn stop(legs: &mut Legs<'_>, at: usize, what: Option<Activity>) {
    let activity = legs.parties[at]
        .room()
        .map_or(Activity::Stream, |_| Activity::Conference);
    if what.is_none_or(|what| what == activity) {
        legs.end_stream(at, "stopped", None);
    } else if what == Some(Activity::Stream) {
        legs.end_bot(at, "stopped", None);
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
