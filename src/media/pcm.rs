//! 8 kHz PCM audio: G.711 conversion, WAV reading and writing, and resampling.

use std::f64::consts::{PI, TAU};

use hound::{SampleFormat, WavReader};

/// The sample rate in Hz.
pub const RATE: u32 = 8_000;
/// The cutoff frequency in Hz of the anti-aliasing filter.
const CUTOFF: f64 = 3_650.0;
/// The filter's half-width, in samples at [`RATE`].
const HALF_WIDTH: u32 = 16;
/// The number of phases of the polyphase filter.
const PHASES: u32 = 64;
const RATE_MAX: u32 = 192_000;

/// Decodes a PCMU sample.
#[must_use]
pub fn from_ulaw(byte: u8) -> i16 {
    let byte = !byte;
    let size = (((i16::from(byte & 15) << 3) + 0x84) << ((byte >> 4) & 7)) - 0x84;
    if byte & 0x80 == 0 { size } else { -size }
}

fn to_ulaw(sample: i16) -> u8 {
    let size = sample.unsigned_abs().min(32_635) + 0x84;
    let segment = size.ilog2() - 7;
    let step = (size >> (segment + 3)) as u8 & 15;
    !(u8::from(sample < 0) << 7 | (segment as u8) << 4 | step)
}

/// Decodes a PCMA sample.
#[must_use]
pub fn from_alaw(byte: u8) -> i16 {
    let byte = byte ^ 0x55;
    let step = (i16::from(byte & 15) << 4) + 8;
    let size = match (byte >> 4) & 7 {
        0 => step,
        segment => (step + 0x100) << (segment - 1),
    };
    if byte & 0x80 == 0 { -size } else { size }
}

/// Generates `count` samples of a sine tone. 0 Hz gives silence.
pub(crate) fn tone(hz: u32, count: u32) -> Vec<i16> {
    let sample = |at| (TAU * f64::from(hz) * f64::from(at) / f64::from(RATE)).sin() * 6_000.0;
    (0..count).map(|at| sample(at) as i16).collect()
}

/// Encodes samples as a mono 16-bit WAV file.
#[must_use]
pub fn wav(samples: &[i16]) -> Vec<u8> {
    let mut file = wav_header(1, 2, samples.len());
    file.extend(samples.iter().flat_map(|sample| sample.to_le_bytes()));
    file
}

/// Returns the WAV header for `count` samples of `width` bytes, with capacity reserved for them.
fn wav_header(format: u16, width: u16, count: usize) -> Vec<u8> {
    let bytes = count * usize::from(width);
    let length = u32::try_from(bytes).unwrap_or(u32::MAX);
    let mut file = Vec::with_capacity(44 + bytes);
    file.extend(b"RIFF");
    file.extend(length.saturating_add(36).to_le_bytes());
    file.extend(b"WAVEfmt \x10\0\0\0");
    file.extend([format, 1].into_iter().flat_map(u16::to_le_bytes));
    let rates = [RATE, RATE * u32::from(width)];
    file.extend(rates.into_iter().flat_map(u32::to_le_bytes));
    file.extend([width, 8 * width].into_iter().flat_map(u16::to_le_bytes));
    file.extend(b"data");
    file.extend(length.to_le_bytes());
    file
}

/// Converts a linear PCM WAV to 8 kHz PCMU, the quality that UAs get anyway. An engine probes
/// linear PCM for embedded formats, which takes 25 ms at the start of each playback. Returns `None`
/// for other formats, which the engine may support.
pub(super) fn to_pcmu_wav(file: &[u8]) -> Option<Vec<u8>> {
    let reader = WavReader::new(file).ok()?;
    let spec = reader.spec();
    if !(RATE..=RATE_MAX).contains(&spec.sample_rate) {
        return None;
    }
    // Streamed files, such as synthesised speech, declare a wrong length.
    let samples: Vec<f32> = match spec.sample_format {
        SampleFormat::Float => reader.into_samples().map_while(Result::ok).collect(),
        SampleFormat::Int => {
            let full = (f32::from(spec.bits_per_sample) - 1.0).exp2();
            let samples = reader.into_samples::<i32>().map_while(Result::ok);
            samples.map(|sample| sample as f32 / full).collect()
        }
    };
    let frames = samples.chunks_exact(usize::from(spec.channels).max(1));
    let mixed = frames.map(|frame| frame.iter().sum::<f32>() / frame.len() as f32);
    let samples = downsample(mixed.collect(), spec.sample_rate);
    let mut file = wav_header(7, 1, samples.len());
    file.extend(samples.iter().map(|one| to_ulaw((one * 32_768.0) as i16)));
    (!samples.is_empty()).then_some(file)
}

/// Downsamples from `rate` to [`RATE`] with a Hann-windowed sinc filter.
fn downsample(samples: Vec<f32>, rate: u32) -> Vec<f32> {
    if rate == RATE {
        return samples;
    }
    let reach = (HALF_WIDTH * rate).div_ceil(RATE);
    let band = 2.0 * CUTOFF / f64::from(rate);
    let weight = |offset: f64| {
        let (angle, window) = (PI * band * offset, (PI * offset / f64::from(reach)).cos());
        (band * angle.sin() / angle * (1.0 + window) / 2.0) as f32
    };
    // Evaluate in the middle of each phase, which avoids dividing by zero.
    let filter = |phase: u32| -> Vec<f32> {
        let middle = f64::from(reach - 1) + (f64::from(phase) + 0.5) / f64::from(PHASES);
        let taps = (0..2 * reach).map(|tap| weight(f64::from(tap) - middle));
        taps.collect()
    };
    let filters: Vec<Vec<f32>> = (0..PHASES).map(filter).collect();
    let padded = [vec![0.0; reach as usize - 1], samples].concat();
    let [rate, ours, phases] = [rate, RATE, PHASES].map(u64::from);
    let count = (padded.len() as u64 + 1 - u64::from(reach)) * ours / rate;
    let sample = |at: u64| {
        let (whole, phase) = (at * rate / ours, at * rate % ours * phases / ours);
        let pairs = padded[whole as usize..]
            .iter()
            .zip(&filters[phase as usize]);
        pairs.map(|(sample, weight)| sample * weight).sum()
    };
    (0..count).map(sample).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use hound::{WavSpec, WavWriter};

    use super::*;

    /// Returns one second of a tone at half scale, after conversion to PCMU.
    fn converted_tone(
        hz: u32,
        (sample_rate, channels, bits_per_sample): (u32, u16, u16),
    ) -> Vec<f64> {
        let spec = WavSpec {
            channels,
            sample_rate,
            bits_per_sample,
            sample_format: SampleFormat::Int,
        };
        let mut file = Cursor::new(Vec::new());
        let mut writer = WavWriter::new(&mut file, spec).unwrap();
        for at in 0..sample_rate * u32::from(channels) {
            let angle = TAU * f64::from(hz) * f64::from(at / u32::from(channels));
            let sample = (angle / f64::from(sample_rate)).sin() * f64::from(1 << bits_per_sample);
            writer.write_sample((sample / 4.0) as i32).unwrap();
        }
        writer.finalize().unwrap();
        let file = to_pcmu_wav(file.get_ref()).unwrap();
        assert_eq!((file[20], file.len()), (7, 44 + RATE as usize));
        let samples = file[44..].iter().map(|byte| from_ulaw(*byte));
        samples.map(|one| f64::from(one) / 16_384.0).collect()
    }

    /// Returns the RMS difference from a tone of this amplitude, ignoring both ends.
    fn noise(samples: &[f64], hz: u32, amplitude: f64) -> f64 {
        let expected =
            |at: usize| amplitude * (TAU * f64::from(hz) * at as f64 / f64::from(RATE)).sin();
        let errors = (100..7_900).map(|at| (samples[at] - expected(at)).powi(2));
        (errors.sum::<f64>() / 7_800.0).sqrt()
    }

    #[test]
    fn downsampling_keeps_the_voice_band_without_aliasing() {
        let kinds = [(8_000, 1, 16), (16_000, 1, 8), (22_050, 1, 16)];
        for kind in kinds.into_iter().chain([(44_100, 2, 16), (48_000, 2, 24)]) {
            for hz in [310, 1_010, 3_010] {
                assert!(
                    noise(&converted_tone(hz, kind), hz, 1.0) < 0.03,
                    "{hz} {kind:?}"
                );
            }
            assert!(kind.0 == RATE || noise(&converted_tone(4_700, kind), 0, 0.0) < 0.01);
        }
    }

    #[test]
    fn pcmu_round_trips() {
        for level in (0..=255).map(from_ulaw) {
            assert_eq!(from_ulaw(to_ulaw(level)), level);
        }
        assert_eq!([i16::MIN, i16::MAX].map(to_ulaw), [0, 0x80]);
    }

    #[test]
    fn corrupt_wav_header_causes_no_large_output() {
        let whole = wav(&tone(400, 100));
        for (at, byte) in (0..44).flat_map(|at| [0, 1, 0x7f, 0xff].map(|byte| (at, byte))) {
            let mut file = whole.clone();
            file[at] = byte;
            assert!(to_pcmu_wav(&file).is_none_or(|converted| converted.len() <= 2 * whole.len()));
            assert_eq!(to_pcmu_wav(&whole[..at]), None);
        }
    }
}
