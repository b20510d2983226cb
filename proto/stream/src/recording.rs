//! Turns the RTP of one recording into frames of two tracks, which a member stores.
//!
//! The sources of a recording have unrelated timestamps. Each is anchored at the arrival of its
//! first packet, and later packets are placed by their timestamps. Samples that overlap are added
//! up. A *position* counts samples from the start of the recording, and a slot counts frames.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::g711::{PCMA, PCMU, from_alaw, from_ulaw, to_alaw, to_ulaw};
use crate::rtp::Packet;
use crate::{FRAME_BYTES, FRAME_MS, FRAME_SAMPLES, INBOUND, OUTBOUND, SAMPLES_PER_MS, Samples};

/// No packet is placed further than this many ms from its arrival. Frames are held back for as
/// long, so that late packets still count.
const DRIFT_MAX_MS: u64 = 1_000;
/// Replaces [`DRIFT_MAX_MS`] for a late prompt, whose timestamps need not advance between one
/// prompt and the next.
const PROMPT_DRIFT_MAX_MS: u64 = 100;
/// A packet is sound if its mean amplitude is above this, which is about -42 dBFS.
const SOUND_THRESHOLD: i32 = 256;
/// The most sources that are anchored. A further one replaces the oldest.
const SOURCES_MAX: usize = 64;

/// The bits of a stored frame's first byte. The lowest two say which tracks have audio.
const HAS_TRACK: [u8; 2] = [1, 2];
const IS_ALAW: u8 = 4;
/// The member may have missed packets of this slot, because it was starting or stopping.
const IS_PARTIAL: u8 = 8;

/// One slot of a recording as it is stored: a byte of flags, and a frame of G.711 for each track.
/// A slot of which a member has received nothing is all zeros, as is a hole in a file.
#[derive(Clone, Copy)]
pub struct StoredFrame<'a>(pub &'a [u8; StoredFrame::BYTES]);

impl StoredFrame<'_> {
    /// Its size.
    pub const BYTES: usize = 1 + 2 * FRAME_BYTES;
    /// The number of samples of each track.
    pub const SAMPLES: usize = FRAME_SAMPLES;

    /// Returns the stored frames of this PCMU, as the inbound track. The last is filled up with
    /// silence.
    #[must_use]
    pub fn of_pcmu(pcmu: &[u8]) -> Vec<u8> {
        let mut stored = Vec::new();
        for frame in pcmu.chunks(FRAME_BYTES) {
            let end = stored.len() + StoredFrame::BYTES;
            stored.push(HAS_TRACK[INBOUND]);
            stored.extend(frame);
            stored.resize(end, crate::SILENCE);
        }
        stored
    }

    /// Returns whether the member has received nothing for this slot. Another member may have.
    #[must_use]
    pub const fn is_missing(self) -> bool {
        self.0[0] == 0
    }

    /// Returns whether no other member can have more of this slot.
    #[must_use]
    pub const fn is_complete(self) -> bool {
        !self.is_missing() && self.0[0] & IS_PARTIAL == 0
    }

    /// Returns whether it has more of its slot than another member's frame.
    #[must_use]
    pub fn is_better_than(self, other: Self) -> bool {
        let rank = |frame: Self| {
            let tracks = HAS_TRACK.iter().filter(|flag| frame.0[0] & **flag != 0);
            (frame.is_complete(), tracks.count())
        };
        rank(self) > rank(other)
    }

    /// Returns the samples of the inbound and of the outbound track.
    #[must_use]
    pub fn decode(self) -> [Samples; 2] {
        let flags = self.0[0];
        let decode = if flags & IS_ALAW == 0 {
            from_ulaw
        } else {
            from_alaw
        };

        let mut tracks = [[0; FRAME_SAMPLES]; 2];
        for (track, audio) in self.0[1..].chunks(FRAME_BYTES).enumerate() {
            if flags & HAS_TRACK[track] != 0 {
                for (sample, byte) in tracks[track].iter_mut().zip(audio) {
                    *sample = decode(*byte);
                }
            }
        }
        tracks
    }
}

/// What the audio of a source is to its recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SourceKind {
    /// What an endpoint sends.
    Inbound,
    /// What it receives from a partner, a bot or a room.
    Outbound,
    /// Its prompts, which are on the outbound track and do not end a silence.
    Prompt,
}

/// Relates the timestamps of one RTP stream to positions.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Anchor {
    /// The address from which this member receives it. It is `None` for another member's anchor.
    #[serde(skip)]
    source: Option<SocketAddr>,
    kind: SourceKind,
    ssrc: u32,
    timestamp: u32,
    position: u64,
}

impl Anchor {
    /// Returns the position of one of its packets, unless the timestamp is far from the arrival.
    ///
    /// A packet that deviates too much is moved only as far as the limit, and from twice the limit
    /// on gradually to its arrival. Members have slightly different arrival times, so a jump at a
    /// threshold would move the audio in only one copy, and joining the copies would lose some.
    fn position_of(&self, packet: &Packet<'_>, arrival_ms: &Range<u64>) -> Option<u64> {
        let tolerate = |deviation: u64, limit_ms: u64| {
            let limit = limit_ms * SAMPLES_PER_MS;
            Some(
                deviation
                    .min(limit)
                    .min((3 * limit).checked_sub(deviation)?),
            )
        };
        let lateness_max = match self.kind {
            SourceKind::Prompt => PROMPT_DRIFT_MAX_MS,
            SourceKind::Inbound | SourceKind::Outbound => DRIFT_MAX_MS,
        };

        let position = self.by_timestamp(packet)?;
        let [earliest, latest] = [arrival_ms.start, arrival_ms.end].map(|ms| ms * SAMPLES_PER_MS);
        Some(if position < earliest {
            earliest - tolerate(earliest - position, lateness_max)?
        } else if position > latest {
            latest + tolerate(position - latest, DRIFT_MAX_MS)?
        } else {
            position
        })
    }

    fn by_timestamp(&self, packet: &Packet<'_>) -> Option<u64> {
        let advance = packet.timestamp.wrapping_sub(self.timestamp) as i32;
        self.position.checked_add_signed(advance.into())
    }
}

/// A slot that later packets may still change.
#[derive(Clone)]
struct OpenFrame {
    flags: u8,
    tracks: [Samples; 2],
}

impl OpenFrame {
    const EMPTY: Self = Self {
        flags: 0,
        tracks: [[0; FRAME_SAMPLES]; 2],
    };

    fn store(&self, is_partial: bool, stored: &mut Vec<u8>) {
        let end = stored.len() + StoredFrame::BYTES;
        let is_partial = is_partial && self.flags != 0;
        stored.push(self.flags | if is_partial { IS_PARTIAL } else { 0 });
        for (samples, has_track) in self.tracks.iter().zip(HAS_TRACK) {
            match (self.flags & has_track, self.flags & IS_ALAW) {
                (0, _) => stored.extend([0; FRAME_BYTES]),
                (_, 0) => stored.extend(samples.iter().map(|sample| to_ulaw(*sample))),
                _ => stored.extend(samples.iter().map(|sample| to_alaw(*sample))),
            }
        }
        debug_assert_eq!(stored.len(), end);
    }
}

/// Returns whether a payload has sound. A constant offset of its samples is none.
fn is_sound(payload: &[u8], decode: fn(u8) -> i16) -> bool {
    let samples = || payload.iter().map(|byte| i32::from(decode(*byte)));
    let count = payload.len().max(1) as i32;
    let offset = samples().sum::<i32>() / count;
    let amplitude: i32 = samples().map(|sample| (sample - offset).abs()).sum();
    amplitude > SOUND_THRESHOLD * count
}

/// The audio of a recording that is not stored yet. Its times are ms from the recording's start.
pub struct RecordingBuffer {
    anchors: Vec<Anchor>,
    /// The slot of the first of `frames`. Earlier slots have been taken.
    first_slot: u64,
    frames: VecDeque<OpenFrame>,
    /// The packets of earlier slots may have been sent before this member received any.
    first_complete_slot: u64,
    last_sound_ms: u64,
}

impl RecordingBuffer {
    /// Starts at this time. With the `anchors` of a member that is already recording, both put a
    /// packet at the same position, however far the sender's clock has drifted. Their copies can
    /// then be joined without losing or repeating audio.
    #[must_use]
    pub fn new(start_ms: u64, anchors: &[Anchor]) -> Self {
        let inherited = anchors.iter().take(SOURCES_MAX).map(|anchor| Anchor {
            source: None,
            ..*anchor
        });
        Self {
            anchors: inherited.collect(),
            first_slot: start_ms / FRAME_MS,
            frames: VecDeque::new(),
            first_complete_slot: (start_ms + DRIFT_MAX_MS) / FRAME_MS,
            last_sound_ms: start_ms,
        }
    }

    /// Returns the anchors of its sources.
    #[must_use]
    pub fn anchors(&self) -> &[Anchor] {
        &self.anchors
    }

    /// Returns the slot at which the next frames that are taken begin.
    #[must_use]
    pub const fn first_slot(&self) -> u64 {
        self.first_slot
    }

    /// Returns for how long no source has had sound. Time without packets counts too.
    #[must_use]
    pub const fn silence_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.last_sound_ms)
    }

    fn frame(&mut self, slot: u64) -> Option<&mut OpenFrame> {
        let index = usize::try_from(slot.checked_sub(self.first_slot)?).ok()?;
        if self.frames.len() <= index {
            self.frames.resize(index + 1, OpenFrame::EMPTY);
        }
        self.frames.get_mut(index)
    }

    /// Returns the position of a packet, and anchors its source if its timestamp does not fit.
    fn place(
        &mut self,
        source: SocketAddr,
        kind: SourceKind,
        packet: &Packet<'_>,
        arrival_ms: &Range<u64>,
    ) -> u64 {
        let position_by = |anchor: &Anchor| {
            let is_same_stream = anchor.kind == kind && anchor.ssrc == packet.ssrc;
            is_same_stream.then(|| anchor.position_of(packet, arrival_ms))?
        };

        let mut anchors = self.anchors.iter();
        let known = anchors.position(|anchor| anchor.source == Some(source));
        let continued = match known.map(|index| &self.anchors[index]) {
            Some(anchor) => match position_by(anchor) {
                Some(position) if anchor.by_timestamp(packet) == Some(position) => return position,
                moved => moved,
            },
            // The stream may have arrived from another address so far, or at another member.
            None => self.anchors.iter().rev().find_map(position_by),
        };

        if let Some(index) = known.or((self.anchors.len() == SOURCES_MAX).then_some(0)) {
            self.anchors.remove(index);
        }
        let position = continued.unwrap_or(arrival_ms.start * SAMPLES_PER_MS);
        self.anchors.push(Anchor {
            source: Some(source),
            kind,
            ssrc: packet.ssrc,
            timestamp: packet.timestamp,
            position,
        });
        position
    }

    /// Adds a packet that has arrived at some time within `arrival_ms`. That range is long after a
    /// stall of the node. Anything but G.711 is ignored, so DTMF events are never recorded.
    pub fn on_packet(
        &mut self,
        source: SocketAddr,
        kind: SourceKind,
        packet: &[u8],
        arrival_ms: &Range<u64>,
    ) {
        let Some(packet) = Packet::parse(packet) else {
            return;
        };
        let (decode, law): (fn(u8) -> i16, u8) = match packet.payload_type {
            PCMU => (from_ulaw, 0),
            PCMA => (from_alaw, IS_ALAW),
            _ => return,
        };
        let track = match kind {
            SourceKind::Inbound => INBOUND,
            SourceKind::Outbound | SourceKind::Prompt => OUTBOUND,
        };

        let mut position = self.place(source, kind, &packet, arrival_ms);
        let mut rest = packet.payload;
        while !rest.is_empty() {
            let offset = (position % FRAME_SAMPLES as u64) as usize;
            let (part, next) = rest.split_at(rest.len().min(FRAME_SAMPLES - offset));
            if let Some(frame) = self.frame(position / FRAME_SAMPLES as u64) {
                frame.flags |= HAS_TRACK[track] | law;
                for (sum, byte) in frame.tracks[track][offset..].iter_mut().zip(part) {
                    *sum = sum.saturating_add(decode(*byte));
                }
            }
            position += part.len() as u64;
            rest = next;
        }

        if kind != SourceKind::Prompt && is_sound(packet.payload, decode) {
            self.last_sound_ms = arrival_ms.end;
        }
    }

    /// Notes that the recording has been paused until now. Its slots stay missing, so that a member
    /// that has missed the end of a pause does not hide the audio in another member's copy.
    pub fn on_paused(&mut self, now_ms: u64) {
        self.anchors.clear();
        self.last_sound_ms = now_ms;
    }

    /// Makes the recording at least this long, with missing frames.
    pub fn extend_to(&mut self, length_ms: u64) {
        if let Some(last_slot) = (length_ms / FRAME_MS).checked_sub(1) {
            self.frame(last_slot);
        }
    }

    /// Removes the frames that no packet can change after `now_ms`, and returns them in their
    /// stored form.
    pub fn take_complete(&mut self, now_ms: u64) -> Vec<u8> {
        let end = now_ms.saturating_sub(DRIFT_MAX_MS) / FRAME_MS;
        self.take_until(end.max(self.first_slot), self.first_complete_slot)
    }

    /// Removes all frames at the recording's end, and returns them in their stored form. They are
    /// complete, because a change to another member's copy would be audible and gain nothing.
    pub fn take_all(&mut self) -> Vec<u8> {
        self.take_until(self.end_slot(), self.first_complete_slot)
    }

    /// Like [`Self::take_all`], if this member stops before the recording's end. None of the frames
    /// is complete.
    pub fn take_unfinished(&mut self) -> Vec<u8> {
        self.take_until(self.end_slot(), u64::MAX)
    }

    fn end_slot(&self) -> u64 {
        self.first_slot + self.frames.len() as u64
    }

    fn take_until(&mut self, end: u64, first_complete_slot: u64) -> Vec<u8> {
        let count = self.frames.len().min((end - self.first_slot) as usize);
        let mut stored = Vec::with_capacity(count * StoredFrame::BYTES);
        for (slot, frame) in (self.first_slot..).zip(self.frames.drain(..count)) {
            frame.store(slot < first_complete_slot, &mut stored);
        }
        self.first_slot = end;
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOUD: u8 = 0x90;

    /// Adds the frame with this number from a port, which arrives within `arrival_ms`.
    fn add(buffer: &mut RecordingBuffer, kind: SourceKind, frame: u32, arrival_ms: Range<u64>) {
        let timestamp = (u32::MAX - 200).wrapping_add(frame * 160).to_be_bytes();
        let packet = [&[0x80, PCMU, 0, 0], &timestamp[..], b"ssrc", &[LOUD; 160]].concat();
        buffer.on_packet(([0; 4], kind as u16).into(), kind, &packet, &arrival_ms);
    }

    /// Returns one character for each slot: the track that has sound, `.` or `?` if it is missing.
    fn describe(stored: &[u8]) -> String {
        let describe = |frame: StoredFrame<'_>| match frame.decode().map(|track| track[80]) {
            _ if frame.is_missing() => '?',
            [0, 0] => '.',
            [sample, 0] if sample == from_ulaw(LOUD) => 'i',
            [0, sample] if sample == from_ulaw(LOUD) => 'o',
            _ => '#',
        };
        let (frames, _) = stored.as_chunks();
        frames.iter().map(StoredFrame).map(describe).collect()
    }

    #[test]
    fn packets_are_placed_by_timestamp_despite_reordering_and_wraparound() {
        let mut buffer = RecordingBuffer::new(0, &[]);
        for (frame, at) in [(0, 0), (3, 60), (1, 80)] {
            add(&mut buffer, SourceKind::Inbound, frame, at..at + 20);
        }
        add(&mut buffer, SourceKind::Outbound, 9, 80..100);
        assert_eq!(describe(&buffer.take_all()), "ii?io");
    }

    #[test]
    fn burst_after_a_stall_keeps_its_order_and_length() {
        let mut buffer = RecordingBuffer::new(0, &[]);
        for frame in 0..150 {
            add(&mut buffer, SourceKind::Inbound, frame, 0..3_000);
        }
        assert_eq!(describe(&buffer.take_complete(3_000)), "i".repeat(100));
        assert_eq!(describe(&buffer.take_all()), "i".repeat(50));
    }

    #[test]
    fn pause_is_missing_and_a_later_prompt_starts_at_its_arrival() {
        let mut buffer = RecordingBuffer::new(0, &[]);
        buffer.on_paused(40);
        add(&mut buffer, SourceKind::Prompt, 0, 40..60);
        add(&mut buffer, SourceKind::Prompt, 1, 400..420);
        assert_eq!(buffer.silence_ms(420), 380);
        buffer.extend_to(460);
        let expected = format!("??o{}o??", "?".repeat(17));
        assert_eq!(describe(&buffer.take_all()), expected);
    }

    #[test]
    fn second_member_places_a_fast_sender_like_the_first() {
        let mut first = RecordingBuffer::new(0, &[]);
        add(&mut first, SourceKind::Inbound, 0, 0..20);
        let mut second = RecordingBuffer::new(100, first.anchors());
        add(&mut second, SourceKind::Inbound, 8, 100..120);
        assert_eq!(describe(&second.take_all()), "???i");
    }

    #[test]
    fn members_agree_on_a_sender_whose_timestamps_fall_behind() {
        for stall_ms in (0..4_000).step_by(20) {
            let [first, second] = [0, 20].map(|delay_ms| {
                let mut buffer = RecordingBuffer::new(0, &[]);
                add(&mut buffer, SourceKind::Inbound, 0, 0..20);
                let at = 20 + stall_ms + delay_ms;
                add(&mut buffer, SourceKind::Inbound, 1, at..at + 20);
                describe(&buffer.take_all()).len()
            });
            assert!(first.abs_diff(second) <= 2, "{stall_ms}: {first}, {second}");
        }
    }

    #[test]
    fn burst_after_a_stall_of_the_network_does_not_overlap() {
        let mut buffer = RecordingBuffer::new(0, &[]);
        add(&mut buffer, SourceKind::Inbound, 0, 0..20);
        for frame in 1..75 {
            add(&mut buffer, SourceKind::Inbound, frame, 1_500..1_520);
        }
        assert_eq!(
            describe(&buffer.take_all()).replace('?', ""),
            "i".repeat(75)
        );
    }

    #[test]
    fn frames_at_the_start_and_the_end_of_a_copy_yield_to_another_copy() {
        let record = |start_ms| {
            let mut buffer = RecordingBuffer::new(start_ms, &[]);
            add(&mut buffer, SourceKind::Inbound, 0, 2_000..2_020);
            buffer
        };
        let copies = [
            record(0).take_complete(4_000),
            record(2_000).take_complete(4_000),
            record(0).take_unfinished(),
        ];
        let [whole, starting, stopping] =
            [0, 1, 2].map(|index| StoredFrame(copies[index].last_chunk().unwrap()));
        for partial in [starting, stopping] {
            assert!(whole.is_better_than(partial) && !partial.is_better_than(whole));
            assert!(partial.is_better_than(StoredFrame(&[0; StoredFrame::BYTES])));
        }
    }

    #[test]
    fn end_of_a_recording_stays_with_one_copy() {
        let record = || {
            let mut buffer = RecordingBuffer::new(0, &[]);
            add(&mut buffer, SourceKind::Inbound, 0, 2_000..2_020);
            buffer
        };
        let copies = [record().take_complete(4_000), record().take_all()];
        let [written_earlier, written_at_end] =
            [0, 1].map(|index| StoredFrame(copies[index].last_chunk().unwrap()));
        assert!(!written_earlier.is_better_than(written_at_end));
    }

    #[test]
    fn constant_offset_is_no_sound() {
        assert!(!is_sound(&[LOUD; 160], from_ulaw));
        assert!(is_sound(&[LOUD, LOUD ^ 0x80].repeat(80), from_ulaw));
    }

    #[test]
    fn time_without_packets_takes_no_memory() {
        let mut buffer = RecordingBuffer::new(0, &[]);
        assert!(buffer.take_complete(3_601_000).is_empty());
        add(&mut buffer, SourceKind::Inbound, 0, 3_601_000..3_601_020);
        assert_eq!(buffer.first_slot(), 180_000);
        assert_eq!(describe(&buffer.take_all()), "?".repeat(50) + "i");
    }
}
