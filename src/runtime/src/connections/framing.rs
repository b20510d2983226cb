//! Splits a connection's bytes into SIP messages, and times out incomplete ones (FLOWS.md F1.3,
//! F9).
//!
//! [`Framing`] hides the difference between a plain stream and a WebSocket, and does no IO. The
//! caller passes received bytes to [`Framing::push`], and then calls [`Framing::poll`] until it
//! returns `None`. It closes the connection on an error, or when [`Framing::deadline`] has passed.

use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::time::Instant;
use callring_proto::sip::framing::{Framed, StreamFramer};

use super::websocket::{SipWebSocket, WebSocketEvent};

/// The time allowed for the first message after the handshake, and for any message after its first
/// byte. Without WebSocket, [`StreamFramer`] enforces the latter.
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The response to a keep-alive on a WebSocket: a text frame with CRLF.
const WEBSOCKET_KEEP_ALIVE_RESPONSE: &[u8] = b"\x81\x02\r\n";

/// The message framing of a connection.
pub(super) enum Framing {
    /// By Content-Length (RFC 3261 18.3).
    Plain(StreamFramer),
    /// One SIP message per WebSocket message (RFC 7118).
    WebSocket(WebSocketFraming),
}

/// A WebSocket, with the age and size of its incomplete message.
pub(super) struct WebSocketFraming {
    socket: Box<SipWebSocket>,
    /// When the first byte of the incomplete message arrived.
    started: Option<Instant>,
    /// The bytes received since then.
    incomplete_bytes: usize,
}

/// One unit of input from a connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FramedItem {
    Message(Bytes),
    /// A keep-alive, with the response to send.
    Ping(Bytes),
    /// A WebSocket close, with the response to send.
    Closed(Option<Bytes>),
}

/// A fatal framing error.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FramingError {
    pub(super) reason: String,
    /// The response to send before closing.
    pub(super) response: Option<Bytes>,
}

impl Framing {
    /// See [`SipWebSocket::is_from_unlisted_page`].
    pub(super) fn is_from_unlisted_page(&self) -> bool {
        matches!(self, Self::WebSocket(framing) if framing.socket.is_from_unlisted_page)
    }

    pub(super) fn websocket(socket: SipWebSocket) -> Self {
        Self::WebSocket(WebSocketFraming {
            socket: Box::new(socket),
            started: None,
            incomplete_bytes: 0,
        })
    }

    /// Adds bytes that were received at `now`.
    pub(super) fn push(&mut self, bytes: &[u8], now: Instant) {
        match self {
            Self::Plain(framer) => framer.push(bytes, now),
            Self::WebSocket(websocket) => websocket.push(bytes, now),
        }
    }

    /// Returns the next complete item, or `None` if more bytes are needed.
    pub(super) fn poll(&mut self) -> Result<Option<FramedItem>, FramingError> {
        match self {
            Self::Plain(framer) => match framer.poll() {
                Ok(Some(Framed::Message(bytes))) => Ok(Some(FramedItem::Message(bytes))),
                // The response to a double-CRLF keep-alive is a single CRLF (RFC 5626 3.5.1).
                Ok(Some(Framed::Ping)) => Ok(Some(FramedItem::Ping(Bytes::from_static(b"\r\n")))),
                Ok(None) => Ok(None),
                Err(fault) => Err(FramingError {
                    reason: fault.to_string(),
                    response: fault.answer(),
                }),
            },
            Self::WebSocket(websocket) => websocket.poll(),
        }
    }

    /// When the incomplete message times out.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Plain(framer) => framer.next_deadline(),
            Self::WebSocket(websocket) => Some(websocket.started? + MESSAGE_TIMEOUT),
        }
    }

    /// The size of the incomplete message.
    pub(super) fn incomplete_bytes(&self) -> usize {
        match self {
            Self::Plain(framer) => framer.unfinished(),
            Self::WebSocket(websocket) => websocket.incomplete_bytes,
        }
    }
}

impl WebSocketFraming {
    fn push(&mut self, bytes: &[u8], now: Instant) {
        self.started.get_or_insert(now);
        self.incomplete_bytes += bytes.len();
        self.socket.push(bytes);
    }

    fn poll(&mut self) -> Result<Option<FramedItem>, FramingError> {
        loop {
            let event = self.socket.poll().map_err(|reason| FramingError {
                reason,
                response: None,
            })?;
            let Some(event) = event else { return Ok(None) };
            self.discount(&event);

            let item = match event {
                WebSocketEvent::Control(_) => match self.socket.take_responses() {
                    Some(response) => FramedItem::Ping(response),
                    // A pong needs no response, so the caller does not see it.
                    None => continue,
                },
                WebSocketEvent::Sip(bytes) if bytes.iter().all(u8::is_ascii_whitespace) => {
                    FramedItem::Ping(Bytes::from_static(WEBSOCKET_KEEP_ALIVE_RESPONSE))
                }
                WebSocketEvent::Sip(bytes) => FramedItem::Message(bytes),
                WebSocketEvent::Closed => FramedItem::Closed(self.socket.take_responses()),
            };
            return Ok(Some(item));
        }
    }

    /// Removes the bytes of a complete event from `incomplete_bytes`.
    fn discount(&mut self, event: &WebSocketEvent) {
        self.incomplete_bytes = match event {
            // A control frame may arrive between fragments of a message, which stays incomplete.
            WebSocketEvent::Control(length) => self.incomplete_bytes.saturating_sub(*length),
            WebSocketEvent::Sip(_) | WebSocketEvent::Closed => 0,
        };
        if self.incomplete_bytes == 0 {
            self.started = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::base::limits::SIP_MESSAGE_BYTES_MAX;
    use callring_proto::base::rng::Rng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::super::websocket::UpgradePolicy;
    use super::*;

    const HEAD: &[u8] = b"GET / HTTP/1.1\r\nHost: n1\r\nUpgrade: websocket\r\n\
        Connection: Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: sip\r\n\r\n";

    /// Builds a client frame with an all-zero mask.
    fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
        let length = u8::try_from(body.len()).expect("a short body");
        [&[kind, 0x80 | length, 0, 0, 0, 0], body].concat()
    }

    /// Pushes `bytes`. Returns the complete items, and whether a message is incomplete.
    fn feed(framing: &mut Framing, bytes: &[u8]) -> (Vec<FramedItem>, bool) {
        framing.push(bytes, Instant::START);
        let items = std::iter::from_fn(|| framing.poll().expect("valid framing"));
        let items = items.collect();
        let (waits, is_incomplete) = (framing.deadline().is_some(), framing.incomplete_bytes() > 0);
        assert_eq!(waits, is_incomplete);
        (items, waits)
    }

    /// A browser may send nothing but pongs for hours.
    #[test]
    fn ping_or_pong_leaves_no_pending_deadline() {
        let socket = SipWebSocket::open(HEAD, &UpgradePolicy::default())
            .1
            .expect("the settings are valid");
        let mut framing = Framing::websocket(socket);
        let (pong, ping) = (frame(0x8a, b""), frame(0x89, b"there?"));
        assert_eq!(feed(&mut framing, &pong), (vec![], false));
        assert_eq!(
            feed(&mut framing, &frame(0x8a, b"unasked")),
            (vec![], false)
        );
        let response = FramedItem::Ping(Bytes::from_static(b"\x8a\x06there?"));
        assert_eq!(feed(&mut framing, &ping), (vec![response], false));

        // Between two fragments, the deadline for the message remains.
        assert_eq!(
            feed(&mut framing, &frame(0x01, b"OPTIONS ")),
            (vec![], true)
        );
        assert_eq!(feed(&mut framing, &pong), (vec![], true));
        assert_eq!(feed(&mut framing, &pong[..1]), (vec![], true));
        assert_eq!(feed(&mut framing, &pong[1..]), (vec![], true));
        let whole = FramedItem::Message(Bytes::from_static(b"OPTIONS sip:a"));
        assert_eq!(
            feed(&mut framing, &frame(0x80, b"sip:a")),
            (vec![whole], false)
        );
    }

    /// Generates frames of all kinds and lengths, with some corrupted bytes.
    fn hostile(rng: &mut Rng) -> Vec<u8> {
        const KINDS: [u8; 10] = [0x81, 0x81, 0x82, 0x01, 0x02, 0x00, 0x80, 0x89, 0x8a, 0x88];
        let mut bytes = Vec::new();
        for _ in 0..rng.random_range(1..8) {
            let kind = KINDS[rng.random_range(0..KINDS.len())];
            if rng.random_ratio(1, 16) {
                let length: u16 = rng.random();
                bytes.extend([kind, 0xfe]);
                bytes.extend(length.to_be_bytes());
                bytes.resize(bytes.len() + 4 + usize::from(length), b'x');
            } else {
                bytes.extend(frame(kind, &HEAD[14..rng.random_range(14..40)]));
            }
        }
        damage(&mut bytes, rng);
        bytes
    }

    fn damage(bytes: &mut [u8], rng: &mut Rng) {
        for _ in 0..rng.random_range(0..3) {
            bytes[rng.random_range(0..bytes.len())] = rng.random();
        }
    }

    /// Reads `bytes` in chunks of size `piece`. Returns the items, and whether an error occurred.
    fn read_in(bytes: &[u8], piece: usize) -> (Vec<FramedItem>, bool) {
        let socket = SipWebSocket::open(HEAD, &UpgradePolicy::default())
            .1
            .expect("the settings are valid");
        let (mut framing, mut items) = (Framing::websocket(socket), Vec::new());
        for piece in bytes.chunks(piece) {
            framing.push(piece, Instant::START);
            while let Some(event) = framing.poll().transpose() {
                match event {
                    Ok(FramedItem::Closed(_)) | Err(_) => return (items, event.is_err()),
                    Ok(item) => items.push(item),
                }
            }
        }
        (items, false)
    }

    /// Checks that nothing panics, no message is oversized, and chunk boundaries do not matter.
    fn fuzz(seeds: std::ops::Range<u64>) {
        let (mut messages, mut faults) = (0, 0);
        for seed in seeds {
            let mut rng = Rng::seed_from_u64(seed);
            let mut head = HEAD.to_vec();
            damage(&mut head, &mut rng);
            let (response, opened) = SipWebSocket::open(&head, &UpgradePolicy::default());
            assert_eq!(
                response.starts_with(b"HTTP/1.1 101"),
                opened.is_ok(),
                "{seed}"
            );
            let bytes = hostile(&mut rng);
            let whole = read_in(&bytes, 4_096);
            let piece = rng.random_range(1..9) + bytes.len() / 200;
            assert_eq!(whole, read_in(&bytes, piece), "{seed}");
            for item in &whole.0 {
                if let FramedItem::Message(message) = item {
                    assert!(message.len() <= SIP_MESSAGE_BYTES_MAX, "{seed}");
                    messages += 1;
                }
            }
            faults += u32::from(whole.1);
        }
        assert!(messages > 500 && faults > 500, "{messages} {faults}");
    }

    #[test]
    fn damaged_frames_parse_the_same_at_any_chunk_size() {
        fuzz(0..5_000);
    }

    #[test]
    #[ignore = "long suite: ./test.sh --long"]
    fn millions_of_damaged_frames() {
        fuzz(5_000..2_000_000);
    }
}
