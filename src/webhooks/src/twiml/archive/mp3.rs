//! Encodes a recording as MP3 at its first download, and stores that beside the WAV file.
//!
//! The encoder is `lame`. It runs as a separate program and is not linked in, because its licence
//! is the LGPL. At a constant bit rate the file's length is known in advance, so the audio can be
//! streamed from the storage through the encoder and back.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, Weak};

use callring_runtime::http::chunks;
use callring_runtime::util::{locked, spawn, spawn_blocking};
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;

use super::super::storage::{Result, StorageError};
use super::{Archive, Audio, Format, key_of};
use crate::audio::pcm::{self, RATE, WAV_HEADER};

const PROGRAM: &str = "lame";
/// Raw samples at 8 kHz become MPEG-2 at 16 kHz, which more players read than MPEG-2.5.
const OPTIONS: &str = "--silent -r -s 8 --bitwidth 16 --signed --little-endian --resample 16 \
                       --cbr -t -q 7 --noreplaygain";
const KBPS_PER_CHANNEL: u64 = 32;
/// The duration of a frame at 16 kHz, and the frames by which the encoder delays the audio.
const FRAME_MS: u64 = 36;
const DELAY_FRAMES: u64 = 2;
const MISSING: &str = "`lame` is not installed, so a recording's `.mp3` is a WAV file";

/// Each encoder occupies a core.
static RUNNING: Semaphore = Semaphore::const_new(2);

/// The recordings that this node is encoding, by SID. Other requests for them wait.
#[derive(Default)]
pub(super) struct Encoders(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl Encoders {
    fn lock_of(&self, sid: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut all = locked(&self.0);
        all.retain(|_, lock| lock.strong_count() > 0);
        let lock = all.get(sid).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(sid.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

/// Starts the encoder. Returns `None` if it is not installed.
fn start(channels: u8) -> io::Result<Option<Child>> {
    let kbps = (KBPS_PER_CHANNEL * u64::from(channels)).to_string();
    let mode = if channels == 2 { "s" } else { "m" };
    let mut command = Command::new(PROGRAM);
    command.args(OPTIONS.split_whitespace());
    command.args(["-m", mode, "-b", &kbps, "-", "-"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());

    match command.stderr(Stdio::null()).spawn() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        started => started.map(Some),
    }
}

fn stop(mut encoder: Child) {
    let _ = encoder.kill(); // It may have ended.
    drop(spawn_blocking(move || encoder.wait()));
}

/// Returns why this machine cannot encode MP3.
pub(crate) fn check_encoder() -> std::result::Result<(), String> {
    let encoder = start(1).map_err(|error| format!("cannot run `{PROGRAM}`: {error}"))?;
    encoder.map(stop).ok_or_else(|| MISSING.to_owned())
}

impl Archive {
    /// Returns the MP3 file of a recording, or `None` without an encoder.
    pub(super) async fn mp3(
        self: &Arc<Self>,
        sid: &str,
        wav: Audio,
        channels: u8,
    ) -> Result<Option<Audio>> {
        // The work continues if the client gives up, and its next request finds the result.
        let archive = self.clone();
        let sid = sid.to_owned();
        let work = spawn(async move {
            let key = key_of(&sid, "mp3");
            let lock = archive.encoders.lock_of(&sid);
            let _guard = lock.lock().await;

            let mut length = archive.storage.length(&key).await?;
            if length.is_none() {
                length = archive.encode(&wav, channels, &key).await?;
                // The recording may have been deleted meanwhile.
                if length.is_some() && archive.storage.length(&wav.key).await?.is_none() {
                    archive.storage.delete(&key).await?;
                }
            }

            Ok(length.map(|length| Audio {
                key,
                format: Format::Mp3,
                length,
            }))
        });
        work.await
            .map_err(|error| StorageError(error.to_string()))?
    }

    /// Stores the encoded audio under `key`, and returns its length.
    async fn encode(&self, wav: &Audio, channels: u8, key: &str) -> Result<Option<u64>> {
        let _permit = RUNNING.acquire().await;
        let samples = self.download(wav, WAV_HEADER..wav.length).await?;

        let failed = |error| StorageError(format!("cannot run `{PROGRAM}`: {error}"));
        let Some(mut encoder) = start(channels).map_err(failed)? else {
            self.errors.report(&self.service, None, &MISSING);
            return Ok(None);
        };
        let pipes = encoder.stdin.take().zip(encoder.stdout.take());
        let (input, output) = pipes.expect("both are piped");

        // A second of silence makes the encoder write more frames than are kept.
        let silence = vec![0; 2 * RATE as usize * usize::from(channels)];
        let feeding = spawn(async move {
            drop(chunks::write(samples.chain(chunks::of(silence)).boxed(), input).await);
        });

        let ms = pcm::duration_ms(wav.length.saturating_sub(WAV_HEADER), channels);
        let frame_bytes = FRAME_MS * KBPS_PER_CHANNEL * u64::from(channels) / 8;
        let length = (ms.div_ceil(FRAME_MS) + DELAY_FRAMES) * frame_bytes;
        let frames = chunks::section(chunks::of_reader(Box::new(output)), 0, length);

        let stored = self.storage.upload(key, length, frames).await;
        feeding.abort();
        stop(encoder);
        stored.map(|()| Some(length))
    }
}
