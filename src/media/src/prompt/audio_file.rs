//! Converts a WAV or MP3 file to G.711, which every tested version of the media engine plays at an
//! even pace.
//!
//! rtpengine 10.5 sends a WAV file in bursts, 12.5 cannot decode MP3, and 26.0 plays MP3 at the
//! wrong speed. Passing a file on unconverted would also be unsafe: an engine accepts a playlist,
//! and opens the files and URLs in it.

use std::io::Cursor;
use std::ops::RangeInclusive;

use bytes::Bytes;
use callring_webhooks::audio::pcm::{self, RATE};
use symphonia::core::codecs::audio::{AudioDecoder as _, AudioDecoderOptions};
use symphonia::core::formats::{FormatOptions, FormatReader as _};
use symphonia::core::io::{MediaSourceStream, MediaSourceStreamOptions};
use symphonia::default::codecs::MpaDecoder;
use symphonia::default::formats::MpaReader;

use super::pcmu_encoder::PcmuEncoder;
use super::wav::{self, Wav};

const RATES: RangeInclusive<u32> = 4_000..=384_000;
/// The most samples that are decoded from an MP3 file: two hours.
const SAMPLES_MAX: usize = 2 * 3_600 * RATE as usize;
/// Concatenated MP3 files may differ in their sample rate. Each change needs a new filter.
const RATE_CHANGES_MAX: usize = 1_000;
/// The number of frames that are converted at a time.
const BLOCK: usize = 4_096;

/// Mono G.711 at 8 kHz, with at least one sample.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AudioFile {
    /// The WAV format tag of PCMU or PCMA.
    pub(super) format: u16,
    pub(super) bytes: Bytes,
}

impl AudioFile {
    /// Converts a file, which is CPU-intensive. An MP3 file is given up once `is_wanted` returns
    /// false. The error is a human-readable message.
    pub(super) fn convert(file: &Bytes, is_wanted: &dyn Fn() -> bool) -> Result<Self, String> {
        // An MP3 file begins with an ID3 tag, or with the 11 sync bits of a frame.
        if file.starts_with(b"ID3") || matches!(file[..], [0xff, 0xe0..=0xff, ..]) {
            return Self::from_mp3(file, is_wanted);
        }

        if !file.starts_with(b"RIFF") || file.get(8..12) != Some(b"WAVE") {
            let start = file[..file.len().min(32)].escape_ascii();
            return Err(format!(
                "expected a WAV or MP3 file, but it begins with \"{start}\""
            ));
        }

        let wav = Wav::parse(file).ok_or("the WAV file has no valid `fmt` and `data` chunks")?;
        match (wav.format, wav.channels, wav.rate) {
            (wav::MP3, ..) => Self::from_mp3(&file.slice_ref(wav.data), is_wanted),
            (wav::PCMA, 1, RATE) => Self::from_g711(wav::PCMA, wav.data),
            _ => Self::from_wav(&wav),
        }
    }

    pub(crate) fn silence(duration_ms: u32) -> Self {
        let bytes = vec![pcm::to_ulaw(0); (duration_ms * (RATE / 1_000)) as usize].into();
        Self {
            format: wav::PCMU,
            bytes,
        }
    }

    pub(crate) fn duration_ms(&self) -> u32 {
        (self.bytes.len() as u32).div_ceil(RATE / 1_000)
    }

    pub(crate) fn into_pcmu(self) -> Bytes {
        match self.format {
            wav::PCMA => self.samples().into_iter().map(pcm::to_ulaw).collect(),
            _ => self.bytes,
        }
    }

    pub(super) fn samples(&self) -> Vec<i16> {
        let decode = match self.format {
            wav::PCMA => pcm::from_alaw,
            _ => pcm::from_ulaw,
        };
        self.bytes.iter().copied().map(decode).collect()
    }

    fn from_g711(format: u16, samples: &[u8]) -> Result<Self, String> {
        if samples.is_empty() {
            return Err("the file contains no audio".to_owned());
        }
        let bytes = Bytes::copy_from_slice(samples);
        Ok(Self { format, bytes })
    }

    fn from_wav(wav: &Wav<'_>) -> Result<Self, String> {
        let decode = wav.decoder()?;
        if !RATES.contains(&wav.rate) {
            let rate = wav.rate;
            let min = RATES.start();
            let max = RATES.end();
            return Err(format!(
                "the sample rate is {rate} Hz; expected {min} to {max}"
            ));
        }

        let mut encoder = PcmuEncoder::new(wav.rate);
        for block in wav.data.chunks(BLOCK * wav.channels * wav.width) {
            let samples: Vec<f32> = block.chunks_exact(wav.width).map(decode).collect();
            encoder.push(&samples, wav.channels);
        }
        Self::from_g711(wav::PCMU, &encoder.finish())
    }

    /// Skips frames that cannot be decoded, as players do.
    fn from_mp3(file: &Bytes, is_wanted: &dyn Fn() -> bool) -> Result<Self, String> {
        const INVALID: &str = "not a valid MP3 (layer III) file";

        let frames = Cursor::new(file.slice(id3_length(file).min(file.len())..));
        let stream = MediaSourceStream::new(Box::new(frames), MediaSourceStreamOptions::default());
        let mut reader = MpaReader::try_new(stream, FormatOptions::default()).or(Err(INVALID))?;
        let track = reader.tracks().first();
        let params = track.and_then(|track| track.codec_params.as_ref()?.audio());
        let params = params.ok_or(INVALID)?.clone();

        // The length in the first frame's tag is wrong if several files were concatenated.
        let options = AudioDecoderOptions::default().gapless(false);
        let new_decoder = || MpaDecoder::try_new(&params, &options).or(Err(INVALID));
        let mut decoder = new_decoder()?;
        let mut block = Vec::new();
        let mut encoder = PcmuEncoder::new(params.sample_rate.ok_or(INVALID)?);
        let mut samples = Vec::new();
        let mut rate_changes = 0;

        while let Ok(Some(packet)) = reader.next_packet() {
            if !is_wanted() {
                return Err("the conversion was cancelled".to_owned());
            }

            // A decoder supports one sample rate and one number of channels.
            if decoder.decode(&packet).is_err() {
                decoder = new_decoder()?;
                if decoder.decode(&packet).is_err() {
                    continue;
                }
            }

            let audio = decoder.last_decoded();
            if audio.spec().rate() != encoder.rate() {
                rate_changes += 1;
                if rate_changes > RATE_CHANGES_MAX {
                    return Err(format!(
                        "the sample rate changes more than {RATE_CHANGES_MAX} times"
                    ));
                }
                let next = PcmuEncoder::new(audio.spec().rate());
                samples.extend(std::mem::replace(&mut encoder, next).finish());
            }

            audio.copy_to_vec_interleaved(&mut block);
            encoder.push(&block, audio.num_planes());
            if samples.len() + encoder.encoded() > SAMPLES_MAX {
                return Err("the audio is longer than two hours".to_owned());
            }
        }

        samples.extend(encoder.finish());
        Self::from_g711(wav::PCMU, &samples)
    }
}

/// Decodes a WAV or MP3 file to mono samples at 8 kHz.
///
/// # Errors
/// A human-readable message if the format is unsupported or the file has no audio.
pub fn decode_audio(file: &Bytes) -> Result<Vec<i16>, String> {
    AudioFile::convert(file, &|| true).map(|audio| audio.samples())
}

/// Returns the length of the `ID3v2` tag that starts a file. It may contain false frame headers.
fn id3_length(file: &[u8]) -> usize {
    let [b'I', b'D', b'3', _, _, _, a, b, c, d, ..] = *file else {
        return 0;
    };
    // The header has 10 bytes. It ends with the size of the rest, in 7 bits per byte.
    let add = |size: usize, byte: u8| size << 7 | usize::from(byte & 0x7f);
    10 + [a, b, c, d].into_iter().fold(0, add)
}

#[cfg(test)]
mod tests {
    use std::f64::consts::TAU;

    use callring_webhooks::audio::pcm::{self, from_ulaw};

    use super::*;

    struct Layout {
        rate: u32,
        channels: u16,
        width: usize,
    }

    /// Returns one second of a tone at half scale.
    fn tone_wav(hz: u32, layout: Layout) -> Vec<u8> {
        let Layout {
            rate,
            channels,
            width,
        } = layout;
        let mut file = pcm::wav(&[]);
        file[22..24].copy_from_slice(&channels.to_le_bytes());
        file[24..28].copy_from_slice(&rate.to_le_bytes());
        file[34] = 8 * width as u8;
        for at in 0..rate * u32::from(channels) {
            let time = f64::from(at / u32::from(channels)) / f64::from(rate);
            let sample = ((TAU * f64::from(hz) * time).sin() * f64::from(1 << 30)) as i32;
            let sample = if width == 1 {
                sample ^ i32::MIN
            } else {
                sample
            };
            file.extend(&sample.to_le_bytes()[4 - width..]);
        }
        file
    }

    fn convert(file: Vec<u8>) -> Result<AudioFile, String> {
        AudioFile::convert(&file.into(), &|| true)
    }

    /// Returns the samples, relative to half scale.
    fn samples(file: &AudioFile) -> Vec<f64> {
        assert_eq!(file.format, wav::PCMU);
        let samples = file.bytes.iter();
        Vec::from_iter(samples.map(|byte| f64::from(from_ulaw(*byte)) / 16_384.0))
    }

    /// Returns the RMS difference from a tone of this amplitude, ignoring both ends.
    fn noise(samples: &[f64], hz: u32, amplitude: f64) -> f64 {
        let expected = |at| amplitude * (TAU * f64::from(hz) * at as f64 / f64::from(RATE)).sin();
        let errors = (100..7_900).map(|at| (samples[at] - expected(at)).powi(2));
        (errors.sum::<f64>() / 7_800.0).sqrt()
    }

    #[test]
    fn resampling_keeps_the_voice_band_without_aliasing() {
        let converted = |hz, kind: (u32, u16, usize)| {
            let (rate, channels, width) = kind;
            let file = convert(tone_wav(
                hz,
                Layout {
                    rate,
                    channels,
                    width,
                },
            ))
            .unwrap();
            assert_eq!(file.duration_ms(), 1_000, "{kind:?}");
            samples(&file)
        };
        let kinds = [
            (8_000, 1, 2),
            (16_000, 1, 1),
            (22_050, 1, 2),
            (44_100, 2, 2),
            (48_000, 2, 3),
        ];
        for kind in kinds {
            for hz in [310, 1_010, 3_010] {
                assert!(noise(&converted(hz, kind), hz, 1.0) < 0.03, "{hz} {kind:?}");
            }
            assert!(kind.0 == RATE || noise(&converted(4_700, kind), 0, 0.0) < 0.01);
        }
        assert!(noise(&converted(310, (6_000, 1, 4)), 310, 1.0) < 0.03);
    }

    #[test]
    fn g711_is_not_changed() {
        for format in [6, 7] {
            let mut file = pcm::wav(&[0x1234; 400]);
            (file[20], file[34]) = (format, 8);
            let converted = convert(file.clone()).unwrap();
            assert_eq!(converted.format, u16::from(format));
            assert_eq!(converted.bytes, file[44..]);
        }
    }

    #[test]
    fn streamed_files_and_further_chunks_are_accepted() {
        let whole = pcm::wav(&pcm::tone(400, 800));
        let expected = convert(whole.clone());
        assert_eq!(expected.as_ref().unwrap().duration_ms(), 100);
        for length in [0, 0x7fff_f000, u32::MAX].map(u32::to_le_bytes) {
            let mut file = whole.clone();
            file[4..8].copy_from_slice(&length);
            file[40..44].copy_from_slice(&length);
            assert_eq!(convert(file), expected);
        }
        for list in [&b"LIST\x05\0\0\0data.\0"[..], b"LIST\x05\0\0\0data."] {
            let file = [&whole[..36], list, &whole[36..], list].concat();
            assert_eq!(convert(file), expected);
        }
    }

    #[test]
    fn unplayable_files_are_rejected_with_the_cause() {
        let mut gsm = pcm::wav(&[100; 800]);
        gsm[20] = 0x31;
        for (file, cause) in [
            (gsm, "contains GSM; expected PCM or G.711"),
            (pcm::wav(&[]), "contains no audio"),
            (b"#EXTM3U\nfile:///a".into(), "begins with \"#EXTM3U\\nfile"),
            (b"ID3".into(), "not a valid MP3"),
        ] {
            let error = convert(file).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn corrupt_wav_header_causes_no_large_output() {
        let whole = pcm::wav(&pcm::tone(400, 100));
        for (at, byte) in (0..44).flat_map(|at| [0, 1, 0x7f, 0xff].map(|byte| (at, byte))) {
            let mut file = whole.clone();
            file[at] = byte;
            let size = convert(file).map_or(0, |converted| converted.bytes.len());
            assert!(size <= 2 * whole.len());
            assert!(convert(whole[..at].to_vec()).is_err());
        }
    }

    #[test]
    fn mp3_conversion_is_bounded() {
        let frame = |header: [u8; 4], size: usize| [&header[..], &vec![0; size - 4]].concat();
        let (at_24_khz, at_22_khz) = (
            frame([0xff, 0xf3, 0x14, 0xc0], 24),
            frame([0xff, 0xf3, 0x10, 0xc0], 26),
        );
        let file = [
            at_24_khz.repeat(3),
            [at_22_khz, at_24_khz].concat().repeat(600),
        ]
        .concat();
        let cancelled = AudioFile::convert(&file.clone().into(), &|| false);
        assert!(cancelled.unwrap_err().contains("cancelled"));
        assert!(
            convert(file)
                .unwrap_err()
                .contains("the sample rate changes")
        );
    }

    /// The files hold half a second of 600 Hz at half scale, encoded by LAME.
    #[test]
    fn mp3_is_decoded_also_after_a_tag_and_when_concatenated() {
        let stereo = &include_bytes!("testdata/600-hz-44100-stereo.mp3")[..];
        let mono = &include_bytes!("testdata/600-hz-8000-mono.mp3")[..];
        let tag = [b"ID3\x04\0\0\0\0\0\x60", &mono[..0x60]].concat();
        for (file, tones) in [(stereo, 1), (mono, 1), (&[&tag, stereo, mono].concat(), 2)] {
            let samples = samples(&convert(file.to_vec()).unwrap());
            let rises = samples
                .windows(2)
                .filter(|two| two[0] < 0.5 && two[1] >= 0.5);
            let cycles = rises.count() / tones;
            assert!((280..=305).contains(&cycles), "{cycles} cycles");
            assert!((4_000..6_000).contains(&(samples.len() / tones)));
        }
    }
}
