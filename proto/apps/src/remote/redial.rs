//! Dials a party again after its server was lost (SIP.md S11). It keeps its name and its partner.

use callring_app::{EndedBy, Reason};

use super::dialing::Dialing;
use super::legs::Legs;
use super::negotiation::Negotiation;
use super::party::{LOST, PartyStage};
use crate::redial::RedialStep;

/// Starts the redial of a party whose leg has ended. Returns false if it has none.
pub(super) fn start(legs: &mut Legs<'_>, index: usize) -> bool {
    let party = &mut legs.parties[index];
    if party.is_leaving {
        return false;
    }
    let Some(redial) = &mut party.redial else {
        return false;
    };
    if !redial.schedule.start(&mut legs.call, &party.cdr.to) {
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

    legs.ivr().end_recordings(index, "left", |_| true);
    legs.complete_requests(index, None, |_| true);

    let party = &mut legs.parties[index];
    // The application gets no `ringing` event, and the partner gets the hold prompt at once.
    party.stage = PartyStage::Dialing;
    party.leg = None;
    party.has_rung = true;
    party.sdp = Negotiation::default();
    true
}

/// Selects the next target of a party that is being redialled. Returns false if the redial must
/// wait or has failed, and true if dialling can continue, also for a party that is not being
/// redialled.
pub(super) fn select_target(legs: &mut Legs<'_>, index: usize) -> bool {
    let party = &mut legs.parties[index];
    let (Some(redial), Some(dialing)) = (&mut party.redial, &mut party.dialing) else {
        return true;
    };
    if !redial.schedule.is_running() {
        return true;
    }

    redial.wait = None;
    match redial
        .schedule
        .step(&mut legs.call, |to| legs.router.peer_of(to))
    {
        RedialStep::Dial(target) => {
            dialing.add_target(target);
            return true;
        }
        RedialStep::WaitUntil(time) => redial.wait = Some(time),
        RedialStep::GiveUp => {
            party.cdr.status = dialing.status;
            legs.call
                .explain_end(Reason::DialogLost.by(EndedBy::Callee));
            legs.end_party(index, LOST);
        }
    }
    false
}
