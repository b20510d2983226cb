//! Connects the failure detector to the replication streams: sends its pings, and reports to it the
//! link events, timestamps and echoes.
//!
//! A *session* lasts from the establishment of a link to its loss. A member is *isolated* if it
//! receives nothing although several others owe it a reply. It then sends `Frame::Isolated` in
//! place of pings, which is no sign of life, so that the others take its calls over (PROTOCOL.md
//! rule 26).

use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

use super::effect_queue::EffectQueue;
use super::failure_detector::FailureDetector;
use super::stall::GracePeriod;
use super::streams::Streams;
use super::topology::MemberShard;
use crate::stats::Stats;
use crate::wire::{Frame, Isolated, Ping, Record};

/// Handles the traffic that concerns a link rather than a call.
#[derive(Debug)]
pub(crate) struct LinkHandler<'a, HeldOutput> {
    pub(super) detector: &'a mut FailureDetector,
    pub(super) streams: &'a mut Streams,
    pub(super) effects: &'a mut EffectQueue<HeldOutput>,
    pub(super) stats: &'a mut Stats,
}

impl<HeldOutput> LinkHandler<'_, HeldOutput> {
    /// Starts `session` with `shard`.
    pub(super) fn up(&mut self, shard: MemberShard, session: u64, now: Instant) {
        self.streams.up(shard, session, now);
        // Earlier pings were lost while there was no link, so ping now.
        self.detector.on_stamp_sent(shard, now);
        self.send_ping(shard, now);
    }

    /// Ends `session` with each shard of `member`.
    pub(crate) fn down(&mut self, member: MemberId, session: u64, now: Instant) {
        for (shard, stream) in self.streams.senders.iter_mut() {
            if shard.member == member && stream.session() == Some(session) {
                stream.down();
                self.detector.lost_link();
                // A broken link does not prove that the member has failed, but it starts the
                // silence timeout.
                self.detector.expect_reply(shard, now);
            }
        }
    }

    /// Pings `shard` unless a ping has just been sent. Returns the timestamp whose echo proves
    /// liveness.
    pub(crate) fn ping(&mut self, shard: MemberShard, now: Instant) -> Instant {
        let expected = self.detector.expect_reply(shard, now);
        if expected.must_ping {
            self.send_ping(shard, expected.stamp);
        }
        expected.stamp
    }

    /// Sends a ping that the failure detector already expects a reply to.
    pub(crate) fn send_ping(&mut self, to: MemberShard, stamp: Instant) {
        let stream = self.streams.to(to);
        let Some(session) = stream.session() else {
            return;
        };
        // A ping would count as a sign of life, and keep the others from taking over (rule 26).
        if self.detector.is_isolated() {
            return self.effects.send(to, Frame::Isolated(Isolated { session }));
        }

        let stamp = stamp.as_nanos();
        stream.push_control(Frame::Ping(Ping { session, stamp }));
    }

    fn ping_all(&mut self, now: Instant) {
        for shard in self.streams.shards().collect::<Vec<_>>() {
            self.detector.on_stamp_sent(shard, now);
            self.send_ping(shard, now);
        }
    }

    /// Sends each linked shard a timestamp, from which it estimates this member's clock (rule 24).
    /// No reply becomes due.
    pub(super) fn send_stamps(&mut self, now: Instant) {
        for (shard, _) in self.streams.linked().collect::<Vec<_>>() {
            self.send_ping(shard, now);
        }
    }

    /// Notes a received frame. Returns whether its sender was silent.
    pub(super) fn on_received(&mut self, from: MemberShard, now: Instant) -> bool {
        let was_isolated = self.detector.is_isolated();
        let was_silent = self.detector.on_received(from, now);
        // The first frame ends the isolation, and the others have had no ping during it.
        if was_isolated {
            self.ping_all(now);
        }
        was_silent
    }

    /// Handles an echoed timestamp, which proves that all earlier frames of the session were
    /// received.
    pub(crate) fn on_echo(&mut self, from: MemberShard, session: u64, echo: u64, now: Instant) {
        let echo = Instant::from_nanos(echo);
        self.detector.on_echo(from, echo, now);
        self.streams.clocks.on_echo(from, echo, now);
        self.streams.ack_validity.on_echo(from, now);
        self.streams.releases.on_echo(from, session, echo);
        self.streams.send_releases(from, now);
    }

    /// Starts a grace period, in which no member counts as failed until it has had time to respond,
    /// and pings all members.
    pub(crate) fn start_grace_period(&mut self, grace: GracePeriod, now: Instant) {
        self.detector.start_grace_period(grace, now);
        self.ping_all(now);
    }

    /// Handles a member's report that it is isolated. The report is no sign of life, but a ping may
    /// reach its sender.
    pub(crate) fn on_isolated(&mut self, from: MemberShard, session: u64, now: Instant) {
        if self.streams.session(from) != Some(session) {
            return;
        }

        if self.detector.is_isolated() {
            // If all links were lost at once, all members are isolated and one must send first.
            let stamp = now.as_nanos();
            self.effects
                .send(from, Frame::Ping(Ping { session, stamp }));
        } else {
            self.ping(from, now);
        }
    }

    /// Sends what is due on the replication streams. Do not call it while this member is isolated,
    /// because it must then send nothing (rule 26).
    ///
    /// `record` returns the current record for a member, or `None` if the call has ended, moved or
    /// stopped listing that member since it was queued.
    pub(crate) fn flush(
        &mut self,
        record: impl Fn(CallId, MemberId) -> Option<Record>,
        now: Instant,
    ) {
        let streams = &mut *self.streams;
        streams.lingering = None;

        // A stream stays pending only if its records may wait for a later batch.
        streams.pending.retain(|&to| {
            let Some(stream) = streams.senders.get_mut(to) else {
                return false;
            };
            if let Some(until) = stream.lingers_until(now) {
                streams.lingering = Some(streams.lingering.map_or(until, |at| at.min(until)));
                return true;
            }

            while let Some(frame) = stream.poll_control() {
                self.effects.send(to, frame);
            }
            while let Some(batch) = stream.poll_batch(|key| record(key, to.member), now) {
                self.detector.on_stamp_sent(to, now);
                self.stats.batch_records.record(batch.records.len() as u64);
                self.effects.send(to, Frame::Batch(batch));
            }
            false
        });
    }
}
