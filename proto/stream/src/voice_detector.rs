//! Classifies short blocks of audio as speech or other sound.
//!
//! The neural detector alone takes loud noise, DTMF and ringback for voice. A block must therefore
//! also exceed the line's noise floor, and a voiced one must have more harmonics than a dual tone.
//! A cough passes those tests too, so speech begins only with blocks that also have a pitch.

use std::collections::VecDeque;
use std::f32::consts::TAU;
use std::ops::RangeInclusive;
use std::sync::LazyLock;

use earshot::Detector;

use crate::Upsampler;

/// The samples and the duration of one block.
pub(crate) const BLOCK: usize = 128;
pub(crate) const BLOCK_MS: u64 = 16;
/// The spectrum covers two blocks, from 125 Hz to 3.4 kHz in steps of 31.25 Hz.
const WINDOW: usize = 2 * BLOCK;
const FIRST_BIN: usize = 4;
const BINS: usize = 104;
/// The noise floor is the power that a tenth of this many blocks stay below.
const FLOOR_BLOCKS: usize = 160;
/// Speech exceeds the floor by this factor, which is 5 dB, and this power, which is -54 dBFS.
const ABOVE_FLOOR: f32 = 3.2;
const POWER_MIN: f32 = 4_300.0;
/// A voice below this power, which is -46 dBFS, is assumed to be in the background.
const VOICED_POWER_MIN: f32 = 27_000.0;
/// Loud speech exceeds this power, which is -33 dBFS.
const LOUD_POWER_MIN: f32 = 540_000.0;
/// A harmonic exceeds the noise at its frequency and the spectrum's median by this factor, and is
/// within 33 dB of the strongest.
const ABOVE_NOISE: f32 = 8.0;
const BELOW_STRONGEST: f32 = 2_000.0;
/// A DTMF digit or a ringback tone has at most this many harmonics.
const TONE_HARMONICS_MAX: usize = 2;
/// The lowest score of the neural detector that counts as a voice.
const SCORE_MIN: f32 = 0.5;
/// The noise's spectrum is the mean of about this many quiet blocks.
const NOISE_BLOCKS: u32 = 32;
/// After the first [`NOISE_BLOCKS`] quiet blocks, only one in this many updates the noise's
/// spectrum.
const NOISE_STRIDE: u32 = 3;
/// Speech starts with this many voiced blocks in a row. The edges of tones make shorter runs.
const ONSET_BLOCKS: usize = 5;
/// This many of them have a pitch.
const ONSET_PITCHED_BLOCKS: usize = 3;
/// The periods of a voice in samples, from 400 Hz down to 62.5 Hz.
const PERIODS: RangeInclusive<usize> = 20..=BLOCK;
/// A block has a pitch if its correlation with the audio one period earlier exceeds this.
const CORRELATION_MIN: f32 = 0.7;
/// A pure tone has this share of the spectrum's power within [`TONE_BINS`] of its peak.
const TONE_SHARE_MIN: f32 = 0.85;
const TONE_BINS: usize = 2;

pub(crate) type Block = [i16; BLOCK];
type Spectrum = [f32; BINS];

/// Returns the number of blocks that last this long.
pub(crate) const fn blocks(ms: u64) -> usize {
    ms.div_ceil(BLOCK_MS) as usize
}

/// The Hann window, and the coefficient of each bin for Goertzel's algorithm.
static TABLES: LazyLock<([f32; WINDOW], [f32; BINS])> = LazyLock::new(|| {
    let cosine = |index: usize| (TAU * index as f32 / WINDOW as f32).cos();
    (
        std::array::from_fn(|index| 0.5 - 0.5 * cosine(index)),
        std::array::from_fn(|bin| 2.0 * cosine(FIRST_BIN + bin)),
    )
});

/// What a block contains, from the weakest evidence of speech to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sound {
    /// Audio at the noise floor, or audio that the neural detector does not take for a voice.
    Other,
    /// A consonant, a tone or noise. It is speech only next to a voiced block.
    Unvoiced,
    Voiced,
    /// Voiced, and louder than the usual echo of a prompt.
    Loud,
}

/// The analysis of one block.
#[derive(Clone, Copy)]
struct Analysis {
    power: f32,
    sound: Sound,
    has_pitch: bool,
}

pub(crate) struct VoiceDetector {
    /// The neural detector, which takes audio at 16 kHz.
    network: Box<Detector>,
    upsampler: Upsampler,
    /// The latest two blocks, over which power and spectrum are measured.
    window: [i16; WINDOW],
    /// The latest blocks, oldest first.
    recent: VecDeque<Analysis>,
    /// The power that speech exceeds.
    threshold: f32,
    /// The mean spectrum of the quiet blocks.
    noise: Spectrum,
    /// The number of quiet blocks so far.
    quiet_blocks: u32,
}

/// Returns the power in each bin, by Goertzel's algorithm.
fn spectrum(window: &[i16; WINDOW]) -> Spectrum {
    let (hann, coefficients) = &*TABLES;
    let mut last = [0.0; BINS];
    let mut before = [0.0; BINS];

    for (sample, weight) in window.iter().zip(hann) {
        let input = f32::from(*sample) * weight;
        for bin in 0..BINS {
            let next = input + coefficients[bin] * last[bin] - before[bin];
            before[bin] = std::mem::replace(&mut last[bin], next);
        }
    }

    std::array::from_fn(|bin| {
        last[bin].powi(2) + before[bin].powi(2) - coefficients[bin] * last[bin] * before[bin]
    })
}

/// Returns the number of peaks that stand out in the spectrum.
fn count_harmonics(spectrum: Spectrum, noise: &Spectrum) -> usize {
    let strongest = spectrum.into_iter().fold(0.0, f32::max);
    let mut partitioned = spectrum;
    let median = nth_smallest(&mut partitioned, BINS / 2);

    let is_peak = |&bin: &usize| {
        let least = (noise[bin].max(median) * ABOVE_NOISE).max(strongest / BELOW_STRONGEST);
        spectrum[bin] > least.max(spectrum[bin - 1]).max(spectrum[bin + 1])
    };
    (1..BINS - 1).filter(is_peak).count()
}

fn nth_smallest(values: &mut [f32], index: usize) -> f32 {
    let (_, nth, _) = values.select_nth_unstable_by(index, f32::total_cmp);
    *nth
}

/// Returns the mean square of the samples, without their DC offset.
fn power(samples: &[i16]) -> f32 {
    let values = || samples.iter().map(|sample| f32::from(*sample));
    let count = samples.len() as f32;
    let mean = values().sum::<f32>() / count;
    values().map(|value| (value - mean).powi(2)).sum::<f32>() / count
}

/// Keeps eight partial sums, because the compiler may not reorder one sum to vectorise it.
fn dot_product(left: &[f32], right: &[f32]) -> f32 {
    let mut sums = [0.0; 8];
    for (left, right) in left.as_chunks::<8>().0.iter().zip(right.as_chunks::<8>().0) {
        sums = std::array::from_fn(|index| sums[index] + left[index] * right[index]);
    }
    sums.iter().sum()
}

/// Returns whether the window's second block repeats the audio of one pitch period earlier.
fn has_pitch(window: &[i16; WINDOW]) -> bool {
    let mean = window.iter().copied().map(f32::from).sum::<f32>() / WINDOW as f32;
    let samples = window.map(|sample| f32::from(sample) - mean);
    let latest = &samples[BLOCK..];
    let energy = dot_product(latest, latest);
    let earlier = |lag: usize| &samples[BLOCK - lag..][..BLOCK];

    // A rumble also resembles its recent past, but a period includes a change of sign.
    let lags = (1..=BLOCK).map(|lag| (lag, dot_product(latest, earlier(lag))));
    lags.skip_while(|(_, product)| *product >= 0.0)
        .filter(|(lag, product)| PERIODS.contains(lag) && *product > 0.0)
        .any(|(lag, product)| {
            product > CORRELATION_MIN * (energy * dot_product(earlier(lag), earlier(lag))).sqrt()
        })
}

impl VoiceDetector {
    pub(crate) fn new() -> Self {
        Self {
            network: Detector::default_boxed(),
            upsampler: Upsampler::default(),
            window: [0; WINDOW],
            recent: VecDeque::with_capacity(FLOOR_BLOCKS),
            threshold: POWER_MIN,
            noise: [0.0; BINS],
            quiet_blocks: 0,
        }
    }

    /// Classifies the next block, and updates the noise floor.
    pub(crate) fn push(&mut self, block: &Block) {
        self.window.copy_within(BLOCK.., 0);
        self.window[BLOCK..].copy_from_slice(block);
        let power = power(&self.window);
        let upsampled = block.map(|sample| self.upsampler.push(sample));
        let score = self.network.predict_i16(upsampled.as_flattened());

        // The floor is too high at first if the audio begins with speech.
        let is_floor_known = self.recent.len() >= FLOOR_BLOCKS / 4;
        let is_quiet = power < POWER_MIN || (is_floor_known && power < self.threshold);
        if is_quiet {
            self.update_noise();
        }

        let sound = if is_quiet || score < SCORE_MIN {
            Sound::Other
        } else if power < VOICED_POWER_MIN
            || count_harmonics(spectrum(&self.window), &self.noise) <= TONE_HARMONICS_MAX
        {
            Sound::Unvoiced
        } else if power < LOUD_POWER_MIN {
            Sound::Voiced
        } else {
            Sound::Loud
        };

        if self.recent.len() == FLOOR_BLOCKS {
            self.recent.pop_front();
        }
        self.recent.push_back(Analysis {
            power,
            sound,
            has_pitch: sound >= Sound::Voiced && has_pitch(&self.window),
        });
        self.update_threshold();
    }

    fn update_noise(&mut self) {
        self.quiet_blocks += 1;
        if self.quiet_blocks > NOISE_BLOCKS && !self.quiet_blocks.is_multiple_of(NOISE_STRIDE) {
            return;
        }

        let count = self.quiet_blocks.min(NOISE_BLOCKS) as f32;
        for (mean, latest) in self.noise.iter_mut().zip(spectrum(&self.window)) {
            *mean += (latest - *mean) / count;
        }
    }

    fn update_threshold(&mut self) {
        let mut powers = [0.0; FLOOR_BLOCKS];
        let count = self.recent.len();
        for (power, block) in powers.iter_mut().zip(&self.recent) {
            *power = block.power;
        }
        let floor = nth_smallest(&mut powers[..count], count / 10);
        self.threshold = POWER_MIN.max(floor * ABOVE_FLOOR);
    }

    pub(crate) fn latest_power(&self) -> f32 {
        self.recent.back().map_or(0.0, |block| block.power)
    }

    /// Returns the sound of the latest blocks, newest first, judged by the current noise floor.
    pub(crate) fn sounds(&self) -> impl Iterator<Item = Sound> {
        let sound = |block: &Analysis| {
            if block.power < self.threshold {
                Sound::Other
            } else {
                block.sound
            }
        };
        self.recent.iter().rev().map(sound)
    }

    /// Returns how many blocks ago speech has last been found to start or continue, if that is
    /// within the latest `count`. `weakest` gives the sound that counts as speech at each age.
    ///
    /// Earlier blocks are examined again, because they are judged by the current noise floor. If
    /// the audio begins with a word, that floor is measured only after the word.
    pub(crate) fn onset_age(
        &self,
        count: usize,
        weakest: impl Fn(usize) -> Sound,
    ) -> Option<usize> {
        let mut run = 0;
        let mut pitched = 0;
        let latest = self.sounds().zip(self.recent.iter().rev()).take(count);
        for (age, (sound, block)) in latest.enumerate() {
            if sound < weakest(age) {
                (run, pitched) = (0, 0);
                continue;
            }

            run += 1;
            pitched += usize::from(block.has_pitch);
            if run >= ONSET_BLOCKS && pitched >= ONSET_PITCHED_BLOCKS {
                return Some(age);
            }
        }
        None
    }

    /// Returns the frequency of the latest block, if that is a pure tone.
    pub(crate) fn tone_hz(&self) -> Option<f32> {
        if self.latest_power() < VOICED_POWER_MIN {
            return None;
        }

        let spectrum = spectrum(&self.window);
        let peak = (0..BINS).max_by(|one, other| spectrum[*one].total_cmp(&spectrum[*other]))?;
        let near = peak.saturating_sub(TONE_BINS)..BINS.min(peak + TONE_BINS + 1);
        let power: f32 = spectrum[near.clone()].iter().sum();
        let moment: f32 = near
            .map(|bin| (FIRST_BIN + bin) as f32 * spectrum[bin])
            .sum();

        let is_pure = power >= TONE_SHARE_MIN * spectrum.iter().sum::<f32>();
        is_pure.then(|| moment / power * 8_000.0 / WINDOW as f32)
    }
}
