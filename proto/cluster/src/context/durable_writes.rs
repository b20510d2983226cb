//! The commits and acks that wait for a write to this member's persistent store under `ack = disk`
//! (PROTOCOL.md rule 31h). One write is under way at a time, and everything that arises meanwhile
//! shares the next.

use std::collections::BTreeSet;

use super::replication_stream::ReplicationStream;
use super::{ClusterContext, ClusterTimer, MemberShard};
use crate::wire::{Frame, Pong, ReplicationAck};
use callring_base::ids::{Ballot, CallId, Version};
use callring_base::time::Instant;

/// What waits for one write.
#[derive(Debug, Default)]
pub(crate) struct DurableWrite {
    /// The records to write.
    pub(crate) keys: BTreeSet<CallId>,
    /// The ballot and version at which each owned record was written.
    pub(crate) owned: Vec<(CallId, (Ballot, Version))>,
    /// The acks to send once the write is durable, each with its receiver.
    pub(crate) acks: Vec<(MemberShard, ReplicationAck)>,
}

/// The write under way and the next one.
#[derive(Debug, Default)]
pub(crate) struct DurableWrites {
    /// This member has a store.
    pub(crate) has_store: bool,
    /// Commits and acks wait for the store.
    pub(crate) is_enabled: bool,
    /// The write that the store is performing.
    pub(crate) current: Option<DurableWrite>,
    /// What has arisen since that write began.
    pub(crate) next: DurableWrite,
}

impl DurableWrites {
    /// Adds a record to the next write, if anything waits for writes.
    pub(crate) fn request(&mut self, key: CallId) {
        if self.is_enabled {
            self.next.keys.insert(key);
        }
    }

    /// Returns whether a record is stored only after it has been acknowledged. All members are
    /// assumed to be configured like this one.
    pub(super) const fn acks_precede_writes(&self) -> bool {
        self.has_store && !self.is_enabled
    }

    /// Returns whether a write must begin.
    pub(crate) fn is_due(&self) -> bool {
        self.current.is_none() && !(self.next.keys.is_empty() && self.next.acks.is_empty())
    }
}

impl<HeldOutput> ClusterContext<HeldOutput> {
    /// Acknowledges a batch, after the next write if acks wait for the store. In that case a `Pong`
    /// echoes the batch's timestamp at once, which shows the owner that this shard runs.
    pub(crate) fn acknowledge(&mut self, to: MemberShard, ack: ReplicationAck) {
        if !self.writes.is_enabled {
            return self.send_ack(to, ack);
        }

        let pong = Frame::Pong(Pong {
            session: ack.session,
            echo: ack.echo,
        });
        self.streams.to(to).push_control(pong);
        self.writes.next.acks.push((to, ack));
    }

    /// Sends an ack without waiting for the store, if the link is up. The receiver ignores one from
    /// an earlier session.
    pub(crate) fn send_ack(&mut self, to: MemberShard, ack: ReplicationAck) {
        if self.streams.session(to).is_some() {
            self.streams.to(to).push_control(Frame::Ack(ack));
        }
    }

    /// Returns whether `shard` has echoed every batch, and has yet to acknowledge one.
    fn withholds_ack(&self, shard: MemberShard) -> bool {
        let stream = self.streams.senders.get(shard);
        let sent = stream.and_then(ReplicationStream::last_unacked_at);
        sent.is_some_and(|sent| self.detector.echoed_since(shard, sent))
    }

    /// Keeps pinging a replica that waits for its store. Its ack will count only while its echoes
    /// are recent and have no long gap (rule 6).
    pub(crate) fn on_pong(&mut self, from: MemberShard, now: Instant) {
        if self.withholds_ack(from) {
            let at = now + self.policy.silence / 4;
            self.timers
                .set_unless_pending(at, ClusterTimer::WithheldAcks);
        }
    }

    /// Pings the replicas that wait for their stores.
    pub(crate) fn ping_withholding(&mut self, now: Instant) {
        self.ping_if(Self::withholds_ack, now);
    }
}
