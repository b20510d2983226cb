//! The shard's API for calls and named records that it does not own: routing messages and claiming.
//!
//! Any member can receive a message for any call. These methods pass it to the lookups, which find
//! the owner and relay the message, or start a takeover. The result arrives later as an effect.

use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::time::Instant;

use crate::context::MemberShard;
use crate::dispatch::Cluster;
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::wire::{
    ClaimRejection, Egress, Frame, HandoverRequest, RejectionReason, RelayPayload, SignalAnswer,
};
use crate::work_queue::RateLimit;

/// Sends messages to the owners of records, and claims records that have none.
#[derive(Debug)]
pub struct Routing<'a, HeldOutput> {
    pub(super) cluster: &'a mut Cluster<HeldOutput>,
}

impl<HeldOutput> Routing<'_, HeldOutput> {
    /// Routes `message` to the owner of `key`. `hint` is the lowest 16 bits of the presumed owner's
    /// node ID, from one of callring's tags or branches.
    pub fn route(&mut self, key: CallId, hint: Option<u16>, message: RelayPayload, now: Instant) {
        let hint = hint.and_then(|hint| self.cluster.cx.view().by_hint(hint));
        let routed = RoutedMessage::local(message, now);
        if key.is_name() {
            self.cluster.lookups.note_named_message(key);
        }

        self.cluster
            .lookups()
            .route_message(key, hint, RateLimit::Shared, routed, now);
        self.cluster.run_pending(now);
    }

    /// Like [`Routing::route`], but after a short random delay, and to an owner whose epoch and ID
    /// are at least `ballot`. A report of a discarded record is dropped if a copy is being relayed
    /// already.
    pub fn route_to(&mut self, key: CallId, ballot: Ballot, message: RelayPayload, now: Instant) {
        if self.cluster.lookups.is_relaying_report(key, &message) {
            return;
        }

        let routed = RoutedMessage::local(message, now);
        self.cluster
            .lookups()
            .route_later(key, vec![routed], ballot, now);
        self.cluster.run_pending(now);
    }

    /// Drops the queued messages for `key` that match `is_answered`, so that they are not resent if
    /// the owner fails.
    pub fn drop_answered(&mut self, key: CallId, is_answered: impl Fn(&RelayPayload) -> bool) {
        self.cluster.lookups.drop_messages(key, is_answered);
    }

    /// Sends the result of a signal to the member and `shard` that sent it.
    pub fn answer_signal(&mut self, requester: MemberId, shard: u16, answer: SignalAnswer) {
        let to = MemberShard {
            member: requester,
            shard,
        };
        self.cluster.cx.send_shard(to, Frame::SignalAnswer(answer));
    }

    /// Sends a SIP message from another member's socket. It goes to the shard for `key`, which may
    /// have received the request.
    pub fn send_egress(&mut self, member: MemberId, key: Option<CallId>, egress: Egress) {
        let first = MemberShard::first(member);
        let shard = key.map_or(first, |key| self.cluster.cx.topology.shard_of(member, key));
        self.cluster.cx.send_shard(shard, Frame::Egress(egress));
    }

    /// Claims a call that an external client has asked to originate, after the lookup for that
    /// request, `order`, has found no such call. The call starts here unless a member has its
    /// record (rule 30).
    pub fn claim_originated(&mut self, key: CallId, order: RelayPayload, now: Instant) {
        if self.cluster.records.has_role(key) {
            return self.route(key, None, order, now);
        }

        // An earlier call may have had this key, and the new one must start above its epoch.
        let used_epoch = self
            .cluster
            .records
            .release_mark(key)
            .map_or(0, |(ballot, _)| ballot.epoch);
        let entry = self.cluster.records.entry(key, now);
        entry.seen_epoch = entry.seen_epoch.max(used_epoch);

        let mut queue = MessageQueue::default();
        queue.push(RoutedMessage::local(order, now));
        self.cluster.claimant().start_claim(key, queue, None, now);
        self.cluster.run_pending(now);
    }

    /// Claims a call whose owner has requested that, and which this member can read.
    pub fn accept_handover(&mut self, request: &HandoverRequest, now: Instant) {
        self.cluster.maintenance().accept_handover(request);
        self.cluster.run_pending(now);
    }

    /// Notifies the owner of `ballot` that this member cannot read its call (rule 40). The reason
    /// is that of a member without a replica.
    pub fn decline(&mut self, key: CallId, ballot: Ballot) {
        let rejection = ClaimRejection {
            key,
            ballot,
            reason: RejectionReason::NoCopy,
        };
        let frame = Frame::ClaimRejection(rejection);
        self.cluster.cx.send(ballot.owner, key, frame);
    }

    /// Claims a named record for which no message is waiting. It is created here unless a member
    /// has it (NAMES.md N2).
    pub fn claim_name(&mut self, key: CallId, now: Instant) {
        self.cluster.cx.work.claim_without_messages(key, None);
        self.cluster.run_pending(now);
    }
}
