//! Reconciles the legs of a lingering call after a superseded record is discarded (PROTOCOL.md rule
//! 29).
//!
//! A lingering call may outlive its legs, so the end of one leg does not end it. If it has had two
//! owners, each may have dialled legs or received hang-ups that the other does not know of. The
//! member that discards its record therefore reports the legs to the winning owner, which ends
//! those that it does not have and those that were hung up. The application's state is not merged.

use bytes::Bytes;
use callring_base::extension::with_prefix;
use callring_base::flow::Flow;
use callring_base::ids::{Ballot, CallId};
use callring_base::limits::LEGS_PER_CALL_MAX;
use callring_base::time::Instant;
use callring_cluster::wire::{self, Record};
use callring_sip::dialog::{Dialog, Session};
use callring_sip::leg::Leg;
use callring_sip::message::Message;
use serde::{Deserialize, Serialize};

use crate::shard::call_state::dialog_hash;
use crate::shard::calls::CallsHandler;
use crate::shard::context::{NO_REPLY, ShardContext};
use crate::shard::orphan_dialogs::OrphanDialogs;
use crate::shard::stored;

/// The legs of a superseded record, as their UAs see them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SupersededLegs {
    /// The superseded record's ballot: its ownership epoch and its owner. The higher ballot wins.
    ballot: Ballot,
    /// See [`crate::shard::call_state::Lingering::ended_dialogs`].
    ended_dialogs: Vec<u64>,
    /// The outgoing legs that were answered.
    established: Vec<Dialog>,
    /// The ringing legs, each as its UA's provisional response.
    ringing: Vec<(Flow, Bytes)>,
}

impl SupersededLegs {
    /// Returns `None` if there is nothing to report.
    fn of(record: &Record, now: Instant) -> Option<Self> {
        let state = stored::read_snapshot(&record.state).ok()?;
        let ended = state.lingering?.ended_dialogs;
        let sip = state.sip.restore(now);
        let outgoing = || {
            sip.legs()
                .map(|(_, leg)| leg)
                .filter(|leg| leg.is_outgoing())
        };

        // A BYE without a response may never have been sent.
        let established = outgoing()
            .filter(|leg| leg.has_received_2xx())
            .map(Leg::dialog)
            .filter(|dialog| !ended.contains(&dialog_hash(dialog)));
        // A BYE needs no SDP, so the report omits it.
        let without_sdp = |dialog: &Dialog| Dialog {
            session: Session::default(),
            ..dialog.clone()
        };
        let established: Vec<_> = established.map(without_sdp).collect();
        let ringing: Vec<_> = outgoing().filter_map(Leg::ringing).collect();
        if ended.is_empty() && established.is_empty() && ringing.is_empty() {
            return None;
        }

        Some(Self {
            ballot: record.ballot,
            ended_dialogs: ended,
            established,
            ringing,
        })
    }

    /// Returns whether these legs include the dialog, established or ended.
    fn has(&self, dialog: &Dialog) -> bool {
        self.ended_dialogs.contains(&dialog_hash(dialog))
            || self
                .established
                .iter()
                .any(|own| own.call_id == dialog.call_id)
    }

    pub(crate) fn read(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body.strip_prefix(wire::RelayPayload::SUPERSEDED)?).ok()
    }

    /// Reports the legs of a local record that the ballot `winner` has superseded.
    pub(crate) fn report(cx: &mut ShardContext, former: &Record, winner: Ballot, now: Instant) {
        if let Some(legs) = Self::of(former, now) {
            let body = with_prefix(wire::RelayPayload::SUPERSEDED, &legs);
            let message = cx.signal_message(NO_REPLY, body.into());
            cx.cluster
                .routing()
                .route_to(former.key, winner, message, now);
        }
    }

    /// Ends the legs that a UA ended under the superseded owner, and those that only that owner
    /// had.
    pub(crate) fn apply(
        self,
        handler: &mut CallsHandler<'_>,
        orphans: &mut OrphanDialogs,
        key: CallId,
        now: Instant,
    ) {
        let record = handler.cx.cluster.records().get(key);
        let Some((record, _)) = record.filter(|(own, owned)| *owned && own.ballot > self.ballot)
        else {
            return;
        };

        // An ended call may be left only as its record.
        let legs_in_tombstone = if record.has_ended() {
            Self::of(record, now)
        } else {
            None
        };
        handler.resume(key, now);
        let call = handler.calls.get(key);
        let has_leg = |call_id: &str| {
            call.into_iter()
                .flat_map(|call| call.sip.legs())
                .any(|(_, leg)| leg.dialog().call_id == call_id && !leg.has_dial_failed())
        };
        let lingering = call.and_then(|call| call.lingering.as_ref());

        // Hang up the answered legs that this owner has never had, and cancel the ringing ones.
        for dialog in self.established.iter().take(LEGS_PER_CALL_MAX) {
            let has_ended = lingering
                .is_some_and(|lingering| lingering.ended_dialogs.contains(&dialog_hash(dialog)));
            let is_known = legs_in_tombstone
                .as_ref()
                .is_some_and(|own| own.has(dialog));
            if !has_ended && !is_known && !has_leg(&dialog.call_id) {
                orphans.end_dialog(handler.cx, key, dialog, now);
            }
        }

        for (flow, bytes) in self.ringing.into_iter().take(LEGS_PER_CALL_MAX) {
            if let Ok(response) = Message::parse(bytes)
                && !has_leg(response.call_id())
            {
                handler.cx.sender().on_late_response(key, &flow, &response);
            }
        }

        handler.on_ended_elsewhere(key, &self.ended_dialogs, now);
    }
}
