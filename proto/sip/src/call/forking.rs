//! Matches responses to the legs of a call, including the forks of an outgoing INVITE.

use super::{LegEntry, ResponseDisposition, SipCall, dialog_hash};
use crate::effect::{EndCause, LegId};
use crate::leg::Leg;
use crate::message::Message;
use crate::method::Method;
use callring_base::flow::Flow;
use callring_base::limits::FORKS_PER_LEG_MAX;
use callring_base::time::Instant;

/// # Forking
///
/// Matches responses to the dialogs of an outgoing INVITE, and ends the other dialogs when one is
/// answered (RFC 3261 9.1, 12.1.2, 13.2.2).
impl SipCall {
    /// Handles a response with one of our branches.
    pub fn on_response(&mut self, response: &Message, now: Instant) -> ResponseDisposition {
        // A duplicate 2xx must not be taken for a new dialog, which would get a second BYE.
        if self.removed[0] != 0 && is_success(response) {
            let tag = response.to_tag().unwrap_or_default();
            if self.removed.contains(&dialog_hash(response.call_id(), tag)) {
                return ResponseDisposition::Late;
            }
        }
        let branch = response.branch().unwrap_or_default();
        let of_invite = *response.method() == Method::Invite;
        let root = self.all().find(|one| one.leg.dialled_with(branch));
        let disposition = match root.map(|one| one.root).filter(|_| of_invite) {
            Some(root) => self.on_dial_response(root, branch, response, now),
            None => self.on_other_response(response, now),
        };
        self.sweep();
        disposition
    }

    fn on_other_response(&mut self, response: &Message, now: Instant) -> ResponseDisposition {
        let receiver = self
            .all_mut()
            .find(|one| one.leg.matches_response(response));
        if let Some(one) = receiver {
            one.leg.on_response(response, now);
            return ResponseDisposition::Taken;
        }
        // Our CANCEL may have overtaken the INVITE, if a member unaware of the CANCEL retransmitted
        // it.
        let same = || {
            let all = self.all();
            all.filter(|one| one.leg.dialog().call_id == response.call_id())
        };
        let over = |one: &LegEntry| one.leg.is_cancelled() && one.leg.ended().is_some();
        if response.status() < Some(200) && same().any(over) {
            return ResponseDisposition::Late;
        }
        // A late response from a server that we have already failed over from.
        let invite = *response.method() == Method::Invite;
        if invite && !is_success(response) && same().any(|one| one.leg.has_failed_over()) {
            return ResponseDisposition::Late;
        }
        // A 2xx in an answered dialog has already been acknowledged. A dialog that was rejected, or
        // lost to another fork, may still receive a 2xx (RFC 3261 16.7).
        let tag = response.to_tag().unwrap_or_default();
        let known = self.all().find(|one| {
            let dialog = one.leg.dialog();
            let same = dialog.call_id == response.call_id();
            same && !one.leg.has_dial_failed() && dialog.remote_tag.eq_ignore_ascii_case(tag)
        });
        let has_dialog = known.is_some();
        let late = known.is_some_and(|one| one.leg.ended().is_some());
        if late && response.status() >= Some(200) && *response.method() == Method::Invite {
            return ResponseDisposition::Late;
        }
        if is_success(response) && !has_dialog {
            ResponseDisposition::Unwanted
        } else {
            ResponseDisposition::Taken
        }
    }

    /// Handles a response to the initial INVITE of `root`, for one fork or for all.
    fn on_dial_response(
        &mut self,
        root: LegId,
        branch: &str,
        response: &Message,
        now: Instant,
    ) -> ResponseDisposition {
        let status = response.status().unwrap_or_default();
        let tag = response.to_tag().unwrap_or_default();
        let waits = |one: &&mut LegEntry| one.root == root && one.leg.dialled_with(branch);
        if status == 100 || status >= 300 {
            // One fork handles it for all, so that only one ACK is sent.
            let Some(one) = self.all_mut().find(waits) else {
                return ResponseDisposition::Taken;
            };
            let id = one.id;
            one.leg.on_response(response, now);
            if status >= 300 {
                self.end_other_forks(root, Some(id), EndCause::Rejected);
            }
            return ResponseDisposition::Taken;
        }
        let answered = |one: &LegEntry| one.leg.dialled_with(branch) && !one.leg.is_dialing();
        let decided = self.all().any(|one| one.root == root && answered(one));
        let known = |one: &LegEntry| {
            let dialog = one.leg.dialog();
            let same = dialog.remote_tag.eq_ignore_ascii_case(tag);
            // A 2xx after a rejection (RFC 3261 16.7) belongs to no leg, even if the retry that the
            // rejection triggered has not been sent yet.
            let has_dialog = if decided {
                one.leg.has_received_2xx()
            } else {
                dialog.is_established() && !one.leg.has_dial_failed()
            };
            same && has_dialog
        };
        let waits = |one: &&LegEntry| one.root == root && one.leg.dialled_with(branch);
        let receiver = self.all().filter(waits).find(|one| known(one));
        let id = match receiver.map(|one| one.id) {
            Some(id) => id,
            None if decided && status >= 200 => return ResponseDisposition::Unwanted,
            None if decided => return ResponseDisposition::Taken,
            None => match self.new_dialog(root, branch) {
                Some(id) => id,
                None if status >= 200 => return ResponseDisposition::Unwanted,
                None => return ResponseDisposition::Taken,
            },
        };
        if let Some(leg) = self.leg_mut(id) {
            leg.on_response(response, now);
        }
        if status >= 200 {
            self.end_other_forks(root, Some(id), EndCause::Elsewhere);
        }
        ResponseDisposition::Taken
    }

    /// Returns the leg for a new early dialog: the one without a remote tag, or a new fork. Returns
    /// `None` at the fork or leg limit.
    fn new_dialog(&mut self, root: LegId, branch: &str) -> Option<LegId> {
        let waits = |one: &&LegEntry| one.root == root && one.leg.dialled_with(branch);
        let fresh = |one: &&LegEntry| waits(one) && !one.leg.dialog().is_established();
        if let Some(one) = self.all().find(fresh) {
            return Some(one.id);
        }
        let forks = self.all().filter(waits).count();
        if forks >= FORKS_PER_LEG_MAX || self.is_full() {
            return None;
        }
        let leg = self.all().find(waits)?.leg.fork();
        let id = self.next_leg();
        self.next = self.next.saturating_add(1);
        self.others.push(LegEntry { id, root, leg });
        Some(id)
    }

    pub(super) fn end_other_forks(&mut self, root: LegId, but: Option<LegId>, cause: EndCause) {
        for one in self.all_mut() {
            if one.root == root && Some(one.id) != but {
                one.leg.end_early_fork(cause);
            }
        }
    }

    /// Marks all forks of a cancelled INVITE as cancelled.
    pub(super) fn propagate_cancel(&mut self) {
        let cancelled = |one: &LegEntry| one.leg.is_cancelled().then_some(one.root);
        for root in self.all().filter_map(cancelled).collect::<Vec<_>>() {
            for one in self.all_mut().filter(|one| one.root == root) {
                one.leg.mark_cancelled();
            }
        }
    }

    /// Moves an ended fork's timer to a live fork, so that the INVITE still times out.
    pub(super) fn transfer_dial_timers(&mut self) {
        let given = |one: &mut LegEntry| Some((one.root, one.leg.take_invite_deadline()?));
        let clocks: Vec<_> = self.all_mut().filter_map(given).collect();
        for (root, at) in clocks {
            let mut same = self.all_mut().filter(|one| one.root == root);
            same.any(|one| one.leg.set_invite_deadline(at));
        }
    }

    /// Calls [`Leg::adopt_dial`] on every leg after a takeover. The closure returns the replacement
    /// flow for a leg.
    pub fn adopt_dials(&mut self, flow: impl Fn(&Leg) -> Option<Flow>) {
        self.revise_dials(flow, |_| true);
    }

    /// Cancels the pending INVITEs of those legs for which the closure returns a replacement flow.
    /// For calls that this member already owns.
    pub fn take_back_dials(&mut self, flow: impl Fn(&Leg) -> Option<Flow>) {
        self.revise_dials(flow, Option::is_some);
    }

    fn revise_dials(
        &mut self,
        flow: impl Fn(&Leg) -> Option<Flow>,
        applies: impl Fn(&Option<Flow>) -> bool,
    ) {
        let mut cancelled = Vec::new();
        for one in self.all_mut() {
            if cancelled.contains(&one.root) {
                one.leg.end_early_fork(EndCause::Rejected);
                continue;
            }
            let flow = flow(&one.leg);
            if !applies(&flow) {
                continue;
            }
            one.leg.adopt_dial(flow.as_ref());
            if one.leg.ended() == Some(EndCause::Rejected) {
                cancelled.push(one.root);
            }
        }
    }
}

fn is_success(response: &Message) -> bool {
    let status = response.status();
    status.is_some_and(|status| (200..300).contains(&status))
        && *response.method() == Method::Invite
}
