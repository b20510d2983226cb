//! One client transaction of a leg, including the ACK for an INVITE's 2xx (RFC 3261 13.2.2.4,
//! 17.1).
//!
//! A transaction exists before its request is sent, because the request must first be released by
//! the [gate](crate::effect). Only then does its RFC 3261 state machine start. Two queries are
//! easily confused:
//!
//! - *unanswered*: there is no final response yet, whether or not the request has been sent.
//! - *open*: it is unanswered, and the leg has not given up on its outcome.
//!
//! Only `ClientTransactions` modifies these transactions. The leg, which is one dialog of a call,
//! interprets their outcomes. Fields that are "not replicated" are lost when another cluster member
//! takes the call over.

use std::hash::Hasher as _;
use std::sync::Arc;

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::rewrite::with_sent_by;
use crate::dialog::{Dialog, has_sdp, sdp_of};
use crate::digest::{ChallengeOutcome, DigestClient, Login};
use crate::effect::ClientRequestId;
use crate::header::HeaderName;
use crate::message::Message;
use crate::method::Method;
use crate::orphan_2xx::TARGET_PARAMETER;
use crate::transaction::client_invite::{self, ClientInvite, ClientInviteSnapshot};
use crate::transaction::client_non_invite::{ClientNonInvite, ClientNonInviteSnapshot, State};
use crate::transaction::key::ClientKey;
use crate::transaction::{Action, RELIABLE};
use crate::write::{ResponseBuilder, ack_of};

/// The number of retransmissions (7.5 s) after which a server is presumed dead. A live one sends
/// 100 after 3.5 s (RFC 4320 4.1).
const RETRANSMITS_MAX: u8 = 4;

/// The number of retransmissions after which a BYE stops waiting for a new connection. They take
/// three times 64*T1, or 96 s. A UA that refreshes a 180 s session reconnects within that time to
/// send its refresh (FLOWS.md F3.4).
const BYE_RETRANSMITS_MAX: u8 = 30;

/// Why a request was sent, which determines what handles its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RequestPurpose {
    /// An application request, or our BYE. The application receives the outcome, unless the request
    /// is a BYE.
    App,
    /// A target refresh or session refresh.
    Refresh,
    /// A PRACK. Its outcome is ignored.
    Prack,
    /// A NOTIFY. Its subscription handles the outcome.
    Notify,
    /// The leg's initial INVITE.
    Dial,
    /// A CANCEL, or a superseded initial INVITE. Its outcome is ignored.
    Cancel,
}

/// The ACK for a 2xx, stored for retransmissions of the 2xx.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredAck {
    pub(super) flow: Flow,
    pub(super) bytes: Bytes,
}

/// The state of the ACK for a 2xx.
#[derive(Clone, Debug)]
pub(super) enum AckState {
    /// No 2xx has arrived, or it cannot be acknowledged.
    Absent,
    /// The ACK is owed, but waits for an SDP answer or a route.
    Due,
    /// Built and included in snapshots, but not yet released.
    Queued(StoredAck),
    /// Sent; a retransmitted 2xx triggers it again.
    Sent(StoredAck),
}

/// The INVITE-specific state of a client transaction.
#[derive(Clone, Debug)]
pub(super) struct InviteState {
    /// `None` until the request is released.
    pub(super) machine: Option<ClientInvite>,
    /// The branch for the ACK of a 2xx (RFC 3261 13.2.2.4).
    pub(super) ack_branch: Option<Box<str>>,
    pub(super) ack: AckState,
    /// The RSeq of the latest reliable provisional response (RFC 3262 4).
    pub(super) rseq: Option<u32>,
    /// The outcome is no longer awaited.
    pub(super) given_up: bool,
    /// Send CANCEL once a provisional response arrives. Not replicated: after a takeover the INVITE
    /// continues and its outcome is reported.
    pub(super) cancel_wanted: bool,
}

/// The state machine of a client transaction, by the kind of its request.
#[derive(Clone, Debug)]
pub(super) enum ClientKind {
    Invite(InviteState),
    /// `None` until the request is released.
    NonInvite(Option<ClientNonInvite>),
}

/// A client transaction: one request that we sent or are about to send.
#[derive(Clone, Debug)]
pub(super) struct ClientTx {
    pub(super) id: ClientRequestId,
    pub(super) key: ClientKey,
    pub(super) method: Method,
    pub(super) flow: Flow,
    pub(super) request: Bytes,
    pub(super) purpose: RequestPurpose,
    /// The application's label for the request, which the events about it repeat; 0 if it has none.
    pub(super) label: u32,
    /// Digest authentication state. Not replicated (SIP.md S4).
    pub(super) digest: Option<Box<DigestClient>>,
    /// The request did not reach the peer because there was no connection. Not replicated.
    pub(super) undelivered: bool,
    /// The number of retransmissions to the current server. Not replicated.
    pub(super) retransmits: u8,
    /// The UDP flow of a request that moved to TCP because of its size. Not replicated.
    pub(super) udp_fallback: Option<Box<Flow>>,
    pub(super) kind: ClientKind,
}

/// A non-INVITE [`ClientTx`] in the call's replicated state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ClientTxSnapshot {
    pub(super) key: ClientKey,
    method: Method,
    flow: Flow,
    request: Bytes,
    machine: Option<ClientNonInviteSnapshot>,
}

/// An INVITE [`ClientTx`] in the call's replicated state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct InviteTxSnapshot {
    key: ClientKey,
    flow: Flow,
    request: Bytes,
    purpose: RequestPurpose,
    ack_branch: Option<Box<str>>,
    ack: Option<StoredAck>,
    given_up: bool,
    rseq: Option<u32>,
    machine: ClientInviteSnapshot,
}

/// The final outcome of one of our requests.
pub(super) struct ClientOutcome<'a> {
    pub(super) id: ClientRequestId,
    /// 408 on a timeout.
    pub(super) status: u16,
    /// `None` on a timeout.
    pub(super) response: Option<&'a Message>,
    pub(super) now: Instant,
}

impl ClientTx {
    /// Creates a transaction that is not yet released and has no ID.
    pub(super) fn new(
        branch: &str,
        method: Method,
        flow: Flow,
        request: Bytes,
        purpose: RequestPurpose,
        ack_branch: Option<Box<str>>,
    ) -> Self {
        let kind = if method == Method::Invite {
            ClientKind::Invite(InviteState {
                machine: None,
                ack_branch,
                ack: AckState::Absent,
                rseq: None,
                given_up: false,
                cancel_wanted: false,
            })
        } else {
            ClientKind::NonInvite(None)
        };

        let key = ClientKey::new(branch, method.as_str());
        Self::with_kind(key, method, flow, request, purpose, kind)
    }

    fn with_kind(
        key: ClientKey,
        method: Method,
        flow: Flow,
        request: Bytes,
        purpose: RequestPurpose,
        kind: ClientKind,
    ) -> Self {
        Self {
            id: ClientRequestId(0),
            key,
            method,
            flow,
            request,
            purpose,
            label: 0,
            digest: None,
            undelivered: false,
            retransmits: 0,
            udp_fallback: None,
            kind,
        }
    }

    /// Whether a UA might execute the request twice if it is re-sent on another connection.
    pub(super) fn is_non_idempotent(&self) -> bool {
        matches!(self.method, Method::Info | Method::Message | Method::Refer)
    }

    /// Whether the request may be re-sent on another connection. A delayed CANCEL is useless.
    pub(super) fn may_resend(&self) -> bool {
        let may_have_run = self.is_non_idempotent() && !self.undelivered;
        !may_have_run && self.method != Method::Cancel
    }

    /// Whether the request may wait for the replacement of a lost connection instead of timing out.
    /// If the leg has `ended`, only the BYE waits, for a limited time.
    pub(super) fn may_await_reconnect(&self, ended: bool) -> bool {
        match self.method {
            Method::Bye => self.retransmits < BYE_RETRANSMITS_MAX,
            _ => !ended && self.may_resend(),
        }
    }

    /// Stops retransmitting a cancelled INVITE on a connection, where it has either arrived or
    /// never will. Over UDP, retransmission continues, because the INVITE or its response may have
    /// been lost (RFC 3261 9.1).
    pub(super) fn stop_on_stream(&mut self) {
        if let ClientKind::Invite(invite) = &mut self.kind
            && self.flow.is_stream()
            && let Some(machine) = &mut invite.machine
        {
            machine.stop_retransmitting();
        }
    }

    /// Terminates a non-INVITE transaction.
    pub(super) fn stop(&mut self) {
        if let ClientKind::NonInvite(Some(machine)) = &mut self.kind {
            machine.on_transport_error(&mut Vec::new());
        }
    }

    /// Parses the stored request.
    pub(super) fn message(&self) -> Option<Message> {
        Message::parse(self.request.clone()).ok()
    }

    pub(super) fn cseq(&self) -> Option<u32> {
        self.message().map(|request| request.cseq_number())
    }

    /// The request's SDP offer, if any.
    pub(super) fn offer(&self) -> Option<Bytes> {
        let request = self.message()?;
        has_sdp(&request).then(|| sdp_of(&request))
    }

    pub(super) fn has_offer(&self) -> bool {
        self.message().is_some_and(|request| has_sdp(&request))
    }

    /// The transport and sent-by in the request's Via, which is where its responses go.
    pub(super) fn response_address(&self) -> Option<(String, String)> {
        let request = self.message()?;
        let (protocol, rest) = request.header(HeaderName::Via)?.split_once(' ')?;
        let transport = protocol.rsplit('/').next()?;
        let sent_by = rest.split(';').next()?;
        Some((transport.to_ascii_lowercase(), sent_by.to_owned()))
    }

    /// Synthesises the 180 that the callee in `dialog` would send to this INVITE. The response
    /// carries what is needed to cancel the INVITE without its transaction.
    pub(super) fn presumed_180(&self, dialog: &Dialog) -> Option<Bytes> {
        let request = self.message()?;

        // A CANCEL that is built from this response must repeat these (RFC 3261 9.1).
        let target = format!("<{}>{TARGET_PARAMETER}", request.request_uri());
        let mut response = ResponseBuilder::new(&request, 180);
        for route in request.values(HeaderName::Route).chain([&*target]) {
            response = response.header("Route", route);
        }

        if dialog.is_established() {
            response = response.to_tag(dialog.remote_tag.as_str());
        }
        response.build().ok()
    }

    pub(super) fn invite(&self) -> Option<&InviteState> {
        match &self.kind {
            ClientKind::Invite(invite) => Some(invite),
            ClientKind::NonInvite(_) => None,
        }
    }

    pub(super) fn invite_mut(&mut self) -> Option<&mut InviteState> {
        match &mut self.kind {
            ClientKind::Invite(invite) => Some(invite),
            ClientKind::NonInvite(_) => None,
        }
    }

    /// Whether the request has been released.
    pub(super) fn is_sent(&self) -> bool {
        match &self.kind {
            ClientKind::Invite(invite) => invite.machine.is_some(),
            ClientKind::NonInvite(machine) => machine.is_some(),
        }
    }

    /// Whether there is no final response yet, even if the request is still unreleased or given up.
    pub(super) fn is_unanswered(&self) -> bool {
        match &self.kind {
            ClientKind::Invite(invite) => invite.machine.as_ref().is_none_or(ClientInvite::is_open),
            ClientKind::NonInvite(machine) => machine.as_ref().is_none_or(|machine| {
                matches!(machine.state(), State::Trying(_) | State::Proceeding(_))
            }),
        }
    }

    /// Whether there is no final response yet, and the leg has not given up on it.
    pub(super) fn is_open(&self) -> bool {
        !self.is_given_up() && self.is_unanswered()
    }

    /// Whether this is an INVITE whose final response is still awaited.
    pub(super) fn is_open_invite(&self) -> bool {
        self.method == Method::Invite && self.is_open()
    }

    /// Whether this is the leg's initial INVITE.
    pub(super) fn is_initial_invite(&self) -> bool {
        self.purpose == RequestPurpose::Dial
    }

    /// Whether the outcome is no longer awaited.
    pub(super) fn is_given_up(&self) -> bool {
        self.invite().is_some_and(|invite| invite.given_up)
    }

    /// Whether this is a re-INVITE that was given up and has had no final response.
    pub(super) fn is_abandoned_reinvite(&self) -> bool {
        self.is_given_up() && !self.is_initial_invite() && self.is_unanswered()
    }

    /// Whether the ACK for the 2xx is still to be built.
    pub(super) fn owes_ack(&self) -> bool {
        self.invite()
            .is_some_and(|invite| matches!(invite.ack, AckState::Due))
    }

    /// Whether this INVITE has only provisional responses, so that it can be cancelled (RFC 3261
    /// 9.1).
    pub(super) fn is_proceeding(&self) -> bool {
        let machine = self.invite().and_then(|invite| invite.machine.as_ref());
        machine.is_some_and(|machine| matches!(machine.state(), client_invite::State::Proceeding))
    }

    /// Whether the request has been sent and is awaited, and is not an INVITE that is proceeding.
    pub(super) fn is_retransmitting(&self) -> bool {
        self.is_open() && self.is_sent() && !self.is_proceeding()
    }

    /// Whether this INVITE found no connection and has had no provisional response.
    pub(super) fn is_unreachable(&self) -> bool {
        self.undelivered && !self.is_proceeding()
    }

    /// Whether this in-dialog request was sent over UDP and has had no response at all.
    pub(super) fn lacks_udp_response(&self) -> bool {
        let has_no_response = match &self.kind {
            ClientKind::Invite(_) => self.is_retransmitting(),
            ClientKind::NonInvite(machine) => machine
                .as_ref()
                .is_some_and(|machine| matches!(machine.state(), State::Trying(_))),
        };
        let in_dialog = !matches!(self.purpose, RequestPurpose::Dial | RequestPurpose::Cancel);
        has_no_response && in_dialog && !self.flow.is_stream()
    }

    /// Whether the server has left too many UDP retransmissions unanswered.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.retransmits >= RETRANSMITS_MAX && self.lacks_udp_response()
    }

    /// Whether the final response has arrived and, if necessary, been acknowledged.
    pub(super) fn is_complete(&self) -> bool {
        let owes_cancel = self.invite().is_some_and(|invite| invite.cancel_wanted);
        !self.is_unanswered() && !self.owes_ack() && !owes_cancel
    }

    /// Whether the transaction has terminated and owes no ACK.
    pub(super) fn is_terminated(&self) -> bool {
        let terminated = match &self.kind {
            ClientKind::Invite(invite) => invite.machine.as_ref().map(ClientInvite::is_terminated),
            ClientKind::NonInvite(machine) => machine.as_ref().map(ClientNonInvite::is_terminated),
        };
        terminated == Some(true) && !self.owes_ack()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        match &self.kind {
            ClientKind::Invite(invite) => invite.machine.as_ref()?.next_deadline(),
            ClientKind::NonInvite(machine) => machine.as_ref()?.next_deadline(),
        }
    }

    /// Sends the request from the member and listener of `egress`, but keeps its destination
    /// address.
    pub(super) fn change_egress(&mut self, egress: &Flow) {
        self.flow = egress.toward(self.flow.remote);
    }

    /// Moves the request to another transport and updates its Via (RFC 3261 18.1.1). Returns the
    /// previous flow.
    pub(super) fn change_transport(&mut self, flow: Flow) -> Option<Flow> {
        self.request = with_sent_by(&self.request, &flow)?;
        Some(std::mem::replace(&mut self.flow, flow))
    }

    /// Moves the request to the peer's new flow (FLOWS.md F5.2). The Via of an INVITE stays,
    /// because the peer may already have received the INVITE, and matches its CANCEL and ACK by
    /// that Via.
    pub(super) fn move_to_flow(&mut self, flow: &Flow) {
        let keeps_via = matches!(self.method, Method::Invite | Method::Cancel);
        if !keeps_via && flow.is_stream() && self.flow.advertise != flow.advertise {
            self.change_transport(flow.clone());
        }
        self.flow = flow.clone();
    }

    /// Processes the challenge in a 401 or 407. Returns `None` if `login_for` has no credentials
    /// for the request's flow.
    pub(super) fn on_challenge(
        &mut self,
        rejection: &Message,
        login_for: &dyn Fn(&Flow) -> Option<Arc<Login>>,
    ) -> Option<ChallengeOutcome> {
        if self.digest.is_none() {
            self.digest = Some(Box::new(DigestClient::new(login_for(&self.flow)?)));
        }
        Some(self.digest.as_mut()?.on_challenge(rejection))
    }

    /// Sends the request and starts the state machine. [`RELIABLE`] is false, so the machine runs
    /// as over UDP on every transport.
    pub(super) fn start(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let request = self.request.clone();
        match &mut self.kind {
            ClientKind::Invite(invite) => {
                invite.machine = Some(ClientInvite::new(RELIABLE, request, now, actions));
            }
            ClientKind::NonInvite(machine) => {
                *machine = Some(ClientNonInvite::new(RELIABLE, request, now, actions));
            }
        }
    }

    /// Passes a response to the state machine. Ignored before the request is released.
    pub(super) fn on_response(
        &mut self,
        status: u16,
        response: &Message,
        now: Instant,
        actions: &mut Vec<Action>,
    ) {
        match &mut self.kind {
            ClientKind::Invite(invite) => {
                let ack = || write_ack_of(self.request.clone(), response);
                if let Some(machine) = &mut invite.machine {
                    machine.on_response(status, ack, now, actions);
                }
            }
            ClientKind::NonInvite(Some(machine)) => machine.on_response(status, now, actions),
            ClientKind::NonInvite(None) => {}
        }
    }

    pub(super) fn on_timeout(&mut self, now: Instant, actions: &mut Vec<Action>) {
        match &mut self.kind {
            ClientKind::Invite(invite) => {
                if let Some(machine) = &mut invite.machine {
                    machine.on_timeout(now, actions);
                }
            }
            ClientKind::NonInvite(Some(machine)) => machine.on_timeout(now, actions),
            ClientKind::NonInvite(None) => {}
        }
    }

    // ---- snapshots ----

    /// Takes a snapshot of a non-INVITE transaction.
    pub(super) fn snapshot(&self, now: Instant) -> ClientTxSnapshot {
        ClientTxSnapshot {
            key: self.key.clone(),
            method: self.method.clone(),
            flow: self.flow.clone(),
            request: self.request.clone(),
            machine: match &self.kind {
                ClientKind::NonInvite(machine) => {
                    machine.as_ref().map(|machine| machine.snapshot(now))
                }
                ClientKind::Invite(_) => None,
            },
        }
    }

    /// Takes a snapshot of an INVITE transaction.
    pub(super) fn invite_snapshot(&self, now: Instant) -> Option<InviteTxSnapshot> {
        let invite = self.invite()?;
        Some(InviteTxSnapshot {
            key: self.key.clone(),
            flow: self.flow.clone(),
            request: self.request.clone(),
            purpose: self.purpose,
            ack_branch: invite.ack_branch.clone(),
            ack: match &invite.ack {
                AckState::Absent | AckState::Due => None,
                AckState::Queued(ack) | AckState::Sent(ack) => Some(ack.clone()),
            },
            given_up: invite.given_up,
            rseq: invite.rseq,
            machine: match &invite.machine {
                Some(machine) => machine.snapshot(now),
                // A queued request is stored as sent.
                None => {
                    let request = self.request.clone();
                    ClientInvite::new(RELIABLE, request, now, &mut Vec::new()).snapshot(now)
                }
            },
        })
    }

    /// Restores a non-INVITE transaction. `snapshot_at` is the snapshot's time on this node's
    /// clock.
    pub(super) fn restore(
        purpose: RequestPurpose,
        snapshot: ClientTxSnapshot,
        snapshot_at: Instant,
    ) -> Self {
        let machine = snapshot
            .machine
            .as_ref()
            .map(|machine| ClientNonInvite::restore(machine, snapshot_at));
        let kind = ClientKind::NonInvite(machine);
        Self::with_kind(
            snapshot.key,
            snapshot.method,
            snapshot.flow,
            snapshot.request,
            purpose,
            kind,
        )
    }

    /// Restores an INVITE transaction. A stored ACK counts as sent.
    pub(super) fn restore_invite(snapshot: InviteTxSnapshot, snapshot_at: Instant) -> Self {
        let machine = ClientInvite::restore(&snapshot.machine, snapshot_at);

        // A terminated transaction is in a snapshot only if it has had a 2xx whose ACK is still
        // due.
        let accepted = machine.is_accepted() || machine.is_terminated();
        let kind = ClientKind::Invite(InviteState {
            machine: Some(machine),
            ack_branch: snapshot.ack_branch,
            ack: match snapshot.ack {
                Some(ack) => AckState::Sent(ack),
                None if accepted => AckState::Due,
                None => AckState::Absent,
            },
            rseq: snapshot.rseq,
            given_up: snapshot.given_up,
            cancel_wanted: false,
        });

        Self::with_kind(
            snapshot.key,
            Method::Invite,
            snapshot.flow,
            snapshot.request,
            snapshot.purpose,
            kind,
        )
    }
}

/// Hashes a branch into a pseudo-random number that is stable across retransmissions.
#[must_use]
pub fn branch_hash(branch: &str) -> u64 {
    let mut hash = SipHasher13::new();
    hash.write(branch.as_bytes());
    hash.finish()
}

/// Builds the ACK for a non-2xx final response (RFC 3261 17.1.1.3).
fn write_ack_of(request: Bytes, response: &Message) -> Bytes {
    let Ok(invite) = Message::parse(request) else {
        return Bytes::new();
    };
    ack_of(&invite, response).build().unwrap_or_default()
}
