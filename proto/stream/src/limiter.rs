//! Lowers the gain of a mix that would otherwise be clipped. It adds no delay.
//!
//! Each frame gets a target gain from its peak. The gain moves to that target along a straight line
//! within the frame, and recovers slowly over the following frames.

use crate::{FRAME_SAMPLES, Samples, Sum};

/// The largest sample of G.711, so a single talker never engages the limiter.
const THRESHOLD: f32 = 32_256.0;
/// The peak of limited audio.
const CEILING: f32 = 31_000.0;
/// The factor by which the gain recovers per 20 ms frame: 13 dB per second.
const RELEASE: f32 = 1.03;

pub(crate) struct Limiter {
    /// The gain at the end of the last frame.
    gain: f32,
}

impl Default for Limiter {
    fn default() -> Self {
        Self { gain: 1.0 }
    }
}

impl Limiter {
    pub(crate) fn limit(&mut self, sum: &Sum) -> Samples {
        let peak = sum.iter().fold(1, |peak, sample| sample.abs().max(peak)) as f32;
        let start_gain = self.gain;
        if start_gain >= 1.0 && peak <= THRESHOLD {
            return sum.map(|sample| sample as i16);
        }

        let target_gain = (CEILING / peak).min(start_gain * RELEASE).min(1.0);
        self.gain = target_gain;

        // The gain takes the whole frame to change, unless an early peak needs a steeper attack.
        let mut slope = (target_gain - start_gain) / FRAME_SAMPLES as f32;
        for (sample, steps) in sum.iter().zip(1_u16..) {
            let amplitude = sample.abs() as f32;
            if amplitude * start_gain > CEILING {
                slope = slope.min((CEILING / amplitude - start_gain) / f32::from(steps));
            }
        }

        std::array::from_fn(|index| {
            let gain = (start_gain + slope * (index + 1) as f32).max(target_gain.min(start_gain));
            (sum[index] as f32 * gain) as i16
        })
    }
}
