//! 8 kHz PCM audio: G.711 conversion, tones and WAV writing.

use std::f64::consts::TAU;

pub use callring_stream::g711::to_ulaw;
pub use callring_stream::g711::{from_alaw, from_ulaw};

/// The sample rate in Hz.
pub const RATE: u32 = 8_000;
/// The length of [`wav_header`].
pub const WAV_HEADER: u64 = 44;

/// Generates `count` samples of a sine tone. 0 Hz gives silence.
pub fn tone(hz: u32, count: u32) -> Vec<i16> {
    let sample = |at| (TAU * f64::from(hz) * f64::from(at) / f64::from(RATE)).sin() * 6_000.0;
    (0..count).map(|at| sample(at) as i16).collect()
}

/// Encodes samples as a mono 16-bit WAV file.
#[must_use]
pub fn wav(samples: &[i16]) -> Vec<u8> {
    let mut file = wav_header(2 * samples.len() as u64, 1);
    file.extend(samples.iter().flat_map(|sample| sample.to_le_bytes()));
    file
}

/// Returns the header of a WAV file with this many bytes of samples.
pub(crate) fn wav_header(bytes: u64, channels: u8) -> Vec<u8> {
    wav_header_at(RATE, bytes, channels)
}

/// Like [`wav_header`], for another sample rate.
pub(crate) fn wav_header_at(rate: u32, bytes: u64, channels: u8) -> Vec<u8> {
    let length = u32::try_from(bytes).unwrap_or(u32::MAX);

    // The RIFF length counts the 36 bytes of header that follow it.
    let mut header = b"RIFF".to_vec();
    header.extend(length.saturating_add(36).to_le_bytes());

    // A `fmt ` chunk of 16 bytes for PCM: channels, samples and bytes per second, bytes per frame.
    header.extend(b"WAVEfmt \x10\0\0\0\x01\0");
    header.extend([channels, 0]);
    let rates = [rate, rate * 2 * u32::from(channels)];
    header.extend(rates.into_iter().flat_map(u32::to_le_bytes));
    header.extend([2 * channels, 0]);

    // 16 bits per sample end that chunk.
    header.extend(b"\x10\0data");
    header.extend(length.to_le_bytes());
    header
}

/// Returns the duration of this many bytes of samples.
pub fn duration_ms(bytes: u64, channels: u8) -> u64 {
    bytes * 1_000 / (2 * u64::from(RATE) * u64::from(channels))
}
