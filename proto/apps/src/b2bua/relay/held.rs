//! What `b2bua` says with one phone's description waits here, in the record and in order, until the
//! engine has made another of it for the other phone. Must not know why it is said.

use bytes::Bytes;
use callring_app::{Call, Command, Draft, LegId, Method, Reply, RequestId};
use callring_sip::dialog::body::{description_in, with_description};
use callring_sip::dialog::{has_sdp, sdp_of};
use serde::{Deserialize, Serialize};

use super::super::{answer_caller, inside, phones};
use super::session::{Deed, Said, is_browsers, is_web};
use super::{Lack, Relayed, Which, within};

/// With so much waiting, provisional responses are dropped. All else is bounded by open offers.
const PROVISIONALS_MAX: usize = 4;

type Body = Option<(String, Bytes)>;

/// Something for a phone.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Held {
    to: LegId,
    /// The callee that it is for, or from, was called as a browser.
    browser: bool,
    what: What,
}

#[derive(Clone, Serialize, Deserialize)]
enum What {
    Response(RequestId, Reply),
    /// An INVITE, or an UPDATE.
    Request {
        mark: u32,
        invite: bool,
        headers: Vec<(String, String)>,
        body: Body,
    },
    /// For an ACK.
    Answer(Bytes),
}

fn description(body: &Body) -> Option<&[u8]> {
    let (kind, body) = body.as_ref()?;
    body.get(description_in(kind, body)?)
}

fn replace(body: &mut Body, made: String) {
    if let Some((kind, body)) = body
        && let Some(new) = with_description(kind, body, |_| made.into())
    {
        *body = new;
    }
}

/// Whether this leg was begun to a browser.
pub(super) fn calls_browser(call: &mut Call<'_, Relayed>, leg: LegId) -> bool {
    let dialled = call.at(leg).dialled();
    call.state.browsers.contains(&dialled)
}

/// Has the commands carried out, but for those that have to wait.
pub(super) fn take(call: &mut Call<'_, Relayed>, commands: Vec<(LegId, Command)>) {
    let (from, caller) = (call.leg(), call.state.joined.caller);
    for (to, command) in commands {
        if let Some(what) = sort(&mut call.at(to), from, command) {
            let callee = [to, from].into_iter().find(|leg| *leg != caller);
            let joined = &call.state.joined;
            let callee = joined.callee.filter(|_| joined.answered).or(callee);
            let browser = callee.is_some_and(|leg| calls_browser(call, leg));
            call.state.held.push_back(Held { to, browser, what });
        }
    }
}

/// What of a command has to wait; `from` is the leg whose event has caused it.
fn sort(call: &mut Call<'_, Relayed>, from: LegId, mut command: Command) -> Option<What> {
    let to = call.leg();
    match &mut command {
        Command::Dial(dial) => {
            let offers = &call.state.offers;
            let browser = is_web(&dial.target) && offers[1].is_some();
            if let Some(offer) = offers[usize::from(browser)].clone() {
                replace(&mut dial.body, offer);
            }
            call.state.browsers.extend(browser.then_some(to));
        }
        // It would name the other phone's address.
        Command::Respond(_, reply) if reply.status >= 300 => {
            reply
                .body
                .take_if(|(kind, body)| description_in(kind, body).is_some());
        }
        // What is answered on the spot is made of what that phone was told before.
        Command::Respond(id, reply) if from != to => {
            let held = &call.state.held;
            let before = |one: &Held| {
                one.to == to && matches!(one.what, What::Response(other, _) if other == *id)
            };
            if reply.is_described() || held.iter().any(before) {
                let room = reply.status >= 200 || held.len() < PROVISIONALS_MAX;
                return room.then(|| What::Response(*id, reply.clone()));
            }
        }
        Command::Request(
            mark,
            Draft {
                method,
                headers,
                body,
            },
        ) if matches!(method, Method::Invite | Method::Update) && description(body).is_some() => {
            return Some(What::Request {
                mark: *mark,
                invite: *method == Method::Invite,
                headers: std::mem::take(headers),
                body: body.take(),
            });
        }
        Command::Answer(answer) if !answer.is_empty() && *answer != call.dialog().session.local => {
            call.await_answer();
            return Some(What::Answer(answer.clone()));
        }
        Command::TakeBack(taken) => {
            let meant =
                |one: &Held| matches!(one.what, What::Request { mark, .. } if mark == *taken);
            call.state.held.retain(|one| !meant(one));
        }
        Command::HangUp(_) => call.state.held.retain(|one| one.to != to),
        _ => {}
    }
    call.tell(command);
    None
}

/// Says what the engine has seen.
pub(super) fn release(call: &mut Call<'_, Relayed>) -> Result<(), Lack> {
    while let Some(Held { to, browser, what }) = call.state.held.front().cloned() {
        let at = usize::from(browser);
        if call
            .legs()
            .any(|(id, leg)| id == to && leg.ended().is_none())
        {
            say(&mut call.at(to), at, what).map_err(|deed| (at, deed))?;
        }
        call.state.held.pop_front();
    }
    Ok(())
}

fn say(call: &mut Call<'_, Relayed>, at: usize, what: What) -> Result<(), Deed> {
    let says = &call.dialog().session.remote;
    match what {
        What::Response(id, mut reply) => {
            let Some(request) = call.open_request(id) else {
                return Ok(()); // it was taken back
            };
            if let Some(said) = description(&reply.body) {
                let made = match request.to_tag() {
                    _ if !has_sdp(&request) => offer(call, at, said)?,
                    // An UPDATE may have come since the first INVITE.
                    None => answer(call, at, says, said)?,
                    Some(_) => answer(call, at, &sdp_of(&request), said)?,
                };
                replace(&mut reply.body, made);
            }
            call.respond(id, reply);
        }
        What::Request {
            mark,
            invite,
            headers,
            mut body,
        } => {
            let made = offer(call, at, description(&body).unwrap_or_default())?;
            replace(&mut body, made);
            let method = if invite {
                Method::Invite
            } else {
                Method::Update
            };
            call.request_marked(
                mark,
                Draft {
                    method,
                    headers,
                    body,
                },
            );
        }
        What::Answer(said) => {
            let made = answer(call, at, says, &said)?;
            call.answer(made);
        }
    }
    Ok(())
}

/// This leg's side, and the other one.
fn sides(call: &Call<'_, Relayed>) -> [Which; 2] {
    match call.leg() == call.state.joined.caller {
        true => [Which::Caller, Which::Callee],
        false => [Which::Callee, Which::Caller],
    }
}

/// The other phone's offer, for this leg's.
fn offer(call: &Call<'_, Relayed>, at: usize, offer: &[u8]) -> Result<String, Deed> {
    let dialog = call.dialog();
    let browser = match dialog.session.remote.as_ref() {
        [] => is_web(&dialog.remote_target),
        says => is_browsers(says),
    };
    call.state.sessions[at].offer(Said::new(sides(call)[1], offer, browser))
}

/// The other phone's answer to the offer of this leg's.
fn answer(
    call: &mut Call<'_, Relayed>,
    at: usize,
    offer: &[u8],
    answer: &[u8],
) -> Result<String, Deed> {
    let [_, made] = exchange(call, at, offer, answer)?;
    call.state.callee_offered = sides(call)[0] == Which::Callee;
    Ok(made)
}

/// What the engine makes of an offer of this leg's phone, and of its answer.
pub(super) fn exchange(
    call: &Call<'_, Relayed>,
    at: usize,
    offer: &[u8],
    answer: &[u8],
) -> Result<[String; 2], Deed> {
    let [own, other] = sides(call);
    call.state.sessions[at].both(
        Said::new(own, offer, is_browsers(answer)),
        Said::new(other, answer, is_browsers(offer)),
    )
}

/// The first that waits gets nothing of an engine. Whether anything waited.
pub(super) fn refuse(call: &mut Call<'_, Relayed>, refusal: &Reply) -> bool {
    if call.state.waits.take().is_some() {
        end(call, refusal);
        return true;
    }
    let Some(Held { to, what, .. }) = call.state.held.pop_front() else {
        return false;
    };
    match what {
        What::Response(_, reply) if reply.status < 200 => {}
        What::Request { mark, .. } => within(&mut call.at(to), |call| {
            match call.state.pending.iter().position(|one| one.mark == mark) {
                Some(at) => {
                    let asked = call.state.pending.remove(at);
                    call.at(asked.from).respond(asked.id, refusal.clone());
                }
                None => inside::on_answer(call, (mark, &Method::Invite), None),
            }
        }),
        What::Response(id, _)
            if call
                .at(to)
                .open_request(id)
                .is_none_or(|one| one.to_tag().is_some()) =>
        {
            call.at(to).respond(id, refusal.clone());
            keep_descriptions(call);
        }
        What::Answer(_) if !call.at(to).dialog().session.local.is_empty() => {
            keep_descriptions(call);
        }
        What::Response(..) | What::Answer(_) => end(call, refusal),
    }
    true
}

/// ACKs that wait for an answer go with what was said before.
fn keep_descriptions(call: &mut Call<'_, Relayed>) {
    for (id, leg) in call
        .scene()
        .legs
        .legs()
        .filter(|(_, leg)| leg.awaits_answer())
    {
        call.at(id).answer(leg.dialog().session.local.clone());
    }
}

/// The call has never had sound.
fn end(call: &mut Call<'_, Relayed>, refusal: &Reply) {
    call.state.held.clear();
    within(call, |call| {
        call.state.targets.clear();
        phones::stop(call);
        answer_caller(call, refusal);
        call.hang_up_all();
    });
}

/// Responses are still owed. Requests that have not left, `b2bua` has whoever asked ask again.
pub(super) fn on_adopted(call: &mut Call<'_, Relayed>) {
    call.state
        .held
        .retain(|one| !matches!(one.what, What::Request { .. }));
    for Held { to, what, .. } in call.state.held.clone() {
        if let What::Response(id, _) = what {
            call.at(to).keep(id);
        }
    }
}
