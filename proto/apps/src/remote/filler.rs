//! Selects what a party is played while it has neither a prompt nor the audio of its source.
//!
//! That audio is called the *filler*. It is hold music or a ringback tone if the party waits for
//! something, and otherwise silence, which keeps RTP flowing. The choice is derived from the state
//! after each event, so nothing has to start or stop it.

use super::legs::Legs;
use super::party::Party;
use crate::common::{Ms, is_due};
use crate::media::commands::{RINGING, SILENCE};

/// A party that has been sent no RTP for this long gets silence, because a carrier may end a call
/// without RTP.
const SILENCE_AFTER: Ms = 5_000;

/// Returns the prompt that fills the party's silence, and schedules it if it is not due yet.
pub(super) fn select(legs: &mut Legs<'_>, index: usize) -> Option<String> {
    let music = music(legs, index);
    let is_idle = music.is_none() && receives_nothing(legs, index);
    let party = &mut legs.parties[index];
    if !is_idle {
        party.silence_at = None;
        return music;
    }

    let is_playing = party
        .playing
        .as_ref()
        .is_some_and(|playback| playback.name() == SILENCE);
    if !is_playing {
        party.silence_at.get_or_insert(legs.now + SILENCE_AFTER);
        if !is_due(&mut party.silence_at, legs.now) {
            return None;
        }
    }
    Some(SILENCE.to_owned())
}

/// Returns the prompt for a party that is on hold, or that waits for its partner to answer, for a
/// slow application or for an unreachable bot.
fn music(legs: &Legs<'_>, index: usize) -> Option<String> {
    let party = &legs.parties[index];
    let hold = legs.settings.hold.as_ref();
    if let Some(stream) = party.two_way_stream() {
        if !stream.is_waiting && !party.is_held {
            return None;
        }
        return match &stream.room {
            Some(membership) => membership.music(hold),
            None => hold.cloned(),
        };
    }

    let bound = legs.parties.bound_to(index);
    let bound = || bound.iter().map(|index| &legs.parties[*index]);
    let is_audible = |other: &Party| {
        let gets_prompt_first = party.is_held && other.is_prompted();
        (other.is_up() && !other.sdp.has_put_on_hold && !gets_prompt_first)
            || other.has_early_media()
    };
    let has_audio = party.is_up() || party.early_answer.is_some();
    if !legs.settings.media || !has_audio || bound().any(is_audible) {
        return None;
    }

    // At Twilio, a caller gets music only on hold and in a conference.
    let waiting_music = if legs.is_twiml { None } else { hold };
    if bound().any(|other| other.is_dialing() && other.has_rung) {
        return Some(waiting_music.map_or(RINGING, String::as_str).to_owned());
    }

    let is_recorded = legs
        .recordings
        .iter()
        .any(|recording| recording.party == party.number);
    let is_busy = party.collecting.is_some() || is_recorded;
    let waits_for_app = waiting_music.is_some() && legs.events.is_slow() && !is_busy;
    let is_waiting =
        party.is_held || waits_for_app || bound().any(|other| other.sdp.has_put_on_hold);
    if is_waiting { hold.cloned() } else { None }
}

/// Returns whether the party's endpoint expects RTP, and no source sends it any.
fn receives_nothing(legs: &Legs<'_>, index: usize) -> bool {
    let party = &legs.parties[index];
    if !legs.settings.media || !party.is_up() || party.sdp.has_put_on_hold {
        return false;
    }
    if party.two_way_stream().is_some() {
        return party.is_held;
    }

    let sends = |other: &Party| {
        let has_prompt = other.is_prompted() && other.is_line_occupied();
        (other.is_up() || other.has_early_media()) && !has_prompt
    };
    let bound = legs.parties.bound_to(index);
    !bound.into_iter().any(|other| sends(&legs.parties[other]))
}
