//! A UAC that holds up to a million calls on one socket with little state per call, leaving the
//! machine's memory to the nodes. It responds to in-dialog requests, follows target refreshes, and
//! can probe each call with an INFO.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use bytes::Bytes;
use callring_proto::base::flow::Transport;
use callring_proto::sip::{Message, Method, RequestBuilder, ResponseBuilder};

/// Retransmission intervals in milliseconds (RFC 3261 17). They add up to 64*T1.
const RETRANSMIT_MS: [u64; 11] = [
    500, 1_000, 2_000, 4_000, 4_000, 4_000, 4_000, 4_000, 4_000, 4_000, 500,
];
/// The maximum number of requests in flight at once.
const PENDING_MAX: u32 = 4_000;
/// The largest backlog of due requests, as a time. It limits the burst after a stall.
const LATE_MAX: Duration = Duration::from_millis(100);
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
const ALLOW: &str = "INVITE, ACK, BYE, CANCEL, OPTIONS, INFO, UPDATE";
const TO: &str = "<sip:ivr@callring.invalid>";
const SDP_TYPE: &str = "application/sdp";
const SDP: &str = "v=0\r\no=crowd 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\n\
                   m=audio 40000 RTP/AVP 0\r\na=rtpmap:0 PCMU/8000\r\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The INVITE has no final response yet.
    Calling,
    Established,
    /// Rejected, ended by a node, or lost.
    Ended,
}

#[derive(Debug)]
struct Call {
    /// The remote tag.
    tag: Box<str>,
    /// The remote target, as an index into `BulkCaller::targets`.
    target: u16,
    cseq: u32,
    state: State,
    /// The request with this CSeq awaits its final response.
    pending: bool,
}

/// A remote target: a node's Contact URI and its socket address.
#[derive(Debug, PartialEq, Eq)]
struct RemoteTarget {
    uri: Box<str>,
    address: SocketAddr,
}

/// The results of a batch of requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BatchOutcome {
    /// Requests that received a 2xx.
    pub answered: u32,
    /// Rejected requests, by status code.
    pub rejected: BTreeMap<u16, u32>,
    /// Requests without a final response after 64*T1.
    pub unanswered: u32,
    /// The time from the first request to the last response.
    pub took: Duration,
}

impl fmt::Display for BatchOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rejected: u32 = self.rejected.values().sum();
        write!(
            f,
            "answered={} refused={rejected} unanswered={} seconds={:.3}",
            self.answered,
            self.unanswered,
            self.took.as_secs_f64()
        )?;

        for (status, count) in &self.rejected {
            write!(f, " status_{status}={count}")?;
        }
        Ok(())
    }
}

/// A UAC that holds many calls on one UDP socket.
#[derive(Debug)]
pub struct BulkCaller {
    socket: UdpSocket,
    local: SocketAddr,
    /// Makes the Call-IDs differ from those of other processes.
    seed: String,
    calls: Vec<Call>,
    targets: Vec<RemoteTarget>,
    /// Outbound proxies for in-dialog requests. If empty, requests go to the remote target.
    proxies: Vec<SocketAddr>,
    /// One queue per transmission count. Each entry holds the deadline, the call index and the
    /// CSeq.
    retransmits: [VecDeque<(Instant, usize, u32)>; RETRANSMIT_MS.len()],
    pending: u32,
    outcome: BatchOutcome,
    /// The number of target refreshes that changed a call's remote target.
    moved: u32,
    /// The number of calls that a node has ended with BYE.
    hung_up: u32,
}

impl BulkCaller {
    /// Binds the socket. Port 0 lets the system choose.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(address)?;
        // Best effort: bursts overflow the default buffer.
        let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES);
        socket.set_read_timeout(Some(Duration::from_millis(1)))?;
        Ok(Self {
            local: socket.local_addr()?,
            socket,
            seed: std::process::id().to_string(),
            calls: Vec::new(),
            targets: Vec::new(),
            proxies: Vec::new(),
            retransmits: Default::default(),
            pending: 0,
            outcome: BatchOutcome::default(),
            moved: 0,
            hung_up: 0,
        })
    }

    /// Returns the number of established calls.
    #[must_use]
    pub fn established(&self) -> usize {
        let is_established = |call: &&Call| call.state == State::Established;
        self.calls.iter().filter(is_established).count()
    }

    /// Returns how many calls the nodes have moved to a new remote target, and how many they have
    /// ended.
    #[must_use]
    pub fn remote_events(&self) -> (u32, u32) {
        (self.moved, self.hung_up)
    }

    /// Places `rate` calls per second, round-robin over `targets`, until `count` more are
    /// established. A failed call is replaced by a new one, until `count` calls have failed.
    ///
    /// # Errors
    /// If the socket fails.
    ///
    /// # Panics
    /// If `targets` is empty.
    pub fn call(
        &mut self,
        count: u32,
        rate: u32,
        targets: &[SocketAddr],
    ) -> io::Result<BatchOutcome> {
        let index_of = |node: &SocketAddr| self.target_index(&format!("sip:{node}"), *node);
        let targets: Vec<u16> = targets.iter().map(index_of).collect();
        let mut targets = targets.iter().cycle();

        self.run_batch(rate, |caller| {
            let BatchOutcome {
                answered,
                rejected,
                unanswered,
                ..
            } = &caller.outcome;
            let failed = rejected.values().sum::<u32>() + unanswered;
            if answered + caller.pending >= count || failed >= count {
                return None;
            }

            caller.calls.push(Call {
                tag: "".into(),
                target: *targets.next().expect("a node to call"),
                cseq: 0,
                state: State::Calling,
                pending: false,
            });
            Some(caller.calls.len() - 1)
        })
    }

    /// Sends an INFO in `count` evenly chosen established calls, `rate` per second. The requests go
    /// round-robin through the outbound `proxies` or, if there are none, to each call's remote
    /// target.
    ///
    /// # Errors
    /// If the socket fails.
    pub fn check(
        &mut self,
        count: u32,
        rate: u32,
        proxies: &[SocketAddr],
    ) -> io::Result<BatchOutcome> {
        self.proxies = proxies.to_vec();
        let is_established = |at: &usize| self.calls[*at].state == State::Established;
        let all: Vec<usize> = (0..self.calls.len()).filter(is_established).collect();
        let step = (all.len() / count.max(1) as usize).max(1);
        let mut chosen = all.into_iter().step_by(step).take(count as usize);
        self.run_batch(rate, |_| chosen.next())
    }

    /// Sends a request in each call that `next` yields, `rate` per second. Returns when `next` is
    /// exhausted and no request is pending.
    fn run_batch(
        &mut self,
        rate: u32,
        mut next: impl FnMut(&mut Self) -> Option<usize>,
    ) -> io::Result<BatchOutcome> {
        let started = Instant::now();
        let gap = Duration::from_secs(1) / rate.max(1);
        let mut due = started;
        self.outcome = BatchOutcome::default();

        loop {
            let now = Instant::now();
            // After falling behind, do not catch up with a burst.
            due = due.max(now.checked_sub(LATE_MAX).unwrap_or(now));
            while due <= now && self.pending < PENDING_MAX {
                let Some(at) = next(self) else {
                    if self.pending > 0 {
                        break;
                    }
                    self.outcome.took = started.elapsed();
                    return Ok(std::mem::take(&mut self.outcome));
                };

                self.calls[at].cseq += 1;
                self.calls[at].pending = true;
                self.pending += 1;
                self.send(at, 0)?;
                due += gap;
            }
            self.serve()?;
        }
    }

    /// Handles one incoming datagram, waiting at most 1 ms for it, and sends the retransmissions
    /// that are due.
    ///
    /// # Errors
    /// If the socket fails.
    pub fn serve(&mut self) -> io::Result<()> {
        let mut buffer = [0; 4096];
        match self.socket.recv_from(&mut buffer) {
            Ok((length, source)) => {
                let datagram = Bytes::copy_from_slice(&buffer[..length]);
                if let Ok(message) = Message::parse(datagram) {
                    self.on_message(&message, source)?;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }

        let now = Instant::now();
        for sent in 0..RETRANSMIT_MS.len() {
            while let Some((_, at, cseq)) =
                self.retransmits[sent].pop_front_if(|(due, ..)| *due <= now)
            {
                if !self.is_pending(at, cseq) {
                    continue;
                }
                if sent + 1 < RETRANSMIT_MS.len() {
                    self.send(at, sent + 1)?;
                } else {
                    self.complete(at);
                    self.outcome.unanswered += 1;
                }
            }
        }
        Ok(())
    }

    fn is_pending(&self, at: usize, cseq: u32) -> bool {
        self.calls[at].pending && self.calls[at].cseq == cseq
    }

    fn complete(&mut self, at: usize) {
        self.calls[at].pending = false;
        self.pending -= 1;
    }

    /// Returns the index of a message's call, which is the first part of its Call-ID.
    fn find(&self, message: &Message) -> Option<usize> {
        let (number, rest) = message.call_id().split_once('-')?;
        let (seed, _) = rest.split_once('@')?;
        if seed != self.seed {
            return None;
        }
        number
            .parse()
            .ok()
            .filter(|number| *number < self.calls.len())
    }

    fn on_message(&mut self, message: &Message, source: SocketAddr) -> io::Result<()> {
        let at = self.find(message);
        match (message.status(), at) {
            (Some(status), Some(at)) if status >= 200 => {
                self.on_final_response(at, message, status)
            }
            (Some(_), _) => Ok(()),
            (None, _) if *message.method() == Method::Ack => Ok(()),
            (None, at) => {
                let is_established = |at: &usize| self.calls[*at].state == State::Established;
                let at = at.filter(is_established);
                if let Some(at) = at {
                    self.on_request(at, message);
                }

                let mut response =
                    ResponseBuilder::new(message, if at.is_some() { 200 } else { 481 });
                if matches!(message.method(), Method::Invite | Method::Update) {
                    response = response.contact(self.contact()).header("Allow", ALLOW);
                }
                // A re-INVITE without an offer needs an offer in the response, and a request with
                // an offer needs an answer.
                if *message.method() == Method::Invite || !message.body().is_empty() {
                    response = response.body(SDP_TYPE, SDP.as_bytes());
                }

                let response = response.build().map_err(io::Error::other)?;
                self.socket.send_to(&response, source).map(|_| ())
            }
        }
    }

    /// Handles a BYE or a target refresh from a node.
    fn on_request(&mut self, at: usize, message: &Message) {
        if *message.method() == Method::Bye {
            self.calls[at].state = State::Ended;
            self.hung_up += 1;
        }

        let target = self.contact_of(message);
        if let Some(target) = target.filter(|target| *target != self.calls[at].target) {
            self.calls[at].target = target;
            self.moved += 1;
        }
    }

    fn on_final_response(&mut self, at: usize, message: &Message, status: u16) -> io::Result<()> {
        let is_invite = *message.method() == Method::Invite;
        if self.is_pending(at, message.cseq_number()) {
            self.complete(at);
            if status < 300 {
                self.outcome.answered += 1;
            } else {
                *self.outcome.rejected.entry(status).or_default() += 1;
            }
            if is_invite && status < 300 {
                let target = self.contact_of(message);
                let call = &mut self.calls[at];
                call.tag = message.to_tag().unwrap_or_default().into();
                call.target = target.unwrap_or(call.target);
                call.state = State::Established;
            } else if is_invite || status == 481 {
                self.calls[at].state = State::Ended;
            }
        }

        if !is_invite {
            return Ok(());
        }
        // RFC 3261 17.1.1.3: the ACK for a non-2xx response is part of the INVITE transaction,
        // while the ACK for a 2xx is a transaction of its own.
        let branch = match status {
            200..300 => format!("{}a", self.branch(at)),
            _ => self.branch(at),
        };
        let tag = message.to_tag().unwrap_or_default().to_owned();
        self.write(at, Method::Ack, &branch, &tag)
    }

    /// Sends or retransmits the call's pending request. `sent` is the number of earlier
    /// transmissions.
    fn send(&mut self, at: usize, sent: usize) -> io::Result<()> {
        let call = &self.calls[at];
        #[expect(clippy::indexing_slicing, reason = "one place for each repetition")]
        let due = Instant::now() + Duration::from_millis(RETRANSMIT_MS[sent]);
        self.retransmits[sent].push_back((due, at, call.cseq));

        let method = match call.state {
            State::Calling => Method::Invite,
            State::Established | State::Ended => Method::Info,
        };
        let tag = call.tag.clone();
        self.write(at, method, &self.branch(at), &tag)
    }

    fn write(&self, at: usize, method: Method, branch: &str, tag: &str) -> io::Result<()> {
        let call = &self.calls[at];
        let target = &self.targets[usize::from(call.target)];
        let to = match tag {
            "" => TO.to_owned(),
            tag => format!("{TO};tag={tag}"),
        };

        let is_invite = method == Method::Invite;
        let mut request = RequestBuilder::new(method, &*target.uri)
            .via(Transport::Udp, self.local.to_string(), branch)
            .from(format!("<sip:{at}@{}>;tag={at}", self.local))
            .to(to)
            .call_id(format!("{at}-{}@{}", self.seed, self.local.ip()))
            .cseq(call.cseq);
        if is_invite {
            request = request.contact(self.contact()).header("Allow", ALLOW);
            request = request.body(SDP_TYPE, SDP.as_bytes());
        }

        let request = request.build().map_err(io::Error::other)?;
        let destination = match at.checked_rem(self.proxies.len()) {
            Some(proxy) if call.state == State::Established => self.proxies[proxy],
            _ => target.address,
        };
        self.socket.send_to(&request, destination).map(|_| ())
    }

    fn branch(&self, at: usize) -> String {
        format!("z9hG4bK{}-{at}-{}", self.seed, self.calls[at].cseq)
    }

    fn contact(&self) -> String {
        format!("<sip:crowd@{}>", self.local)
    }

    /// Returns the index of the remote target in a message's Contact.
    fn contact_of(&mut self, message: &Message) -> Option<u16> {
        let contact = message.contact()?;
        let port = contact.uri.port.unwrap_or(5060);
        let address = SocketAddr::new(contact.uri.host.ip()?, port);
        Some(self.target_index(contact.uri.without_headers(), address))
    }

    fn target_index(&mut self, uri: &str, address: SocketAddr) -> u16 {
        let known = self.targets.iter().position(|target| *target.uri == *uri);
        let at = known.unwrap_or_else(|| {
            let uri = uri.into();
            self.targets.push(RemoteTarget { uri, address });
            self.targets.len() - 1
        });
        u16::try_from(at).expect("nodes have few addresses")
    }
}
