//! Turns the RTP of one track into frames of PCMU and DTMF digits.

use crate::g711::{PCMA, PCMU, from_alaw, to_ulaw};
use crate::{FRAME_BYTES, FRAME_MS, Frame, SILENCE};

/// Silence is generated after this many ms without audio. A bot detects the end of speech by
/// silence, which an endpoint with voice activity detection does not send.
const SILENCE_AFTER: u64 = 200;
/// A packet that is further behind than this starts a new sequence (RFC 3550 A.1).
const MISORDER_MAX: u16 = 100;
/// An end packet that follows another within this many ms is a retransmission. An engine that
/// transcodes may give it another timestamp.
const REPEAT_WITHIN: u64 = 200;
/// The digits in the order of their event codes (RFC 4733 3.2).
const DIGITS: &[u8] = b"0123456789*#ABCD";

/// An RTP packet (RFC 3550 5.1).
struct Packet<'a> {
    payload_type: u8,
    sequence: u16,
    timestamp: u32,
    ssrc: u32,
    payload: &'a [u8],
}

impl<'a> Packet<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&[flags, kind, high, low], rest) = bytes.split_first_chunk()?;
        let (timestamp, rest) = rest.split_first_chunk()?;
        let (ssrc, rest) = rest.split_first_chunk().filter(|_| flags >> 6 == 2)?;
        let mut payload = rest.get(4 * usize::from(flags & 15)..)?;
        if flags & 0x10 != 0 {
            let (&[_, _, high, low], rest) = payload.split_first_chunk()?;
            payload = rest.get(4 * usize::from(u16::from_be_bytes([high, low]))..)?;
        }
        if flags & 0x20 != 0 {
            payload = &payload[..payload.len().checked_sub((*payload.last()?).into())?];
        }
        Some(Self {
            payload_type: kind & 127,
            sequence: u16::from_be_bytes([high, low]),
            timestamp: u32::from_be_bytes(*timestamp),
            ssrc: u32::from_be_bytes(*ssrc),
            payload,
        })
    }
}

#[derive(Default)]
pub(crate) struct Receiver {
    /// The samples that have not been returned in a frame.
    samples: Vec<u8>,
    /// The SSRC and sequence number of the latest audio.
    latest: Option<(u32, u16)>,
    /// The SSRC, timestamp and code of the latest event that has ended.
    event: Option<(u32, u32, u8)>,
    /// The code and time of the latest event packet, if that was an end.
    last_end: Option<(u8, u64)>,
    silence_at: u64,
}

impl Receiver {
    pub(crate) fn new(now: u64) -> Self {
        Self {
            silence_at: now + SILENCE_AFTER,
            ..Self::default()
        }
    }

    /// Handles a packet, and returns the digit that it ends. `events` is their payload type.
    pub(crate) fn on_packet(&mut self, bytes: &[u8], events: u8, now: u64) -> Option<char> {
        let Packet {
            payload_type,
            sequence,
            timestamp,
            ssrc,
            payload,
        } = Packet::parse(bytes)?;
        if payload_type == events
            && let &[code, flags, ..] = payload
        {
            let (event, is_end) = ((ssrc, timestamp, code), flags & 0x80 != 0);
            let last_end = std::mem::replace(&mut self.last_end, is_end.then_some((code, now)));
            let is_repeat =
                last_end.is_some_and(|(last, at)| last == code && now < at + REPEAT_WITHIN);
            let is_new = is_end && self.event.replace(event) != Some(event) && !is_repeat;
            return DIGITS
                .get(usize::from(code))
                .filter(|_| is_new)
                .map(|digit| char::from(*digit));
        }
        let is_old = |(source, last): (u32, u16)| {
            source == ssrc && last.wrapping_sub(sequence) < MISORDER_MAX
        };
        match payload_type {
            _ if self.latest.is_some_and(is_old) => return None,
            PCMU => self.samples.extend(payload),
            PCMA => self
                .samples
                .extend(payload.iter().map(|one| to_ulaw(from_alaw(*one)))),
            _ => return None,
        }
        (self.latest, self.silence_at) = (Some((ssrc, sequence)), now + SILENCE_AFTER);
        None
    }

    /// Adds a frame of silence, if one is due.
    pub(crate) fn fill_gap(&mut self, now: u64) {
        if now >= self.silence_at {
            self.silence_at = now - now % FRAME_MS + FRAME_MS;
            self.samples.extend([SILENCE; FRAME_BYTES]);
        }
    }

    pub(crate) fn pop_frame(&mut self) -> Option<Frame> {
        let frame = *self.samples.first_chunk()?;
        self.samples.drain(..FRAME_BYTES);
        Some(frame)
    }
}
