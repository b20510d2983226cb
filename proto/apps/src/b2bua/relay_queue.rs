//! The state of a relayed call, and its queue of outgoing messages.
//!
//! The inner B2BUA does not know of the media engine, and emits messages with the other UA's SDP.
//! [`intercept`] takes its commands and queues those whose SDP the engine must rewrite.
//! [`flush`] sends them in order, and stops at the first that needs an engine request. The
//! queue is part of the call's record, so a queued response survives a takeover.
//!
//! A *session* is the engine's state for the caller and one kind of callee. An error of type
//! [`NeededOp`] or [`RelayStep`] is no failure: it names the engine request that must come first.

use std::collections::VecDeque;

use bytes::Bytes;
use callring_app::{
    Call, Command, Dial, EndedBy, LegId, Message, Method, Reason, Reply, RequestId,
};
use callring_base::flow::Flow;
use callring_sip::dialog::body::{find_sdp, map_sdp};
use callring_sip::dialog::{has_sdp, sdp_of};
use callring_sip::sdp::description::Description;
use serde::{Deserialize, Serialize};

use super::attempt::respond_to_caller;
use super::legs::ack_with_previous_sdp;
use super::state::{State, TransferStage};
use super::{forking, in_dialog, nat, peer_profiles, replacement};
use crate::common::{Body, Fields, in_dialog_request, is_ipv6_target, retry_later};
use crate::media::commands::MediaProfile;
use crate::media::interworking::{self, Offerer, Recipient};
use crate::media::profile::{Requirement, is_webrtc, is_websocket, profile_of, requires_srtp};
use crate::media::relay_session::{
    CallSide, RelayContext, RelayOp, RelayRequest, RelaySession, RelayStep,
};
use crate::media::sdp::is_ipv6;
use crate::routing::Router;

/// The queue length at which provisional responses are dropped. Outstanding offers bound the rest.
const PROVISIONALS_MAX: usize = 4;
/// A session that is no longer used is *retired* until it has been deleted on the engine. At most
/// this many are remembered.
const RETIRED_MAX: usize = 8;

/// The index of the session and the offer for ordinary callees.
pub(super) const FIRST_SESSION: usize = 0;
/// The index of the session and the offer for WebRTC callees, or for callees of the other address
/// family.
pub(super) const SECOND_SESSION: usize = 1;

pub(super) const fn choose_session(is_second: bool) -> usize {
    if is_second {
        SECOND_SESSION
    } else {
        FIRST_SESSION
    }
}

pub(super) const fn other_session(index: usize) -> usize {
    SECOND_SESSION - index
}

/// The per-call state of `Relay`.
#[derive(Default)]
pub struct Relayed {
    /// The state of the inner `B2bua`.
    pub(crate) b2bua: State,
    /// One session for ordinary callees, and one for WebRTC callees or else for those of the other
    /// address family, since no offer suits both.
    pub(crate) sessions: [RelaySession; 2],
    /// The rewritten offer for each kind of callee, until the call is answered.
    pub(crate) offers: [Option<String>; 2],
    /// The legs that were dialled with the offer of the second session.
    pub(crate) second_session_legs: Vec<LegId>,
    /// The event to deliver to the inner `B2bua` once the rewritten offer is ready.
    pub(crate) deferred: Option<DeferredEvent>,
    /// The outgoing messages that wait for the engine, oldest first.
    pub(crate) queue: VecDeque<QueuedMessage>,
    /// Whether the callee made the offer in the last completed exchange.
    pub(crate) callee_offered: bool,
    /// The index of a session, and the engine request that is outstanding for it.
    pub(crate) outstanding: Option<(usize, RelayRequest)>,
    /// The sequence number of the latest engine request.
    pub(crate) request_number: u32,
    /// The number of requests that have reached no engine. It is reset when an engine rewrites an
    /// answer.
    pub(crate) engine_failures: u8,
    /// The memos (the engine driver's opaque handles) of sessions that are still to be deleted.
    pub(crate) retired: Vec<Vec<u8>>,
    /// If true, resynchronisation waits until its timer fires.
    pub(crate) paused: bool,
    /// The context of the outstanding request.
    pub(crate) context: Option<RelayContext>,
}

// Omits the SDP, which may contain keys.
impl std::fmt::Debug for Relayed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            b2bua,
            request_number,
            ..
        } = self;
        let queued = self.queue.len();
        write!(
            f,
            "{b2bua:?}, relayed: {request_number} requests, {queued} queued"
        )
    }
}

impl Relayed {
    /// Marks the existing sessions to be checked before their next use, because their engines may
    /// have failed.
    pub(super) fn suspect_sessions(&mut self) {
        for session in &mut self.sessions {
            session.is_suspect = !session.memo.is_empty();
        }
    }

    /// Makes the call repeat its last offer and answer with the engine.
    pub(super) fn invalidate_sessions(&mut self) {
        self.sessions.iter_mut().for_each(RelaySession::invalidate);
    }

    /// Stops using a session, and remembers it for deletion.
    pub(super) fn retire_session(&mut self, index: usize) {
        let memo = std::mem::take(&mut self.sessions[index]).memo;
        // The limit is reached only while engines fail repeatedly. A session beyond it is left to
        // the periodic scan that deletes orphaned sessions from an engine.
        if !memo.is_empty() && self.retired.len() < RETIRED_MAX {
            self.retired.push(memo);
        }
    }

    /// Returns whether an engine has rewritten SDP that the parties are about to get.
    pub(super) fn has_rewritten_sdp(&self) -> bool {
        self.sessions.iter().any(RelaySession::has_offer)
    }

    pub(super) fn retire_all_sessions(&mut self) {
        self.retire_session(FIRST_SESSION);
        self.retire_session(SECOND_SESSION);
    }

    /// Returns the payload of the task that executes the outstanding request.
    pub(super) fn engine_payload(&self, fallback: Fallback) -> Bytes {
        let Some((_, request)) = &self.outstanding else {
            return Bytes::new();
        };

        let context = RelayContext {
            is_optional: fallback == Fallback::DirectMedia,
            ..self.context.clone().unwrap_or_default()
        };
        request.encode(&context).into()
    }

    /// Requests the deletion of a retired session, if there is one.
    pub(super) fn free_retired(&self) -> Result<(), NeededOp> {
        if self.retired.is_empty() {
            return Ok(());
        }

        let others = self.sessions.each_ref().map(|session| session.memo.clone());
        Err(NeededOp::new(FIRST_SESSION, RelayOp::Free { others }))
    }
}

/// How a call continues if no engine can relay it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fallback {
    None,
    DirectMedia,
}

/// An event that is withheld from the inner `B2bua` until the engine has rewritten an offer.
#[derive(Serialize, Deserialize)]
pub(crate) enum DeferredEvent {
    /// The caller's initial INVITE.
    Invite { is_looped_back: bool },
    /// Bindings of which one is a WebRTC client.
    Browser { user: String },
    /// Bindings of which one has the other address family.
    OtherFamily { user: String },
    /// The response of a routing webhook, which names a target of the other address family.
    Route(Bytes),
    /// The attempt with which a call that had direct media turns to the relay.
    Attempt,
}

/// What a callee requires of an offer.
#[derive(Clone, Copy)]
pub(super) struct CalleeKind {
    pub(super) is_browser: bool,
    pub(super) is_ipv6: Option<bool>,
}

impl CalleeKind {
    pub(super) fn of(flow: Option<&Flow>, uri: &str) -> Self {
        Self {
            is_browser: is_websocket(flow, uri),
            is_ipv6: is_ipv6_target(flow, uri),
        }
    }

    /// Returns whether the callee has another address family than this SDP.
    pub(super) fn differs_from(self, sdp: &[u8]) -> bool {
        self.is_ipv6
            .zip(is_ipv6(sdp))
            .is_some_and(|(callee, offer)| callee != offer)
    }

    /// Returns whether the callee gets the `second` offer instead of the `first`.
    fn needs_second(self, first: &[u8], second: &[u8]) -> bool {
        // The purpose of the second offer is not stored, so it is derived from the two offers.
        let is_for_browsers =
            is_ipv6(first) == is_ipv6(second) || is_webrtc(&Description::parse(second));
        if is_for_browsers {
            self.is_browser
        } else {
            self.differs_from(first)
        }
    }
}

/// The engine operation without which the call cannot proceed.
pub(super) struct NeededOp {
    /// The index of the session.
    pub(super) session: usize,
    pub(super) step: Box<RelayStep>,
}

impl NeededOp {
    pub(super) fn new(session: usize, step: impl Into<RelayStep>) -> Self {
        Self {
            session,
            step: Box::new(step.into()),
        }
    }
}

/// An outgoing message that waits for the engine.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct QueuedMessage {
    to: LegId,
    /// Whether the callee that it goes to or comes from uses the second session.
    uses_second_session: bool,
    content: QueuedContent,
}

#[derive(Clone, Serialize, Deserialize)]
enum QueuedContent {
    Response(RequestId, Reply),
    /// An INVITE, or an UPDATE.
    Request {
        mark: u32,
        /// Whether it is an INVITE.
        invite: bool,
        headers: Fields,
        body: Body,
    },
    /// The SDP answer for an ACK.
    Answer(Bytes),
}

impl QueuedMessage {
    /// Returns the mark if this is a request.
    const fn mark(&self) -> Option<u32> {
        match self.content {
            QueuedContent::Request { mark, .. } => Some(mark),
            _ => None,
        }
    }
}

fn sdp_in(body: &Body) -> Option<&[u8]> {
    let (content_type, body) = body.as_ref()?;
    body.get(find_sdp(content_type, body)?)
}

fn replace_sdp(body: &mut Body, rewritten: String) {
    if let Some((content_type, body)) = body
        && let Some(new) = map_sdp(content_type, body, |_| rewritten.into())
    {
        *body = new;
    }
}

/// Returns whether this leg uses the second session.
pub(super) fn uses_second_session(call: &mut Call<'_, Relayed>, leg: LegId) -> bool {
    let dialled = call.at(leg).dialled();
    call.state.second_session_legs.contains(&dialled)
}

/// Runs `act` on the inner `B2bua` and intercepts its commands.
pub(super) fn with_b2bua(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    act: impl FnOnce(&mut Call<'_, State>),
) {
    let mut commands = Vec::new();
    let context = call.context();
    let state = &mut call.state.b2bua;
    act(&mut Call::new(context, state, &mut commands));
    intercept(router, call, commands);
}

/// Executes the inner application's commands, and queues those that must wait for the engine.
pub(super) fn intercept(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    mut commands: Vec<(LegId, Command)>,
) {
    let from = call.leg();
    let caller = call.state.b2bua.caller;

    // If the call has had direct media until now, its offer is not rewritten yet.
    let state = &mut *call.state;
    if state.offers[FIRST_SESSION].is_none()
        && dialled_offer(&state.b2bua, &commands).is_some_and(|offer| !offer.is_empty())
    {
        withdraw_attempt(&mut state.b2bua, &mut commands);
        if state.b2bua.internal_target.is_none() {
            let target = state.b2bua.current_target.clone();
            state.b2bua.targets.insert(0, target);
        }
        state.deferred = Some(DeferredEvent::Attempt);
    }

    for (to, command) in commands {
        let Some(content) = execute_or_queue(router, &mut call.at(to), from, command) else {
            continue;
        };

        // The callee determines the session. Until one has answered, it is whichever of the two
        // legs is not the caller.
        let callee = match call.state.b2bua.callee {
            Some(callee) if call.state.b2bua.answered => Some(callee),
            _ => [to, from].into_iter().find(|leg| *leg != caller),
        };
        let uses_second_session = callee.is_some_and(|leg| uses_second_session(call, leg));
        call.state.queue.push_back(QueuedMessage {
            to,
            uses_second_session,
            content,
        });
    }
}

/// Returns the offer of the attempt that `commands` start, if they dial a server or another call.
/// It is empty for an INVITE without SDP.
pub(super) fn dialled_offer(state: &State, commands: &[(LegId, Command)]) -> Option<Vec<u8>> {
    commands.iter().find_map(|(leg, command)| match command {
        Command::Dial(dial) if state.callee == Some(*leg) => {
            Some(sdp_in(&dial.body).map(<[u8]>::to_vec).unwrap_or_default())
        }
        _ => None,
    })
}

/// Removes the attempt of [`dialled_offer`] from `commands`, before its leg exists.
pub(super) fn withdraw_attempt(state: &mut State, commands: &mut Vec<(LegId, Command)>) {
    let callee = state.callee.take();
    commands.retain(|(leg, _)| Some(*leg) != callee);
}

/// Returns the INVITE for which targets are being dialled.
pub(super) fn invite_being_dialled(call: &Call<'_, Relayed>) -> Option<Message> {
    let state = &call.state.b2bua;
    if let Some(transfer) = state.transfer() {
        return Some(transfer.invite.clone());
    }

    let (_, invite) = call.context().legs.leg(state.caller)?.open_invite()?;
    invite.to_tag().is_none().then_some(invite)
}

/// Puts the rewritten offer that suits its callee into the current leg's INVITE.
fn insert_offer(router: &dyn Router, call: &mut Call<'_, Relayed>, dial: &mut Dial) {
    let kind = CalleeKind::of(dial.flow.as_deref(), &dial.target);
    let needs_second = match &call.state.offers {
        [Some(first), Some(second)] => kind.needs_second(first.as_bytes(), second.as_bytes()),
        _ => false,
    };

    if let Some(offer) = call.state.offers[choose_session(needs_second)].clone() {
        let original = sdp_in(&dial.body).unwrap_or_default();
        let offer =
            peer_profiles::adapt_offer(router, call, &call.state.b2bua, dial, original, offer);
        replace_sdp(&mut dial.body, offer);
    }

    if needs_second {
        let leg = call.leg();
        call.state.second_session_legs.push(leg);
    }
}

/// Executes a command, or returns the message to queue. `from` is the leg whose event caused it.
fn execute_or_queue(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    from: LegId,
    mut command: Command,
) -> Option<QueuedContent> {
    let to = call.leg();
    match &mut command {
        Command::Dial(dial) => insert_offer(router, call, dial),
        // SDP in a failure response would reveal the other UA's address.
        Command::Respond(_, reply) if reply.status >= 300 => {
            let has_sdp = sdp_in(&reply.body).is_some();
            if has_sdp {
                reply.body = None;
            }
        }
        // A locally generated response reuses SDP that was already rewritten, so it is not queued.
        Command::Respond(id, reply) if from != to => {
            // A response with SDP (`is_described`) is queued. So is one without SDP if it would
            // otherwise overtake a queued response to the same request.
            let queue = &call.state.queue;
            let is_for_same_request = |queued: &QueuedMessage| {
                queued.to == to
                    && matches!(queued.content, QueuedContent::Response(other, _) if other == *id)
            };
            if reply.is_described() || queue.iter().any(is_for_same_request) {
                if reply.status < 200 && queue.len() >= PROVISIONALS_MAX {
                    return None;
                }
                return Some(QueuedContent::Response(*id, reply.clone()));
            }
        }
        Command::Request(mark, request)
            if matches!(request.method, Method::Invite | Method::Update)
                && sdp_in(&request.body).is_some() =>
        {
            return Some(QueuedContent::Request {
                mark: *mark,
                invite: request.method == Method::Invite,
                headers: std::mem::take(&mut request.headers),
                body: request.body.take(),
            });
        }
        // An answer that repeats what this leg was last sent has already been rewritten.
        Command::Answer(answer) if !answer.is_empty() && *answer != call.dialog().session.local => {
            call.await_answer();
            return Some(QueuedContent::Answer(answer.clone()));
        }
        // The request was cancelled. It may still be in the queue.
        Command::TakeBack(cancelled) => {
            call.state
                .queue
                .retain(|queued| queued.mark() != Some(*cancelled));
        }
        Command::HangUp(_) => call.state.queue.retain(|queued| queued.to != to),
        _ => {}
    }

    call.push_command(command);
    None
}

/// Sends queued messages in order, up to the first that needs an engine request.
pub(super) fn flush(router: &dyn Router, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
    while let Some(message) = call.state.queue.front().cloned() {
        let session = choose_session(message.uses_second_session);
        let leg = call.context().legs.leg(message.to);
        if let Some(leg) = leg.filter(|leg| leg.ended().is_none()) {
            // A UA behind NAT must get no packet from an old session after a new offer. PJSIP would
            // reply to that source, and the new session would never learn its address.
            if message.mark().is_some() && nat::is_behind_nat(leg.dialog()) {
                call.state.free_retired()?;
            }
            send(router, &mut call.at(message.to), session, message.content)
                .map_err(|step| NeededOp::new(session, step))?;
        }
        call.state.queue.pop_front();
    }

    Ok(())
}

/// Sends a queued message on the current leg, if the engine has rewritten its SDP.
fn send(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    session_index: usize,
    content: QueuedContent,
) -> Result<(), RelayStep> {
    let remote_sdp = &call.dialog().session.remote;
    match content {
        QueuedContent::Response(id, mut reply) => {
            let Some(request) = call.open_request(id) else {
                return Ok(()); // The request was cancelled.
            };
            if let Some(sdp) = sdp_in(&reply.body) {
                let rewritten = match request.to_tag() {
                    // If the request had no offer, the SDP in its response is one.
                    _ if !has_sdp(&request) => rewrite_offer(router, call, session_index, sdp)?,
                    // An UPDATE may have replaced the initial INVITE's offer.
                    None => rewrite_answer(router, call, session_index, remote_sdp, sdp)?,
                    Some(_) => rewrite_answer(router, call, session_index, &sdp_of(&request), sdp)?,
                };
                replace_sdp(&mut reply.body, rewritten);
            }
            call.respond(id, reply);
        }
        QueuedContent::Request {
            mark,
            invite,
            headers,
            mut body,
        } => {
            let rewritten = rewrite_offer(
                router,
                call,
                session_index,
                sdp_in(&body).unwrap_or_default(),
            )?;
            replace_sdp(&mut body, rewritten);
            call.request_marked(mark, in_dialog_request(method_of(invite), headers, body));
        }
        QueuedContent::Answer(sdp) => {
            let rewritten = rewrite_answer(router, call, session_index, remote_sdp, &sdp)?;
            call.answer(rewritten);
        }
    }
    Ok(())
}

const fn method_of(is_invite: bool) -> Method {
    if is_invite {
        Method::Invite
    } else {
        Method::Update
    }
}

/// Stops using the engines, and sends the queued messages with their SDP unchanged. Returns the
/// deferred event.
pub(super) fn release(call: &mut Call<'_, Relayed>) -> Option<DeferredEvent> {
    for QueuedMessage { to, content, .. } in std::mem::take(&mut call.state.queue) {
        let leg = call.context().legs.leg(to);
        if leg.is_none_or(|leg| leg.ended().is_some()) {
            continue;
        }

        let mut call = call.at(to);
        match content {
            QueuedContent::Response(id, _) if call.open_request(id).is_none() => {}
            QueuedContent::Response(id, reply) => call.respond(id, reply),
            QueuedContent::Request {
                mark,
                invite,
                headers,
                body,
            } => call.request_marked(mark, in_dialog_request(method_of(invite), headers, body)),
            QueuedContent::Answer(sdp) => call.answer(sdp),
        }
    }

    let state = &mut *call.state;
    state.retire_all_sessions();
    state.offers = [None, None];
    state.second_session_legs.clear();
    state.deferred.take()
}

/// Returns this leg's side.
fn side(call: &Call<'_, Relayed>) -> CallSide {
    call.state.b2bua.side_of(call.leg())
}

/// Returns the SDP that we last sent on the other leg. It is empty while forks ring.
fn sent_to_other<'a>(call: &Call<'a, Relayed>) -> &'a [u8] {
    let other = call.state.b2bua.other_leg(call.leg());
    let other = other.and_then(|id| call.context().legs.leg(id));
    other.map_or(&[], |leg| &leg.dialog().session.local)
}

/// Returns the SRTP requirement of the UA that has sent `answer` to this leg's offer.
fn answerers_requirement(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    answer: &[u8],
) -> Requirement {
    let state = &call.state.b2bua;
    match state.other_leg(call.leg()) {
        Some(other) if state.answered => peer_profiles::of_leg(router, call, state, other),
        _ if router.media_profiles().is_none() => Requirement::None,
        // Early media may come from any fork. The profile of the answer shows which offer that fork
        // has received.
        _ if requires_srtp(&Description::parse(answer)) => Requirement::Srtp,
        _ => Requirement::Rtp,
    }
}

/// Returns the other UA's offer, rewritten for this leg.
fn rewrite_offer(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    session_index: usize,
    offer: &[u8],
) -> Result<String, RelayStep> {
    let dialog = call.dialog();
    let from = Offerer {
        side: side(call).opposite(),
        offer,
        local: sent_to_other(call),
        recipient: peer_profiles::of_leg(router, call, &call.state.b2bua, call.leg()),
    };
    let to = Recipient {
        is_browser: profile_of(dialog) == MediaProfile::Webrtc,
        is_ipv6: None,
    };

    interworking::offer(
        &call.state.sessions[session_index],
        from,
        &dialog.session,
        to,
    )
}

/// Describes this leg's UA as the sender of `offer`, to which the other UA has sent `answer`.
fn offerer<'a>(
    router: &dyn Router,
    call: &Call<'a, Relayed>,
    offer: &'a [u8],
    answer: &[u8],
) -> Offerer<'a> {
    Offerer {
        side: side(call),
        offer,
        local: &call.dialog().session.local,
        recipient: answerers_requirement(router, call, answer),
    }
}

/// Returns the other UA's answer to this leg's offer, rewritten for this leg.
fn rewrite_answer(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    session_index: usize,
    offer: &[u8],
    answer: &[u8],
) -> Result<String, RelayStep> {
    let to = offerer(router, call, offer, answer);

    let session = &call.state.sessions[session_index];
    let rewritten = interworking::answer(session, to, sent_to_other(call), answer)?;
    call.state.callee_offered = to.side == CallSide::Callee;
    Ok(rewritten)
}

/// Returns the engine's rewritten versions of this leg's offer and of the answer to it.
pub(super) fn exchange(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    session_index: usize,
    offer: &[u8],
    answer: &[u8],
) -> Result<[String; 2], RelayStep> {
    let from = offerer(router, call, offer, answer);

    interworking::exchange(
        &call.state.sessions[session_index],
        from,
        sent_to_other(call),
        answer,
    )
}

/// The result of [`fail_first`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailedMessage {
    /// A transfer, a deferred event or a queued message has failed.
    Failed,
    /// Nothing was waiting for the engine.
    NoneWaiting,
}

/// Fails the first waiting message because the engine cannot serve it.
pub(super) fn fail_first(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    rejection: &Reply,
) -> FailedMessage {
    // A transfer that is not dialling yet waits for its offer, like a deferred event.
    let fails_transfer = match call.state.b2bua.transfer() {
        Some(transfer) if transfer.stage != TransferStage::Dialling => true,
        Some(_) => call.state.deferred.take().is_some(),
        None => false,
    };
    if fails_transfer {
        with_b2bua(router, call, |call| {
            for fork in Vec::from_iter(call.state.forks()) {
                call.at(fork).hang_up();
            }
            forking::stop(call);
            respond_to_caller(call, rejection.clone());
        });
        return FailedMessage::Failed;
    }

    if call.state.deferred.take().is_some() {
        fail_call(router, call, rejection);
        return FailedMessage::Failed;
    }

    let Some(QueuedMessage { to, content, .. }) = call.state.queue.pop_front() else {
        return FailedMessage::NoneWaiting;
    };

    // An established call keeps its previous session, and only the exchange fails. A call without a
    // session ends.
    let is_initial = |request: Message| request.to_tag().is_none();
    match content {
        // A provisional response is dropped.
        QueuedContent::Response(_, reply) if reply.status < 200 => {}
        QueuedContent::Request { mark, .. } => with_b2bua(router, &mut call.at(to), |call| {
            match call.state.take_pending(|request| request.mark == mark) {
                Some(request) => call.at(request.from).respond(request.id, rejection.clone()),
                None if call.state.replacement.is_some() => {
                    replacement::fail(call, rejection.status);
                }
                None => in_dialog::on_response(call, mark, &Method::Invite, None),
            }
        }),
        // The response to a re-INVITE or an UPDATE is replaced with the rejection.
        QueuedContent::Response(id, _) if !call.at(to).open_request(id).is_some_and(is_initial) => {
            call.at(to).respond(id, rejection.clone());
            ack_with_previous_sdp(call);
        }
        // A leg that has been sent SDP before gets that again in its ACK.
        QueuedContent::Answer(_) if !call.at(to).dialog().session.local.is_empty() => {
            ack_with_previous_sdp(call);
        }
        QueuedContent::Response(..) | QueuedContent::Answer(_) => {
            fail_call(router, call, rejection);
        }
    }

    FailedMessage::Failed
}

/// Drops the messages between two legs that a transfer has separated.
pub(super) fn drop_queued(call: &mut Call<'_, Relayed>) {
    for QueuedMessage { to, content, .. } in std::mem::take(&mut call.state.queue) {
        if let QueuedContent::Response(id, _) = content {
            call.at(to).respond(id, retry_later());
        }
    }
    ack_with_previous_sdp(call);
}

/// Ends a call whose media could not be set up.
pub(super) fn fail_call(router: &dyn Router, call: &mut Call<'_, Relayed>, rejection: &Reply) {
    call.state.queue.clear();
    call.explain_end(Reason::MediaFailed.by(EndedBy::Callring));
    with_b2bua(router, call, |call| {
        call.state.targets.clear();
        forking::stop(call);
        respond_to_caller(call, rejection.clone());
        call.hang_up_all();
    });
}

/// Keeps queued responses after a takeover. Queued requests are dropped, and the B2BUA makes their
/// senders retry.
pub(super) fn on_adopted(call: &mut Call<'_, Relayed>) {
    call.state.queue.retain(|queued| queued.mark().is_none());
    for QueuedMessage { to, content, .. } in call.state.queue.clone() {
        if let QueuedContent::Response(id, _) = content {
            call.at(to).keep(id);
        }
    }
}
