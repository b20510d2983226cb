//! The replication streams between this shard and the shards of other members, with the *releases*
//! on them, which allow a member to drop a replica. Each frame on a stream belongs to one session
//! of the link (PROTOCOL.md rule 18).
//!
//! The sending end of each stream is a [`ReplicationStream`]. The receiving end is only the next
//! expected *position*, or sequence number, because a batch that is out of order or from another
//! session is dropped, and a new session resends current state.

use std::collections::BTreeSet;

use callring_base::ids::MemberId;
use callring_base::time::Instant;

use super::ack_validity::AckValidities;
use super::clocks::RemoteClocks;
use super::failure_detector::FailureDetector;
use super::outages::Outages;
use super::release::PendingReleases;
use super::replication_stream::{InFlight, ReplicationStream};
use super::shard_map::ShardMap;
use super::topology::{MemberShard, Topology};
use crate::wire::{Batch, Frame, Missed, ReplicationAck};

/// Both ends of all replication streams of one shard.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    /// The sending end of the stream to each member shard.
    pub(super) senders: ShardMap<ReplicationStream>,
    /// The streams that may have something to send, in order. Only they are flushed, so that the
    /// cost of a call does not grow with the number of members.
    pub(super) pending: Vec<MemberShard>,
    /// The next position expected from each sender.
    expected: ShardMap<u64>,
    /// The earliest deadline of a stream that holds only lazily queued records.
    pub(super) lingering: Option<Instant>,
    pub(crate) releases: PendingReleases,
    pub(crate) ack_validity: AckValidities,
    pub(crate) clocks: RemoteClocks,
    pub(crate) outages: Outages,
}

impl Streams {
    /// Returns the stream to a shard. It has no session until the link comes up.
    pub(crate) fn to(&mut self, shard: MemberShard) -> &mut ReplicationStream {
        self.mark_pending(shard);
        self.senders.get_or_default(shard)
    }

    fn mark_pending(&mut self, shard: MemberShard) {
        if let Err(at) = self.pending.binary_search(&shard) {
            self.pending.insert(at, shard);
        }
    }

    /// Returns the shards that have a stream, with or without a session.
    pub(crate) fn shards(&self) -> impl Iterator<Item = MemberShard> + '_ {
        self.senders.keys()
    }

    /// Returns the shards that have a session, each with that session.
    pub(crate) fn linked(&self) -> impl Iterator<Item = (MemberShard, u64)> + '_ {
        self.senders
            .iter()
            .filter_map(|(shard, stream)| Some((shard, stream.session()?)))
    }

    /// Returns the session of the link to `shard`, if there is one.
    pub(crate) fn session(&self, shard: MemberShard) -> Option<u64> {
        self.senders.get(shard)?.session()
    }

    /// Returns whether some shard of `member` is linked and responsive. With `needs_frame`, a frame
    /// must also have arrived from that shard.
    pub(crate) fn responds(
        &self,
        member: MemberId,
        detector: &FailureDetector,
        needs_frame: bool,
    ) -> bool {
        self.linked().any(|(shard, _)| {
            shard.member == member
                && detector.is_responsive(shard)
                && (!needs_frame || detector.has_responded(shard))
        })
    }

    /// Starts a session.
    pub(super) fn up(&mut self, shard: MemberShard, session: u64, now: Instant) {
        self.to(shard).up(session);
        *self.expected.get_or_default(shard) = 0;
        self.send_missed(shard);
        self.send_releases(shard, now);
    }

    /// Drops the streams of a member that is gone.
    pub(super) fn forget(&mut self, member: MemberId) {
        self.senders.retain(|shard| shard.member != member);
        self.expected.retain(|shard| shard.member != member);
        self.ack_validity.forget(member);
        self.clocks.forget(member);
        self.outages.forget(member.node);
    }

    /// Sends `Missed` to a shard that has stopped responding or is newly linked, so that it no
    /// longer relies on this member's earlier acks of named records, such as registrations
    /// (NAMES.md N9).
    pub(crate) fn send_missed(&mut self, to: MemberShard) {
        if let Some(session) = self.session(to) {
            self.to(to).push_control(Frame::Missed(Missed { session }));
        }
    }

    /// Returns the records that an ack covers, or none if it is from another session.
    pub(crate) fn acked(&mut self, shard: MemberShard, ack: &ReplicationAck) -> Vec<InFlight> {
        self.mark_pending(shard); // The window may open.

        match self.senders.get_mut(shard) {
            Some(stream) if stream.session() == Some(ack.session) => stream.acked(ack.upto),
            _ => Vec::new(),
        }
    }

    /// Accepts a batch if it is the next in `session`, and returns the position to acknowledge.
    /// Returns `None` for a stale batch. Only fault injection in tests passes no `session`, which
    /// accepts any batch.
    pub(crate) fn accept(
        &mut self,
        from: MemberShard,
        session: Option<u64>,
        batch: &Batch,
    ) -> Option<u64> {
        let next = self.expected.get_or_default(from);
        if session.is_some_and(|session| batch.session != session || batch.first != *next) {
            return None;
        }

        *next = batch.first + batch.records.len() as u64;
        Some(*next)
    }

    pub(super) fn send_releases(&mut self, to: MemberShard, now: Instant) {
        if let Some(stream) = self.senders.get_mut(to) {
            self.releases.send(to, stream, now);
            self.mark_pending(to);
        }
    }

    /// After a view change, moves the releases of members that are gone to their later
    /// incarnations.
    pub(crate) fn redirect_releases(&mut self, topology: &Topology, now: Instant) {
        let is_unknown = |member: MemberId| topology.view.node(member.node).is_none();
        let is_lost = |member: &MemberId| topology.view.is_gone(*member) || is_unknown(*member);
        let lost: BTreeSet<MemberId> = self
            .releases
            .shards()
            .map(|shard| shard.member)
            .filter(is_lost)
            .collect();

        for member in lost {
            let later = topology
                .live_incarnation(member)
                .filter(|later| *later != member);
            // A member that is only Down may return with its replicas, so its releases are kept.
            if later.is_none() && !is_unknown(member) && topology.may_return(member) {
                continue;
            }

            self.releases.forget(member, later);
            let shards: Vec<MemberShard> = self
                .releases
                .shards()
                .filter(|to| Some(to.member) == later)
                .collect();
            for shard in shards {
                self.send_releases(shard, now);
            }
        }
    }
}
