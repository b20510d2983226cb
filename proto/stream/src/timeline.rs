//! Turns the RTP packets of one track into a continuous series of 20 ms frames.
//!
//! The consumer, such as a voice bot, needs audio without gaps, because it detects the end of
//! speech by silence. Each packet is therefore placed in time by its RTP timestamp, and a gap in
//! the timestamps becomes silence.
//!
//! If no packet arrives, either the sender suppresses silence or its network has stalled. In the
//! first case silence is generated soon. In the second the audio is still to come, so the timeline
//! waits longer. Speech that arrives after its time has been filled is still passed on. The output
//! is then ahead, and later silence is omitted to make up for it.
//!
//! Silence is generated in whole frames. Otherwise the end of each later packet would wait for the
//! next one to complete its frame.
//!
//! The methods take `now` in ms. All other times are in samples since the session was created.

use std::collections::VecDeque;

use crate::g711::from_ulaw;
use crate::{FRAME_SAMPLES, Frame, SAMPLES_PER_MS, SILENCE};

/// One millisecond, in samples.
const MS: i64 = SAMPLES_PER_MS as i64;
/// Silence is generated after this long without a packet, if the sender may be suppressing it.
const SILENCE_AFTER: i64 = 200 * MS;
/// The wait before generated silence if the sender's speech has broken off, and the sender has
/// never suppressed silence.
const STALL_MAX: i64 = 1_000 * MS;
/// Generated silence stays this far behind the clock, to leave room for a packet in flight.
const JITTER: i64 = 60 * MS;
/// If all packets are later than `SILENCE_AFTER` for this long, the sender's clock has slipped.
const SLIP_AFTER: i64 = 300 * MS;
/// The most silence that is generated for one gap. A longer gap follows a stall of this node, and
/// its rest is skipped.
const GAP_MAX: i64 = 2_000 * MS;
/// Audio is quiet if its mean amplitude is at most this, which is about -42 dBFS.
const QUIET_MAX: usize = 256;

pub(crate) fn is_quiet(samples: &[u8]) -> bool {
    let levels = samples
        .iter()
        .map(|sample| from_ulaw(*sample).unsigned_abs());
    levels.map(usize::from).sum::<usize>() <= QUIET_MAX * samples.len()
}

pub(crate) fn is_quiet_linear(samples: &[i16]) -> bool {
    let levels = samples.iter().map(|sample| sample.unsigned_abs());
    levels.map(usize::from).sum::<usize>() <= QUIET_MAX * samples.len()
}

/// Removes up to one frame from a queue of PCMU, and pads it with silence.
pub(crate) fn take_frame(queue: &mut VecDeque<u8>) -> Frame {
    let length = queue.len().min(FRAME_SAMPLES);
    let (front, back) = queue.as_slices();
    let from_front = front.len().min(length);

    let mut frame = [SILENCE; FRAME_SAMPLES];
    frame[..from_front].copy_from_slice(&front[..from_front]);
    frame[from_front..length].copy_from_slice(&back[..length - from_front]);
    queue.drain(..length);
    frame
}

/// Returns the start of the frame that contains `time`.
const fn frame_start(time: i64) -> i64 {
    time - time.rem_euclid(FRAME_SAMPLES as i64)
}

/// The end of the latest packet, which relates RTP timestamps to the session's time.
#[derive(Clone, Copy)]
struct Anchor {
    timestamp: u32,
    time: i64,
}

#[derive(Default)]
pub(crate) struct Timeline {
    /// The PCMU that has not been returned as frames yet.
    samples: VecDeque<u8>,
    /// The time that all samples so far would fill if they were played back to back.
    output_end: i64,
    /// The time up to which there is audio or silence. It is below `output_end` after late speech.
    covered_until: i64,
    /// The time of the latest frame.
    last_frame: i64,
    anchor: Option<Anchor>,
    /// When the latest packet arrived.
    arrived_at: i64,
    /// Since when all packets have been late.
    late_since: Option<i64>,
    /// Whether the latest packet was speech.
    is_speaking: bool,
    /// Whether the sender has ever omitted packets.
    suppresses_silence: bool,
}

impl Timeline {
    /// Notes that the timestamps of the next packet are unrelated to the previous ones.
    pub(crate) const fn restart(&mut self) {
        self.anchor = None;
    }

    /// Notes a packet that replaces audio, such as a digit or comfort noise.
    pub(crate) const fn on_non_audio_packet(&mut self) {
        self.is_speaking = false;
    }

    /// Appends silence up to this time.
    fn fill_until(&mut self, time: i64) {
        let count = (time - self.output_end).clamp(0, GAP_MAX);
        self.samples
            .extend(std::iter::repeat_n(SILENCE, count as usize));
        self.output_end = self.output_end.max(time);
        self.covered_until = self.covered_until.max(time);
    }

    /// Returns the time at which a packet of this length begins, and tracks whether it is late.
    fn locate(&mut self, timestamp: u32, length: i64, now: i64) -> i64 {
        let gap = |anchor: Anchor| i64::from(timestamp.wrapping_sub(anchor.timestamp) as i32);
        let start_by_arrival = frame_start(now - length);

        let Some(anchor) = self.anchor.filter(|anchor| gap(*anchor) >= 0) else {
            // There is no earlier packet to count from, or the timestamp has jumped back. The
            // packet continues the audio so far if that is recent, and otherwise ends about now.
            let is_continuous = now - length <= self.covered_until + JITTER;
            return if is_continuous {
                self.covered_until
            } else {
                start_by_arrival
            };
        };

        // A jump in the timestamps must not place audio in the future.
        let latest_start = frame_start(now).max(anchor.time);
        let start = (anchor.time + gap(anchor)).min(latest_start);

        let is_late = start + length + SILENCE_AFTER < now;
        if !is_late {
            self.late_since = None;
            return start;
        }
        let late_since = *self.late_since.get_or_insert(now);
        if now - late_since < SLIP_AFTER {
            return start;
        }

        // All packets have been late for a while, so the sender's clock has slipped.
        self.late_since = None;
        start_by_arrival
    }

    /// Adds the audio of a packet. `is_next` is true if no packet before it is missing.
    pub(crate) fn push(&mut self, timestamp: u32, audio: &[u8], is_next: bool, now: u64) {
        let now = now as i64 * MS;
        let length = audio.len() as i64;
        let has_gap = self
            .anchor
            .is_some_and(|anchor| anchor.timestamp != timestamp);
        // Consecutive packets with a gap in their timestamps show silence suppression.
        self.suppresses_silence |= is_next && has_gap && self.is_speaking;

        let start = self.locate(timestamp, length, now);
        self.anchor = Some(Anchor {
            timestamp: timestamp.wrapping_add(length as u32),
            time: start + length,
        });
        self.arrived_at = now;
        self.is_speaking = !is_quiet(audio);

        self.fill_until(start);
        // Quiet audio is omitted while the output is ahead, which makes up for late speech.
        if self.is_speaking || self.output_end <= start + JITTER {
            self.samples.extend(audio);
            self.output_end += length;
        }
        self.covered_until = self.covered_until.max(start + length);
    }

    /// Generates silence if no packet has arrived for long enough.
    pub(crate) fn on_tick(&mut self, now: u64) {
        let now = now as i64 * MS;
        let may_be_stalled = self.is_speaking && !self.suppresses_silence;
        let wait = if may_be_stalled {
            STALL_MAX
        } else {
            SILENCE_AFTER
        };

        if now >= self.arrived_at + wait {
            self.fill_until(frame_start(now - JITTER));
        }
    }

    /// Returns the next frame, and its time in ms. Late speech has the time of the frame before it.
    pub(crate) fn pop_frame(&mut self) -> Option<(u64, Frame)> {
        let queued = self.samples.len();
        if queued < FRAME_SAMPLES {
            return None;
        }

        self.last_frame = self.last_frame.max(self.covered_until - queued as i64);
        Some(((self.last_frame / MS) as u64, take_frame(&mut self.samples)))
    }
}
