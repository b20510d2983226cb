//! Puts the RTP packets of one track in order, and extracts their audio and DTMF digits.

use crate::Audio;
use crate::g711::{PCMA, PCMU, from_alaw, to_ulaw};
use crate::rtp::{DIGITS, Packet};
use crate::timeline::Timeline;

/// For how many ms, and behind how many packets, a missing packet is awaited.
const REORDER_WAIT: u64 = 60;
const REORDER_MAX: usize = 8;
/// A packet that is further behind or ahead than this starts a new sequence (RFC 3550 A.1).
const MISORDER_MAX: u16 = 100;
const DROPOUT_MAX: u16 = 3_000;
/// An end packet that follows another within this many ms is a retransmission. An engine that
/// transcodes may give it another timestamp.
const REPEAT_WITHIN: u64 = 200;

/// A packet that waits for an earlier one.
struct Held {
    sequence: u16,
    timestamp: u32,
    /// Its PCMU, if it has audio.
    audio: Option<Audio>,
    arrived_at: u64,
}

#[derive(Default)]
pub(crate) struct Receiver {
    pub(crate) timeline: Timeline,
    /// The SSRC, and the sequence number of the next packet.
    next: Option<(u32, u16)>,
    /// In the order of their sequence numbers.
    held: Vec<Held>,
    /// The SSRC, timestamp and code of the latest event that has ended.
    event: Option<(u32, u32, u8)>,
    /// The code and time of the latest event packet, if that was an end.
    last_end: Option<(u8, u64)>,
    /// When the latest packet arrived.
    pub(crate) arrived_at: Option<u64>,
}

impl Receiver {
    /// Handles a packet, and returns the digit that it ends. `events` is their payload type.
    pub(crate) fn on_packet(&mut self, bytes: &[u8], events: u8, now: u64) -> Option<char> {
        let packet = Packet::parse(bytes)?;
        self.arrived_at = Some(now);
        let is_event = packet.payload_type == events;
        let transcode = |sample: &u8| to_ulaw(from_alaw(*sample));
        let audio = match packet.payload_type {
            _ if is_event => None,
            PCMU => Some(Audio::from_slice(packet.payload)),
            PCMA => Some(packet.payload.iter().map(transcode).collect()),
            _ => None,
        };
        self.insert(&packet, audio, now);
        is_event.then(|| self.on_event(&packet, now))?
    }

    /// Returns for how many ms all packets before this one were lost.
    /// Suppressed silence leaves no gap in the sequence.
    pub(crate) fn outage_before(&self, bytes: &[u8], now: u64) -> Option<u64> {
        let (packet, (ssrc, next)) = (Packet::parse(bytes)?, self.next?);
        let missing = packet.sequence.wrapping_sub(next);
        let elapsed = now.saturating_sub(self.arrived_at?);
        (packet.ssrc == ssrc && missing < DROPOUT_MAX)
            .then(|| elapsed.min(u64::from(missing) * crate::FRAME_MS))
    }

    fn on_event(&mut self, packet: &Packet<'_>, now: u64) -> Option<char> {
        let &[code, flags] = packet.payload.first_chunk()?;
        let (event, is_end) = ((packet.ssrc, packet.timestamp, code), flags & 0x80 != 0);
        let last_end = std::mem::replace(&mut self.last_end, is_end.then_some((code, now)));
        let is_repeat = last_end.is_some_and(|(last, at)| last == code && now < at + REPEAT_WITHIN);
        let is_new = is_end && self.event.replace(event) != Some(event) && !is_repeat;
        let digit = DIGITS.get(usize::from(code)).filter(|_| is_new);
        digit.map(|digit| char::from(*digit))
    }

    fn insert(&mut self, packet: &Packet<'_>, audio: Option<Audio>, now: u64) {
        let sequence = packet.sequence;
        let next = self.next.filter(|(ssrc, _)| *ssrc == packet.ssrc);
        let next = match next.map(|(_, next)| next) {
            Some(next) if (1..=MISORDER_MAX).contains(&next.wrapping_sub(sequence)) => return,
            Some(next) if sequence.wrapping_sub(next) < DROPOUT_MAX => next,
            // Digits and comfort noise may have their own source.
            _ if audio.is_none() => return self.timeline.on_pause(),
            _ => {
                self.release(u64::MAX, now);
                self.timeline.restart();
                self.next.insert((packet.ssrc, sequence)).1
            }
        };
        let distance = |one: &Held| one.sequence.wrapping_sub(next);
        if let Err(at) = (self.held).binary_search_by_key(&sequence.wrapping_sub(next), distance) {
            let held = Held {
                sequence,
                timestamp: packet.timestamp,
                audio,
                arrived_at: now,
            };
            self.held.insert(at, held);
        }
        self.release(now, now);
    }

    /// Passes on the packets that are next in order, or whose wait has ended by `time`.
    fn release(&mut self, time: u64, now: u64) {
        while let (Some(first), Some((_, next))) = (self.held.first(), &mut self.next) {
            let is_next = first.sequence == *next;
            if !is_next && time < first.arrived_at + REORDER_WAIT && self.held.len() <= REORDER_MAX
            {
                break;
            }
            let first = self.held.remove(0);
            *next = first.sequence.wrapping_add(1);
            match &first.audio {
                Some(audio) => self.timeline.push(first.timestamp, audio, is_next, now),
                None => self.timeline.on_pause(),
            }
        }
    }

    pub(crate) fn on_tick(&mut self, now: u64) {
        self.release(now, now);
        self.timeline.on_tick(now);
    }
}
