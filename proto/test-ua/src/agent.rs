//! The state of the test user agent: its calls, transactions and timers, driven by received
//! messages and time. Messages to send are queued for [`Agent::poll_send`].
//!
//! It deliberately does not use callring's transactions, which it exists to test.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::addresses::UaAddresses;
use super::call::{AckRule, AdoptedDialog, Call, CallNo, CallState, End, Invitation};
use super::messages;
use super::transaction::{
    ClientTransaction, Outcome, T1, TRANSACTION_TIMEOUT, TransactionNo, client_key,
};
use callring_base::flow::Transport;
use callring_sip::digest::{DigestClient, Login};
use callring_sip::{HeaderName, Message, Method};

/// A datagram to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outgoing {
    /// The destination.
    pub to: SocketAddr,
    /// The message.
    pub bytes: Bytes,
    /// The call that it belongs to, if any.
    pub call: Option<CallNo>,
}

/// A timer of the agent. Stale timers are harmless, because each handler checks the state first.
#[derive(Clone, Debug)]
pub(super) enum Timer {
    /// Timers A and E, which retransmit a request.
    Retransmit(TransactionNo),
    /// Timers B and F.
    Timeout(TransactionNo),
    /// Retransmits a response to an INVITE (RFC 3261 13.3.1.4). Holds the transaction key, the
    /// interval and the status.
    RetransmitResponse(String, Duration, u16),
}

/// A server transaction: a sent response, kept to be replayed for retransmitted requests.
#[derive(Clone, Debug)]
pub(super) struct ServerTransaction {
    pub(super) call: Option<CallNo>,
    pub(super) to: SocketAddr,
    pub(super) response: Bytes,
    /// The request's index in its call's `incoming` list.
    pub(super) incoming: Option<usize>,
    /// The CSeq of the INVITE, while its response is unacknowledged.
    pub(super) unacked: Option<u32>,
    pub(super) status: u16,
    /// When retransmission stops.
    pub(super) until: Duration,
}

/// A sans-IO SIP user agent with its calls and transactions.
#[derive(Debug)]
pub struct Agent {
    pub(super) addresses: UaAddresses,
    pub(super) seed: String,
    count: u64,
    pub(super) calls: Vec<Call>,
    pub(super) exchanges: Vec<ClientTransaction>,
    /// Calls by Call-ID, which is unique for each call.
    pub(super) by_call_id: HashMap<String, CallNo>,
    /// Client transactions by [`client_key`].
    pub(super) clients: HashMap<String, TransactionNo>,
    /// Server transactions by branch, sent-by and method.
    pub(super) servers: HashMap<String, ServerTransaction>,
    pub(super) timers: BTreeMap<(Duration, u64), Timer>,
    outbox: VecDeque<Outgoing>,
    /// Whether incoming calls are answered.
    pub(super) accepts: bool,
    /// Whether a 180 is sent before answering.
    pub(super) rings: bool,
    /// Whether incoming calls wait for [`Agent::respond`].
    pub(super) holds: bool,
    /// The INVITEs of those calls, with their sources.
    pub(super) held: HashMap<CallNo, (Message, SocketAddr)>,
    /// Whether [`Agent::set_strict`] was called.
    pub(super) strict: bool,
    /// When its connection closed.
    lost: Option<Duration>,
}

impl Agent {
    /// Creates an agent at `local` that uses UDP. `seed` must be alphanumeric, and makes its
    /// Call-IDs, tags and branches unique.
    #[must_use]
    pub fn new(local: SocketAddr, seed: &str) -> Self {
        let transport = Transport::Udp;
        Self::at(
            UaAddresses {
                local,
                transport,
                rtp_port: None,
            },
            seed,
        )
    }

    /// Sets the RTP port that later SDP bodies advertise.
    pub const fn set_rtp_port(&mut self, port: u16) {
        self.addresses.rtp_port = Some(port);
    }

    /// Creates an agent with these addresses. `seed` makes its tags and branches unique.
    #[must_use]
    pub fn at(addresses: UaAddresses, seed: &str) -> Self {
        Self {
            addresses,
            seed: seed.to_owned(),
            count: 0,
            calls: Vec::new(),
            exchanges: Vec::new(),
            by_call_id: HashMap::new(),
            clients: HashMap::new(),
            servers: HashMap::new(),
            timers: BTreeMap::new(),
            outbox: VecDeque::new(),
            accepts: false,
            rings: false,
            holds: false,
            held: HashMap::new(),
            strict: false,
            lost: None,
        }
    }

    /// Answers incoming calls immediately. Otherwise they get 481, like any request outside a known
    /// dialog.
    pub fn accept_calls(&mut self) {
        self.accepts = true;
    }

    /// Leaves incoming calls pending until [`Agent::respond`] is called or a CANCEL arrives.
    pub fn hold_calls(&mut self) {
        (self.accepts, self.holds) = (true, true);
    }

    /// Enables early dialogs (RFC 3261 12.1.2) and the rejection of overlapping offers (14.2).
    /// Responses then also carry Allow and repeat the request's Session-Expires (RFC 4028 9).
    pub fn set_strict(&mut self) {
        self.strict = true;
    }

    /// Registers `login` in `domain` with the node `to`, responding to a digest challenge if
    /// needed. Afterwards, incoming calls ring and are answered.
    pub fn register(
        &mut self,
        now: Duration,
        to: SocketAddr,
        login: Login,
        domain: &str,
    ) -> TransactionNo {
        (self.accepts, self.rings) = (true, true);
        let aor = format!("<sip:{}@{domain}>", login.user());
        let mut call = self.new_call(login.user(), aor.clone(), aor, format!("sip:{domain}"));
        call.digest = Some(DigestClient::new(Arc::new(login)));
        let no = self.add(call);
        self.request(now, no, Method::Register, to)
    }

    /// Calls `uri` through the node `to`.
    pub fn invite(
        &mut self,
        now: Duration,
        to: SocketAddr,
        uri: &str,
        ack: AckRule,
    ) -> (CallNo, TransactionNo) {
        let from = format!("<sip:{}@{}>", messages::USER, self.addresses.local);
        let mut call = self.new_call(messages::USER, from, format!("<{uri}>"), uri.to_owned());
        call.ack = ack;
        let no = self.add(call);
        (no, self.request(now, no, Method::Invite, to))
    }

    /// Places a call that negotiates its audio (RFC 3264). The 2xx waits for [`Agent::ack`].
    #[doc(hidden)]
    pub fn dial(&mut self, now: Duration, to: SocketAddr, invitation: Invitation) -> TransactionNo {
        let Invitation {
            uri,
            from,
            proxy,
            login,
            media,
        } = invitation;
        let mut call = self.new_call(messages::USER, format!("<{from}>"), format!("<{uri}>"), uri);
        call.ack = AckRule::Wait;
        call.routes.extend(proxy.map(|proxy| format!("<{proxy}>")));
        call.digest = login.map(|login| DigestClient::new(Arc::new(login)));
        call.media = Some(media);

        let no = self.add(call);
        self.request(now, no, Method::Invite, to)
    }

    /// Creates a call in which no request has been sent yet.
    pub(super) fn new_call(
        &mut self,
        user: &str,
        from: String,
        to: String,
        target: String,
    ) -> Call {
        let n = self.next_number();
        let seed = &self.seed;
        let local_tag = format!("{seed}t{n}");
        Call {
            user: user.to_owned(),
            call_id: format!("{seed}-{n}@{}", self.addresses.local.ip()),
            local: format!("{from};tag={local_tag}"),
            local_tag,
            remote: to,
            remote_tag: None,
            target,
            routes: Vec::new(),
            cseq: 0,
            remote_cseq: None,
            sdp_version: 0,
            ack: AckRule::Same,
            state: CallState::Calling,
            answered: None,
            incoming: Vec::new(),
            digest: None,
            media: None,
            description: Bytes::new(),
        }
    }

    /// Continues a dialog that another user agent at this address established.
    pub fn adopt(&mut self, now: Duration, dialog: AdoptedDialog) -> CallNo {
        self.add(Call {
            user: messages::USER.to_owned(),
            local_tag: messages::tag(&dialog.local).unwrap_or_default(),
            remote_tag: messages::tag(&dialog.remote),
            call_id: dialog.call_id,
            local: dialog.local,
            remote: dialog.remote,
            target: dialog.target,
            routes: Vec::new(),
            cseq: dialog.cseq,
            remote_cseq: None,
            sdp_version: 1,
            ack: AckRule::Same,
            state: CallState::Answered,
            answered: Some((now, self.addresses.local)),
            incoming: Vec::new(),
            digest: None,
            media: None,
            description: Bytes::new(),
        })
    }

    /// Sends an in-dialog request to `to`, regardless of the remote Contact. Not for ACK or CANCEL.
    pub fn request(
        &mut self,
        now: Duration,
        no: CallNo,
        method: Method,
        to: SocketAddr,
    ) -> TransactionNo {
        let branch = self.new_branch();
        let call = &mut self.calls[no.0];
        call.cseq += 1;
        if method == Method::Invite {
            call.sdp_version += 1;
        }
        let cseq = call.cseq;
        let offer = (method == Method::Invite).then(|| messages::sdp(self.addresses, call, &[]));
        let credentials = call.credentials(&method, &branch, offer.unwrap_or_default().as_bytes());
        let bytes = messages::request(self.addresses, call, &method, cseq, &branch, &credentials);
        self.start(
            ClientTransaction::new(no, method, cseq, to, now, bytes),
            &branch,
        )
    }

    /// Sends a request other than ACK that the caller has built. An unknown Call-ID starts a call.
    pub fn send_request(
        &mut self,
        now: Duration,
        to: SocketAddr,
        request: &Message,
    ) -> TransactionNo {
        let known = self.by_call_id.get(request.call_id()).copied();
        let no = known.unwrap_or_else(|| {
            let value = |name| request.header(name).unwrap_or_default().to_owned();
            let (remote, target) = (value(HeaderName::To), request.request_uri().to_owned());
            let mut call = self.new_call(messages::USER, String::new(), remote, target);
            call.call_id = request.call_id().to_owned();
            call.local = value(HeaderName::From);
            call.local_tag = request.from_tag().unwrap_or_default().to_owned();
            call.ack = AckRule::Source;
            self.add(call)
        });
        let (method, cseq) = (request.method().clone(), request.cseq_number());
        self.calls[no.0].cseq = self.calls[no.0].cseq.max(cseq);
        let exchange = ClientTransaction::new(no, method, cseq, to, now, request.bytes().clone());
        self.start(exchange, request.branch().unwrap_or_default())
    }

    pub(super) fn start(&mut self, exchange: ClientTransaction, branch: &str) -> TransactionNo {
        let (no, now) = (TransactionNo(self.exchanges.len()), exchange.sent_at);
        let key = client_key(branch, &exchange.method);
        self.clients.insert(key.into_owned(), no);
        self.send(exchange.to, exchange.request.clone(), Some(exchange.call));
        self.exchanges.push(exchange);
        if self.addresses.transport == Transport::Udp {
            self.arm(now + T1, Timer::Retransmit(no));
        }
        self.arm(now + TRANSACTION_TIMEOUT, Timer::Timeout(no));
        no
    }

    /// Sends the ACK for the call's latest answered INVITE to `to`, and again for each
    /// retransmitted 2xx.
    pub fn ack(&mut self, no: CallNo, to: SocketAddr) {
        self.calls[no.0].ack = AckRule::To(to);
        let newest = self.exchanges.iter().rposition(|exchange| {
            exchange.call == no
                && exchange.method == Method::Invite
                && exchange.status().is_some_and(|status| status < 300)
        });
        if let Some(at) = newest {
            self.ack_success(TransactionNo(at), to);
        }
    }

    /// Retransmits all requests pending at `dead` to `next` instead, as when an address moves or a
    /// proxy picks another target. Returns how many there are.
    pub fn reroute(&mut self, dead: SocketAddr, next: SocketAddr) -> usize {
        let waiting = self.exchanges.iter_mut();
        let waiting = waiting.filter(|one| one.outcome.is_none() && one.to == dead);
        waiting.map(|one| one.to = next).count()
    }

    /// Handles a received message and returns the call that it belongs to.
    pub fn on_datagram(
        &mut self,
        now: Duration,
        source: SocketAddr,
        bytes: Bytes,
    ) -> Option<CallNo> {
        let message = Message::parse(bytes).ok()?;
        match message.status() {
            Some(status) => self.on_response(now, source, status, message),
            None => self.on_request(now, source, &message),
        }
    }

    /// Fails pending transactions because the connection has closed (RFC 3261 17.1.4).
    pub fn on_lost(&mut self, now: Duration) {
        self.lost = Some(now);
        for at in 0..self.exchanges.len() {
            self.time_out(now, TransactionNo(at));
        }
    }

    /// When the connection closed. `None` while it is open, and for UDP.
    #[must_use]
    pub const fn lost(&self) -> Option<Duration> {
        self.lost
    }

    /// Fires the timers that are due.
    pub fn on_time(&mut self, now: Duration) {
        while let Some(entry) = self.timers.first_entry()
            && entry.key().0 <= now
        {
            match entry.remove() {
                Timer::Retransmit(exchange) => self.retransmit(now, exchange),
                Timer::Timeout(exchange) => self.time_out(now, exchange),
                Timer::RetransmitResponse(key, interval, status) => {
                    self.retransmit_response(now, key, interval, status);
                }
            }
        }
    }

    /// When [`Agent::on_time`] is to be called next.
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        self.timers.keys().next().map(|(at, _)| *at)
    }

    /// The next datagram to send.
    pub fn poll_send(&mut self) -> Option<Outgoing> {
        self.outbox.pop_front()
    }

    /// The call with this number.
    #[must_use]
    pub fn call(&self, no: CallNo) -> &Call {
        &self.calls[no.0]
    }

    /// All calls, in the order they were made.
    #[must_use]
    pub fn calls(&self) -> &[Call] {
        &self.calls
    }

    /// The transaction with this number or, if it was challenged, its retry with credentials.
    #[must_use]
    pub fn exchange(&self, no: TransactionNo) -> &ClientTransaction {
        let exchange = &self.exchanges[no.0];
        exchange
            .retry
            .map_or(exchange, |again| self.exchange(again))
    }

    /// All requests, in the order they were sent.
    #[must_use]
    pub fn exchanges(&self) -> &[ClientTransaction] {
        &self.exchanges
    }

    pub(super) fn send(&mut self, to: SocketAddr, bytes: Bytes, call: Option<CallNo>) {
        self.outbox.push_back(Outgoing { to, bytes, call });
    }

    pub(super) fn arm(&mut self, at: Duration, timer: Timer) {
        let n = self.next_number();
        self.timers.insert((at, n), timer);
    }

    pub(super) fn new_branch(&mut self) -> String {
        let n = self.next_number();
        format!("z9hG4bK{}b{n}", self.seed)
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    pub(super) fn add(&mut self, call: Call) -> CallNo {
        let no = CallNo(self.calls.len());
        self.by_call_id.insert(call.call_id.clone(), no);
        self.calls.push(call);
        no
    }

    fn retransmit(&mut self, now: Duration, no: TransactionNo) {
        let exchange = &mut self.exchanges[no.0];
        if exchange.has_stopped_retransmitting() {
            return;
        }
        exchange.transmissions += 1;
        exchange.interval = exchange.next_interval();
        let (to, call, interval) = (exchange.to, exchange.call, exchange.interval);
        let request = exchange.request.clone();
        self.send(to, request, Some(call));
        self.arm(now + interval, Timer::Retransmit(no));
    }

    fn time_out(&mut self, now: Duration, no: TransactionNo) {
        let exchange = &mut self.exchanges[no.0];
        // RFC 3261 17.1.1.2: a provisional response ends Timer B as well.
        let waits = exchange.method == Method::Invite && !exchange.provisional.is_empty();
        if exchange.outcome.is_some() || waits {
            return;
        }
        exchange.outcome = Some(Outcome::TimedOut(now));
        let call = &mut self.calls[exchange.call.0];
        call.state = CallState::Ended(match call.state {
            CallState::Calling | CallState::Ringing => End::Unreachable,
            CallState::Answered => End::Lost(408),
            CallState::Ended(end) => end,
        });
    }
}
