//! Writes a conference room's audio to `recording_dir`, and moves it to the spool for its upload.
//!
//! Each host appends PCMU to a file of its own, whose name has the time of its first sample.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::ids::CallId;
use callring_runtime::http::OpenFile;
use callring_runtime::util::DirectoryThreads;
use callring_stream::{FRAME_MS, StoredFrame};
use callring_webhooks::RemoteApp;
use callring_webhooks::audio::pcm::RATE;
use futures_util::TryStreamExt as _;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::spool::{RELEASE_TIME, Request, Spool, room_key};

const SAMPLES_PER_MS: usize = RATE as usize / 1_000;
/// Another file is started if the audio is this many ms behind the clock, as after a stall.
const DRIFT_MAX_MS: u64 = 500;
/// The time limit for listing the directory, which may be a network mount that hangs.
const LISTING_TIME: Duration = Duration::from_secs(2);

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

/// Returns the path of a recording's files, up to the time in their names.
pub(crate) fn stem(dir: &Path, app: &str, id: u64, index: u32) -> Arc<Path> {
    dir.join(prefix(app, id, index)).into()
}

/// Audio on its way to the disk.
#[derive(Clone)]
pub(crate) struct Chunk {
    /// The Unix time of its end.
    pub(crate) end_ms: u64,
    /// Its PCMU.
    pub(crate) samples: Bytes,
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
    let exists = DirectoryThreads::of_file(&path).run(move || path.try_exists());
    matches!(exists.await, Ok(Ok(false)))
}

/// Writes the chunks of one recording until its recorder is dropped. Only the first failure is
/// reported.
pub(crate) async fn write_chunks(
    stem: Arc<Path>,
    app: Arc<RemoteApp>,
    call: CallId,
    mut chunks: mpsc::Receiver<Chunk>,
) {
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

        let path = stem.clone();
        let current = current_file.take();
        let write = DirectoryThreads::of_file(&stem).run(move || append(&path, current, &chunk));
        match write.await.flatten() {
            Ok(next) => current_file = Some(next),
            Err(error) if !has_failed => {
                has_failed = true;
                let error = format!("cannot record a room in {}: {error}", stem.display());
                app.recorder_failed(call, &error);
            }
            Err(_) => {}
        }
    }
}

/// The file that one host has written.
pub(crate) struct RoomFile {
    /// The ID of its conference.
    id: u64,
    /// The number of that conference's earlier recordings.
    pub(crate) index: u32,
    /// The Unix time of its first sample.
    start_ms: u64,
    path: PathBuf,
}

fn list(dir: &Path, app: &str, ids: &[u64]) -> io::Result<Vec<RoomFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        files.extend(ids.iter().find_map(|&id| {
            let (index, start_ms) = parse_name(&name, app, id)?;
            Some(RoomFile {
                id,
                index,
                start_ms,
                path: entry.path(),
            })
        }));
    }
    Ok(files)
}

impl RoomFile {
    /// Returns the files of the conference with these IDs.
    pub(crate) async fn find(
        dir: PathBuf,
        app: String,
        ids: Vec<u64>,
    ) -> Result<Vec<Self>, String> {
        let shown = dir.display().to_string();
        let threads = DirectoryThreads::of(&dir);
        let listing = threads.run_within(LISTING_TIME, move || list(&dir, &app, &ids));
        let listed = listing.await.flatten();
        listed.map_err(|error| format!("cannot read {shown}: {error}"))
    }

    /// Copies it to the spool, unless another upload has deleted it. It is safe to repeat this.
    pub(crate) async fn copy_to(&self, spool: &Spool) -> Result<(), String> {
        let failed = |error: io::Error| format!("cannot read {}: {error}", self.path.display());
        let mut pcmu = match OpenFile::open(self.path.clone()).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            opened => opened.map_err(failed)?.into_chunks(),
        };

        let mut slot = self.start_ms / FRAME_MS;
        let mut pending = Vec::new();
        while let Some(chunk) = pcmu.try_next().await.map_err(failed)? {
            pending.extend_from_slice(&chunk);
            let count = pending.len() / StoredFrame::SAMPLES;
            let whole = Vec::from_iter(pending.drain(..count * StoredFrame::SAMPLES));
            let request = Request::Write {
                key: room_key(self.id, self.index, self.start_ms),
                slot,
                frames: StoredFrame::of_pcmu(&whole).into(),
            };
            spool.execute(request).await?;
            slot += count as u64;
        }
        Ok(())
    }

    pub(crate) async fn delete(&self) -> io::Result<()> {
        let path = self.path.clone();
        let threads = DirectoryThreads::of_file(&path);
        threads.run(move || fs::remove_file(path)).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spool::{Response, room_prefix};

    #[tokio::test]
    async fn files_of_each_recording_and_host_keep_their_times_in_the_spool() {
        let dir = std::env::temp_dir().join(format!("callring-rooms-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let write = |id, index, current_file, end_ms| {
            let samples = vec![0xfe; 2 * StoredFrame::SAMPLES].into();
            let chunk = Chunk { end_ms, samples };
            append(&stem(&dir, "a", id, index), current_file, &chunk).unwrap()
        };
        let current_file = write(1, 0, None, 1_040);
        let current_file = write(1, 0, Some(current_file), 1_100);
        // The host has stalled. Then come the next recording, and another conference.
        write(1, 0, Some(current_file), 2_040);
        write(1, 1, None, 3_040);
        write(2, 0, None, 1_040);
        assert!(dir.join("conference-a-0000000000000001-1000.ulaw").exists());

        let spool = Spool::new(dir.join("spool"));
        for file in RoomFile::find(dir.clone(), "a".into(), vec![1])
            .await
            .unwrap()
        {
            file.copy_to(&spool).await.unwrap();
        }
        let listed = spool.execute(Request::List(vec![room_prefix(1), room_prefix(2)]));
        let Ok(Response::Listed(extents)) = listed.await else {
            panic!("the spool is not listed");
        };
        let found = Vec::from_iter(extents.into_iter().map(|extent| (extent.key, extent.slots)));
        let expected = [
            (room_key(1, 0, 1_000), 50..54),
            (room_key(1, 0, 2_000), 100..102),
            (room_key(1, 1, 3_000), 150..152),
        ];
        assert_eq!(found, expected);
        fs::remove_dir_all(dir).unwrap();
    }
}
