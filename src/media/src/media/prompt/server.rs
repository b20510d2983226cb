//! Serves converted prompts to the engines over HTTP, from memory.
//!
//! A prompt's path is a hash of its contents, so an engine that caches by URL has one entry for it
//! and never plays an outdated version.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::audio_file::AudioFile;
use crate::media::{EngineConfig, locked, ng};
use crate::util::JoinSetExt as _;

/// For larger prompts the engine is made to read 4 MiB ahead, so that playback outlives this
/// member.
const READ_AHEAD_ABOVE: usize = 60_000;
const CONNECTIONS_MAX: usize = 1_024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The engine reads the rest of a very long prompt as it plays.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The prompts that are currently served, by URL path, each with the number of its handles.
type ServedFiles = Arc<Mutex<HashMap<String, ([Bytes; 2], usize)>>>;

#[derive(Default)]
pub(super) struct PromptServer {
    served: ServedFiles,
    /// The HTTP listeners by requested address, each with its bound address and its task.
    listeners: tokio::sync::Mutex<HashMap<SocketAddr, (SocketAddr, JoinSet<()>)>>,
}

/// A prompt that the engine can fetch until this value is dropped.
pub(in crate::media) struct ServedPrompt {
    pub(in crate::media) url: String,
    pub(in crate::media) duration_ms: u32,
    path: String,
    served: ServedFiles,
}

impl Drop for ServedPrompt {
    fn drop(&mut self) {
        let mut served = locked(&self.served);
        match served.get_mut(&self.path) {
            Some((_, handles @ 2..)) => *handles -= 1,
            _ => drop(served.remove(&self.path)),
        }
    }
}

impl PromptServer {
    /// Serves `audio` from `offset_ms` to `engine`, under the name `digest`.
    pub(super) async fn publish(
        &self,
        digest: &str,
        (audio, offset_ms): (&AudioFile, u32),
        engine: &EngineConfig,
    ) -> io::Result<ServedPrompt> {
        let address = self.listener_for(engine).await?;
        let offset_ms = offset_ms % audio.duration_ms();
        let path = match offset_ms {
            0 => format!("/{digest}.au"),
            _ => format!("/{digest}-{offset_ms}.au"),
        };
        let is_long = audio.bytes.len() > READ_AHEAD_ABOVE;
        let read_ahead = if is_long { "async:" } else { "" };
        let first = (audio.tail(offset_ms), 0);
        locked(&self.served).entry(path.clone()).or_insert(first).1 += 1;
        Ok(ServedPrompt {
            url: format!("{read_ahead}http://{address}{path}"),
            duration_ms: audio.duration_ms() - offset_ms,
            path,
            served: self.served.clone(),
        })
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
    let [header, samples] = locked(&served).get(path)?.0.clone();
    let length = header.len() + samples.len();
    let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    // Write without pacing: `stop media` blocks an engine thread for up to 100 ms while the
    // prompt's reader waits for more data.
    let mut response = Bytes::from([head.as_bytes(), &header].concat()).chain(samples);
    timeout(RESPONSE_TIMEOUT, stream.write_all_buf(&mut response))
        .await
        .ok()?
        .ok()
}
