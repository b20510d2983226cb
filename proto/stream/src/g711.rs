//! The two variants of G.711.

/// The RTP payload type of PCMU.
pub(crate) const PCMU: u8 = 0;
/// The RTP payload type of PCMA.
pub(crate) const PCMA: u8 = 8;

/// Decodes a PCMU sample.
#[must_use]
pub fn from_ulaw(byte: u8) -> i16 {
    let byte = !byte;
    let size = (((i16::from(byte & 15) << 3) + 0x84) << ((byte >> 4) & 7)) - 0x84;
    if byte & 0x80 == 0 { size } else { -size }
}

/// Encodes a sample in PCMU.
#[must_use]
pub fn to_ulaw(sample: i16) -> u8 {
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

/// Encodes a sample in PCMA.
#[must_use]
pub fn to_alaw(sample: i16) -> u8 {
    let size = sample.unsigned_abs().min(32_767);
    let segment = (size | 0xff).ilog2() - 7;
    let step = (size >> (segment.max(1) + 3)) as u8 & 15;
    (u8::from(sample >= 0) << 7 | (segment as u8) << 4 | step) ^ 0x55
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pcma_round_trips() {
        assert!((0..=255).all(|byte| to_alaw(from_alaw(byte)) == byte));
    }

    #[test]
    fn pcmu_round_trips() {
        for level in (0..=255).map(from_ulaw) {
            assert_eq!(from_ulaw(to_ulaw(level)), level);
        }
        assert_eq!([i16::MIN, i16::MAX].map(to_ulaw), [0, 0x80]);
    }
}
