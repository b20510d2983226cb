//! Samples at 8 kHz: out of G.711, into a WAV. Must not know whose they are.

use std::f64::consts::TAU;

/// Samples a second.
pub const RATE: u32 = 8_000;

/// A sample of PCMU.
#[must_use]
pub fn from_ulaw(byte: u8) -> i16 {
    let byte = !byte;
    let size = (((i16::from(byte & 15) << 3) + 0x84) << ((byte >> 4) & 7)) - 0x84;
    if byte & 0x80 == 0 { size } else { -size }
}

/// A sample of PCMA.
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

/// So many samples of a note; of 0 Hz, silence.
pub(crate) fn note(hz: u32, count: u32) -> Vec<i16> {
    let sample = |at| (TAU * f64::from(hz) * f64::from(at) / f64::from(RATE)).sin() * 6_000.0;
    (0..count).map(|at| sample(at) as i16).collect()
}

/// The file: one channel, 16 bits.
#[must_use]
pub fn wav(samples: &[i16]) -> Vec<u8> {
    let length = u32::try_from(samples.len() * 2).unwrap_or(u32::MAX);
    let mut file = Vec::with_capacity(44 + samples.len() * 2);
    file.extend(b"RIFF");
    file.extend(length.saturating_add(36).to_le_bytes());
    file.extend(b"WAVEfmt \x10\0\0\0\x01\0\x01\0");
    file.extend([RATE, RATE * 2].into_iter().flat_map(u32::to_le_bytes));
    file.extend(b"\x02\0\x10\0data");
    file.extend(length.to_le_bytes());
    file.extend(samples.iter().flat_map(|sample| sample.to_le_bytes()));
    file
}
