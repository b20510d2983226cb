//! The state of a relayed call. It queues the B2BUA's outgoing messages with SDP, in order and in
//! the call's record, until the media engine has rewritten the SDP.

use std::collections::VecDeque;

use bytes::Bytes;
use callring_app::{Call, Command, EndedBy, LegId, Message, Method, Reason, Reply, RequestId};
use callring_base::extension::last_section;
use callring_base::flow::Flow;
use callring_sip::dialog::body::{find_sdp, map_sdp};
use callring_sip::dialog::{has_sdp, sdp_of};
use serde::{Deserialize, Deserializer, Serialize, de};

use super::bridge::respond_to_caller;
use super::router::Router;
use super::state::State;
use super::transfer::TransferStage;
use super::{forking, in_dialog, peer_profiles, replacement};
use crate::common::{Body, Fields, in_dialog_request, is_ipv6_target, retry_later};
use crate::media::commands::MediaProfile;
use crate::media::interworking::{self, Offerer};
use crate::media::profile::{Requirement, is_webrtc, is_websocket, profile_of, requires_srtp};
use crate::media::relay_session::{
    CallSide, RelayContext, RelayOp, RelayRequest, RelaySession, RelayStep,
};
use crate::media::sdp::is_ipv6;
use callring_sip::sdp::description::Description;

/// The queue length at which provisional responses are dropped. Outstanding offers bound the rest.
const PROVISIONALS_MAX: usize = 4;

/// The per-call state of `Relay`.
#[derive(Default, Serialize, Deserialize)]
pub struct Relayed {
    pub(super) joined: State,
    /// One session for ordinary callees, and one for WebRTC callees or else for those of the other
    /// address family, since no offer suits both.
    pub(super) sessions: [RelaySession; 2],
    /// The rewritten offer for each kind of callee, until the call is answered.
    pub(super) offers: [Option<String>; 2],
    /// The legs that were dialled with the offer of the second session.
    browsers: Vec<LegId>,
    /// The event to deliver to the inner `B2bua` once the rewritten offer is ready.
    pub(super) waits: Option<DeferredEvent>,
    held: VecDeque<QueuedMessage>,
    /// Whether the callee made the offer in the last completed exchange.
    pub(super) callee_offered: bool,
    /// The outstanding engine request and the index of its session.
    pub(super) order: Option<(usize, RelayRequest)>,
    pub(super) orders: u32,
    pub(super) losses: u8,
    /// The memos of sessions that are still to be deleted.
    pub(super) left: Vec<Vec<u8>>,
    /// If true, resynchronisation waits until its timer fires.
    pub(super) paused: bool,
    /// The context of the outstanding request. It must stay last: earlier releases omit and ignore
    /// it.
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "read_context"
    )]
    pub(super) context: Option<RelayContext>,
}

fn read_context<'de, D: Deserializer<'de>>(from: D) -> Result<Option<RelayContext>, D::Error> {
    if from.is_human_readable() {
        return Option::deserialize(from);
    }
    let mut contexts = last_section(from)?.unwrap_or_default();
    match contexts.len() {
        0 | 1 => Ok(contexts.pop()),
        _ => Err(de::Error::custom("invalid relay context")),
    }
}

// Omits the SDP, which may contain keys.
impl std::fmt::Debug for Relayed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (joined, orders, held) = (&self.joined, self.orders, self.held.len());
        write!(f, "{joined:?}, relayed: {orders} orders, {held} held")
    }
}

impl Relayed {
    /// Marks the existing sessions, because their engines may have failed.
    pub(super) fn suspect_sessions(&mut self) {
        for session in &mut self.sessions {
            session.doubted = !session.memo.is_empty();
        }
    }

    pub(super) fn retire_session(&mut self, index: usize) {
        let memo = std::mem::take(&mut self.sessions[index]).memo;
        // More accumulate only while engines flap. Orphan cleanup deletes those.
        if !memo.is_empty() && self.left.len() < 8 {
            self.left.push(memo);
        }
    }

    pub(super) fn free_retired(&self) -> Result<(), NeededOp> {
        if self.left.is_empty() {
            return Ok(());
        }
        let others = self.sessions.each_ref().map(|one| one.memo.clone());
        Err((0, RelayOp::Free { others }.into()))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum DeferredEvent {
    Invite {
        came_back: bool,
    },
    Phones {
        user: String,
    },
    /// Bindings of which one has the other address family.
    OtherFamily {
        user: String,
    },
    /// The response of a routing webhook, which names a target of the other address family.
    Route(Bytes),
}

/// What a callee requires of an offer.
#[derive(Clone, Copy)]
pub(super) struct CalleeKind {
    pub(super) is_browser: bool,
    pub(super) is_ipv6: Option<bool>,
}

impl CalleeKind {
    pub(super) fn of(way: Option<&Flow>, uri: &str) -> Self {
        Self {
            is_browser: is_websocket(way, uri),
            is_ipv6: is_ipv6_target(way, uri),
        }
    }

    /// Returns whether the callee has another address family than this SDP.
    pub(super) fn differs_from(self, sdp: &[u8]) -> bool {
        self.is_ipv6
            .zip(is_ipv6(sdp))
            .is_some_and(|(own, other)| own != other)
    }

    /// Returns whether the callee gets the `second` offer instead of the `first`.
    fn needs(self, [first, second]: [&[u8]; 2]) -> bool {
        match is_ipv6(first) == is_ipv6(second) || is_webrtc(&Description::parse(second)) {
            true => self.is_browser,
            false => self.differs_from(first),
        }
    }
}

/// A session's index and the engine operation that it needs.
pub(super) type NeededOp = (usize, RelayStep);

/// An outgoing message that waits for the engine.
#[derive(Clone, Serialize, Deserialize)]
struct QueuedMessage {
    to: LegId,
    /// Whether the callee that it goes to or comes from uses the second session.
    browser: bool,
    what: QueuedContent,
}

#[derive(Clone, Serialize, Deserialize)]
enum QueuedContent {
    Response(RequestId, Reply),
    /// An INVITE, or an UPDATE.
    Request {
        mark: u32,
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
        match self.what {
            QueuedContent::Request { mark, .. } => Some(mark),
            _ => None,
        }
    }
}

fn sdp_in(body: &Body) -> Option<&[u8]> {
    let (kind, body) = body.as_ref()?;
    body.get(find_sdp(kind, body)?)
}

fn replace_sdp(body: &mut Body, rewritten: String) {
    if let Some((kind, body)) = body
        && let Some(new) = map_sdp(kind, body, |_| rewritten.into())
    {
        *body = new;
    }
}

/// Returns whether this leg uses the second session.
pub(super) fn is_browser_leg(call: &mut Call<'_, Relayed>, leg: LegId) -> bool {
    let dialled = call.at(leg).dialled();
    call.state.browsers.contains(&dialled)
}

/// Runs `act` on the inner `B2bua` and intercepts its commands.
pub(super) fn with_inner(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    act: impl FnOnce(&mut Call<'_, State>),
) {
    let (context, mut commands) = (call.context(), Vec::new());
    let state = &mut call.state.joined;
    act(&mut Call::new(context, state, &mut commands));
    intercept(router, call, commands);
}

/// Executes the inner application's commands, and queues those that must wait for the engine.
pub(super) fn intercept(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    commands: Vec<(LegId, Command)>,
) {
    let (from, caller) = (call.leg(), call.state.joined.caller);
    for (to, command) in commands {
        if let Some(what) = execute_or_queue(router, &mut call.at(to), from, command) {
            let callee = [to, from].into_iter().find(|leg| *leg != caller);
            let joined = &call.state.joined;
            let callee = joined.callee.filter(|_| joined.answered).or(callee);
            let browser = callee.is_some_and(|leg| is_browser_leg(call, leg));
            let message = QueuedMessage { to, browser, what };
            call.state.held.push_back(message);
        }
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
        Command::Dial(dial) => {
            let offers = &call.state.offers;
            let way = dial.way.as_deref();
            let kind = CalleeKind::of(way, &dial.target);
            let browser = match offers {
                [Some(first), Some(second)] => kind.needs([first, second].map(String::as_bytes)),
                _ => false,
            };
            if let Some(offer) = offers[usize::from(browser)].clone() {
                let original = sdp_in(&dial.body).unwrap_or_default();
                let offer = peer_profiles::adapt_offer(
                    router,
                    call,
                    &call.state.joined,
                    dial,
                    original,
                    offer,
                );
                replace_sdp(&mut dial.body, offer);
            }
            call.state.browsers.extend(browser.then_some(to));
        }
        // SDP in a failure response would reveal the other UA's address.
        Command::Respond(_, reply) if reply.status >= 300 => {
            let has_sdp = sdp_in(&reply.body).is_some();
            reply.body.take_if(|_| has_sdp);
        }
        // A locally generated response reuses SDP that was already rewritten, so it is not queued.
        Command::Respond(id, reply) if from != to => {
            let held = &call.state.held;
            let before = |one: &QueuedMessage| {
                one.to == to
                    && matches!(one.what, QueuedContent::Response(other, _) if other == *id)
            };
            if reply.is_described() || held.iter().any(before) {
                let has_space = reply.status >= 200 || held.len() < PROVISIONALS_MAX;
                return has_space.then(|| QueuedContent::Response(*id, reply.clone()));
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
        Command::Answer(answer) if !answer.is_empty() && *answer != call.dialog().session.local => {
            call.await_answer();
            return Some(QueuedContent::Answer(answer.clone()));
        }
        Command::TakeBack(cancelled) => {
            call.state.held.retain(|one| one.mark() != Some(*cancelled));
        }
        Command::HangUp(_) => call.state.held.retain(|one| one.to != to),
        _ => {}
    }
    call.push_command(command);
    None
}

/// Sends queued messages in order, up to the first that needs an engine request.
pub(super) fn release(router: &dyn Router, call: &mut Call<'_, Relayed>) -> Result<(), NeededOp> {
    while let Some(QueuedMessage { to, browser, what }) = call.state.held.front().cloned() {
        let at = usize::from(browser);
        let leg = call.context().legs.leg(to);
        if leg.is_some_and(|leg| leg.ended().is_none()) {
            send(router, &mut call.at(to), at, what).map_err(|op| (at, op))?;
        }
        call.state.held.pop_front();
    }
    Ok(())
}

fn send(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    at: usize,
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
                    _ if !has_sdp(&request) => offer(router, call, at, sdp)?,
                    // An UPDATE may have replaced the initial INVITE's offer.
                    None => answer(router, call, at, remote_sdp, sdp)?,
                    Some(_) => answer(router, call, at, &sdp_of(&request), sdp)?,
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
            let rewritten = offer(router, call, at, sdp_in(&body).unwrap_or_default())?;
            replace_sdp(&mut body, rewritten);
            let method = match invite {
                true => Method::Invite,
                false => Method::Update,
            };
            call.request_marked(mark, in_dialog_request(method, headers, body));
        }
        QueuedContent::Answer(sdp) => {
            let rewritten = answer(router, call, at, remote_sdp, &sdp)?;
            call.answer(rewritten);
        }
    }
    Ok(())
}

/// Returns this leg's side.
fn side(call: &Call<'_, Relayed>) -> CallSide {
    match call.leg() == call.state.joined.caller {
        true => CallSide::Caller,
        false => CallSide::Callee,
    }
}

/// Returns the SDP that we last sent on the other leg. It is empty while forks ring.
fn sent_to_other<'a>(call: &Call<'a, Relayed>) -> &'a [u8] {
    let other = call.state.joined.other_leg(call.leg());
    let other = other.and_then(|id| call.context().legs.leg(id));
    other.map_or(&[], |leg| &leg.dialog().session.local)
}

/// Returns what applies to the UA that has sent `answer` to this leg's offer.
fn answerers_requirement(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    answer: &[u8],
) -> Requirement {
    let joined = &call.state.joined;
    match joined.other_leg(call.leg()).filter(|_| joined.answered) {
        Some(other) => peer_profiles::of_leg(router, call, joined, Some(other)),
        None if router.media_profiles().is_none() => Requirement::None,
        // Early media may come from any fork, and its profile shows which offer that has got.
        None if requires_srtp(&Description::parse(answer)) => Requirement::Srtp,
        None => Requirement::Rtp,
    }
}

/// Returns the other UA's offer, rewritten for this leg.
fn offer(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    at: usize,
    offer: &[u8],
) -> Result<String, RelayStep> {
    let (side, local, dialog) = (side(call).opposite(), sent_to_other(call), call.dialog());
    let browser = profile_of(dialog) == MediaProfile::Webrtc;
    let recipient = peer_profiles::of_leg(router, call, &call.state.joined, Some(call.leg()));
    let from = Offerer {
        side,
        offer,
        local,
        recipient,
    };
    interworking::offer(
        &call.state.sessions[at],
        from,
        &dialog.session,
        (browser, None),
    )
}

/// Returns the other UA's answer to this leg's offer, rewritten for this leg.
fn answer(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    at: usize,
    offer: &[u8],
    answer: &[u8],
) -> Result<String, RelayStep> {
    let (side, local) = (side(call), &call.dialog().session.local);
    let recipient = answerers_requirement(router, call, answer);
    let to = Offerer {
        side,
        offer,
        local,
        recipient,
    };
    let session = &call.state.sessions[at];
    let rewritten = interworking::answer(session, to, sent_to_other(call), answer)?;
    call.state.callee_offered = side == CallSide::Callee;
    Ok(rewritten)
}

/// Returns the engine's rewritten versions of this leg's offer and of the answer to it.
pub(super) fn exchange(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    at: usize,
    offer: &[u8],
    answer: &[u8],
) -> Result<[String; 2], RelayStep> {
    let (side, local) = (side(call), &call.dialog().session.local);
    let recipient = answerers_requirement(router, call, answer);
    let from = Offerer {
        side,
        offer,
        local,
        recipient,
    };
    interworking::exchange(&call.state.sessions[at], from, sent_to_other(call), answer)
}

/// Fails the first waiting message because the engine cannot serve it. Returns false if none
/// waited.
pub(super) fn fail_first(
    router: &dyn Router,
    call: &mut Call<'_, Relayed>,
    rejection: &Reply,
) -> bool {
    if let Some(transfer) = call.state.joined.transfer()
        && (transfer.stage != TransferStage::Dialling || call.state.waits.take().is_some())
    {
        with_inner(router, call, |call| {
            for fork in Vec::from_iter(call.state.forks()) {
                call.at(fork).hang_up();
            }
            forking::stop(call);
            respond_to_caller(call, rejection.clone());
        });
        return true;
    }
    if call.state.waits.take().is_some() {
        fail_call(router, call, rejection);
        return true;
    }
    let Some(QueuedMessage { to, what, .. }) = call.state.held.pop_front() else {
        return false;
    };
    let is_initial = |request: Message| request.to_tag().is_none();
    match what {
        QueuedContent::Response(_, reply) if reply.status < 200 => {}
        QueuedContent::Request { mark, .. } => with_inner(router, &mut call.at(to), |call| {
            match call.state.take_pending(|one| one.mark == mark) {
                Some(request) => call.at(request.from).respond(request.id, rejection.clone()),
                None if call.state.replacement().is_some() => {
                    replacement::fail(call, rejection.status);
                }
                None => in_dialog::on_response(call, (mark, &Method::Invite), None),
            }
        }),
        QueuedContent::Response(id, _) if !call.at(to).open_request(id).is_some_and(is_initial) => {
            call.at(to).respond(id, rejection.clone());
            ack_with_previous_sdp(call);
        }
        QueuedContent::Answer(_) if !call.at(to).dialog().session.local.is_empty() => {
            ack_with_previous_sdp(call);
        }
        QueuedContent::Response(..) | QueuedContent::Answer(_) => {
            fail_call(router, call, rejection);
        }
    }
    true
}

/// Drops the messages between two legs that a transfer has separated.
pub(super) fn abandon(call: &mut Call<'_, Relayed>) {
    for QueuedMessage { to, what, .. } in std::mem::take(&mut call.state.held) {
        if let QueuedContent::Response(id, _) = what {
            call.at(to).respond(id, retry_later());
        }
    }
    ack_with_previous_sdp(call);
}

/// Releases ACKs that wait for an SDP answer, using the previous SDP.
pub(super) fn ack_with_previous_sdp<S>(call: &mut Call<'_, S>) {
    let legs = call.context().legs.legs();
    for (id, leg) in legs.filter(|(_, leg)| leg.awaits_answer()) {
        call.at(id).answer(leg.dialog().session.local.clone());
    }
}

/// Ends a call whose media could not be set up.
pub(super) fn fail_call(router: &dyn Router, call: &mut Call<'_, Relayed>, rejection: &Reply) {
    call.state.held.clear();
    call.explain_end(Reason::MediaFailed.by(EndedBy::Callring));
    with_inner(router, call, |call| {
        call.state.targets.clear();
        forking::stop(call);
        respond_to_caller(call, rejection.clone());
        call.hang_up_all();
    });
}

/// Keeps queued responses after a takeover. Queued requests are dropped, and the B2BUA makes their
/// senders retry.
pub(super) fn on_adopted(call: &mut Call<'_, Relayed>) {
    call.state.held.retain(|one| one.mark().is_none());
    for QueuedMessage { to, what, .. } in call.state.held.clone() {
        if let QueuedContent::Response(id, _) = what {
            call.at(to).keep(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_is_an_optional_suffix_of_the_state() {
        let encoded = [None, Some(RelayContext::default())].map(|context| {
            let state = Relayed {
                context,
                ..Relayed::default()
            };
            let bytes = postcard::to_stdvec(&state).unwrap();
            assert_eq!(
                postcard::from_bytes::<Relayed>(&bytes).unwrap().context,
                state.context
            );
            bytes
        });
        assert!(encoded[1].starts_with(&encoded[0]));
    }

    #[test]
    fn released_state_is_read_unless_it_is_damaged() {
        let golden = include_bytes!("../../../tests/golden/46a28dd8/relay-state.bin");
        let read = postcard::from_bytes::<Relayed>;
        let mut state = Relayed::default();
        let original = postcard::to_stdvec(&state).unwrap().len();
        state.context = Some(RelayContext {
            profile: None,
            sibling: vec![7, 1],
            is_monitored: true,
            hold: Some("hold.wav".into()),
        });
        assert_eq!(postcard::to_stdvec(&state).unwrap(), golden);
        assert_eq!(read(golden).unwrap().context, state.context);
        for cut in original + 1..golden.len() {
            assert!(read(&golden[..cut]).is_err(), "{cut} bytes");
        }
        let mut damaged = golden.to_vec();
        damaged[original] = 2;
        assert!(postcard::from_bytes::<Relayed>(&damaged).is_err());
    }
}
