//! Repairs the dialogs of a call whose two states have been reconciled (PROTOCOL.md rule 22).
//!
//! The repair is a signal to the call, so it runs once the new ballot is committed.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::fork::{Branch, is_up};
use crate::shard::calls::CallsHandler;
use crate::shard::orphan_dialogs::OrphanDialogs;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire::Ending;
use callring_sip::dialog::{Dialog, DialogState};
use callring_sip::effect::EndCause;
use callring_sip::leg::Leg;
use callring_sip::message::Message;

/// The prefix of the signal. A member of an earlier release reads it as an empty report of rule 29.
const PREFIX: &[u8] = b"\0outbid\0\0\0\0\0\0\0repair";

/// What the endpoints must be sent because of the state that was discarded.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct DialogRepair {
    /// The dialogs to end. An earlier BYE may have been lost, or rejected for its CSeq.
    answered: Vec<Dialog>,
    /// The legs to cancel, each as its UA's provisional response.
    ringing: Vec<(Flow, Bytes)>,
    /// The hashes of the dialogs that endpoints have ended in a lingering call (rule 29).
    ended: Vec<u64>,
    needs_offers: bool,
}

impl DialogRepair {
    /// Compares the legs of two branches. Each BYE is to have a CSeq number above `lease`.
    pub(super) fn new(kept: &Branch, lost: &Branch, lease: u32) -> Self {
        let both_served = kept.served.is_some() && lost.served.is_some();
        let lingering = lost.call.lingering.as_ref();
        let mut repair = Self {
            ended: lingering.map(|one| one.parted.clone()).unwrap_or_default(),
            // An endpoint may also have received the BYE of a branch that timed out.
            needs_offers: kept.end == Ending::No
                && !kept.is_hanging_up()
                && (both_served || lost.end != Ending::No),
            ..Self::default()
        };
        for leg in lost.legs().filter(|leg| leg.ended().is_none()) {
            let dialog = leg.dialog();
            let is_settled = |leg: &Leg| is_up(leg) || leg.ended() == Some(EndCause::PeerBye);
            let needs_no_bye = kept.leg(dialog).is_some_and(is_settled);
            if needs_no_bye || kept.is_ringing(&dialog.call_id) || kept.has_parted(dialog) {
                continue;
            }
            if dialog.stage == DialogState::Confirmed {
                repair.answered.push(Dialog {
                    local_seq: lease.max(dialog.local_seq),
                    ..dialog.clone()
                });
            } else {
                repair.ringing.extend(leg.ringing());
            }
        }
        repair
    }

    pub(super) fn body(&self) -> Bytes {
        let body = postcard::to_extend(self, PREFIX.to_vec());
        body.expect("writing to a Vec cannot fail").into()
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
        for dialog in &self.answered {
            orphans.end(calls.cx, key, dialog, now);
        }
        for (flow, bytes) in self.ringing {
            if let Ok(response) = Message::parse(bytes) {
                calls.cx.sender().on_late_response(key, &flow, &response);
            }
        }
        calls.resume(key, now);
        calls.on_ended_elsewhere(key, &self.ended, now);
        if self.needs_offers {
            calls.renegotiate(key, now);
        }
    }
}
