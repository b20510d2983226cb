//! Batches of records, formed out of all that changed since the last drain.

use smallvec::SmallVec;

use super::Ground;
use super::lane::{InFlight, Lane};
use super::liveness::Seat;
use crate::wire::{Batch, Frame, Record};
use callring_base::ids::{CallId, MemberId};
use callring_base::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};
use callring_base::time::Instant;

impl<H> Ground<H> {
    /// Sends what lies in the lanes. `record` writes out a call as a member is to have it now; none
    /// if it has ended, moved or dropped this member since it was queued.
    pub(crate) fn flush_lanes(
        &mut self,
        record: impl Fn(CallId, MemberId) -> Option<Record>,
        now: Instant,
    ) {
        let lanes = self.lanes.iter();
        self.lingering = lanes.filter_map(|(_, lane)| lane.lingers_until(now)).min();
        let lanes = self.lanes.iter();
        let ready = lanes.filter(|(_, lane)| lane.is_due(now));
        let ready: SmallVec<[Seat; 8]> = ready.map(|(seat, _)| *seat).collect();
        for seat in ready {
            while let Some(frame) = self.lanes.get_mut(&seat).and_then(Lane::poll_control) {
                self.send_shard(seat, frame);
            }
            while let Some(batch) = self.next_batch(seat, &record, now) {
                self.liveness.stamped(seat, now);
                self.stats.batch_records.record(batch.records.len() as u64);
                self.send_shard(seat, Frame::Batch(batch));
            }
        }
    }

    fn next_batch(
        &mut self,
        seat: Seat,
        record: impl Fn(CallId, MemberId) -> Option<Record>,
        now: Instant,
    ) -> Option<Batch> {
        let lane = self.lanes.get_mut(&seat)?;
        let session = lane.session()?;
        let first = lane.position();
        let (mut records, mut bytes) = (Vec::new(), 0);
        while records.len() < BATCH_RECORDS_MAX && bytes < BATCH_BYTES_MAX {
            let Some(key) = lane.poll_key() else { break };
            let Some(record) = record(key, seat.member) else {
                continue;
            };
            lane.sent(InFlight {
                key,
                epoch: record.ballot.epoch,
                version: record.version,
            });
            bytes += record.state.len();
            records.push(record);
        }
        if records.is_empty() {
            return None;
        }
        lane.note_batch(now);
        Some(Batch {
            session,
            stamp: now.as_nanos(),
            first,
            records,
        })
    }
}
