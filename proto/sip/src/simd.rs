//! SIMD helpers for the parser: finding control characters and measuring runs of a character class.
//!
//! Each helper compares 16 bytes at once and turns the result into a bit mask, whose lowest bit is
//! the first byte. Counting its trailing zeros or ones then gives a position. An unsigned "at most"
//! is written as `bytes.min(limit) == bytes`.

use wide::u8x16;

/// The number of bytes that [`controls`] examines at once.
pub(super) const BLOCK: usize = 64;

/// The bit just past a 16-byte window. Setting it makes `trailing_zeros` return 16 for no match.
const WINDOW_END: u32 = 1 << 16;

/// Returns a bit mask of the bytes in `block` that are at most CR (line ends, NUL, tab and other
/// control characters). The lowest bit is the first byte.
#[inline(always)]
pub(super) fn controls(block: &[u8; BLOCK]) -> u64 {
    let last = u8x16::splat(b'\r');
    let mask = |bytes: &[u8; 16]| {
        let bytes = u8x16::from_array(*bytes);
        u64::from(bytes.min(last).simd_eq(bytes).to_bitmask())
    };

    match block.as_chunks().0 {
        [a, b, c, d] => mask(a) | mask(b) << 16 | mask(c) << 32 | mask(d) << 48,
        _ => 0,
    }
}

/// The index of the first `byte` in `window`, or 16 if there is none.
#[inline(always)]
pub(super) fn position(window: &[u8; 16], byte: u8) -> usize {
    let same = u8x16::from_array(*window).simd_eq(u8x16::splat(byte));
    (same.to_bitmask() | WINDOW_END).trailing_zeros() as usize
}

/// The length of the common prefix of `window` and `text`.
#[inline(always)]
pub(super) fn matching_len(window: &[u8; 16], text: &[u8; 16]) -> usize {
    let same = u8x16::from_array(*window).simd_eq(u8x16::from_array(*text));
    same.to_bitmask().trailing_ones() as usize
}

/// Whether `byte` is an ASCII letter, digit, hyphen or dot. Every character class of the parser
/// includes these.
pub(super) const fn is_common(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.')
}

/// The number of leading bytes of `window` that are [common](is_common).
#[inline(always)]
pub(super) fn common_len(window: &[u8; 16]) -> usize {
    let bytes = u8x16::from_array(*window);
    let within = |bytes: u8x16, first, last| {
        let nearest = bytes.max(u8x16::splat(first)).min(u8x16::splat(last));
        nearest.simd_eq(bytes)
    };

    // Setting bit 5 maps upper case to lower case.
    let letters = within(bytes | u8x16::splat(0x20), b'a', b'z');
    // The one byte between the dot and the digits is the slash.
    let slash = bytes.simd_eq(u8x16::splat(b'/'));
    let others = within(bytes, b'-', b'9') & !slash;
    (letters | others).to_bitmask().trailing_ones() as usize
}

/// The number of leading bytes of `window` that are neither white space nor control characters.
#[inline(always)]
pub(super) fn visible_len(window: &[u8; 16]) -> usize {
    let bytes = u8x16::from_array(*window);
    let invisible = bytes.min(u8x16::splat(b' ')).simd_eq(bytes);
    (invisible.to_bitmask() | WINDOW_END).trailing_zeros() as usize
}

/// The number of leading bytes of `window` that are not quotes, backslashes or control characters.
#[inline(always)]
pub(super) fn qdtext_len(window: &[u8; 16]) -> usize {
    let bytes = u8x16::from_array(*window);
    let special = bytes.simd_eq(u8x16::splat(b'"')) | bytes.simd_eq(u8x16::splat(b'\\'));
    let controls = bytes.min(u8x16::splat(0x1f)).simd_eq(bytes);
    ((special | controls).to_bitmask() | WINDOW_END).trailing_zeros() as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_mask_has_a_bit_per_control_character() {
        for at in 0..BLOCK {
            for byte in 0..=u8::MAX {
                let mut block = [u8::MAX; BLOCK];
                block[at] = byte;
                assert_eq!(controls(&block), u64::from(byte <= b'\r') << at, "{byte}");
            }
        }
    }

    #[test]
    fn simd_spans_match_scalar_predicates() {
        for at in 0..16 {
            for byte in 0..=u8::MAX {
                let mut window = *b"azAZ09-.mM5yY18b";
                window[at] = byte;
                let until = |stays: bool| if stays { 16 } else { at };
                assert_eq!(
                    common_len(&window),
                    until(is_common(byte)),
                    "{byte} at {at}"
                );
                assert_eq!(visible_len(&window), until(byte > b' '), "{byte} at {at}");
                let plain = byte >= b' ' && !matches!(byte, b'"' | b'\\');
                assert_eq!(qdtext_len(&window), until(plain), "{byte} at {at}");
            }
        }
    }
}
