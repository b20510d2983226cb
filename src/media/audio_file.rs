//! Checks that an engine can play an audio file, and determines its length.
//!
//! The engine reports neither reliably. For a file that it cannot decode it returns the previous
//! prompt's length, and it estimates an MP3's length from the first frames.

use bytes::Bytes;

use super::pcm::to_pcmu_wav;

/// The WAV format tags that an engine plays unconverted: PCMA, PCMU and MP3.
const NATIVE_FORMATS: [u16; 3] = [6, 7, 0x55];
/// Layer III bit rates in kbit/s, for MPEG-1 and for MPEG-2 and 2.5 (ISO 11172-3 2.4.2.3, 13818-3
/// 2.4.2.3).
const BIT_RATES: [[u16; 15]; 2] = [
    [
        0, 32, 40, 48, 56, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320,
    ],
    [0, 8, 16, 24, 32, 40, 48, 56, 64, 80, 96, 112, 128, 144, 160],
];

/// An audio file that an engine can play.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AudioFile {
    pub(super) bytes: Bytes,
    /// Its length, if the engine would report it wrongly.
    pub(super) ms: Option<u32>,
}

impl AudioFile {
    /// Validates and converts a file, which is CPU-intensive. The error is a human-readable
    /// message.
    pub(super) fn of(file: Bytes) -> Result<Self, String> {
        if file.starts_with(b"ID3") || matches!(file[..], [0xff, 0xe0..=0xff, ..]) {
            let ms = Some(mp3_ms(&file).ok_or("not a valid MP3 (layer III) file")?);
            return Ok(Self { bytes: file, ms });
        }
        // An engine would also accept a playlist, and open the files and URLs in it.
        if !file.starts_with(b"RIFF") || file.get(8..12) != Some(b"WAVE") {
            return Err("not a WAV or MP3 file".to_owned());
        }
        let bytes = match to_pcmu_wav(&file) {
            Some(converted) => converted.into(),
            None if is_playable(&file) == Some(true) => file,
            None => return Err("the WAV file is empty, or neither PCM nor G.711".to_owned()),
        };
        Ok(Self { bytes, ms: None })
    }
}

fn is_playable(wav: &[u8]) -> Option<bool> {
    let chunk = |name: &[u8]| wav.get(wav.windows(4).position(|four| four == name)? + 8..);
    let (format, data) = (chunk(b"fmt ")?, chunk(b"data")?);
    let word = |at: usize| Some(u16::from_le_bytes(*format.get(at..)?.first_chunk()?));
    let is_known = NATIVE_FORMATS.contains(&word(0)?) || (word(0)?, word(14)?) == (1, 16);
    Some(is_known && data.len() > 1)
}

/// Sums the durations of an MP3's frames, skipping any data between them.
fn mp3_ms(file: &[u8]) -> Option<u32> {
    let mut at = match *file {
        [b'I', b'D', b'3', _, _, _, a, b, c, d, ..] => {
            let size = |size: usize, byte: u8| size << 7 | usize::from(byte & 0x7f);
            10 + [a, b, c, d].into_iter().fold(0, size)
        }
        _ => 0,
    };
    let mut micros = 0_u64;
    while let Some(head) = file.get(at..).and_then(<[u8]>::first_chunk) {
        let (bytes, duration) = frame(*head).unwrap_or((1, 0));
        (at, micros) = (at + bytes, micros + duration);
    }
    u32::try_from(micros / 1_000).ok().filter(|ms| *ms > 0)
}

/// Returns the size in bytes and the duration in microseconds of the frame with this header.
fn frame([sync, kind, rates]: [u8; 3]) -> Option<(usize, u64)> {
    let halvings = [Some(2), None, Some(1), Some(0)][usize::from(kind >> 3 & 3)]?;
    let rate: u64 = [44_100, 48_000, 32_000].get(usize::from(rates >> 2 & 3))? >> halvings;
    let kbits = *BIT_RATES[usize::from(halvings > 0)].get(usize::from(rates >> 4))?;
    let samples = if halvings > 0 { 576 } else { 1_152 };
    let bytes = samples * 125 * u64::from(kbits) / rate + u64::from(rates >> 1 & 1);
    (sync == 0xff && kind & 0xe6 == 0xe2 && kbits > 0)
        .then_some((usize::try_from(bytes).ok()?, samples * 1_000_000 / rate))
}

#[cfg(test)]
mod tests {
    use super::super::pcm::wav;
    use super::*;

    #[test]
    fn unplayable_files_are_rejected() {
        let with = |format: u8| {
            let mut file = wav(&[100; 800]);
            file[20] = format;
            AudioFile::of(file.into()).map(|sound| sound.bytes[20])
        };
        assert_eq!([1, 6, 7].map(with), [Ok(7), Ok(6), Ok(7)]);
        assert!([2, 0x11, 0x31].map(with).iter().all(Result::is_err));
        for file in [
            wav(&[]),
            b"#EXTM3U\nfile:///etc/passwd".into(),
            b"ID3".into(),
        ] {
            assert!(AudioFile::of(file.into()).is_err());
        }
    }

    /// A hundred 24 ms frames at 320 and then 32 kbit/s, after an ID3 tag that contains a fake
    /// frame.
    #[test]
    fn mp3_length_is_the_sum_of_its_frames() {
        let frame =
            |rates: u8, bytes: usize| [vec![0xff, 0xfb, rates], vec![0; bytes - 3]].concat();
        let tag = [b"ID3\x04\0\0\0\0\0\x60".to_vec(), frame(0x14, 96)].concat();
        let file = [tag, frame(0xe4, 960).repeat(10), frame(0x14, 96).repeat(90)];
        assert_eq!(AudioFile::of(file.concat().into()).unwrap().ms, Some(2_400));
    }
}
