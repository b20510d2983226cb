//! Matches responses to the legs of a call, including the forks of an outgoing INVITE.
//!
//! A proxy may fork an INVITE, so that responses with different To tags arrive for one branch. Each
//! tag creates a *fork*: a leg with its own dialog and a copy of the INVITE transaction. The leg
//! that sent the INVITE is their *root*. The first 2xx ends the other forks, and a failure response
//! ends them all. One fork holds the INVITE's timer and sends the CANCEL for all.
//!
//! A response that no leg takes may still need an ACK, a BYE or a CANCEL. The code that calls
//! [`SipCall::on_response`] sends those, as the returned [`ResponseDisposition`] directs.

use callring_base::flow::Flow;
use callring_base::limits::FORKS_PER_LEG_MAX;
use callring_base::time::Instant;

use super::{LegEntry, ResponseDisposition, SipCall, dialog_hash};
use crate::effect::{EndCause, LegId};
use crate::leg::{DialState, Leg};
use crate::message::Message;
use crate::method::Method;

/// The legs to which [`SipCall::adopt_selected`] applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DialSelection {
    All,
    WithReplacementFlow,
}

impl LegEntry {
    /// Whether this leg is `root` or one of its forks, and sent its initial INVITE with `branch`.
    fn is_fork_of(&self, root: LegId, branch: &str) -> bool {
        self.root == root && self.leg.clients().has_initial_invite_with(branch)
    }
}

/// # Forking
///
/// Matches responses to the dialogs of an outgoing INVITE, and ends the other dialogs when one is
/// answered (RFC 3261 9.1, 12.1.2, 13.2.2).
impl SipCall {
    /// Handles a response with one of our branches.
    pub fn on_response(&mut self, response: &Message, now: Instant) -> ResponseDisposition {
        // A duplicate 2xx must not be taken for a new dialog, which would get a second BYE.
        if !self.removed.is_empty() && accepts_invite(response) {
            let tag = response.to_tag().unwrap_or_default();
            if self.removed.contains(dialog_hash(response.call_id(), tag)) {
                return ResponseDisposition::Late;
            }
        }

        let branch = response.branch().unwrap_or_default();
        let sender = self
            .all()
            .find(|entry| entry.leg.clients().has_initial_invite_with(branch));
        let disposition = match sender.map(|entry| entry.root) {
            Some(root) if *response.method() == Method::Invite => {
                self.on_invite_response(root, branch, response, now)
            }
            _ => self.on_other_response(response, now),
        };

        self.sweep();
        disposition
    }

    /// Handles a response that is not for the current attempt of an initial INVITE.
    fn on_other_response(&mut self, response: &Message, now: Instant) -> ResponseDisposition {
        let receiver = self
            .all_mut()
            .find(|entry| entry.leg.clients().matches(response));
        if let Some(entry) = receiver {
            entry.leg.on_response(response, now);
            return ResponseDisposition::Taken;
        }

        self.classify_unmatched(response)
    }

    /// Decides what remains to be done for a response that matches no transaction.
    fn classify_unmatched(&self, response: &Message) -> ResponseDisposition {
        let is_for_invite = *response.method() == Method::Invite;
        let is_final = response.status().is_some_and(|status| status >= 200);
        let same_call_id = || {
            self.all()
                .map(|entry| &entry.leg)
                .filter(|leg| leg.dialog().call_id == response.call_id())
        };

        // The callee may ring although we have cancelled. This happens if another cluster member,
        // which did not know of the CANCEL, has retransmitted the INVITE after it.
        let ended_by_cancel = |leg: &Leg| leg.is_cancelled() && leg.ended().is_some();
        if !is_final && same_call_id().any(ended_by_cancel) {
            return ResponseDisposition::Late;
        }

        // A late response from a server that we have already failed over from.
        let has_failed_over = |leg: &Leg| leg.dial_state().is_some_and(DialState::has_failed_over);
        if is_for_invite && !accepts_invite(response) && same_call_id().any(has_failed_over) {
            return ResponseDisposition::Late;
        }

        // A 2xx in an answered dialog has already been acknowledged, and is never classified as
        // unwanted. A leg that was rejected, or lost to another fork, does not count as the 2xx's
        // dialog. A proxy may still forward a 2xx for it (RFC 3261 16.7), which is then unwanted.
        let tag = response.to_tag().unwrap_or_default();
        let same_dialog = same_call_id().find(|leg| {
            !leg.has_dial_failed() && leg.dialog().remote_tag.eq_ignore_ascii_case(tag)
        });
        let has_ended = same_dialog.is_some_and(|leg| leg.ended().is_some());
        if has_ended && is_for_invite && is_final {
            return ResponseDisposition::Late;
        }

        if accepts_invite(response) && same_dialog.is_none() {
            ResponseDisposition::Unwanted
        } else {
            ResponseDisposition::Taken
        }
    }

    /// Handles a response to the initial INVITE of `root`, for one fork or for all.
    fn on_invite_response(
        &mut self,
        root: LegId,
        branch: &str,
        response: &Message,
        now: Instant,
    ) -> ResponseDisposition {
        let status = response.status().unwrap_or_default();
        if status == 100 || status >= 300 {
            // One fork handles it for all, so that only one ACK is sent.
            let Some(entry) = self.all_mut().find(|entry| entry.is_fork_of(root, branch)) else {
                return ResponseDisposition::Taken;
            };

            let id = entry.id;
            entry.leg.on_response(response, now);
            if status >= 300 {
                self.end_other_forks(root, Some(id), EndCause::Rejected);
            }
            return ResponseDisposition::Taken;
        }

        let Some(id) = self.fork_for(root, branch, response) else {
            return if status >= 200 {
                ResponseDisposition::Unwanted
            } else {
                ResponseDisposition::Taken
            };
        };

        if let Some(leg) = self.leg_mut(id) {
            leg.on_response(response, now);
        }
        if status >= 200 {
            self.end_other_forks(root, Some(id), EndCause::Elsewhere);
        }
        ResponseDisposition::Taken
    }

    /// Returns the fork whose dialog a 1xx or 2xx belongs to or creates. Returns `None` for a new
    /// dialog if the INVITE already has a final response, or at a limit.
    fn fork_for(&mut self, root: LegId, branch: &str, response: &Message) -> Option<LegId> {
        let tag = response.to_tag().unwrap_or_default();
        let forks = || self.all().filter(|entry| entry.is_fork_of(root, branch));
        let has_final = forks().any(|fork| !fork.leg.is_dialing());

        let same_dialog = forks().find(|fork| {
            let dialog = fork.leg.dialog();
            // Once the INVITE has a final response, only a fork that has received a 2xx can match.
            // A proxy may forward a 2xx after a rejection (RFC 3261 16.7). That 2xx belongs to no
            // leg, even if the leg is still up because it is about to retry the INVITE.
            let has_dialog = if has_final {
                fork.leg.has_received_2xx()
            } else {
                dialog.is_established() && !fork.leg.has_dial_failed()
            };
            has_dialog && dialog.remote_tag.eq_ignore_ascii_case(tag)
        });

        match same_dialog.map(|fork| fork.id) {
            Some(id) => Some(id),
            None if has_final => None,
            None => self.new_dialog(root, branch),
        }
    }

    /// Returns the leg for a new early dialog: the one without a remote tag, or a new fork. Returns
    /// `None` at the fork or leg limit.
    fn new_dialog(&mut self, root: LegId, branch: &str) -> Option<LegId> {
        let forks = || self.all().filter(|entry| entry.is_fork_of(root, branch));
        if let Some(fork) = forks().find(|fork| !fork.leg.dialog().is_established()) {
            return Some(fork.id);
        }
        if forks().count() >= FORKS_PER_LEG_MAX || self.is_full() {
            return None;
        }

        let leg = forks().next()?.leg.fork();
        let id = self.next_leg();
        self.next_id = self.next_id.saturating_add(1);
        self.others.push(LegEntry { id, root, leg });
        Some(id)
    }

    /// Ends the early dialogs of the INVITE of `root`, other than the leg `except`.
    pub(super) fn end_other_forks(&mut self, root: LegId, except: Option<LegId>, cause: EndCause) {
        for entry in self.all_mut() {
            if entry.root == root && Some(entry.id) != except {
                entry.leg.end_early_fork(cause);
            }
        }
    }

    /// Marks all forks of a cancelled INVITE as cancelled.
    pub(super) fn propagate_cancel(&mut self) {
        let roots: Vec<_> = self
            .all()
            .filter(|entry| entry.leg.is_cancelled())
            .map(|entry| entry.root)
            .collect();
        for root in roots {
            for entry in self.all_mut().filter(|entry| entry.root == root) {
                entry.leg.mark_cancelled();
            }
        }
    }

    /// Moves an ended fork's timer to a live fork, so that the INVITE still times out.
    pub(super) fn transfer_dial_timers(&mut self) {
        let mut deadlines = Vec::new();
        for entry in self.all_mut() {
            if let Some(at) = entry.leg.take_invite_deadline() {
                deadlines.push((entry.root, at));
            }
        }

        for (root, at) in deadlines {
            for fork in self.all_mut().filter(|entry| entry.root == root) {
                if fork.leg.set_invite_deadline(at) {
                    break;
                }
            }
        }
    }

    /// Resumes the pending initial INVITEs of all legs after this member has taken the call over;
    /// see `Leg::adopt_dial`. The closure returns a replacement flow for a leg whose responses
    /// can no longer arrive. That leg's INVITE is cancelled over the replacement.
    pub fn adopt_dials(&mut self, flow: impl Fn(&Leg) -> Option<Flow>) {
        self.adopt_selected(flow, DialSelection::All);
    }

    /// Cancels the pending initial INVITEs of those legs for which the closure returns a
    /// replacement flow. Unlike [`SipCall::adopt_dials`], it leaves the other legs alone, and is
    /// for calls that this member already runs.
    pub fn cancel_unreachable_dials(&mut self, flow: impl Fn(&Leg) -> Option<Flow>) {
        self.adopt_selected(flow, DialSelection::WithReplacementFlow);
    }

    /// Calls `Leg::adopt_dial` on the selected legs. If that ends a leg as rejected, its later
    /// forks end too.
    fn adopt_selected(&mut self, flow: impl Fn(&Leg) -> Option<Flow>, selection: DialSelection) {
        let mut rejected_roots = Vec::new();
        for entry in self.all_mut() {
            if rejected_roots.contains(&entry.root) {
                entry.leg.end_early_fork(EndCause::Rejected);
                continue;
            }

            let flow = flow(&entry.leg);
            if selection == DialSelection::WithReplacementFlow && flow.is_none() {
                continue;
            }

            entry.leg.adopt_dial(flow.as_ref());
            if entry.leg.ended() == Some(EndCause::Rejected) {
                rejected_roots.push(entry.root);
            }
        }
    }
}

/// Whether this is a 2xx to an INVITE.
fn accepts_invite(response: &Message) -> bool {
    let status = response.status();
    status.is_some_and(|status| (200..300).contains(&status))
        && *response.method() == Method::Invite
}
