//! Mixes the pcap files of one part of a recording, and keeps its audio for a transcription.
//!
//! A member that takes the call over may repeat an upload, so a missing pcap means that the part
//! has been delivered.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use callring_apps::media_commands::{RecordingDelivery, RecordingSource};
use callring_proto::app::BoxError;
use callring_proto::base::ids::CallId;
use callring_runtime::http::OpenFile;
use callring_runtime::util::DirectoryThreads;
use callring_twiml::Track;
use callring_webhooks::audio::mixdown::Mixdown;
use callring_webhooks::audio::pcm::from_ulaw;

use super::pcap::{RecordingFile, remove};
use crate::engine::Engines;

/// Opens the pcap. Returns `None` if its directory lacks it. A missing directory is an error,
/// because it may just not be mounted.
fn open(pcap: &Path) -> io::Result<Option<File>> {
    let is_mounted = pcap.parent().is_some_and(Path::is_dir);
    match File::open(pcap) {
        Err(error) if error.kind() == ErrorKind::NotFound && is_mounted => Ok(None),
        opened => opened.map(Some),
    }
}

/// One part of a recording.
pub(crate) struct PcapPart {
    pub(crate) audio: Mixdown,
    /// Its files that no other recording needs.
    pcaps: Vec<PathBuf>,
}

impl PcapPart {
    /// Opens and measures the files. Returns `None` if they have been delivered.
    pub(crate) async fn open(
        engines: &Engines,
        delivery: &RecordingDelivery,
        source: &RecordingSource,
        channels: u8,
        track: Track,
    ) -> Result<Option<Self>, BoxError> {
        let line = source.leg.map(|leg| leg.line);
        let places = source.earlier.iter().chain([&delivery.place]);

        let mut pcaps = Vec::new();
        let mut files = Vec::new();
        for (index, place) in places.filter(|place| !place.is_empty()).enumerate() {
            let (recording, pcap) = RecordingFile::locate(engines, place)?;
            let path = pcap.clone();
            let threads = DirectoryThreads::of_file(&pcap);
            let opened = threads.run(move || open(&path)).await.flatten();
            let opened = opened.map_err(|error| format!("cannot read {}: {error}", pcap.display()));
            let Some(file) = opened? else {
                return Ok(None);
            };

            // `paused_files` has one bit for each file.
            let is_paused = source.paused_files >> index & 1 == 1;
            if !is_paused {
                let selection = recording.selection(line, source.has_prompts);
                files.push((Arc::new(file), selection.of_track(track)));
            }
            pcaps.push(pcap);
        }

        let pauses_ms = [source.leading_pause_ms, source.trailing_pause_ms];
        // All files of a part are of one engine. A part without files is only silence.
        let threads = DirectoryThreads::of_file(pcaps.first().map_or(Path::new(""), |pcap| pcap));
        let audio = Mixdown::of_pcaps(threads, files, channels, pauses_ms).await;
        let audio = audio.map_err(|error| format!("cannot read {pcaps:?}: {error}"))?;

        pcaps.truncate(pcaps.len().saturating_sub(source.kept));
        Ok(Some(Self { audio, pcaps }))
    }

    pub(crate) async fn delete(self) -> io::Result<()> {
        for pcap in self.pcaps {
            let threads = DirectoryThreads::of_file(&pcap);
            threads.run(move || remove(&pcap)).await??;
        }
        Ok(())
    }
}

/// The PCMU that the upload of a part saves beside its last pcap, for a transcription.
pub(crate) struct SavedAudio(Arc<Path>);

impl SavedAudio {
    /// Returns the audio of the upload with this place and number.
    pub(crate) fn locate(
        engines: &Engines,
        place: &str,
        call: CallId,
        number: u32,
    ) -> Result<Self, BoxError> {
        let (_, pcap) = RecordingFile::locate(engines, place)?;
        let path = pcap.with_file_name(format!("{call}-{number}.ulaw"));
        Ok(Self(path.into()))
    }

    pub(crate) async fn save(&self, audio: &Mixdown) -> Result<(), String> {
        let save = async {
            let file = OpenFile::create(self.0.to_path_buf(), 0o640).await?;
            file.write(audio.mono_pcmu()).await
        };
        let saved = save.await;
        saved.map_err(|error| format!("cannot save {}: {error}", self.0.display()))
    }

    /// Returns up to `count` samples from this one on.
    pub(crate) async fn read(&self, offset: u64, count: usize) -> Result<Vec<i16>, String> {
        let path = self.0.clone();
        let read = move || -> io::Result<Vec<i16>> {
            let mut file = File::open(path)?;
            let mut pcmu = Vec::new();
            file.seek(SeekFrom::Start(offset))?;
            file.take(count as u64).read_to_end(&mut pcmu)?;
            Ok(pcmu.into_iter().map(from_ulaw).collect())
        };
        let samples = DirectoryThreads::of_file(&self.0).run(read).await.flatten();
        samples.map_err(|error| format!("cannot read {}: {error}", self.0.display()))
    }

    pub(crate) async fn delete(self) -> io::Result<()> {
        let threads = DirectoryThreads::of_file(&self.0);
        match threads.run(move || fs::remove_file(self.0)).await? {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}
