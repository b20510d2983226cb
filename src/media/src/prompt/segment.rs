//! Cuts a prompt into overlapping segments, each of which fits into one command datagram for the
//! media engine.
//!
//! An engine has no queue of prompts, so each segment replaces the previous one at a *boundary*.
//! The audio after the boundary is played only if no replacement arrives, as during a takeover.

use std::time::Duration;

use super::AudioFile;
use super::matroska::MatroskaWriter;
use crate::engine::Engine;

/// Positions in a prompt are counted in frames of this length.
pub(super) const FRAME_MS: u32 = 20;
pub(super) const FRAME: Duration = Duration::from_millis(FRAME_MS as u64);
const FRAME_SAMPLES: usize = 160;
/// The audio pauses for this long at a boundary, so that a late replacement repeats no packet.
pub(super) const BOUNDARY_PAUSE_MS: u8 = 60;
/// An engine reads a block this long before it sends it.
const READ_AHEAD_MS: u8 = 50;
/// The samples after a boundary that a resampler needs to complete the packet before it.
const RESAMPLER_DELAY: usize = 40;

/// The dimensions of segments, in frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentSize {
    /// The distance between boundaries.
    stride: u32,
    /// The audio after a boundary.
    overlap: u32,
}

impl SegmentSize {
    /// Fills a UDP datagram. The stride is a multiple of the usual packet times.
    pub(super) const FULL: Self = Self {
        stride: 240,
        overlap: 140,
    };
    /// Fits into an IP packet of 1,500 bytes.
    pub(super) const UNFRAGMENTED: Self = Self {
        stride: 5,
        overlap: 1,
    };

    /// Returns the size of the segments that reach `engine`.
    pub(super) fn for_engine(engine: &Engine) -> Self {
        if engine.segment_path.drops_fragments() {
            Self::UNFRAGMENTED
        } else {
            Self::FULL
        }
    }

    /// Returns whether one segment holds all of `audio` from frame `start`.
    pub(super) fn holds(self, audio: &AudioFile, start: u32) -> bool {
        audio.duration_ms().div_ceil(FRAME_MS) <= start + self.stride + self.overlap
    }
}

/// A part of a prompt, as a file for an engine.
pub(super) struct Segment {
    pub(super) file: Vec<u8>,
    /// The frame at which the next segment starts, unless this is the last.
    pub(super) boundary: Option<u32>,
}

impl Segment {
    /// Returns the segment that starts at frame `start`. Boundaries do not depend on `start`, so
    /// that an engine with `--player-cache` gets the same segments for all calls.
    pub(super) fn cut(audio: &AudioFile, start: u32, size: SegmentSize) -> Self {
        let is_last = size.holds(audio, start);
        let boundary = (!is_last).then(|| (start + 1).next_multiple_of(size.stride));
        let end = boundary.map_or(u32::MAX, |boundary| boundary + size.overlap);

        let mut writer = MatroskaWriter::default();
        let frames = audio.bytes.chunks(FRAME_SAMPLES).skip(start as usize);
        for (position, frame) in (start..end).zip(frames) {
            if Some(position) == boundary {
                let (head, rest) = frame.split_at(RESAMPLER_DELAY);
                writer.push_with_duration(head, READ_AHEAD_MS + BOUNDARY_PAUSE_MS);
                writer.push(rest);
            } else {
                writer.push(frame);
            }
        }

        let file = writer.finish(audio.format);
        Self { file, boundary }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::ng::DATAGRAM_MAX;

    #[test]
    fn segments_fit_their_datagram_and_reach_the_end() {
        let limits = [
            (SegmentSize::FULL, DATAGRAM_MAX - 1_000),
            (SegmentSize::UNFRAGMENTED, 1_150),
        ];
        for (size, limit) in limits {
            for duration_ms in [1, 120, 121, 7_600, 7_601, 12_400, 12_401, 60_000] {
                let audio = AudioFile::silence(duration_ms);
                let (mut start, mut bytes) = (Some(0), 0);

                while let Some(frame) = start {
                    let segment = Segment::cut(&audio, frame, size);
                    assert!(segment.file.len() <= limit, "{}", segment.file.len());
                    assert!(frame * FRAME_MS < duration_ms);
                    bytes += segment.file.len();
                    start = segment.boundary;
                }
                assert!(bytes > audio.bytes.len());
            }
        }
    }
}
