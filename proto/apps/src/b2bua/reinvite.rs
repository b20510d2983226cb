//! A re-INVITE of our own, by a signal: both phones agree on their media anew, for a media relay
//! has moved, or one of them has. The callee is asked for an offer, the caller is asked with it,
//! and the answer goes back in the ACK (RFC 3725 4.1).

use std::time::Duration;

use callring_app::{Call, Draft, Leg, LegId, Message, Method, TimerId};
use callring_sip::dialog::{has_sdp, sdp_of};
use serde::{Deserialize, Serialize};

use super::conversation::{Side, Step, Which};
use super::{State, body_of, next_mark};

/// When it is tried again.
pub(super) const AGAIN: TimerId = 1;
/// The mark of what is to be told when it is time; no request has it.
const LATER: u32 = u32::MAX;
/// Attempts. After that the phones keep what they have.
const TRIES_MAX: u8 = 4;

/// One that is under way, or waits for its next attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Renewal {
    /// Of the request that is under way; 0 if none is.
    mark: u32,
    /// It is the second one, with an offer that this leg's ACK has to answer.
    offered: Option<LegId>,
    tries: u8,
}

/// The request by which this leg's peer can be told something now.
fn way(leg: &Leg) -> Option<Method> {
    let free = leg.may_request(&Method::Invite, true);
    let update = leg.allows(&Method::Update);
    free.then_some(if update {
        Method::Update
    } else {
        Method::Invite
    })
}

/// Whether a side that was told this knows enough, where it is not told what the other one says.
type Knows<'a> = &'a dyn Fn(Which, &[u8]) -> bool;

/// Tells a side what it does not know of the other one.
pub(super) fn settle(call: &mut Call<'_, State>, knows: Option<Knows<'_>>) {
    let free = call.state.pending.is_empty() && call.state.renewal.is_none();
    let (caller, callee) = (call.state.caller, call.state.callee);
    let Some(callee) = callee.filter(|_| call.state.answered && free) else {
        return;
    };
    let side = |id| {
        let (_, leg) = call.legs().find(|(leg, _)| *leg == id)?;
        let session = leg.dialog().session.clone();
        Some((session.remote, session.local, way(leg)))
    };
    let (Some(one), Some(other)) = (side(caller), side(callee)) else {
        return;
    };
    let mut sides = [&one, &other].map(|(says, told, by)| Side {
        says,
        told,
        by: by.as_ref(),
    });
    if let Some(knows) = knows {
        sides[0].told = if knows(Which::Caller, &one.1) {
            &other.0
        } else {
            &[]
        };
        sides[1].told = if knows(Which::Callee, &other.1) {
            &one.0
        } else {
            &[]
        };
    }
    let (leg, news, method) = match call.state.conversation.step(sides[0], sides[1]) {
        Step::Rest => return,
        Step::Anew => {
            call.state.conversation.anew();
            return renew(call);
        }
        Step::Tell(Which::Caller, by) => (caller, other.0, by),
        Step::Tell(Which::Callee, by) => (callee, one.0, by),
    };
    let mark = next_mark(call.state);
    call.state.conversation.tells(mark);
    let draft = Draft {
        method,
        headers: Vec::new(),
        body: Some(("application/sdp".to_owned(), news)),
    };
    call.at(leg).request_marked(mark, draft);
}

/// Whether the response is to such a request; it is dealt with then.
pub(super) fn was_told(call: &mut Call<'_, State>, mark: u32, message: Option<&Message>) -> bool {
    if mark == 0 || call.state.conversation.mark != mark {
        return false;
    }
    let status = message.and_then(Message::status);
    let accepted = status.is_some_and(|status| status < 300);
    // RFC 3311 5.3: it has something to do before, or an offer of its own.
    let later = matches!(status, Some(491 | 500 | 503 | 504));
    // There is another way: its leg knows now that it takes no UPDATE.
    let otherwise = is_unknown(message);
    call.state.conversation.told(accepted, later || otherwise);
    if later {
        call.state.conversation.mark = LATER;
        wait(call);
    }
    true
}

/// Whether a phone refuses UPDATE because it has none, whatever its Allow said.
pub(super) fn is_unknown(message: Option<&Message>) -> bool {
    let unknown =
        |one: &Message| *one.method() == Method::Update && matches!(one.status(), Some(405 | 501));
    message.is_some_and(unknown)
}

/// RFC 3261 14.1: the other side may have begun one at the same time.
fn wait(call: &mut Call<'_, State>) {
    let chance = call.id().nonce % 1_900;
    call.set_timer(AGAIN, Duration::from_millis(2_100 + chance));
}

/// The signal `{"reinvite":{}}`.
#[derive(Deserialize)]
struct Signal {
    #[serde(rename = "reinvite")]
    _reinvite: Nothing,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Nothing {}

pub(super) fn on_signal(call: &mut Call<'_, State>, body: &[u8]) {
    if serde_json::from_slice::<Signal>(body).is_ok() && call.state.renewal.is_none() {
        renew(call);
    }
}

fn renew(call: &mut Call<'_, State>) {
    call.state.renewal = Some(Renewal {
        mark: 0,
        offered: None,
        tries: 0,
    });
    ask_for_offer(call);
}

fn ask(call: &mut Call<'_, State>, leg: LegId, offer: Option<&Message>) -> u32 {
    let mark = next_mark(call.state);
    let draft = Draft {
        method: Method::Invite,
        headers: Vec::new(),
        body: offer.and_then(body_of),
    };
    call.at(leg).request_marked(mark, draft);
    mark
}

/// The time has come to try again.
pub(super) fn on_again(call: &mut Call<'_, State>) {
    if call.state.conversation.mark == LATER {
        call.state.conversation.mark = 0;
    }
    ask_for_offer(call);
}

/// The first step.
pub(super) fn ask_for_offer(call: &mut Call<'_, State>) {
    let callee = call.state.callee.filter(|_| call.state.answered);
    let Some(mut renewal) = call.state.renewal.take() else {
        return;
    };
    if let Some(callee) = callee
        && renewal.tries < TRIES_MAX
    {
        renewal.tries += 1;
        renewal.offered = None;
        renewal.mark = ask(call, callee, None);
        call.state.renewal = Some(renewal);
    }
}

/// An owner before may have had its request wait for its turn: nobody has been asked then.
pub(super) fn on_adopted(call: &mut Call<'_, State>) {
    let told = call.state.conversation.mark;
    if !call.legs().any(|(_, leg)| leg.has_asked(told)) {
        call.state.conversation.mark = 0; // it is looked at again
    }
    let mark = call
        .state
        .renewal
        .as_ref()
        .map_or(0, |renewal| renewal.mark);
    if mark != 0 && !call.legs().any(|(_, leg)| leg.has_asked(mark)) {
        takes(call, mark, None);
    }
}

/// Whether the response is to a request of this kind; it is dealt with then.
pub(super) fn takes(call: &mut Call<'_, State>, mark: u32, message: Option<&Message>) -> bool {
    let ours = |one: &&mut Renewal| mark != 0 && one.mark == mark;
    let Some(renewal) = call.state.renewal.as_mut().filter(ours) else {
        return false;
    };
    renewal.mark = 0;
    let accepted = message.filter(|one| one.status().is_some_and(|status| status < 300));
    let described = accepted.filter(|one| has_sdp(one));
    let offered = renewal.offered.take();
    match (offered, described) {
        (None, Some(offer)) => {
            let (asked, caller) = (call.leg(), call.state.caller);
            call.await_answer();
            let mark = ask(call, caller, Some(offer));
            if let Some(renewal) = &mut call.state.renewal {
                (renewal.mark, renewal.offered) = (mark, Some(asked));
            }
        }
        (Some(offerer), Some(answer)) => {
            call.at(offerer).answer(sdp_of(answer));
            call.state.renewal = None;
        }
        (offerer, None) => {
            if let Some(offerer) = offerer {
                let mut offerer = call.at(offerer);
                let before = offerer.dialog().session.local.clone();
                offerer.answer(before);
            }
            wait(call);
        }
    }
    true
}
