//! Runs an established SIP connection: delivers received messages to its shard and writes the
//! shard's messages (FLOWS.md F1.3, F9).
//!
//! The shard receives `Opened` first and `Ended` last. To keep idle connections small, they hold no
//! buffers, and rarely awaited futures are boxed.
//!
//! Reading and writing are two futures of one task, and the connection ends when either does.
//! Reading pauses while the shard has too many of this connection's messages queued. A known
//! connection has higher limits (see [`super::admission`]).
//!
//! The reason for the end is a [`FlowEnd`], in which `Ours` means that this node has closed the
//! connection for reasons of its own.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use callring_proto::base::flow::Flow;
use callring_proto::base::tls_failure::TlsFailure;
use callring_proto::io::FlowEnd;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf};
use tokio::sync::Semaphore;
use tokio::time::{Instant, interval_at, timeout, timeout_at};

use super::admission::ConnectionPermit;
use super::framing::{FramedItem, Framing, FramingError, MESSAGE_TIMEOUT};
use super::tls;
use super::websocket;
use super::writer::{ConnectionWriter, WriteCommand, WriteReceiver, write_queue};
use super::{ConnectionContext, StreamInput};

/// A connection that accepts no bytes for this long is considered broken.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long reading continues after this node has closed only its sending side, as a `Close` with
/// `keep_reading` requests.
const LINGER: Duration = Duration::from_secs(5);
/// How long a TLS alert is awaited after a write has failed. It has usually arrived by then.
const ALERT_WAIT: Duration = Duration::from_millis(10);
/// The maximum number of one connection's messages queued for its shard. Reading then pauses. It
/// exceeds what a trunk sends during one turn of the shard's loop, so that the shard can prioritise
/// the messages, which a socket buffer cannot.
const QUEUED_MESSAGES_MAX: usize = 256;
/// The size of one read.
const READ_BYTES: usize = 4 << 10;
/// The total bytes of incomplete messages across all connections. Unknown connections are closed at
/// three quarters of it.
const INCOMPLETE_BYTES_MAX: usize = 64 << 20;
/// The interval of WebSocket pings. The server sends them because browsers cannot.
const PING_INTERVAL: Duration = Duration::from_secs(25);

/// One connection's contribution to the total of incomplete bytes, released on drop.
struct BufferUsage<'a> {
    total: &'a AtomicUsize,
    /// The bytes that this connection has added to `total`.
    own: usize,
}

impl BufferUsage<'_> {
    /// Sets this connection's bytes and returns the new total.
    fn set(&mut self, bytes: usize) -> usize {
        let before = std::mem::replace(&mut self.own, bytes);
        if bytes >= before {
            let more = bytes - before;
            self.total.fetch_add(more, Ordering::Relaxed) + more
        } else {
            let less = before - bytes;
            self.total.fetch_sub(less, Ordering::Relaxed) - less
        }
    }
}

impl Drop for BufferUsage<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The two halves of a stream, and its framing. It is split beforehand because an async function
/// keeps space for each argument until it returns, and connections last for hours.
pub(super) struct FramedStream<S> {
    reading: ReadHalf<S>,
    writing: WriteHalf<S>,
    framing: Framing,
}

impl<S: AsyncRead + AsyncWrite> FramedStream<S> {
    pub(super) fn new(stream: S, framing: Framing) -> Self {
        let (reading, writing) = tokio::io::split(stream);
        Self {
            reading,
            writing,
            framing,
        }
    }
}

/// Runs an inbound connection until it closes, and returns the reason.
pub(super) async fn run_inbound<S: AsyncRead + AsyncWrite + Send>(
    context: &ConnectionContext,
    stream: FramedStream<S>,
    permit: &ConnectionPermit,
    flow: Flow,
) -> FlowEnd {
    let (writer, commands) = write_queue(permit.close_signal.clone());
    run_with_queue(context, stream, permit, flow, writer, commands).await
}

/// Runs a connection whose write queue already exists.
pub(super) async fn run_with_queue<S: AsyncRead + AsyncWrite + Send>(
    context: &ConnectionContext,
    stream: FramedStream<S>,
    permit: &ConnectionPermit,
    flow: Flow,
    writer: ConnectionWriter,
    commands: WriteReceiver,
) -> FlowEnd {
    let FramedStream {
        reading,
        writing,
        framing,
    } = stream;
    let Some(inbox) = context.shard_inbox(&flow) else {
        return FlowEnd::ClosedLocally;
    };
    let opened = StreamInput::Opened {
        flow: flow.clone(),
        writer: writer.clone(),
    };
    if Box::pin(inbox.send(opened)).await.is_err() {
        return FlowEnd::ClosedLocally;
    }

    let is_websocket = matches!(framing, Framing::WebSocket(_));
    let mut read_task = pin!(read(context, reading, framing, permit, &flow, &writer));
    let now = context.clock.now();
    let registry_entry = context.registry.insert(&flow, permit, now);
    let mut write_task = pin!(write(writing, commands, is_websocket, || {
        registry_entry.mark_known();
        if permit.mark_known() {
            context.counters.count_known(flow.transport());
        }
    }));

    let reason = tokio::select! {
        ReadOutcome { reason, final_bytes } = &mut read_task => {
            // Still write any final response, and everything queued before it.
            if let Some(bytes) = final_bytes {
                writer.send_raw(bytes);
            }
            writer.close_after_read_end();
            let _ = Box::pin(timeout(PROGRESS_TIMEOUT, &mut write_task)).await;
            reason
        }
        outcome = &mut write_task => match outcome {
            // The server may have sent an alert before it has reset the connection.
            WriteOutcome::Broken if flow.is_ours() => {
                match Box::pin(timeout(ALERT_WAIT, &mut read_task)).await {
                    Ok(ReadOutcome { reason: reason @ FlowEnd::TlsFailed(_), .. }) => reason,
                    _ => FlowEnd::Broken,
                }
            }
            WriteOutcome::Broken => FlowEnd::Broken,
            WriteOutcome::Complete { keep_reading } => {
                if keep_reading {
                    let _ = Box::pin(timeout(LINGER, &mut read_task)).await;
                }
                FlowEnd::ClosedLocally
            }
        },
        reason = permit.close_signal.wait() => reason,
        () = permit.preempted() => FlowEnd::ClosedLocally,
        () = inbox.closed() => FlowEnd::ClosedLocally,
    };

    let flow = flow.clone();
    let _ = Box::pin(inbox.send(StreamInput::Ended { flow, reason })).await;
    reason
}

/// How the read side of a connection ended.
struct ReadOutcome {
    reason: FlowEnd,
    /// What to write before closing: the response to invalid data or to a WebSocket close.
    final_bytes: Option<Bytes>,
}

impl ReadOutcome {
    fn without_response(reason: FlowEnd) -> Self {
        Self {
            reason,
            final_bytes: None,
        }
    }
}

/// Reads messages and delivers them to the shard, until the connection must close.
async fn read(
    context: &ConnectionContext,
    mut stream: impl AsyncRead + Unpin,
    mut framing: Framing,
    permit: &ConnectionPermit,
    flow: &Flow,
    writer: &ConnectionWriter,
) -> ReadOutcome {
    let stalls_at_start = context.stall_detector.stalls();
    let queue_permits = Arc::new(Semaphore::new(QUEUED_MESSAGES_MAX));
    let mut usage = BufferUsage {
        total: &context.incomplete_bytes,
        own: 0,
    };
    // Only inbound connections must send a first message promptly. `is_ours` is true for outbound
    // ones.
    let mut first_message_deadline =
        (!flow.is_ours()).then(|| context.clock.now() + MESSAGE_TIMEOUT);
    let remote = flow.remote;
    let mut has_received = false;

    loop {
        // Process buffered data first, including any left over from the handshake.
        loop {
            let item = match framing.poll() {
                Ok(Some(item)) => item,
                Ok(None) => break,
                Err(FramingError { reason, response }) => {
                    tracing::info!(
                        %remote,
                        why = reason,
                        "closing a SIP connection: invalid data received"
                    );
                    return ReadOutcome {
                        reason: FlowEnd::ProtocolViolation,
                        final_bytes: response,
                    };
                }
            };

            // After a stall of the process, the buffered data is stale.
            if context.stall_detector.stalls() != stalls_at_start {
                return ReadOutcome::without_response(FlowEnd::ClosedLocally);
            }
            match item {
                FramedItem::Closed(response) => {
                    return ReadOutcome {
                        reason: FlowEnd::Closed,
                        final_bytes: response,
                    };
                }
                FramedItem::Ping(pong) => {
                    // A keep-alive counts as activity (RFC 5626 4.4.1).
                    first_message_deadline = None;
                    writer.send_raw(pong);
                }
                FramedItem::Message(bytes) => {
                    first_message_deadline = None;
                    let delivered = Box::pin(deliver(context, flow, bytes, &queue_permits)).await;
                    if delivered.is_err() {
                        return ReadOutcome::without_response(FlowEnd::ClosedLocally);
                    }
                }
            }
        }

        let incomplete_bytes = framing.incomplete_bytes();
        let total_incomplete_bytes = usage.set(incomplete_bytes);
        // Above the limit, only a connection that itself holds an incomplete message is closed.
        if total_incomplete_bytes > buffer_limit(permit) && incomplete_bytes > 0 {
            tracing::warn!(
                %remote,
                "closing a SIP connection: too much memory is held by incomplete messages"
            );
            return ReadOutcome::without_response(FlowEnd::ClosedLocally);
        }

        let deadline = framing
            .deadline()
            .into_iter()
            .chain(first_message_deadline)
            .min();
        let next_read = read_some(&mut stream, |bytes| {
            framing.push(bytes, context.clock.now());
        });
        let result = match deadline {
            Some(at) => Box::pin(timeout_at(context.clock.wake_at(at), next_read)).await,
            None => Ok(next_read.await),
        };
        match result {
            Ok(Ok(0)) => return ReadOutcome::without_response(FlowEnd::Closed),
            Ok(Ok(_)) => has_received = true,
            // Treat a close without TLS `close_notify` as a normal close.
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return ReadOutcome::without_response(FlowEnd::Closed);
            }
            Ok(Err(error)) => {
                // An alert in place of the server's first data belongs to the TLS 1.3 handshake.
                let reason = match tls::failure_of(&error) {
                    alert @ TlsFailure::Alert(_) if flow.is_ours() && !has_received => {
                        FlowEnd::TlsFailed(alert)
                    }
                    _ => FlowEnd::Broken,
                };
                return ReadOutcome::without_response(reason);
            }
            Err(_) => {
                tracing::debug!(
                    %remote,
                    "closing a SIP connection: timed out waiting for a complete message"
                );
                return ReadOutcome::without_response(FlowEnd::ProtocolViolation);
            }
        }
    }
}

/// The total of incomplete bytes above which this connection may not buffer any.
fn buffer_limit(permit: &ConnectionPermit) -> usize {
    if permit.is_known() {
        INCOMPLETE_BYTES_MAX
    } else {
        INCOMPLETE_BYTES_MAX / 4 * 3
    }
}

/// The connection's shard does not take input.
struct ShardStopped;

/// Queues a message for the shard, waiting for capacity.
async fn deliver(
    context: &ConnectionContext,
    flow: &Flow,
    bytes: Bytes,
    queue_permits: &Arc<Semaphore>,
) -> Result<(), ShardStopped> {
    let inbox = context.shard_inbox(flow).ok_or(ShardStopped)?;
    let permit = queue_permits
        .clone()
        .acquire_owned()
        .await
        .map_err(|_| ShardStopped)?;

    let flow = flow.clone();
    let message = StreamInput::Message {
        flow,
        bytes,
        permit,
    };
    inbox.send(message).await.map_err(|_| ShardStopped)
}

/// Reads once and passes the bytes to `take`. Holds no buffer while waiting.
async fn read_some(
    stream: &mut (impl AsyncRead + Unpin),
    mut take: impl FnMut(&[u8]),
) -> io::Result<usize> {
    poll_fn(|cx| -> Poll<io::Result<usize>> {
        let mut storage = [0; READ_BYTES];
        let mut buffer = ReadBuf::new(&mut storage);
        ready!(Pin::new(&mut *stream).poll_read(cx, &mut buffer))?;
        take(buffer.filled());
        Poll::Ready(Ok(buffer.filled().len()))
    })
    .await
}

/// How the write side of a connection ended.
enum WriteOutcome {
    /// Everything was written and the stream was shut down. With `keep_reading`, reading continues
    /// for [`LINGER`].
    Complete { keep_reading: bool },
    /// A write failed or timed out.
    Broken,
}

/// Executes write commands until one closes the connection. `mark_known` executes
/// [`WriteCommand::MarkKnown`].
async fn write(
    mut stream: impl AsyncWrite + Unpin,
    commands: WriteReceiver,
    is_websocket: bool,
    mut mark_known: impl FnMut(),
) -> WriteOutcome {
    let mut pings =
        is_websocket.then(|| Box::new(interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL)));

    loop {
        let mut buffer = BytesMut::new();
        let ping = poll_fn(|cx| {
            pings
                .as_mut()
                .map_or(Poll::Pending, |interval| interval.poll_tick(cx))
        });
        let batch = tokio::select! {
            batch = commands.take() => batch,
            _ = ping => {
                buffer.extend_from_slice(websocket::PING);
                Vec::new()
            }
        };

        // Only queued bytes count against the queue's limit. Frame headers and pings do not.
        let mut queued_bytes = 0;
        let mut outcome = None;
        for command in batch {
            match command {
                WriteCommand::Message(bytes) => {
                    queued_bytes += bytes.len();
                    if is_websocket {
                        let mut framed = Vec::with_capacity(bytes.len() + 10);
                        websocket::encode_frame(&bytes, &mut framed);
                        buffer.extend_from_slice(&framed);
                    } else {
                        buffer.extend_from_slice(&bytes);
                    }
                }
                WriteCommand::Raw(bytes) => {
                    queued_bytes += bytes.len();
                    buffer.extend_from_slice(&bytes);
                }
                WriteCommand::MarkKnown => mark_known(),
                WriteCommand::CloseAfterReadEnd => {
                    outcome = Some(WriteOutcome::Complete {
                        keep_reading: false,
                    });
                    break;
                }
                WriteCommand::Close { keep_reading } => {
                    if is_websocket {
                        buffer.extend_from_slice(websocket::CLOSE_RESTART);
                    }
                    outcome = Some(WriteOutcome::Complete { keep_reading });
                    break;
                }
            }
        }

        if Box::pin(write_all(&mut stream, &mut buffer)).await.is_err() {
            return WriteOutcome::Broken;
        }
        commands.wrote(queued_bytes);
        if let Some(outcome) = outcome {
            let _ = Box::pin(timeout(PROGRESS_TIMEOUT, stream.shutdown())).await;
            return outcome;
        }
    }
}

/// Writes the whole buffer, failing if there is no progress.
async fn write_all(
    stream: &mut (impl AsyncWrite + Unpin),
    buffer: &mut BytesMut,
) -> io::Result<()> {
    while buffer.has_remaining() {
        if timeout(PROGRESS_TIMEOUT, stream.write_buf(buffer)).await?? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    timeout(PROGRESS_TIMEOUT, stream.flush()).await?
}
