//! Fetches, caches and serves prompts. An engine stalls while it fetches from a slow source, so
//! files and URLs are loaded here in full and served to it from memory under unguessable paths.

use std::collections::HashMap;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Component, Path};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use callring_apps::media_commands::RINGING;
use callring_proto::app::BoxError;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::audio_file::AudioFile;
use super::pcm::{RATE, tone, wav};
use super::{EngineConfig, locked, ng};
use crate::remote::RemoteApp;
use crate::util::JoinSetExt as _;

const PROMPT_MAX: usize = 16 << 20;
/// The cache limits, in bytes and entries. The oldest entries are evicted first.
const CACHE_MAX: (usize, usize) = (128 << 20, 1_024);
/// How long a cached prompt is reused.
const CACHE_TTL: Duration = Duration::from_secs(10);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of concurrent URL fetches.
const FETCHES_MAX: usize = 32;
/// For larger prompts the engine is made to read 4 MiB ahead, so that playback outlives this
/// member.
const READ_AHEAD_ABOVE: usize = 60_000;
const CONNECTIONS_MAX: usize = 1_024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The engine reads the rest of a very long prompt as it plays.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A cache entry. Concurrent requests share one fetch.
type CacheEntry = Arc<OnceCell<Result<AudioFile, String>>>;
/// The application, and its name for the prompt.
type CacheKey = (&'static str, String);
/// The prompts that are currently served, by URL path.
type ServedFiles = Arc<Mutex<HashMap<String, Bytes>>>;

pub(super) struct PromptCache {
    entries: Mutex<HashMap<CacheKey, (Instant, CacheEntry)>>,
    fetches: Semaphore,
    served: ServedFiles,
    /// The HTTP listeners by requested address, each with its bound address and its task.
    listeners: tokio::sync::Mutex<HashMap<SocketAddr, (SocketAddr, JoinSet<()>)>>,
}

/// A prompt that the engine can fetch until this value is dropped.
pub(super) struct ServedPrompt {
    pub(super) url: String,
    /// As in [`AudioFile`].
    pub(super) ms: Option<u32>,
    path: String,
    served: ServedFiles,
}

impl Drop for ServedPrompt {
    fn drop(&mut self) {
        locked(&self.served).remove(&self.path);
    }
}

impl Default for PromptCache {
    fn default() -> Self {
        Self {
            entries: Mutex::default(),
            fetches: Semaphore::new(FETCHES_MAX),
            served: ServedFiles::default(),
            listeners: tokio::sync::Mutex::default(),
        }
    }
}

impl PromptCache {
    pub(super) async fn publish(
        &self,
        app: &RemoteApp,
        name: &str,
        engine: &EngineConfig,
    ) -> Result<ServedPrompt, BoxError> {
        let fetch = async || match timeout(FETCH_TIMEOUT, self.fetch(app, name)).await {
            Ok(Ok(file)) => {
                let converted = spawn_blocking(|| AudioFile::of(file)).await;
                converted.map_err(|reason| reason.to_string()).flatten()
            }
            Ok(Err(reason)) => Err(reason.to_string()),
            Err(_) => Err("timed out loading the file".to_owned()),
        };
        let entry = self.entry(app.config.settings.name, name);
        let audio = entry.get_or_init(fetch).await.clone();
        self.evict();
        let (AudioFile { bytes: audio, ms }, address) = (audio?, self.listener_for(engine).await?);
        let path = format!(
            "/{:x}",
            getrandom::u64().map_err(|reason| reason.to_string())?
        );
        let ahead = if audio.len() > READ_AHEAD_ABOVE {
            "async:"
        } else {
            ""
        };
        locked(&self.served).insert(path.clone(), audio);
        let (url, served) = (
            format!("{ahead}http://{address}{path}"),
            self.served.clone(),
        );
        Ok(ServedPrompt {
            url,
            ms,
            path,
            served,
        })
    }

    fn entry(&self, app: &'static str, name: &str) -> CacheEntry {
        let (mut entries, now) = (locked(&self.entries), Instant::now());
        entries.retain(|_, (at, one)| now - *at < CACHE_TTL && !matches!(one.get(), Some(Err(_))));
        let entry = entries.entry((app, name.to_owned()));
        entry
            .or_insert_with(|| (now, CacheEntry::default()))
            .1
            .clone()
    }

    fn evict(&self) {
        let mut entries = locked(&self.entries);
        let size = |(_, one): &(Instant, CacheEntry)| Some(one.get()?.as_ref().ok()?.bytes.len());
        while entries.values().filter_map(size).sum::<usize>() > CACHE_MAX.0
            || entries.len() > CACHE_MAX.1
        {
            let oldest = entries.values().map(|(at, _)| *at).min();
            entries.retain(|_, (at, _)| Some(*at) != oldest);
        }
    }

    async fn fetch(&self, app: &RemoteApp, name: &str) -> Result<Bytes, BoxError> {
        if name == RINGING {
            return Ok(ringing());
        }
        if !name.contains("://") {
            let dir = app
                .config
                .sounds
                .clone()
                .ok_or("the application has no `sounds` directory")?;
            let name = name.to_owned();
            let read = move || read(&dir, &name).map_err(|reason| format!("{name}: {reason}"));
            return Ok(spawn_blocking(read).await??);
        }
        let _permit = self.fetches.acquire().await;
        let response = app.outlet.get(&name.parse()?, PROMPT_MAX).await?;
        match response.status().as_u16() {
            200 => Ok(response.into_body()),
            status => Err(format!("its URL returned {status}").into()),
        }
    }

    /// Returns the HTTP listener on the address from which this member reaches the engine, starting
    /// it if needed.
    async fn listener_for(&self, engine: &EngineConfig) -> io::Result<SocketAddr> {
        let towards = ng::socket(engine.ng).await?;
        towards.connect(engine.ng).await?;
        let wanted = SocketAddr::new(towards.local_addr()?.ip(), engine.sounds_port);
        let mut listeners = self.listeners.lock().await;
        if let Some((bound, _)) = listeners.get(&wanted) {
            return Ok(*bound);
        }
        let listener = TcpListener::bind(wanted).await?;
        let (bound, mut serving) = (listener.local_addr()?, JoinSet::new());
        serving.spawn_boxed(accept(listener, self.served.clone()));
        listeners.insert(wanted, (bound, serving));
        Ok(bound)
    }
}

/// Generates the European ringback tone: 425 Hz for one second in five, long enough to outlast a
/// takeover.
fn ringing() -> Bytes {
    let mut samples = tone(425, RATE);
    samples.resize(samples.len() * 5, 0);
    wav(&samples.repeat(4)).into()
}

fn read(dir: &Path, name: &str) -> Result<Bytes, BoxError> {
    const OUTSIDE: &str = "not a file inside the `sounds` directory";
    if !Path::new(name)
        .components()
        .all(|part| matches!(part, Component::Normal(_)))
    {
        return Err(OUTSIDE.into());
    }
    let path = dir.join(name).canonicalize()?;
    if !path.starts_with(dir.canonicalize()?) || !path.is_file() {
        return Err(OUTSIDE.into());
    }
    let mut audio = Vec::new();
    std::fs::File::open(path)?
        .take(PROMPT_MAX as u64 + 1)
        .read_to_end(&mut audio)?;
    if audio.len() > PROMPT_MAX {
        return Err("the file is larger than 16 MiB".into());
    }
    Ok(audio.into_boxed_slice().into())
}

async fn accept(listener: TcpListener, served: ServedFiles) {
    let mut serving = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(Duration::from_millis(50)).await; // Probably out of file descriptors.
            continue;
        };
        while serving.try_join_next().is_some() {}
        if serving.len() < CONNECTIONS_MAX {
            serving.spawn_boxed(serve(stream, served.clone()));
        }
    }
}

async fn serve(mut stream: TcpStream, served: ServedFiles) -> Option<()> {
    let mut request = Vec::with_capacity(1_024);
    let whole = async {
        let mut head = (&mut stream).take(1_024);
        while !request.ends_with(b"\r\n\r\n") {
            head.read_buf(&mut request)
                .await
                .ok()
                .filter(|read| *read > 0)?;
        }
        Some(())
    };
    timeout(REQUEST_TIMEOUT, whole).await.ok()??;
    let path = std::str::from_utf8(&request).ok()?.split(' ').nth(1)?;
    let audio = locked(&served).get(path)?.clone();
    let length = audio.len();
    let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    // Write without pacing: `stop media` blocks an engine thread for up to 100 ms while the
    // prompt's reader waits for more data.
    let mut response = Bytes::from(head).chain(audio);
    timeout(RESPONSE_TIMEOUT, stream.write_all_buf(&mut response))
        .await
        .ok()?
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_names_cannot_escape_the_directory() {
        let top = std::env::temp_dir().join(format!("callring-sounds-{}", std::process::id()));
        let (dir, secret) = (top.join("sounds"), top.join("secret"));
        std::fs::create_dir_all(dir.join("en")).unwrap();
        std::fs::write(dir.join("en/a"), "a").unwrap();
        std::fs::write(&secret, "b").unwrap();
        std::os::unix::fs::symlink(&secret, dir.join("link")).unwrap();
        assert_eq!(read(&dir, "en/a").unwrap(), "a");
        for name in [
            "../secret",
            "link",
            secret.to_str().unwrap(),
            "en",
            "",
            "a\0",
        ] {
            assert!(read(&dir, name).is_err(), "{name}");
        }
        std::fs::remove_dir_all(top).unwrap();
    }

    #[test]
    fn cache_size_is_bounded() {
        let (cache, long) = (PromptCache::default(), Bytes::from(vec![0; PROMPT_MAX]));
        let long = AudioFile {
            bytes: long,
            ms: None,
        };
        for name in 0..20 {
            cache
                .entry("a", &name.to_string())
                .set(Ok(long.clone()))
                .unwrap();
            cache.evict();
        }
        assert_eq!(locked(&cache.entries).len(), CACHE_MAX.0 / PROMPT_MAX);
    }
}
