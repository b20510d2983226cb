//! Converts audio from 8 kHz to 16 kHz, the rate of voice detectors and recognisers.

/// One side of a half-band filter, from its centre, in units of 2^-15: a Kaiser-windowed sinc.
const TAPS: [i32; 8] = [20_704, -6_432, 3_342, -1_908, 1_081, -574, 269, -98];

/// Doubles the sample rate of consecutive audio, with a delay of 1 ms.
#[derive(Default)]
pub struct Upsampler {
    /// The latest input samples, oldest first.
    recent: [i32; 2 * TAPS.len()],
}

impl Upsampler {
    /// Takes one sample, and returns the next two.
    pub fn push(&mut self, sample: i16) -> [i16; 2] {
        const CENTRE: usize = TAPS.len();
        self.recent.copy_within(1.., 0);
        self.recent[2 * CENTRE - 1] = sample.into();

        // The filter is symmetric, so each tap applies to two samples around the centre.
        let mut sum = 0;
        for (distance, tap) in TAPS.iter().enumerate() {
            let pair = self.recent[CENTRE - 1 - distance] + self.recent[CENTRE + distance];
            sum += i64::from(tap * pair);
        }
        let between = (sum >> 15).clamp(i16::MIN.into(), i16::MAX.into());
        [self.recent[CENTRE - 1] as i16, between as i16]
    }
}
