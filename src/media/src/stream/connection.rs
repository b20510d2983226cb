//! One WebSocket connection to a bot: the upgrade, pings, and the limits on both directions. It
//! uses Twilio's Media Streams protocol.
//!
//! The WebSocket library is synchronous, so it works on memory buffers, and this file moves the
//! bytes between those and the socket. Time is counted in the stream's ticks of 20 ms. Each tick
//! adds to the budget of bytes that may be read, which keeps one bot from occupying the thread.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use callring_runtime::util::{BufferIo, Stream};
use callring_stream::FRAME_MS;
use callring_webhooks::{BotUrl, RemoteApp, WebhookClient};
use hyper::header::{HeaderName, HeaderValue};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tungstenite::client::{IntoClientRequest as _, client_with_config};
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::protocol::{CloseFrame, Message, WebSocket, WebSocketConfig};
use tungstenite::{Error, HandshakeError};

const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The space that is reserved for one read from the socket.
const READ_BYTES: usize = 2_048;
/// The WebSocket library clears this much memory at each attempt to read. A `media` message fits.
const PARSE_BYTES: usize = 512;
/// The rate at which a bot is read after a burst of [`MESSAGE_BYTES_MAX`]: 400 kB/s.
const BYTES_PER_TICK: usize = 8_000;
/// A message counts at least this much against that rate.
const MESSAGE_COST: usize = 128;
/// The connection fails if this much is waiting for the socket. It is about a minute of audio in
/// one direction.
const UNSENT_BYTES_MAX: usize = 1 << 20;
/// The close codes of a restart or an error (RFC 6455 7.4). The others end the stream.
const FAILURE_CODES: [u16; 11] = [
    1001, 1002, 1003, 1006, 1007, 1009, 1010, 1011, 1012, 1013, 1014,
];
/// The time that a bot gets to handle the `stop` message, which ends a stream.
const STOP_DELAY: Duration = Duration::from_millis(250);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a connection has ended.
pub(super) enum Disconnect {
    /// The bot has closed it on purpose.
    Normal,
    /// It was closed without a close frame. The bot's handler may have returned, or the bot may
    /// have crashed.
    Dropped,
    Failed(String),
}

impl<E: std::error::Error> From<E> for Disconnect {
    fn from(error: E) -> Self {
        Self::Failed(error.to_string())
    }
}

pub(super) struct Connection {
    /// The TCP or TLS connection.
    stream: Box<dyn Stream>,
    /// The WebSocket protocol, which reads from and writes to memory.
    socket: WebSocket<BufferIo>,
    /// The bytes that may still be read.
    budget: usize,
    /// Whether the buffers may contain a complete message.
    has_input: bool,
    /// The ticks since the last input. A stall of this node adds only one.
    idle_ticks: u64,
    idle_ticks_max: u64,
    /// The idle ticks between two pings.
    ping_ticks: u64,
}

/// Connects to a bot, and performs the WebSocket handshake.
async fn upgrade(
    client: &WebhookClient,
    url: &BotUrl,
    limit: Duration,
) -> Result<(Box<dyn Stream>, WebSocket<BufferIo>), Box<dyn std::error::Error + Send + Sync>> {
    let mut request = url.text.as_str().into_client_request()?;
    for (name, value) in client.upgrade_headers(&url.http, &url.text) {
        request
            .headers_mut()
            .insert(HeaderName::try_from(name)?, HeaderValue::try_from(value)?);
    }

    let mut stream = client.client.open_stream(&url.http, limit).await?;

    let config = WebSocketConfig::default()
        .read_buffer_size(PARSE_BYTES)
        .write_buffer_size(0)
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX));

    let mut progress = client_with_config(request, BufferIo::default(), Some(config));
    loop {
        let mut handshake = match progress {
            Ok((socket, _)) => return Ok((stream, socket)),
            Err(HandshakeError::Interrupted(handshake)) => handshake,
            Err(HandshakeError::Failure(Error::Http(response))) => {
                return Err(format!("the upgrade request got {}", response.status()).into());
            }
            Err(HandshakeError::Failure(error)) => return Err(error.into()),
        };

        let buffers = handshake.get_mut().get_mut();
        stream
            .write_all(&std::mem::take(&mut buffers.outgoing))
            .await?;
        stream.flush().await?;

        buffers.incoming.reserve(READ_BYTES);
        if stream.read_buf(&mut buffers.incoming).await? == 0 {
            return Err("the connection was closed during the upgrade".into());
        }
        progress = handshake.handshake();
    }
}

/// Opens and closes a connection, without sending a message.
pub async fn check(client: &WebhookClient, url: &BotUrl, limit: Duration) -> Result<(), String> {
    let connection = Connection::with_limits(client, url, limit, limit).await?;
    connection.close(CloseCode::Normal).await;
    Ok(())
}

/// Returns whether the bot's server accepts a connection. It sends no request.
pub(super) async fn is_accepting(app: &RemoteApp, url: &BotUrl) -> bool {
    let limit = app.config.settings.timeout;
    let opened = timeout(limit, app.outlet.client.open_stream(&url.http, limit)).await;
    matches!(opened, Ok(Ok(_)))
}

impl Connection {
    pub(super) async fn open(app: &RemoteApp, url: &BotUrl) -> Result<Self, String> {
        let limit = app.config.settings.timeout;
        Self::with_limits(&app.outlet, url, limit, app.config.streams.quiet_max).await
    }

    /// Connects to a bot. `limit` applies to the upgrade and to TCP acknowledgements, and
    /// `quiet_max` to a bot that sends nothing.
    async fn with_limits(
        client: &WebhookClient,
        url: &BotUrl,
        limit: Duration,
        quiet_max: Duration,
    ) -> Result<Self, String> {
        let ticks = |span: Duration| (span.as_millis() as u64 / FRAME_MS).max(4);
        let (stream, socket) = timeout(limit, upgrade(client, url, limit))
            .await
            .map_err(|_| "no connection within timeout_ms")?
            .map_err(|error| error.to_string())?;

        Ok(Self {
            stream,
            socket,
            budget: MESSAGE_BYTES_MAX,
            has_input: true,
            idle_ticks: 0,
            idle_ticks_max: ticks(quiet_max),
            ping_ticks: ticks(limit) / 4,
        })
    }

    /// Queues a message, which [`Connection::receive`] then writes.
    pub(super) fn send(&mut self, message: impl Into<Message>) {
        let _ = self.socket.send(message.into()); // Writing to the buffer cannot fail.
    }

    /// Refills the budget, sends a ping if one is due, and checks that the bot is responsive.
    pub(super) fn on_tick(&mut self) -> Result<(), Disconnect> {
        self.budget = (self.budget + BYTES_PER_TICK).min(MESSAGE_BYTES_MAX);
        self.idle_ticks += 1;
        if self.idle_ticks.is_multiple_of(self.ping_ticks) {
            self.send(Message::Ping(Vec::new().into()));
        }

        if self.idle_ticks > self.idle_ticks_max {
            let limit_ms = self.idle_ticks_max * FRAME_MS;
            return Err(Disconnect::Failed(format!(
                "no message and no pong within {limit_ms} ms"
            )));
        }
        if self.socket.get_ref().outgoing.len() >= UNSENT_BYTES_MAX {
            return Err(Disconnect::Failed(
                "the bot does not read its socket".into(),
            ));
        }
        Ok(())
    }

    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let outgoing = &mut self.socket.get_mut().outgoing;
        while !outgoing.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, outgoing))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                count => drop(outgoing.drain(..count)),
            }
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Result<Message, Disconnect>> {
        // Without a budget, the next tick causes the next poll.
        while self.budget > 0 {
            if !self.has_input {
                let incoming = &mut self.socket.get_mut().incoming;
                incoming.reserve(READ_BYTES);
                let count = ready!(pin!(self.stream.read_buf(incoming)).poll(context));
                let count = match count {
                    Ok(count @ 1..) => count,
                    Err(error) if error.kind() == ErrorKind::TimedOut => {
                        let error = "no TCP acknowledgement within timeout_ms";
                        return Poll::Ready(Err(Disconnect::Failed(error.into())));
                    }
                    _ => return Poll::Ready(Err(Disconnect::Dropped)),
                };
                self.has_input = true;
                self.budget = self.budget.saturating_sub(count);
            }

            self.idle_ticks = 0;
            match self.socket.read() {
                // The buffer has no complete message.
                Err(Error::Io(_)) => self.has_input = false,
                Err(Error::Capacity(_)) => {
                    return Poll::Ready(Err(Disconnect::Failed(
                        "a message is larger than 1 MiB".into(),
                    )));
                }
                result => return Poll::Ready(Ok(result?)),
            }
        }
        Poll::Pending
    }

    /// Writes the queued messages, and returns the bot's next one. It is safe to cancel.
    pub(super) async fn receive(&mut self) -> Result<Message, Disconnect> {
        let exchange = poll_fn(|context| {
            // A close frame may still be unread, so the reading side reports a lost connection.
            if let Poll::Ready(Err(_)) = self.poll_write(context) {
                self.socket.get_mut().outgoing.clear();
            }
            self.poll_read(context)
        });

        match exchange.await? {
            Message::Close(Some(frame)) if FAILURE_CODES.contains(&frame.code.into()) => {
                let text = format!(
                    "the bot closed the connection with code {} {}",
                    frame.code, frame.reason
                );
                Err(Disconnect::Failed(text.trim_end().to_owned()))
            }
            Message::Close(_) => Err(Disconnect::Normal),
            message => {
                self.budget = self
                    .budget
                    .saturating_sub(MESSAGE_COST.saturating_sub(message.len()));
                Ok(message)
            }
        }
    }

    /// Gives the bot time to handle `stop`, and closes normally. Many bots stop reading at their
    /// first failure to send, so an immediate close could make them miss `stop`.
    pub(super) async fn close_after_stop(mut self) {
        let _ = timeout(STOP_DELAY, async { while self.receive().await.is_ok() {} }).await;
        self.close(CloseCode::Normal).await;
    }

    /// Sends a close frame, or responds to the bot's.
    pub(super) async fn close(mut self, code: CloseCode) {
        let reason = "".into();
        let _ = self.socket.close(Some(CloseFrame { code, reason }));

        let close = async {
            poll_fn(|context| self.poll_write(context)).await?;
            // Closing with unread input would reset the connection, and discard the last messages.
            let mut rest = (&mut self.stream).take(MESSAGE_BYTES_MAX as u64);
            tokio::io::copy(&mut rest, &mut tokio::io::sink()).await
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }
}
