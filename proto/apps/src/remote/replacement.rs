//! Lets another call take the place of a party's endpoint, through an internal dialog (SIP.md
//! S7.2). The party keeps its name and its partner, so the application continues unchanged.

use callring_app::{Command, LegId, Message, Reply, RequestId};

use super::legs::Legs;
use super::negotiation::Negotiation;
use super::party::{Parties, PartyStage};
use super::setup::LegSetup;
use crate::dialler::internal::{NOT_REPLACEABLE, ReplacementRequest, note_joined};
use crate::media::commands::MediaProfile;

/// Returns the leg that is bridged to `leg`, or one that is being dialled for it. Between two
/// attempts, that is `leg` itself.
pub(super) fn other_leg(parties: &Parties, leg: LegId) -> Option<LegId> {
    let party = &parties[*parties.bound_to(parties.on_leg(leg)?).first()?];
    let fork = party.forks().find_map(|fork| fork.leg);
    party.leg.or(fork).or(Some(leg))
}

/// Returns the party whose endpoint `invite` replaces, and its leg.
fn replaced_party(legs: &Legs<'_>, invite: &Message) -> Result<(usize, LegId), u16> {
    let request = ReplacementRequest::of(invite).ok_or(400_u16)?;
    let leg = request.leg(&legs.call).ok_or(NOT_REPLACEABLE)?;
    let index = legs.parties.on_leg(leg).ok_or(NOT_REPLACEABLE)?;
    let party = &legs.parties[index];
    let other = other_leg(legs.parties, leg);

    if other.is_none() || party.is_leaving || request.may_close_cycle(&legs.call, other) {
        Err(NOT_REPLACEABLE)
    } else if request.is_early_only && party.is_up() {
        Err(486)
    } else {
        Ok((index, leg))
    }
}

/// Handles the initial INVITE of the current leg, which is internal.
pub(super) fn on_invite(setup: &mut LegSetup<'_>, id: RequestId, invite: &Message) {
    let legs = &mut setup.legs;
    let (index, old_leg) = match replaced_party(legs, invite) {
        Ok(replaced) => replaced,
        Err(status) => return legs.call.respond(id, Reply::new(status)),
    };

    legs.ivr()
        .end_recordings(index, "left", |recording| recording.leg.is_some());
    legs.complete_requests(index, None, |_| true);

    let party = &mut legs.parties[index];
    let call = &mut legs.call;
    // The end of the replaced leg must not count as the end of the call.
    if party.cdr.incoming || setup.origin.is_none() {
        call.push_command(Command::ContinueCall);
    }

    note_joined(call);
    match call.at(old_leg).open_invite() {
        // RFC 3891 3: an early dialog ends with a 487.
        Some((old_id, _)) if party.is_ringing() => {
            call.at(old_leg).respond(old_id, Reply::new(487));
        }
        _ => call.at(old_leg).hang_up(),
    }

    // The party starts again as an incoming leg. If it was answered, the new INVITE is answered
    // too.
    let is_answered = party.is_up() || party.sdp.request.is_some();
    party.stage = PartyStage::Ringing;
    party.leg = Some(call.leg());
    party.line = setup.engine.new_line();
    party.profile = MediaProfile::default();
    party.sdp = Negotiation::default();
    party.playing.take_if(|playing| !playing.is_prompt());
    party.early_answer = None;
    party.pending_referral = None;
    party.redial = None;
    party.codecs = None;

    if is_answered {
        party.sdp.request = Some(id);
    } else {
        call.respond(id, Reply::new(180));
    }
    legs.remember_codecs(index);
}
