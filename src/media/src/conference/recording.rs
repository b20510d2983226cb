//! Records a conference room in `recording_dir`.
//!
//! Each host appends PCMU to a file of its own, whose name has the time of its first sample. The
//! files of a room that has moved can therefore be combined into one recording. A pause is written
//! as silence. A recording that is started after a stop has the next index.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use callring_proto::base::ids::CallId;
use callring_proto::base::sort::DynSort as _;
use callring_runtime::util::{spawn, spawn_blocking, wall};
use callring_webhooks::RemoteApp;
use callring_webhooks::audio::mixdown::{BLOCK, Blocks, Mixdown, SAMPLES_MAX};
use callring_webhooks::audio::pcm::{RATE, from_ulaw};
use tokio::sync::mpsc;
use tokio::time::sleep;

const SAMPLES_PER_MS: usize = RATE as usize / 1_000;
/// Silence in PCMU.
const SILENCE: u8 = 0xff;
/// The samples that are written at once: 200 ms. A host that crashes loses its unwritten samples.
const CHUNK_SAMPLES: usize = 200 * SAMPLES_PER_MS;
/// The chunks that may wait for the disk: 30 s.
const QUEUE_MAX: usize = 150;
/// Another file is started if the audio is this many ms behind the clock, as after a stall.
const DRIFT_MAX_MS: u64 = 500;
/// A host that was replaced drops its room within this time.
const RELEASE_TIME: Duration = Duration::from_secs(10);

/// Returns what the names of a recording's files have before the time.
fn prefix(app: &str, id: u64, index: u32) -> String {
    match index {
        0 => format!("conference-{app}-{id:016x}-"),
        _ => format!("conference-{app}-{id:016x}-r{index}-"),
    }
}

/// Returns the index and the time from the name of a file of this conference.
fn parse_name(name: &str, app: &str, id: u64) -> Option<(u32, u64)> {
    let rest = name
        .strip_prefix(&prefix(app, id, 0))?
        .strip_suffix(".ulaw")?;
    let (index, start) = match rest.strip_prefix('r') {
        Some(indexed) => indexed.split_once('-')?,
        None => ("0", rest),
    };
    index.parse().ok().zip(start.parse().ok())
}

/// Identifies one recording of a room.
#[derive(Clone, Copy)]
pub(super) struct RecordingId {
    /// The room's ID.
    pub(super) room: u64,
    /// The number of the room's recordings that were stopped before it.
    pub(super) index: u32,
    /// The call for which errors are reported.
    pub(super) call: CallId,
}

/// Passes a room's audio to a task that writes it, so that a slow disk does not delay the mixer.
pub(super) struct RoomRecorder {
    /// The samples that have not been queued yet.
    chunk: Vec<u8>,
    queue: mpsc::Sender<Chunk>,
    /// The number of samples so far. Those beyond [`SAMPLES_MAX`] are dropped.
    samples: usize,
    index: u32,
    pub(super) is_paused: bool,
}

/// Audio on its way to the disk.
struct Chunk {
    /// The Unix time of its end.
    end_ms: u64,
    samples: Vec<u8>,
}

/// The file that is being written.
#[derive(Clone)]
struct CurrentFile {
    path: PathBuf,
    /// The Unix time at which its audio ends.
    end_ms: u64,
}

/// Appends a chunk to the current file, or starts another if the chunk does not continue it.
fn append(
    stem: &Path,
    current_file: Option<CurrentFile>,
    chunk: &Chunk,
) -> io::Result<CurrentFile> {
    let length_ms = (chunk.samples.len() / SAMPLES_PER_MS) as u64;

    // The other side of a partition may have uploaded and deleted the file.
    let (mut file, mut current_file) = if let Some(current_file) = current_file
        && chunk.end_ms.abs_diff(current_file.end_ms + length_ms) <= DRIFT_MAX_MS
        && let Ok(file) = File::options().append(true).open(&current_file.path)
    {
        (file, current_file)
    } else {
        let start_ms = chunk.end_ms.saturating_sub(length_ms);
        let path = PathBuf::from(format!("{}{start_ms}.ulaw", stem.display()));
        let file = File::options()
            .append(true)
            .create(true)
            .mode(0o640)
            .open(&path)?;
        (
            file,
            CurrentFile {
                path,
                end_ms: start_ms,
            },
        )
    };

    file.write_all(&chunk.samples)?;
    current_file.end_ms += length_ms;
    Ok(current_file)
}

/// Returns whether the file has been deleted, which follows the upload of its recording.
async fn is_uploaded(current_file: Option<CurrentFile>) -> bool {
    let Some(CurrentFile { path, .. }) = current_file else {
        return false;
    };
    matches!(
        spawn_blocking(move || path.try_exists()).await,
        Ok(Ok(false))
    )
}

/// Writes the chunks of one recording until its recorder is dropped. Only the first failure is
/// reported.
async fn write_chunks(
    dir: Option<PathBuf>,
    app: Arc<RemoteApp>,
    id: RecordingId,
    mut chunks: mpsc::Receiver<Chunk>,
) {
    let RecordingId { room, index, call } = id;
    let Some(dir) = dir else {
        return app.recording_failed(
            call,
            &"cannot record a room: set `recording_dir` in [[media]]",
        );
    };
    let stem: Arc<Path> = dir
        .join(prefix(app.config.settings.name, room, index))
        .into();

    let mut current_file = None;
    let mut has_failed = false;
    while let Some(chunk) = chunks.recv().await {
        // If the file is gone, the other side of a partition has uploaded the recording. A new file
        // would then never be uploaded or deleted, unless the room continues at this host. So wait,
        // and stop writing if this host drops the room meanwhile.
        if is_uploaded(current_file.clone()).await {
            sleep(RELEASE_TIME).await;
            if chunks.is_closed() {
                return;
            }
        }

        let stem = stem.clone();
        let current = current_file.take();
        let written = spawn_blocking(move || append(&stem, current, &chunk)).await;
        match written.map_err(io::Error::other).flatten() {
            Ok(next) => current_file = Some(next),
            Err(error) if !has_failed => {
                has_failed = true;
                let error = format!("cannot record a room in {}: {error}", dir.display());
                app.recording_failed(call, &error);
            }
            Err(_) => {}
        }
    }
}

impl RoomRecorder {
    pub(super) fn start(dir: Option<PathBuf>, app: Arc<RemoteApp>, id: RecordingId) -> Self {
        let (queue, chunks) = mpsc::channel(QUEUE_MAX);
        spawn(write_chunks(dir, app, id, chunks));

        Self {
            chunk: Vec::new(),
            queue,
            samples: 0,
            index: id.index,
            is_paused: false,
        }
    }

    pub(super) const fn index(&self) -> u32 {
        self.index
    }

    pub(super) fn push(&mut self, frame: &[u8]) {
        self.samples += frame.len();
        if self.samples <= SAMPLES_MAX {
            let recorded = |sample: &u8| if self.is_paused { SILENCE } else { *sample };
            self.chunk.extend(frame.iter().map(recorded));
        }

        if self.chunk.len() >= CHUNK_SAMPLES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let chunk = Chunk {
            end_ms: wall().as_millis() as u64,
            samples: std::mem::take(&mut self.chunk),
        };
        if chunk.samples.is_empty() {
            return;
        }

        if let Err(mpsc::error::TrySendError::Full(_)) = self.queue.try_send(chunk) {
            tracing::warn!("the disk is too slow; the recording of a room has a gap");
        }
    }
}

impl Drop for RoomRecorder {
    fn drop(&mut self) {
        self.flush();
    }
}

/// The file that one host has written.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RoomFile {
    /// The Unix time of its first sample.
    pub(crate) start_ms: u64,
    pub(crate) path: PathBuf,
}

/// The files of one recording, oldest first.
pub(crate) struct RoomFiles(Vec<RoomFile>);

impl RoomFiles {
    /// Returns the recordings of the conference with these IDs, by index. With `finished`, it
    /// returns only those with a lower index.
    pub(crate) fn find(
        dir: &Path,
        app: &str,
        ids: &[u64],
        finished: Option<u32>,
    ) -> io::Result<BTreeMap<u32, Self>> {
        let mut recordings = BTreeMap::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Some((index, start_ms)) = ids.iter().find_map(|id| parse_name(&name, app, *id))
                && finished.is_none_or(|finished| index < finished)
            {
                let files = recordings.entry(index).or_insert(Self(Vec::new()));
                files.0.push(RoomFile {
                    start_ms,
                    path: entry.path(),
                });
            }
        }

        for files in recordings.values_mut() {
            files.0.dyn_sort();
        }
        Ok(recordings)
    }

    pub(crate) fn first(&self) -> Option<&RoomFile> {
        self.0.first()
    }

    /// Deletes the files. This blocks.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.0
            .iter()
            .try_for_each(|file| fs::remove_file(&file.path))
    }

    /// Opens the files that still exist, and measures their sum. This blocks.
    pub(crate) fn mix(&self) -> io::Result<Mixdown> {
        let mut tracks = Vec::new();
        for RoomFile { start_ms, path } in &self.0 {
            let file = match File::open(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                opened => opened?,
            };

            let offset = ((start_ms - self.0[0].start_ms) as usize).saturating_mul(SAMPLES_PER_MS);
            let end = offset.saturating_add(file.metadata()?.len() as usize);
            tracks.push((offset..end.min(SAMPLES_MAX), file));
        }

        let length = tracks.iter().map(|(range, _)| range.end).max().unwrap_or(0);
        let tracks = Arc::new(tracks);
        let blocks = move || -> Blocks {
            let starts = (0..length).step_by(BLOCK);
            let tracks = tracks.clone();
            Box::new(starts.map(move |at| mix_block(&tracks, at..length.min(at + BLOCK))))
        };
        Mixdown::new(1, Box::new(blocks))
    }
}

/// Returns the sum of the files' samples in the range `block`. Ranges count samples from the start
/// of the recording, and each track has the range that its file covers.
fn mix_block(tracks: &[(Range<usize>, File)], block: Range<usize>) -> io::Result<Vec<i16>> {
    let mut mixed = vec![0_i16; block.len()];
    for (range, file) in tracks {
        let shared = range.start.max(block.start)..range.end.min(block.end);
        if shared.is_empty() {
            continue;
        }

        let mut audio = vec![SILENCE; shared.len()];
        file.read_exact_at(&mut audio, (shared.start - range.start) as u64)?;
        for (sum, sample) in mixed[shared.start - block.start..].iter_mut().zip(audio) {
            *sum = sum.saturating_add(from_ulaw(sample));
        }
    }
    Ok(mixed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_of_several_hosts_are_placed_in_time() {
        let dir = std::env::temp_dir().join(format!("callring-rooms-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let write = |id, current_file, end| {
            append(
                &dir.join(prefix("a", id, 0)),
                current_file,
                &Chunk {
                    end_ms: end,
                    samples: vec![0xfe; 8],
                },
            )
            .unwrap()
        };
        let current_file = write(1, None, 1_001);
        let current_file = write(1, Some(current_file), 1_100);
        // The host has stalled, and another has had a part of the room under another ID.
        write(1, Some(current_file), 2_001);
        write(2, None, 1_002);
        write(3, None, 1_001);
        let mixed = RoomFiles::find(&dir, "a", &[1, 2], None).unwrap()[&0]
            .mix()
            .unwrap();
        let samples = callring_runtime::http::chunks::collect(mixed.samples(), usize::MAX).await;
        let levels = Vec::from_iter(samples.unwrap().into_iter().step_by(16));
        assert_eq!(levels, [&[8, 16][..], &[0; 998], &[8]].concat());
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn recordings_of_one_room_have_separate_files() {
        let dir = std::env::temp_dir().join(format!("callring-indexes-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        for (index, end) in [(0, 1_001), (1, 2_001), (1, 2_005), (2, 3_001)] {
            append(
                &dir.join(prefix("a", 1, index)),
                None,
                &Chunk {
                    end_ms: end,
                    samples: vec![0xfe; 8],
                },
            )
            .unwrap();
        }
        assert!(dir.join("conference-a-0000000000000001-1000.ulaw").exists());

        let lengths = |finished| {
            let found = RoomFiles::find(&dir, "a", &[1], finished).unwrap();
            Vec::from_iter(found.values().map(|files| files.mix().unwrap().bytes / 2))
        };
        assert_eq!(lengths(None), [8, 40, 8]);
        assert_eq!(lengths(Some(2)), [8, 40]);
        fs::remove_dir_all(dir).unwrap();
    }
}
