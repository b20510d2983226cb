//! The methods of [`Cluster`] that only earlier releases used, most of them under former names.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::{Ballot, CallId, MemberId, NodeId, Version};
use callring_base::time::Instant;

use crate::api::{RecordStatus, TableSizes};
use crate::dispatch::Cluster;
use crate::wire::{
    Address, Ending, Frame, InviteOutcome, Members, Ping, RelayPayload, Reservation, Submit,
};

impl<HeldOutput> Cluster<HeldOutput> {
    /// Returns frames that show other members that this shard runs, for a caller that stops it
    /// during a write. They change no state, and may overtake other frames.
    #[doc(hidden)]
    pub fn keep_alives(&self) -> impl Iterator<Item = (MemberId, Address, Frame)> + '_ {
        // A keep-alive is a ping of another session, which its receiver counts as a sign of life
        // and otherwise ignores. An isolated member sends none.
        let is_isolated = self.cx.detector.is_isolated();
        self.cx
            .streams
            .linked()
            .filter(move |_| !is_isolated)
            .map(|(to, session)| {
                let ping = Frame::Ping(Ping {
                    session: !session,
                    stamp: 0,
                });
                (to.member, self.cx.effects.address(to), ping)
            })
    }

    #[doc(hidden)]
    #[deprecated(note = "use `register_call`")]
    pub fn born(&mut self, key: CallId, now: Instant) {
        self.register_call(key, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `replicate`")]
    pub fn changed(&mut self, key: CallId, state: Bytes, end: Ending, now: Instant) {
        self.replicate(key, state, end, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `replicate_now`")]
    pub fn tell_soon(&mut self, key: CallId) {
        self.replicate_now(key);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `postpone_purge`")]
    pub fn put_off_purge(&mut self, key: CallId, now: Instant) {
        self.postpone_purge(key, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `keep_tombstone`")]
    pub fn keep_end(&mut self, key: CallId, then: Instant, now: Instant) {
        self.keep_tombstone(key, then, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `report_superseded`")]
    pub fn tell_outbid(&mut self, wanted: bool) {
        self.report_superseded(wanted);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `acknowledgements`")]
    #[must_use]
    pub fn witnesses(&self, key: CallId) -> (Version, Members) {
        self.acknowledgements(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_unreplicated`")]
    #[must_use]
    pub fn is_unshared(&self, key: CallId) -> bool {
        self.is_unreplicated(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `store_state`")]
    pub fn keep_state(&mut self, key: CallId, state: Bytes, now: Instant) {
        self.store_state(key, state, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_no_replica_target`")]
    #[must_use]
    pub fn is_lonely(&self) -> bool {
        self.has_no_replica_target()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `mark_unreplicated`")]
    pub fn stands_unshared(&mut self, key: CallId, end: Ending) {
        self.mark_unreplicated(key, end);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `record_status`")]
    #[must_use]
    pub fn holding(&self, key: CallId) -> Option<RecordStatus> {
        self.record_status(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `table_sizes`")]
    #[must_use]
    pub fn kept(&self) -> TableSizes {
        self.table_sizes()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `held_total`")]
    #[must_use]
    pub fn held_in_all(&self) -> usize {
        self.held_total()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_successor_of`")]
    #[must_use]
    pub fn is_orphan_of_ours(&self, key: CallId) -> bool {
        self.is_successor_of(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_successors`")]
    #[must_use]
    pub fn has_heirs(&self) -> bool {
        self.has_successors()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_in_grace_period`")]
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_grace_period()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ping`")]
    pub fn sound(&mut self, node: NodeId, key: CallId, now: Instant) {
        self.ping(node, key, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `route`")]
    pub fn bring(&mut self, key: CallId, hint: Option<u16>, message: RelayPayload, now: Instant) {
        self.route(key, hint, message, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `route_to`")]
    pub fn bring_to(&mut self, key: CallId, ballot: Ballot, message: RelayPayload, now: Instant) {
        self.route_to(key, ballot, message, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `drop_answered`")]
    pub fn answered(&mut self, key: CallId, is_answered: impl Fn(&RelayPayload) -> bool) {
        self.drop_answered(key, is_answered);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `claim_originated`")]
    pub fn claim_ordered(&mut self, key: CallId, order: RelayPayload, now: Instant) {
        self.claim_originated(key, order, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `lacks_record`")]
    #[must_use]
    pub fn misses(&self, key: CallId) -> bool {
        self.lacks_record(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reserve_invite`")]
    pub fn post_birth(&mut self, reservation: Reservation, now: Instant) {
        self.reserve_invite(reservation, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `report_invite_outcome`")]
    pub fn settle_birth(&mut self, key: CallId, outcome: InviteOutcome, now: Instant) {
        self.report_invite_outcome(key, outcome, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_other_arbiters`")]
    #[must_use]
    pub fn has_other_holders(&self, position: u64) -> bool {
        self.has_other_arbiters(position)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reservation_of`")]
    #[must_use]
    pub fn birth_of(&self, transaction: u128) -> Option<(CallId, MemberId)> {
        self.reservation_of(transaction)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reservation_count`")]
    #[must_use]
    pub fn births_held(&self) -> u64 {
        self.reservation_count()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `forward_submitted`")]
    pub fn pass_on(&mut self, position: u64, to: MemberId, submit: Submit) {
        self.forward_submitted(position, to, submit);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `route_invite`")]
    pub fn bring_invite(
        &mut self,
        transaction: u128,
        call: (CallId, MemberId),
        message: (Flow, Bytes),
        now: Instant,
    ) {
        self.route_invite(transaction, call, message, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `drop_kept_request`")]
    pub fn kept_answered(&mut self, transaction: u128) {
        self.drop_kept_request(transaction);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `route_towards`")]
    pub fn bring_towards(
        &mut self,
        key: CallId,
        owner: MemberId,
        message: RelayPayload,
        now: Instant,
    ) {
        self.route_towards(key, owner, message, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `route_by_transaction`")]
    pub fn seek(&mut self, position: u64, transaction: u128, message: RelayPayload, now: Instant) {
        self.route_by_transaction(position, transaction, message, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_lookup_limited`")]
    pub fn seeks_much(&mut self, transaction: u128, now: Instant) -> bool {
        self.is_lookup_limited(transaction, now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `on_connection_refused`")]
    pub fn on_refused(&mut self, member: MemberId, now: Instant) {
        self.on_connection_refused(member, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `on_failure_hint`")]
    pub fn on_left(&mut self, node: NodeId, now: Instant) {
        self.on_failure_hint(node, now);
    }
}
