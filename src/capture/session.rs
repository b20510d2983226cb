//! The member's side of a capture.
//!
//! The collector (`callring capture`) polls all members repeatedly. The first poll starts a
//! session, in which the shards record their inputs and outgoing SIP. A response may be lost, so
//! the member resends its batch until a poll acknowledges that batch's number, and only then builds
//! the next.
//!
//! A member records for one capture at a time. The collector may vanish without a final poll, so a
//! session that is not polled can be replaced after 3 s, and ends after 60 s.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use callring_proto::base::time::micros;
use callring_proto::cluster::view::Metadata;
use callring_runtime::config_reader::Setting;
use callring_runtime::node::Node;
use callring_runtime::shard::Recording;
use callring_runtime::util::spawn;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::event::{CaptureEvent, CaptureEventKind, Member};
use crate::trace::now_us;

/// The target size of a batch.
const BATCH_BYTES: usize = 512 << 10;
/// Idle time is counted in ticks of this length instead of by the clock, so that a stall of the
/// process does not count as idle time.
const TICK: Duration = Duration::from_millis(50);
/// A tick that takes this long indicates a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(250);
/// The ticks without a poll after which another capture may replace this one.
const REPLACEABLE_AFTER_TICKS: u32 = 60;
/// The ticks without a poll after which the capture ends.
const ENDS_AFTER_TICKS: u32 = 1_200;

/// The collector's request to all members for their next batch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Poll {
    /// The capture's id.
    pub id: u64,
    /// The number of the last batch received from each member.
    pub have: BTreeMap<String, u64>,
    /// Whether to stop recording.
    pub last: bool,
}

/// A member's response to a poll.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Batch {
    /// The member's name.
    pub member: String,
    /// The sequence number, starting at 1.
    pub number: u64,
    /// The member's wall-clock time in microseconds.
    pub now_us: u64,
    /// Whether more events are waiting.
    pub more: bool,
    /// The events, not masked yet.
    pub lines: Vec<CaptureEvent>,
}

#[derive(Debug)]
struct CaptureSession {
    /// The id of the capture that the session belongs to.
    id: u64,
    /// The queue of the events that the shards have recorded.
    recording: Recording,
    /// Events that the session generated itself, with their times.
    own_events: Vec<(u64, CaptureEventKind)>,
    /// The node's metadata, as last recorded.
    meta: Metadata,
    /// The latest batch, which is resent until it is acknowledged.
    batch: Batch,
    /// The ticks since the last poll.
    idle_ticks: u32,
}

/// Holds a node's current capture session, if there is one.
#[derive(Debug)]
pub(crate) struct CaptureSlot {
    /// When the slot was created, from which the member's uptime is reported.
    started: Instant,
    /// The lock is held while a session starts, so that concurrent polls start only one.
    session: Arc<Mutex<Option<CaptureSession>>>,
}

impl CaptureSlot {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            session: Arc::default(),
        }
    }

    /// Returns the next batch of `node`, starting a session if necessary. Returns `None` if another
    /// capture is active.
    pub(crate) async fn poll(
        &self,
        node: &Node,
        settings: impl FnOnce() -> Vec<Setting>,
        poll: &Poll,
    ) -> Option<Batch> {
        let mut slot = self.session.lock().await;
        // The session of a collector that has stopped polling gives way to a new capture.
        slot.take_if(|session| {
            session.id != poll.id && session.idle_ticks >= REPLACEABLE_AFTER_TICKS
        });

        if slot.is_none() {
            *slot = Some(self.start_session(poll.id, node, settings).await);
            tracing::info!("capture started: recording all SIP messages");
            spawn(tick(Arc::downgrade(&self.session), poll.id));
        }

        let session = slot.as_mut().filter(|session| session.id == poll.id)?;
        session.idle_ticks = 0;

        let is_first_poll = session.batch.number == 0;
        let is_acknowledged = poll.have.get(node.name()) == Some(&session.batch.number);
        if is_first_poll || is_acknowledged {
            session.next_batch(node.name());
        }

        session.batch.now_us = now_us();
        let batch = session.batch.clone();
        if poll.last {
            *slot = None;
        }
        Some(batch)
    }

    /// Starts recording. The first event describes the member and its settings.
    async fn start_session(
        &self,
        id: u64,
        node: &Node,
        settings: impl FnOnce() -> Vec<Setting>,
    ) -> CaptureSession {
        let view = node.view();
        let meta = view
            .node(view.me.node)
            .map(|own| own.meta.clone())
            .unwrap_or_default();
        let member = Member {
            id: view.me,
            up_us: micros(self.started.elapsed()),
            meta: meta.clone(),
            settings: settings(),
            config: String::new(),
        };

        CaptureSession {
            id,
            own_events: vec![(now_us(), CaptureEventKind::Member(member.into()))],
            recording: node.record().await,
            meta,
            batch: Batch::default(),
            idle_ticks: 0,
        }
    }
}

impl CaptureSession {
    /// Returns whether an event is recorded.
    ///
    /// Every shard reports this node's metadata (`Says`) at each membership change, although most
    /// changes concern other members. The metadata is therefore recorded only if the drain flag or
    /// the node's share of new calls (`intake`) has changed.
    fn should_record(&self, kind: &CaptureEventKind) -> bool {
        match kind {
            CaptureEventKind::Says(meta) => {
                meta.draining != self.meta.draining
                    || meta.admission_weight != self.meta.admission_weight
            }
            _ => true,
        }
    }

    /// Builds the next batch.
    fn next_batch(&mut self, name: &str) {
        // A stopping node waits briefly until its recording is closed, so that the collector gets
        // its last events. The batch that is examined here has been acknowledged.
        let ends = |line: &CaptureEvent| matches!(line.what, CaptureEventKind::Ends);
        if self.batch.lines.iter().any(ends) {
            self.recording.close(); // The collector has received the `Ends` event.
        }

        let sealer = self.recording.sealer();
        let mut bytes = 0;
        let mut events = std::mem::take(&mut self.own_events);
        while bytes < BATCH_BYTES
            && let Some((at, recorded)) = self.recording.take()
        {
            let at_us = micros(at.duration_since(UNIX_EPOCH).unwrap_or_default());
            let Some(kind) = CaptureEventKind::from_recorded(recorded, &sealer) else {
                continue;
            };

            if self.should_record(&kind) {
                if let CaptureEventKind::Says(meta) = &kind {
                    self.meta.clone_from(meta);
                }
                bytes += kind.approx_size();
                events.push((at_us, kind));
            }
        }

        let lost = self.recording.take_lost();
        if lost > 0 {
            events.push((now_us(), CaptureEventKind::Lost(lost)));
        }

        let lines = events.into_iter().map(|(at_us, kind)| CaptureEvent {
            at_us,
            member: name.to_owned(),
            what: kind,
        });
        self.batch = Batch {
            member: name.to_owned(),
            number: self.batch.number + 1,
            now_us: 0,
            more: bytes >= BATCH_BYTES,
            lines: lines.collect(),
        };
    }
}

/// Records process stalls, and ends a session that is not polled.
async fn tick(slot: Weak<Mutex<Option<CaptureSession>>>, id: u64) {
    loop {
        let before = Instant::now();
        let before_us = now_us();
        tokio::time::sleep(TICK).await;
        let took = before.elapsed();

        let Some(slot) = slot.upgrade() else {
            return;
        };
        let mut slot = slot.lock().await;
        slot.take_if(|session| session.idle_ticks >= ENDS_AFTER_TICKS);
        let Some(session) = slot.as_mut().filter(|session| session.id == id) else {
            return;
        };

        session.idle_ticks += 1;
        if took >= STALL_THRESHOLD {
            let stall = CaptureEventKind::Stood(micros(took.saturating_sub(TICK)));
            session.own_events.push((before_us + micros(TICK), stall));
        }
    }
}
