//! A shard's way to whoever records all that comes to it from outside the cluster, and what it says
//! to phones. Nobody waits for the recorder: what finds no room is counted.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use callring_proto::base::dns::{Question, Reply};
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::CallId;
use callring_proto::base::task::TaskRun;
use callring_proto::io::{Ask, Input};
use callring_proto::sip::locator::Sealer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::Running;
use super::shard_loop::LocalInput;
use crate::locked::locked;

/// Bytes that wait for the recorder, and what each thing counts as beside its message.
const WAITING_BYTES: usize = 8 << 20;
const EACH_BYTES: usize = 256;
/// Answers of DNS that a shard remembers: its core goes on by them, and a recording needs them too.
const ANSWERS_MAX: usize = 128;
/// How long a node that ends waits for its recording to be fetched: the reason may be in it.
const LAST_WORDS: Duration = Duration::from_millis(300);

/// Something on a [`Recording`].
#[derive(Debug)]
pub enum Recorded {
    /// It was given to a shard.
    Taken(Input),
    /// A task that has run the function of this name has come back.
    Done(String, Input),
    /// It has left towards a phone.
    Sent(Flow, Bytes),
    /// The node is about to end, and waits a moment for [`Recording::close`].
    Ends,
}

type Waiting = (SystemTime, Recorded, OwnedSemaphorePermit);

/// What a node records, for as long as this is kept.
#[derive(Debug)]
pub struct Recording {
    waiting: mpsc::UnboundedReceiver<Waiting>,
    lost: Arc<AtomicU64>,
    sealer: watch::Receiver<Arc<Sealer>>,
}

impl Recording {
    /// The next thing, and its time of day; none if nothing waits.
    pub fn take(&mut self) -> Option<(SystemTime, Recorded)> {
        let (at, recorded, _room) = self.waiting.try_recv().ok()?;
        Some((at, recorded))
    }

    /// How many things have found no room since this was last asked.
    #[must_use]
    pub fn take_lost(&self) -> u64 {
        self.lost.swap(0, Ordering::Relaxed)
    }

    /// Nothing more is recorded.
    pub fn close(&mut self) {
        self.waiting.close();
    }

    /// What tells whose a message is.
    #[must_use]
    pub fn sealer(&self) -> Arc<Sealer> {
        self.sealer.borrow().clone()
    }
}

/// The shards' end of a recording.
#[derive(Clone, Debug)]
pub(crate) struct Head {
    to: mpsc::UnboundedSender<Waiting>,
    room: Arc<Semaphore>,
    lost: Arc<AtomicU64>,
}

/// What one shard has of it.
#[derive(Debug, Default)]
pub(super) struct Tape {
    head: Option<Head>,
    answers: VecDeque<(Question, Reply)>,
    /// The functions of tasks that run, by call, number and epoch. Each comes back.
    runs: BTreeMap<(CallId, u32, u32), String>,
}

impl Tape {
    pub(super) fn begin(&mut self, head: Head) {
        self.head = Some(head);
        for (question, reply) in self.answers.clone() {
            self.note(0, || Recorded::Taken(Input::Resolved { question, reply }));
        }
    }

    /// A shard is about to be given this, which no other shard of the node has passed on.
    pub(super) fn taken(&mut self, input: &Input) {
        let bytes = match input {
            // What came over a connection may be a part of a much larger buffer.
            Input::Sip { flow, bytes } => {
                return self.note(bytes.len(), || {
                    let (flow, bytes) = (flow.clone(), Bytes::copy_from_slice(bytes));
                    Recorded::Taken(Input::Sip { flow, bytes })
                });
            }
            Input::Resolved { question, reply } => {
                self.answers.retain(|(known, _)| known != question);
                self.answers.truncate(ANSWERS_MAX - 1);
                self.answers.push_front((question.clone(), reply.clone()));
                0
            }
            Input::TaskDone {
                key,
                number,
                epoch,
                outcome,
            } => {
                if let Some(function) = self.runs.remove(&(*key, *number, *epoch)) {
                    let bytes = outcome.as_ref().map_or(0, Bytes::len);
                    self.note(bytes, || Recorded::Done(function, input.clone()));
                }
                return;
            }
            Input::Ask {
                request: Ask::Signal { body, .. } | Ask::BeginOnce { order: body, .. },
                ..
            } => body.len(),
            Input::Ended { .. } | Input::Refused(_) | Input::View(_) => 0,
            _ => return,
        };
        self.note(bytes, || Recorded::Taken(input.clone()));
    }

    pub(super) fn begun(&mut self, run: &TaskRun) {
        if self.head.is_some() && !run.key.is_name() {
            let function = run.task.name.clone();
            self.runs.insert((run.key, run.number, run.epoch), function);
        }
    }

    pub(super) fn sent(&mut self, flow: &Flow, bytes: &Bytes) {
        self.note(bytes.len(), || Recorded::Sent(flow.clone(), bytes.clone()));
    }

    fn note(&mut self, bytes: usize, what: impl FnOnce() -> Recorded) {
        self.head.take_if(|head| head.to.is_closed());
        let Some(head) = &self.head else {
            return;
        };
        let bytes = u32::try_from(bytes + EACH_BYTES).unwrap_or(u32::MAX);
        match head.room.clone().try_acquire_many_owned(bytes) {
            Ok(room) => drop(head.to.send((SystemTime::now(), what(), room))),
            Err(_) => drop(head.lost.fetch_add(1, Ordering::Relaxed)),
        }
    }
}

impl Running {
    pub(crate) async fn record(&self) -> Recording {
        let (head, recording) = pair(self.sealer.subscribe());
        *locked(&self.tape) = Some(head.clone());
        for port in self.ports.iter() {
            // An error: the node is stopping.
            let _ = port.local.send(LocalInput::Record(head.clone())).await;
        }
        recording
    }

    /// The node ends.
    pub(super) async fn finish_recording(&self) {
        let mut tape = Tape {
            head: locked(&self.tape).take(),
            ..Tape::default()
        };
        tape.note(0, || Recorded::Ends);
        if let Some(head) = tape.head {
            let _ = tokio::time::timeout(LAST_WORDS, head.to.closed()).await;
        }
    }
}

fn pair(sealer: watch::Receiver<Arc<Sealer>>) -> (Head, Recording) {
    let (to, waiting) = mpsc::unbounded_channel();
    let head = Head {
        to,
        room: Arc::new(Semaphore::new(WAITING_BYTES)),
        lost: Arc::default(),
    };
    let recording = Recording {
        waiting,
        lost: head.lost.clone(),
        sealer,
    };
    (head, recording)
}

#[cfg(test)]
mod tests {
    use callring_proto::base::ids::NodeId;

    use super::super::parts::drawn_keys;
    use super::*;

    /// Goal: a recorder that takes nothing costs a constant, and knows what it has missed. Method:
    /// twice as much as there is room for.
    #[test]
    fn what_waits_is_bounded() {
        let sealer = Arc::new(Sealer::new(drawn_keys().unwrap()).unwrap());
        let (head, mut recording) = pair(watch::channel(sealer).1);
        let flow = Flow {
            connection: None,
            ingress: NodeId::of("n1"),
            listener: 0,
            remote: ([192, 0, 2, 1], 5060).into(),
            advertise: "a".into(),
        };
        let (mut tape, bytes) = (Tape::default(), vec![0; 65_536 - EACH_BYTES].into());
        tape.begin(head);
        (0..256).for_each(|_| tape.sent(&flow, &bytes));
        assert_eq!(recording.take_lost(), 128);
        assert_eq!(std::iter::from_fn(|| recording.take()).count(), 128);
        tape.sent(&flow, &bytes);
        assert!(recording.take().is_some(), "there is room again");
        drop(recording);
        tape.sent(&flow, &bytes);
        assert!(tape.head.is_none());
    }
}
