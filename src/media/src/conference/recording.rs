//! Records a conference room in the spools of its host and of one other member (SIP.md S12.2).
//!
//! The slots of a room's recording count from the Unix epoch, so what several hosts have written
//! can be combined into one recording. A pause is written as silence. A recording that is started
//! after a stop has the next index.

use std::collections::VecDeque;
use std::sync::Arc;

use callring_proto::base::ids::{CallId, NodeId};
use callring_runtime::util::{spawn, wall};
use callring_stream::{FRAME_MS, StoredFrame};
use callring_webhooks::RemoteApp;
use tokio::sync::mpsc;

use crate::engine_files::rooms::{self, Chunk};
use crate::spool::members::{Spools, can_all_spool, candidates};
use crate::spool::{Request, room_key};
use crate::stream::Streams;

/// Silence in PCMU.
const SILENCE: u8 = 0xff;
/// The samples that are written at once: 200 ms. A host that crashes loses its unwritten samples.
const CHUNK_SAMPLES: usize = 10 * StoredFrame::SAMPLES;
/// The chunks that may wait for one copy: 30 s.
const QUEUE_MAX: usize = 150;
/// The audio skips ahead if it is this many slots behind the clock, as after a stall.
const DRIFT_MAX: u64 = 25;

/// Identifies one recording of a room.
#[derive(Clone, Copy)]
pub(super) struct RecordingId {
    /// The room's ID.
    pub(super) room: u64,
    /// The number of the room's recordings that were stopped before it.
    pub(super) index: u32,
    /// The call for which errors are reported.
    pub(super) call: CallId,
}

/// Where one copy of a recording is written.
#[derive(Clone, Copy)]
enum Destination {
    Host,
    OtherMember,
}

/// Places chunks by the clock, and joins consecutive ones into *runs*.
#[derive(Default)]
struct Runs {
    /// The slot after the last chunk.
    next_slot: u64,
    /// The first slot and the stored frames of each run that is not written yet.
    waiting: VecDeque<(u64, Vec<u8>)>,
}

impl Runs {
    fn add(&mut self, chunk: &Chunk) {
        let count = (chunk.samples.len() / StoredFrame::SAMPLES) as u64;
        let by_clock = (chunk.end_ms / FRAME_MS).saturating_sub(count);
        let skips_ahead = by_clock > self.next_slot + DRIFT_MAX;
        let slot = if skips_ahead {
            by_clock
        } else {
            self.next_slot
        };
        self.next_slot = slot + count;

        let frames = StoredFrame::of_pcmu(&chunk.samples);
        match self.waiting.back_mut() {
            Some((_, run)) if !skips_ahead => run.extend(frames),
            _ => self.waiting.push_back((slot, frames)),
        }
    }
}

/// Writes one copy of a recording.
struct CopyWriter {
    spools: Arc<Spools>,
    app: Arc<RemoteApp>,
    id: RecordingId,
    key: String,
    destination: Destination,
}

impl CopyWriter {
    /// Returns the members to try, beginning with the one that has taken the previous chunk.
    fn members(&self, previous: Option<NodeId>) -> Vec<NodeId> {
        let Ok(view) = self.spools.view() else {
            return Vec::new();
        };
        match self.destination {
            Destination::Host => vec![view.me.node],
            Destination::OtherMember => {
                let mut others = candidates(&view, self.id.call.position);
                others.retain(|member| *member != view.me.node && Some(*member) != previous);
                previous.into_iter().chain(others).collect()
            }
        }
    }

    /// Writes the chunks until the recorder is dropped. Only the first failure is reported.
    async fn run(self, mut chunks: mpsc::Receiver<Chunk>) {
        let mut runs = Runs::default();
        let mut member = None;
        let mut has_failed = false;
        loop {
            if runs.waiting.is_empty() {
                // All chunks that wait are taken, so the copy keeps up on a link of any delay.
                let mut batch = Vec::new();
                chunks.recv_many(&mut batch, QUEUE_MAX).await;
                for chunk in &batch {
                    runs.add(chunk);
                }
            }
            let Some((slot, frames)) = runs.waiting.pop_front() else {
                return;
            };
            let request = Request::Write {
                key: self.key.clone(),
                slot,
                frames: frames.into(),
            };

            let mut result = Ok(());
            for candidate in self.members(member.take()) {
                result = self
                    .spools
                    .execute(candidate, request.clone())
                    .await
                    .map(drop);
                if result.is_ok() {
                    member = Some(candidate);
                    break;
                }
            }

            // A member that has failed is replaced, and the host's copy is still complete.
            match (result, self.destination) {
                (Ok(()), _) => {}
                (Err(_), _) if std::mem::replace(&mut has_failed, true) => {}
                (Err(error), Destination::Host) => {
                    let error = format!("cannot record a room: {error}");
                    self.app.recorder_failed(self.id.call, &error);
                }
                (Err(error), Destination::OtherMember) => {
                    tracing::warn!(key = %self.id.call, %error, "a room's recording has one copy");
                }
            }
        }
    }
}

/// Passes a room's audio to the tasks that write it, so that a slow disk does not delay the mixer.
pub(super) struct RoomRecorder {
    /// The samples that have not been queued yet.
    chunk: Vec<u8>,
    /// The queue of each copy.
    queues: Vec<mpsc::Sender<Chunk>>,
    index: u32,
    pub(super) is_paused: bool,
}

impl RoomRecorder {
    pub(super) fn start(streams: &Streams, app: &Arc<RemoteApp>, id: RecordingId) -> Self {
        let mut queues = Vec::new();
        let mut new_queue = || {
            let (queue, chunks) = mpsc::channel(QUEUE_MAX);
            queues.push(queue);
            chunks
        };

        let spools = &streams.spools;
        let can_spool = spools.view().is_ok_and(|view| can_all_spool(&view));
        if let Some(dir) = streams.engines.recording_dir().filter(|_| !can_spool) {
            let stem = rooms::stem(&dir, app.config.settings.name, id.room, id.index);
            spawn(rooms::write_chunks(stem, app.clone(), id.call, new_queue()));
        } else {
            let writer = getrandom::u64().unwrap_or(id.call.nonce);
            for destination in [Destination::Host, Destination::OtherMember] {
                let writer = CopyWriter {
                    spools: spools.clone(),
                    app: app.clone(),
                    id,
                    key: room_key(id.room, id.index, writer),
                    destination,
                };
                spawn(writer.run(new_queue()));
            }
        }

        Self {
            chunk: Vec::new(),
            queues,
            index: id.index,
            is_paused: false,
        }
    }

    /// Creates the empty copies of a recording whose room has not started. If it never does, the
    /// application gets a file without audio.
    pub(super) fn announce(streams: &Streams, app: &Arc<RemoteApp>, id: RecordingId) {
        if streams.spools.view().is_ok_and(|view| can_all_spool(&view)) {
            Self::start(streams, app, id).queue_chunk();
        }
    }

    pub(super) const fn index(&self) -> u32 {
        self.index
    }

    pub(super) fn push(&mut self, frame: &[u8]) {
        let recorded = |sample: &u8| if self.is_paused { SILENCE } else { *sample };
        self.chunk.extend(frame.iter().map(recorded));

        if self.chunk.len() >= CHUNK_SAMPLES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if !self.chunk.is_empty() {
            self.queue_chunk();
        }
    }

    fn queue_chunk(&mut self) {
        let chunk = Chunk {
            end_ms: wall().as_millis() as u64,
            samples: std::mem::take(&mut self.chunk).into(),
        };
        for queue in &self.queues {
            if let Err(mpsc::error::TrySendError::Full(_)) = queue.try_send(chunk.clone()) {
                tracing::warn!(
                    "a disk or a member is too slow; a copy of a room's audio has a gap"
                );
            }
        }
    }
}

impl Drop for RoomRecorder {
    fn drop(&mut self) {
        self.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_chunks_are_one_write_unless_the_host_has_stalled() {
        let mut runs = Runs::default();
        for end_ms in [1_200, 1_410, 1_590, 5_200] {
            let samples = vec![SILENCE; CHUNK_SAMPLES].into();
            runs.add(&Chunk { end_ms, samples });
        }

        let slots = |(slot, frames): &(u64, Vec<u8>)| (*slot, frames.len() / StoredFrame::BYTES);
        let found = Vec::from_iter(runs.waiting.iter().map(slots));
        assert_eq!(found, [(50, 30), (250, 10)]);
    }
}
