//! Generates a ringback tone: 425 Hz for 1 s, then 4 s of silence (ITU-T E.180).

use std::f64::consts::TAU;

use crate::{FRAME_MS, FRAME_SAMPLES, SAMPLES_PER_MS, Samples};

const HZ: f64 = 425.0;
const AMPLITUDE: f64 = 6_000.0;
const TONE_FRAMES: usize = 1_000 / FRAME_MS as usize;
const CYCLE_FRAMES: usize = 5 * TONE_FRAMES;

#[derive(Default)]
pub(crate) struct Ringback {
    /// The index of the next frame in the cycle of tone and silence.
    frame: usize,
}

impl Ringback {
    /// Returns the audio of the next slot.
    pub(crate) fn pop(&mut self) -> Samples {
        let frame = self.frame;
        self.frame = (frame + 1) % CYCLE_FRAMES;
        if frame >= TONE_FRAMES {
            return [0; _];
        }

        std::array::from_fn(|offset| {
            let seconds = (frame * FRAME_SAMPLES + offset) as f64 / (1_000 * SAMPLES_PER_MS) as f64;
            (AMPLITUDE * (TAU * HZ * seconds).sin()) as i16
        })
    }
}
