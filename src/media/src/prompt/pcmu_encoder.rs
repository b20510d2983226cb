//! Converts mono audio at any sample rate to 8 kHz PCMU, block by block.
//!
//! An output sample usually lies between two input samples. It is computed from the input around it
//! with a low-pass filter, which also removes the frequencies that 8 kHz cannot represent. The
//! filter is precomputed for [`PHASES`] offsets between two input samples.

use std::f64::consts::PI;

use callring_webhooks::audio::pcm::{RATE, to_ulaw};

/// The cutoff of the anti-aliasing filter, as a share of the lower sample rate: 3,650 Hz at 8 kHz.
const CUTOFF: f64 = 0.456_25;
/// The filter's half-width, in samples at [`RATE`].
const HALF_WIDTH: u32 = 16;
/// The number of phases of the polyphase filter.
const PHASES: u32 = 64;

/// Keeps eight partial sums, because the compiler may not reorder one sum to vectorise it.
fn dot_product(samples: &[f32], taps: &[f32]) -> f32 {
    let (chunks, rest) = samples.as_chunks::<8>();
    let (tap_chunks, tap_rest) = taps.as_chunks::<8>();

    let mut sums = [0.0; 8];
    for (chunk, tap_chunk) in chunks.iter().zip(tap_chunks) {
        sums = std::array::from_fn(|index| sums[index] + chunk[index] * tap_chunk[index]);
    }

    let products = rest.iter().zip(tap_rest).map(|(left, right)| left * right);
    products.chain(sums).sum()
}

/// Resamples with a Hann-windowed sinc filter. Call `push` for each block, and then `finish`.
pub(super) struct PcmuEncoder {
    rate: u32,
    /// The taps for each phase.
    filters: Vec<Vec<f32>>,
    /// The input that is still needed, and the number of samples that were discarded before it.
    pending: Vec<f32>,
    discarded: u64,
    output: Vec<u8>,
}

impl PcmuEncoder {
    pub(super) fn new(rate: u32) -> Self {
        let half_width = (HALF_WIDTH * rate).div_ceil(RATE);
        let band = 2.0 * CUTOFF * f64::from(rate.min(RATE)) / f64::from(rate);
        let weight = |offset: f64| {
            let angle = PI * band * offset;
            let window = (PI * offset / f64::from(half_width)).cos();
            (band * angle.sin() / angle * (1.0 + window) / 2.0) as f32
        };

        // Evaluate in the middle of each phase, which avoids dividing by zero.
        let filter = |phase: u32| -> Vec<f32> {
            let middle = f64::from(half_width - 1) + (f64::from(phase) + 0.5) / f64::from(PHASES);
            let taps = (0..2 * half_width).map(|tap| weight(f64::from(tap) - middle));
            taps.collect()
        };

        let (filters, delay) = match rate {
            RATE => (vec![vec![1.0]], 0),
            _ => ((0..PHASES).map(filter).collect(), half_width as usize - 1),
        };

        Self {
            rate,
            filters,
            pending: vec![0.0; delay],
            discarded: 0,
            output: Vec::new(),
        }
    }

    pub(super) const fn rate(&self) -> u32 {
        self.rate
    }

    /// Returns the number of samples that have been encoded.
    pub(super) const fn encoded(&self) -> usize {
        self.output.len()
    }

    /// Adds interleaved samples from -1 to 1, and mixes their channels.
    pub(super) fn push(&mut self, samples: &[f32], channels: usize) {
        let mix = |frame: &[f32]| frame.iter().sum::<f32>() / frame.len() as f32;
        self.pending.extend(samples.chunks_exact(channels).map(mix));

        let [rate, output_rate, phases] = [self.rate, RATE, PHASES].map(u64::from);
        loop {
            // The next output sample lies at `position / output_rate` in the input. The quotient
            // selects the input samples, and the remainder the phase.
            let position = self.output.len() as u64 * rate;
            let start = (position / output_rate - self.discarded) as usize;
            let taps = &self.filters[(position % output_rate * phases / output_rate) as usize];
            let Some(window) = self.pending.get(start..start + taps.len()) else {
                self.pending.drain(..start);
                self.discarded += start as u64;
                return;
            };

            let sample = dot_product(window, taps);
            self.output.push(to_ulaw((sample * 32_768.0) as i16));
        }
    }

    /// Returns the PCMU samples.
    pub(super) fn finish(mut self) -> Vec<u8> {
        self.push(&vec![0.0; self.filters[0].len() / 2], 1);
        self.output
    }
}
