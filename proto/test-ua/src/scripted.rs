//! The interface for the scripts of the simulator and of `callring::testing`, which choose each
//! response and each SDP themselves. The agent keeps the dialogs and the transactions.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::agent::{Agent, Timer};
use super::call::{AckRule, CallNo, CallState, End};
use super::messages::{self, ALLOW, SDP, USER};
use super::server::{EncodedResponse, IncomingRef};
use super::transaction::{ClientTransaction, Outcome, SentAck, TransactionNo};
use callring_sip::write::cancel_of;
use callring_sip::{HeaderName, Message, Method};

/// What a script adds to a message.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// Further header fields. `RSeq` makes a provisional response reliable (RFC 3262 3).
    pub headers: Vec<(String, String)>,
    /// The body.
    pub sdp: Option<Bytes>,
    /// The type of the body, if that is not SDP.
    pub content_type: Option<String>,
    /// The To tag of a response from another early dialog than the call's own.
    pub to_tag: Option<String>,
}

impl Content {
    /// Creates the content of a message that has at most a body.
    #[must_use]
    pub fn sdp(sdp: Option<Bytes>) -> Self {
        Self {
            sdp,
            ..Self::default()
        }
    }

    /// Adds a header field.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Adds an Allow header with the agent's methods, unless there is one.
    #[must_use]
    pub fn with_allow(self) -> Self {
        let is_allow = |(name, _): &(String, String)| name.eq_ignore_ascii_case("Allow");
        if self.headers.iter().any(is_allow) {
            return self;
        }
        self.header("Allow", ALLOW)
    }

    fn body_type(&self) -> &str {
        self.content_type.as_deref().unwrap_or(SDP)
    }
}

#[cfg_attr(not(feature = "scripted"), doc(hidden))]
impl Agent {
    /// Creates a call without sending a request. Each 2xx waits for [`Self::ack_with`].
    pub fn open(&mut self, call_id: String, from: &str, to: &str, target: &str) -> CallNo {
        let mut call = self.new_call(USER, format!("<{from}>"), format!("<{to}>"), target.into());
        call.call_id = call_id;
        call.ack = AckRule::Wait;
        self.add(call)
    }

    /// Returns the next version of the SDP that the agent sends by itself in this call.
    pub fn next_sdp(&mut self, no: CallNo) -> Bytes {
        self.calls[no.0].sdp_version += 1;
        messages::sdp(self.addresses, self.call(no), &[]).into()
    }

    /// Sends a request other than ACK or CANCEL, with the call's next CSeq. `request` has the call
    /// and the method.
    pub fn request_with(
        &mut self,
        now: Duration,
        request: (CallNo, Method),
        to: SocketAddr,
        content: &Content,
    ) -> TransactionNo {
        let (no, method) = request;
        self.calls[no.0].cseq += 1;
        let cseq = self.calls[no.0].cseq;
        let branch = self.new_branch();

        let bytes = self.build_request(no, &method, cseq, &branch, content);
        let transaction = ClientTransaction::new(no, method, cseq, to, now, bytes);
        self.start(transaction, &branch)
    }

    /// Acknowledges the 2xx to an INVITE, and then each of its retransmissions.
    pub fn ack_with(&mut self, invite: TransactionNo, to: SocketAddr, content: &Content) {
        let ClientTransaction { call, cseq, .. } = self.transactions[invite.0];
        let branch = self.new_branch();
        let bytes = self.build_request(call, &Method::Ack, cseq, &branch, content);

        self.transactions[invite.0].ack = Some(SentAck {
            to,
            bytes: bytes.clone(),
        });
        self.send(to, bytes, Some(call));
    }

    fn build_request(
        &self,
        no: CallNo,
        method: &Method,
        cseq: u32,
        branch: &str,
        content: &Content,
    ) -> Bytes {
        let mut request =
            messages::request_head(self.addresses, self.call(no), method, cseq, branch);
        for (name, value) in &content.headers {
            request = request.header(name, value);
        }
        if let Some(sdp) = &content.sdp {
            request = request.body(content.body_type(), &sdp[..]);
        }

        request.build().expect("a script's headers are valid")
    }

    /// Cancels an INVITE at its latest destination.
    pub fn cancel(&mut self, now: Duration, invite: TransactionNo) {
        let ClientTransaction { request, to, .. } = &self.transactions[invite.0];
        let invite = Message::parse(request.clone()).expect("our own request can be read");
        let bytes = cancel_of(&invite).build().expect("a CANCEL can be written");
        let cancel = Message::parse(bytes).expect("our own request can be read");

        self.send_request(now, *to, &cancel);
    }

    /// Stops waiting for the response to a request. The call continues.
    pub fn abandon(&mut self, now: Duration, no: TransactionNo) {
        let outcome = &mut self.transactions[no.0].outcome;
        outcome.get_or_insert(Outcome::TimedOut(now));
    }

    /// Ends a call without a BYE.
    pub fn end(&mut self, no: CallNo) {
        self.calls[no.0].state = CallState::Ended(End::Local);
    }

    /// Like [`Self::on_time`], but `route` chooses the destination of each retransmitted request.
    pub fn on_time_with(
        &mut self,
        now: Duration,
        mut route: impl FnMut(&ClientTransaction) -> SocketAddr,
    ) {
        for (_, timer) in self.timers.range(..=(now, u64::MAX)) {
            if let Timer::Retransmit(no) = timer
                && !self.transactions[no.0].has_stopped_retransmitting()
            {
                self.transactions[no.0].to = route(&self.transactions[no.0]);
            }
        }

        self.on_time(now);
    }

    /// Handles a response. Returns its transaction if that was pending.
    pub fn receive_response(
        &mut self,
        now: Duration,
        source: SocketAddr,
        response: &Message,
    ) -> Option<TransactionNo> {
        let no = self.transaction_of(response)?;
        let status = response.status()?;
        let was_pending = self.transactions[no.0].outcome.is_none();
        self.on_response(now, source, status, response.clone());

        // RFC 3261 12.1.2: PRACK and UPDATE are sent in the latest early dialog.
        let call = &mut self.calls[self.transactions[no.0].call.0];
        if (101..200).contains(&status)
            && call.state == CallState::Ringing
            && let Some(tag) = response.to_tag()
        {
            call.remote_tag = Some(tag.to_owned());
            response
                .header(HeaderName::To)?
                .clone_into(&mut call.remote);
        }

        was_pending.then_some(no)
    }

    /// Handles a request. Returns true for an ACK that was awaited, and for a new request that
    /// needs [`Self::reply`]. An initial INVITE creates a call for [`Self::respond_with`] instead.
    pub fn receive_request(
        &mut self,
        now: Duration,
        source: SocketAddr,
        request: &Message,
    ) -> bool {
        match request.method() {
            Method::Ack => {
                let unacked_before = self.unacked().count();
                self.on_request(now, source, request);
                self.unacked().count() < unacked_before
            }
            Method::Invite if request.to_tag().is_none() => {
                self.hold_calls();
                if let Some(no) = self.on_request(now, source, request) {
                    self.calls[no.0].ack = AckRule::Wait;
                }
                false
            }
            _ => self.replay_response(request).is_none(),
        }
    }

    /// Responds to a call's initial INVITE, unless the call is answered or has ended.
    pub fn respond_with(&mut self, now: Duration, no: CallNo, status: u16, content: &Content) {
        if let Some((invite, source)) = self.record_response(now, no, status) {
            let incoming = IncomingRef::initial_invite(no);
            self.send_content(now, source, &invite, status, Some(incoming), content);
        }
    }

    /// Responds to any other request. `received` has the request's source and the request.
    pub fn reply(
        &mut self,
        now: Duration,
        received: (SocketAddr, &Message),
        status: u16,
        content: &Content,
    ) {
        let (source, request) = received;
        if *request.method() == Method::Prack && status == 200 {
            // The PRACK ends the retransmission of reliable provisional responses.
            self.stop_responses(|status, _| status < 200);
        }

        let call = self.call_of(request);
        let incoming = call.map(|no| self.record_request(now, no, source, request, status));
        self.send_content(now, source, request, status, incoming, content);
    }

    /// Builds and sends a response with a script's content.
    fn send_content(
        &mut self,
        now: Duration,
        source: SocketAddr,
        request: &Message,
        status: u16,
        incoming: Option<IncomingRef>,
        content: &Content,
    ) {
        let call = self.by_call_id.get(request.call_id());
        let own_tag = call.map_or(&self.seed, |no| &self.call(*no).local_tag);
        let tag = content.to_tag.as_ref().unwrap_or(own_tag);

        let mut builder = messages::response_head(self.addresses, request, source, status, tag);
        for (name, value) in &content.headers {
            builder = builder.header(name, value);
        }
        if let Some(sdp) = &content.sdp {
            builder = builder.body(content.body_type(), &sdp[..]);
        }
        let bytes = builder.build().expect("a script's headers are valid");

        let needs_ack = match status {
            _ if *request.method() != Method::Invite => false,
            ..200 => content.headers.iter().any(|(name, _)| name == "RSeq"),
            200..300 => true,
            // A re-INVITE has no provisional response, so its sender still retransmits it.
            _ => request.to_tag().is_none(),
        };
        let response = EncodedResponse {
            status,
            bytes,
            needs_ack,
        };
        self.transmit(now, source, request, response, incoming);
    }

    /// The status and deadline of each response that awaits its ACK or PRACK, in any order.
    pub fn unacked(&self) -> impl Iterator<Item = (u16, Duration)> {
        self.server_transactions
            .values()
            .filter(|server| server.unacked.is_some())
            .map(|server| (server.status, server.deadline))
    }

    /// Stops retransmitting the responses whose status and deadline match.
    pub fn stop_responses(&mut self, matches: impl Fn(u16, Duration) -> bool) {
        for server in self.server_transactions.values_mut() {
            if matches(server.status, server.deadline) {
                server.unacked = None;
            }
        }
    }
}
