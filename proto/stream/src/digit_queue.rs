//! Paces the DTMF digits for one line as telephone events (RFC 4733).

use std::collections::VecDeque;

use crate::FRAME_BYTES;
use crate::rtp::{DIGITS, Event};

/// The maximum number of digits that wait.
const QUEUE_MAX: usize = 64;
/// A digit lasts 160 ms, and 140 ms of audio follow it.
const DIGIT_SLOTS: u16 = 8;
const GAP_SLOTS: u16 = 7;

#[derive(Default)]
pub(crate) struct DigitQueue {
    codes: VecDeque<u8>,
    /// The slots of the first digit and its gap that have passed.
    elapsed: u16,
    /// The slot in which the first digit has started.
    start_slot: u64,
}

impl DigitQueue {
    /// Returns false if this is no digit, or if the queue is full.
    pub(crate) fn push(&mut self, digit: char) -> bool {
        if self.codes.len() >= QUEUE_MAX {
            return false;
        }

        let digit = digit.to_ascii_uppercase();
        let Some(code) = DIGITS.iter().position(|known| char::from(*known) == digit) else {
            return false;
        };

        self.codes.push_back(code as u8);
        true
    }

    pub(crate) fn clear(&mut self) {
        self.codes.clear();
        self.elapsed = 0;
    }

    /// Returns the event that replaces the audio of this slot.
    pub(crate) fn pop(&mut self, slot: u64) -> Option<Event> {
        let code = *self.codes.front()?;
        if self.elapsed == 0 {
            self.start_slot = slot;
        }
        self.elapsed += 1;

        let event = (self.elapsed <= DIGIT_SLOTS).then_some(Event {
            code,
            start_slot: self.start_slot,
            duration: self.elapsed * FRAME_BYTES as u16,
            is_start: self.elapsed == 1,
            is_end: self.elapsed == DIGIT_SLOTS,
        });
        if self.elapsed == DIGIT_SLOTS + GAP_SLOTS {
            self.codes.pop_front();
            self.elapsed = 0;
        }
        event
    }
}
