//! Dials a party again after its server was lost (SIP.md S11). The party keeps its name, and stays
//! paired with its partner.

use callring_app::{EndedBy, Reason};

use super::dialing::Dialing;
use super::legs::Legs;
use super::negotiation::Negotiation;
use super::party::{LOST, PartyId, PartyStage};
use crate::redial::RedialStep;

/// Whether a party that needs a target can dial one now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NextTarget {
    /// Dialling continues with the party's untried targets, to which a redial has added its own.
    Proceed,
    /// The redial waits for its next attempt.
    Wait,
    /// The redial has failed, and the party has been ended.
    GaveUp,
}

/// Starts the redial of a party whose leg was lost. Returns false, so that the party ends, if it is
/// being hung up, was dialled without `redial`, or has had too many redials.
pub(super) fn try_start(legs: &mut Legs<'_>, party_id: PartyId) -> bool {
    let party = &mut legs.parties[party_id];
    if party.is_hangup_pending {
        return false;
    }
    let Some(redial) = &mut party.redial else {
        return false;
    };
    if !redial.schedule.try_start(&mut legs.call, &party.cdr.to) {
        return false;
    }

    party.dialing = Some(Dialing::for_redial(redial));
    party.from_name.clone_from(&redial.from_name);

    // The lost leg gets its own entry in the CDR, and the party's entry starts again.
    let mut lost = party.cdr.clone();
    lost.ended_ms = legs.now;
    lost.cause = LOST.to_owned();
    legs.cdr.add_leg(lost);

    let cdr = &mut party.cdr;
    cdr.began_ms = legs.now;
    cdr.answered_ms = None;
    cdr.status = 0;
    cdr.call_id = None;

    legs.ivr().end_recordings(party_id, "left", |_| true);
    legs.complete_requests(party_id, None, |_| true);

    let party = &mut legs.parties[party_id];
    // The application gets no `ringing` event, and the partner gets the hold prompt at once.
    party.stage = PartyStage::Dialing;
    party.leg = None;
    party.has_rung = true;
    party.sdp = Negotiation::default();
    true
}

/// Takes the next step of the party's redial, if one is running.
pub(super) fn advance(legs: &mut Legs<'_>, party_id: PartyId) -> NextTarget {
    let party = &mut legs.parties[party_id];
    let (Some(redial), Some(dialing)) = (&mut party.redial, &mut party.dialing) else {
        return NextTarget::Proceed;
    };
    if !redial.schedule.is_running() {
        return NextTarget::Proceed;
    }

    redial.wait = None;
    match redial
        .schedule
        .step(&mut legs.call, |to| legs.router.peer_of(to))
    {
        RedialStep::Dial(target) => {
            dialing.add_target(target);
            NextTarget::Proceed
        }
        RedialStep::WaitUntil(time) => {
            redial.wait = Some(time);
            NextTarget::Wait
        }
        RedialStep::GiveUp => {
            party.cdr.status = dialing.status;
            legs.call
                .explain_end(Reason::DialogLost.by(EndedBy::Callee));
            legs.end_party(party_id, LOST);
            NextTarget::GaveUp
        }
    }
}
