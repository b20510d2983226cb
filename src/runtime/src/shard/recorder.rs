//! Captures the shards' inputs from outside the cluster and their SIP output. Shards never wait:
//! events that do not fit in the queue are dropped and counted.
//!
//! A capture lets a node's behaviour be replayed. Its reader holds a [`Recording`]. All shards
//! share one unbounded channel, and a semaphore limits its size in bytes: each event holds permits
//! until the reader takes it. The capture ends when the reader closes the channel.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use callring_proto::app::CdrSink;
use callring_proto::base::dns::{Question, Reply};
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::CallId;
use callring_proto::base::task::TaskRun;
use callring_proto::io::{ControlRequest, Input};
use callring_proto::sip::locator::Sealer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

/// The queue's capacity in bytes, and the overhead charged for each event.
const QUEUE_BYTES: usize = 8 << 20;
const EVENT_OVERHEAD_BYTES: usize = 256;
/// How many recent DNS results are kept. The shard still uses them from its cache, so a new capture
/// needs them too.
const DNS_RESULTS_MAX: usize = 128;
/// How long a stopping node waits for its capture to be fetched, since that may show why it
/// stopped.
const FETCH_TIMEOUT: Duration = Duration::from_millis(300);

/// An event in a [`Recording`].
#[derive(Debug)]
pub enum RecordedEvent {
    /// An input was passed to a shard.
    Input(Input),
    /// A task completed: the name of its function, and the resulting input.
    TaskDone(String, Input),
    /// A SIP message was sent.
    Sent(Flow, Bytes),
    /// The node is about to stop, and waits briefly for [`Recording::close`].
    Stopping,
}

/// An event, its wall-clock time, and its share of the queue's capacity.
type QueuedEvent = (SystemTime, RecordedEvent, OwnedSemaphorePermit);

/// The receiving end of a capture. The node records for as long as this exists.
#[derive(Debug)]
pub struct Recording {
    queue: mpsc::UnboundedReceiver<QueuedEvent>,
    lost: Arc<AtomicU64>,
    sealer: watch::Receiver<Arc<Sealer>>,
}

impl Recording {
    /// Takes the next event and its wall-clock time, or returns `None` if the queue is empty.
    pub fn take(&mut self) -> Option<(SystemTime, RecordedEvent)> {
        let (at, recorded, _permit) = self.queue.try_recv().ok()?;
        Some((at, recorded))
    }

    /// Returns the number of events dropped since the last call.
    #[must_use]
    pub fn take_lost(&self) -> u64 {
        self.lost.swap(0, Ordering::Relaxed)
    }

    /// Stops the capture.
    pub fn close(&mut self) {
        self.queue.close();
    }

    /// The cluster's keys, which decrypt the call key in a message's tags and URIs.
    #[must_use]
    pub fn sealer(&self) -> Arc<Sealer> {
        self.sealer.borrow().clone()
    }
}

/// The sending end of a capture.
#[derive(Clone, Debug)]
pub(crate) struct CaptureSink {
    to: mpsc::UnboundedSender<QueuedEvent>,
    /// Has one permit per free byte of the queue.
    capacity: Arc<Semaphore>,
    /// The number of events that did not fit.
    lost: Arc<AtomicU64>,
}

/// One shard's capture state.
#[derive(Debug, Default)]
pub(crate) struct ShardRecorder {
    sink: Option<CaptureSink>,
    /// The latest DNS results, newest first. They are kept even while there is no capture.
    dns_results: VecDeque<(Question, Reply)>,
    /// The function names of running tasks, by call key, task number and the epoch of the call's
    /// owner. Every run completes, which removes its entry.
    running_task_functions: BTreeMap<(CallId, u32, u32), String>,
}

impl ShardRecorder {
    /// Starts recording to `sink`, beginning with the DNS results that the shard may have cached.
    pub(crate) fn begin(&mut self, sink: CaptureSink) {
        self.sink = Some(sink);
        for (query, reply) in self.dns_results.clone() {
            self.record(0, || {
                RecordedEvent::Input(Input::Resolved {
                    question: query,
                    reply,
                })
            });
        }
    }

    /// Records an input that the shard is about to process. Inputs forwarded between shards do not
    /// pass through here.
    pub(crate) fn record_input(&mut self, input: &Input) {
        let bytes = match input {
            // A message from a connection may be a slice of a much larger buffer.
            Input::Sip { flow, bytes } => {
                return self.record(bytes.len(), || {
                    RecordedEvent::Input(Input::Sip {
                        flow: flow.clone(),
                        bytes: Bytes::copy_from_slice(bytes),
                    })
                });
            }
            Input::Resolved {
                question: query,
                reply,
            } => {
                self.dns_results.retain(|(known, _)| known != query);
                self.dns_results.truncate(DNS_RESULTS_MAX - 1);
                self.dns_results.push_front((query.clone(), reply.clone()));
                0
            }
            Input::TaskDone {
                key,
                number,
                epoch,
                outcome,
            } => {
                if let Some(function) = self.running_task_functions.remove(&(*key, *number, *epoch))
                {
                    let bytes = outcome.as_ref().map_or(0, Bytes::len);
                    self.record(bytes, || RecordedEvent::TaskDone(function, input.clone()));
                }
                return;
            }
            Input::Control {
                request:
                    ControlRequest::Signal { body, .. }
                    | ControlRequest::OriginateOnce { order: body, .. },
                ..
            } => body.len(),
            Input::ConnectionClosed { .. } | Input::PortClosed(_) | Input::View(_) => 0,
            _ => return,
        };

        self.record(bytes, || RecordedEvent::Input(input.clone()));
    }

    /// Notes the function of a task, for the event of its completion. Two kinds of task are not
    /// captured: those that deliver CDRs, and those whose key belongs to a record other than a call
    /// (`is_name`), such as a periodic task.
    pub(crate) fn task_started(&mut self, run: &TaskRun) {
        let is_cdr = |sink: &CdrSink| sink.function() == run.task.name;
        if self.sink.is_some() && !run.key.is_name() && !CdrSink::ALL.iter().any(is_cdr) {
            let function = run.task.name.clone();
            self.running_task_functions
                .insert((run.key, run.number, run.epoch), function);
        }
    }

    pub(crate) fn record_sent(&mut self, flow: &Flow, bytes: &Bytes) {
        self.record(bytes.len(), || {
            RecordedEvent::Sent(flow.clone(), bytes.clone())
        });
    }

    /// Queues an event whose payload has `bytes` bytes. The event is built only if it will be
    /// queued.
    fn record(&mut self, bytes: usize, event: impl FnOnce() -> RecordedEvent) {
        self.sink.take_if(|sink| sink.to.is_closed());
        let Some(sink) = &self.sink else {
            return;
        };

        let bytes = u32::try_from(bytes + EVENT_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        match sink.capacity.clone().try_acquire_many_owned(bytes) {
            Ok(capacity) => {
                let _ = sink.to.send((SystemTime::now(), event(), capacity));
            }
            Err(_) => {
                sink.lost.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

impl CaptureSink {
    /// Records that the node is stopping, and waits briefly for the capture to be closed.
    pub(crate) async fn finish(self) {
        let mut recorder = ShardRecorder {
            sink: Some(self),
            ..ShardRecorder::default()
        };
        recorder.record(0, || RecordedEvent::Stopping);
        if let Some(sink) = recorder.sink {
            let _ = tokio::time::timeout(FETCH_TIMEOUT, sink.to.closed()).await;
        }
    }
}

pub(crate) fn capture_channel(sealer: watch::Receiver<Arc<Sealer>>) -> (CaptureSink, Recording) {
    let (to, queue) = mpsc::unbounded_channel();
    let sink = CaptureSink {
        to,
        capacity: Arc::new(Semaphore::new(QUEUE_BYTES)),
        lost: Arc::default(),
    };
    let recording = Recording {
        queue,
        lost: sink.lost.clone(),
        sealer,
    };
    (sink, recording)
}

#[cfg(test)]
mod tests {
    use callring_proto::base::ids::NodeId;

    use super::*;
    use crate::node::assemble::random_keys;

    /// Records twice the queue's capacity without reading. The excess is counted as lost.
    #[test]
    fn capture_queue_is_bounded() {
        let sealer = Arc::new(Sealer::new(random_keys().unwrap()).unwrap());
        let (sink, mut recording) = capture_channel(watch::channel(sealer).1);
        let flow = Flow {
            connection: None,
            ingress: NodeId::of("n1"),
            listener: 0,
            remote: ([192, 0, 2, 1], 5060).into(),
            advertise: "a".into(),
        };
        let (mut recorder, bytes) = (
            ShardRecorder::default(),
            vec![0; 65_536 - EVENT_OVERHEAD_BYTES].into(),
        );
        recorder.begin(sink);
        (0..256).for_each(|_| recorder.record_sent(&flow, &bytes));
        assert_eq!(recording.take_lost(), 128);
        assert_eq!(std::iter::from_fn(|| recording.take()).count(), 128);
        recorder.record_sent(&flow, &bytes);
        assert!(recording.take().is_some(), "there is room again");
        drop(recording);
        recorder.record_sent(&flow, &bytes);
        assert!(recorder.sink.is_none());
    }
}
