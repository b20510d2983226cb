//! Delays the audio of one participant just enough that a frame is ready for each slot.
//!
//! Samples are stored at their RTP timestamps, so the order of arrival does not matter, and a gap
//! is concealed. A late packet lengthens the delay. If no packet has needed the extra delay for a
//! second, it is removed again, if possible during silence.

use crate::concealer::{Concealer, Received};
use crate::timeline::is_quiet_linear;
use crate::{FRAME_BYTES, Samples};

/// The samples that fit: 256 ms.
const CAPACITY: usize = 2_048;
const FRAME: i32 = FRAME_BYTES as i32;
/// The shortest delay, in samples.
const DELAY_MIN: i32 = FRAME;
/// The delay is not lengthened beyond this for a packet that a later one has overtaken.
const REORDER_MAX: i32 = 6 * FRAME;
/// The slots over which the needed delay is measured.
const WINDOW: u8 = 50;

pub(crate) struct JitterBuffer {
    samples: Box<[Option<i16>; CAPACITY]>,
    concealer: Box<Concealer>,
    ssrc: Option<u32>,
    /// The timestamp of the next sample to play.
    cursor: u32,
    /// The timestamp of the end of the latest packet.
    end: u32,
    /// The shortest wait of a packet in the current window.
    least_wait: Option<i32>,
    /// The slots of that window so far.
    slots: u8,
    /// The delay that the last window did not need.
    excess: i32,
    /// Whether the window before it had excess delay too.
    is_overdue: bool,
}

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
            least_wait: None,
            slots: 0,
            excess: 0,
            is_overdue: false,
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

    pub(crate) fn push(
        &mut self,
        ssrc: u32,
        timestamp: u32,
        mut audio: impl ExactSizeIterator<Item = i16>,
    ) {
        let length = audio.len().min(CAPACITY / 2);
        let end = timestamp.wrapping_add(length as u32);
        let wait = distance(self.cursor, timestamp);
        let limit = (CAPACITY - length) as i32;

        let is_new_source = self.ssrc != Some(ssrc);
        self.ssrc = Some(ssrc);
        if is_new_source || !(-limit..=limit).contains(&wait) {
            self.clear();
            self.cursor = timestamp.wrapping_sub(DELAY_MIN.cast_unsigned());
            self.end = end;
            self.least_wait = None;
            self.excess = 0;
        } else if wait < 0 && distance(self.end, end) > 0 {
            // The newest packet is late, so playback restarts with it.
            self.cursor = timestamp;
        } else if wait < 0 && distance(self.cursor, self.end) < REORDER_MAX {
            // An overtaken packet is late, so the delay grows by one frame.
            self.cursor = self.cursor.wrapping_sub(FRAME.cast_unsigned());
        }

        let wait = distance(self.cursor, timestamp);
        self.least_wait = Some(self.least_wait.map_or(wait, |least| least.min(wait)));
        self.excess = self.excess.min(wait - DELAY_MIN);
        if distance(self.end, end) > 0 {
            self.end = end;
        }
        if wait < 0 {
            return;
        }

        for part in self.span(timestamp, length) {
            part.fill_with(|| audio.next());
        }
    }

    /// Removes the frame at the cursor, and advances the cursor.
    fn take(&mut self) -> Received {
        let mut frame = [None; FRAME_BYTES];
        let [first, wrapped] = self.span(self.cursor, FRAME_BYTES);
        let (start, rest) = frame.split_at_mut(first.len());
        start.swap_with_slice(first);
        rest.swap_with_slice(wrapped);

        self.cursor = self.cursor.wrapping_add(FRAME.cast_unsigned());
        frame
    }

    /// Returns the audio of the next slot.
    pub(crate) fn pop(&mut self) -> Samples {
        self.slots = (self.slots + 1) % WINDOW;
        if self.slots == 0 {
            self.is_overdue = self.excess >= FRAME;
            self.excess = self.least_wait.take().map_or(0, |wait| wait - DELAY_MIN);
        }

        let is_quiet = |frame: &Received| is_quiet_linear(&frame.map(Option::unwrap_or_default));
        let mut frame = self.take();
        while self.excess >= FRAME && (self.is_overdue || is_quiet(&frame)) {
            if !is_quiet(&frame) {
                self.concealer.splice();
            }
            self.excess -= FRAME;
            self.least_wait = self.least_wait.map(|wait| wait - FRAME);
            frame = self.take();
        }

        self.concealer.conceal(&frame)
    }
}
