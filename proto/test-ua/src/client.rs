//! The UAC side of the test user agent: handles responses and sends ACKs (RFC 3261 12.1.2,
//! 12.2.1.2, 13.2.2.4, 17.1).

use std::net::SocketAddr;
use std::time::Duration;

use super::agent::Agent;
use super::call::{AckRule, CallNo, CallState, End};
use super::messages;
use super::transaction::{ClientTransaction, FinalResponse, Outcome, TransactionNo, client_key};
use callring_sip::digest::ChallengeOutcome;
use callring_sip::write::ack_of;
use callring_sip::{HeaderName, Message, Method};

impl Agent {
    pub(super) fn on_response(
        &mut self,
        now: Duration,
        source: SocketAddr,
        status: u16,
        message: Message,
    ) -> Option<CallNo> {
        let Some(no) = self.transaction_of(&message) else {
            return self.by_call_id.get(message.call_id()).copied();
        };
        let exchange = &mut self.exchanges[no.0];
        let call = exchange.call;
        if status < 200 {
            if exchange.outcome.is_none() {
                exchange.provisional.push((now, status));
                self.on_provisional(call, &message);
            }
            return Some(call);
        }
        let first = !matches!(exchange.outcome, Some(Outcome::Answered(_)));
        if first {
            exchange.outcome = Some(Outcome::Answered(Box::new(FinalResponse {
                at: now,
                source,
                status,
                message: message.clone(),
            })));
            self.on_final(now, source, no, status, &message);
        } else if exchange.method == Method::Invite {
            // Acknowledge each retransmission (RFC 3261 13.2.2.4, 17.1.1.2).
            let ack = exchange.ack.clone();
            if let Some((to, bytes)) = ack {
                let dialog = &self.calls[call.0];
                // A 2xx from another address comes from the successor of a failed node.
                let has_moved = dialog.media.is_some()
                    && dialog.answered.is_some_and(|(_, first)| first != source);
                let follows = status < 300 && (dialog.ack == AckRule::Source || has_moved);
                let to = if follows { source } else { to };
                self.send(to, bytes, Some(call));
            }
        }
        Some(call)
    }

    /// The client transaction that a response matches (RFC 3261 17.1.3).
    pub(super) fn transaction_of(&self, response: &Message) -> Option<TransactionNo> {
        let key = client_key(response.branch()?, response.method());
        let no = *self.clients.get(&*key)?;
        (self.exchanges[no.0].method == *response.method()).then_some(no)
    }

    fn on_provisional(&mut self, no: CallNo, message: &Message) {
        let call = &mut self.calls[no.0];
        if call.media.is_some() {
            call.record_sdp(message);
        }
        if message.to_tag().is_some() && call.state == CallState::Calling {
            call.state = CallState::Ringing;
            if self.strict {
                call.remote_tag = message.to_tag().map(str::to_owned);
            }
        }
    }

    fn on_final(
        &mut self,
        now: Duration,
        source: SocketAddr,
        no: TransactionNo,
        status: u16,
        message: &Message,
    ) {
        let (call_no, method) = {
            let exchange = &self.exchanges[no.0];
            (exchange.call, exchange.method.clone())
        };
        let call = &mut self.calls[call_no.0];
        let starts = matches!(call.state, CallState::Calling | CallState::Ringing);
        if status < 300 {
            call.record_sdp(message);
            if method == Method::Invite && starts {
                call.state = CallState::Answered;
                call.answered = Some((now, source));
                call.remote_tag = message.to_tag().map(str::to_owned);
                call.remote = message
                    .header(HeaderName::To)
                    .unwrap_or_default()
                    .to_owned();
                call.routes = messages::routes(message);
            }
            // RFC 3261 12.2.1.2 and RFC 3311 5.1: target refreshes.
            if matches!(method, Method::Invite | Method::Update)
                && let Some(contact) = message.contact()
            {
                contact.uri.as_str().clone_into(&mut call.target);
            }
            if method == Method::Bye {
                call.state = CallState::Ended(End::Local);
            }
            if method == Method::Invite && call.ack != AckRule::Wait {
                self.ack_success(no, source);
            }
            return;
        }
        if method == Method::Invite {
            self.ack_failure(no, message);
        }
        if matches!(status, 401 | 407) && self.retry_with_credentials(now, no, message) {
            return;
        }
        let call = &mut self.calls[call_no.0];
        if starts && method == Method::Invite {
            call.state = CallState::Ended(End::Refused(status));
        } else if matches!(status, 408 | 481) && call.state == CallState::Answered {
            // RFC 3261 12.2.1.2.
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
        } = self.exchanges[no.0];
        let digest = self.calls[call.0].digest.as_mut();
        if digest.is_none_or(|digest| digest.hear(challenge) != ChallengeOutcome::Asked) {
            return false;
        }
        let method = self.exchanges[no.0].method.clone();
        let retry = self.request(now, call, method, to);
        // The caller sees both transactions as one request.
        self.exchanges[retry.0].sent_at = sent_at;
        self.exchanges[no.0].retry = Some(retry);
        true
    }

    /// Acknowledges a 2xx in a new transaction, with the INVITE's CSeq number (RFC 3261 13.2.2.4).
    pub(super) fn ack_success(&mut self, no: TransactionNo, source: SocketAddr) {
        let branch = self.new_branch();
        let exchange = &mut self.exchanges[no.0];
        let call = &self.calls[exchange.call.0];
        let to = match call.ack {
            AckRule::Same => exchange.to,
            AckRule::To(to) => to,
            AckRule::Source => source,
            AckRule::Wait => return,
        };
        let bytes = messages::request(
            self.addresses,
            call,
            &Method::Ack,
            exchange.cseq,
            &branch,
            &[],
        );
        exchange.ack = Some((to, bytes.clone()));
        let call = exchange.call;
        self.send(to, bytes, Some(call));
    }

    /// Acknowledges a 3xx-6xx in the INVITE's transaction, to the same destination (RFC 3261
    /// 17.1.1.3).
    fn ack_failure(&mut self, no: TransactionNo, response: &Message) {
        let exchange = &mut self.exchanges[no.0];
        let invite = Message::parse(exchange.request.clone()).expect("our own INVITE can be read");
        let bytes = ack_of(&invite, response)
            .build()
            .expect("an ACK repeats what was read from messages");
        exchange.ack = Some((exchange.to, bytes.clone()));
        let (to, call) = (exchange.to, exchange.call);
        self.send(to, bytes, Some(call));
    }
}
