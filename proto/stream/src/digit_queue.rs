//! Paces the DTMF digits for one participant as telephone events (RFC 4733).
//!
//! The queue is polled once per 20 ms slot. During a digit it returns an event with a growing
//! duration, and during the gap after it nothing, so that audio is sent.

use std::collections::VecDeque;

use crate::FRAME_SAMPLES;
use crate::rtp::{DIGITS, Event};

/// The maximum number of digits that wait.
const QUEUE_MAX: usize = 64;
/// A digit lasts 160 ms, and 140 ms of audio follow it.
const DIGIT_SLOTS: u16 = 8;
const GAP_SLOTS: u16 = 7;

#[derive(Default)]
pub(crate) struct DigitQueue {
    /// The event codes of the digits. The first is the one being sent.
    codes: VecDeque<u8>,
    /// The slots of the first digit and its gap that have passed.
    elapsed_slots: u16,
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

    pub(crate) fn is_empty(&self) -> bool {
        self.codes.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.codes.clear();
        self.elapsed_slots = 0;
    }

    /// Returns the event that replaces the audio of this slot.
    pub(crate) fn pop(&mut self, slot: u64) -> Option<Event> {
        let code = *self.codes.front()?;
        if self.elapsed_slots == 0 {
            self.start_slot = slot;
        }
        self.elapsed_slots += 1;

        let event = (self.elapsed_slots <= DIGIT_SLOTS).then_some(Event {
            code,
            start_slot: self.start_slot,
            duration: self.elapsed_slots * FRAME_SAMPLES as u16,
            is_start: self.elapsed_slots == 1,
            is_end: self.elapsed_slots == DIGIT_SLOTS,
        });
        if self.elapsed_slots == DIGIT_SLOTS + GAP_SLOTS {
            self.codes.pop_front();
            self.elapsed_slots = 0;
        }
        event
    }
}
