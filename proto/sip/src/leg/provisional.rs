//! Our reliable provisional responses, and the 2xx that waits for their PRACK (RFC 3262 3, 5).
//!
//! Only one is in flight at a time, which keeps them in order; the others wait, already built and
//! numbered. The call's record holds the last RSeq and all unacknowledged responses.
//!
//! A 2xx must not overtake a provisional response with SDP, or cross an unanswered offer. The
//! application's reply is then *held* here, and the leg builds it when nothing blocks it.
//!
//! Holding a 2xx is separate from the [gate](crate::effect), at which a built response is queued
//! until the record is replicated.

use bytes::Bytes;
use callring_base::limits::RELIABLES_PER_CALL_MAX;
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};

use super::outbox::Outbox;
use super::reply::Reply;
use super::server_transactions::{OpenRequest, ServerTransactions};
use crate::dialog::offer::{Negotiation, PendingOffer};
use crate::effect::{Class, OutgoingKind, RequestId};
use crate::header::RAck;
use crate::method::Method;
use crate::transaction::retransmit_1xx::{UnackedProvisional, UnackedProvisionalSnapshot};
use crate::transaction::{Action, Failure};

/// The number of values from which the first RSeq is drawn. It must be below 2^31 (RFC 3262 3).
const FIRST_RSEQ_VALUES: u64 = 0x7fff_fffe;

/// The state of a reliable provisional response.
#[derive(Clone, Debug)]
enum ReliableState {
    /// Waiting for the previous one's PRACK.
    Waiting,
    /// Submitted to the gate but not yet released.
    Queued,
    /// Sent, and retransmitted until its PRACK arrives.
    Sent(UnackedProvisional),
    /// The INVITE has a final response. Retransmission has stopped, but a PRACK is still accepted.
    Late,
}

/// A reliable provisional response that has had no PRACK.
#[derive(Clone, Debug)]
struct ReliableResponse {
    /// The INVITE's CSeq.
    cseq: u32,
    rseq: u32,
    /// Whether it has SDP, in which case a 2xx must wait for its PRACK.
    with_sdp: bool,
    response: Bytes,
    progress: ReliableState,
}

impl ReliableResponse {
    fn is_waiting(&self) -> bool {
        matches!(self.progress, ReliableState::Waiting)
    }

    /// Whether it is at the gate or being retransmitted.
    fn is_in_flight(&self) -> bool {
        matches!(
            self.progress,
            ReliableState::Queued | ReliableState::Sent(_)
        )
    }

    fn snapshot(&self, now: Instant) -> ReliableSnapshot {
        let progress = match &self.progress {
            ReliableState::Waiting => ProgressSnapshot::Waiting,
            // A queued response is stored as sent.
            ReliableState::Queued => {
                let machine = UnackedProvisional::new(self.response.clone(), now);
                ProgressSnapshot::Sent(machine.snapshot(now))
            }
            ReliableState::Sent(machine) => ProgressSnapshot::Sent(machine.snapshot(now)),
            ReliableState::Late => ProgressSnapshot::Late,
        };

        ReliableSnapshot {
            cseq: self.cseq,
            rseq: self.rseq,
            described: self.with_sdp,
            response: self.response.clone(),
            progress,
        }
    }

    fn restore(snapshot: ReliableSnapshot, snapshot_at: Instant) -> Self {
        let progress = match &snapshot.progress {
            ProgressSnapshot::Waiting => ReliableState::Waiting,
            ProgressSnapshot::Sent(machine) => {
                ReliableState::Sent(UnackedProvisional::restore(machine, snapshot_at))
            }
            ProgressSnapshot::Late => ReliableState::Late,
        };

        Self {
            cseq: snapshot.cseq,
            rseq: snapshot.rseq,
            with_sdp: snapshot.described,
            response: snapshot.response,
            progress,
        }
    }
}

/// A [`ReliableResponse`] in a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ReliableSnapshot {
    cseq: u32,
    rseq: u32,
    /// See [`ReliableResponse::with_sdp`].
    described: bool,
    response: Bytes,
    progress: ProgressSnapshot,
}

/// A [`ReliableState`] in a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum ProgressSnapshot {
    Waiting,
    Sent(UnackedProvisionalSnapshot),
    Late,
}

/// The last RSeq that was used for an INVITE.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct LastRseq {
    /// The INVITE's CSeq.
    cseq: u32,
    rseq: u32,
}

/// A 2xx that is held until a PRACK (RFC 3262 3) or the answer to another offer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct HeldSuccess {
    /// The INVITE's CSeq.
    pub(super) cseq: u32,
    pub(super) reply: Reply,
}

/// The reliable provisionals of a leg's INVITEs.
#[derive(Clone, Debug, Default)]
pub(super) struct Provisionals {
    /// `None` until the first reliable provisional response.
    last: Option<LastRseq>,
    /// The unacknowledged responses, in RSeq order.
    list: Vec<ReliableResponse>,
    /// The application's 2xx, while it must wait.
    held: Option<HeldSuccess>,
}

impl Provisionals {
    /// Allocates the next RSeq, or returns `None` if too many responses are unacknowledged. The
    /// first is random in 1 to 2^31-1, and each later one is one higher (RFC 3262 3).
    pub(super) fn next_rseq(&mut self, cseq: u32, random: u64) -> Option<u32> {
        if self.list.len() >= RELIABLES_PER_CALL_MAX {
            return None;
        }

        let rseq = match self.last {
            Some(last) if last.cseq == cseq => last.rseq.saturating_add(1),
            _ => u32::try_from(random % FIRST_RSEQ_VALUES)
                .unwrap_or(0)
                .saturating_add(1),
        };
        self.last = Some(LastRseq { cseq, rseq });
        Some(rseq)
    }

    /// Adds a built and numbered response.
    pub(super) fn queue(
        &mut self,
        cseq: u32,
        rseq: u32,
        with_sdp: bool,
        response: Bytes,
        out: &mut Outbox,
    ) {
        self.list.push(ReliableResponse {
            cseq,
            rseq,
            with_sdp,
            response,
            progress: ReliableState::Waiting,
        });

        out.mark_changed();
        self.advance(out);
    }

    /// Submits the next response once the previous one is acknowledged (RFC 3262 3).
    pub(super) fn advance(&mut self, out: &mut Outbox) {
        if self.list.iter().any(ReliableResponse::is_in_flight) {
            return;
        }

        if let Some(next) = self.list.iter_mut().find(|reliable| reliable.is_waiting()) {
            next.progress = ReliableState::Queued;
            out.queue(Class::Reliable, OutgoingKind::Reliable(next.rseq));
        }
    }

    /// Sends a released response.
    pub(super) fn emit(
        &mut self,
        rseq: u32,
        servers: &mut ServerTransactions,
        now: Instant,
        out: &mut Outbox,
    ) {
        let is_released = |reliable: &&mut ReliableResponse| {
            reliable.rseq == rseq && matches!(reliable.progress, ReliableState::Queued)
        };
        let Some(reliable) = self.list.iter_mut().find(is_released) else {
            return;
        };
        let Some((id, _)) = servers.invite(reliable.cseq) else {
            return;
        };

        // The final response may have been chosen while this one waited at the gate.
        reliable.progress = if servers.find_open(id).is_some() {
            ReliableState::Sent(UnackedProvisional::new(reliable.response.clone(), now))
        } else {
            ReliableState::Late
        };
        servers.send_provisional(id, reliable.response.clone(), out);
    }

    /// Retransmits what is due. Returns an INVITE whose PRACK timed out, and drops its held 2xx.
    pub(super) fn on_timeout(
        &mut self,
        servers: &ServerTransactions,
        now: Instant,
        out: &mut Outbox,
    ) -> Option<RequestId> {
        let mut timed_out = None;
        for reliable in &mut self.list {
            let ReliableState::Sent(machine) = &mut reliable.progress else {
                continue;
            };

            let mut actions = Vec::new();
            machine.on_timeout(now, &mut actions);
            if actions.contains(&Action::Failed(Failure::Timeout)) {
                timed_out = Some(reliable.cseq);
            }
            if let Some((_, flow)) = servers.invite(reliable.cseq) {
                out.send_actions(flow, actions);
            }
        }

        let cseq = timed_out?;
        let (id, _) = servers.invite(cseq)?;
        self.drop_held(cseq);
        Some(id)
    }

    /// Removes the response that a PRACK acknowledges. Returns false if none matches.
    pub(super) fn acknowledge(&mut self, rack: &RAck) -> bool {
        if rack.cseq.method != Method::Invite {
            return false;
        }

        let found = self.list.iter().position(|reliable| {
            let sent = matches!(
                reliable.progress,
                ReliableState::Sent(_) | ReliableState::Late
            );
            sent && reliable.rseq == rack.rseq && reliable.cseq == rack.cseq.number
        });
        if let Some(index) = found {
            self.list.remove(index);
        }
        found.is_some()
    }

    /// Stops retransmissions and drops waiting responses once the INVITE has a final response (RFC
    /// 3262 3).
    pub(super) fn on_final(&mut self, cseq: u32) {
        self.drop_held(cseq);
        self.list
            .retain(|reliable| reliable.cseq != cseq || !reliable.is_waiting());

        for reliable in self
            .list
            .iter_mut()
            .filter(|reliable| reliable.cseq == cseq)
        {
            if matches!(reliable.progress, ReliableState::Sent(_)) {
                reliable.progress = ReliableState::Late;
            }
        }
    }

    /// Drops the responses of a terminated INVITE transaction.
    pub(super) fn forget(&mut self, cseq: u32) {
        self.list.retain(|reliable| reliable.cseq != cseq);
    }

    /// Rewrites all unacknowledged responses.
    pub(super) fn rewrite(&mut self, rewrite: impl Fn(&Bytes) -> Option<Bytes>) {
        for reliable in &mut self.list {
            if let Some(response) = rewrite(&reliable.response) {
                reliable.response = response;
            }
            if let ReliableState::Sent(machine) = &mut reliable.progress {
                machine.rewrite(&rewrite);
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let deadlines = self
            .list
            .iter()
            .filter_map(|reliable| match &reliable.progress {
                ReliableState::Sent(machine) => machine.next_deadline(),
                ReliableState::Waiting | ReliableState::Queued | ReliableState::Late => None,
            });
        deadlines.min()
    }

    /// Whether a response with SDP is waiting for its PRACK.
    pub(super) fn has_unacked_sdp(&self) -> bool {
        self.list
            .iter()
            .any(|reliable| reliable.with_sdp && !matches!(reliable.progress, ReliableState::Late))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty() && self.held.is_none()
    }

    // ---- the held 2xx ----

    /// Whether the 2xx to this INVITE must wait: for our answer to an offer in another request of
    /// the peer, or for the PRACK of a response with SDP.
    pub(super) fn must_wait(&self, cseq: u32, negotiation: &Negotiation) -> bool {
        let has_other_offer = matches!(
            negotiation.open(),
            Some(PendingOffer::Theirs(offer_cseq)) if offer_cseq != cseq
        );
        has_other_offer || self.has_unacked_sdp()
    }

    pub(super) fn hold(&mut self, cseq: u32, reply: Reply) {
        self.held = Some(HeldSuccess { cseq, reply });
    }

    pub(super) fn is_held(&self, cseq: u32) -> bool {
        self.held.as_ref().is_some_and(|held| held.cseq == cseq)
    }

    /// The requests that have neither a final response nor a held 2xx.
    pub(super) fn unanswered<'a>(
        &self,
        servers: &'a ServerTransactions,
    ) -> impl Iterator<Item = OpenRequest<'a>> {
        servers
            .open()
            .filter(|open| !self.is_held(open.request.cseq_number()))
    }

    /// The oldest INVITE that has neither a final response nor a held 2xx.
    pub(super) fn unanswered_invite<'a>(
        &self,
        servers: &'a ServerTransactions,
    ) -> Option<OpenRequest<'a>> {
        self.unanswered(servers)
            .find(|open| *open.request.method() == Method::Invite)
    }

    /// Takes the held 2xx if nothing blocks it.
    pub(super) fn take_ready(&mut self, negotiation: &Negotiation) -> Option<HeldSuccess> {
        if self.must_wait(self.held.as_ref()?.cseq, negotiation) {
            return None;
        }
        self.held.take()
    }

    fn drop_held(&mut self, cseq: u32) {
        self.held.take_if(|held| held.cseq == cseq);
    }

    pub(super) fn drop_all_held(&mut self) {
        self.held = None;
    }

    // ---- snapshots ----

    pub(super) fn last(&self) -> Option<LastRseq> {
        self.last
    }

    pub(super) fn held(&self) -> Option<&HeldSuccess> {
        self.held.as_ref()
    }

    pub(super) fn snapshot(&self, now: Instant) -> Vec<ReliableSnapshot> {
        self.list
            .iter()
            .map(|reliable| reliable.snapshot(now))
            .collect()
    }

    pub(super) fn restore(
        snapshots: Vec<ReliableSnapshot>,
        last: Option<LastRseq>,
        held: Option<HeldSuccess>,
        snapshot_at: Instant,
    ) -> Self {
        let restored = |snapshot| ReliableResponse::restore(snapshot, snapshot_at);
        Self {
            last,
            list: snapshots.into_iter().map(restored).collect(),
            held,
        }
    }
}
