//! Puts the RTP packets of one track in order, and extracts their audio and DTMF digits.
//!
//! A packet that follows a gap in the sequence numbers is held briefly, in case the missing one is
//! only late. Audio then goes to the [`Timeline`] as PCMU. A digit is reported without that wait,
//! at the first of the packets that end its telephone event (RFC 4733).

use crate::g711::{PCMA, PCMU, from_alaw, to_ulaw};
use crate::rtp::{DIGITS, Packet};
use crate::timeline::Timeline;
use crate::{Audio, FRAME_MS};

/// For how many ms, and behind how many packets, a missing packet is awaited.
const REORDER_WAIT_MS: u64 = 60;
const HELD_PACKETS_MAX: usize = 8;
/// A packet that is further behind or ahead than this starts a new sequence (RFC 3550 A.1).
const MISORDER_MAX: u16 = 100;
const DROPOUT_MAX: u16 = 3_000;
/// An end packet that follows another for the same digit within this many ms is a retransmission.
/// Timestamps alone cannot show that, because a media relay that transcodes may change them.
const REPEAT_WITHIN_MS: u64 = 200;

/// A packet that waits for an earlier one.
struct HeldPacket {
    sequence: u16,
    timestamp: u32,
    /// Its PCMU, if it has audio.
    audio: Option<Audio>,
    arrived_at: u64,
}

/// The packet that is next in order.
#[derive(Clone, Copy)]
struct Expected {
    ssrc: u32,
    sequence: u16,
}

/// Identifies a telephone event across its packets.
#[derive(Clone, Copy, PartialEq, Eq)]
struct EventId {
    ssrc: u32,
    timestamp: u32,
    code: u8,
}

/// A packet that marks the end of a telephone event.
struct EndPacket {
    code: u8,
    arrived_at: u64,
}

#[derive(Default)]
pub(crate) struct Receiver {
    pub(crate) timeline: Timeline,
    expected: Option<Expected>,
    /// In the order of their sequence numbers.
    held: Vec<HeldPacket>,
    /// The latest event that has ended.
    ended_event: Option<EventId>,
    /// The latest event packet, if that was an end.
    last_end: Option<EndPacket>,
    /// When the latest packet arrived.
    pub(crate) arrived_at: Option<u64>,
}

impl Receiver {
    /// Handles a packet, and returns the digit that it ends, if any.
    pub(crate) fn on_packet(
        &mut self,
        bytes: &[u8],
        event_payload_type: u8,
        now: u64,
    ) -> Option<char> {
        let packet = Packet::parse(bytes)?;
        self.arrived_at = Some(now);

        let is_event = packet.payload_type == event_payload_type;
        let transcode = |sample: &u8| to_ulaw(from_alaw(*sample));
        let audio = match packet.payload_type {
            _ if is_event => None,
            PCMU => Some(Audio::from(packet.payload)),
            PCMA => Some(packet.payload.iter().map(transcode).collect()),
            _ => None,
        };
        self.insert(&packet, audio, now);

        if is_event {
            self.on_event(&packet, now)
        } else {
            None
        }
    }

    /// Returns the length in ms of the packet loss that directly precedes this packet, or `None` if
    /// the packet does not continue the current sequence. Suppressed silence does not count as
    /// loss, because it leaves no gap in the sequence numbers.
    pub(crate) fn outage_before(&self, bytes: &[u8], now: u64) -> Option<u64> {
        let packet = Packet::parse(bytes)?;
        let expected = self.expected?;
        let missing = packet.sequence.wrapping_sub(expected.sequence);
        if packet.ssrc != expected.ssrc || missing >= DROPOUT_MAX {
            return None;
        }

        let elapsed = now.saturating_sub(self.arrived_at?);
        Some(elapsed.min(u64::from(missing) * FRAME_MS))
    }

    /// Handles a packet of a telephone event. Returns its digit if this is the event's first end.
    fn on_event(&mut self, packet: &Packet<'_>, now: u64) -> Option<char> {
        let &[code, flags] = packet.payload.first_chunk()?;
        let is_end = flags & 0x80 != 0;
        if !is_end {
            self.last_end = None;
            return None;
        }

        let event = EventId {
            ssrc: packet.ssrc,
            timestamp: packet.timestamp,
            code,
        };
        let last_event = self.ended_event.replace(event);
        let last_end = self.last_end.replace(EndPacket {
            code,
            arrived_at: now,
        });
        let is_retransmission = last_event == Some(event)
            || last_end
                .is_some_and(|last| last.code == code && now < last.arrived_at + REPEAT_WITHIN_MS);
        if is_retransmission {
            return None;
        }

        DIGITS
            .get(usize::from(code))
            .map(|digit| char::from(*digit))
    }

    /// Puts a packet in its place in the sequence, and releases the packets that are then due.
    fn insert(&mut self, packet: &Packet<'_>, audio: Option<Audio>, now: u64) {
        let sequence = packet.sequence;
        let expected = self
            .expected
            .filter(|expected| expected.ssrc == packet.ssrc);
        let next = match expected.map(|expected| expected.sequence) {
            // The packet is a duplicate, or too late.
            Some(next) if (1..=MISORDER_MAX).contains(&next.wrapping_sub(sequence)) => return,
            Some(next) if sequence.wrapping_sub(next) < DROPOUT_MAX => next,
            // Digits and comfort noise may have their own SSRC, so they do not restart the
            // sequence.
            _ if audio.is_none() => return self.timeline.on_non_audio_packet(),
            // A new source or a jump restarts the sequence, after all held packets.
            _ => {
                self.release(u64::MAX, now);
                self.timeline.restart();
                self.expected = Some(Expected {
                    ssrc: packet.ssrc,
                    sequence,
                });
                sequence
            }
        };

        let distance = |held: &HeldPacket| held.sequence.wrapping_sub(next);
        if let Err(index) = self
            .held
            .binary_search_by_key(&sequence.wrapping_sub(next), distance)
        {
            let held = HeldPacket {
                sequence,
                timestamp: packet.timestamp,
                audio,
                arrived_at: now,
            };
            self.held.insert(index, held);
        }

        self.release(now, now);
    }

    /// Passes on the packets that are next in order, or whose wait has ended by `cutoff`.
    fn release(&mut self, cutoff: u64, now: u64) {
        while let Some(first) = self.held.first()
            && let Some(expected) = &mut self.expected
        {
            let is_next = first.sequence == expected.sequence;
            let may_wait =
                cutoff < first.arrived_at + REORDER_WAIT_MS && self.held.len() <= HELD_PACKETS_MAX;
            if !is_next && may_wait {
                break;
            }

            let first = self.held.remove(0);
            expected.sequence = first.sequence.wrapping_add(1);
            match &first.audio {
                Some(audio) => self.timeline.push(first.timestamp, audio, is_next, now),
                None => self.timeline.on_non_audio_packet(),
            }
        }
    }

    pub(crate) fn on_tick(&mut self, now: u64) {
        self.release(now, now);
        self.timeline.on_tick(now);
    }
}
