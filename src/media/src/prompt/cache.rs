//! Caches converted prompts, so that calls share one download and one conversion.
//!
//! A prompt normally has one *shared* entry for each application, and concurrent requests wait for
//! the same load. An expired entry is loaded again, with its entity tag. If the file is unchanged,
//! the previous conversion is kept.
//!
//! A server can forbid reuse with `Cache-Control`. Such a prompt is loaded for each call into a
//! *per-call* entry, whose [`Key`] includes the call. That entry is kept only until the call plays
//! it.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use callring_apps::media_commands::{SAY_PREFIX, Speech};
use callring_proto::base::ids::CallId;
use callring_runtime::util::{locked, spawn_blocking};
use callring_webhooks::RemoteApp;
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use tokio::sync::{OnceCell, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use super::audio_file::AudioFile;
use super::source::{RequestLimits, Source, display_name, load, load_conversation_part, load_file};

/// The limits of the cache. The least recently used entries are evicted first.
const BYTES_MAX: usize = 128 << 20;
const ENTRIES_MAX: usize = 1_024;
/// How long a file or URL is used before it is loaded again.
const FILE_TTL: Duration = Duration::from_secs(10);
/// How long synthesised speech is used before it is requested again.
const SPEECH_TTL: Duration = Duration::from_hours(1);
/// Limits the concurrent conversions, each of which occupies a core. Files from `LARGE_BYTES` take
/// seconds, and have their own limit.
static CONVERSIONS: Semaphore = Semaphore::const_new(4);
static LARGE_CONVERSIONS: Semaphore = Semaphore::const_new(2);
const LARGE_BYTES: usize = 1 << 20;
/// The time for loading and converting a prompt. It is below the 15 s limit of the task that plays
/// the prompt, so that the task fails with the cause and is not repeated.
const TIME_LIMIT: Duration = Duration::from_secs(13);

/// A converted prompt.
#[derive(Clone, Debug)]
pub(super) struct Prompt {
    /// Identifies the file from which it was converted.
    digest: String,
    pub(super) audio: AudioFile,
    etag: Option<String>,
    /// For how long its server lets it be reused, if that has a limit.
    max_age: Option<Duration>,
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
            _ => AudioFile::convert(file, is_wanted).map(|audio| Self::new(digest, audio)),
        }
    }

    const fn new(digest: String, audio: AudioFile) -> Self {
        Self {
            digest,
            audio,
            etag: None,
            max_age: None,
        }
    }

    /// Converts what has been loaded, unless that is the `previous` version.
    async fn of(source: Source, previous: Option<Self>) -> Result<Self, String> {
        let Source {
            file,
            etag,
            max_age,
        } = source;
        match (file, previous) {
            // The server has responded with 304, so the previous conversion is still valid.
            (None, Some(previous)) => Ok(Self {
                max_age: max_age.or(previous.max_age),
                ..previous
            }),
            (file, previous) => Ok(Self {
                etag,
                max_age,
                ..convert_in_background(file.unwrap_or_default(), previous).await?
            }),
        }
    }

    fn is_reusable(&self) -> bool {
        self.max_age != Some(Duration::ZERO)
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

/// Identifies an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    app: &'static str,
    /// The application's name for the prompt.
    name: String,
    /// The only call that may play it, unless all may.
    call: Option<CallId>,
}

impl Key {
    fn new(app: &'static str, name: &str, call: Option<CallId>) -> Self {
        let name = name.to_owned();
        Self { app, name, call }
    }

    fn shared(&self) -> Self {
        Self::new(self.app, &self.name, None)
    }
}

struct Entry {
    load: Load,
    /// After this time, the next request loads the prompt again.
    expires_at: Instant,
    /// The time of the last request, by which entries are evicted.
    used_at: Instant,
    /// Whether it has been sent to an engine.
    is_played: bool,
}

impl Entry {
    fn new(name: &str, now: Instant) -> Self {
        let is_speech = name.starts_with(SAY_PREFIX);
        Self {
            load: Load::default(),
            expires_at: now + if is_speech { SPEECH_TTL } else { FILE_TTL },
            used_at: now,
            is_played: false,
        }
    }

    fn prompt(&self) -> Option<&Prompt> {
        self.load.get()?.as_ref().ok()
    }

    fn loaded(prompt: &Prompt, expires_at: Instant) -> Self {
        Self {
            load: Arc::new(OnceCell::new_with(Some(Ok(prompt.clone())))),
            expires_at,
            used_at: Instant::now(),
            is_played: false,
        }
    }
}

/// All cached prompts.
///
/// A prompt that is not reusable still has a shared entry, which is never played. The next load
/// uses it as the previous version, and needs no conversion if the file is unchanged.
#[derive(Default)]
struct Entries(HashMap<Key, Entry>);

impl Entries {
    /// Returns the `per_call` key if it has an entry or the prompt is not reusable, or else the
    /// shared key.
    fn select(&self, per_call: &Key) -> Key {
        let shared = per_call.shared();
        let shared_prompt = self.0.get(&shared).and_then(Entry::prompt);
        if self.0.contains_key(per_call)
            || shared_prompt.is_some_and(|prompt| !prompt.is_reusable())
        {
            per_call.clone()
        } else {
            shared
        }
    }

    /// Returns the load of the entry `key`, and the prompt that the shared entry had until now. An
    /// entry that is missing, has failed or has expired gets a new load, which has not started yet.
    fn get_or_renew(&mut self, key: &Key, now: Instant) -> (Load, Option<Prompt>) {
        let previous = self.0.get(&key.shared()).and_then(Entry::prompt).cloned();
        let new = || Entry::new(&key.name, now);
        let entry = self.0.entry(key.clone()).or_insert_with(new);
        let is_stale = entry
            .load
            .get()
            .is_some_and(|result| result.is_err() || entry.expires_at <= now);
        if is_stale {
            *entry = new();
        }

        entry.used_at = now;
        (entry.load.clone(), previous)
    }

    /// Notes that the load of the entry `key` has finished. `per_call` is the per-call key of the
    /// call that requested the load, and may equal `key`.
    fn on_loaded(&mut self, key: &Key, per_call: &Key, prompt: &Prompt) {
        let Some(entry) = self.0.get_mut(key) else {
            return;
        };

        // The entry must not have expired during a slow load, because the waiting call has yet to
        // play it.
        let now = Instant::now();
        entry.expires_at = entry.expires_at.max(now + FILE_TTL);
        let expires_at = entry.expires_at;

        // A prompt with a short `max_age` gets two entries: the shared one expires with that age,
        // and the per-call one lasts until the call plays it.
        let short_max_age = prompt.max_age.filter(|max_age| *max_age < FILE_TTL);
        let is_per_call_entry = key == per_call;
        match short_max_age {
            // A configured file belongs to no call, and needs no second entry.
            _ if is_per_call_entry && per_call.call.is_none() => {}
            Some(max_age) if is_per_call_entry => {
                self.0
                    .insert(key.shared(), Entry::loaded(prompt, now + max_age));
            }
            Some(max_age) => {
                entry.expires_at = now + max_age;
                self.0
                    .insert(per_call.clone(), Entry::loaded(prompt, expires_at));
            }
            // The server now permits reuse, so other calls may share this load.
            None if is_per_call_entry => {
                self.0
                    .insert(key.shared(), Entry::loaded(prompt, expires_at));
            }
            None => {}
        }
    }
}

#[derive(Default)]
pub(crate) struct PromptCache {
    entries: Mutex<Entries>,
    requests: RequestLimits,
}

fn per_call_key(app: &RemoteApp, call: CallId, name: &str) -> Key {
    Key::new(app.config.settings.name, name, Some(call))
}

impl PromptCache {
    /// Makes these applications load their prompts again, because their sources may have changed.
    pub(crate) fn forget(&self, apps: &BTreeSet<&'static str>) {
        // A per-call entry is about to be played.
        let is_kept = |key: &Key| key.call.is_some() || !apps.contains(key.app);
        locked(&self.entries).0.retain(|key, _| is_kept(key));
    }

    /// Returns a call's prompt, and loads it if needed. The error is a human-readable message.
    pub(super) async fn load(
        &self,
        app: &RemoteApp,
        call: CallId,
        name: &str,
    ) -> Result<Prompt, String> {
        let source = |etag: Option<String>| async move {
            if let Some(twiml) = &app.twiml
                && let Some(audio) = twiml.recording_as_prompt(name).await
            {
                return audio
                    .map(Source::from)
                    .map_err(|error| format!("a recording: {error}"));
            }

            load(
                &app.config,
                &app.outlet,
                &self.requests,
                name,
                etag.as_deref(),
            )
            .await
        };

        let per_call = per_call_key(app, call, name);
        let log_name = display_name(&app.config, name);
        let key = locked(&self.entries).select(&per_call);
        let prompt = self
            .get_or_load(&key, &per_call, &log_name, &source)
            .await?;

        if key == per_call || prompt.is_reusable() {
            Ok(prompt)
        } else {
            // The server forbids reuse, and the shared load may have been another call's request.
            self.get_or_load(&per_call, &per_call, &log_name, &source)
                .await
        }
    }

    /// Like `load`, for a prompt that is played at once. It removes the call's per-call entry.
    pub(crate) async fn load_for_playing(
        &self,
        app: &RemoteApp,
        call: CallId,
        name: &str,
    ) -> Result<AudioFile, String> {
        let prompt = self.load(app, call, name).await?;
        locked(&self.entries)
            .0
            .remove(&per_call_key(app, call, name));
        Ok(prompt.audio)
    }

    /// Returns the audio of a spoken prompt that no other call will play, and keeps no copy.
    pub(crate) async fn synthesise_once(
        &self,
        app: &RemoteApp,
        name: &str,
    ) -> Result<AudioFile, String> {
        let file = load_conversation_part(&app.config, &app.outlet, &self.requests, name).await?;
        let converted = convert_in_background(file, None).await;
        let describe = |error| format!("{}: {error}", display_name(&app.config, name));
        Ok(converted.map_err(describe)?.audio)
    }

    /// Like `load_for_playing`, and decodes the prompt. A long text is synthesised in parts.
    pub(crate) async fn samples(
        &self,
        app: &RemoteApp,
        call: CallId,
        name: &str,
    ) -> Result<Vec<i16>, String> {
        let names = match Speech::parse(name) {
            Some(speech) => speech.parts().collect(),
            None => vec![name.to_owned()],
        };
        let mut parts = Vec::new();
        for name in names {
            parts.push(self.load_for_playing(app, call, &name).await?);
        }

        let decode = move || Ok::<_, String>(parts.iter().flat_map(AudioFile::samples).collect());
        callring_runtime::util::blocking(decode).await
    }

    /// Returns a prompt if it is loaded and has not expired.
    pub(super) fn get_if_loaded(
        &self,
        app: &RemoteApp,
        call: CallId,
        name: &str,
    ) -> Option<Prompt> {
        let mut entries = locked(&self.entries);
        let key = entries.select(&per_call_key(app, call, name));
        let entry = entries.0.get_mut(&key)?;
        entry.used_at = Instant::now();

        if entry.used_at >= entry.expires_at {
            return None;
        }
        entry.prompt().cloned()
    }

    /// Notes that a call plays a prompt now.
    pub(super) fn on_playing(&self, app: &RemoteApp, call: CallId, name: &str) {
        let mut entries = locked(&self.entries);
        let per_call = per_call_key(app, call, name);
        entries.0.remove(&per_call);
        if let Some(entry) = entries.0.get_mut(&per_call.shared()) {
            entry.is_played = true;
        }
    }

    /// Extends the life of a prompt that has not been played yet, because a call will need it after
    /// `delay`. It creates the entry if the prompt is about to be loaded.
    pub(super) fn reserve(&self, app: &RemoteApp, call: CallId, name: &str, delay: Duration) {
        let mut entries = locked(&self.entries);
        let now = Instant::now();
        let key = entries.select(&per_call_key(app, call, name));
        entries.get_or_renew(&key, now);

        let has_short_max_age = |prompt: &Prompt| {
            key.call.is_none() && prompt.max_age.is_some_and(|age| age < FILE_TTL)
        };
        if let Some(entry) = entries.0.get_mut(&key)
            && !entry.is_played
            && !entry.prompt().is_some_and(has_short_max_age)
        {
            entry.expires_at = entry.expires_at.max(now + delay + FILE_TTL);
        }
    }

    /// Drops the call's per-call entries, because its prompts have been stopped.
    pub(crate) fn on_stopped(&self, call: CallId) {
        locked(&self.entries)
            .0
            .retain(|key, _| key.call != Some(call));
    }

    /// Loads a file that the configuration names.
    pub(crate) async fn file(&self, path: &str) -> Result<AudioFile, String> {
        let key = Key::new("", path, None);
        let source = |_| async move { load_file(path).await.map(Source::from) };
        Ok(self.get_or_load(&key, &key, path, &source).await?.audio)
    }

    /// Returns the result of the entry `key`. If that needs a load, `source` gets the entity tag of
    /// the previous version.
    async fn get_or_load<F: Future<Output = Result<Source, String>>>(
        &self,
        key: &Key,
        per_call: &Key,
        log_name: &str,
        source: &impl Fn(Option<String>) -> F,
    ) -> Result<Prompt, String> {
        let (current, previous) = locked(&self.entries).get_or_renew(key, Instant::now());

        let init = || async move {
            let deadline = Instant::now() + TIME_LIMIT;
            let etag = previous.as_ref().and_then(|prompt| prompt.etag.clone());
            let converting = Prompt::of(Box::pin(source(etag)).await?, previous);
            let converted = timeout_at(deadline, converting).await.unwrap_or_else(|_| {
                let limit_s = TIME_LIMIT.as_secs();
                Err(format!(
                    "not converted within {limit_s} s; use a shorter file, or G.711 in WAV"
                ))
            });

            let prompt = converted.map_err(|error| format!("{log_name}: {error}"))?;
            locked(&self.entries).on_loaded(key, per_call, &prompt);
            Ok(prompt)
        };

        let prompt = current.get_or_init(init).await.clone();
        self.evict();
        prompt
    }

    /// Removes the least recently used entries until the cache is within its limits.
    fn evict(&self) {
        let entries = &mut locked(&self.entries).0;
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
    use callring_webhooks::audio::pcm::wav;

    use super::super::source::PROMPT_MAX;
    use super::*;

    fn entry(cache: &PromptCache, name: &str, now: Instant) -> (Load, Option<Prompt>) {
        locked(&cache.entries).get_or_renew(&Key::new("a", name, None), now)
    }

    #[test]
    fn least_recently_used_prompts_are_evicted() {
        let (cache, start) = (PromptCache::default(), Instant::now());
        let (digest, audio) = (String::new(), AudioFile::silence(PROMPT_MAX as u32 / 8));
        let prompt = Prompt::new(digest, audio);
        for number in 0..20 {
            let now = start + Duration::from_millis(number);
            let (load, _) = entry(&cache, &number.to_string(), now);
            load.set(Ok(prompt.clone())).unwrap();
            assert!(entry(&cache, "0", now).0.initialized());
            cache.evict();
        }
        assert_eq!(locked(&cache.entries).0.len(), BYTES_MAX / PROMPT_MAX);
    }

    #[test]
    fn expired_file_is_loaded_again_but_converted_only_if_it_changed() {
        let (cache, start) = (PromptCache::default(), Instant::now());
        let file = Bytes::from(wav(&[1; 80]));
        let first = Prompt::convert(&file, None, &|| true).unwrap();
        for name in ["a.wav", "say:a"] {
            entry(&cache, name, start).0.set(Ok(first.clone())).unwrap();
        }
        assert!(entry(&cache, "say:a", start + FILE_TTL).0.initialized());
        let (load, previous) = entry(&cache, "a.wav", start + FILE_TTL);
        assert!(!load.initialized());
        let same = Prompt::convert(&file, previous.clone(), &|| true).unwrap();
        assert_eq!(same.audio.bytes.as_ptr(), first.audio.bytes.as_ptr());
        let changed = Prompt::convert(&wav(&[1; 160]).into(), previous, &|| true).unwrap();
        assert_ne!(changed.digest, first.digest);
        assert_eq!(changed.audio.duration_ms(), 20);
    }
}
