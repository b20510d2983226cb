//! Queues, serves and sheds new requests according to the shard's pace (SIP.md S3.10).
//!
//! This happens before authentication, the dial plan and the application, which are the costly
//! parts of a request. A request that leaves the [backlog](super::backlog) is routed again, because
//! another member may have reserved its transaction meanwhile.

use callring_base::time::Instant;
use callring_sip::leg::server_key;
use callring_sip::method::Method;

use super::backlog::Priority;
use super::{IngressHandler, IngressRoute};
use crate::shard::admission::Pace;
use crate::shard::proxy;
use crate::shard::transport::InboundRequest;

/// Where an out-of-dialog request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// It has just arrived.
    Arrived,
    /// It was queued, and its turn has come.
    Due,
    /// It was queued for too long.
    Overdue,
}

/// What remains to be done for a request that has left the backlog.
#[derive(Default)]
pub(crate) struct Dequeued {
    pub(crate) route: Option<IngressRoute>,
    /// The request's CANCEL. It is handled after `route` has been dispatched.
    pub(crate) cancel: Option<InboundRequest>,
}

impl IngressHandler<'_> {
    /// Routes the queued request whose turn it is. Returns `None` if there is none.
    pub(crate) fn serve_queued(&mut self, now: Instant) -> Option<Dequeued> {
        self.dequeue(Stage::Due, now)
    }

    /// Sheds a request that has been queued for too long. Returns `None` if there is none.
    pub(crate) fn shed_overdue(&mut self, now: Instant) -> Option<Dequeued> {
        self.dequeue(Stage::Overdue, now)
    }

    fn dequeue(&mut self, stage: Stage, now: Instant) -> Option<Dequeued> {
        let queued = if stage == Stage::Overdue {
            self.backlog.pop_overdue(now)?
        } else {
            self.backlog.pop_next()?
        };
        if queued.is_stale(now) {
            self.cx.admission().count_rejected("overloaded");
            return Some(Dequeued::default());
        }

        let inbound = queued.inbound;
        if self.cx.cluster.connectivity().is_aside()
            && self.refuse_while_cut_off(&inbound.request, &inbound.flow, now)
        {
            return Some(Dequeued::default());
        }
        Some(Dequeued {
            route: self.on_out_of_dialog(inbound, stage, now),
            cancel: queued.cancel,
        })
    }

    /// Returns a request of a new transaction if it is to be served now. Otherwise it is queued or
    /// shed.
    pub(super) fn admit(
        &mut self,
        inbound: InboundRequest,
        stage: Stage,
        now: Instant,
    ) -> Option<InboundRequest> {
        match stage {
            Stage::Due => Some(inbound),
            Stage::Overdue => self.shed(inbound, now),
            Stage::Arrived if self.may_serve_on_arrival(&inbound, now) => Some(inbound),
            Stage::Arrived => self.enqueue(inbound, now),
        }
    }

    fn may_serve_on_arrival(&mut self, inbound: &InboundRequest, now: Instant) -> bool {
        let cx = &mut *self.cx;
        if cx.admission_state.pace == Pace::Unlimited {
            return true;
        }

        // Any other request gets a stateless response, which costs no more than a rejection.
        let request = &inbound.request;
        let is_costly = request.method().may_begin() || proxy::may_proxy(&cx.apps, request);
        !is_costly
            || (self.backlog.is_empty() && cx.admission_state.pace.try_serve())
            // After a long stall, the time at which an INVITE is read decides its fate (S3.8).
            || cx.cluster.setup().may_have_stale_requests(now)
    }

    fn enqueue(&mut self, inbound: InboundRequest, now: Instant) -> Option<InboundRequest> {
        let transaction = self.cx.ids.transaction_hash(&server_key(&inbound.request));
        if self.backlog.contains(transaction) {
            return None; // a retransmission
        }

        let priority = self.priority_of(&inbound);
        let excess = self.backlog.push(inbound, transaction, priority, now)?;
        self.shed(excess, now)
    }

    pub(super) fn may_be_emergency(&self, inbound: &InboundRequest) -> bool {
        let source = self.cx.peers.source_of(&inbound.flow);
        *inbound.request.method() == Method::Invite
            && self.cx.apps.may_be_emergency(&inbound.request, source)
    }

    fn priority_of(&self, inbound: &InboundRequest) -> Priority {
        if self.may_be_emergency(inbound) {
            Priority::Emergency
        } else if self.cx.peer_of(&inbound.flow).is_some() {
            Priority::Peer
        } else {
            Priority::Other
        }
    }

    /// Rejects a request for overload. Returns it if it must be served nevertheless.
    fn shed(&mut self, inbound: InboundRequest, now: Instant) -> Option<InboundRequest> {
        let InboundRequest { request, flow, .. } = &inbound;
        // A phone retransmits its REGISTER, whereas after a 503 it may stay away for minutes.
        if *request.method() == Method::Register {
            self.cx.admission().count_rejected("overloaded");
            return None;
        }

        let position = self.cx.ids.keyed_hash(request.call_id());
        let hash = self.cx.ids.transaction_hash(&server_key(request));
        if self.is_answered_elsewhere(hash, position) {
            return Some(inbound);
        }

        let label = self.cx.admission().charge_shed_request(flow, now);
        self.cx.reject_unavailable(request, flow, label);
        None
    }

    /// Returns whether a transaction was submitted to a member that may respond to it. It must then
    /// not be rejected here as well.
    pub(super) fn is_answered_elsewhere(&self, hash: u128, position: u64) -> bool {
        let setup = self.cx.cluster.setup();
        setup.submitted_to(hash, position).is_some() || setup.may_still_answer(hash)
    }
}
