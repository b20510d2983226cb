//! Dials a party again after its server was lost (SIP.md S11). It keeps its name and its partner.

use callring_app::{EndedBy, Reason};

use super::dialing::Dialing;
use super::legs::Legs;
use super::negotiation::Negotiation;
use super::party::PartyStage;
use crate::redial::RedialStep;

/// Starts the redial of a party whose leg has ended. Returns false if it has none.
pub(super) fn start(legs: &mut Legs<'_>, at: usize) -> bool {
    let party = &mut legs.parties[at];
    let Some(redial) = party.ext.redial.as_mut().filter(|_| !party.is_leaving) else {
        return false;
    };
    if !redial.schedule.start(&mut legs.call, &party.cdr.to) {
        return false;
    }
    party.dialing = Some(Dialing::for_redial(redial));
    party.ext.from_name.clone_from(&redial.from_name);
    let mut lost = party.cdr.clone();
    (lost.ended_ms, lost.cause) = (legs.now, "lost".to_owned());
    legs.cdr.add_leg(lost);
    let cdr = &mut party.cdr;
    (cdr.began_ms, cdr.answered_ms, cdr.status, cdr.call_id) = (legs.now, None, 0, None);
    legs.ivr().end_recordings(at, "left", |_| true);
    legs.complete_requests(at, None, |_| true);
    let party = &mut legs.parties[at];
    // The application gets no `ringing` event, and the partner hears the hold prompt at once.
    (party.stage, party.leg, party.has_rung) = (PartyStage::Dialing, None, true);
    party.sdp = Negotiation::default();
    true
}

/// Selects the next target if the party is being redialled. Returns false if it is, and has none
/// now.
pub(super) fn select_target(legs: &mut Legs<'_>, at: usize) -> bool {
    let party = &mut legs.parties[at];
    let redial = party.ext.redial.as_mut();
    let redial = redial.filter(|one| one.schedule.is_running());
    let Some((redial, dialing)) = redial.zip(party.dialing.as_mut()) else {
        return true;
    };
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
            legs.end_party(at, "lost");
        }
    }
    false
}
