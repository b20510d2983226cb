//! Frames SIP messages on a byte stream by Content-Length, with pipelining, CRLF keep-alives and a
//! deadline for slow senders (RFC 3261 7.5, 18.3; RFC 5626 3.5.1).
//!
//! The framer skips CRLFs between messages, searches for the empty line that ends the head (the
//! start line and header fields), and then waits for the number of bytes in Content-Length. It
//! remembers how far it has searched, so a head that arrives in pieces costs linear time.
//!
//! Each framed message is then parsed by [`Message::parse`](super::Message::parse), like a
//! datagram.

use bytes::{Buf as _, Bytes, BytesMut};
use callring_base::limits::{SIP_MESSAGE_BYTES_MAX, STREAM_ASSEMBLY};
use callring_base::time::Instant;
use memchr::memmem;

use super::message::Message;
use super::method::Method;
use super::parse;
use super::write::ResponseBuilder;

const CRLF: &[u8] = b"\r\n";
/// The end of the last header line, and the empty line after it.
const HEAD_END: &[u8] = b"\r\n\r\n";

/// One unit read from a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Framed {
    /// One message, from its start line to the end of its body.
    Message(Bytes),
    /// A double-CRLF keep-alive, which must be answered with one CRLF.
    Ping,
}

/// A framing error. The connection must be closed, after an optional response to a
/// [`StreamFault::Unframed`] head.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamFault {
    /// The message exceeds the size limit.
    #[error("message too large")]
    TooLarge,
    /// The message's length cannot be determined.
    #[error("{reason}")]
    Unframed {
        /// A fixed description of the error.
        reason: &'static str,
        /// The head, empty line included.
        head: Bytes,
    },
    /// A message took too long to arrive.
    #[error("timed out waiting for the rest of a message")]
    TooSlow,
}

impl StreamFault {
    /// The 400 response to send before closing, if the head is a request that can be responded to.
    #[must_use]
    pub fn answer(&self) -> Option<Bytes> {
        let Self::Unframed { reason, head } = self else {
            return None;
        };

        let request = match Message::parse(head.clone()) {
            Ok(message) => message,
            Err(malformed) => *malformed.partial?,
        };
        if !request.is_request() || *request.method() == Method::Ack {
            return None;
        }

        // The connection is about to close, so any To tag will do (RFC 3261 8.2.6.2).
        let response = ResponseBuilder::new(&request, 400).reason(*reason);
        response.to_tag("unframed").build().ok()
    }
}

/// The framing state of the message at the start of the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Between messages. `half_ping` is set after a CRLF that may be the first half of a ping.
    Between { half_ping: bool },
    /// In the head, of which `searched` bytes have been searched for its end.
    Head { searched: usize },
    /// The head is complete, and the whole message is `length` bytes long.
    Body { length: usize },
}

/// Splits one connection's bytes into messages.
#[derive(Clone, Debug)]
pub struct StreamFramer {
    buffer: BytesMut,
    stage: Stage,
    /// When the first byte of the incomplete message arrived.
    started: Option<Instant>,
    /// When the latest bytes arrived.
    last_received: Instant,
}

impl StreamFramer {
    /// Creates a framer for a new connection.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            buffer: BytesMut::new(),
            stage: Stage::Between { half_ping: false },
            started: None,
            last_received: now,
        }
    }

    /// Appends received bytes. Call [`StreamFramer::poll`] until it returns `None` before pushing
    /// more.
    pub fn push(&mut self, bytes: &[u8], now: Instant) {
        self.last_received = now;
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete message or ping, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`StreamFault`] if the stream cannot be framed any further.
    pub fn poll(&mut self) -> Result<Option<Framed>, StreamFault> {
        loop {
            match self.stage {
                Stage::Between { half_ping } if self.buffer.starts_with(CRLF) => {
                    self.buffer.advance(CRLF.len());
                    // If the CR arrived alone, it started the deadline.
                    self.started = None;
                    self.stage = Stage::Between {
                        half_ping: !half_ping,
                    };
                    if half_ping {
                        return Ok(Some(Framed::Ping));
                    }
                }
                Stage::Between { .. } if self.buffer.is_empty() => {
                    // Release the last message's allocation.
                    self.buffer = BytesMut::new();
                    return Ok(None);
                }
                Stage::Between { .. } => {
                    self.started = self.started.or(Some(self.last_received));
                    // A lone CR may yet become a CRLF instead of the start of a message.
                    if *self.buffer == *b"\r" {
                        return Ok(None);
                    }
                    self.stage = Stage::Head { searched: 0 };
                }
                Stage::Head { searched } => {
                    let Some(head_len) = self.find_head_end(searched) else {
                        if self.buffer.len() > SIP_MESSAGE_BYTES_MAX {
                            return Err(StreamFault::TooLarge);
                        }

                        // The buffer may end with an incomplete `HEAD_END`.
                        let searched = self
                            .buffer
                            .len()
                            .saturating_sub(HEAD_END.len().saturating_sub(1));
                        self.stage = Stage::Head { searched };
                        return Ok(None);
                    };

                    let length = self.message_length(head_len)?;
                    self.stage = Stage::Body { length };
                }
                Stage::Body { length } => {
                    if self.buffer.len() < length {
                        return Ok(None);
                    }

                    self.stage = Stage::Between { half_ping: false };
                    self.started = None;
                    let message = self.buffer.split_to(length).freeze();
                    return Ok(Some(Framed::Message(message)));
                }
            }
        }
    }

    /// Returns the length of the head if it is complete. Skips the first `searched` bytes.
    fn find_head_end(&self, searched: usize) -> Option<usize> {
        let rest = self.buffer.get(searched..).unwrap_or_default();
        let offset = memmem::find(rest, HEAD_END)?;
        Some(
            searched
                .saturating_add(offset)
                .saturating_add(HEAD_END.len()),
        )
    }

    /// Returns the length of the whole message, whose head is the first `head_len` bytes.
    fn message_length(&self, head_len: usize) -> Result<usize, StreamFault> {
        let head = self.buffer.get(..head_len).unwrap_or_default();
        let head = Bytes::copy_from_slice(head);
        let unframed = |reason| StreamFault::Unframed {
            reason,
            head: head.clone(),
        };

        // Content-Length is mandatory on streams (RFC 3261 18.3).
        let body_len = parse::declared_length(&head)
            .map_err(|error| unframed(error.reason))?
            .ok_or_else(|| unframed("Content-Length is missing"))?;

        let length = head_len.saturating_add(body_len);
        if length > SIP_MESSAGE_BYTES_MAX {
            return Err(StreamFault::TooLarge);
        }
        Ok(length)
    }

    /// The number of buffered bytes of an incomplete message.
    #[must_use]
    pub fn unfinished(&self) -> usize {
        self.buffer.len()
    }

    /// When to call [`StreamFramer::on_timeout`].
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        #[expect(clippy::arithmetic_side_effects, reason = "Instant saturates")]
        self.started.map(|started| started + STREAM_ASSEMBLY)
    }

    /// Checks the deadline of an incomplete message. It counts from the first byte, so trickling
    /// bytes does not extend it.
    ///
    /// # Errors
    /// [`StreamFault::TooSlow`] if the deadline has passed.
    pub fn on_timeout(&self, now: Instant) -> Result<(), StreamFault> {
        match self.next_deadline() {
            Some(at) if at <= now => Err(StreamFault::TooSlow),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use callring_base::time::Duration;

    use super::*;

    const NOW: Instant = Instant::from_nanos(1_000_000_000);

    fn message(length: &str, body: &str) -> String {
        format!(
            "OPTIONS sip:h SIP/2.0\r\nVia: SIP/2.0/TCP h;branch=z9hG4bK1\r\n\
             From: <sip:a@h>;tag=1\r\nTo: <sip:b@h>\r\nCall-ID: c\r\nCSeq: 1 OPTIONS\r\n\
             {length}\r\n{body}"
        )
    }

    fn frame_all(pieces: &[&[u8]]) -> Result<Vec<Framed>, StreamFault> {
        let mut framer = StreamFramer::new(NOW);
        let mut found = Vec::new();
        for piece in pieces {
            framer.push(piece, NOW);
            while let Some(framed) = framer.poll()? {
                found.push(framed);
            }
        }
        Ok(found)
    }

    fn cut(bytes: Bytes) -> Framed {
        Framed::Message(bytes)
    }

    #[test]
    fn framing_is_independent_of_segmentation() {
        let folded = message("l:\r\n  4\r\n", "\r\n\r\n");
        let parts = [
            message("Content-Length: 3\r\n", "abc"),
            folded,
            message("Content-Length : 0\r\n", ""),
        ];
        let whole = format!("\r\n{}{}\r\n\r\n{}", parts[0], parts[1], parts[2]);
        let cuts = parts.iter().map(|part| cut(part.clone().into()));
        let mut expected: Vec<Framed> = cuts.collect();
        expected.insert(2, Framed::Ping);
        for at in 0..=whole.len() {
            let (one, other) = whole.as_bytes().split_at(at);
            assert_eq!(frame_all(&[one, other]).unwrap(), expected, "split at {at}");
        }
        let bytes: Vec<&[u8]> = whole.as_bytes().chunks(1).collect();
        assert_eq!(frame_all(&bytes).unwrap(), expected);
        for part in parts {
            assert!(Message::parse(part.into()).is_ok());
        }
    }

    #[test]
    fn double_crlf_is_a_ping_and_single_crlf_is_ignored() {
        assert_eq!(frame_all(&[b"\r\n\r\n"]).unwrap(), [Framed::Ping]);
        assert_eq!(frame_all(&[b"\r", b"\n\r", b"\n"]).unwrap(), [Framed::Ping]);
        assert_eq!(frame_all(&[b"\r\n"]).unwrap(), []);
        let options = message("Content-Length: 0\r\n", "");
        let after_one = format!("\r\n{options}");
        assert_eq!(
            frame_all(&[after_one.as_bytes()]).unwrap(),
            [cut(options.into())]
        );
    }

    #[test]
    fn bad_length_or_oversized_message_is_a_fault() {
        for length in [
            "",
            "Content-Length: five\r\n",
            "Content-Length: -1\r\n",
            "Content-Length: 1\r\nl: 2\r\n",
        ] {
            let text = message(length, "");
            let found = frame_all(&[text.as_bytes()]);
            assert!(
                matches!(found, Err(StreamFault::Unframed { .. })),
                "{length}"
            );
        }
        let text = message("", "");
        let fault = frame_all(&[text.as_bytes()]).unwrap_err();
        let response = fault.answer().unwrap();
        assert!(response.starts_with(b"SIP/2.0 400 Content-Length is missing\r\n"));
        let fault = frame_all(&[b"hello\r\n\r\n"]).unwrap_err();
        assert_eq!(fault.answer(), None);
        let large = message("Content-Length: 65535\r\n", "");
        assert_eq!(frame_all(&[large.as_bytes()]), Err(StreamFault::TooLarge));
        let endless = vec![b'a'; 70_000];
        assert_eq!(frame_all(&[&endless]), Err(StreamFault::TooLarge));
    }

    #[test]
    fn slow_sender_times_out() {
        let text = message("Content-Length: 0\r\n", "");
        let mut framer = StreamFramer::new(NOW);
        assert_eq!(framer.next_deadline(), None);
        for (second, byte) in text.as_bytes().iter().enumerate().take(10) {
            let now = NOW + Duration::from_secs(second as u64);
            assert_eq!(framer.on_timeout(now), Ok(()));
            framer.push(&[*byte], now);
            assert_eq!(framer.poll(), Ok(None));
        }
        let late = framer.on_timeout(NOW + STREAM_ASSEMBLY);
        assert_eq!(late, Err(StreamFault::TooSlow));
        // The next message gets its own deadline.
        let later = NOW + Duration::from_secs(5);
        let mut framer = StreamFramer::new(NOW);
        framer.push(&text.as_bytes()[..20], NOW);
        assert_eq!(framer.poll(), Ok(None));
        framer.push(format!("{}OPT", &text[20..]).as_bytes(), later);
        assert!(framer.poll().unwrap().is_some());
        assert_eq!(framer.poll(), Ok(None));
        assert_eq!(framer.next_deadline(), Some(later + STREAM_ASSEMBLY));
    }
}
