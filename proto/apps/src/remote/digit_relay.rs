//! Passes a party's digits to its partner, in a form that the partner's endpoint accepts.
//!
//! The engine bridges the digits in RTP itself. A digit in an INFO is forwarded as an INFO, and
//! otherwise sent by the engine, which interrupts the bridge for the length of the digit.

use callring_app::{Message, Method};

use super::legs::Legs;
use super::party::PartyId;
use crate::common::{Ms, in_dialog_request};
use crate::media::dtmf::{WAITING_DIGITS_MAX, info_body, needs_info, rejects_info};

/// For how long an endpoint may retransmit the end of a digit (RFC 4733 2.5.1.4). A partner that
/// receives such a packet takes it for a digit.
const REPEAT_TIME: Ms = 400;
/// The mark of a forwarded INFO is its digit plus this number, which no other mark reaches.
const DIGIT_MARKS: u32 = 1 << 31;

impl Legs<'_> {
    /// Passes the digit of an INFO on to the party's stream and to its partner.
    pub(super) fn forward_info_digit(&mut self, party_id: PartyId, digit: char, info: &Message) {
        if let Some(stream) = &mut self.parties[party_id].main_stream {
            stream.push_digit(digit);
        }

        let Some(partner) = self.parties.partner_of(party_id) else {
            return;
        };
        let Some((id, leg)) = self.parties[partner].leg.zip(self.leg(partner)) else {
            return;
        };
        if self.settings.media && !leg.allows(&Method::Info) {
            return self.convert_digit(partner, digit);
        }

        let content_type = info.content_type().unwrap_or_default();
        let body = Some((content_type.to_owned(), info.body_bytes()));
        let request = in_dialog_request(Method::Info, Vec::new(), body);
        let mark = DIGIT_MARKS + u32::from(digit);
        self.call.at(id).request_marked(mark, request);
    }

    /// Sends the digit of a forwarded INFO in RTP, if `response` rejects that request.
    pub(super) fn on_digit_response(
        &mut self,
        party_id: PartyId,
        mark: u32,
        response: Option<&Message>,
    ) {
        let digit = mark.checked_sub(DIGIT_MARKS).and_then(char::from_u32);
        if let Some(digit) = digit.filter(|_| response.is_some_and(rejects_info)) {
            self.convert_digit(party_id, digit);
        }
    }

    /// Queues a digit for the engine to send to this party.
    fn convert_digit(&mut self, party_id: PartyId, digit: char) {
        let digits = &mut self.parties[party_id].converted_digits;
        let reason = if !self.settings.media {
            "the endpoint does not accept INFO, and there is no media engine"
        } else if digits.len() >= WAITING_DIGITS_MAX {
            "too many digits are waiting"
        } else {
            return digits.push(digit);
        };
        self.warn(reason, "a digit for a bridged leg is dropped");
    }

    /// Handles a digit that the engine has found in the party's RTP.
    pub(super) fn on_rtp_digit(&mut self, party_id: PartyId, digit: char) {
        let Some(partner) = self.parties.bridged_to(party_id) else {
            self.parties[party_id].digit_repeats_until = Some(self.now + REPEAT_TIME);
            return;
        };

        let (party, other) = (&self.parties[party_id], &self.parties[partner]);
        let is_bridged = !party.leaves_bridge_to(other) && !other.leaves_bridge_to(party);
        if is_bridged
            && !party.blocks_digits()
            && self.leg(partner).is_some_and(needs_info)
            && let Some(leg) = self.parties[partner].leg
        {
            let body = info_body(digit);
            self.call.at(leg).request(Method::Info, Vec::new(), body);
        }
    }
}
