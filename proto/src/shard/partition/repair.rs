//! Repairs the dialogs of a call whose two states have been reconciled (PROTOCOL.md rule 22).
//!
//! The repair travels to the call as a signal. If the owner claims the call again with a reconciled
//! state, the repair therefore runs only after that claim.
//!
//! The call continues from the `kept` state, but endpoints have also exchanged messages with the
//! `lost` one. Legs that only the lost state has dialled are cancelled or hung up, hang-ups that
//! only it has received are applied, and its unanswered re-INVITEs are rejected. If the endpoints
//! may have different SDP, each gets a new offer. [`super::fork`] compares the two states.

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire::Ending;
use callring_sip::dialog::{Dialog, DialogRole, DialogState};
use callring_sip::effect::EndCause;
use callring_sip::leg::{Leg, server_key};
use callring_sip::message::Message;
use serde::{Deserialize, Serialize};

use super::fork::{Branch, is_confirmed_and_live};
use crate::shard::call_state::dialog_hash;
use crate::shard::calls::CallsHandler;
use crate::shard::common::codec;
use crate::shard::orphan_dialogs::OrphanDialogs;

/// The prefix of the signal. It extends that of `SupersededLegs`, so it must be tested first.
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

/// Returns whether the BYE that the lost branch has sent on `leg` must be sent again.
fn must_repeat_bye(kept: &Branch, leg: &Leg) -> bool {
    let Some(kept_leg) = kept.leg(leg.dialog()) else {
        // Only the lost branch would have retransmitted it.
        return leg.has_received_2xx() && leg.clients().has_open_bye();
    };

    // The kept branch has not seen the answer, and the UA may have rejected the BYE.
    if leg.has_received_2xx() && !kept_leg.has_received_2xx() {
        return true;
    }

    // The kept branch has dropped its own BYE, because this one has a higher CSeq.
    let has_dropped_own_bye = kept_leg.ended() == Some(EndCause::OwnBye)
        && kept_leg.dialog().local_seq < leg.dialog().local_seq;
    has_dropped_own_bye && leg.clients().has_open_bye()
}

/// Rejects a re-INVITE that only the discarded state has received.
///
/// A transaction has only one final response (RFC 3261 17.2.1), so the rejection must agree with
/// what the call sends for a copy of the re-INVITE.
fn reject_reinvite(
    handler: &mut CallsHandler<'_>,
    orphans: &mut OrphanDialogs,
    key: CallId,
    invite: Message,
    flow: Flow,
    now: Instant,
) {
    let transaction = server_key(&invite);
    let has_leg = |test: &dyn Fn(&Leg) -> bool| {
        let call = handler.calls.get(key);
        call.is_some_and(|call| call.sip.legs().any(|(_, leg)| test(leg)))
    };
    if has_leg(&|leg| leg.servers().has(&transaction)) {
        return; // A copy has reached the call since the states were compared.
    }

    if has_leg(&|leg| leg.dialog().call_id == invite.call_id() && leg.ended().is_none()) {
        orphans.reject_reinvite(handler.cx, invite, flow, now);
    } else {
        handler.cx.sender().respond(&invite, &flow, 481);
    }
}

impl DialogRepair {
    /// Returns the repair of a call that continues from `kept` under a new ballot.
    pub(super) fn new(kept: &Branch, lost: &Branch) -> Self {
        let both_served = kept.served_version.is_some() && lost.served_version.is_some();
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
        let is_settled = |dialog: &Dialog| {
            if dialog.orientation == DialogRole::Uas {
                return true;
            }
            match kept.leg(dialog) {
                Some(kept_leg) => kept_leg.has_received_2xx() || dialog.stage == DialogState::Early,
                // Without a served step, an answered leg is from before the fork. It has ended
                // since, unless the kept branch still has its INVITE and has seen no answer.
                None => {
                    dialog.stage == DialogState::Confirmed
                        && !kept.has_leg(&dialog.call_id, |kept_leg| !kept_leg.has_received_2xx())
                }
            }
        };
        Self::of_legs(kept, lost, is_settled)
    }

    /// Collects the repairs for the legs of `lost`. A dialog for which `is_settled` holds is
    /// neither cancelled nor ended merely because `lost` has it.
    fn of_legs(kept: &Branch, lost: &Branch, is_settled: impl Fn(&Dialog) -> bool) -> Self {
        let mut repair = Self::default();
        repair.add_hangups(kept, lost);
        repair.add_undelivered_byes(kept, lost);

        for leg in lost.legs().filter(|leg| leg.ended().is_none()) {
            repair.add_unanswered_reinvite(kept, leg);

            let dialog = leg.dialog();
            let is_handled_by_kept = is_settled(dialog)
                || kept.is_ringing(&dialog.call_id)
                || kept.has_endpoint_ended(dialog);
            if is_handled_by_kept {
                continue;
            }

            if dialog.stage == DialogState::Confirmed {
                repair.dialogs_to_end.push(dialog.clone());
            } else if kept.has_leg(&dialog.call_id, |_| true) {
                repair.ringing.extend(leg.ringing());
            } else {
                // Its provisional responses may have reached only the other side.
                repair.cancel_unknown_leg(kept, leg);
            }
        }

        if lost.served_version.is_none() {
            // The lost branch has sent no ACK, so a callee on UDP still retransmits its 2xx. If the
            // kept branch has cancelled that leg, it responds with an ACK and a BYE of its own.
            let will_end = |kept_leg: &Leg| kept_leg.is_cancelled() && kept_leg.is_dialing();
            repair.dialogs_to_end.retain(|dialog| {
                dialog.flow.is_stream() || !kept.leg(dialog).is_some_and(will_end)
            });
        }
        repair
    }

    /// Adds the dialogs that endpoints have ended in the lost branch.
    fn add_hangups(&mut self, kept: &Branch, lost: &Branch) {
        if let Some(lingering) = &lost.call.lingering {
            self.ended.extend(&lingering.ended_dialogs);
        }
        for leg in lost
            .legs()
            .filter(|leg| lost.has_received_bye_unknown_to(leg, kept))
        {
            self.ended.push(dialog_hash(leg.dialog()));
        }
    }

    /// Adds the dialogs in which either branch has sent a BYE that the UA may not have accepted.
    fn add_undelivered_byes(&mut self, kept: &Branch, lost: &Branch) {
        for leg in lost.legs() {
            let has_sent_bye =
                leg.ended() == Some(EndCause::OwnBye) || leg.clients().has_open_bye();
            if has_sent_bye && must_repeat_bye(kept, leg) {
                self.dialogs_to_end.push(leg.dialog().clone());
            }
        }

        for kept_leg in kept.legs() {
            if lost.has_overtaken_in_early_dialog(kept_leg) {
                self.dialogs_to_end.push(kept_leg.dialog().clone());
            }
        }
    }

    /// Adds the unfinished re-INVITE on a leg of the lost branch, if `kept` has not received it.
    fn add_unanswered_reinvite(&mut self, kept: &Branch, leg: &Leg) {
        let dialog = leg.dialog();
        if is_confirmed_and_live(leg)
            && let Some(invite) = leg.incomplete_invite()
            && let Some(kept_leg) = kept.leg(dialog)
            && kept_leg.dialog().remote_seq < Some(invite.cseq_number())
        {
            self.unanswered_reinvites
                .push((dialog.flow.clone(), invite.bytes().clone()));
        }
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
        let is_empty = self.dialogs_to_end.is_empty()
            && self.ringing.is_empty()
            && self.ended.is_empty()
            && self.unanswered_reinvites.is_empty()
            && !self.needs_offers;
        if is_empty {
            return None;
        }

        Some(codec::encode_signal(PREFIX, self))
    }

    /// Decodes the body of a signal. Returns `None` if it is not a repair.
    pub(crate) fn read(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body.strip_prefix(PREFIX)?).ok()
    }

    /// Sends the BYEs, CANCELs, rejections and offers, and ends the legs that were hung up.
    pub(crate) fn apply(
        self,
        handler: &mut CallsHandler<'_>,
        orphans: &mut OrphanDialogs,
        key: CallId,
        now: Instant,
    ) {
        // The BYE must be above every CSeq number that either owner may have used. `lease` is the
        // highest number that they were allowed to use.
        let (lease, _) = handler.cx.cluster.owned(key).lease();
        for mut dialog in self.dialogs_to_end {
            dialog.local_seq = dialog.local_seq.max(lease);
            orphans.end_dialog(handler.cx, key, &dialog, now);
            handler
                .calls
                .given_up_dialogs
                .push(key, dialog.flow.remote, dialog, now);
        }

        for (flow, bytes) in self.ringing {
            if let Ok(response) = Message::parse(bytes) {
                handler.cx.sender().on_late_response(key, &flow, &response);
            }
        }

        handler.resume(key, now);
        for (flow, bytes) in self.unanswered_reinvites {
            let flow = handler.cx.flows(key).reply_path(&flow);
            if let Some((flow, invite)) = flow.zip(Message::parse(bytes).ok()) {
                reject_reinvite(handler, orphans, key, invite, flow, now);
            }
        }

        handler.on_ended_elsewhere(key, &self.ended, now);
        if self.needs_offers {
            handler.renegotiate(key, now);
        }
    }
}
