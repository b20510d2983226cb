//! What comes of our requests: responses, and none in time. RFC 3261 12.2.1, 13.2.2.4, 14.1.
//!
//! It says which part of the leg an outcome is for, and tells the application what is its own.

use super::Leg;
use super::client::{ClientTx, Purpose};
use super::life::Life;
use crate::dialog::offer::Open;
use crate::dialog::origin::says_the_same;
use crate::dialog::{has_sdp, is_session_refresh};
use crate::effect::{Cause, Event, OwnRequestId};
use crate::message::Message;
use crate::method::Method;
use callring_base::time::Instant;

impl Leg {
    pub(super) fn emit_request(&mut self, id: OwnRequestId, now: Instant) {
        let purpose = self.clients.emit(id, now, &mut self.out);
        if let (Some(purpose), Some(dialing)) = (purpose, self.origin.dialing_mut()) {
            dialing.on_let_out(purpose, now);
        }
    }

    pub(super) fn emit_ack(&mut self, id: OwnRequestId) {
        self.clients.emit_ack(id, &mut self.out);
        self.sweep();
    }

    /// A response whose branch is ours.
    pub fn on_response(&mut self, response: &Message, now: Instant) {
        let Some(heard) = self.clients.on_response(response, now, &mut self.out) else {
            return;
        };
        let status = response.status().unwrap_or(500);
        let (id, method) = (heard.id, heard.method);
        if status < 200 && heard.open && method == Method::Invite {
            self.send_wanted_cancel();
            self.take_back_unwanted();
            if status > 100 {
                self.on_provisional(id, response, now);
            }
        } else if heard.delivered && heard.open {
            self.on_final(id, &method, response, now);
        } else if heard.delivered {
            self.clients.repeat_ack_of(id, &mut self.out); // the peer has not got it
        }
        self.sweep();
    }

    fn on_final(&mut self, id: OwnRequestId, method: &Method, response: &Message, now: Instant) {
        let accepted = response.status().is_some_and(|status| status < 300);
        let cseq = response.cseq_number();
        let client = self.clients.find(id);
        let client_purpose = client.map(|client| client.purpose);
        if accepted && client_purpose == Some(Purpose::Dial) {
            self.on_picked_up(response, now);
        }
        let before = self.dialog.session.remote.clone();
        if accepted && is_session_refresh(method) && !self.is_overtaken(id) {
            self.dialog.on_accepted(response);
            self.on_answered(id, response);
        }
        // The application hears of no refresh, but has to know what the phone says now.
        let refreshes = client_purpose == Some(Purpose::Refresh);
        if refreshes && !says_the_same(&before, &self.dialog.session.remote) {
            self.out.tell(Event::Redescribed {
                message: response.clone(),
            });
        }
        if refreshes && accepted && *method == Method::Update {
            // The first may be lost, and whoever repeats its 2xx asks the dead.
            self.clients.repeat_ack(&mut self.out);
        }
        if accepted && *method == Method::Invite {
            // An offer in a 2xx is the application's to answer, and another way is the
            // switchboard's to find; otherwise nothing is waited for.
            let offers = self.negotiation.open() == Some(Open::TheirsInResponse(cseq));
            if client_purpose == Some(Purpose::Dial) {
                self.look_where_it_is();
            }
            if offers || self.turns().is_some() || self.is_turning() {
                self.clients.owe_ack_of(id);
            } else {
                self.requests().acknowledge(id, None);
            }
        }
        self.own_request_done(id, Some(response.clone()), now);
    }

    /// Whether an heir has described itself anew since this INVITE of the owner before: what is
    /// said to that is the newer word, though it has come first.
    fn is_overtaken(&self, id: OwnRequestId) -> bool {
        let number = |client: &ClientTx| {
            let request = client.message()?;
            has_sdp(&request).then(|| request.cseq_number())
        };
        let one = self.clients.find(id);
        let one = one.filter(|client| client.is_given_up()).and_then(number);
        one.is_some_and(|one| {
            self.clients
                .iter()
                .filter_map(number)
                .any(|other| other > one)
        })
    }

    /// The 2xx to a target refresh of ours: the answer to its offer, or an offer.
    fn on_answered(&mut self, id: OwnRequestId, response: &Message) {
        let cseq = response.cseq_number();
        let client = self.clients.find(id);
        // RFC 3261 13.2.1: a reliable provisional has answered, and an UPDATE may have come since.
        let before = client.and_then(ClientTx::invite);
        let before = before.is_some_and(|invite| invite.rseq.is_some());
        if before && self.negotiation.open() != Some(Open::Ours(cseq)) {
            return;
        }
        if client.is_some_and(ClientTx::is_described) {
            self.on_answer(cseq, id);
        } else if has_sdp(response) && client.is_some() && !before {
            self.negotiation.on_offer_in_response(cseq);
        }
    }

    /// Sends our last ACK of a 2xx again. No timer does, for the peer repeats its 2xx; but where
    /// the owner has changed it does so to an address that may be dead, and nobody knows whether
    /// the ACK that lies in the record has ever left.
    pub fn repeat_ack(&mut self) {
        self.clients.repeat_ack(&mut self.out);
    }

    /// The final outcome of a request of ours; no message if there was none in time.
    pub(super) fn own_request_done(
        &mut self,
        id: OwnRequestId,
        message: Option<Message>,
        now: Instant,
    ) {
        let status = message.as_ref().and_then(Message::status).unwrap_or(408);
        let Some(client) = self.clients.find(id) else {
            return;
        };
        let (purpose, mark, method) = (client.purpose, client.mark, client.method.clone());
        let given_up = client.is_given_up();
        if let Some(number) = client.cseq() {
            self.negotiation.on_our_request_done(number, false);
        }
        self.out.change();
        if given_up && purpose != Purpose::Dial || self.goes_again(id) {
            return;
        }
        let message = match purpose {
            Purpose::App | Purpose::Dial => message.map(|one| self.without_challenge(id, one)),
            _ => message,
        };
        match purpose {
            Purpose::Refresh => return self.refreshed(id, status, message.as_ref(), now),
            Purpose::Prack | Purpose::Cancel => return, // the INVITE's own fate decides
            Purpose::Dial => return self.on_dialled(id, message),
            Purpose::Notify => {
                return self.on_subscription_outcome(id, status, message.as_ref(), now);
            }
            Purpose::App => {}
        }
        if method == Method::Bye {
            if let Life::Ended(end) = &mut self.life {
                let was_unwanted = matches!(end.cause, Cause::Rejected | Cause::Elsewhere);
                end.shared |= message.is_some() && !was_unwanted;
            }
            return;
        }
        if method == Method::Refer {
            self.on_subscription_outcome(id, status, message.as_ref(), now);
        }
        if let Some(message) = message.as_ref().filter(|_| matches!(status, 405 | 501)) {
            self.dialog.on_unknown(&method, message);
        }
        self.out.tell(Event::Response {
            mark,
            method,
            message,
        });
        // FLOWS.md F4.4: no connection is no answer.
        let unheard = status == 408 && self.is_stranded();
        if matches!(status, 408 | 481) && !unheard {
            self.lose();
        }
    }
}
