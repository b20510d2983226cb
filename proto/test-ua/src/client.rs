//! The UAC side of the test user agent: handles responses and sends ACKs (RFC 3261 12.1.2,
//! 12.2.1.2, 13.2.2.4, 17.1).

use std::net::SocketAddr;
use std::time::Duration;

use callring_sip::digest::ChallengeOutcome;
use callring_sip::write::ack_of;
use callring_sip::{HeaderName, Message, Method};

use super::agent::Agent;
use super::call::{AckRule, Call, CallNo, CallState, End};
use super::messages;
use super::transaction::{
    ClientTransaction, FinalResponse, Outcome, SentAck, TransactionNo, client_key,
};

impl Agent {
    /// Handles a response, and returns the call that it belongs to.
    pub(super) fn on_response(
        &mut self,
        now: Duration,
        source: SocketAddr,
        status: u16,
        message: Message,
    ) -> Option<CallNo> {
        let Some(no) = self.transaction_of(&message) else {
            // A stray response is ignored, but is still attributed to its call.
            return self.by_call_id.get(message.call_id()).copied();
        };

        let transaction = &mut self.transactions[no.0];
        let call = transaction.call;
        if status < 200 {
            if transaction.outcome.is_none() {
                transaction.provisional.push((now, status));
                self.on_provisional(call, &message);
            }
            return Some(call);
        }

        let is_first_final = !matches!(transaction.outcome, Some(Outcome::Answered(_)));
        if is_first_final {
            transaction.outcome = Some(Outcome::Answered(Box::new(FinalResponse {
                at: now,
                source,
                status,
                message: message.clone(),
            })));
            if status < 300 {
                self.on_success(now, source, no, &message);
            } else {
                self.on_failure(now, no, status, &message);
            }
        } else if transaction.method == Method::Invite {
            self.repeat_ack(no, source, status);
        }

        Some(call)
    }

    /// Acknowledges a retransmitted final response, if the first one has been acknowledged (RFC
    /// 3261 13.2.2.4, 17.1.1.2).
    fn repeat_ack(&mut self, no: TransactionNo, source: SocketAddr, status: u16) {
        let transaction = &self.transactions[no.0];
        let Some(SentAck {
            to: previous_destination,
            bytes: ack,
        }) = transaction.ack.clone()
        else {
            return;
        };

        // A 2xx from another address comes from the successor of a failed node.
        let call = &self.calls[transaction.call.0];
        let has_moved = call.media.is_some()
            && call
                .answered
                .is_some_and(|(_, first_source)| first_source != source);
        let follows_source = status < 300 && (call.ack == AckRule::Source || has_moved);

        let to = if follows_source {
            source
        } else {
            previous_destination
        };
        self.send(to, ack, Some(transaction.call));
    }

    /// The client transaction that a response matches (RFC 3261 17.1.3).
    pub(super) fn transaction_of(&self, response: &Message) -> Option<TransactionNo> {
        let key = client_key(response.branch()?, response.method());
        let no = *self.client_transactions.get(&*key)?;
        let has_same_method = self.transactions[no.0].method == *response.method();
        has_same_method.then_some(no)
    }

    fn on_provisional(&mut self, no: CallNo, message: &Message) {
        let call = &mut self.calls[no.0];
        if call.media.is_some() {
            call.record_sdp(message);
        }

        if message.to_tag().is_some() && call.state == CallState::Calling {
            call.state = CallState::Ringing;
            if self.is_strict {
                call.remote_tag = message.to_tag().map(str::to_owned);
            }
        }
    }

    /// Handles a transaction's first final response, if it is a 2xx.
    fn on_success(
        &mut self,
        now: Duration,
        source: SocketAddr,
        no: TransactionNo,
        response: &Message,
    ) {
        let transaction = &self.transactions[no.0];
        let method = &transaction.method;
        let call = &mut self.calls[transaction.call.0];
        call.record_sdp(response);

        if *method == Method::Invite && is_being_set_up(call) {
            call.state = CallState::Answered;
            call.answered = Some((now, source));
            call.remote_tag = response.to_tag().map(str::to_owned);
            call.remote = response
                .header(HeaderName::To)
                .unwrap_or_default()
                .to_owned();
            call.routes = messages::routes(response);
        }

        // INVITE and UPDATE refresh the target (RFC 3261 12.2.1.2, RFC 3311 5.1).
        if matches!(method, Method::Invite | Method::Update)
            && let Some(contact) = response.contact()
        {
            contact.uri.as_str().clone_into(&mut call.target);
        }

        if *method == Method::Bye {
            call.state = CallState::Ended(End::Local);
        }
        if *method == Method::Invite && call.ack != AckRule::Wait {
            self.ack_success(no, source);
        }
    }

    /// Handles a transaction's first final response, if it is a 3xx-6xx.
    fn on_failure(&mut self, now: Duration, no: TransactionNo, status: u16, response: &Message) {
        let is_invite = self.transactions[no.0].method == Method::Invite;
        if is_invite {
            self.ack_failure(no, response);
        }
        if matches!(status, 401 | 407) && self.retry_with_credentials(now, no, response) {
            return;
        }

        let call = &mut self.calls[self.transactions[no.0].call.0];
        if is_invite && is_being_set_up(call) {
            call.state = CallState::Ended(End::Refused(status));
        } else if matches!(status, 408 | 481) && call.state == CallState::Answered {
            // These responses end the dialog (RFC 3261 12.2.1.2).
            call.state = CallState::Ended(End::Lost(status));
        }
    }

    /// Retries a challenged request with credentials (RFC 3261 22.2), and returns whether it did.
    fn retry_with_credentials(
        &mut self,
        now: Duration,
        no: TransactionNo,
        challenge: &Message,
    ) -> bool {
        let ClientTransaction {
            call, to, sent_at, ..
        } = self.transactions[no.0];
        let Some(digest) = &mut self.calls[call.0].digest else {
            return false;
        };
        // Retry only if the digest client has accepted the challenge.
        if digest.on_challenge(challenge) != ChallengeOutcome::Asked {
            return false;
        }

        let method = self.transactions[no.0].method.clone();
        let retry = self.request(now, call, method, to);

        // The caller sees both transactions as one request.
        self.transactions[retry.0].sent_at = sent_at;
        self.transactions[no.0].retry = Some(retry);
        true
    }

    /// Acknowledges a 2xx in a new transaction, with the INVITE's CSeq number (RFC 3261 13.2.2.4).
    pub(super) fn ack_success(&mut self, no: TransactionNo, source: SocketAddr) {
        let branch = self.new_branch();
        let transaction = &mut self.transactions[no.0];
        let call = &self.calls[transaction.call.0];
        let to = match call.ack {
            AckRule::Same => transaction.to,
            AckRule::To(to) => to,
            AckRule::Source => source,
            AckRule::Wait => return,
        };

        let bytes = messages::request(
            self.addresses,
            call,
            &Method::Ack,
            transaction.cseq,
            &branch,
            &[],
        );

        transaction.ack = Some(SentAck {
            to,
            bytes: bytes.clone(),
        });
        let call = transaction.call;
        self.send(to, bytes, Some(call));
    }

    /// Acknowledges a 3xx-6xx in the INVITE's transaction, to the same destination (RFC 3261
    /// 17.1.1.3).
    fn ack_failure(&mut self, no: TransactionNo, response: &Message) {
        let transaction = &mut self.transactions[no.0];
        let invite =
            Message::parse(transaction.request.clone()).expect("our own INVITE can be read");
        let bytes = ack_of(&invite, response)
            .build()
            .expect("an ACK repeats what was read from messages");

        transaction.ack = Some(SentAck {
            to: transaction.to,
            bytes: bytes.clone(),
        });
        let ClientTransaction { to, call, .. } = *transaction;
        self.send(to, bytes, Some(call));
    }
}

/// Whether the call's initial INVITE has had no final response.
fn is_being_set_up(call: &Call) -> bool {
    matches!(call.state, CallState::Calling | CallState::Ringing)
}
