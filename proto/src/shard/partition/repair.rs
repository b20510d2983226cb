//! Repairs the dialogs of a call whose two states have been reconciled (PROTOCOL.md rule 22).
//!
//! The repair is a signal to the call, so it runs once the new ballot is committed.
//!
//! The call continues from the `kept` state, but endpoints have also exchanged messages with the
//! `lost` one. Legs that only the lost state has dialled are cancelled or hung up, hang-ups that
//! only it has received are applied, and its unanswered re-INVITEs are rejected. If the endpoints
//! may have different SDP, each gets a new offer.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::fork::{Branch, is_confirmed_and_live};
use crate::shard::call_state::dialog_hash;
use crate::shard::calls::CallsHandler;
use crate::shard::orphan_dialogs::OrphanDialogs;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire::Ending;
use callring_sip::dialog::{Dialog, DialogRole, DialogState};
use callring_sip::effect::EndCause;
use callring_sip::leg::Leg;
use callring_sip::message::Message;

/// The prefix of the signal. A member of an earlier release reads it as an empty report of rule 29.
const PREFIX: &[u8] = b"\0outbid\0\0\0\0\0\0\0repair";

/// What the endpoints must be sent because of the state that was discarded.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct DialogRepair {
    /// The dialogs to end. An earlier BYE may have been lost, or rejected for its CSeq.
    dialogs_to_end: Vec<Dialog>,
    /// The legs to cancel, each as its UA's provisional response.
    ringing: Vec<(Flow, Bytes)>,
    /// The hashes of the dialogs that endpoints have ended.
    ended: Vec<u64>,
    /// The re-INVITEs that only the discarded state has received, each as the request or as a final
    /// response that may never have been sent. After its 100 Trying, a UA waits for ever, and
    /// rejects every offer meanwhile.
    unanswered_reinvites: Vec<(Flow, Bytes)>,
    /// Whether each leg needs a new offer.
    needs_offers: bool,
}

impl DialogRepair {
    /// Returns the repair of a call that continues from `kept` under a new ballot.
    pub(super) fn new(kept: &Branch, lost: &Branch) -> Self {
        let both_served = kept.served.is_some() && lost.served.is_some();
        let is_live = kept.end == Ending::No && !kept.is_hanging_up();
        let is_settled =
            |leg: &Leg| is_confirmed_and_live(leg) || leg.ended() == Some(EndCause::PeerBye);
        Self {
            // An endpoint may also have received the BYE of a branch that timed out.
            needs_offers: is_live
                && (both_served || lost.end != Ending::No || lost.has_ended_leg_of(kept)),
            ..Self::of_legs(kept, lost, |dialog| {
                kept.leg(dialog).is_some_and(is_settled)
            })
        }
    }

    /// Returns the repair of a call on which the lost branch has had no effect, except that it may
    /// have dialled legs or received their answers.
    pub(super) fn of_unknown_legs(kept: &Branch, lost: &Branch) -> Self {
        Self::of_legs(kept, lost, |dialog| {
            let leg = kept.leg(dialog);
            // Without a served step, an answered leg is from before the fork. It has ended since,
            // unless the kept branch still has its INVITE and has seen no answer.
            let is_over = leg.is_none()
                && dialog.stage == DialogState::Confirmed
                && !kept.has_leg(&dialog.call_id, |own| !own.has_received_2xx());
            dialog.orientation == DialogRole::Uas
                || is_over
                || leg
                    .is_some_and(|leg| leg.has_received_2xx() || dialog.stage == DialogState::Early)
        })
    }

    /// Collects the repairs for the legs of `lost`. A dialog for which `is_settled` holds is
    /// neither cancelled nor ended merely because `lost` has it.
    fn of_legs(kept: &Branch, lost: &Branch, is_settled: impl Fn(&Dialog) -> bool) -> Self {
        let lingering = lost.call.lingering.as_ref();
        let mut repair = Self {
            ended: lingering
                .map(|lingering| lingering.ended_dialogs.clone())
                .unwrap_or_default(),
            ..Self::default()
        };

        let hung_up = lost.legs().filter(|leg| lost.was_hung_up(leg, kept));
        repair
            .ended
            .extend(hung_up.map(|leg| dialog_hash(leg.dialog())));

        // The BYE of such a leg is retransmitted only by the state that has it.
        let needs_bye = |leg: &&Leg| match kept.leg(leg.dialog()) {
            None => leg.has_received_2xx() && leg.awaits_bye_response(),
            // The kept state has not seen the answer, and the UA may have rejected the BYE.
            Some(own) if leg.has_received_2xx() && !own.has_received_2xx() => true,
            Some(own) => {
                let is_dropped = own.ended() == Some(EndCause::OwnBye)
                    && own.dialog().local_seq < leg.dialog().local_seq;
                is_dropped && leg.awaits_bye_response()
            }
        };
        let ended = lost
            .legs()
            .filter(|leg| leg.ended() == Some(EndCause::OwnBye) || leg.awaits_bye_response());
        repair
            .dialogs_to_end
            .extend(ended.filter(needs_bye).map(Leg::dialog).cloned());

        let overtaken = kept
            .legs()
            .filter(|own| lost.has_overtaken_in_early_dialog(own));
        repair
            .dialogs_to_end
            .extend(overtaken.map(Leg::dialog).cloned());

        for leg in lost.legs().filter(|leg| leg.ended().is_none()) {
            let dialog = leg.dialog();
            if is_confirmed_and_live(leg)
                && let Some(invite) = leg.incomplete_invite()
                && kept
                    .leg(dialog)
                    .is_some_and(|own| own.dialog().remote_seq < Some(invite.cseq_number()))
            {
                let flow = dialog.flow.clone();
                repair
                    .unanswered_reinvites
                    .push((flow, invite.bytes().clone()));
            }

            if is_settled(dialog)
                || kept.is_ringing(&dialog.call_id)
                || kept.has_endpoint_ended(dialog)
            {
                continue;
            }

            let is_unknown = !kept.has_leg(&dialog.call_id, |_| true);
            match dialog.stage {
                DialogState::Confirmed => repair.dialogs_to_end.push(dialog.clone()),
                // Its provisional responses may have reached only the other side.
                _ if is_unknown => repair.cancel_unknown_leg(kept, leg),
                _ => repair.ringing.extend(leg.ringing()),
            }
        }

        if lost.served.is_none() {
            // No ACK has left, so the 2xx is retransmitted, and a cancelled leg sends its own BYE.
            let will_end = |own: &Leg| own.is_cancelled() && own.is_dialing();
            repair.dialogs_to_end.retain(|dialog| {
                dialog.flow.is_stream() || !kept.leg(dialog).is_some_and(will_end)
            });
        }
        repair
    }

    /// Cancels a leg that only the lost branch has dialled. Its UA may have replaced the connection
    /// with the one on which `kept` has dialled it.
    fn cancel_unknown_leg(&mut self, kept: &Branch, unknown_leg: &Leg) {
        let Some((flow, response)) = unknown_leg.presumed_180() else {
            return;
        };

        let is_replacement = |other: &&Flow| {
            other.id() != flow.id()
                && (other.transport(), other.remote.ip()) == (flow.transport(), flow.remote.ip())
        };
        let all = kept
            .legs()
            .filter(|leg| leg.is_outgoing())
            .map(|leg| &leg.dialog().flow)
            .filter(is_replacement)
            .chain([&flow])
            .map(|flow| (flow.clone(), response.clone()));
        self.ringing.extend(all);
    }

    /// Returns the signal, unless there is nothing to repair.
    pub(super) fn body(&self) -> Option<Bytes> {
        let messages =
            self.dialogs_to_end.len() + self.ringing.len() + self.unanswered_reinvites.len();
        let has_legs = messages + self.ended.len() > 0;
        if !has_legs && !self.needs_offers {
            return None;
        }

        let body = postcard::to_extend(self, PREFIX.to_vec());
        Some(body.expect("writing to a Vec cannot fail").into())
    }

    pub(crate) fn read(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body.strip_prefix(PREFIX)?).ok()
    }

    pub(crate) fn apply(
        self,
        calls: &mut CallsHandler<'_>,
        orphans: &mut OrphanDialogs,
        key: CallId,
        now: Instant,
    ) {
        // The BYE must be above every CSeq number that either owner may have used.
        let (lease, _) = calls.cx.cluster.lease(key);
        for mut dialog in self.dialogs_to_end {
            dialog.local_seq = dialog.local_seq.max(lease);
            orphans.end(calls.cx, key, &dialog, now);
            calls
                .calls
                .abandoned
                .push(key, dialog.flow.remote, dialog, now);
        }

        for (flow, bytes) in self.ringing {
            if let Ok(response) = Message::parse(bytes) {
                calls.cx.sender().on_late_response(key, &flow, &response);
            }
        }

        for (flow, bytes) in self.unanswered_reinvites {
            let flow = calls.cx.flows(key).reply_path(&flow);
            if let Some((flow, invite)) = flow.zip(Message::parse(bytes).ok()) {
                orphans.reject_reinvite(calls.cx, invite, flow, now);
            }
        }

        calls.resume(key, now);
        calls.on_ended_elsewhere(key, &self.ended, now);
        if self.needs_offers {
            calls.renegotiate(key, now);
        }
    }
}
