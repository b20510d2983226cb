//! 8 kHz PCM audio: G.711 conversion, tones and WAV writing.

use std::f64::consts::TAU;

pub(super) use callring_stream::g711::to_ulaw;
pub use callring_stream::g711::{from_alaw, from_ulaw};

/// The sample rate in Hz.
pub const RATE: u32 = 8_000;

/// Generates `count` samples of a sine tone. 0 Hz gives silence.
pub fn tone(hz: u32, count: u32) -> Vec<i16> {
    let sample = |at| (TAU * f64::from(hz) * f64::from(at) / f64::from(RATE)).sin() * 6_000.0;
    (0..count).map(|at| sample(at) as i16).collect()
}

/// Encodes samples as a mono 16-bit WAV file.
#[must_use]
pub fn wav(samples: &[i16]) -> Vec<u8> {
    interleaved_wav(samples, 1)
}

pub(super) fn interleaved_wav(samples: &[i16], channels: u8) -> Vec<u8> {
    let length = u32::try_from(samples.len() * 2).unwrap_or(u32::MAX);
    let mut file = Vec::with_capacity(44 + samples.len() * 2);
    file.extend(b"RIFF");
    file.extend(length.saturating_add(36).to_le_bytes());
    file.extend(b"WAVEfmt \x10\0\0\0\x01\0");
    file.extend([channels, 0]);
    let rates = [RATE, RATE * 2 * u32::from(channels)];
    file.extend(rates.into_iter().flat_map(u32::to_le_bytes));
    file.extend([2 * channels, 0]);
    file.extend(b"\x10\0data");
    file.extend(length.to_le_bytes());
    file.extend(samples.iter().flat_map(|sample| sample.to_le_bytes()));
    file
}
