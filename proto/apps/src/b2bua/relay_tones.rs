//! The audio that the media engine adds to a relayed call: a ringback tone for a transferee, and
//! the digits of INFO requests for a UA that does not accept those.

use callring_app::{Call, Event, LegId, Method, Reply, RequestId, Task, TaskId};

use super::outcome::Dispatch;
use super::relay_queue::{self, Relayed, choose_session};
use super::state::{RingbackSession, State};
use crate::common::retry_later;
use crate::media::dtmf::{WAITING_DIGITS_MAX, rejects_info};
use crate::media::relay_session::{RelayContext, RelayOp, RelayRequest, RelayTone, TASK};

/// The task that starts the ringback tone. Its outcome is of no interest.
pub(super) const RINGBACK_TASK: TaskId = 120;

/// Notes the session that the transferee uses, before a transfer retires it. The transferee stays
/// there until the target has answered.
pub(super) fn prepare_ringback(call: &mut Call<'_, Relayed>) {
    let state = &call.state.b2bua;
    let Some(previous) = state.transfer().map(|transfer| &transfer.previous) else {
        return;
    };
    let side = previous.side_of(state.caller);
    let Some(callee) = previous.callee else {
        return;
    };

    let index = choose_session(relay_queue::uses_second_session(call, callee));
    let memo = call.state.sessions[index].memo.clone();
    call.state.b2bua.ringback = (!memo.is_empty()).then_some(RingbackSession { memo, side });
}

/// Starts the ringback tone once the target of a transfer rings. The tone ends with its session.
pub(super) fn start_ringback(call: &mut Call<'_, Relayed>) {
    let state = &mut *call.state;
    let is_ringing = match state.b2bua.transfer() {
        Some(transfer) => transfer.is_ringing,
        None => {
            state.b2bua.ringback = None;
            return;
        }
    };
    let Some(session) = state.b2bua.ringback.take_if(|_| is_ringing) else {
        return;
    };

    state.request_number = state.request_number.wrapping_add(1);
    let request = RelayRequest {
        number: state.request_number,
        memo: session.memo,
        op: RelayOp::Attend,
    };
    let context = RelayContext {
        tone: Some(RelayTone::Ringback(session.side)),
        ..RelayContext::default()
    };
    let task = Task::new(TASK, request.encode(&context));
    call.run_task(RINGBACK_TASK, task.best_effort());
}

/// An INFO whose digit cannot reach the other UA in an INFO.
pub(super) struct UndeliverableDigit {
    sender: LegId,
    request: RequestId,
    digit: char,
}

/// Recognises an INFO with a digit for a UA that does not allow INFO, or that UA's rejection of
/// such a request.
pub(super) fn undeliverable_digit(
    call: &Call<'_, Relayed>,
    event: &Event,
) -> Option<UndeliverableDigit> {
    let state: &State = &call.state.b2bua;
    let legs = call.context().legs;

    let (sender, request, digit) = match event {
        Event::Request { id, message, .. } => {
            let digit = message.digit()?;
            let recipient = legs.leg(state.other_leg(call.leg())?)?;
            (!recipient.allows(&Method::Info)).then_some((call.leg(), *id, digit))?
        }
        Event::Response {
            mark,
            message: Some(response),
            ..
        } if rejects_info(response) => {
            let pending = state.pending.iter().find(|pending| pending.mark == *mark)?;
            let info = legs.leg(pending.from)?.open_request(pending.id)?;
            (pending.from, pending.id, info.digit()?)
        }
        _ => return None,
    };

    (state.answered && state.replacement.is_none()).then_some(UndeliverableDigit {
        sender,
        request,
        digit,
    })
}

/// Accepts an INFO for which [`undeliverable_digit`] holds, and queues its digit for the engine.
pub(super) fn convert_digit(call: &mut Call<'_, Relayed>, event: &Event) -> Dispatch {
    let Some(info) = undeliverable_digit(call, event) else {
        return Dispatch::Continue;
    };

    // The engine must process the audio in order to insert digits, and learns that from an offer.
    let state = &mut *call.state;
    if state.b2bua.converted_digits.is_none() {
        state.invalidate_sessions();
    }
    state
        .b2bua
        .take_pending(|pending| pending.from == info.sender && pending.id == info.request);

    let recipient = state.b2bua.side_of(info.sender).opposite();
    let digits = &mut state.b2bua.converted_digits.get_or_insert_default().0;
    let reply = if digits.len() < WAITING_DIGITS_MAX {
        digits.push_back((recipient, info.digit));
        Reply::new(200)
    } else {
        retry_later()
    };
    call.at(info.sender).respond(info.request, reply);
    Dispatch::Consumed
}

/// Removes the next digit if the engine can send it now. Returns it with the index of its session.
pub(super) fn take_digit(call: &mut Call<'_, Relayed>) -> Option<(usize, RelayTone)> {
    call.state.b2bua.converted_digits.as_ref()?;
    let callee = call.state.b2bua.callee?;
    let index = choose_session(relay_queue::uses_second_session(call, callee));
    if !call.state.sessions[index].has_answer() {
        return None;
    }

    let (recipient, digit) = call.state.b2bua.converted_digits.as_mut()?.0.pop_front()?;
    Some((index, RelayTone::Digit(recipient, digit)))
}
