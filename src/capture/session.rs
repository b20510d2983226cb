//! The member's side of a capture. A member records for one capture at a time, and resends each
//! batch until the collector acknowledges it. Recording stops when the polls stop.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use callring_proto::base::time::micros;
use callring_proto::cluster::view::Metadata;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::event::{CaptureEvent, CaptureEventKind, Member};
use crate::config_reader::Setting;
use crate::node::Node;
use crate::runtime::Recording;
use crate::trace::now_us;
use crate::util::spawn;

/// The target size of a batch.
const BATCH_BYTES: usize = 512 << 10;
/// Time is counted in ticks, so that a process stall does not count as idle time.
const TICK: Duration = Duration::from_millis(50);
/// A tick that takes this long indicates a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(250);
/// The ticks without a poll after which another capture may replace this one.
const YIELDS_AFTER: u32 = 60;
/// The ticks without a poll after which the capture ends.
const ENDS_AFTER: u32 = 1_200;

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
    id: u64,
    recording: Recording,
    /// Events that the session generated itself, with their times.
    own: Vec<(u64, CaptureEventKind)>,
    /// The node's metadata, as last seen.
    meta: Metadata,
    /// The latest batch, which is resent until it is acknowledged.
    batch: Batch,
    /// The ticks since the last poll.
    idle: u32,
}

/// Holds a node's current capture session, if there is one.
#[derive(Debug)]
pub(crate) struct CaptureSlot {
    started: Instant,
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
        node_and_settings: (&Node, impl FnOnce() -> Vec<Setting>),
        poll: &Poll,
    ) -> Option<Batch> {
        let (node, settings) = node_and_settings;
        let mut slot = self.session.lock().await;
        slot.take_if(|session| session.id != poll.id && session.idle >= YIELDS_AFTER);

        if slot.is_none() {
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
            *slot = Some(CaptureSession {
                id: poll.id,
                own: vec![(now_us(), CaptureEventKind::Member(member.into()))],
                recording: node.record().await,
                meta,
                batch: Batch::default(),
                idle: 0,
            });
            tracing::info!("capture started: recording all SIP messages");
            spawn(tick(Arc::downgrade(&self.session), poll.id));
        }

        let session = slot.as_mut().filter(|session| session.id == poll.id)?;
        session.idle = 0;
        let is_acknowledged = poll.have.get(node.name()) == Some(&session.batch.number);
        if session.batch.number == 0 || is_acknowledged {
            session.next_batch(node.name());
        }

        session.batch.now_us = now_us();
        let batch = session.batch.clone();
        if poll.last {
            *slot = None;
        }
        Some(batch)
    }
}

impl CaptureSession {
    /// Returns false for metadata that has not changed. Every shard receives every view, and most
    /// views concern other members.
    fn should_record(&mut self, kind: &CaptureEventKind) -> bool {
        let CaptureEventKind::Says(meta) = kind else {
            return true;
        };

        let before = std::mem::replace(&mut self.meta, (**meta).clone());
        (before.draining, before.intake) != (meta.draining, meta.intake)
    }

    /// Builds the next batch.
    fn next_batch(&mut self, name: &str) {
        let ends = |line: &CaptureEvent| matches!(line.what, CaptureEventKind::Ends);
        if self.batch.lines.iter().any(ends) {
            self.recording.close(); // The collector has received the `Ends` event.
        }

        let sealer = self.recording.sealer();
        let mut bytes = 0;
        let mut events = std::mem::take(&mut self.own);
        while bytes < BATCH_BYTES
            && let Some((at, recorded)) = self.recording.take()
        {
            let at_us = micros(at.duration_since(UNIX_EPOCH).unwrap_or_default());
            if let Some(kind) = CaptureEventKind::from_recorded(recorded, &sealer)
                && self.should_record(&kind)
            {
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
        slot.take_if(|session| session.idle >= ENDS_AFTER);
        let Some(session) = slot.as_mut().filter(|session| session.id == id) else {
            return;
        };

        session.idle += 1;
        if took >= STALL_THRESHOLD {
            let stall = CaptureEventKind::Stood(micros(took.saturating_sub(TICK)));
            session.own.push((before_us + micros(TICK), stall));
        }
    }
}
