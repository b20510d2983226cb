//! Selects what a party is played while it has neither a prompt nor the audio of its source.

use super::legs::Legs;
use super::party::{Party, PartyStage};
use crate::common::{Ms, is_due};
use crate::media::commands::{RINGING, SILENCE};

/// A party that has been sent no RTP for this long gets silence, because a carrier may end a call
/// without RTP.
const SILENCE_AFTER: Ms = 5_000;

/// Returns the prompt that fills the party's silence, and schedules it if it is not due yet.
pub(super) fn select(legs: &mut Legs<'_>, at: usize) -> Option<String> {
    let music = music(legs, at);
    let is_idle = music.is_none() && receives_nothing(legs, at);
    let Party { playing, ext, .. } = &mut legs.parties[at];
    if !is_idle {
        ext.silence_at = None;
        return music;
    }

    let is_playing = playing.iter().any(|playback| playback.name() == SILENCE);
    if !is_playing {
        ext.silence_at.get_or_insert(legs.now + SILENCE_AFTER);
    }
    (is_playing || is_due(&mut ext.silence_at, legs.now)).then(|| SILENCE.to_owned())
}

/// Returns the prompt for a party that is on hold, or that waits for its partner to answer, for a
/// slow application or for an unreachable bot.
fn music(legs: &Legs<'_>, at: usize) -> Option<String> {
    let (party, hold) = (&legs.parties[at], legs.settings.hold.as_ref());
    if let Some(stream) = party.two_way_stream() {
        let music = match &stream.room {
            Some(member) => member.music(hold),
            None => hold.cloned(),
        };
        return music.filter(|_| stream.is_waiting || party.is_held);
    }

    let bound = legs.parties.bound_to(at);
    let bound = || bound.iter().map(|at| &legs.parties[*at]);
    let is_audible = |other: &Party| {
        let is_briefed = party.is_held && other.is_prompted();
        other.is_up() && !other.sdp.holds && !is_briefed || other.has_early_media()
    };
    let has_audio = party.is_up() || party.ext.early_answer.is_some();
    if !legs.settings.media || !has_audio || bound().any(is_audible) {
        return None;
    }

    // At Twilio, a caller gets music only on hold and in a conference.
    let waiting_music = hold.filter(|_| !legs.is_twiml);
    if bound().any(|other| other.stage == PartyStage::Dialing && other.has_rung) {
        return Some(waiting_music.map_or(RINGING, String::as_str).to_owned());
    }

    let mut recordings = legs.recordings.iter();
    let is_recorded = recordings.any(|recording| recording.party == party.number);
    let is_busy = party.collecting.is_some() || is_recorded;
    let waits = waiting_music.is_some() && legs.events.is_slow() && !is_busy;
    let is_waiting = party.is_held || waits || bound().any(|other| other.sdp.holds);
    hold.filter(|_| is_waiting).cloned()
}

/// Returns whether the party's endpoint expects RTP, and no source sends it any.
fn receives_nothing(legs: &Legs<'_>, at: usize) -> bool {
    let party = &legs.parties[at];
    if !legs.settings.media || !party.is_up() || party.sdp.holds {
        return false;
    }
    if party.two_way_stream().is_some() {
        return party.is_held;
    }

    let sends = |other: &Party| {
        let has_prompt = other.is_prompted() && other.is_line_occupied();
        (other.is_up() || other.has_early_media()) && !has_prompt
    };
    let bound = legs.parties.bound_to(at);
    !bound.into_iter().any(|other| sends(&legs.parties[other]))
}
