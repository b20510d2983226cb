//! Encodes and decodes G.711: PCMU (μ-law) and PCMA (A-law).
//!
//! A code has a sign bit, three bits that select a logarithmic *segment*, and four bits for the
//! *step* within that segment. PCMU adds a bias of 0x84 to the magnitude and inverts all bits. PCMA
//! inverts every other bit, with the mask 0x55.

/// The RTP payload type of PCMU.
pub(crate) const PCMU: u8 = 0;
/// The RTP payload type of PCMA.
pub(crate) const PCMA: u8 = 8;

/// The level of each PCMU code. Every received sample is decoded, at least to detect silence.
static ULAW_LEVELS: [i16; 256] = {
    let mut levels = [0; _];
    let mut code = 0;
    while code < levels.len() {
        let byte = !(code as u8);
        let amplitude = (((((byte & 15) as i16) << 3) + 0x84) << ((byte >> 4) & 7)) - 0x84;
        levels[code] = if byte & 0x80 == 0 {
            amplitude
        } else {
            -amplitude
        };
        code += 1;
    }
    levels
};

/// Decodes a PCMU sample.
#[inline]
#[must_use]
pub fn from_ulaw(byte: u8) -> i16 {
    ULAW_LEVELS[usize::from(byte)]
}

/// Returns the three bits of the segment and the four of the step, for an amplitude of at least
/// 128.
///
/// They are the exponent and the leading mantissa bits of the amplitude as a float. The compiler
/// vectorises that conversion, but not a logarithm and a variable shift.
#[inline]
fn segment_and_step(amplitude: u16) -> u8 {
    const SHIFT: u32 = f32::MANTISSA_DIGITS - 5;
    (f32::from(amplitude)
        .to_bits()
        .wrapping_sub(128_f32.to_bits())
        >> SHIFT) as u8
}

/// Encodes a sample in PCMU.
#[inline]
#[must_use]
pub fn to_ulaw(sample: i16) -> u8 {
    let amplitude = sample.unsigned_abs().min(32_635) + 0x84;
    !(u8::from(sample < 0) << 7 | segment_and_step(amplitude))
}

/// Decodes a PCMA sample.
#[inline]
#[must_use]
pub fn from_alaw(byte: u8) -> i16 {
    let byte = byte ^ 0x55;
    let step = (i16::from(byte & 15) << 4) + 8;
    let amplitude = match (byte >> 4) & 7 {
        0 => step,
        segment => (step + 0x100) << (segment - 1),
    };
    if byte & 0x80 == 0 {
        -amplitude
    } else {
        amplitude
    }
}

/// Encodes a sample in PCMA.
#[inline]
#[must_use]
pub fn to_alaw(sample: i16) -> u8 {
    let amplitude = sample.unsigned_abs().min(32_767);
    let magnitude = match amplitude {
        ..0x100 => (amplitude >> 4) as u8,
        _ => segment_and_step(amplitude),
    };
    (u8::from(sample >= 0) << 7 | magnitude) ^ 0x55
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pcma_round_trips() {
        assert!((0..=255).all(|byte| to_alaw(from_alaw(byte)) == byte));
    }

    #[test]
    fn every_size_has_the_segment_and_step_of_its_leading_bits() {
        for size in 128..=i16::MAX.unsigned_abs() {
            let segment = size.ilog2() - 7;
            let step = (size >> (segment + 3)) as u8 & 15;
            assert_eq!(segment_and_step(size), (segment as u8) << 4 | step);
        }
    }

    #[test]
    fn pcmu_round_trips() {
        for level in (0..=255).map(from_ulaw) {
            assert_eq!(from_ulaw(to_ulaw(level)), level);
        }
        assert_eq!([i16::MIN, i16::MAX].map(to_ulaw), [0, 0x80]);
    }
}
