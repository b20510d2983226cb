//! Caches converted prompts.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use callring_apps::media_commands::SAY_PREFIX;
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use tokio::sync::{OnceCell, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use super::audio_file::AudioFile;
use super::source::{RequestLimits, display_name, load, load_file};
use crate::media::locked;
use crate::remote::RemoteApp;
use crate::util::spawn_blocking;

/// The limits of the cache. The least recently used entries are evicted first.
const BYTES_MAX: usize = 128 << 20;
const ENTRIES_MAX: usize = 1_024;
/// How long a file or URL is used before it is loaded again.
const FILE_TTL: Duration = Duration::from_secs(10);
/// The same for synthesised speech.
const SPEECH_TTL: Duration = Duration::from_hours(1);
/// Limits the concurrent conversions, each of which occupies a core. Files from `LARGE_BYTES` take
/// seconds, and have their own limit.
static CONVERSIONS: Semaphore = Semaphore::const_new(4);
static LARGE_CONVERSIONS: Semaphore = Semaphore::const_new(2);
const LARGE_BYTES: usize = 1 << 20;
/// The time for loading and converting a prompt. It is below the 15 s of a media step, so that the
/// step fails with the cause and is not repeated.
const TIME_LIMIT: Duration = Duration::from_secs(13);

/// A converted prompt.
#[derive(Clone, Debug)]
pub(super) struct Prompt {
    /// Identifies the file from which it was converted.
    digest: String,
    pub(super) audio: AudioFile,
}

impl Prompt {
    /// Converts a file, unless it is the one from which `previous` was converted.
    fn convert(
        file: &Bytes,
        previous: Option<Self>,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Self, String> {
        let digest = HEXLOWER.encode(&digest(&SHA256, file).as_ref()[..16]);
        match previous {
            Some(previous) if previous.digest == digest => Ok(previous),
            _ => AudioFile::convert(file, is_wanted).map(|audio| Self { digest, audio }),
        }
    }
}

/// Converts a file on another thread, which stops if the future is dropped.
async fn convert_in_background(file: Bytes, previous: Option<Prompt>) -> Result<Prompt, String> {
    let limit = if file.len() < LARGE_BYTES {
        &CONVERSIONS
    } else {
        &LARGE_CONVERSIONS
    };
    let permit = limit.acquire().await;
    let (sender, receiver) = oneshot::channel();
    drop(spawn_blocking(move || {
        let _permit = permit;
        let converted = Prompt::convert(&file, previous, &|| !sender.is_closed());
        let _ = sender.send(converted);
    }));
    receiver.await.map_err(|_| "the conversion has failed")?
}

/// The result of one load, which concurrent requests share.
type Load = Arc<OnceCell<Result<Prompt, String>>>;

struct Entry {
    load: Load,
    expires_at: Instant,
    used_at: Instant,
    /// Whether it has been sent to an engine.
    is_played: bool,
}

impl Entry {
    fn prompt(&self) -> Option<&Prompt> {
        self.load.get()?.as_ref().ok()
    }
}

#[derive(Default)]
pub(in crate::media) struct PromptCache {
    /// By application, and its name for the prompt.
    entries: Mutex<HashMap<(&'static str, String), Entry>>,
    requests: RequestLimits,
}

impl PromptCache {
    /// Returns a prompt, and loads it if needed. The error is a human-readable message.
    pub(super) async fn load(&self, app: &RemoteApp, name: &str) -> Result<Prompt, String> {
        let file = async {
            if let Some(twiml) = &app.twiml
                && let Some(audio) = twiml.own_prompt(name).await
            {
                return audio.map_err(|error| format!("a recording: {error}"));
            }
            load(&app.config, (&app.outlet, &self.requests), name).await
        };
        let key = (app.config.settings.name, name);
        self.get_or_load(key, &display_name(&app.config, name), file)
            .await
    }

    /// Like `load`, and decodes the prompt.
    pub(in crate::media) async fn samples(
        &self,
        app: &RemoteApp,
        name: &str,
    ) -> Result<Vec<i16>, String> {
        let audio = self.load(app, name).await?.audio;
        crate::util::blocking(move || Ok::<_, String>(audio.samples())).await
    }

    /// Returns a prompt if it is loaded and has not expired.
    pub(super) fn get(&self, app: &RemoteApp, name: &str) -> Option<Prompt> {
        let mut entries = locked(&self.entries);
        let entry = entries.get_mut(&(app.config.settings.name, name.to_owned()))?;
        entry.used_at = Instant::now();
        entry
            .prompt()
            .filter(|_| entry.used_at < entry.expires_at)
            .cloned()
    }

    /// Creates the entry of a prompt that is about to be loaded.
    pub(super) fn reserve(&self, app: &RemoteApp, name: &str) {
        self.entry(app.config.settings.name, name, Instant::now());
    }

    /// Keeps the `upcoming` prompts that have not been played until `name`, which lasts for
    /// `duration`, has ended.
    pub(super) fn on_playing(
        &self,
        (app, name): (&'static str, &str),
        duration: Duration,
        upcoming: &[String],
    ) {
        let (mut entries, until) = (locked(&self.entries), Instant::now() + duration + FILE_TTL);
        (entries.entry((app, name.to_owned()))).and_modify(|entry| entry.is_played = true);
        for name in upcoming {
            if let Some(entry) = entries.get_mut(&(app, name.clone()))
                && !entry.is_played
            {
                entry.expires_at = entry.expires_at.max(until);
            }
        }
    }

    /// Loads a file that the configuration names.
    pub(in crate::media) async fn file(&self, path: &str) -> Result<AudioFile, String> {
        let prompt = self.get_or_load(("", path), path, load_file(path)).await?;
        Ok(prompt.audio)
    }

    async fn get_or_load(
        &self,
        (app, name): (&'static str, &str),
        shown: &str,
        file: impl Future<Output = Result<Bytes, String>>,
    ) -> Result<Prompt, String> {
        let (current, previous) = self.entry(app, name, Instant::now());
        let init = || async move {
            let deadline = Instant::now() + TIME_LIMIT;
            let converting = convert_in_background(file.await?, previous);
            let converted = timeout_at(deadline, converting).await.unwrap_or_else(|_| {
                let limit_s = TIME_LIMIT.as_secs();
                Err(format!(
                    "not converted within {limit_s} s; use a shorter file, or G.711 in WAV"
                ))
            });
            // However long it took, the call that waits for it must find it.
            if let Some(entry) = locked(&self.entries).get_mut(&(app, name.to_owned())) {
                entry.expires_at = entry.expires_at.max(Instant::now() + FILE_TTL);
            }
            converted.map_err(|error| format!("{shown}: {error}"))
        };
        let prompt = current.get_or_init(init).await.clone();
        self.evict();
        prompt
    }

    /// Returns the prompt's current load, and the expired version if that load is new.
    fn entry(&self, app: &'static str, name: &str, now: Instant) -> (Load, Option<Prompt>) {
        let is_speech = name.starts_with(SAY_PREFIX);
        let new = || Entry {
            load: Load::default(),
            expires_at: now + if is_speech { SPEECH_TTL } else { FILE_TTL },
            used_at: now,
            is_played: false,
        };
        let mut entries = locked(&self.entries);
        let entry = entries.entry((app, name.to_owned())).or_insert_with(new);
        let mut previous = None;
        if entry
            .load
            .get()
            .is_some_and(|result| result.is_err() || entry.expires_at <= now)
        {
            previous = std::mem::replace(entry, new()).prompt().cloned();
        }
        entry.used_at = now;
        (entry.load.clone(), previous)
    }

    fn evict(&self) {
        let mut entries = locked(&self.entries);
        let size = |entry: &Entry| Some(entry.prompt()?.audio.bytes.len());
        while entries.len() > ENTRIES_MAX
            || entries.values().filter_map(size).sum::<usize>() > BYTES_MAX
        {
            let oldest = entries.values().map(|entry| entry.used_at).min();
            entries.retain(|_, entry| Some(entry.used_at) != oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::source::PROMPT_MAX;
    use super::*;
    use crate::media::pcm::wav;

    #[test]
    fn least_recently_used_prompts_are_evicted() {
        let (cache, start) = (PromptCache::default(), Instant::now());
        let (digest, audio) = (String::new(), AudioFile::silence(PROMPT_MAX as u32 / 8));
        let prompt = Prompt { digest, audio };
        for number in 0..20 {
            let now = start + Duration::from_millis(number);
            let (load, _) = cache.entry("a", &number.to_string(), now);
            load.set(Ok(prompt.clone())).unwrap();
            assert!(cache.entry("a", "0", now).0.initialized());
            cache.evict();
        }
        assert_eq!(locked(&cache.entries).len(), BYTES_MAX / PROMPT_MAX);
    }

    #[test]
    fn expired_file_is_loaded_again_but_converted_only_if_it_changed() {
        let (cache, start) = (PromptCache::default(), Instant::now());
        let file = Bytes::from(wav(&[1; 80]));
        let first = Prompt::convert(&file, None, &|| true).unwrap();
        for name in ["a.wav", "say:a"] {
            cache
                .entry("a", name, start)
                .0
                .set(Ok(first.clone()))
                .unwrap();
        }
        assert!(cache.entry("a", "say:a", start + FILE_TTL).0.initialized());
        let (load, previous) = cache.entry("a", "a.wav", start + FILE_TTL);
        assert!(!load.initialized());
        let same = Prompt::convert(&file, previous.clone(), &|| true).unwrap();
        assert_eq!(same.audio.bytes.as_ptr(), first.audio.bytes.as_ptr());
        let changed = Prompt::convert(&wav(&[1; 160]).into(), previous, &|| true).unwrap();
        assert_ne!(changed.digest, first.digest);
        assert_eq!(changed.audio.duration_ms(), 20);
    }
}
