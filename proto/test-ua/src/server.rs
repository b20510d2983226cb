//! The UAS side of the test user agent (RFC 3261 12.2.2, 13.3.1.4, 15.1.2, 17.2). It responds 200
//! to in-dialog requests and, if enabled, to new calls, and 481 to everything else. It replays its
//! response to retransmissions.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::agent::{Agent, ServerTransaction, Timer};
use super::call::{AckRule, Call, CallNo, CallState, End, Incoming};
use super::messages;
use super::transaction::{ClientTransaction, T1, T2, TRANSACTION_TIMEOUT};
use callring_sip::write::response_target;
use callring_sip::{HeaderName, Message, Method, Uri};

impl Agent {
    pub(super) fn on_request(
        &mut self,
        now: Duration,
        source: SocketAddr,
        request: &Message,
    ) -> Option<CallNo> {
        let call = self.call_of(request);
        if *request.method() == Method::Ack {
            return self.on_ack(now, source, request, call);
        }
        request.top_via().ok()?;
        if let Some(transaction) = self.replay_response(request) {
            return transaction.call;
        }
        match request.method() {
            Method::Invite if self.holds && request.to_tag().is_none() => {
                return self.hold(now, source, request);
            }
            Method::Cancel if self.holds => return self.on_cancel(now, source, request),
            _ => {}
        }
        let is_initial = call.is_none();
        let call = call.or_else(|| self.accept_call(now, source, request));
        let status = call.map_or(481, |no| self.status_for(no, request));
        let incoming = call.map(|no| (no, self.record_request(now, no, source, request, status)));
        if self.rings && is_initial && call.is_some() {
            self.send_response(now, source, request, 180, incoming);
        }
        self.send_response(now, source, request, status, incoming);
        call
    }

    /// Repeats the response if the request is a retransmission, and then returns its transaction.
    pub(super) fn replay_response(&mut self, request: &Message) -> Option<ServerTransaction> {
        let known = self.servers.get(&server_key(request)?)?.clone();
        if let (Some(call), Some(at)) = (known.call, known.incoming) {
            self.calls[call.0].incoming[at].repeats += 1;
        }
        self.send(known.to, known.response.clone(), known.call);
        Some(known)
    }

    /// Builds and sends a response. `incoming` is the request's call and its index in that call's
    /// list.
    fn send_response(
        &mut self,
        now: Duration,
        source: SocketAddr,
        request: &Message,
        status: u16,
        incoming: Option<(CallNo, usize)>,
    ) {
        let call = incoming.map(|(no, _)| no);
        let offers = status == 200
            && (*request.method() == Method::Invite
                || (*request.method() == Method::Update && !request.body().is_empty()));
        let tag = match call {
            Some(no) => self.calls[no.0].local_tag.clone(),
            None => format!("{}x", self.seed),
        };
        let answer = call.filter(|_| offers).map(|no| {
            let call = &mut self.calls[no.0];
            call.sdp_version += 1;
            &*call
        });
        let (addresses, strict) = (self.addresses, self.strict);
        let response = messages::response(addresses, request, source, status, &tag, answer, strict);
        let needs_ack = status == 200 && *request.method() == Method::Invite;
        self.transmit(
            now,
            (source, request),
            (status, response),
            incoming,
            needs_ack,
        );
    }

    /// Sends a response and keeps it for retransmissions.
    pub(super) fn transmit(
        &mut self,
        now: Duration,
        (source, request): (SocketAddr, &Message),
        (status, response): (u16, Bytes),
        incoming: Option<(CallNo, usize)>,
        needs_ack: bool,
    ) {
        let (Ok(via), Some(key)) = (request.top_via(), server_key(request)) else {
            return;
        };
        let (to, (call, incoming)) = (response_target(&via, source), incoming.unzip());
        self.servers.insert(
            key.clone(),
            ServerTransaction {
                call,
                to,
                response: response.clone(),
                incoming,
                unacked: needs_ack.then(|| request.cseq_number()),
                status,
                until: now + TRANSACTION_TIMEOUT,
            },
        );
        self.send(to, response, call);
        if needs_ack {
            self.arm(now + T1, Timer::RetransmitResponse(key, T1, status));
        }
    }

    /// Creates a pending call for an initial INVITE, unless its Call-ID is known.
    fn hold(&mut self, now: Duration, source: SocketAddr, invite: &Message) -> Option<CallNo> {
        if let Some(no) = self.by_call_id.get(invite.call_id()) {
            return Some(*no);
        }
        let no = self.accept_call(now, source, invite)?;
        self.record_request(now, no, source, invite, 200);
        let call = &mut self.calls[no.0];
        (call.state, call.answered) = (CallState::Ringing, None);
        call.incoming[0].answered = 0;
        self.held.insert(no, (invite.clone(), source));
        Some(no)
    }

    /// Responds to the INVITE of a call that [`Agent::hold_calls`] left pending. Does nothing once
    /// the call is answered or has ended.
    pub fn respond(&mut self, now: Duration, no: CallNo, status: u16) {
        if let Some((invite, source)) = self.record_response(now, no, status) {
            self.send_response(now, source, &invite, status, Some((no, 0)));
        }
    }

    /// Applies a response to a pending call. Returns the call's INVITE and its source.
    pub(super) fn record_response(
        &mut self,
        now: Duration,
        no: CallNo,
        status: u16,
    ) -> Option<(Message, SocketAddr)> {
        let (call, held) = (&mut self.calls[no.0], self.held.get(&no));
        let (invite, source) = held.filter(|_| call.state == CallState::Ringing)?.clone();
        match status {
            ..200 => {}
            200..300 => (call.state, call.answered) = (CallState::Answered, Some((now, source))),
            _ => call.state = CallState::Ended(End::Refused(status)),
        }
        call.incoming[0].answered = status;
        Some((invite, source))
    }

    /// Handles a CANCEL while calls are held (RFC 3261 9.2).
    fn on_cancel(&mut self, now: Duration, source: SocketAddr, cancel: &Message) -> Option<CallNo> {
        let call = self.by_call_id.get(cancel.call_id()).copied();
        let held = call.and_then(|no| self.held.get(&no));
        let matches = held.is_some_and(|(invite, _)| invite.branch() == cancel.branch());
        let status = if matches { 200 } else { 481 };
        let incoming = call.map(|no| (no, self.record_request(now, no, source, cancel, status)));
        self.send_response(now, source, cancel, status, incoming);
        if matches {
            self.respond(now, call?, 487);
        }
        call
    }

    /// Creates the call for an initial INVITE, if the agent accepts calls.
    fn accept_call(
        &mut self,
        now: Duration,
        source: SocketAddr,
        invite: &Message,
    ) -> Option<CallNo> {
        let fresh = *invite.method() == Method::Invite && invite.to_tag().is_none();
        if !self.accepts || !fresh {
            return None;
        }
        let n = self.next_number();
        let local_tag = format!("{}t{n}", self.seed);
        let called = Uri::parse(invite.request_uri()).ok()?;
        let value = |name| invite.values(name).next().map(str::to_owned);
        let routes = invite.values(HeaderName::RecordRoute);
        let call = Call {
            user: called.user_text().unwrap_or_default(),
            call_id: invite.call_id().to_owned(),
            local: format!("{};tag={local_tag}", value(HeaderName::To)?),
            local_tag,
            remote: value(HeaderName::From)?,
            remote_tag: invite.from_tag().map(str::to_owned),
            target: invite.contact()?.uri.as_str().to_owned(),
            routes: routes.map(str::to_owned).collect(),
            cseq: 0,
            remote_cseq: None,
            sdp_version: 0,
            ack: AckRule::Same,
            state: CallState::Answered,
            answered: Some((now, source)),
            incoming: Vec::new(),
            digest: None,
            media: None,
            description: Bytes::new(),
        };
        Some(self.add(call))
    }

    pub(super) fn retransmit_response(
        &mut self,
        now: Duration,
        key: String,
        interval: Duration,
        status: u16,
    ) {
        let Some(transaction) = self.servers.get(&key) else {
            return;
        };
        if transaction.unacked.is_none() || transaction.status != status || now >= transaction.until
        {
            return;
        }
        let (to, response, call) = (
            transaction.to,
            transaction.response.clone(),
            transaction.call,
        );
        self.send(to, response, call);
        let interval = (interval * 2).min(T2);
        self.arm(
            now + interval,
            Timer::RetransmitResponse(key, interval, status),
        );
    }

    /// The call whose dialog matches the request's Call-ID and tags.
    pub(super) fn call_of(&self, request: &Message) -> Option<CallNo> {
        let no = *self.by_call_id.get(request.call_id())?;
        let call = &self.calls[no.0];
        let ours = request.to_tag() == Some(call.local_tag.as_str());
        let theirs = call.remote_tag.is_some() && request.from_tag() == call.remote_tag.as_deref();
        (ours && theirs).then_some(no)
    }

    /// The response status for an in-dialog request.
    fn status_for(&self, no: CallNo, request: &Message) -> u16 {
        let call = &self.calls[no.0];
        if matches!(call.state, CallState::Ended(_)) {
            return 481;
        }
        // RFC 3261 12.2.2.
        if call
            .remote_cseq
            .is_some_and(|last| request.cseq_number() <= last)
        {
            return 500;
        }
        if let Some(media) = &call.media {
            match (request.method(), request.sdp()) {
                (Method::Refer, _) => return 603,
                (_, []) => {}
                (Method::Invite | Method::Update, offer) if media.agreed(offer).is_err() => {
                    return 488;
                }
                _ => {}
            }
        }
        if !self.strict || call.state != CallState::Answered {
            return 200;
        }
        // RFC 3261 14.2 and RFC 3311 5.2.
        let lacks_ack = |one: &ServerTransaction| one.call == Some(no) && one.unacked.is_some();
        let offers = |one: &ClientTransaction| one.call == no && one.is_open_offer();
        match request.method() {
            Method::Invite if self.servers.values().any(lacks_ack) => 500,
            Method::Invite | Method::Update if self.exchanges.iter().any(offers) => 491,
            _ => 200,
        }
    }

    pub(super) fn record_request(
        &mut self,
        now: Duration,
        no: CallNo,
        source: SocketAddr,
        request: &Message,
        status: u16,
    ) -> usize {
        let call = &mut self.calls[no.0];
        if status == 200 {
            call.record_sdp(request);
            call.remote_cseq = Some(request.cseq_number());
            match request.method() {
                Method::Bye => call.state = CallState::Ended(End::Remote),
                Method::Invite | Method::Update => {
                    if let Some(contact) = request.contact() {
                        contact.uri.as_str().clone_into(&mut call.target);
                    }
                }
                _ => {}
            }
        }
        call.incoming.push(Incoming {
            at: now,
            method: request.method().clone(),
            cseq: request.cseq_number(),
            source,
            answered: status,
            repeats: 0,
        });
        call.incoming.len() - 1
    }

    fn on_ack(
        &mut self,
        now: Duration,
        source: SocketAddr,
        request: &Message,
        call: Option<CallNo>,
    ) -> Option<CallNo> {
        let no = call?;
        self.calls[no.0].record_sdp(request);
        let number = request.cseq_number();
        for transaction in self.servers.values_mut() {
            if transaction.call == call && transaction.unacked == Some(number) {
                transaction.unacked = None;
            }
        }
        self.calls[no.0].incoming.push(Incoming {
            at: now,
            method: Method::Ack,
            cseq: number,
            source,
            answered: 0,
            repeats: 0,
        });
        Some(no)
    }
}

/// Identifies a server transaction by branch, sent-by and method (RFC 3261 17.2.3).
fn server_key(request: &Message) -> Option<String> {
    let via = request.top_via().ok()?;
    let (branch, port) = (via.branch.unwrap_or_default(), via.sent_by_port());
    Some(format!("{branch} {} {port} {}", via.host, request.method()))
}
