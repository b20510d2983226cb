//! Ends unwanted dialogs: those created by a 2xx to an INVITE that was abandoned or whose call is
//! lost (SIP.md S3.4; RFC 3261 13.2.2.4).
//!
//! The 2xx is acknowledged, and a BYE is retransmitted until it gets a response, because the UA
//! sends nothing more after the ACK. These dialogs are not replicated: if this node fails too, only
//! the UA's session timer ends them.
//!
//! After a partition, one of two states of a call is discarded. The dialogs that only that state
//! had are ended here too, and the re-INVITEs that only it received get 491 (PROTOCOL.md rule 22).

use std::collections::VecDeque;

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::{ORPHAN_BYES_MAX, T1, T1_X64};
use callring_base::time::Instant;
use callring_sip::dialog::Dialog;
use callring_sip::digest::{ChallengeOutcome, DigestClient};
use callring_sip::header::HeaderName;
use callring_sip::leg::server_key;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::orphan_2xx::{ack_and_bye, bye_in, bye_with_credentials};
use callring_sip::transaction::Action;
use callring_sip::transaction::client_non_invite::ClientNonInvite;
use callring_sip::transaction::key::TransactionKey;

use super::common::position_key;
use super::context::ShardContext;

/// The CSeq numbers that a repeated BYE skips, so that it is above the first BYE and above the
/// requests of any other owner of the call.
const CSEQ_SKIPPED: u32 = 4_096;
/// The 491 to a discarded re-INVITE is sent this many times, because no transaction gets its ACK.
const REJECTION_COPIES: u8 = 4;

/// A re-INVITE whose 491 is to be sent again.
struct Rejection {
    /// When the 491 is next sent.
    at: Instant,
    invite: Message,
    flow: Flow,
    /// How often it has been sent.
    sent: u8,
}

/// A BYE that has been built, and not sent yet.
pub(crate) struct PreparedBye {
    flow: Flow,
    branch: Box<str>,
    request: Bytes,
}

/// What follows if the UA rejects the CSeq of a BYE.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnOutOfOrder {
    /// The BYE is repeated with a higher number.
    Repeat,
    GiveUp,
}

/// The BYE transaction that ends one unwanted dialog.
struct OrphanBye {
    key: CallId,
    call_id: Box<str>,
    peer_tag: Box<str>,
    branch: Box<str>,
    flow: Flow,
    request: Bytes,
    transaction: ClientNonInvite,
    /// The digest state, once the BYE has been challenged.
    digest: Option<DigestClient>,
    /// The dialog, if the BYE is to be repeated when the UA rejects its CSeq.
    repeatable: Option<Box<Dialog>>,
}

/// Identifies a dialog among those of this node.
#[derive(Clone, Copy)]
struct DialogId<'a> {
    call_id: &'a str,
    peer_tag: &'a str,
}

/// Returns whether a UA has rejected a BYE as out of order (RFC 3261 12.2.2).
fn is_out_of_order(response: &Message) -> bool {
    *response.method() == Method::Bye && response.status() == Some(500)
}

/// Returns a branch whose responses are routed to this shard, and not to the owner of the call.
fn bye_branch(cx: &mut ShardContext, key: CallId, call_id: &str) -> Box<str> {
    cx.ids.seal_branch(position_key(key.position), call_id)
}

impl OrphanBye {
    /// Resends a challenged BYE with credentials, if we have any for the remote party.
    fn retry_with_credentials(&mut self, cx: &mut ShardContext, challenge: &Message, now: Instant) {
        if self.digest.is_none() {
            let peer = cx.peers.source(self.flow.remote.ip());
            self.digest = cx.apps.login(peer).map(DigestClient::new);
        }

        let Some(digest) = &mut self.digest else {
            return;
        };
        let Ok(bye) = Message::parse(self.request.clone()) else {
            return;
        };
        // `Asked` means that the challenge can be answered, and that a retry is due.
        if digest.on_challenge(challenge) != ChallengeOutcome::Asked {
            return;
        }

        let branch = bye_branch(cx, self.key, &self.call_id);
        let Some(request) = bye_with_credentials(&bye, &self.flow, &branch, digest) else {
            return;
        };

        let key = Some(self.key);
        let flow = &self.flow;
        self.transaction = cx.sender().start_request(key, flow, request.clone(), now);
        self.request = request;
        self.branch = branch;
    }
}

/// The unwanted dialogs that one shard is ending.
#[derive(Default)]
pub(crate) struct OrphanDialogs {
    pending_byes: Vec<OrphanBye>,
    /// The 491 responses to send again, earliest first.
    pending_rejections: VecDeque<Rejection>,
    /// The re-INVITEs that got 491, each with the time until which it can be retransmitted.
    /// Earliest first.
    rejected_invites: VecDeque<(TransactionKey, Instant)>,
    /// The earliest deadline of the BYEs and the 491 responses.
    deadline: Option<Instant>,
}

impl OrphanDialogs {
    pub(crate) const fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub(crate) fn len(&self) -> usize {
        self.pending_byes.len()
    }

    fn update_deadline(&mut self) {
        let deadline = |bye: &OrphanBye| bye.transaction.next_deadline();
        self.pending_byes.retain(|bye| deadline(bye).is_some());
        let rejection = self
            .pending_rejections
            .front()
            .map(|rejection| rejection.at);
        self.deadline = self
            .pending_byes
            .iter()
            .filter_map(deadline)
            .chain(rejection)
            .min();
    }

    /// Responds with 491 in the transaction of `invite`, which may also be one of its responses.
    /// The UA then retries (RFC 3261 14.1), or ignores the 491 if it has had a final response.
    pub(crate) fn reject_reinvite(
        &mut self,
        cx: &mut ShardContext,
        invite: Message,
        flow: Flow,
        now: Instant,
    ) {
        let has_expired = |(_, until): &mut (TransactionKey, Instant)| *until <= now;
        while self.rejected_invites.pop_front_if(has_expired).is_some() {}
        if self.rejected_invites.len() < ORPHAN_BYES_MAX {
            self.rejected_invites
                .push_back((server_key(&invite), now + T1_X64));
        }

        let rejection = Rejection {
            at: now,
            invite,
            flow,
            sent: 0,
        };
        self.send_rejection(cx, rejection, now);
        self.update_deadline();
    }

    /// Returns whether `request` is a copy of a re-INVITE that got 491 here. The call must not
    /// handle it, because a transaction has only one final response (RFC 3261 17.2.1).
    pub(crate) fn has_rejected(&self, request: &Message, now: Instant) -> bool {
        let is_idle = self
            .rejected_invites
            .back()
            .is_none_or(|(_, until)| *until <= now);
        if is_idle || *request.method() != Method::Invite {
            return false;
        }

        let key = server_key(request);
        self.rejected_invites
            .iter()
            .any(|(rejected, until)| *rejected == key && now < *until)
    }

    fn send_rejection(&mut self, cx: &mut ShardContext, mut rejection: Rejection, now: Instant) {
        cx.sender().respond(&rejection.invite, &rejection.flow, 491);
        rejection.at = now + T1;
        rejection.sent += 1;
        let has_room = self.pending_rejections.len() < ORPHAN_BYES_MAX;
        if rejection.sent < REJECTION_COPIES && !rejection.flow.is_stream() && has_room {
            self.pending_rejections.push_back(rejection);
        }
    }

    /// Sends ACK and BYE for an unwanted 2xx whose Via branch shows that the INVITE was ours.
    pub(crate) fn ack_and_bye(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        flow: &Flow,
        response: &Message,
        now: Instant,
    ) {
        let Some(bye) = Self::ack(cx, key, flow, response) else {
            return cx.sender().on_late_response(key, flow, response);
        };

        cx.stats.rejected.count("orphan_2xx");
        let to_tag = response.to_tag().unwrap_or_default();
        self.send_bye(
            cx,
            key,
            DialogId {
                call_id: response.call_id(),
                peer_tag: to_tag,
            },
            bye,
            None,
            now,
        );
    }

    /// Acknowledges a 2xx to an INVITE that has no transaction here. Returns the BYE that would end
    /// its dialog, or `None` for any other response.
    pub(crate) fn ack(
        cx: &mut ShardContext,
        key: CallId,
        flow: &Flow,
        response: &Message,
    ) -> Option<PreparedBye> {
        let flows = cx.flows(key);
        let mut out_flow = flows.proven_flow(flow).or_else(|| flows.reply_path(flow))?;
        let call_id = response.call_id();
        let ack_branch = cx.ids.seal_branch(key, call_id);
        let branch = bye_branch(cx, key, call_id);
        let requests = ack_and_bye(response, &out_flow, [&ack_branch, &branch])?;

        if !out_flow.is_stream() {
            // A Contact that names one of the cluster's own listeners would send the requests back
            // to us. Without a Record-Route, they go to the response's source instead (SIP.md S6).
            let is_routed = response.header(HeaderName::RecordRoute).is_some();
            let is_foreign = |hop: &_| is_routed || !cx.flows(key).is_own_listener(*hop);
            out_flow.remote = requests.next_hop.filter(is_foreign).unwrap_or(flow.remote);
        }

        cx.sender()
            .send_sip(Some(key), out_flow.clone(), requests.ack);
        Some(PreparedBye {
            flow: out_flow,
            branch,
            request: requests.bye,
        })
    }

    /// Ends a dialog that a superseded owner of the call has created or failed to end (PROTOCOL.md
    /// rules 22 and 29). The BYE is repeated once with a higher CSeq if the UA rejects it as out of
    /// order.
    pub(crate) fn end_dialog(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        dialog: &Dialog,
        now: Instant,
    ) {
        self.send_bye_in(cx, key, dialog, OnOutOfOrder::Repeat, now);
    }

    /// Ends a dialog in which an earlier BYE has failed. The new BYE skips `CSEQ_SKIPPED` numbers,
    /// and is the last attempt.
    pub(crate) fn end_dialog_with_higher_cseq(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        mut dialog: Dialog,
        now: Instant,
    ) {
        dialog.local_seq = dialog.local_seq.saturating_add(CSEQ_SKIPPED);
        self.send_bye_in(cx, key, &dialog, OnOutOfOrder::GiveUp, now);
    }

    /// Repeats a leg's BYE if `response` rejects it as out of order, as happens when another owner
    /// has used a higher CSeq in the dialog. Returns whether it has repeated the BYE.
    pub(crate) fn repeat_rejected_bye(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        dialog: &Dialog,
        response: &Message,
        now: Instant,
    ) -> bool {
        let is_rejected = is_out_of_order(response);
        if is_rejected {
            self.end_dialog_with_higher_cseq(cx, key, dialog.clone(), now);
        }
        is_rejected
    }

    fn send_bye_in(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        dialog: &Dialog,
        on_out_of_order: OnOutOfOrder,
        now: Instant,
    ) {
        let branch = bye_branch(cx, key, &dialog.call_id);
        let out_flow = cx.flows(key).dialog_flow(dialog);
        let Some((flow, request)) =
            out_flow.and_then(|out_flow| bye_in(dialog, &out_flow, &branch))
        else {
            return;
        };

        let id = DialogId {
            call_id: &dialog.call_id,
            peer_tag: &dialog.remote_tag,
        };
        let bye = PreparedBye {
            flow,
            branch,
            request,
        };
        let repeatable =
            (on_out_of_order == OnOutOfOrder::Repeat).then(|| Box::new(dialog.clone()));
        self.send_bye(cx, key, id, bye, repeatable, now);
    }

    /// Sends a BYE, unless one is already pending in that dialog.
    fn send_bye(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        id: DialogId<'_>,
        bye: PreparedBye,
        repeatable: Option<Box<Dialog>>,
        now: Instant,
    ) {
        let is_same_dialog = |pending: &OrphanBye| {
            *pending.call_id == *id.call_id && pending.peer_tag.eq_ignore_ascii_case(id.peer_tag)
        };
        if self.pending_byes.iter().any(is_same_dialog) {
            return;
        }

        let PreparedBye {
            flow,
            branch,
            request,
        } = bye;
        let transaction = cx
            .sender()
            .start_request(Some(key), &flow, request.clone(), now);
        if self.len() < ORPHAN_BYES_MAX {
            self.pending_byes.push(OrphanBye {
                key,
                call_id: id.call_id.into(),
                peer_tag: id.peer_tag.into(),
                branch,
                flow,
                request,
                transaction,
                digest: None,
                repeatable,
            });
            self.update_deadline();
        }
    }

    /// Handles a response to one of these BYEs.
    pub(crate) fn on_response(&mut self, cx: &mut ShardContext, response: &Message, now: Instant) {
        let Some(bye) = self
            .pending_byes
            .iter_mut()
            .find(|bye| Some(&*bye.branch) == response.branch())
        else {
            return;
        };

        let status = response.status().unwrap_or_default();
        let mut actions = Vec::new();
        bye.transaction.on_response(status, now, &mut actions);
        if actions.contains(&Action::Deliver) && matches!(status, 401 | 407) {
            bye.retry_with_credentials(cx, response, now);
        } else if is_out_of_order(response)
            && let Some(dialog) = bye.repeatable.take()
        {
            let key = bye.key;
            self.pending_byes
                .retain(|bye| Some(&*bye.branch) != response.branch());
            self.end_dialog_with_higher_cseq(cx, key, *dialog, now);
        }

        self.update_deadline();
    }

    /// Retransmits the BYEs and rejections that are due.
    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        if self.deadline.is_none_or(|at| at > now) {
            return;
        }

        while let Some(rejection) = self
            .pending_rejections
            .pop_front_if(|rejection| rejection.at <= now)
        {
            self.send_rejection(cx, rejection, now);
        }
        for bye in &mut self.pending_byes {
            cx.sender()
                .retransmit(Some(bye.key), &bye.flow, &mut bye.transaction, now);
        }
        self.update_deadline();
    }
}
