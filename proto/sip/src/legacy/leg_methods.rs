//! The names that methods of [`Leg`] had in earlier releases.

use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};

use crate::effect::EndCause;
use crate::leg::{
    CallError, Dial, Egress, Leg, LegSnapshot, LegSnapshotExt, PendingInviteSnapshot,
    PendingRequest,
};
use crate::message::Message;
use crate::resolve::{Target, TargetSet};
use crate::transaction::key::TransactionKey;

impl Leg {
    #[doc(hidden)]
    #[deprecated(note = "use `snapshot`")]
    #[must_use]
    pub fn image(&self, now: Instant) -> LegSnapshot {
        self.snapshot(now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `extra_snapshot`")]
    #[must_use]
    pub fn more(&self, now: Instant) -> LegSnapshotExt {
        self.extra_snapshot(now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `outgoing_unresolved`")]
    pub fn seeking(dial: &Dial, names: [&str; 2], flow: &Flow) -> Result<Self, CallError> {
        Self::outgoing_unresolved(dial, names, flow)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_end_confirmed`")]
    #[must_use]
    pub fn is_end_shared(&self) -> bool {
        self.is_end_confirmed()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_terminated`")]
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_terminated()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_drained`")]
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.is_drained()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_quiescent`")]
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.is_quiescent()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `can_be_dropped`")]
    #[must_use]
    pub fn is_forgettable(&self) -> bool {
        self.can_be_dropped()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_server_transaction`")]
    #[must_use]
    pub fn has(&self, key: &TransactionKey) -> bool {
        self.has_server_transaction(key)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_labelled_request`")]
    #[must_use]
    pub fn has_asked(&self, mark: u32) -> bool {
        self.has_labelled_request(mark)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `matches_response`")]
    #[must_use]
    pub fn awaits(&self, response: &Message) -> bool {
        self.matches_response(response)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `reissue`")]
    pub fn again(&mut self, pending: &PendingRequest, egress: Egress) -> Result<(), CallError> {
        self.reissue(pending, egress)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `cancel_request`")]
    pub fn take_back(&mut self, mark: u32) {
        self.cancel_request(mark);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `owes_auth_retry`")]
    #[must_use]
    pub fn owes_proof(&self, now: Instant) -> bool {
        self.owes_auth_retry(now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `delay_auth_retry`")]
    pub fn delay_proof(&mut self, until: Instant) {
        self.delay_auth_retry(until);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `send_auth_retry`")]
    pub fn send_proof(&mut self, egress: Egress) -> Result<(), CallError> {
        self.send_auth_retry(egress)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_outgoing`")]
    #[must_use]
    pub fn is_ours(&self) -> bool {
        self.is_outgoing()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_received_2xx`")]
    #[must_use]
    pub fn is_picked_up(&self) -> bool {
        self.has_received_2xx()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_dial_failed`")]
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.has_dial_failed()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `response_address`")]
    #[must_use]
    pub fn answered_at(&self) -> Option<(String, String)> {
        self.response_address()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `needs_new_cseq`")]
    #[must_use]
    pub fn wants_number(&self) -> bool {
        self.needs_new_cseq()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `end_early_fork`")]
    pub fn leave(&mut self, cause: EndCause) {
        self.end_early_fork(cause);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `mark_cancelled`")]
    pub fn is_taken_back(&mut self) {
        self.mark_cancelled();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `take_invite_deadline`")]
    pub fn take_dial_clock(&mut self) -> Option<Instant> {
        self.take_invite_deadline()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_invite_deadline`")]
    pub fn keep_dial_clock(&mut self, at: Instant) -> bool {
        self.set_invite_deadline(at)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `uri_to_resolve`")]
    #[must_use]
    pub fn sought(&self) -> Option<String> {
        self.uri_to_resolve()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `next_hop_host`")]
    #[must_use]
    pub fn host_sought(&self) -> Option<String> {
        self.next_hop_host()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_targets`")]
    pub fn goes(&mut self, targets: TargetSet) {
        self.set_targets(targets);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_failed_over`")]
    #[must_use]
    pub fn has_gone_on(&self) -> bool {
        self.has_failed_over()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `resolved_targets`")]
    #[must_use]
    pub fn drawn(&self) -> Option<(String, TargetSet)> {
        self.resolved_targets()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `in_dialog_target`")]
    #[must_use]
    pub fn turns(&self) -> Option<Target> {
        self.in_dialog_target()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `next_hop_to_resolve`")]
    #[must_use]
    pub fn wants_turn(&self) -> Option<String> {
        self.next_hop_to_resolve()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `start_next_hop_lookup`")]
    pub fn seek_turn(&mut self) {
        self.start_next_hop_lookup();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `awaits_next_hop`")]
    #[must_use]
    pub fn is_turning(&self) -> bool {
        self.awaits_next_hop()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_next_hop`")]
    pub fn turn(&mut self, flow: Option<Flow>) {
        self.set_next_hop(flow);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `resolved_flow`")]
    #[must_use]
    pub fn turned(&self) -> Option<&Flow> {
        self.resolved_flow()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_unresponsive`")]
    #[must_use]
    pub fn is_ignored(&self) -> bool {
        self.is_unresponsive()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `take_unresponsive_hop`")]
    pub fn take_ignored(&mut self) -> Option<String> {
        self.take_unresponsive_hop()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_disconnected`")]
    #[must_use]
    pub fn is_stranded(&self) -> bool {
        self.is_disconnected()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `disconnected_for`")]
    #[must_use]
    pub fn away_for(&self, now: Instant) -> Duration {
        self.disconnected_for(now)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `on_flow_reachable`")]
    pub fn on_in_reach(&mut self) {
        self.on_flow_reachable();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `is_retransmitting_directly`")]
    #[must_use]
    pub fn is_unheard(&self) -> bool {
        self.is_retransmitting_directly()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `next_reconnect_at`")]
    #[must_use]
    pub fn wants_way_back(&self) -> Option<Instant> {
        self.next_reconnect_at()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `replacement_flow`")]
    #[must_use]
    pub fn way_back(&self) -> Option<&Flow> {
        self.replacement_flow()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_replacement_flow`")]
    pub fn goes_back_by(&mut self, outbound: Option<Flow>, now: Instant) {
        self.set_replacement_flow(outbound, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `move_to_registered_flow`")]
    pub fn comes_by(&mut self, flow: &Flow, now: Instant) {
        self.move_to_registered_flow(flow, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `adopt_response_flow`")]
    pub fn answers_by(&mut self, flow: &Flow) {
        self.adopt_response_flow(flow);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `dial_snapshot`")]
    #[must_use]
    pub fn course(&self) -> Option<PendingInviteSnapshot> {
        self.dial_snapshot()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `restore_dial`")]
    pub fn keep_course(&mut self, course: PendingInviteSnapshot, now: Instant) {
        self.restore_dial(course, now);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `retransmit_ack`")]
    pub fn repeat_ack(&mut self) {
        self.retransmit_ack();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `retransmit_bye`")]
    pub fn repeat_bye(&mut self, egress: &Flow) {
        self.retransmit_bye(egress);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `abandon_reinvites`")]
    pub fn give_up_invites(&mut self) -> bool {
        self.abandon_reinvites()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `missed_message`")]
    #[must_use]
    pub fn has_missed(&self) -> Option<&'static str> {
        self.missed_message()
    }
}
