//! Delays the audio of one participant just enough that a frame is ready for each slot.
//!
//! Samples are stored in a ring at their RTP timestamps, so the order of arrival does not matter,
//! and a gap is concealed. The *headroom* of a packet is how far ahead of the playback cursor it
//! arrives, in samples. A packet with negative headroom is late, and moves the cursor back, which
//! lengthens the delay.
//!
//! The smallest headroom is measured over windows of one second. The amount by which it exceeds
//! [`DELAY_MIN`] is *excess delay*, which is removed by skipping frames: quiet ones if possible,
//! and any frame if the excess has outlasted a further window.

use crate::concealer::{Concealer, Received};
use crate::timeline::is_quiet_linear;
use crate::{FRAME_SAMPLES, Samples};

/// The samples that fit: 256 ms.
const CAPACITY: usize = 2_048;
const FRAME: i32 = FRAME_SAMPLES as i32;
/// The shortest delay, in samples.
const DELAY_MIN: i32 = FRAME;
/// The delay is not lengthened beyond this for a packet that a later one has overtaken.
const REORDER_MAX: i32 = 6 * FRAME;
/// The slots over which the needed delay is measured.
const WINDOW_SLOTS: u8 = 50;

pub(crate) struct JitterBuffer {
    samples: Box<[Option<i16>; CAPACITY]>,
    concealer: Box<Concealer>,
    ssrc: Option<u32>,
    /// The timestamp of the next sample to play.
    cursor: u32,
    /// The timestamp of the end of the latest packet.
    end: u32,
    /// The smallest headroom of a packet in the current window.
    headroom_min: Option<i32>,
    /// The slots of the current window that have passed.
    window_position: u8,
    /// The delay that can be removed, in samples. It is measured over the previous window, and any
    /// later packet with less headroom lowers it.
    excess_delay: i32,
    /// Whether the previous window had too few quiet frames to remove its excess delay.
    must_skip_speech: bool,
}

/// Returns the signed number of samples between two RTP timestamps, which wrap.
const fn distance(from: u32, to: u32) -> i32 {
    to.wrapping_sub(from).cast_signed()
}

impl JitterBuffer {
    pub(crate) fn new() -> Self {
        Self {
            samples: Box::new([None; CAPACITY]),
            concealer: Box::new(Concealer::new()),
            ssrc: None,
            cursor: 0,
            end: 0,
            headroom_min: None,
            window_position: 0,
            excess_delay: 0,
            must_skip_speech: false,
        }
    }

    /// Discards the audio that has not been played, and the audio that concealment would repeat.
    pub(crate) fn clear(&mut self) {
        self.samples.fill(None);
        *self.concealer = Concealer::new();
    }

    /// Returns the part of the ring with `length` samples from `timestamp` on, in two slices.
    fn span(&mut self, timestamp: u32, length: usize) -> [&mut [Option<i16>]; 2] {
        let (wrapped, first) = self.samples.split_at_mut(timestamp as usize % CAPACITY);
        let in_first = length.min(first.len());
        [&mut first[..in_first], &mut wrapped[..length - in_first]]
    }

    /// Stores the audio of a packet, and lengthens the delay if the packet is late.
    pub(crate) fn push(
        &mut self,
        ssrc: u32,
        timestamp: u32,
        mut audio: impl ExactSizeIterator<Item = i16>,
    ) {
        let length = audio.len().min(CAPACITY / 2);
        let end = timestamp.wrapping_add(length as u32);
        let headroom = distance(self.cursor, timestamp);
        let headroom_max = (CAPACITY - length) as i32;

        let is_new_source = self.ssrc != Some(ssrc);
        self.ssrc = Some(ssrc);
        if is_new_source || !(-headroom_max..=headroom_max).contains(&headroom) {
            // The timestamps are unrelated to those in the ring, so playback starts afresh.
            self.clear();
            self.cursor = timestamp.wrapping_sub(DELAY_MIN.cast_unsigned());
            self.end = end;
            self.headroom_min = None;
            self.excess_delay = 0;
        } else if headroom < 0 && distance(self.end, end) > 0 {
            // The newest packet is late, so playback restarts with it.
            self.cursor = timestamp;
        } else if headroom < 0 && distance(self.cursor, self.end) < REORDER_MAX {
            // An overtaken packet is late, so the delay grows by one frame.
            self.cursor = self.cursor.wrapping_sub(FRAME.cast_unsigned());
        }

        let headroom = distance(self.cursor, timestamp);
        self.headroom_min = Some(
            self.headroom_min
                .map_or(headroom, |least| least.min(headroom)),
        );
        self.excess_delay = self.excess_delay.min(headroom - DELAY_MIN);
        if distance(self.end, end) > 0 {
            self.end = end;
        }

        // The packet is still behind the cursor, so it cannot be played.
        if headroom < 0 {
            return;
        }

        for part in self.span(timestamp, length) {
            part.fill_with(|| audio.next());
        }
    }

    /// Removes the frame at the cursor, and advances the cursor.
    fn take(&mut self) -> Received {
        let mut frame = [None; FRAME_SAMPLES];
        let [first, wrapped] = self.span(self.cursor, FRAME_SAMPLES);
        let (start, rest) = frame.split_at_mut(first.len());
        start.swap_with_slice(first);
        rest.swap_with_slice(wrapped);

        self.cursor = self.cursor.wrapping_add(FRAME.cast_unsigned());
        frame
    }

    /// Returns the audio of the next slot.
    pub(crate) fn pop(&mut self) -> Samples {
        self.advance_window();
        let frame = self.take_without_excess_delay();
        self.concealer.conceal(&frame)
    }

    /// Counts a slot. At the end of a window, its smallest headroom determines the excess delay.
    fn advance_window(&mut self) {
        self.window_position = (self.window_position + 1) % WINDOW_SLOTS;
        if self.window_position != 0 {
            return;
        }

        self.must_skip_speech = self.excess_delay >= FRAME;
        let headroom_min = self.headroom_min.take();
        self.excess_delay = headroom_min.map_or(0, |headroom| headroom - DELAY_MIN);
    }

    /// Returns the next frame to play, after skipping frames to remove excess delay.
    fn take_without_excess_delay(&mut self) -> Received {
        let is_quiet = |frame: &Received| is_quiet_linear(&frame.map(Option::unwrap_or_default));

        let mut frame = self.take();
        while self.excess_delay >= FRAME && (self.must_skip_speech || is_quiet(&frame)) {
            if !is_quiet(&frame) {
                self.concealer.splice();
            }

            // The cursor moves a frame closer to the packets, including those already measured.
            self.excess_delay -= FRAME;
            self.headroom_min = self.headroom_min.map(|headroom| headroom - FRAME);
            frame = self.take();
        }

        frame
    }
}
