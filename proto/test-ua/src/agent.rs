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
    /// Retransmits a response to an INVITE (RFC 3261 13.3.1.4).
    RetransmitResponse {
        /// The server transaction's key.
        key: String,
        /// The time since the previous transmission.
        interval: Duration,
        /// The response's status. The timer is stale if the transaction has sent another since.
        status: u16,
    },
}

/// A server transaction: a sent response, kept to be replayed for retransmitted requests.
#[derive(Clone, Debug)]
pub(super) struct ServerTransaction {
    pub(super) call: Option<CallNo>,
    /// The destination of the response.
    pub(super) to: SocketAddr,
    pub(super) response: Bytes,
    /// The request's index in its call's `incoming` list.
    pub(super) incoming: Option<usize>,
    /// The CSeq of the INVITE, while its response is unacknowledged.
    pub(super) unacked: Option<u32>,
    pub(super) status: u16,
    /// When retransmission stops.
    pub(super) deadline: Duration,
}

/// A sans-IO SIP user agent with its calls and transactions.
#[derive(Debug)]
pub struct Agent {
    pub(super) addresses: UaAddresses,
    /// The text that makes this agent's Call-IDs, tags and branches unique.
    pub(super) seed: String,
    /// The latest number that was used for a tag, a branch or a timer.
    last_number: u64,
    /// All calls, indexed by [`CallNo`]. None is ever removed.
    pub(super) calls: Vec<Call>,
    /// All client transactions, indexed by [`TransactionNo`]. None is ever removed.
    pub(super) transactions: Vec<ClientTransaction>,
    /// Calls by Call-ID, which is unique for each call.
    pub(super) by_call_id: HashMap<String, CallNo>,
    /// Client transactions by [`client_key`].
    pub(super) client_transactions: HashMap<String, TransactionNo>,
    /// Server transactions by branch, sent-by and method.
    pub(super) server_transactions: HashMap<String, ServerTransaction>,
    /// Timers by deadline and then in the order in which they were armed.
    pub(super) timers: BTreeMap<(Duration, u64), Timer>,
    outbox: VecDeque<Outgoing>,
    /// Whether incoming calls are answered.
    pub(super) accepts_calls: bool,
    /// Whether a 180 is sent before answering.
    pub(super) sends_ringing: bool,
    /// Whether incoming calls wait for [`Agent::respond`].
    pub(super) holds_calls: bool,
    /// Whether [`Agent::retransmit_rejections`] was called.
    pub(super) retransmits_rejections: bool,
    /// The INVITEs of those calls, with their sources.
    pub(super) held_invites: HashMap<CallNo, (Message, SocketAddr)>,
    /// Whether [`Agent::set_strict`] was called.
    pub(super) is_strict: bool,
    /// When its connection closed.
    lost_at: Option<Duration>,
}

impl Agent {
    /// Creates an agent at `local` that uses UDP. `seed` must be alphanumeric, and makes its
    /// Call-IDs, tags and branches unique.
    #[must_use]
    pub fn new(local: SocketAddr, seed: &str) -> Self {
        let addresses = UaAddresses {
            local,
            transport: Transport::Udp,
            rtp_port: None,
        };
        Self::at(addresses, seed)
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
            last_number: 0,
            calls: Vec::new(),
            transactions: Vec::new(),
            by_call_id: HashMap::new(),
            client_transactions: HashMap::new(),
            server_transactions: HashMap::new(),
            timers: BTreeMap::new(),
            outbox: VecDeque::new(),
            accepts_calls: false,
            sends_ringing: false,
            holds_calls: false,
            retransmits_rejections: false,
            held_invites: HashMap::new(),
            is_strict: false,
            lost_at: None,
        }
    }

    /// Answers incoming calls immediately. Otherwise they get 481, like any request outside a known
    /// dialog.
    pub fn accept_calls(&mut self) {
        self.accepts_calls = true;
    }

    /// Leaves incoming calls pending until [`Agent::respond`] is called or a CANCEL arrives.
    pub fn hold_calls(&mut self) {
        self.accepts_calls = true;
        self.holds_calls = true;
    }

    /// Retransmits the rejection of a pending call until its ACK arrives (RFC 3261 17.2.1).
    pub fn retransmit_rejections(&mut self) {
        self.retransmits_rejections = true;
    }

    /// Enables early dialogs (RFC 3261 12.1.2) and the rejection of overlapping offers (14.2).
    /// Responses then also carry Allow and repeat the request's Session-Expires (RFC 4028 9).
    pub fn set_strict(&mut self) {
        self.is_strict = true;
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
        self.accepts_calls = true;
        self.sends_ringing = true;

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
        let number = self.next_number();
        let seed = &self.seed;
        let local_tag = format!("{seed}t{number}");

        Call {
            user: user.to_owned(),
            call_id: format!("{seed}-{number}@{}", self.addresses.local.ip()),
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

        let transaction = ClientTransaction::new(no, method, cseq, to, now, bytes);
        self.start(transaction, &branch)
    }

    /// Sends a request other than ACK that the caller has built. An unknown Call-ID starts a call.
    pub fn send_request(
        &mut self,
        now: Duration,
        to: SocketAddr,
        request: &Message,
    ) -> TransactionNo {
        let no = match self.by_call_id.get(request.call_id()) {
            Some(no) => *no,
            None => self.add_call_for(request),
        };

        let cseq = request.cseq_number();
        let call = &mut self.calls[no.0];
        call.cseq = call.cseq.max(cseq);

        let method = request.method().clone();
        let transaction =
            ClientTransaction::new(no, method, cseq, to, now, request.bytes().clone());
        self.start(transaction, request.branch().unwrap_or_default())
    }

    /// Adds the call that an outgoing request starts.
    fn add_call_for(&mut self, request: &Message) -> CallNo {
        let header = |name| request.header(name).unwrap_or_default().to_owned();
        let remote = header(HeaderName::To);
        let target = request.request_uri().to_owned();

        let mut call = self.new_call(messages::USER, String::new(), remote, target);
        call.call_id = request.call_id().to_owned();
        call.local = header(HeaderName::From);
        call.local_tag = request.from_tag().unwrap_or_default().to_owned();
        call.ack = AckRule::Source;
        self.add(call)
    }

    /// Sends the request of a new client transaction, and arms its timers.
    pub(super) fn start(&mut self, transaction: ClientTransaction, branch: &str) -> TransactionNo {
        let no = TransactionNo(self.transactions.len());
        let now = transaction.sent_at;

        let key = client_key(branch, &transaction.method);
        self.client_transactions.insert(key.into_owned(), no);
        self.send(
            transaction.to,
            transaction.request.clone(),
            Some(transaction.call),
        );
        self.transactions.push(transaction);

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

        let newest = self.transactions.iter().rposition(|transaction| {
            transaction.call == no
                && transaction.method == Method::Invite
                && transaction.status().is_some_and(|status| status < 300)
        });
        if let Some(index) = newest {
            self.ack_success(TransactionNo(index), to);
        }
    }

    /// Retransmits all requests pending at `dead` to `next` instead, as when an address moves or a
    /// proxy picks another target. Returns how many there are.
    pub fn reroute(&mut self, dead: SocketAddr, next: SocketAddr) -> usize {
        let mut rerouted = 0;
        for transaction in &mut self.transactions {
            if transaction.outcome.is_none() && transaction.to == dead {
                transaction.to = next;
                rerouted += 1;
            }
        }
        rerouted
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
        self.lost_at = Some(now);
        for index in 0..self.transactions.len() {
            self.time_out(now, TransactionNo(index));
        }
    }

    /// When the connection closed. `None` while it is open, and for UDP.
    #[must_use]
    pub const fn lost(&self) -> Option<Duration> {
        self.lost_at
    }

    /// Fires the timers that are due.
    pub fn on_time(&mut self, now: Duration) {
        while let Some(entry) = self.timers.first_entry()
            && let (deadline, _) = *entry.key()
            && deadline <= now
        {
            match entry.remove() {
                Timer::Retransmit(no) => self.retransmit(now, no),
                Timer::Timeout(no) => self.time_out(now, no),
                Timer::RetransmitResponse {
                    key,
                    interval,
                    status,
                } => {
                    self.retransmit_response(now, key, interval, status);
                }
            }
        }
    }

    /// When [`Agent::on_time`] is to be called next.
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        self.timers.keys().next().map(|(deadline, _)| *deadline)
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
        let transaction = &self.transactions[no.0];
        match transaction.retry {
            Some(retry) => self.exchange(retry),
            None => transaction,
        }
    }

    /// All requests, in the order they were sent.
    #[must_use]
    pub fn exchanges(&self) -> &[ClientTransaction] {
        &self.transactions
    }

    pub(super) fn send(&mut self, to: SocketAddr, bytes: Bytes, call: Option<CallNo>) {
        self.outbox.push_back(Outgoing { to, bytes, call });
    }

    pub(super) fn arm(&mut self, deadline: Duration, timer: Timer) {
        let number = self.next_number();
        self.timers.insert((deadline, number), timer);
    }

    pub(super) fn new_branch(&mut self) -> String {
        let number = self.next_number();
        format!("z9hG4bK{}b{number}", self.seed)
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn add(&mut self, call: Call) -> CallNo {
        let no = CallNo(self.calls.len());
        self.by_call_id.insert(call.call_id.clone(), no);
        self.calls.push(call);
        no
    }

    fn retransmit(&mut self, now: Duration, no: TransactionNo) {
        let transaction = &mut self.transactions[no.0];
        if transaction.has_stopped_retransmitting() {
            return;
        }

        transaction.transmissions += 1;
        transaction.interval = transaction.next_interval();

        let ClientTransaction {
            to, call, interval, ..
        } = *transaction;
        let request = transaction.request.clone();
        self.send(to, request, Some(call));
        self.arm(now + interval, Timer::Retransmit(no));
    }

    /// Fails a pending transaction, and ends its call.
    fn time_out(&mut self, now: Duration, no: TransactionNo) {
        let transaction = &mut self.transactions[no.0];
        // RFC 3261 17.1.1.2: a provisional response ends Timer B as well.
        let is_proceeding =
            transaction.method == Method::Invite && !transaction.provisional.is_empty();
        if transaction.outcome.is_some() || is_proceeding {
            return;
        }

        transaction.outcome = Some(Outcome::TimedOut(now));
        let call = &mut self.calls[transaction.call.0];
        call.state = CallState::Ended(match call.state {
            CallState::Calling | CallState::Ringing => End::Unreachable,
            CallState::Answered => End::Lost(408),
            CallState::Ended(end) => end,
        });
    }
}
