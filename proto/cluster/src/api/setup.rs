//! The shard's API for call setup: reservations, placement and transaction lookup.
//!
//! Until a caller has seen a To tag, its requests do not identify a call. They are matched by
//! `transaction`, a keyed hash of the branch, sent-by and method. The owner reserves that
//! transaction with the arbiters (SIP.md S3.1). A node that does not serve a request itself
//! *submits* it to a member, and keeps a copy in case that member fails (S3.6).

use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::Instant;

use crate::context::stall::RECONNECT_TIME;
use crate::context::{ClusterContext, is_within};
use crate::dispatch::Cluster;
use crate::policy::MergedPolicy;
use crate::setup::{Destination, PlacementConstraint, SetupState, place, placeholder_key};
use crate::view::Role;
use crate::wire::{Frame, InviteOutcome, RelayPayload, Reservation, Submit};

/// The reservations and submitted requests that a shard knows, and the placement of new calls.
#[derive(Debug)]
pub struct Setup<'a, HeldOutput> {
    pub(super) cx: &'a ClusterContext<HeldOutput>,
    pub(super) setup: &'a SetupState,
}

impl<HeldOutput> Setup<'_, HeldOutput> {
    /// Returns whether another member is an arbiter for `position`.
    #[must_use]
    pub fn has_other_arbiters(&self, position: u64) -> bool {
        let arbiters = self.cx.arbiters_at(position);
        arbiters.iter().any(|member| *member != self.cx.me())
    }

    /// Returns the call and owner of a transaction, if they are known locally.
    #[must_use]
    pub fn reservation_of(&self, transaction: u128) -> Option<(CallId, MemberId)> {
        self.setup.call_of(transaction)
    }

    /// Returns the number of reservations held here.
    #[must_use]
    pub fn reservation_count(&self) -> u64 {
        self.setup.table.len() as u64
    }

    /// Returns whether this is a merged request (RFC 3261 8.2.2.2) that must be rejected because
    /// this member serves the same request from another path.
    #[must_use]
    pub fn is_merged_here(&self, reservation: &Reservation) -> bool {
        let rival = self.setup.table.rival(reservation);
        self.cx.policy.merged == MergedPolicy::Reject
            && rival.is_some_and(|rival| {
                rival.owner.member == self.cx.me() && rival.outcome != Some(InviteOutcome::Refused)
            })
    }

    /// Chooses the member that serves a new call at `position`, which is called *placing* the call.
    /// Returns `None` if no member accepts it.
    #[must_use]
    pub fn place(&self, position: u64, constraint: PlacementConstraint<'_>) -> Option<MemberId> {
        place(self.cx, position, constraint)
    }

    /// Returns whether this draining member must serve a call that it could not place. Other
    /// members accept calls, but the call cannot be submitted to any of them.
    #[must_use]
    pub fn must_serve(&self) -> bool {
        let view = self.cx.view();
        let me = self.cx.me();
        let is_member = view
            .member(me)
            .is_some_and(|info| info.meta.role == Role::Member);
        is_member && view.live().any(|info| info.id != me && info.takes_calls())
    }

    /// Returns the member that this transaction was submitted to, if it is still present.
    #[must_use]
    pub fn submitted_to(&self, transaction: u128, position: u64) -> Option<MemberId> {
        self.setup.kept.submitted_to(transaction, position, self.cx)
    }

    /// Returns whether a new call was submitted to a member that is silent but not gone, and no
    /// other member accepts it. A 503 is unsafe then: the member may recover and send a second
    /// final response.
    #[must_use]
    pub fn may_still_answer(&self, transaction: u128) -> bool {
        self.setup.kept.may_still_answer(transaction, self.cx)
    }

    /// Returns whether this member has just resumed after a stall so long that other members may
    /// have responded to the requests in its buffers (PROTOCOL.md rule 26).
    #[must_use]
    pub fn may_have_stale_requests(&self, now: Instant) -> bool {
        is_within(self.setup.resumed_at, RECONNECT_TIME, now) && self.cx.view().members().len() > 1
    }
}

/// Reserves INVITE transactions, and submits requests to the members that serve them.
#[derive(Debug)]
pub struct SetupMut<'a, HeldOutput> {
    pub(super) cluster: &'a mut Cluster<HeldOutput>,
}

impl<HeldOutput> SetupMut<'_, HeldOutput> {
    /// Reserves the INVITE transaction of a new local call. Nothing that carries the call's To tag
    /// may be sent until [`Effect::ReservationDecided`](crate::effect::Effect::ReservationDecided)
    /// reports the result.
    pub fn reserve_invite(&mut self, reservation: Reservation, now: Instant) {
        self.cluster.setup_handler().reserve(reservation, now);
        self.cluster.run_pending(now);
    }

    /// Reports the outcome of the INVITE transaction of an owned call to its arbiters.
    pub fn report_invite_outcome(&mut self, key: CallId, outcome: InviteOutcome, now: Instant) {
        self.cluster
            .setup_handler()
            .report_outcome(key, outcome, now);
        self.cluster.run_pending(now);
    }

    /// Reports a retransmission of the initial INVITE of an owned call.
    pub fn on_invite_retransmitted(&mut self, key: CallId, now: Instant) {
        self.cluster
            .setup_handler()
            .on_invite_retransmitted(key, now);
    }

    /// Reports an ACK in the INVITE transaction of an owned call that has sent no final response.
    /// In a partition, an arbiter on the other side may have rejected the INVITE.
    pub fn on_early_ack(&mut self, key: CallId, now: Instant) {
        if self.cluster.owned(key).is_unreplicated() {
            self.cluster
                .setup_handler()
                .on_failure_acknowledged(key, now);
            self.cluster.run_pending(now);
        }
    }

    /// Submits a request to the member that is to serve it, and keeps it for resubmission.
    /// `placement` is the ring position and the required label.
    pub fn submit(
        &mut self,
        transaction: u128,
        placement: (u64, Option<Box<str>>),
        to: MemberId,
        submit: Submit,
        now: Instant,
    ) {
        let (position, label) = placement;
        let destination = Destination {
            member: to,
            position,
            label,
        };
        self.cluster
            .setup_handler()
            .submit(transaction, destination, submit, now);
    }

    /// Forwards a message that belongs to a request already submitted to `to`, or a response to
    /// a request that `to` sent outside a call.
    pub fn forward_submitted(&mut self, position: u64, to: MemberId, submit: Submit) {
        self.cluster
            .cx
            .send(to, placeholder_key(position), Frame::Submit(submit));
    }

    /// Routes an INVITE to the owner of its transaction, and keeps it for resubmission.
    pub fn route_invite(
        &mut self,
        transaction: u128,
        call: (CallId, MemberId),
        message: (Flow, bytes::Bytes),
        now: Instant,
    ) {
        let (key, owner) = call;
        let (flow, bytes) = message;
        self.cluster
            .setup_handler()
            .route_invite(transaction, key, owner, flow, bytes, now);
        self.cluster.run_pending(now);
    }

    /// Drops the kept request of a transaction whose final response has been forwarded.
    pub fn drop_kept_request(&mut self, transaction: u128) {
        self.cluster.setup.kept.remove(transaction);
    }

    /// Like [`Routing::route`](crate::Routing::route), for a message whose owner is known. If the
    /// call turns out to be lost, the message may start a new one.
    pub fn route_towards(
        &mut self,
        key: CallId,
        owner: MemberId,
        message: RelayPayload,
        now: Instant,
    ) {
        self.cluster
            .setup_handler()
            .route_to_owner(key, owner, message, now);
        self.cluster.run_pending(now);
    }

    /// Routes a request to the owner of its INVITE transaction. Emits
    /// [`Effect::Unroutable`](crate::effect::Effect::Unroutable) if no arbiter holds a reservation
    /// for it.
    pub fn route_by_transaction(
        &mut self,
        position: u64,
        transaction: u128,
        message: RelayPayload,
        now: Instant,
    ) {
        self.cluster
            .setup_handler()
            .route_by_transaction(position, transaction, message, now);
        self.cluster.run_pending(now);
    }

    /// Returns whether routing by this transaction would need a query to the arbiters, and more
    /// than half of the rate limit for such queries is used.
    pub fn is_lookup_limited(&mut self, transaction: u128, now: Instant) -> bool {
        self.cluster.setup.queries.tokens.is_half_spent(now)
            && self.cluster.setup.call_of(transaction).is_none()
    }
}
