//! Reads the format and the samples of a WAV file. It accepts the wrong chunk lengths of files that
//! were written to a stream, such as synthesised speech.

use callring_webhooks::audio::pcm::{from_alaw, from_ulaw};

pub(super) const PCM: u16 = 1;
const FLOAT: u16 = 3;
pub(super) const PCMA: u16 = 6;
pub(super) const PCMU: u16 = 7;
pub(super) const MP3: u16 = 0x55;
const EXTENSIBLE: u16 = 0xfffe;

/// The `fmt ` and `data` chunks of a WAV file.
pub(super) struct Wav<'a> {
    pub(super) format: u16,
    pub(super) channels: usize,
    pub(super) rate: u32,
    /// The bytes of one sample.
    pub(super) width: usize,
    pub(super) data: &'a [u8],
}

fn bytes<const N: usize>(data: &[u8], offset: usize) -> Option<[u8; N]> {
    data.get(offset..)?.first_chunk().copied()
}

/// Returns the contents of the first chunk with this name.
fn chunk(file: &[u8], name: [u8; 4]) -> Option<&[u8]> {
    // The chunks follow the RIFF header. Each has a name of four bytes, a length and a body.
    let mut rest = file.get(12..)?;
    loop {
        let length = u32::from_le_bytes(bytes(rest, 4)?) as usize;
        let body = &rest[8..];
        if rest[..4] == name {
            // A streamed file has a length of 0, or one that is too large.
            return Some(match body.get(..length) {
                Some(contents) if length > 0 => contents,
                _ => body,
            });
        }

        rest = body.get(length..)?;
        // Some programs omit the padding after a chunk of odd length.
        rest = rest.strip_prefix(&[0]).unwrap_or(rest);
    }
}

impl<'a> Wav<'a> {
    pub(super) fn parse(file: &'a [u8]) -> Option<Self> {
        let header = chunk(file, *b"fmt ")?;
        let word = |offset| bytes(header, offset).map(u16::from_le_bytes);

        // The offsets are those of `WAVEFORMATEX`. An extensible file has its real format at 24.
        Some(Self {
            format: word(if word(0)? == EXTENSIBLE { 24 } else { 0 })?,
            channels: word(2).filter(|channels| *channels > 0)?.into(),
            rate: u32::from_le_bytes(bytes(header, 4)?),
            width: word(14)?.div_ceil(8).into(),
            data: chunk(file, *b"data")?,
        })
    }

    /// Returns the function that converts the `width` bytes of a sample to a value from -1 to 1.
    pub(super) fn decoder(&self) -> Result<fn(&[u8]) -> f32, String> {
        Ok(match (self.format, self.width) {
            (PCM, 1) => |sample| (f32::from(sample[0]) - 128.0) / 128.0,
            // The last two bytes have more precision than G.711.
            (PCM, 2..=4) => |sample| {
                scale(
                    sample
                        .last_chunk()
                        .map_or(0, |top| i16::from_le_bytes(*top)),
                )
            },
            (FLOAT, 4) => |sample| bytes(sample, 0).map_or(0.0, f32::from_le_bytes),
            (FLOAT, 8) => |sample| bytes(sample, 0).map_or(0.0, f64::from_le_bytes) as f32,
            (PCMA, 1) => |sample| scale(from_alaw(sample[0])),
            (PCMU, 1) => |sample| scale(from_ulaw(sample[0])),
            (format, width) => {
                let name = match format {
                    2 | 0x11 => "ADPCM".to_owned(),
                    0x31 => "GSM".to_owned(),
                    _ => format!("format {format} with {width} bytes per sample"),
                };
                return Err(format!(
                    "the WAV file contains {name}; expected PCM or G.711"
                ));
            }
        })
    }
}

fn scale(sample: i16) -> f32 {
    f32::from(sample) / 32_768.0
}
