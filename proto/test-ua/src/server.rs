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

/// Locates a received request in [`Call::incoming`].
#[derive(Clone, Copy)]
pub(super) struct IncomingRef {
    call: CallNo,
    index: usize,
}

impl IncomingRef {
    /// Refers to the INVITE that has created an incoming call.
    pub(super) const fn initial_invite(call: CallNo) -> Self {
        Self { call, index: 0 }
    }
}

/// A response that is ready to be sent.
pub(super) struct EncodedResponse {
    pub(super) status: u16,
    pub(super) bytes: Bytes,
    /// Whether it is retransmitted until its ACK or PRACK arrives.
    pub(super) needs_ack: bool,
}

impl Agent {
    /// Handles a request, and returns the call that it belongs to.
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

        // A response cannot be routed without a valid Via.
        request.top_via().ok()?;
        if let Some(transaction) = self.replay_response(request) {
            return transaction.call;
        }

        match request.method() {
            Method::Invite if self.holds_calls && request.to_tag().is_none() => {
                return self.hold(now, source, request);
            }
            Method::Cancel if self.holds_calls => return self.on_cancel(now, source, request),
            _ => {}
        }

        let is_initial = call.is_none();
        let call = call.or_else(|| self.accept_call(now, source, request));
        let status = call.map_or(481, |no| self.status_for(no, request));
        let incoming = call.map(|no| self.record_request(now, no, source, request, status));

        if self.sends_ringing && is_initial && call.is_some() {
            self.send_response(now, source, request, 180, incoming);
        }
        self.send_response(now, source, request, status, incoming);

        call
    }

    /// Repeats the response if the request is a retransmission, and then returns its transaction.
    pub(super) fn replay_response(&mut self, request: &Message) -> Option<ServerTransaction> {
        let transaction = self.server_transactions.get(&server_key(request)?)?.clone();
        if let (Some(call), Some(index)) = (transaction.call, transaction.incoming) {
            self.calls[call.0].incoming[index].repeats += 1;
        }

        self.send(
            transaction.to,
            transaction.response.clone(),
            transaction.call,
        );
        Some(transaction)
    }

    /// Builds and sends a response. `incoming` is `None` if the request belongs to no call.
    fn send_response(
        &mut self,
        now: Duration,
        source: SocketAddr,
        request: &Message,
        status: u16,
        incoming: Option<IncomingRef>,
    ) {
        let call = incoming.map(|incoming| incoming.call);
        let tag = match call {
            Some(no) => self.calls[no.0].local_tag.clone(),
            None => format!("{}x", self.seed),
        };

        let is_invite = *request.method() == Method::Invite;
        let is_update_with_offer =
            *request.method() == Method::Update && !request.body().is_empty();
        let has_sdp = status == 200 && (is_invite || is_update_with_offer);
        let sdp_call = match call {
            Some(no) if has_sdp => {
                self.calls[no.0].sdp_version += 1;
                Some(&self.calls[no.0])
            }
            _ => None,
        };

        let bytes = messages::response(
            self.addresses,
            request,
            source,
            status,
            &tag,
            sdp_call,
            self.is_strict,
        );
        let is_rejection = status >= 300 && call.is_some() && request.to_tag().is_none();
        let is_repeated = status == 200 || (is_rejection && self.retransmits_rejections);
        let response = EncodedResponse {
            status,
            bytes,
            needs_ack: is_invite && is_repeated,
        };
        self.transmit(now, source, request, response, incoming);
    }

    /// Sends a response and keeps it for retransmissions.
    pub(super) fn transmit(
        &mut self,
        now: Duration,
        source: SocketAddr,
        request: &Message,
        response: EncodedResponse,
        incoming: Option<IncomingRef>,
    ) {
        let (Ok(via), Some(key)) = (request.top_via(), server_key(request)) else {
            return;
        };

        let EncodedResponse {
            status,
            bytes,
            needs_ack,
        } = response;
        let to = response_target(&via, source);
        let call = incoming.map(|incoming| incoming.call);
        let transaction = ServerTransaction {
            call,
            to,
            response: bytes.clone(),
            incoming: incoming.map(|incoming| incoming.index),
            unacked: needs_ack.then(|| request.cseq_number()),
            status,
            deadline: now + TRANSACTION_TIMEOUT,
        };
        self.server_transactions.insert(key.clone(), transaction);

        self.send(to, bytes, call);
        if needs_ack {
            let timer = Timer::RetransmitResponse {
                key,
                interval: T1,
                status,
            };
            self.arm(now + T1, timer);
        }
    }

    /// Creates a pending call for an initial INVITE, unless its Call-ID is known.
    fn hold(&mut self, now: Duration, source: SocketAddr, invite: &Message) -> Option<CallNo> {
        if let Some(no) = self.by_call_id.get(invite.call_id()) {
            return Some(*no);
        }

        let no = self.accept_call(now, source, invite)?;
        self.record_request(now, no, source, invite, 200);

        // The two steps above treat the call as answered, but its response is still to come.
        let call = &mut self.calls[no.0];
        call.state = CallState::Ringing;
        call.answered = None;
        call.incoming[0].answered = 0;

        self.held_invites.insert(no, (invite.clone(), source));
        Some(no)
    }

    /// Responds to the INVITE of a call that [`Agent::hold_calls`] left pending. Does nothing once
    /// the call is answered or has ended.
    pub fn respond(&mut self, now: Duration, no: CallNo, status: u16) {
        if let Some((invite, source)) = self.record_response(now, no, status) {
            let incoming = IncomingRef::initial_invite(no);
            self.send_response(now, source, &invite, status, Some(incoming));
        }
    }

    /// Applies a response to a pending call. Returns the call's INVITE and its source.
    pub(super) fn record_response(
        &mut self,
        now: Duration,
        no: CallNo,
        status: u16,
    ) -> Option<(Message, SocketAddr)> {
        let call = &mut self.calls[no.0];
        if call.state != CallState::Ringing {
            return None;
        }
        let (invite, source) = self.held_invites.get(&no)?.clone();

        match status {
            ..200 => {}
            200..300 => {
                call.state = CallState::Answered;
                call.answered = Some((now, source));
            }
            _ => call.state = CallState::Ended(End::Refused(status)),
        }
        call.incoming[0].answered = status;

        Some((invite, source))
    }

    /// Handles a CANCEL while calls are held (RFC 3261 9.2).
    fn on_cancel(&mut self, now: Duration, source: SocketAddr, cancel: &Message) -> Option<CallNo> {
        let call = self.by_call_id.get(cancel.call_id()).copied();
        let held = call.and_then(|no| self.held_invites.get(&no));
        let matches_invite = held.is_some_and(|(invite, _)| invite.branch() == cancel.branch());

        let status = if matches_invite { 200 } else { 481 };
        let incoming = call.map(|no| self.record_request(now, no, source, cancel, status));
        self.send_response(now, source, cancel, status, incoming);

        if matches_invite {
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
        let is_initial = *invite.method() == Method::Invite && invite.to_tag().is_none();
        if !self.accepts_calls || !is_initial {
            return None;
        }

        let number = self.next_number();
        let local_tag = format!("{}t{number}", self.seed);
        let called = Uri::parse(invite.request_uri()).ok()?;
        let header = |name| invite.values(name).next().map(str::to_owned);

        let call = Call {
            user: called.user_text().unwrap_or_default(),
            call_id: invite.call_id().to_owned(),
            local: format!("{};tag={local_tag}", header(HeaderName::To)?),
            local_tag,
            remote: header(HeaderName::From)?,
            remote_tag: invite.from_tag().map(str::to_owned),
            target: invite.contact()?.uri.as_str().to_owned(),
            routes: invite
                .values(HeaderName::RecordRoute)
                .map(str::to_owned)
                .collect(),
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

    /// Retransmits a response that is still unacknowledged, and doubles the interval up to T2.
    pub(super) fn retransmit_response(
        &mut self,
        now: Duration,
        key: String,
        interval: Duration,
        status: u16,
    ) {
        let Some(transaction) = self.server_transactions.get(&key) else {
            return;
        };
        let awaits_ack = transaction.unacked.is_some() && transaction.status == status;
        if !awaits_ack || now >= transaction.deadline {
            return;
        }

        self.send(
            transaction.to,
            transaction.response.clone(),
            transaction.call,
        );

        let interval = (interval * 2).min(T2);
        let timer = Timer::RetransmitResponse {
            key,
            interval,
            status,
        };
        self.arm(now + interval, timer);
    }

    /// The call whose dialog matches the request's Call-ID and tags.
    pub(super) fn call_of(&self, request: &Message) -> Option<CallNo> {
        let no = *self.by_call_id.get(request.call_id())?;
        let call = &self.calls[no.0];

        let has_local_tag = request.to_tag() == Some(call.local_tag.as_str());
        let has_remote_tag =
            call.remote_tag.is_some() && request.from_tag() == call.remote_tag.as_deref();
        (has_local_tag && has_remote_tag).then_some(no)
    }

    /// The response status for an in-dialog request.
    fn status_for(&self, no: CallNo, request: &Message) -> u16 {
        let call = &self.calls[no.0];
        if matches!(call.state, CallState::Ended(_)) {
            return 481;
        }

        // A request that is out of order gets 500 (RFC 3261 12.2.2).
        let is_out_of_order = call
            .remote_cseq
            .is_some_and(|last| request.cseq_number() <= last);
        if is_out_of_order {
            return 500;
        }

        // A call that negotiates its audio declines transfers, and offers that it cannot accept.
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

        if !self.is_strict || call.state != CallState::Answered {
            return 200;
        }

        // Offers must not overlap (RFC 3261 14.2, RFC 3311 5.2).
        let lacks_ack =
            |server: &ServerTransaction| server.call == Some(no) && server.unacked.is_some();
        let is_open_offer =
            |client: &ClientTransaction| client.call == no && client.is_open_offer();
        match request.method() {
            Method::Invite if self.server_transactions.values().any(lacks_ack) => 500,
            Method::Invite | Method::Update if self.transactions.iter().any(is_open_offer) => 491,
            _ => 200,
        }
    }

    /// Adds a request to its call's list. If `status` is 200, it also applies it to the dialog.
    pub(super) fn record_request(
        &mut self,
        now: Duration,
        no: CallNo,
        source: SocketAddr,
        request: &Message,
        status: u16,
    ) -> IncomingRef {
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
        IncomingRef {
            call: no,
            index: call.incoming.len() - 1,
        }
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

        let cseq = request.cseq_number();
        for transaction in self.server_transactions.values_mut() {
            if transaction.call == call && transaction.unacked == Some(cseq) {
                transaction.unacked = None;
            }
        }

        self.calls[no.0].incoming.push(Incoming {
            at: now,
            method: Method::Ack,
            cseq,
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
    let branch = via.branch.unwrap_or_default();
    let port = via.sent_by_port();
    Some(format!("{branch} {} {port} {}", via.host, request.method()))
}
