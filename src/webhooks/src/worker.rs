//! The WebSocket connection of one worker, after the handshake. The node sends events, and receives
//! the responses. The worker also advertises its slots.
//!
//! The WebSocket library is synchronous, so it works on memory buffers, and
//! `WorkerConnection::run` moves the bytes between those and the socket. While the worker does not
//! read, that loop first stops taking events, and then stops reading.

use std::sync::Arc;
use std::time::Duration;

use callring_runtime::util::BufferIo;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::protocol::{CloseFrame, Message, Role, WebSocket, WebSocketConfig};

use crate::RESPONSE_BYTES_MAX;
use crate::RemoteApp;
use crate::RemoteApps;
use crate::health::{AttemptOutcome, FailureKind};
use crate::pool::WorkerCapacity;

/// Advertised slots are capped at this number.
const SLOTS_MAX: usize = 1_024;
const VERSIONS_MAX: usize = 16;
const VERSION_BYTES_MAX: usize = 64;
/// A larger message closes the connection. A smaller but oversized response fails only its event.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// The read size, and the amount of unwritten data above which no event is added.
const BUFFER_BYTES: usize = 16 * 1024;
/// The ping interval, and how many pings may go unanswered.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PINGS_MAX: u32 = 6;
/// The time allowed for writing the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

const INVALID_MESSAGE: &str =
    r#"expected {"slots":N,"versions":[TEXT]}, or an answer with "call" and "id""#;

/// The fields of a worker's message that this module reads.
#[derive(Deserialize)]
struct WorkerMessage {
    slots: Option<usize>,
    versions: Option<Vec<String>>,
    call: Option<String>,
    id: Option<String>,
    /// Its text may quote the state, so it is not logged.
    error: Option<IgnoredAny>,
}

/// Returns the outcome of a worker's response with this text and this `error` field.
fn classify(text: &str, error: Option<IgnoredAny>) -> AttemptOutcome {
    if error.is_some() {
        AttemptOutcome::Failed(
            FailureKind::ErrorResponse,
            "the worker returned an error".into(),
        )
    } else if text.len() > RESPONSE_BYTES_MAX {
        AttemptOutcome::PermanentFailure(format!(
            "the response is larger than {RESPONSE_BYTES_MAX} bytes"
        ))
    } else {
        AttemptOutcome::Answered(text.to_owned())
    }
}

/// An admitted worker. Dropping it removes it from the pool.
pub struct WorkerConnection {
    apps: Arc<RemoteApps>,
    app: Arc<RemoteApp>,
    id: u64,
    capacity: WorkerCapacity,
    events: mpsc::Receiver<String>,
    socket: WebSocket<BufferIo>,
}

impl WorkerConnection {
    /// Adds a worker to the application's pool. Returns `None` if there are too many.
    pub fn join(apps: Arc<RemoteApps>, app: Arc<RemoteApp>) -> Option<Self> {
        let (sender, events) = mpsc::channel(SLOTS_MAX);
        let config = WebSocketConfig::default()
            .read_buffer_size(BUFFER_BYTES)
            .write_buffer_size(0)
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_frame_size(Some(MESSAGE_BYTES_MAX));

        Some(Self {
            id: app.pool.join(sender)?,
            apps,
            app,
            events,
            capacity: WorkerCapacity::default(),
            socket: WebSocket::from_raw_socket(BufferIo::default(), Role::Server, Some(config)),
        })
    }

    /// Serves the worker until it disconnects or `revoked` resolves. Returns the reason.
    pub async fn serve(
        mut self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        revoked: impl Future<Output = ()>,
    ) -> &'static str {
        let reason = tokio::select! {
            reason = self.run(&mut stream) => reason,
            () = revoked => "the worker's token is no longer valid",
        };

        // If the worker closed first, this acknowledges its close frame instead.
        let _ = self.socket.close(Some(CloseFrame {
            code: CloseCode::Policy,
            reason: reason.into(),
        }));

        let last = std::mem::take(&mut self.socket.get_mut().outgoing);
        drop(self);
        let close = async {
            stream.write_all(&last).await?;
            stream.shutdown().await
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
        reason
    }

    async fn run(&mut self, stream: impl AsyncRead + AsyncWrite) -> &'static str {
        const BROKEN: &str = "connection lost";
        let (mut reader, mut writer) = split(stream);
        let mut ping = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
        ping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut unanswered_pings = 0;
        let mut unflushed = false;

        loop {
            let BufferIo { incoming, outgoing } = self.socket.get_mut();
            incoming.reserve(BUFFER_BYTES);
            let unwritten = outgoing.len();
            let write = async {
                match unwritten {
                    0 => writer.flush().await.map(|()| 0),
                    _ => writer.write(outgoing).await,
                }
            };

            tokio::select! {
                // Stop reading from a worker that does not read. Each late response causes a
                // `stale` message to the worker, and those would pile up.
                read = reader.read_buf(incoming), if unwritten < MESSAGE_BYTES_MAX => {
                    unanswered_pings = 0;
                    let read = read.ok().filter(|count| *count > 0).ok_or(BROKEN);
                    if let Err(reason) = read.and_then(|_| self.read()) {
                        return reason;
                    }
                }
                written = write, if unwritten > 0 || unflushed => match written {
                    Ok(count) if count > 0 || unwritten == 0 => {
                        self.socket.get_mut().outgoing.drain(..count);
                        unflushed = count > 0;
                    }
                    _ => return BROKEN,
                },
                Some(event) = self.events.recv(), if unwritten < BUFFER_BYTES => {
                    self.send(event.into());
                }
                _ = ping.tick() => {
                    if unanswered_pings == PINGS_MAX {
                        return "the worker does not respond to pings";
                    }
                    unanswered_pings += 1;
                    self.send(Message::Ping(Vec::new().into()));
                }
            }
        }
    }

    fn send(&mut self, message: Message) {
        let _ = self.socket.send(message); // Writing to the buffer cannot fail.
    }

    /// Processes all complete messages that have been received.
    fn read(&mut self) -> Result<(), &'static str> {
        loop {
            match self.socket.read() {
                Ok(Message::Close(_)) => return Err("closed by the worker"),
                Ok(message @ (Message::Text(_) | Message::Binary(_))) => {
                    self.on_message(message.to_text().map_err(|_| INVALID_MESSAGE)?)?;
                }
                Ok(_) => {}
                Err(tungstenite::Error::Io(_)) => return Ok(()), // No more data.
                Err(tungstenite::Error::Capacity(_)) => return Err("message too large"),
                Err(_) => return Err("WebSocket protocol error"),
            }
        }
    }

    fn on_message(&mut self, text: &str) -> Result<(), &'static str> {
        let message: WorkerMessage =
            serde_json::from_slice(text.as_bytes()).map_err(|_| INVALID_MESSAGE)?;
        match (message.call, message.id) {
            (Some(call), Some(id)) => {
                self.on_response(&call, &id, classify(text, message.error));
                Ok(())
            }
            _ => self.on_capacity(message.slots.ok_or(INVALID_MESSAGE)?, message.versions),
        }
    }

    fn on_capacity(
        &mut self,
        slots: usize,
        versions: Option<Vec<String>>,
    ) -> Result<(), &'static str> {
        self.capacity.slots = slots.min(SLOTS_MAX);
        if let Some(versions) = versions {
            let is_too_long = versions
                .iter()
                .any(|version| version.len() > VERSION_BYTES_MAX);
            if is_too_long || versions.len() > VERSIONS_MAX {
                return Err("versions: expected at most 16 entries of at most 64 bytes each");
            }
            self.capacity.versions = versions;
        }

        self.app.pool.set_capacity(self.id, self.capacity.clone());
        self.apps.cluster_sync.changed.notify_one();
        Ok(())
    }

    /// Completes a job, or notifies the worker that nothing waits for this response any more.
    fn on_response(&mut self, call: &str, id: &str, attempt: AttemptOutcome) {
        let is_awaited = match call.parse() {
            Ok(key) => self
                .app
                .pool
                .complete(self.id, &(key, id.to_owned()), Some(attempt)),
            Err(_) => false,
        };
        if !is_awaited {
            self.send(json!({ "stale": id, "call": call }).to_string().into());
        }
    }
}

impl Drop for WorkerConnection {
    fn drop(&mut self) {
        self.app.pool.leave(self.id);
        self.apps.cluster_sync.changed.notify_one();
    }
}
