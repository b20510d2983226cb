//! Lets another call take the place of a party's endpoint (SIP.md S7.2).
//!
//! This is the receiving side of an attended transfer or a call pickup. The other call sends an
//! INVITE over an internal dialog, and names one of this call's dialogs. That dialog ends, and the
//! new leg becomes the leg of its party. The party keeps its name and its partner, so the
//! application continues unchanged. For a party that is being dialled, that counts as its answer.

use callring_app::{Call, Command, LegId, Message, Reply, RequestId};

use super::legs::Legs;
use super::negotiation::Negotiation;
use super::party::{Parties, PartyId, PartyStage};
use super::setup::LegSetup;
use crate::media::codecs::Codecs;
use crate::media::commands::MediaProfile;
use crate::media::profile::is_encryption_incompatible;
use crate::routing::dialler::internal::{NOT_REPLACEABLE, ReplacementRequest, log_joined_call};

/// Returns the leg that is bridged to `leg`, or one that is being dialled for it. If the partner is
/// being dialled and has no INVITE outstanding, returns `leg` itself. Without a partner, `None`.
pub(super) fn other_leg(parties: &Parties, leg: LegId) -> Option<LegId> {
    let party_id = parties.by_leg(leg)?;
    let partner = &parties[*parties.paired_with(party_id).first()?];

    let ringing_leg = partner.forks().find_map(|fork| fork.leg);
    Some(partner.leg.or(ringing_leg).unwrap_or(leg))
}

/// Returns the party that is being dialled, if `leg` is one of its early dialogs.
pub(super) fn ringing_party(call: &Call<'_, ()>, parties: &Parties, leg: LegId) -> Option<PartyId> {
    let dialled = call.context().legs.root(leg)?;
    let (party_id, _) = parties.find_fork(|fork| fork.leg == Some(dialled))?;
    Some(party_id)
}

/// Returns the ID and the leg of the party whose endpoint `invite` replaces, or else the status
/// with which to reject it.
fn replaced_party(legs: &Legs<'_>, invite: &Message) -> Result<(PartyId, LegId), u16> {
    let request = ReplacementRequest::of(invite).ok_or(400_u16)?;
    let leg = request.leg(&legs.call).ok_or(NOT_REPLACEABLE)?;
    let ringing = ringing_party(&legs.call, legs.parties, leg);
    let party_id = ringing.or_else(|| legs.parties.by_leg(leg));
    let party_id = party_id.ok_or(NOT_REPLACEABLE)?;
    let party = &legs.parties[party_id];
    let partner_leg = match ringing {
        Some(_) => legs
            .parties
            .dialled_for(party_id)
            .and_then(|id| legs.parties[id].leg),
        None => other_leg(legs.parties, leg),
    };

    // An agent counts as superseded while it rings.
    let is_ringing_agent = ringing.is_some() && party.queue_attempt.is_some();
    if party.is_hangup_pending
        || (party.is_superseded && !is_ringing_agent)
        || request.may_close_cycle(&legs.call, partner_leg)
        || request.lacks_tls(&legs.call, partner_leg)
    {
        return Err(NOT_REPLACEABLE);
    }
    // RFC 3891 3: `early-only` is rejected with 486 once the dialog is confirmed.
    if request.is_early_only && party.is_up() {
        return Err(486);
    }

    // A pickup cannot be undone, so it is rejected in advance if the media could not be bridged.
    if ringing.is_some() && !legs.settings.media {
        let offer = legs.offer_without_engine(party_id);
        let is_disjoint = Codecs::of(&offer).is_disjoint(&Codecs::of(invite.sdp()));
        if is_disjoint || is_encryption_incompatible(&offer, invite.sdp()) {
            return Err(488);
        }
    }
    Ok((party_id, leg))
}

/// Lets the current leg answer for a party that is being dialled. Its INVITE `id` is answered like
/// a later offer of that party.
pub(super) fn pick_up(setup: &mut LegSetup<'_>, party_id: PartyId, id: RequestId) {
    let party = &mut setup.legs.parties[party_id];
    party.line = setup.engine.new_line();
    party.profile = MediaProfile::default();
    party.redial = None;
    party.sdp = Negotiation::default();
    party.sdp.request = Some(id);

    setup.on_answered(party_id, 200, &[]);
}

/// Handles the initial INVITE of the current leg, which is internal.
pub(super) fn on_invite(setup: &mut LegSetup<'_>, id: RequestId, invite: &Message) {
    let legs = &mut setup.legs;
    let (party_id, old_leg) = match replaced_party(legs, invite) {
        Ok(replaced) => replaced,
        Err(status) => return legs.call.respond(id, Reply::new(status)),
    };

    if legs.parties[party_id].is_dialing() {
        super::queue::on_picked_up(&mut legs.parties[party_id]);
        return pick_up(setup, party_id, id);
    }

    super::queue::on_replaced(legs, party_id);
    // The recordings of the replaced leg and its outstanding requests end with it.
    legs.ivr()
        .end_recordings(party_id, "left", |recording| recording.leg.is_some());
    legs.complete_requests(party_id, None, |_| true);

    let party = &mut legs.parties[party_id];
    let call = &mut legs.call;
    // The end of the replaced leg must not count as the end of the call.
    if party.cdr.incoming || setup.origin.is_none() {
        call.push_command(Command::ContinueCall);
    }

    log_joined_call(call);
    match call.at(old_leg).open_invite() {
        // RFC 3891 3: an early dialog ends with a 487.
        Some((old_id, _)) if party.is_unanswered_caller() => {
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
    legs.remember_codecs(party_id);
}
