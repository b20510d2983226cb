//! Delivers SIP messages to the calls that run on this shard, and handles those that no leg takes.
//!
//! A message that matches no leg normally gets a 481, or an ACK and a BYE. During and after a
//! partition, however, another owner may have run the same call and created that leg (PROTOCOL.md
//! rule 22). The predicates here recognise such messages, so that this owner does not end a dialog
//! which the reconciled call will need.

use super::Shard;
use crate::shard::call_runner::note_overload;
use crate::shard::common::Trigger;
use crate::shard::orphan_dialogs::OrphanDialogs;
use callring_app::internal_dialog::is_internal;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_sip::call::{ResponseDisposition, SipCall, dialog_hash};
use callring_sip::effect::EndCause;
use callring_sip::leg::{Leg, server_key};
use callring_sip::message::Message;
use callring_sip::method::Method;

impl Shard {
    /// Returns whether a request belongs to a leg that the other side of a partition may have
    /// dialled. A 481 would end it.
    fn is_foreign_leg(&self, key: CallId, request: &Message, flow: &Flow, now: Instant) -> bool {
        if request.to_tag().is_none() && is_internal(flow) {
            return false;
        }

        let is_known = |sip: &SipCall| {
            let mut legs = sip.legs().map(|(_, leg)| leg);
            let has_call_id = |leg: &Leg| leg.dialog().call_id == request.call_id();
            if sip.find(has_call_id).is_some() {
                return legs.any(|leg| has_call_id(leg) && !leg.has_dial_failed());
            }
            // The leg may have ended and been removed.
            let dialog = dialog_hash(request.call_id(), request.from_tag().unwrap_or_default());
            sip.dialog_hashes().any(|hash| hash == dialog)
        };

        let call = self.calls.get(key);
        call.is_some_and(|call| !is_known(&call.sip) && !call.sip.has_transaction(request))
            && self.may_have_rival_leg(key, request, flow, now)
    }

    /// Returns whether an ACK may belong to the fallback response of an arbiter on the other side
    /// of a partition, although this member has answered the call (SIP.md S3.3).
    fn may_ack_fallback(&self, key: CallId, request: &Message, now: Instant) -> bool {
        *request.method() == Method::Ack
            && self.cx.cluster.awaits_report(key, now)
            && self.calls.get(key).is_some_and(|call| {
                call.accounting.answered_ms.is_some()
                    && call.sip.invite_key() == Some(&server_key(request))
            })
    }

    /// Returns whether a new request has reached a call that a timer has ended while this member
    /// was unplugged (PROTOCOL.md rule 36). The others may have answered the call meanwhile.
    fn has_ended_unseen(&self, key: CallId, request: &Message) -> bool {
        self.cx.cluster.is_withheld(key)
            && self.calls.get(key).is_some_and(|call| {
                let is_timed_out = |leg: &Leg| {
                    leg.ended() == Some(EndCause::Refused) || leg.missed_message().is_some()
                };
                call.sip.find(is_timed_out).is_some() && !call.sip.has_transaction(request)
            })
    }

    /// Returns whether a 487 may be the result of a CANCEL from the other side of a partition,
    /// which dials the callee again from its own address (PROTOCOL.md rule 36).
    fn may_be_cancelled_elsewhere(&self, key: CallId, response: &Message, now: Instant) -> bool {
        let is_replaced = |leg: &Leg| {
            leg.dial_flow_of(response).is_some()
                && !leg.is_cancelled()
                && self.cx.flows(key).node_scoped_flow(leg.dialog()).is_some()
        };

        response.status() == Some(487)
            && self.calls.get(key).is_some_and(|call| {
                call.sip.find(is_replaced).is_some()
                    && match self.cx.cluster.split_since() {
                        Some(since) => since >= call.started,
                        None => self.cx.cluster.has_overdue_member(key, now),
                    }
            })
    }

    /// Delivers a response to an active call. Returns whether it counts as a *served step*: an
    /// input from an endpoint, which gives this state of the call weight if it must be reconciled
    /// with another (PROTOCOL.md rule 22).
    fn deliver_response(
        &mut self,
        key: CallId,
        response: &Message,
        flow: &Flow,
        now: Instant,
    ) -> bool {
        let Some(call) = self.calls.get(key) else {
            return false;
        };
        if self.may_be_cancelled_elsewhere(key, response, now) {
            return false;
        }

        if response.status() == Some(503) {
            note_overload(&mut self.cx, &call.sip, response, now);
        }

        let leg = call
            .sip
            .legs()
            .map(|(_, leg)| leg)
            .find(|leg| leg.matches_response(response));
        // The response to a refresh changes nothing that another owner would have to keep.
        let is_served = leg.is_some_and(|leg| !leg.is_refreshing());
        let is_stray = leg.is_none();

        let cluster = &self.cx.cluster;
        // A member in a minority leaves the dialog to the owner that has overtaken it. The CSeq
        // floor is above 0 if the call has had another owner.
        let may_have_rival =
            !cluster.may_be_split() && (call.cseq_floor > 0 || cluster.awaits_report(key, now));
        if let Some(dialog) = leg.map(Leg::dialog)
            && (may_have_rival || dialog.local_seq > response.cseq_number())
        {
            self.orphans
                .repeat_rejected_bye(&mut self.cx, key, dialog, response, now);
        }

        let has_bye = call.sip.legs().any(|(_, leg)| {
            let dialog = leg.dialog();
            matches!(leg.ended(), Some(EndCause::OwnBye | EndCause::PeerBye))
                && dialog.call_id == response.call_id()
                && response.to_tag() == Some(&dialog.remote_tag)
        });
        // Once the caller has hung up, no state of the call keeps a leg.
        let has_caller_left =
            call.lingering.is_none() && call.sip.first().ended() == Some(EndCause::PeerBye);

        match self.calls().on_response(key, response, flow, now) {
            // It answers the re-INVITE of a discarded state (PROTOCOL.md rule 22).
            ResponseDisposition::Taken if is_stray => {
                OrphanDialogs::ack(&mut self.cx, key, flow, response);
                return self.calls().on_foreign_response(key, response);
            }
            ResponseDisposition::Taken => {}
            // It answers a re-INVITE that a BYE has crossed.
            ResponseDisposition::Unwanted if has_bye => {
                OrphanDialogs::ack(&mut self.cx, key, flow, response);
            }
            // A successor may have dialled the leg, during a partition or a stall of this member.
            ResponseDisposition::Unwanted
                if is_stray
                    && !has_caller_left
                    && (self.cx.cluster.is_in_minority()
                        || self.cx.cluster.is_in_grace_period()
                        || self.may_have_rival_leg(key, response, flow, now)) => {}
            ResponseDisposition::Unwanted => {
                self.orphans
                    .ack_and_bye(&mut self.cx, key, flow, response, now);
            }
            ResponseDisposition::Late => self.cx.sender().on_late_response(key, flow, response),
        }
        is_served
    }

    /// Delivers a message to a call that runs here.
    pub(super) fn deliver(&mut self, key: CallId, message: Message, flow: &Flow, now: Instant) {
        if self.pins.on_message(key, &message, flow) || !self.calls().resume(key, now) {
            return;
        }

        let needs_offers = self.may_ack_fallback(key, &message, now);
        let is_served = if !message.is_request() {
            self.deliver_response(key, &message, flow, now)
        } else if !flow.is_stream() && self.has_ended_unseen(key, &message) {
            return; // The UA retransmits, and the call's next owner will respond.
        } else if self.orphans.has_rejected(&message, now) {
            return self.cx.sender().respond(&message, flow, 491);
        } else if self.is_foreign_leg(key, &message, flow, now) {
            return self.cx.sender().respond_unavailable(&message, flow);
        } else if self.calls().on_request(key, message, flow, now) {
            true
        } else {
            return;
        };

        self.calls().drive(key, Trigger::Input, now);
        if needs_offers {
            self.calls().renegotiate(key, now);
        }
        if is_served {
            self.cx.cluster.note_input(key, now);
        }
    }
}
