//! Between two offers: the engine is given what both phones have agreed on, if it has something
//! else or is another one, and a phone is told that would send to the wrong place. Must not know
//! how it came to that.

use std::time::Duration;

use callring_app::{Call, Method};

use super::super::conversation::suffices;
use super::super::reinvite;
use super::{LOOK, Lack, Relayed, Which, held, within};

/// Not every exchange ends with an event: an heir's refresh does not, nor an UPDATE that we answer.
const BUSY: Duration = Duration::from_millis(200);

pub(super) fn mend(call: &mut Call<'_, Relayed>) -> Result<(), Lack> {
    let joined = &call.state.joined;
    let Some(callee) = joined
        .callee
        .filter(|_| joined.answered && !call.state.paused)
    else {
        return Ok(());
    };
    let (first, ids) = match call.state.callee_offered {
        true => (Which::Callee, [callee, joined.caller]),
        false => (Which::Caller, [joined.caller, callee]),
    };
    let legs = call.scene().legs;
    let [Some(offerer), Some(answerer)] =
        ids.map(|id| legs.leg(id).filter(|leg| leg.ended().is_none()))
    else {
        return Ok(());
    };
    if joined.conversation.mark != 0 {
        return Ok(());
    }
    if ![offerer, answerer]
        .iter()
        .all(|leg| leg.may_request(&Method::Invite, true))
    {
        call.set_timer(LOOK, BUSY);
        return Ok(());
    }
    call.cancel_timer(LOOK);
    let at = usize::from(held::calls_browser(call, callee));
    call.state.leave(1 - at);
    call.state.offers = [None, None];
    let [offer, answer] = [offerer, answerer].map(|leg| &leg.dialog().session.remote);
    if offer.is_empty() || answer.is_empty() {
        return call.state.free();
    }
    let made = held::exchange(&call.at(ids[0]), at, offer, answer);
    let [offered, answered] = made.map_err(|deed| (at, deed))?;
    let knows =
        |which, told: &[u8]| suffices(told, if which == first { &answered } else { &offered });
    within(call, |call| reinvite::settle(call, Some(&knows)));
    held::release(call)?;
    let joined = &call.state.joined;
    // An engine that drains carries the sound until both phones have left it.
    if joined.conversation.mark != 0 || joined.renewal.is_some() || !joined.pending.is_empty() {
        return Ok(());
    }
    call.state.free()
}
