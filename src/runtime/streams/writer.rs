//! What a shard has in its hands of a connection: it writes without waiting. A phone that does not
//! read costs 256 KiB and its connection.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Poll, Waker};

use bytes::Bytes;
use callring_proto::io::FlowEnd;
use tokio::sync::Notify;

use crate::locked::locked;

/// Bytes that wait to be written to one connection. Above: it ends, for nothing is left out singly.
const UNWRITTEN_MAX: usize = 256 << 10;
/// Above this it is choked: the largest message still fits, and many small ones behind it.
const CHOKED_FROM: usize = 64 << 10;

/// What is to be done with a connection.
#[derive(Debug)]
pub(super) enum Word {
    /// Write a SIP message.
    Message(Bytes),
    /// Write this as it is: the answer to a ping.
    Raw(Bytes),
    /// Whoever is there is no stranger.
    Known,
    /// Everything was said, and the other end knows why.
    Finish,
    /// Close it when all before this is written. `quietly`: what still comes is taken for a while.
    Close { quietly: bool },
}

/// Why a connection is to end at once, if it is.
#[derive(Debug, Default)]
pub(super) struct Ending {
    why: OnceLock<FlowEnd>,
    told: Notify,
}

impl Ending {
    /// The first reason counts.
    pub(super) fn end(&self, why: FlowEnd) {
        let _ = self.why.set(why);
        self.told.notify_one();
    }

    /// Waits for it. One task does.
    pub(super) async fn wait(&self) -> FlowEnd {
        loop {
            if let Some(why) = self.why.get() {
                return *why;
            }
            self.told.notified().await;
        }
    }
}

/// What waits to be written. No channel of tokio's: an empty one takes 800 bytes, and most
/// connections are idle.
#[derive(Debug, Default)]
struct Queue {
    words: Vec<Word>,
    /// Bytes of them, and of those that are being written.
    unwritten: usize,
    reader: Option<Waker>,
    has_ended: bool,
}

/// The way to a connection.
#[derive(Clone, Debug)]
pub(crate) struct Writer {
    queue: Arc<Mutex<Queue>>,
    ending: Arc<Ending>,
}

/// Its other end.
#[derive(Debug)]
pub(super) struct Words(Arc<Mutex<Queue>>);

/// A way to a connection that ends when `ending` says so.
pub(super) fn way(ending: Arc<Ending>) -> (Writer, Words) {
    let queue = Arc::<Mutex<Queue>>::default();
    let words = Words(queue.clone());
    (Writer { queue, ending }, words)
}

impl Writer {
    /// Writes a message. False if the connection has ended, or does so for being full.
    pub(crate) fn send(&self, message: Bytes) -> bool {
        let length = message.len();
        self.put(Word::Message(message), length)
    }

    /// Whether more waits than it carries in a moment.
    pub(crate) fn is_choked(&self) -> bool {
        locked(&self.queue).unwritten > CHOKED_FROM
    }

    pub(super) fn send_raw(&self, bytes: Bytes) {
        let length = bytes.len();
        self.put(Word::Raw(bytes), length);
    }

    fn put(&self, word: Word, length: usize) -> bool {
        let mut queue = locked(&self.queue);
        queue.unwritten = queue.unwritten.saturating_add(length);
        if queue.unwritten > UNWRITTEN_MAX {
            self.ending.end(FlowEnd::Broken);
            return false;
        }
        if queue.has_ended {
            return false;
        }
        queue.words.push(word);
        let reader = queue.reader.take();
        drop(queue);
        reader.into_iter().for_each(Waker::wake);
        true
    }

    /// Whoever is there has had a call.
    pub(crate) fn know(&self) {
        self.put(Word::Known, 0);
    }

    pub(super) fn finish(&self) {
        self.put(Word::Finish, 0);
    }

    /// Closes it when all is written.
    pub(crate) fn close(&self, quietly: bool) {
        self.put(Word::Close { quietly }, 0);
    }

    /// Ends it now.
    pub(crate) fn end(&self) {
        self.ending.end(FlowEnd::Ours);
    }
}

impl Words {
    /// All that waits, as soon as something does.
    pub(super) fn take(&self) -> impl Future<Output = Vec<Word>> {
        poll_fn(|cx| {
            let mut queue = locked(&self.0);
            if queue.words.is_empty() {
                queue.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(std::mem::take(&mut queue.words))
        })
    }

    /// So many bytes have left.
    pub(super) fn wrote(&self, bytes: usize) {
        locked(&self.0).unwritten -= bytes;
    }
}

impl Drop for Words {
    fn drop(&mut self) {
        let mut queue = locked(&self.0);
        (queue.has_ended, queue.words, queue.reader) = (true, Vec::new(), None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_does_not_read_costs_no_more_than_the_bound() {
        let ending = Arc::<Ending>::default();
        let (writer, words) = way(ending.clone());
        let half = Bytes::from(vec![0; UNWRITTEN_MAX / 2]);
        assert!(writer.send(half.clone()) && writer.send(half.clone()));
        assert_eq!(words.take().await.len(), 2);
        words.wrote(half.len());
        assert!(writer.send(half.clone()));
        assert!(!writer.send(half));
        assert_eq!(ending.wait().await, FlowEnd::Broken);
    }

    #[test]
    fn nothing_is_written_to_a_connection_that_has_ended() {
        let (writer, _) = way(Arc::default());
        assert!(!writer.send(Bytes::from_static(b"late")));
    }
}
