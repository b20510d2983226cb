//! Selects what a party is played while it has no prompt, and no audio from a partner, a bot or a
//! room.
//!
//! That audio is called the *filler*. It is hold music or a ringback tone if the party waits for
//! something, and otherwise silence, which keeps RTP flowing. The choice is derived from the state
//! after each event, so nothing has to start or stop it.

use super::legs::Legs;
use super::party::{Party, PartyId};
use crate::common::{Ms, clear_if_due};
use crate::media::commands::{RINGING, SILENCE};

/// A party that has been sent no RTP for this long gets silence, because a carrier may end a call
/// without RTP.
const SILENCE_AFTER: Ms = 5_000;
/// A party that has waited this long for a bot gets a ringback tone, unless it has hold music. A
/// shorter outage is less disturbing without one.
const RINGBACK_AFTER: Ms = 2_000;

/// Returns the party's filler, if it needs one now. Some fillers start only after a delay, and this
/// function also sets and clears that deadline in `Party::silence_at`.
pub(super) fn select(legs: &mut Legs<'_>, party_id: PartyId) -> Option<String> {
    let music = music(legs, party_id);
    let delayed = match music {
        None if receives_nothing(legs, party_id) => Some((SILENCE, SILENCE_AFTER)),
        None if waits_for_bot(&legs.parties[party_id]) => Some((RINGING, RINGBACK_AFTER)),
        _ => None,
    };
    let party = &mut legs.parties[party_id];
    let Some((filler, delay)) = delayed else {
        party.silence_at = None;
        return music;
    };

    let has_started = party
        .playing
        .as_ref()
        .is_some_and(|playback| playback.name() == filler);
    if !has_started {
        party.silence_at.get_or_insert(legs.now + delay);
        if !clear_if_due(&mut party.silence_at, legs.now) {
            return None;
        }
    }
    Some(filler.to_owned())
}

/// Returns whether the party's two-way stream has no connection to a bot.
fn waits_for_bot(party: &Party) -> bool {
    let stream = party.two_way_stream();
    stream.is_some_and(|stream| stream.is_waiting && stream.room.is_none())
}

/// Returns the prompt for a party that is on hold, or that waits for its partner to answer, for a
/// slow application or for an unreachable bot.
fn music(legs: &Legs<'_>, party_id: PartyId) -> Option<String> {
    let party = &legs.parties[party_id];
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

    let can_receive_audio = party.is_up() || party.early_answer.is_some();
    if !legs.settings.media || !can_receive_audio {
        return None;
    }

    // The parties that are joined to this one, or are being dialled for it.
    let partner_ids = legs.parties.paired_with(party_id);
    let partners = || partner_ids.iter().map(|party_id| &legs.parties[*party_id]);
    if partners().any(|partner| is_audible_to(partner, party)) {
        return None;
    }

    if let Some(entry) = party.queue_wait() {
        let music = entry
            .music
            .as_ref()
            .or(hold)
            .map_or(RINGING, String::as_str);
        return (!music.is_empty()).then(|| music.to_owned());
    }

    // A TwiML application behaves like Twilio, which plays music only on hold and in a conference.
    let waiting_music = if legs.is_twiml { None } else { hold };
    if partners().any(|partner| partner.is_dialing() && partner.has_rung) {
        return Some(waiting_music.map_or(RINGING, String::as_str).to_owned());
    }

    // Music for a slow application would disturb a `collect` or a recording.
    let is_recorded = legs
        .recordings
        .iter()
        .any(|recording| recording.party == party.number);
    let is_giving_input = party.collecting.is_some() || is_recorded;
    let waits_for_app = waiting_music.is_some() && legs.events.is_slow() && !is_giving_input;
    let is_held_by_partner = partners().any(|partner| partner.sdp.has_put_on_hold);

    if party.is_held || is_held_by_partner || waits_for_app {
        hold.cloned()
    } else {
        None
    }
}

/// Returns whether the audio of `partner` takes the place of music for `party`.
fn is_audible_to(partner: &Party, party: &Party) -> bool {
    if partner.has_early_media() {
        return true;
    }

    // A party on hold keeps its music until the prompt of its new partner has ended.
    let waits_for_prompt = party.is_held && partner.has_prompt();
    partner.is_up() && !partner.sdp.has_put_on_hold && !waits_for_prompt
}

/// Returns whether the party's endpoint expects RTP, and no source is certain to send it any.
fn receives_nothing(legs: &Legs<'_>, party_id: PartyId) -> bool {
    let party = &legs.parties[party_id];
    if !legs.settings.media || !party.is_up() || party.sdp.has_put_on_hold {
        return false;
    }
    if party.two_way_stream().is_some() {
        return party.is_held;
    }

    let sends = |other: &Party| {
        let has_prompt = other.has_prompt() && other.is_line_occupied();
        (other.is_up() || other.has_early_media()) && !has_prompt && !other.sdp.has_put_on_hold
    };
    let partners = legs.parties.paired_with(party_id);
    !partners
        .into_iter()
        .any(|other| sends(&legs.parties[other]))
}
