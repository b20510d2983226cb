//! Anti-entropy: an owner and each replica compare their records in the background (PROTOCOL.md
//! rule 21).
//!
//! The owner resends records that a replica lacks, and *releases* obsolete replicas, which allows
//! their members to drop them. That a member lacks a record never causes one to be deleted.
//!
//! The ring is divided into equal ranges of positions, called *segments*. For one segment at a
//! time, the owner sends each linked shard the count and hash of the records that it should hold
//! (`Frame::AntiEntropySummary`). Only if they differ does that shard reply with the ballot (epoch
//! and owner) and version, or *mark*, of each of its replicas (`Frame::Gaps`).
//!
//! Two shards that can have no call in common exchange nothing. The summaries between two nodes
//! would otherwise grow with the product of their numbers of shards.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use siphasher::sip::SipHasher13;

use super::MaintenanceHandler;
use crate::context::{ClusterTimer, MemberShard, ReleaseMark};
use crate::owner::OwnedCall;
use crate::wire::{AntiEntropySummary, Frame, Gaps, Record, ReplicaMark};

/// The number of segments that the ring is divided into.
const RING_SEGMENTS: u8 = 32;
/// The interval between segments. The whole ring takes a little over a minute.
const INTERVAL: Duration = Duration::from_secs(2);
/// The interval after a link has come up, which covers the ring in under two seconds. It starts
/// after `CATCH_UP_DELAY`, when the resends are done.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(50);
const CATCH_UP_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of marks in one reply. The rest follow after the next mismatch.
const MARKS_MAX: usize = 4_096;

/// The schedule of anti-entropy.
#[derive(Debug, Default)]
pub(super) struct AntiEntropySchedule {
    /// The next segment to compare.
    segment: u8,
    /// The number of segments still to compare at the catch-up rate.
    catch_up_segments: u8,
    /// When the next comparison is due.
    next: Option<Instant>,
}

/// The count and hash of the records in one segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SegmentSum {
    calls: u32,
    hash: u64,
}

impl SegmentSum {
    /// Adds a record. The hashes are summed, so the order of the records does not matter.
    fn add(&mut self, record: &Record) {
        let mut hash = SipHasher13::new();
        hash.write(&record.key.to_bytes());
        hash.write_u32(record.ballot.epoch);
        hash.write_u64(record.ballot.owner.node.0);
        hash.write_u32(record.ballot.owner.incarnation.number);
        hash.write_u32(record.ballot.owner.incarnation.boot);
        hash.write_u64(record.version);
        self.calls = self.calls.saturating_add(1);
        self.hash = self.hash.wrapping_add(hash.finish());
    }
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Schedules a fast comparison of the whole ring after a link has come up.
    pub(crate) fn start_anti_entropy_catch_up(&mut self, now: Instant) {
        self.jobs.anti_entropy.catch_up_segments = RING_SEGMENTS;
        self.schedule_summaries(now + CATCH_UP_DELAY);
    }

    fn schedule_summaries(&mut self, at: Instant) {
        if self.jobs.anti_entropy.next.is_none_or(|next| at < next) {
            self.jobs.anti_entropy.next = Some(at);
            self.cx.timers.set(at, ClusterTimer::AntiEntropy);
        }
    }

    /// Sends the summary of the next segment to the linked shards.
    pub(crate) fn send_summaries(&mut self, now: Instant) {
        if self.jobs.anti_entropy.next.is_none_or(|next| now < next) {
            return; // The timer is stale.
        }
        self.jobs.anti_entropy.next = None;
        let segment = self.jobs.anti_entropy.segment;
        self.jobs.anti_entropy.segment = (segment + 1) % RING_SEGMENTS;
        if self.cx.streams.linked().next().is_none() {
            return; // The next link to come up restarts the schedule.
        }

        for (shard, sum) in self.segment_sums(segment) {
            let session = self.cx.streams.session(shard);
            if let (Some(SegmentSum { calls, hash }), Some(session)) = (sum, session) {
                let summary = AntiEntropySummary {
                    session,
                    segment,
                    calls,
                    hash,
                };
                self.cx
                    .streams
                    .to(shard)
                    .push_control(Frame::AntiEntropySummary(summary));
            }
        }

        let schedule = &mut self.jobs.anti_entropy;
        let pause = if schedule.catch_up_segments > 0 {
            CATCH_UP_INTERVAL
        } else {
            INTERVAL
        };
        schedule.catch_up_segments = schedule.catch_up_segments.saturating_sub(1);
        self.schedule_summaries(now + pause);
    }

    /// Returns, for each linked shard that can hold any, the sum of the owned records in `segment`
    /// that it should hold. `None` means that a record is in flight, which alone would cause a
    /// mismatch.
    fn segment_sums(&self, segment: u8) -> BTreeMap<MemberShard, Option<SegmentSum>> {
        let mut sums: BTreeMap<_, _> = self
            .cx
            .streams
            .linked()
            .filter(|(shard, _)| self.cx.shares_calls_with(*shard))
            .map(|(shard, _)| (shard, Some(SegmentSum::default())))
            .collect();

        for (key, entry) in self.records.segment(segment, RING_SEGMENTS) {
            let Some(owned) = entry.owned() else { continue };
            for member in owned.record().listed() {
                let Some(sum) = sums.get_mut(&self.cx.topology.shard_of(member, key)) else {
                    continue;
                };
                if !owned.is_acked_by(member) {
                    *sum = None;
                } else if let Some(sum) = sum {
                    sum.add(owned.record());
                }
            }
        }
        sums
    }

    /// Compares an owner's summary with the local replicas, and replies with their marks if it
    /// differs.
    pub(crate) fn on_summary(&mut self, shard: MemberShard, summary: &AntiEntropySummary) {
        let mut sum = SegmentSum::default();
        let mut marks = Vec::new();
        let segment = summary.segment % RING_SEGMENTS;
        for (key, entry) in self.records.segment(segment, RING_SEGMENTS) {
            let Some(replica) = entry.replica() else {
                continue;
            };
            // Include the node's earlier incarnations, because it may have rejoined.
            let is_of_sender = replica.record.ballot.owner.node == shard.member.node;
            if is_of_sender && self.cx.topology.shard_of(shard.member, key) == shard {
                sum.add(&replica.record);
                marks.push(ReplicaMark {
                    key,
                    ballot: replica.record.ballot,
                    version: replica.record.version,
                });
            }
        }

        if (sum.calls, sum.hash) == (summary.calls, summary.hash) {
            return;
        }

        marks.sort_unstable();
        marks.truncate(MARKS_MAX);
        let gaps = Gaps {
            session: summary.session,
            segment: summary.segment,
            marks,
        };
        self.cx.streams.to(shard).push_control(Frame::Gaps(gaps));
    }

    /// Handles a replica's marks: resends the records that it lacks, and releases those that it
    /// should not have.
    pub(crate) fn on_gaps(&mut self, shard: MemberShard, gaps: &Gaps, now: Instant) {
        let marks: BTreeMap<CallId, ReleaseMark> = gaps
            .marks
            .iter()
            .map(|mark| (mark.key, (mark.ballot, mark.version)))
            .collect();

        self.resend_missing(shard, gaps, &marks);
        self.release_obsolete(shard, marks, now);
    }

    /// Resends the records that `shard` has acknowledged but, according to its `marks`, lacks.
    fn resend_missing(
        &mut self,
        shard: MemberShard,
        gaps: &Gaps,
        marks: &BTreeMap<CallId, ReleaseMark>,
    ) {
        // A truncated list does not show that a record is absent.
        let is_complete = gaps.marks.len() < MARKS_MAX;
        let lacks = |record: &Record| match marks.get(&record.key) {
            Some(mark) => *mark < record.rank(),
            None => is_complete,
        };
        let is_lacking = |owned: &OwnedCall<HeldOutput>| {
            owned.record().lists(shard.member)
                && self.cx.topology.shard_of(shard.member, owned.record().key) == shard
                && owned.is_acked_by(shard.member)
                && lacks(owned.record())
        };

        let mut lacking: Vec<CallId> = self
            .records
            .segment(gaps.segment % RING_SEGMENTS, RING_SEGMENTS)
            .filter(|(_, entry)| entry.owned().is_some_and(is_lacking))
            .map(|(key, _)| key)
            .collect();
        lacking.sort_unstable();

        for key in lacking {
            self.cx.stats.gaps += 1;
            tracing::warn!(
                ?key,
                member = ?shard.member,
                "a member was missing a replica; sending it again"
            );
            if let Some(owned) = self.records.owned_mut(key) {
                owned.acks.forget(shard.member);
            }
            self.cx.streams.to(shard).enqueue(key);
        }
    }

    /// Releases the replicas on `shard` of calls that are known to have moved on or ended.
    fn release_obsolete(
        &mut self,
        shard: MemberShard,
        marks: BTreeMap<CallId, ReleaseMark>,
        now: Instant,
    ) {
        for (key, mark) in marks {
            // Find the highest rank for which this member knows that the replica is not needed.
            let obsolete_up_to = match self.records.owned(key) {
                Some(owned) if owned.record().lists(shard.member) => None,
                Some(owned) => Some(owned.record().rank()),
                None => {
                    // Only a local record of a higher ballot shows that the replica is obsolete.
                    // Under the same ballot, it may be needed for a takeover.
                    let (ballot, _) = mark;
                    let later = self
                        .records
                        .record(key)
                        .filter(|record| record.ballot > ballot);
                    self.records.release_mark(key).max(later.map(Record::rank))
                }
            };
            let is_obsolete = obsolete_up_to.is_some_and(|rank| rank >= mark);
            if is_obsolete && !self.cx.streams.releases.is_delayed(shard, key) {
                self.cx.release_replica(shard.member, key, mark, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use callring_base::map::KeyedState;

    use super::*;
    use crate::records::RecordTable;

    #[test]
    fn every_position_is_in_one_segment() {
        let mut calls: RecordTable<()> = RecordTable::new(KeyedState::new(3, 4));
        for place in 0..=u8::MAX {
            let position = u64::from(place) << 56 | 0xff;
            calls.entry(CallId { position, nonce: 1 }, Instant::START);
        }
        // Other releases expect a segment to be the five highest bits of a position.
        for range in 0..RING_SEGMENTS {
            let near = calls.segment(range, RING_SEGMENTS);
            let mut places: Vec<u64> = near.map(|(key, _)| key.position >> 59).collect();
            places.dedup();
            assert_eq!(places, [u64::from(range)]);
        }
    }
}
