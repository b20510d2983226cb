//! Passes a dialled party's early media (RFC 3960) to the unanswered caller, in a 183.
//!
//! The 200 must repeat the SDP of the 183 (RFC 3261 13.2.1). If that SDP is outdated by then,
//! because another target answered or the engine failed, a re-INVITE follows.

use callring_app::{Message, Reply, RequestId};

use super::legs::{ANSWER_MAX, Legs};
use super::party::PartyId;
use crate::media::sdp::{SDP, answer_for};

impl Legs<'_> {
    /// Returns the party's INVITE if a 183 with early media is due for it.
    ///
    /// The party must be the unanswered caller, whose INVITE has an offer and has had no such 183.
    /// A party that is dialled for the caller with `early_media` must have sent SDP.
    pub(super) fn awaits_early_media(&self, party_id: PartyId) -> Option<(RequestId, Message)> {
        let caller = &self.parties[party_id];
        if !caller.is_unanswered_caller() || caller.early_answer.is_some() {
            return None;
        }

        let has_source = self.parties.iter().any(|party| {
            party.partner == Some(caller.number)
                && party.passes_early_media
                && party.has_early_media()
        });
        if !has_source {
            return None;
        }

        self.leg(party_id)?
            .open_invite()
            .filter(|(_, invite)| !invite.sdp().is_empty())
    }

    /// Sends a 183 with this SDP answer to the caller.
    pub(super) fn start_early_media(&mut self, party_id: PartyId, id: RequestId, answer: String) {
        let caller = &mut self.parties[party_id];
        if let Some(leg) = caller.leg {
            let reply = Reply::new(183).body(SDP, answer.clone());
            self.call.at(leg).respond(id, reply);
            caller.early_answer = Some(answer);
            // The engine plays any ringback from now on. A later 180 is suppressed, because it
            // would make the UA play its own.
            caller.has_rung |= self.settings.media;
        }
    }

    /// Handles a provisional response from a party that is dialled for another party.
    pub(super) fn pass_progress(&mut self, party_id: PartyId, sdp: &[u8]) {
        let Some(partner) = self.parties.partner_of(party_id) else {
            return;
        };
        if !self.parties[party_id].passes_early_media || sdp.is_empty() {
            return self.ring();
        }

        match self.awaits_early_media(partner) {
            // The 183 is sent when the engine has answered the caller's offer.
            Some(_) if self.settings.media => {}
            // Without an engine, the callee's SDP serves as the answer if it fits the offer.
            Some((id, invite)) => match answer_for(sdp, invite.sdp()) {
                Some(answer) if answer.len() <= ANSWER_MAX => {
                    self.start_early_media(partner, id, answer);
                }
                _ => self.ring(),
            },
            // The caller has early media already.
            None if self.parties[partner].early_answer.is_some() => {}
            None => self.ring(),
        }
    }

    /// Sends the 200 to a caller that has early media, once a command has requested that the call
    /// be answered.
    pub(super) fn confirm_early_media(&mut self, party_id: PartyId) {
        if self.parties[party_id].sdp.request.is_some()
            && let Some(answer) = self.parties[party_id].early_answer.take()
        {
            self.respond_with_sdp(party_id, answer);
            self.parties[party_id].sdp.mark_stale();
        }
    }
}
