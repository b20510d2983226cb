//! Delivers recordings: mixes the engine's pcap from `recording_dir` into a WAV, posts it to the
//! application, and deletes it.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use callring_apps::b2bua::template::percent_encode;
use callring_apps::media_commands::RecordingDelivery;
use callring_proto::app::{BoxError, TaskRun};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::pcm::{self, RATE};
use super::{Engine, EngineId, Engines};
use crate::remote::RemoteApps;

/// Four hours. Later audio is dropped.
const SAMPLES_MAX: usize = 4 * 3_600 * RATE as usize;
/// A stream whose RTP timestamps deviate this far from the arrival times is resynchronised.
const DRIFT_MAX: u64 = RATE as u64;
/// The MiB of pcap that may be mixed in memory at once. A larger file is mixed alone.
const MEMORY_MB: u32 = 256;
const SOURCES_MAX: usize = 64;
const RESPONSE_MAX: usize = 65_536;

/// The location of a recording, and the streams in it to mix.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RecordingFile {
    pub(super) engine: EngineId,
    /// Its path on the engine's host.
    file: String,
    /// The addresses of the inner ends, which send their UAs' audio.
    voices: Vec<SocketAddr>,
}

impl RecordingFile {
    pub(super) const fn new(engine: EngineId, file: String) -> Self {
        Self {
            engine,
            file,
            voices: Vec::new(),
        }
    }

    pub(super) fn add_sources(&mut self, sources: impl Iterator<Item = SocketAddr>) {
        for source in sources {
            if self.voices.len() < SOURCES_MAX && !self.voices.contains(&source) {
                self.voices.push(source);
            }
        }
    }

    /// Returns the pcap's path on this member. Returns `None` if the engine named any other kind of
    /// file.
    pub(super) fn path(&self, engine: &Engine) -> Option<PathBuf> {
        let (theirs, name) = self.file.rsplit_once("/pcaps/")?;
        let dir = engine
            .config
            .recording_dir
            .as_deref()
            .unwrap_or(Path::new(theirs));
        let is_ours = name.starts_with(&engine.prefix) && name.ends_with(".pcap");
        (is_ours && !name.contains('/')).then(|| dir.join("pcaps").join(name))
    }
}

fn remove(pcap: &Path) {
    if let Err(error) = fs::remove_file(pcap) {
        tracing::warn!(%error, "cannot delete a delivered recording");
    }
    // Also delete its metadata, which contains the SDP. It stays in `tmp` if the engine has
    // crashed.
    let stem = pcap.file_stem().unwrap_or_default().display();
    for (dir, end) in [("metadata", "txt"), ("tmp", "tmp")] {
        let metadata = format!("../{dir}/rtpengine-meta-{stem}.{end}");
        let _ = fs::remove_file(pcap.with_file_name(metadata));
    }
}

/// Runs the task [`DELIVER`](callring_apps::media_commands::DELIVER).
pub(super) struct RecordingUploader {
    engines: Engines,
    exchange: Arc<RemoteApps>,
    memory: Semaphore,
}

impl RecordingUploader {
    pub(super) const fn new(engines: Engines, exchange: Arc<RemoteApps>) -> Self {
        Self {
            engines,
            exchange,
            memory: Semaphore::const_new(MEMORY_MB as usize),
        }
    }

    pub(super) async fn run(self: Arc<Self>, run: TaskRun) -> Result<Vec<u8>, BoxError> {
        let delivery: RecordingDelivery = postcard::from_bytes(&run.task.payload)?;
        let recording: RecordingFile = serde_json::from_slice(delivery.place.as_bytes())?;
        let app = self
            .exchange
            .app(&delivery.app)
            .ok_or("no such application on this node")?;
        let url = app
            .config
            .recordings
            .as_ref()
            .ok_or("the application has no `recordings` URL")?;
        let engine = self.engines.by_id(recording.engine);
        let pcap = engine.and_then(|engine| recording.path(engine));
        let pcap = pcap.ok_or("the recording's engine is not in this node's [[media]]")?;
        let (path, sources) = (pcap.clone(), recording.voices);
        let Some((file, mb)) = spawn_blocking(move || open(&path)).await?? else {
            tracing::warn!(key = ?run.key, "recording not found in recording_dir");
            return Ok(postcard::to_stdvec(&0_u32)?);
        };
        let _permit = self.memory.acquire_many(mb.clamp(1, MEMORY_MB)).await;
        let mixed = move || mix(BufReader::new(file), &sources).map(|all| pcm::wav(&all));
        let wav = spawn_blocking(mixed).await??;
        let ms = u32::try_from(wav.len() / 2 / (RATE as usize / 1_000))?;
        let (call, id) = (
            run.key.to_string(),
            format!("{}-{}", run.key, delivery.number),
        );
        let name = percent_encode(&delivery.name.replace('%', "%25"), b"-_.");
        let headers = [
            ("content-type", "audio/wav"),
            ("callring-call", &call),
            ("callring-recording", &name),
            ("idempotency-key", &id),
        ];
        let status = app
            .outlet
            .post(url, &headers, wav.into(), RESPONSE_MAX)
            .await?
            .status();
        if !status.is_success() {
            return Err(format!("the `recordings` URL returned {status}").into());
        }
        spawn_blocking(move || remove(&pcap)).await?;
        Ok(postcard::to_stdvec(&ms)?)
    }
}

/// Opens the pcap and returns it with its size in MiB. `None` means that a previous owner delivered
/// it.
fn open(pcap: &Path) -> io::Result<Option<(File, u32)>> {
    let is_mounted = pcap.parent().is_some_and(Path::is_dir);
    match File::open(pcap) {
        Err(error) if error.kind() == ErrorKind::NotFound && is_mounted => Ok(None),
        Err(error) => Err(error),
        Ok(file) => {
            let mb = u32::try_from(file.metadata()?.len() >> 20).unwrap_or(u32::MAX);
            Ok(Some((file, mb)))
        }
    }
}

/// Fills `buffer`. Returns false at the end of the file, which can be anywhere if the engine was
/// killed.
fn fill(pcap: &mut impl Read, buffer: &mut [u8]) -> io::Result<bool> {
    match pcap.read_exact(buffer) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

fn at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Extracts the source address, RTP timestamp and samples from an IP packet with G.711.
fn decode_packet(ip: &[u8]) -> Option<(SocketAddr, u32, impl Iterator<Item = i16>)> {
    let (host, udp): (IpAddr, _) = match ip.first()? >> 4 {
        4 => (at::<4>(ip, 12)?.into(), ip.get(20..)?),
        _ => (at::<16>(ip, 8)?.into(), ip.get(40..)?),
    };
    let (port, rtp) = (u16::from_be_bytes(at(udp, 0)?), udp.get(8..)?);
    let [flags, kind] = at(rtp, 0)?;
    let law = match kind & 0x7f {
        0 => pcm::from_ulaw,
        8 => pcm::from_alaw,
        _ => return None,
    };
    let mut start = 12 + 4 * usize::from(flags & 15);
    if flags & 0x10 != 0 {
        start += 4 + 4 * usize::from(u16::from_be_bytes(at(rtp, start + 2)?));
    }
    let padding = if flags & 0x20 == 0 { 0 } else { *rtp.last()? };
    let samples = rtp.get(start..rtp.len().checked_sub(padding.into())?)?;
    let stamp = u32::from_be_bytes(at(rtp, 4)?);
    Some(((host, port).into(), stamp, samples.iter().copied().map(law)))
}

/// Mixes the audio from these sources into one channel.
fn mix(mut pcap: impl Read, sources: &[SocketAddr]) -> io::Result<Vec<i16>> {
    let word = |bytes: &[u8], offset| at(bytes, offset).map_or(0, u32::from_le_bytes);
    let (mut top, mut head, mut packet) = ([0; 24], [0; 16], Vec::new());
    fill(&mut pcap, &mut top)?;
    let link = if word(&top, 20) == 1 { 14 } else { 0 }; // --recording-format=eth
    let (mut mixed, mut first, mut shifts) = (Vec::<i16>::new(), None, HashMap::new());
    while fill(&mut pcap, &mut head)? && word(&head, 8) <= u16::MAX.into() {
        packet.resize(word(&head, 8) as usize, 0);
        let whole = fill(&mut pcap, &mut packet)?;
        let found = packet.get(link..).and_then(decode_packet);
        let Some((from, stamp, samples)) = found.filter(|one| whole && sources.contains(&one.0))
        else {
            continue;
        };
        let time = i64::from(word(&head, 0)) * i64::from(RATE) + i64::from(word(&head, 4) / 125);
        let now = time - *first.get_or_insert(time) - i64::from(stamp);
        let shift: &mut i64 = shifts.entry(from).or_insert(now);
        if shift.abs_diff(now) > DRIFT_MAX {
            *shift = now;
        }
        let start = usize::try_from(i64::from(stamp) + *shift).unwrap_or(SAMPLES_MAX);
        for (index, sample) in (start..SAMPLES_MAX).zip(samples) {
            mixed.resize(mixed.len().max(index + 1), 0);
            mixed[index] = mixed[index].saturating_add(sample);
        }
    }
    Ok(mixed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(micros: u32, port: u8, stamp: u32, kind: u8, byte: u8) -> Vec<u8> {
        let mut ip = [0; 41];
        (ip[0], ip[21], ip[29], ip[40]) = (0x45, port, kind, byte);
        ip[32..36].copy_from_slice(&stamp.to_be_bytes());
        [&[7, micros, 41, 41].map(u32::to_le_bytes).concat(), &ip[..]].concat()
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
        let (pcap, sources) = (pcap.concat(), [1, 2].map(|port| ([0; 4], port).into()));
        assert_eq!(
            mix(&pcap[..], &sources).unwrap(),
            [32_116, 0, -32_124, 32_256]
        );
        assert!((0..pcap.len()).all(|cut| mix(&pcap[..cut], &sources).unwrap().len() < 4));
    }
}
