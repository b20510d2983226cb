//! Tracks one SIP transaction on a connection: what the UA sent that must be redelivered inside the
//! cluster, and what has already been written to it.
//!
//! To *redeliver* a message is to route it to the call's owner again, in place of the
//! retransmission that a UA on a connection does not send (FLOWS.md F1.2). The UA's requests, and
//! its failure responses to an INVITE, are redelivered on a timer. Its other replies are
//! redelivered when the owner retransmits the message that they reply to.

use bytes::Bytes;

use super::transaction_table::DialogQueueId;
use callring_base::flow::Flow;
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};
use callring_sip::header::HeaderName;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::transaction::timer::Retransmit;

/// How long an INVITE is tracked: Timer C (RFC 3261 16.6) plus a margin.
const INVITE_LIFETIME: Duration = Duration::from_mins(4);

/// Our role in the transaction, and its progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// The UA sent the request.
    Server {
        last_response: ResponseState,
        /// The UA itself has retransmitted, so the response is written again.
        retransmitted: bool,
    },
    /// We sent the request.
    Client {
        /// The UA's latest status code, or 0.
        status: u16,
        /// Whether our ACK for its failure response has been written.
        acked: bool,
        /// How often the connection that carried the request has closed.
        disconnects: u8,
        /// Whether the request must be written once more.
        must_rewrite: bool,
    },
}

/// What happens to our request when its connection closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DisconnectOutcome {
    /// It already has a final response.
    Completed,
    /// Its next retransmission is written to the next connection, once.
    Rewrite,
    /// It has a provisional response. The final one will arrive on the next connection, if there is
    /// one.
    AwaitsFinalResponse,
    /// It cannot be delivered.
    Lost,
}

/// What to do with a message that the call's owner sends in a transaction.
pub(super) struct Disposition {
    /// Whether to write it to the connection.
    pub(super) must_write: bool,
    /// Whether it is a response that has not been written before.
    pub(super) is_new_response: bool,
}

/// The latest response written to the UA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResponseState {
    Nothing,
    /// The hash of the newest provisional response.
    Provisional(u128),
    Final,
}

/// One transaction on a connection. It bridges the reliable connection and the lossy path to the
/// call's owner.
#[derive(Debug)]
pub(super) struct StreamTransaction {
    pub(super) flow: Flow,
    role: Role,
    is_invite: bool,
    /// The UA's latest message. Empty if there is none or the owner has processed it.
    pub(super) received: Bytes,
    /// When that message is next redelivered.
    retransmit: Option<Retransmit>,
    /// When redelivery stops.
    redeliver_until: Instant,
    /// When the transaction is forgotten.
    pub(super) expires_at: Instant,
    /// The time under which the transaction is listed in the table's deadline index.
    pub(super) deadline: Instant,
    /// The dialog queue that the request is in, at the head or waiting.
    pub(super) queue: Option<DialogQueueId>,
    /// Whether the request is behind another in that queue.
    is_queued: bool,
}

impl StreamTransaction {
    fn new(flow: &Flow, role: Role, method: &Method, now: Instant) -> Self {
        let is_invite = *method == Method::Invite;
        let lifetime = if is_invite { INVITE_LIFETIME } else { T1_X64 };
        Self {
            flow: flow.clone(),
            role,
            is_invite,
            received: Bytes::new(),
            retransmit: None,
            redeliver_until: now + T1_X64,
            expires_at: now + lifetime,
            deadline: now,
            queue: None,
            is_queued: false,
        }
    }

    /// Creates the transaction for a UA's request. If it `is_queued` in its dialog's queue, it is
    /// not delivered yet.
    pub(super) fn server(
        flow: &Flow,
        request: &Message,
        queue: Option<DialogQueueId>,
        is_queued: bool,
        now: Instant,
    ) -> Self {
        let role = Role::Server {
            last_response: ResponseState::Nothing,
            retransmitted: false,
        };

        let mut transaction = Self::new(flow, role, request.method(), now);
        transaction.received = request.bytes().clone();
        transaction.retransmit = (!is_queued).then(|| Retransmit::start(now));
        transaction.queue = queue;
        transaction.is_queued = is_queued;
        transaction
    }

    /// Creates the transaction for our request.
    pub(super) fn client(flow: &Flow, request: &Message, now: Instant) -> Self {
        let role = Role::Client {
            status: 0,
            acked: false,
            disconnects: 0,
            must_rewrite: false,
        };
        Self::new(flow, role, request.method(), now)
    }

    /// Returns whether a final response, or the ACK for a failure response, is outstanding.
    pub(super) fn is_open(&self) -> bool {
        match self.role {
            Role::Server { last_response, .. } => last_response != ResponseState::Final,
            Role::Client { status, acked, .. } => {
                status < 200 || (status >= 300 && !acked && self.retransmit.is_some())
            }
        }
    }

    /// Returns whether this is an INVITE from the UA that has no final response yet.
    pub(super) fn is_unanswered_invite(&self) -> bool {
        self.is_invite && matches!(self.role, Role::Server { .. }) && self.is_open()
    }

    /// Returns whether this is an INVITE from the UA that has reached its call.
    pub(super) fn is_proceeding_invite(&self) -> bool {
        let Role::Server { last_response, .. } = self.role else {
            return false;
        };
        self.is_invite && matches!(last_response, ResponseState::Provisional(_))
    }

    /// Handles a further message from the UA. Returns whether to deliver it now.
    pub(super) fn on_received(&mut self, message: &Message, now: Instant) -> bool {
        match &mut self.role {
            Role::Server { last_response, .. } if *message.method() == Method::Ack => {
                // The owner retransmits its failure response until this ACK gets through.
                if *last_response == ResponseState::Final {
                    self.received = message.bytes().clone();
                }
                true
            }
            Role::Server { retransmitted, .. } => {
                *retransmitted = true;
                !self.is_queued
            }
            Role::Client { status, acked, .. } => {
                let received_status = message.status().unwrap_or_default();
                // A provisional response never replaces the final one.
                if *status < 200 || received_status >= 200 {
                    *status = received_status;
                    *acked = false;
                    self.received = message.bytes().clone();
                }
                if received_status >= 200 {
                    self.expires_at = now + T1_X64;
                    self.redeliver_until = self.expires_at;
                }

                // On a connection the UA does not retransmit a failure response (RFC 3261 17.2.1),
                // so it is redelivered here. The UA retransmits a 2xx itself (13.3.1.4), and our
                // own retransmissions trigger all other redeliveries.
                if received_status >= 300 && *message.method() == Method::Invite {
                    self.retransmit = Some(Retransmit::start(now));
                }
                true
            }
        }
    }

    /// Handles a retransmission of our request, or our ACK for a failure response. Returns
    /// whether to write it. If not, the UA's reply is redelivered to the owner instead.
    pub(super) fn on_send_request(&mut self, method: &Method) -> bool {
        match &mut self.role {
            Role::Client { acked, .. } if *method == Method::Ack => {
                self.retransmit = None;
                let is_first = !std::mem::replace(acked, true);
                if is_first {
                    self.received = Bytes::new();
                }
                is_first
            }
            Role::Client { must_rewrite, .. } => std::mem::take(must_rewrite),
            Role::Server { .. } => false,
        }
    }

    /// Handles the close of the connection that carried our request. `was_established` is false if
    /// it was never established.
    pub(super) fn on_disconnect(&mut self, was_established: bool) -> DisconnectOutcome {
        let Role::Client {
            status,
            disconnects,
            must_rewrite,
            ..
        } = &mut self.role
        else {
            return DisconnectOutcome::Completed;
        };
        if *status >= 200 {
            return DisconnectOutcome::Completed;
        }

        // A request is given a second connection, but no third (FLOWS.md F6.4).
        *disconnects = disconnects.saturating_add(1);
        if !was_established || *disconnects > 1 {
            return DisconnectOutcome::Lost;
        }

        *must_rewrite = true;
        if *status == 0 {
            DisconnectOutcome::Rewrite
        } else {
            DisconnectOutcome::AwaitsFinalResponse
        }
    }

    /// Handles our response, which may be a retransmission. `hash` is the response's hash.
    pub(super) fn on_send_response(
        &mut self,
        response: &Message,
        hash: u128,
        now: Instant,
    ) -> Disposition {
        let Role::Server {
            last_response,
            retransmitted,
        } = self.role
        else {
            return Disposition {
                must_write: false,
                is_new_response: false,
            };
        };

        let status = response.status().unwrap_or_default();
        let is_provisional = status < 200;
        // Reliable 1xx and 2xx to INVITE are always written. The UA then repeats a PRACK or ACK
        // that was lost inside the cluster.
        let always_written = if is_provisional {
            response.lists(HeaderName::Require, "100rel")
        } else {
            status < 300 && *response.method() == Method::Invite
        };
        let is_new = match last_response {
            ResponseState::Nothing => true,
            ResponseState::Provisional(last) => !is_provisional || (status > 100 && last != hash),
            ResponseState::Final => false,
        };
        let must_write = is_new || always_written || retransmitted;

        let last_response = if !is_new {
            last_response
        } else if is_provisional {
            ResponseState::Provisional(hash)
        } else {
            ResponseState::Final
        };
        self.role = Role::Server {
            last_response,
            retransmitted: retransmitted && !must_write,
        };
        if is_new && !is_provisional {
            self.received = Bytes::new();
            self.retransmit = None;
            self.expires_at = now + T1_X64;
        }

        Disposition {
            must_write,
            is_new_response: is_new,
        }
    }

    /// Starts delivery of a request that has reached the head of its dialog's queue.
    pub(super) fn start(&mut self, now: Instant) {
        self.is_queued = false;
        self.retransmit = Some(Retransmit::start(now));
    }

    /// Returns whether redelivery is due, and backs off the timer.
    pub(super) fn poll_redelivery(&mut self, now: Instant) -> bool {
        match &mut self.retransmit {
            Some(timer) if timer.at > now => false,
            Some(timer) if self.redeliver_until > now => {
                timer.double_to_t2(now);
                true
            }
            timer => {
                *timer = None;
                false
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Instant {
        self.retransmit
            .as_ref()
            .map_or(self.expires_at, |timer| timer.at.min(self.expires_at))
    }

    /// Returns whether there is a reply to redeliver for our retransmission: the UA's response, or
    /// its ACK for our failure response. The UA's request has its own timer.
    pub(super) fn has_reply(&self) -> bool {
        let is_open = match self.role {
            Role::Server { last_response, .. } => last_response != ResponseState::Final,
            Role::Client { .. } => false,
        };
        !is_open && !self.received.is_empty()
    }
}
