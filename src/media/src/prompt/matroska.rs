//! Writes G.711 as a Matroska file (RFC 9559). In this container the writer sets the size and the
//! duration of each block, and thereby the time at which the media engine sends each packet.

use callring_webhooks::audio::pcm::RATE;

// The IDs of the elements (RFC 9559 5.1).
const EBML: u32 = 0x1a45_dfa3;
const DOC_TYPE: u32 = 0x4282;
const SEGMENT: u32 = 0x1853_8067;
const INFO: u32 = 0x1549_a966;
const TIMESTAMP_SCALE: u32 = 0x2a_d7b1;
const TRACKS: u32 = 0x1654_ae6b;
const TRACK_ENTRY: u32 = 0xae;
const TRACK_NUMBER: u32 = 0xd7;
const TRACK_TYPE: u32 = 0x83;
const CODEC_ID: u32 = 0x86;
const CODEC_PRIVATE: u32 = 0x63a2;
const AUDIO: u32 = 0xe1;
const CHANNELS: u32 = 0x9f;
const CLUSTER: u32 = 0x1f43_b675;
const TIMESTAMP: u32 = 0xe7;
const SIMPLE_BLOCK: u32 = 0xa3;
const BLOCK_GROUP: u32 = 0xa0;
const BLOCK: u32 = 0xa1;
const BLOCK_DURATION: u32 = 0x9b;

const AUDIO_TRACK: u8 = 2;
const KEYFRAME: u8 = 0x80;
const NANOS_PER_MS: u32 = 1_000_000;

/// Encodes an EBML element: its ID, its size and its body, which consists of `parts`.
fn element(id: u32, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let id = &id.to_be_bytes()[id.leading_zeros() as usize / 8..];

    // The size is a variable-size integer of two or four bytes, whose first set bit gives its
    // width.
    match body.len() {
        size @ ..0x3fff => [id, &(0x4000 | size as u16).to_be_bytes(), &body].concat(),
        size => [id, &(0x1000_0000 | size as u32).to_be_bytes(), &body].concat(),
    }
}

/// A file with one mono track of up to 32 s.
#[derive(Default)]
pub(super) struct MatroskaWriter {
    blocks: Vec<u8>,
    /// The number of samples so far, from which each block gets its timestamp in milliseconds.
    samples: u32,
}

impl MatroskaWriter {
    /// Adds a block that lasts as long as its samples.
    pub(super) fn push(&mut self, samples: &[u8]) {
        let block = self.block(SIMPLE_BLOCK, KEYFRAME, samples);
        self.blocks.extend(block);
    }

    /// Adds a block after which an engine reads nothing for `duration_ms`.
    pub(super) fn push_with_duration(&mut self, samples: &[u8], duration_ms: u8) {
        let block = self.block(BLOCK, 0, samples);
        let duration = element(BLOCK_DURATION, &[&[duration_ms]]);
        self.blocks
            .extend(element(BLOCK_GROUP, &[&block, &duration]));
    }

    fn block(&mut self, id: u32, flags: u8, samples: &[u8]) -> Vec<u8> {
        let [_, _, high, low] = (self.samples / (RATE / 1_000)).to_be_bytes();
        self.samples += samples.len() as u32;

        // 0x81 is the track number 1 as a variable-size integer.
        element(id, &[&[0x81, high, low, flags], samples])
    }

    /// Returns the file. `format` is the WAV format tag of the samples.
    pub(super) fn finish(self, format: u16) -> Vec<u8> {
        // The `fmt ` chunk of a WAV file with one channel and one byte per sample.
        let rate = RATE.to_le_bytes();
        let wav_format: [&[u8]; 5] = [&format.to_le_bytes(), &[1, 0], &rate, &rate, &[1, 0, 8, 0]];
        let track = [
            element(TRACK_NUMBER, &[&[1]]),
            element(TRACK_TYPE, &[&[AUDIO_TRACK]]),
            element(CODEC_ID, &[b"A_MS/ACM"]),
            element(CODEC_PRIVATE, &wav_format),
            element(AUDIO, &[&element(CHANNELS, &[&[1]])]),
        ];

        let scale = element(TIMESTAMP_SCALE, &[&NANOS_PER_MS.to_be_bytes()]);
        let info = element(INFO, &[&scale]);
        let tracks = element(TRACKS, &[&element(TRACK_ENTRY, &[&track.concat()])]);
        let cluster = element(CLUSTER, &[&element(TIMESTAMP, &[&[0]]), &self.blocks]);

        let header = element(EBML, &[&element(DOC_TYPE, &[b"matroska"])]);
        [header, element(SEGMENT, &[&info, &tracks, &cluster])].concat()
    }
}
