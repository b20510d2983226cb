//! A user agent that tests drive message by message over one UDP socket. It covers cases that a
//! real phone would not produce, such as one INVITE sent to several nodes or a CANCEL sent to yet
//! another.

use std::cell::RefCell;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use bytes::Bytes;
use callring::tools::capture::{Capture, Direction, Packet};
use callring_proto::sip::{Message, ResponseBuilder};

use crate::util::eventually;

/// A UDP socket and the messages it has received. It never retransmits or responds by itself.
#[derive(Debug)]
pub struct ManualUa {
    socket: UdpSocket,
    /// All received messages with their sources, oldest first.
    pub received: Vec<(SocketAddr, Message)>,
    /// The number of received datagrams that did not parse.
    pub malformed: usize,
    /// All traffic, for the observer.
    capture: RefCell<Capture>,
}

/// Summarises a response as `180 INVITE`, or a request as its method.
#[must_use]
pub fn summary(message: &Message) -> String {
    match message.status() {
        Some(status) => format!("{status} {}", message.cseq().method),
        None => message.method().to_string(),
    }
}

/// Returns an SDP body with one audio stream on `port`.
#[must_use]
pub fn sdp(port: u16) -> String {
    format!(
        "v=0\r\no=manual {port} 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\n\
         m=audio {port} RTP/AVP 0\r\n"
    )
}

/// Adds an SDP body to a request built by [`ManualUa::request`].
#[must_use]
pub fn with_sdp(text: &str, sdp: &str) -> String {
    let length = sdp.len();
    let fields = format!("Content-Type: application/sdp\r\nContent-Length: {length}\r\n");
    text.replace("Content-Length: 0\r\n", &fields) + sdp
}

/// Returns whether `at` responds to OPTIONS with 200 within the timeout.
#[must_use]
pub fn responds_to_options(at: SocketAddr, timeout: Duration) -> bool {
    let mut ua = ManualUa::new();
    let options = ua.request("OPTIONS", "probe", 1, "probe", "");
    eventually(timeout, || {
        ua.send(at, &options);
        let ok = |response: &Message| response.status() == Some(200);
        ua.listen(Duration::from_millis(100), ok)
    })
}

impl Default for ManualUa {
    fn default() -> Self {
        Self::new()
    }
}

impl ManualUa {
    /// Binds to 127.0.0.1.
    #[must_use]
    pub fn new() -> Self {
        Self::at("127.0.0.1")
    }

    /// Binds to the given local IP address.
    #[must_use]
    pub fn at(address: &str) -> Self {
        let socket = UdpSocket::bind((address, 0)).expect("a port is free");
        let pause = Some(Duration::from_millis(20));
        socket.set_read_timeout(pause).expect("a timeout");
        Self {
            socket,
            received: Vec::new(),
            malformed: 0,
            capture: RefCell::default(),
        }
    }

    /// Returns everything sent and received so far.
    #[must_use]
    pub fn capture(&self) -> Capture {
        self.capture.borrow().clone()
    }

    fn record(&self, direction: Direction, remote: SocketAddr, bytes: &[u8]) {
        let mut capture = self.capture.borrow_mut();
        let packet = Packet {
            at: capture.epoch.elapsed(),
            direction,
            local: self.local(),
            remote,
            bytes: Bytes::copy_from_slice(bytes),
            call: None,
        };
        capture.packets.push(packet);
    }

    /// Returns the local address.
    #[must_use]
    pub fn local(&self) -> SocketAddr {
        self.socket.local_addr().expect("bound")
    }

    /// Returns the most recent message with this summary, and its source.
    #[must_use]
    pub fn latest(&self, wanted: &str) -> &(SocketAddr, Message) {
        self.received
            .iter()
            .rfind(|(_, message)| summary(message) == wanted)
            .unwrap_or_else(|| panic!("no {wanted} in {:?}", self.summaries()))
    }

    /// Responds to the most recent request with this method, at its source address, and returns
    /// that request.
    ///
    /// # Panics
    /// If no such request was received.
    pub fn respond(&self, method: &str, status: u16, sdp: &str) -> Message {
        let (source, request) = self.latest(method);
        let contact = format!("<sip:manual@{}>", self.local());
        let mut response = ResponseBuilder::new(request, status)
            .to_tag("manual")
            .contact(contact.as_str());
        if !sdp.is_empty() {
            response = response.body("application/sdp", sdp.as_bytes());
        }

        let response = response.build().expect("a response");
        self.send(*source, &String::from_utf8_lossy(&response));
        request.clone()
    }

    /// Builds a request with the Call-ID `call`. `tag` is the To tag, or empty for none.
    #[must_use]
    pub fn request(&self, method: &str, call: &str, cseq: u32, branch: &str, tag: &str) -> String {
        let me = self.local();
        let tag = if tag.is_empty() {
            String::new()
        } else {
            format!(";tag={tag}")
        };
        format!(
            "{method} sip:answer@127.0.0.1 SIP/2.0\r\n\
             Via: SIP/2.0/UDP {me};branch=z9hG4bK{branch};rport\r\n\
             From: <sip:manual@{me}>;tag=f{call}\r\nTo: <sip:answer@127.0.0.1>{tag}\r\n\
             Call-ID: {call}\r\nCSeq: {cseq} {method}\r\nMax-Forwards: 70\r\n\
             Contact: <sip:manual@{me}>\r\nContent-Length: 0\r\n\r\n"
        )
    }

    /// Sends the request that [`ManualUa::request`] builds.
    pub fn send_request(
        &self,
        to: SocketAddr,
        method: &str,
        call: &str,
        cseq: u32,
        branch: &str,
        tag: &str,
    ) {
        self.send(to, &self.request(method, call, cseq, branch, tag));
    }

    /// Sends `text` as one datagram, ignoring send errors.
    pub fn send(&self, to: SocketAddr, text: &str) {
        self.record(Direction::Sent, to, text.as_bytes());
        // Sending to a dead node fails with "connection refused".
        let _ = self.socket.send_to(text.as_bytes(), to);
    }

    /// Receives until any message received so far satisfies `wanted`. Returns false on timeout.
    pub fn listen(&mut self, timeout: Duration, wanted: impl Fn(&Message) -> bool) -> bool {
        let until = Instant::now() + timeout;
        let mut buffer = [0; 65_535];
        loop {
            if self.received.iter().any(|(_, message)| wanted(message)) {
                return true;
            }
            if Instant::now() > until {
                return false;
            }

            let Ok((length, source)) = self.socket.recv_from(&mut buffer) else {
                continue;
            };
            self.record(Direction::Received, source, &buffer[..length]);
            match Message::parse(Bytes::copy_from_slice(&buffer[..length])) {
                Ok(message) => self.received.push((source, message)),
                Err(_) => self.malformed += 1,
            }
        }
    }

    /// Waits for a message with a summary such as `200 INVITE`.
    pub fn expect(&mut self, wanted: &str, timeout: Duration) {
        let found = self.listen(timeout, |message| summary(message) == wanted);
        assert!(found, "no {wanted} in {timeout:?}: {:?}", self.summaries());
    }

    /// Receives until more than `before` messages with this summary have arrived. Returns false on
    /// timeout.
    pub fn expect_more(&mut self, wanted: &str, before: usize, timeout: Duration) -> bool {
        let until = Instant::now() + timeout;
        while self.count(wanted) <= before && Instant::now() < until {
            self.listen(Duration::from_millis(20), |_| false);
        }
        self.count(wanted) > before
    }

    /// Returns the summaries of the received messages, in order.
    #[must_use]
    pub fn summaries(&self) -> Vec<String> {
        self.received
            .iter()
            .map(|(_, message)| summary(message))
            .collect()
    }

    /// Counts the received messages with this summary.
    #[must_use]
    pub fn count(&self, wanted: &str) -> usize {
        self.received
            .iter()
            .filter(|(_, message)| summary(message) == wanted)
            .count()
    }

    /// Returns the distinct To tags in responses to INVITE.
    #[must_use]
    pub fn tags(&self) -> Vec<String> {
        let invites = self.received.iter().filter(|(_, message)| {
            message.status().is_some() && summary(message).ends_with("INVITE")
        });
        let mut tags: Vec<String> = invites
            .filter_map(|(_, message)| message.to_tag().map(str::to_owned))
            .collect();

        tags.sort();
        tags.dedup();
        tags
    }
}
