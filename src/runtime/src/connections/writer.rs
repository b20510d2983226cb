//! The non-blocking write queue from a shard to a connection. A client that stops reading is
//! disconnected once 256 KiB are queued.
//!
//! The shard pushes commands through a [`ConnectionWriter`], and the connection's task takes them
//! in batches from the [`WriteReceiver`]. A close that must not wait behind queued data uses the
//! separate [`CloseSignal`].

use std::future::poll_fn;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Poll, Waker};

use bytes::Bytes;
use callring_proto::io::FlowEnd;
use tokio::sync::Notify;

use crate::util::locked;

/// The queue's limit in bytes. Above it the connection is closed, because a reliable transport must
/// not drop single messages.
const UNWRITTEN_BYTES_MAX: usize = 256 << 10;
/// Above this, the connection is congested. The largest message and many small ones still fit.
const CONGESTED_ABOVE_BYTES: usize = 64 << 10;

/// A command to a connection's write task.
#[derive(Debug)]
pub(super) enum WriteCommand {
    /// Write a SIP message.
    Message(Bytes),
    /// Write these bytes without framing, such as a keep-alive response.
    Raw(Bytes),
    /// Mark the connection as known, which protects it from eviction.
    MarkKnown,
    /// Shut down after writing, without a WebSocket close frame. The read side has already ended.
    CloseAfterReadEnd,
    /// Close after writing all earlier commands. With `keep_reading`, reading continues for a
    /// while.
    Close { keep_reading: bool },
}

/// A signal to close a connection immediately, with the reason.
#[derive(Debug, Default)]
pub(super) struct CloseSignal {
    reason: OnceLock<FlowEnd>,
    notify: Notify,
}

impl CloseSignal {
    /// Requests the close. The first reason wins.
    pub(super) fn request_close(&self, reason: FlowEnd) {
        let _ = self.reason.set(reason);
        self.notify.notify_one();
    }

    /// Waits for the signal. Only one task may wait.
    pub(super) async fn wait(&self) -> FlowEnd {
        loop {
            if let Some(reason) = self.reason.get() {
                return *reason;
            }
            self.notify.notified().await;
        }
    }
}

/// The pending commands. An empty tokio channel would take 800 bytes, and most connections are
/// idle.
#[derive(Debug, Default)]
struct Queue {
    commands: Vec<WriteCommand>,
    /// The bytes that are queued or being written.
    unwritten: usize,
    /// Wakes the connection's task, if it is waiting for commands.
    waker: Option<Waker>,
    /// Whether the [`WriteReceiver`] has been dropped.
    has_ended: bool,
}

/// A shard's handle for writing to a connection.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionWriter {
    queue: Arc<Mutex<Queue>>,
    close_signal: Arc<CloseSignal>,
}

/// The receiving end of a connection's write queue.
#[derive(Debug)]
pub(super) struct WriteReceiver(Arc<Mutex<Queue>>);

/// Creates a write queue that closes its connection through `close_signal`.
pub(super) fn write_queue(close_signal: Arc<CloseSignal>) -> (ConnectionWriter, WriteReceiver) {
    let queue = Arc::<Mutex<Queue>>::default();
    let commands = WriteReceiver(queue.clone());
    (
        ConnectionWriter {
            queue,
            close_signal,
        },
        commands,
    )
}

impl ConnectionWriter {
    /// Queues a message. Returns false if the connection has closed, or is being closed because the
    /// queue is full.
    pub(crate) fn send(&self, message: Bytes) -> bool {
        let length = message.len();
        self.push_command(WriteCommand::Message(message), length)
    }

    /// Returns true if more is queued than the connection can send promptly.
    pub(crate) fn is_congested(&self) -> bool {
        locked(&self.queue).unwritten > CONGESTED_ABOVE_BYTES
    }

    /// Queues bytes that are written without framing, such as a keep-alive response.
    pub(super) fn send_raw(&self, bytes: Bytes) {
        let length = bytes.len();
        self.push_command(WriteCommand::Raw(bytes), length);
    }

    /// Queues a command that writes `length` bytes. Returns false if it will not be executed.
    fn push_command(&self, command: WriteCommand, length: usize) -> bool {
        let mut queue = locked(&self.queue);
        queue.unwritten = queue.unwritten.saturating_add(length);
        if queue.unwritten > UNWRITTEN_BYTES_MAX {
            self.close_signal.request_close(FlowEnd::Broken);
            return false;
        }
        if queue.has_ended {
            return false;
        }

        queue.commands.push(command);
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }

    /// Protects the connection from eviction, because a call or a REGISTER was accepted on it.
    pub(crate) fn mark_known(&self) {
        self.push_command(WriteCommand::MarkKnown, 0);
    }

    /// Closes the connection after everything queued is written, without a WebSocket close frame.
    /// The connection's task calls this once reading has ended.
    pub(super) fn close_after_read_end(&self) {
        self.push_command(WriteCommand::CloseAfterReadEnd, 0);
    }

    /// Closes the connection after everything queued is written. With `keep_reading`, only the
    /// sending side is closed at first, and reading continues for a while.
    pub(crate) fn close(&self, keep_reading: bool) {
        self.push_command(WriteCommand::Close { keep_reading }, 0);
    }

    /// Closes the connection immediately, without writing what is queued.
    pub(crate) fn abort(&self) {
        self.close_signal.request_close(FlowEnd::ClosedLocally);
    }
}

impl WriteReceiver {
    /// Waits for commands and takes all of them.
    pub(super) fn take(&self) -> impl Future<Output = Vec<WriteCommand>> {
        poll_fn(|cx| {
            let mut queue = locked(&self.0);
            if queue.commands.is_empty() {
                queue.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(std::mem::take(&mut queue.commands))
        })
    }

    /// Records that this many bytes were written.
    pub(super) fn wrote(&self, bytes: usize) {
        locked(&self.0).unwritten -= bytes;
    }
}

impl Drop for WriteReceiver {
    fn drop(&mut self) {
        let mut queue = locked(&self.0);
        queue.has_ended = true;
        queue.commands = Vec::new();
        queue.waker = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn full_queue_closes_the_connection() {
        let close_signal = Arc::<CloseSignal>::default();
        let (writer, commands) = write_queue(close_signal.clone());
        let half = Bytes::from(vec![0; UNWRITTEN_BYTES_MAX / 2]);
        assert!(writer.send(half.clone()) && writer.send(half.clone()));
        assert_eq!(commands.take().await.len(), 2);
        commands.wrote(half.len());
        assert!(writer.send(half.clone()));
        assert!(!writer.send(half));
        assert_eq!(close_signal.wait().await, FlowEnd::Broken);
    }

    #[test]
    fn nothing_is_written_to_a_connection_that_has_ended() {
        let (writer, _) = write_queue(Arc::default());
        assert!(!writer.send(Bytes::from_static(b"late")));
    }
}
