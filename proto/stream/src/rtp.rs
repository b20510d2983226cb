//! Parses and builds the RTP packets (RFC 3550) that are exchanged with a media engine.
//!
//! An outgoing packet has one frame of G.711 or a telephone event (RFC 4733). Its timestamp is
//! derived from its slot.

use std::net::SocketAddr;

use crate::g711::{PCMA, PCMU};
use crate::{FRAME_BYTES, Frame};

const HEADER_BYTES: usize = 12;
const VERSION: u8 = 2;
/// The bits of the header's first byte, after the version.
const HAS_PADDING: u8 = 0x20;
const HAS_EXTENSION: u8 = 0x10;
const CSRC_COUNT: u8 = 0x0f;
/// The bits of the second byte that follow the marker bit.
const PAYLOAD_TYPE: u8 = 0x7f;
/// The digits in the order of their event codes (RFC 4733 3.2).
pub(crate) const DIGITS: &[u8] = b"0123456789*#ABCD";
/// How often the last packet of a digit is sent (RFC 4733 2.5.1.4).
pub(crate) const END_PACKETS: usize = 3;
/// The power of a digit, in -dBm0.
const EVENT_VOLUME: u8 = 10;

/// A packet with one frame of G.711.
pub type Datagram = [u8; HEADER_BYTES + FRAME_BYTES];

/// An RTP packet (RFC 3550 5.1).
pub struct Packet<'a> {
    /// The payload type.
    pub payload_type: u8,
    pub(crate) sequence: u16,
    pub(crate) timestamp: u32,
    pub(crate) ssrc: u32,
    /// The payload, without padding.
    pub payload: &'a [u8],
}

impl<'a> Packet<'a> {
    /// Returns `None` if this is not a valid packet.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&[flags, marker_and_type, high, low], rest) = bytes.split_first_chunk()?;
        let (timestamp, rest) = rest.split_first_chunk()?;
        let (ssrc, rest) = rest.split_first_chunk()?;
        if flags >> 6 != VERSION {
            return None;
        }

        let mut payload = rest.get(4 * usize::from(flags & CSRC_COUNT)..)?;
        if flags & HAS_EXTENSION != 0 {
            let (&[_, _, high, low], rest) = payload.split_first_chunk()?;
            payload = rest.get(4 * usize::from(u16::from_be_bytes([high, low]))..)?;
        }
        if flags & HAS_PADDING != 0 {
            let padding = usize::from(*payload.last()?);
            payload = &payload[..payload.len().checked_sub(padding)?];
        }

        Some(Self {
            payload_type: marker_and_type & PAYLOAD_TYPE,
            sequence: u16::from_be_bytes([high, low]),
            timestamp: u32::from_be_bytes(*timestamp),
            ssrc: u32::from_be_bytes(*ssrc),
            payload,
        })
    }
}

/// The state of a telephone event in one slot (RFC 4733 2.3).
pub(crate) struct Event {
    pub(crate) code: u8,
    pub(crate) start_slot: u64,
    /// The samples since the start.
    pub(crate) duration: u16,
    pub(crate) is_start: bool,
    pub(crate) is_end: bool,
}

/// The header state of one outgoing RTP stream.
#[derive(Default)]
pub(crate) struct Sender {
    destination: Option<SocketAddr>,
    ssrc: u32,
    sequence: u16,
    last_slot: Option<u64>,
}

impl Sender {
    pub(crate) fn new(ssrc: u32) -> Self {
        Self {
            ssrc,
            ..Self::default()
        }
    }

    pub(crate) fn set_destination(&mut self, destination: Option<SocketAddr>) {
        // A new destination may be another engine that has the same SRTP key. It must not encrypt a
        // second stream with the same key and SSRC (RFC 3711 9.1), so the SSRC changes.
        if self.destination != destination {
            self.destination = destination;
            self.ssrc = self.ssrc.wrapping_add(1);
            self.last_slot = None;
        }
    }

    /// Builds the packet of a 20 ms slot.
    pub(crate) fn build(&mut self, slot: u64, frame: &Frame, is_alaw: bool) -> Datagram {
        let last = self.last_slot.replace(slot);
        let follows_gap = last.is_none_or(|last| last + 1 != slot);
        let payload_type = if is_alaw { PCMA } else { PCMU };

        let mut packet = [0; _];
        packet[..HEADER_BYTES].copy_from_slice(&self.header(slot, payload_type, follows_gap));
        packet[HEADER_BYTES..].copy_from_slice(frame);
        packet
    }

    /// Builds a packet of a telephone event, which shares the SSRC and sequence of the audio.
    pub(crate) fn build_event(
        &mut self,
        event: &Event,
        payload_type: u8,
    ) -> [u8; HEADER_BYTES + 4] {
        let header = self.header(event.start_slot, payload_type, event.is_start);
        let flags = u8::from(event.is_end) << 7 | EVENT_VOLUME;
        let [high, low] = event.duration.to_be_bytes();

        let mut packet = [0; _];
        packet[..HEADER_BYTES].copy_from_slice(&header);
        packet[HEADER_BYTES..].copy_from_slice(&[event.code, flags, high, low]);
        packet
    }

    fn header(&mut self, slot: u64, payload_type: u8, has_marker: bool) -> [u8; HEADER_BYTES] {
        self.sequence = self.sequence.wrapping_add(1);

        let mut header = [VERSION << 6; _];
        header[1] = u8::from(has_marker) << 7 | payload_type;
        header[2..4].copy_from_slice(&self.sequence.to_be_bytes());
        header[4..8].copy_from_slice(&((slot * FRAME_BYTES as u64) as u32).to_be_bytes());
        header[8..].copy_from_slice(&self.ssrc.to_be_bytes());
        header
    }
}
