//! Mixes the files of a recording into samples, a few seconds at a time.
//!
//! A recording can last hours, so it is never held in memory. [`Mixdown`] produces it in blocks.
//! A pcap file is mixed twice: once to measure it, because a WAV header needs the length, and once
//! to read it.
//!
//! The pcap file of a media engine has several RTP streams with unrelated timestamps. [`PcapMixer`]
//! anchors each stream at the arrival time of its first packet, places later packets by their
//! timestamps, and adds up the samples that overlap. A *position* counts samples from the start of
//! the recording.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::future::ready;
use std::io::{self, BufReader, Read, Seek as _};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use callring_runtime::http::chunks::{self, Chunks};
use callring_runtime::util::DirectoryThreads;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};

use super::pcap::{AudioPacket, PacketKind, PcapReader, Selection};
use super::pcm::{self, RATE};

/// Four hours. Later audio of a pcap file is dropped.
const SAMPLES_MAX: usize = 4 * 3_600 * RATE as usize;
/// A stream whose RTP timestamps deviate this far from the arrival times is resynchronised.
const DRIFT_MAX: u64 = RATE as u64;
/// Replaces [`DRIFT_MAX`] for prompts, whose timestamps need not advance between one and the next.
const PROMPT_DRIFT_MAX: u64 = RATE as u64 / 10;
/// No later packet has samples this far before those of an earlier one.
const REORDERING_MAX: usize = 3 * DRIFT_MAX as usize;
/// The samples of each channel in one block.
const BLOCK: usize = 2 * RATE as usize;

/// The consecutive parts of some audio. The samples of two channels alternate.
type Blocks = Box<dyn Iterator<Item = io::Result<Vec<i16>>> + Send>;
/// Like [`Blocks`], for a source that does not block.
type BlockStream = BoxStream<'static, io::Result<Vec<i16>>>;

/// The audio of a recording. It is mixed each time that it is read.
pub struct Mixdown {
    pub channels: u8,
    /// The size of its samples.
    pub bytes: u64,
    /// Returns its samples in little endian, in chunks that have whole blocks.
    encoded: Box<dyn Fn() -> Chunks + Send + Sync>,
}

fn encode(samples: Vec<i16>) -> Bytes {
    samples.into_iter().flat_map(i16::to_le_bytes).collect()
}

/// Returns this many samples of silence.
fn silence(count: usize) -> impl Iterator<Item = io::Result<Vec<i16>>> {
    let starts = (0..count).step_by(BLOCK);
    starts.map(move |at| Ok(vec![0; BLOCK.min(count - at)]))
}

impl Mixdown {
    /// Returns the audio that each call of `blocks` produces, with this many samples per channel.
    pub fn of_stream(
        channels: u8,
        samples: u64,
        blocks: Box<dyn Fn() -> BlockStream + Send + Sync>,
    ) -> Self {
        Self {
            channels,
            bytes: 2 * samples * u64::from(channels),
            encoded: Box::new(move || blocks().map_ok(encode).boxed()),
        }
    }

    /// Mixes the selected audio of an engine's consecutive files, with silence for the pauses
    /// before and after it. With two channels, the first has what the selected UA sends, and the
    /// second what it receives. The files are read on these `threads`.
    pub async fn of_pcaps(
        threads: DirectoryThreads,
        files: Vec<(Arc<File>, Selection)>,
        channels: u8,
        pauses_ms: [u64; 2],
    ) -> io::Result<Self> {
        let [before, after] = pauses_ms.map(|ms| {
            let length = ms.saturating_mul(u64::from(RATE) / 1_000);
            length.min(SAMPLES_MAX as u64) as usize * usize::from(channels)
        });

        let blocks = move || -> Blocks {
            let opened = files.clone().into_iter().map(|(mut file, selection)| {
                file.rewind()?;
                Ok((BufReader::new(file), selection))
            });
            let mixer = PcapMixer::new(Box::new(opened), channels.into());
            Box::new(silence(before).chain(mixer).chain(silence(after)))
        };
        let read = move || {
            let encoded = blocks().map(|block| block.map(encode));
            chunks::of_files(threads.clone(), Box::new(encoded))
        };

        let count = |bytes: usize, chunk: Bytes| ready(Ok(bytes + chunk.len()));
        let bytes = read().try_fold(0, count).await?;
        Ok(Self {
            channels,
            bytes: bytes.min(2 * SAMPLES_MAX * usize::from(channels)) as u64,
            encoded: Box::new(read),
        })
    }

    #[cfg(test)]
    pub(crate) fn of_samples(samples: &[i16]) -> Self {
        let encoded = encode(samples.to_vec());
        Self {
            channels: 1,
            bytes: encoded.len() as u64,
            encoded: Box::new(move || chunks::of(encoded.clone())),
        }
    }

    /// Returns exactly `bytes` of samples in little endian, although a file may have grown.
    pub fn samples(&self) -> Chunks {
        chunks::section((self.encoded)(), 0, self.bytes)
    }

    /// Returns the sum of its channels in PCMU.
    pub fn mono_pcmu(&self) -> Chunks {
        let frame_bytes = 2 * usize::from(self.channels);
        let to_pcmu = |frame: &[u8]| {
            let samples = frame.as_chunks().0.iter().copied().map(i16::from_le_bytes);
            pcm::to_ulaw(samples.fold(0, i16::saturating_add))
        };
        let convert = move |chunk: Bytes| chunk.chunks(frame_bytes).map(to_pcmu).collect();
        self.samples().map_ok(convert).boxed()
    }

    /// Returns the WAV file.
    pub fn wav(&self) -> Chunks {
        let header = chunks::of(pcm::wav_header(self.bytes, self.channels));
        header.chain(self.samples()).boxed()
    }
}

type Pcaps<R> = Box<dyn Iterator<Item = io::Result<(R, Selection)>> + Send>;

/// Places packets by their RTP timestamps, and returns the samples that no later packet can change.
struct PcapMixer<R> {
    files: Pcaps<R>,
    current: Option<(PcapReader<R>, Selection)>,
    channels: usize,
    /// The arrival time of the first packet.
    first_arrival: Option<i64>,
    /// For each source, the position of its timestamp 0.
    timestamp_origins: HashMap<SocketAddr, i64>,
    /// The packet that has been read but not added yet, with its position.
    waiting: Option<(usize, AudioPacket)>,
    /// The position of the first sample in `window`.
    window_start: usize,
    /// The sums of the samples that have not been returned yet, with the channels interleaved.
    window: VecDeque<i16>,
}

impl<R: Read> PcapMixer<R> {
    fn new(files: Pcaps<R>, channels: usize) -> Self {
        Self {
            files,
            current: None,
            channels,
            first_arrival: None,
            timestamp_origins: HashMap::new(),
            waiting: None,
            window_start: 0,
            window: VecDeque::new(),
        }
    }

    fn next_packet(&mut self) -> io::Result<Option<AudioPacket>> {
        loop {
            if let Some((pcap, selection)) = &mut self.current
                && let Some(packet) = pcap.next_from(selection)?
            {
                return Ok(Some(packet));
            }

            let Some((file, selection)) = self.files.next().transpose()? else {
                self.current = None;
                return Ok(None);
            };
            self.current = Some((PcapReader::new(file)?, selection));
        }
    }

    /// Returns the position of a packet, unless that is outside of the recording.
    fn position(&mut self, packet: &AudioPacket) -> Option<usize> {
        let timestamp = i64::from(packet.timestamp);
        let arrival = packet.time - *self.first_arrival.get_or_insert(packet.time);
        let origin_by_arrival = arrival - timestamp;
        let origin = self
            .timestamp_origins
            .entry(packet.source)
            .or_insert(origin_by_arrival);

        let drift_max = match packet.kind {
            PacketKind::Prompt => PROMPT_DRIFT_MAX,
            PacketKind::FromSource | PacketKind::ToLine => DRIFT_MAX,
        };
        if origin.abs_diff(origin_by_arrival) > drift_max {
            *origin = origin_by_arrival;
        }

        usize::try_from(timestamp + *origin)
            .ok()
            .filter(|at| *at < SAMPLES_MAX)
    }

    /// Adds a packet at this position to the window.
    fn add(&mut self, start: usize, packet: AudioPacket) {
        // The engine's clock has been set back.
        let Some(start) = start.checked_sub(self.window_start) else {
            return;
        };

        // In stereo, the left channel has what the sources send, and the right one the rest.
        let channel = usize::from(packet.kind != PacketKind::FromSource) % self.channels;
        let length = (start + packet.samples.len()) * self.channels;
        self.window.resize(self.window.len().max(length), 0);

        for (index, sample) in (start..).zip(packet.samples) {
            let sum = &mut self.window[index * self.channels + channel];
            *sum = sum.saturating_add(sample);
        }
    }

    /// Adds packets until none can change the first block of the window, and removes that block.
    fn next_block(&mut self) -> io::Result<Option<Vec<i16>>> {
        let length = BLOCK * self.channels;
        loop {
            if let Some((start, packet)) = self.waiting.take() {
                // A packet that starts beyond this limit proves that the current block is complete.
                if start >= self.window_start + BLOCK + REORDERING_MAX {
                    self.waiting = Some((start, packet));
                    self.window.resize(self.window.len().max(length), 0);
                    break;
                }
                self.add(start, packet);
            }

            let Some(packet) = self.next_packet()? else {
                break;
            };
            self.waiting = self.position(&packet).map(|start| (start, packet));
        }

        self.window_start += BLOCK;
        let block = Vec::from_iter(self.window.drain(..length.min(self.window.len())));
        Ok(Some(block).filter(|block| !block.is_empty()))
    }
}

impl<R: Read> Iterator for PcapMixer<R> {
    type Item = io::Result<Vec<i16>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_block().transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::super::pcap::test_record as packet;
    use super::*;

    fn blocks(files: Vec<(Vec<u8>, Selection)>, channels: usize) -> Vec<Vec<i16>> {
        let files = files.into_iter();
        let files = files.map(|(pcap, selection)| Ok((io::Cursor::new(pcap), selection)));
        let mixer = PcapMixer::new(Box::new(files), channels);
        mixer.map(Result::unwrap).collect()
    }

    fn sources() -> Selection {
        Selection::of_sources([1, 2].map(|port| ([0; 4], port).into()).into())
    }

    #[test]
    fn streams_are_mixed_by_timestamp_even_if_truncated() {
        let pcap = [
            vec![0; 24],
            packet(0, 1, 500, 0, 0x80),
            packet(0, 2, 9, 8, 0x55),
            packet(0, 3, 9, 0, 0x80),
            packet(9_000, 1, 502, 0, 0x00),
            packet(375, 2, 1 << 30, 8, 0xaa),
        ];
        let pcap = pcap.concat();
        let mix = |pcap: &[u8]| blocks(vec![(pcap.to_vec(), sources())], 1).concat();
        assert_eq!(mix(&pcap), [32_116, 0, -32_124, 32_256]);
        assert!((0..pcap.len()).all(|cut| mix(&pcap[..cut]).len() < 4));
    }

    #[test]
    fn line_has_only_what_it_sends_and_receives() {
        let file = |micros, timestamp| {
            let samples = [(1, 0x00), (2, 0x80), (3, 0x80)];
            let packets = samples.map(|(port, sample)| packet(micros, port, timestamp, 0, sample));
            [vec![0; 24], packets.concat()].concat()
        };
        let files = || {
            [file(0, 7), file(125, 8)].map(|pcap| (pcap, Selection::of_line(([0; 4], 2).into())))
        };
        assert_eq!(
            blocks(files().into(), 2).concat(),
            [32_124, -32_124].repeat(2)
        );
        assert_eq!(blocks(files().into(), 1).concat(), [0, 0]);
    }

    #[test]
    fn long_gap_is_silence_in_small_blocks_and_a_late_packet_still_counts() {
        let pcap = [
            vec![0; 24],
            packet(0, 1, 0, 0, 0x80),
            packet(0, 2, 0, 0, 0xff),
            packet(60_000_000, 1, 480_000, 0, 0x80),
            packet(60_000_000, 2, 473_000, 0, 0x80),
        ];
        let blocks = blocks(vec![(pcap.concat(), sources())], 1);
        assert!(blocks.iter().all(|block| block.len() <= BLOCK));

        let samples = blocks.concat().into_iter().enumerate();
        let loud = Vec::from_iter(samples.filter(|(_, sample)| *sample != 0).map(|(at, _)| at));
        assert_eq!(loud, [0, 473_000, 480_000]);
    }
}
