//! Stores, finds, serves and deletes recordings. No audio is held in memory.
//!
//! A recording can be uploaded in several *parts*. All but the last are stored below `parts/SID/`.
//! The upload of the last part joins them into one WAV file, writes the resource and deletes the
//! parts.
//!
//! The resource is written after the audio. A repeated upload that finds the resource therefore
//! only has to index it and delete the parts.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use callring_runtime::http::chunks::{self, Chunks};
use callring_runtime::util::wall;
use callring_twiml::{Track, complete_resource, date, is_sid, recording_prefix};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::super::storage::{KEYS_MAX, Result, StorageError};
use super::{Archive, key_of};
use crate::audio::mixdown::Mixdown;
use crate::audio::pcm::{self, WAV_HEADER};

/// The pauses between the reads of a recording that is about to be stored. An application gets a
/// recording's URL before the recording is stored.
const POLL_MS: [u64; 7] = [100, 200, 400, 800, 1_000, 1_500, 2_000];
/// The extension of the empty object whose name has the start time of a part.
const START: &str = ".start";

/// One part of a recording.
pub(crate) struct Upload<'a> {
    pub(crate) sid: &'a str,
    /// The SID of its call or conference.
    pub owner: &'a str,
    pub source: &'a str,
    pub track: Track,
    /// Its position among the parts, unless it is the last.
    pub number: Option<u32>,
    pub audio: &'a Mixdown,
}

impl Upload<'_> {
    /// Returns its start in ms since the Unix epoch, if it has just ended.
    fn started_at(&self) -> u64 {
        let ms = pcm::duration_ms(self.audio.bytes, self.audio.channels);
        (wall().as_millis() as u64).saturating_sub(ms)
    }
}

/// Returns the time in the key of a part's start.
fn start_time_in_key(key: &str) -> Option<u64> {
    key.strip_suffix(START)?.rsplit('/').next()?.parse().ok()
}

/// The format of a download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Wav,
    Mp3,
}

/// The stored file of a recording.
#[derive(Clone, Debug)]
pub struct Audio {
    pub(super) key: String,
    pub format: Format,
    pub length: u64,
}

impl Archive {
    /// Stores a part. The last completes the recording. It is safe to repeat this.
    pub(crate) async fn put_recording(self: &Arc<Self>, upload: Upload<'_>) -> Result<()> {
        let audio = upload.audio;
        let directory = format!("parts/{}", upload.sid);
        if let Some(number) = upload.number {
            // The joined file omits the time between the parts, so the start time cannot be derived
            // from its length. The name of an empty object therefore records when this part
            // started.
            let start = format!("{directory}/{}{START}", upload.started_at());
            self.storage.put(&start, bytes::Bytes::new()).await?;
            let key = format!("{directory}/{number:010}.wav");
            return self
                .upload_wav(&key, audio.channels, audio.bytes, audio.samples())
                .await;
        }

        let parts = self.keys_below(&directory).await?;
        match self.resource(upload.sid).await? {
            Some(resource) => self.add_to_index(&resource).await?,
            None => self.join_parts(&upload, &parts).await?,
        }
        for key in parts {
            self.storage.delete(&key).await?;
        }
        Ok(())
    }

    pub(super) async fn keys_below(&self, directory: &str) -> Result<Vec<String>> {
        let mut keys = Vec::new();
        loop {
            let after = keys.last().map_or("", String::as_str);
            let listed = self.storage.list(directory, after, KEYS_MAX).await?;
            keys.extend(listed.keys);
            if !listed.has_more {
                return Ok(keys);
            }
        }
    }

    /// Stores a WAV file with this many bytes of samples.
    async fn upload_wav(&self, key: &str, channels: u8, bytes: u64, samples: Chunks) -> Result<()> {
        let wav = chunks::of(pcm::wav_header(bytes, channels)).chain(samples);
        self.storage
            .upload(key, WAV_HEADER + bytes, wav.boxed())
            .await
    }

    /// Joins the earlier parts and the last, which have the same format, and writes the resource.
    async fn join_parts(self: &Arc<Self>, last: &Upload<'_>, parts: &[String]) -> Result<()> {
        let mut earlier = Vec::new();
        let mut bytes = last.audio.bytes;
        for key in parts.iter().filter(|key| key.ends_with(".wav")) {
            let length = self.storage.length(key).await?.unwrap_or(0).max(WAV_HEADER);
            bytes += length - WAV_HEADER;
            earlier.push((self.clone(), key.clone(), WAV_HEADER..length));
        }

        let earlier = stream::iter(earlier).then(|(archive, key, range)| async move {
            let samples = archive.storage.download(&key, range).await;
            samples.map_err(std::io::Error::other)
        });

        let samples = earlier.try_flatten().chain(last.audio.samples()).boxed();
        let key = key_of(last.sid, "wav");
        let channels = last.audio.channels;
        self.upload_wav(&key, channels, bytes, samples).await?;

        let now = wall().as_millis() as u64;
        let ms = pcm::duration_ms(bytes, channels);
        let starts = parts.iter().filter_map(|key| start_time_in_key(key));
        let start = starts.fold(now.saturating_sub(ms), u64::min);
        let owner = |kind| Some(last.owner).filter(|owner| is_sid(owner, kind));

        let fields = json!({
            "sid": last.sid,
            "call_sid": owner("CA"),
            "conference_sid": owner("CF"),
            "status": "completed",
            "source": last.source,
            "channels": channels,
            "track": last.track.name(),
            "duration": ((ms + 500) / 1_000).to_string(),
            "start_time": date(start),
            "date_created": date(now),
        });
        self.write_and_index(&complete_resource(&self.account_sid, fields))
            .await
    }

    /// Returns a recording's resource, and waits for one that is about to be stored.
    pub async fn await_recording(&self, sid: &str) -> Result<Option<Value>> {
        for pause in POLL_MS {
            match self.resource(sid).await? {
                None => sleep(Duration::from_millis(pause)).await,
                found => return Ok(found),
            }
        }
        self.resource(sid).await
    }

    /// Returns the recordings of a call or a conference.
    pub async fn recordings_of(&self, owner: &str) -> Result<Vec<Value>> {
        let directory = format!("recordings/{}", recording_prefix(owner));
        self.read_all(self.keys_below(&directory).await?).await
    }

    /// Returns the file of a recording. It is a WAV file also if this node cannot encode MP3.
    pub async fn audio(self: &Arc<Self>, sid: &str, format: Format) -> Result<Option<Audio>> {
        let Some(resource) = self.await_recording(sid).await? else {
            return Ok(None);
        };
        let key = key_of(sid, "wav");
        let Some(length) = self.storage.length(&key).await? else {
            return Ok(None);
        };

        let wav = Audio {
            key,
            format: Format::Wav,
            length,
        };
        if format == Format::Wav {
            return Ok(Some(wav));
        }

        let channels = 1 + u8::from(resource["channels"] == 2);
        let mp3 = self.mp3(sid, wav.clone(), channels).await?;
        Ok(mp3.or(Some(wav)))
    }

    /// Reads a range within a recording's file.
    pub async fn download(&self, audio: &Audio, range: Range<u64>) -> Result<Chunks> {
        self.storage.download(&audio.key, range).await
    }

    /// Reads a whole recording, to play it.
    pub async fn wav(self: &Arc<Self>, sid: &str) -> Result<Option<bytes::Bytes>> {
        let Some(audio) = self.audio(sid, Format::Wav).await? else {
            return Ok(None);
        };
        let wav = chunks::collect(self.download(&audio, 0..audio.length).await?, usize::MAX).await;
        wav.map(Some)
            .map_err(|error| StorageError(error.to_string()))
    }

    /// Returns false if the account has no such recording.
    pub async fn delete_recording(&self, sid: &str) -> Result<bool> {
        let Some(resource) = self.await_recording(sid).await? else {
            return Ok(false);
        };

        for extension in ["wav", "mp3"] {
            self.storage.delete(&key_of(sid, extension)).await?;
        }
        self.delete(&resource).await?;
        Ok(true)
    }
}
