//! 8 kHz PCM audio: G.711 conversion, tones and WAV writing.

use std::f64::consts::TAU;

/// The sample rate in Hz.
pub const RATE: u32 = 8_000;

/// Decodes a PCMU sample.
#[must_use]
pub fn from_ulaw(byte: u8) -> i16 {
    let byte = !byte;
    let size = (((i16::from(byte & 15) << 3) + 0x84) << ((byte >> 4) & 7)) - 0x84;
    if byte & 0x80 == 0 { size } else { -size }
}

/// Encodes a sample in PCMU.
pub(super) fn to_ulaw(sample: i16) -> u8 {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pcmu_round_trips() {
        for level in (0..=255).map(from_ulaw) {
            assert_eq!(from_ulaw(to_ulaw(level)), level);
        }
        assert_eq!([i16::MIN, i16::MAX].map(to_ulaw), [0, 0x80]);
    }
}
