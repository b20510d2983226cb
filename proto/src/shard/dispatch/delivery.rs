//! Delivers SIP messages to the calls that run on this shard, and handles those that no leg takes.
//!
//! A message that matches no leg normally gets a 481, or an ACK and a BYE. During and after a
//! partition, however, another owner may have run the same call and created that leg (PROTOCOL.md
//! rule 22). The predicates here recognise such messages, so that this owner does not end a dialog
//! which the reconciled call will need. That other owner is called the *rival*. When the two meet,
//! the one with the lower ballot yields, and may send the other its state in a *report*.

use callring_app::internal_dialog::is_internal;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_sip::call::{ResponseDisposition, SipCall, dialog_hash};
use callring_sip::effect::EndCause;
use callring_sip::leg::{Leg, server_key};
use callring_sip::message::Message;
use callring_sip::method::Method;

use super::Shard;
use crate::shard::call_runner::{note_forbidden, note_overload};
use crate::shard::common::Trigger;
use crate::shard::orphan_dialogs::OrphanDialogs;

/// The result of offering a message to a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// The request was rejected, deferred or dropped, so the call need not run.
    Withheld,
    /// The call must run, but a reconciliation need not preserve the effect of the message.
    Unserved,
    /// The call must run, and the message counts as a *served step*: an input from an endpoint,
    /// which gives this state of the call weight if it must be reconciled with another (PROTOCOL.md
    /// rule 22).
    Served,
}

impl Delivery {
    fn served_if(is_served: bool) -> Self {
        if is_served {
            Self::Served
        } else {
            Self::Unserved
        }
    }
}

/// Returns whether a request belongs to a leg that this state of the call has, or has had. A leg
/// whose INVITE has failed here does not count, because a rival may have received its answer.
fn knows_leg_of(sip: &SipCall, request: &Message) -> bool {
    let has_call_id = |leg: &Leg| leg.dialog().call_id == request.call_id();
    if sip.find(has_call_id).is_some() {
        let mut legs = sip.legs().map(|(_, leg)| leg);
        return legs.any(|leg| has_call_id(leg) && !leg.has_dial_failed());
    }

    // The leg may have ended and been removed.
    let dialog = dialog_hash(request.call_id(), request.from_tag().unwrap_or_default());
    sip.dialog_hashes().any(|hash| hash == dialog)
}

/// Returns whether either side has sent a BYE in the dialog of `response`.
fn has_bye_in_dialog(sip: &SipCall, response: &Message) -> bool {
    sip.legs().any(|(_, leg)| {
        let dialog = leg.dialog();
        matches!(leg.ended(), Some(EndCause::OwnBye | EndCause::PeerBye))
            && dialog.call_id == response.call_id()
            && response.to_tag() == Some(&dialog.remote_tag)
    })
}

impl Shard {
    /// Returns whether a request belongs to a leg that the other side of a partition may have
    /// dialled. A 481 would end it.
    fn may_be_for_rival_leg(
        &self,
        key: CallId,
        request: &Message,
        flow: &Flow,
        now: Instant,
    ) -> bool {
        // The initial INVITE of an internal dialog, which joins two calls of the cluster, adds its
        // leg to the call (SIP.md S7.2).
        if request.to_tag().is_none() && is_internal(flow) {
            return false;
        }
        let Some(call) = self.calls.get(key) else {
            return false;
        };

        let is_known = knows_leg_of(&call.sip, request) || call.sip.has_transaction(request);
        !is_known && self.may_have_rival_leg(key, request, flow, now)
    }

    /// Returns whether an ACK may belong to a *fallback response*, although this member has
    /// answered the call. That is the 500 which the other side of a partition sends the caller if
    /// it takes this member for failed during the call's setup (SIP.md S3.3).
    fn may_ack_fallback(&self, key: CallId, request: &Message, now: Instant) -> bool {
        if *request.method() != Method::Ack || !self.cx.cluster.owned(key).awaits_report(now) {
            return false;
        }
        let Some(call) = self.calls.get(key) else {
            return false;
        };

        // Only the ACK for a failure response is part of the INVITE's transaction.
        call.accounting.answered_ms.is_some() && call.sip.invite_key() == Some(&server_key(request))
    }

    /// Returns whether `request` is new, and a timer has ended its call while this member was cut
    /// off. That end is not committed, and the others may have answered the call meanwhile
    /// (PROTOCOL.md rule 36).
    fn has_timed_out_while_cut_off(&self, key: CallId, request: &Message) -> bool {
        let are_commits_suspended = self.cx.cluster.owned(key).is_withheld();
        if !are_commits_suspended {
            return false;
        }
        let Some(call) = self.calls.get(key) else {
            return false;
        };

        // The ring timeout has rejected the INVITE, or an ACK or a session refresh has not arrived.
        let is_timed_out =
            |leg: &Leg| leg.ended() == Some(EndCause::Refused) || leg.missed_message().is_some();
        call.sip.find(is_timed_out).is_some() && !call.sip.has_transaction(request)
    }

    /// Returns whether a 487 may be the result of a CANCEL from the other side of a partition,
    /// which dials the callee again from its own address (PROTOCOL.md rule 36).
    fn may_be_cancelled_elsewhere(&self, key: CallId, response: &Message, now: Instant) -> bool {
        if response.status() != Some(487) {
            return false;
        }
        let Some(call) = self.calls.get(key) else {
            return false;
        };

        // A successor cancels only the legs that were not dialled from a shared address.
        let may_be_redialled = |leg: &Leg| {
            let responds_to_dial = leg.clients().initial_invite_flow_of(response).is_some();
            let flows = self.cx.flows(key);
            let flow = &leg.dialog().flow;
            let has_own_source = || flow.is_ours() && !flows.virtual_ip().is_source_of(flow);
            responds_to_dial
                && !leg.is_cancelled()
                && (has_own_source() || flows.node_scoped_flow(leg.dialog()).is_some())
        };
        if call.sip.find(may_be_redialled).is_none() {
            return false;
        }

        match self.cx.cluster.connectivity().split_since() {
            // The other side can know the call only if it began before the partition.
            Some(since) => since >= call.started,
            // This member may not have noticed the partition yet.
            None => self.cx.cluster.connectivity().has_overdue_member(key, now),
        }
    }

    /// Returns whether a rival may have dialled the leg of a response that no leg here matches,
    /// during a partition or a stall of this member.
    fn may_be_dialled_by_rival(
        &self,
        key: CallId,
        response: &Message,
        flow: &Flow,
        now: Instant,
    ) -> bool {
        self.cx.cluster.connectivity().is_in_minority()
            || self.cx.cluster.connectivity().is_in_grace_period()
            || self.may_have_rival_leg(key, response, flow, now)
    }

    /// Delivers a response to an active call. One that the call does not want is acknowledged, or
    /// its dialog is ended.
    fn deliver_response(
        &mut self,
        key: CallId,
        response: &Message,
        flow: &Flow,
        now: Instant,
    ) -> Delivery {
        let Some(call) = self.calls.get(key) else {
            return Delivery::Unserved;
        };
        if self.may_be_cancelled_elsewhere(key, response, now) {
            return Delivery::Unserved;
        }

        if *response.method() == Method::Invite {
            self.cx.peers.on_invite_response(flow.remote, now);
        }
        match response.status() {
            Some(403) => note_forbidden(&mut self.cx, call, response, now),
            Some(503) => note_overload(&mut self.cx, &call.sip, response, now),
            _ => {}
        }

        let leg = call
            .sip
            .legs()
            .map(|(_, leg)| leg)
            .find(|leg| leg.clients().matches(response));
        // The response to a refresh changes nothing that another owner would have to keep.
        let is_served = leg.is_some_and(|leg| !leg.is_refreshing());
        let is_stray = leg.is_none();

        // The UA rejects our BYE if a rival has used a higher CSeq. `repeat_rejected_bye` checks
        // for such a response. A member in a minority leaves the dialog to that rival instead.
        let cluster = &self.cx.cluster;
        // Only a takeover sets a CSeq floor.
        let has_had_other_owner = call.cseq_floor > 0;
        let may_have_rival = has_had_other_owner || cluster.owned(key).awaits_report(now);
        let must_overtake_rival = may_have_rival && !cluster.connectivity().may_be_split();
        let mut overtaken = None;
        if let Some(dialog) = leg.map(Leg::dialog)
            && (must_overtake_rival || dialog.local_seq > response.cseq_number())
            && self
                .orphans
                .repeat_rejected_bye(&mut self.cx, key, dialog, response, now)
        {
            overtaken = Some(dialog.clone());
        }

        let has_bye = has_bye_in_dialog(&call.sip, response);
        // Once the caller on the first leg has hung up, no state of the call keeps a leg, unless
        // its application lets the call outlive its legs (`lingering`).
        let has_caller_left =
            call.lingering.is_none() && call.sip.first().ended() == Some(EndCause::PeerBye);

        // The repeated BYE ends the dialog for the rival too, which a reconciliation must know.
        if let Some(dialog) = overtaken {
            self.calls.note_ended_dialog(key, &dialog);
        }

        match self.calls().on_response(key, response, flow, now) {
            // The call has ignored the response, because no leg has sent its request. That may be a
            // re-INVITE or BYE of a rival whose state was discarded (PROTOCOL.md rule 22).
            ResponseDisposition::Taken if is_stray => {
                OrphanDialogs::ack(&mut self.cx, key, flow, response);
                let has_ended_leg = self.calls().on_foreign_response(key, response);
                return Delivery::served_if(has_ended_leg);
            }
            ResponseDisposition::Taken => {}
            // The response is to a re-INVITE that a BYE has crossed, so it needs only an ACK.
            ResponseDisposition::Unwanted if has_bye => {
                OrphanDialogs::ack(&mut self.cx, key, flow, response);
            }
            // The response is ignored, because the reconciled call may need its dialog.
            ResponseDisposition::Unwanted
                if is_stray
                    && !has_caller_left
                    && self.may_be_dialled_by_rival(key, response, flow, now) => {}
            ResponseDisposition::Unwanted => {
                self.orphans
                    .ack_and_bye(&mut self.cx, key, flow, response, now);
            }
            ResponseDisposition::Late => self.cx.sender().on_late_response(key, flow, response),
        }
        Delivery::served_if(is_served)
    }

    /// Delivers a request to an active call, unless a partition has made this state of the call
    /// unfit to respond to it.
    fn deliver_request(
        &mut self,
        key: CallId,
        request: Message,
        flow: &Flow,
        now: Instant,
    ) -> Delivery {
        if !flow.is_stream() && self.has_timed_out_while_cut_off(key, &request) {
            // The UA retransmits, and the call's next owner will respond.
            return Delivery::Withheld;
        }
        if self.orphans.has_rejected(&request, now) {
            // This is a copy of a re-INVITE that got 491 when the states were reconciled.
            self.cx.sender().respond(&request, flow, 491);
            return Delivery::Withheld;
        }
        if self.may_be_for_rival_leg(key, &request, flow, now) {
            self.cx.sender().respond_unavailable(&request, flow);
            return Delivery::Withheld;
        }

        let is_accepted = self.calls().on_request(key, request, flow, now);
        if is_accepted {
            Delivery::Served
        } else {
            Delivery::Withheld
        }
    }

    /// Delivers a message to a call that runs here.
    pub(super) fn deliver(&mut self, key: CallId, message: Message, flow: &Flow, now: Instant) {
        let is_probe_response = self.pin_probes.on_message(key, &message, flow);
        if is_probe_response {
            return;
        }
        let is_active = self.calls().resume(key, now);
        if !is_active {
            return;
        }

        // A new offer shows whether the caller has the dialog. After the fallback response it has
        // none, and its rejection ends the call.
        let needs_offers = self.may_ack_fallback(key, &message, now);
        let delivery = if message.is_request() {
            self.deliver_request(key, message, flow, now)
        } else {
            self.deliver_response(key, &message, flow, now)
        };
        if delivery == Delivery::Withheld {
            return;
        }

        self.calls().drive(key, Trigger::Input, now);
        if needs_offers {
            self.calls().renegotiate(key, now);
        }
        if delivery == Delivery::Served {
            self.cx.cluster.owned_mut(key).note_input(now);
        }
    }
}
