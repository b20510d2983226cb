//! Ends a transfer that a party has requested with a REFER, and lets its target take the place of
//! the transferor.
//!
//! The target is normally a new leg for the application. In a room and in a TwiML call it is the
//! transferor's *successor* instead: it has the same name and the same seat, and the application
//! gets no events of the change. Otherwise the transferor's hang-up would end the `Dial` or the
//! room.

use callring_app::Command;
use callring_base::cdr::{CdrTransfer, TransferKind};

use super::legs::Legs;
use super::party::{FAILED, PartyId};
use super::party_stream::{Membership, RingingSeat, Stream};
use super::stream_end_cause::StreamEnd;
use crate::common::Ms;
use crate::media::commands::LineId;
use crate::media::conference::Participant;
use crate::routing::dialler::internal::is_internal_leg;

/// How long a superseded transferor has to hang up after a completed transfer.
const RELEASE_DELAY: Ms = 4_000;

impl Legs<'_> {
    /// Gives a party that is being dialled the name of the transferor and its seat in a room.
    /// `seat_id` identifies the stream to that room until the answer.
    pub(super) fn supersede(&mut self, transferor: PartyId, target: PartyId, seat_id: LineId) {
        let former = &mut self.parties[transferor];
        former.is_superseded = true;
        let name = former.cdr.leg.clone();
        let is_held = former.is_held && former.room().is_some();
        let stream = former.main_stream.clone();
        if let Some(membership) = former.membership_mut() {
            membership.ends_on_exit = false;
        }

        let stream = stream.and_then(|stream| self.successor_stream(stream, seat_id));
        let successor = &mut self.parties[target];
        successor.cdr.leg = name;
        successor.is_successor = true;
        successor.is_held = is_held;
        successor.passes_early_media = stream.is_some();
        successor.main_stream = stream;
    }

    /// Returns a stream to the same room with the same options, unless `stream` goes to no room.
    fn successor_stream(&mut self, stream: Stream, seat_id: LineId) -> Option<Stream> {
        let former = stream.room?;
        let membership = Membership {
            participant: Participant {
                number: self.numbers.next(),
                prompt: None,
                bot: None,
                changes: Vec::new(),
                is_link: false,
                ..former.participant
            },
            music: former.music,
            ends_on_exit: former.ends_on_exit,
            ringing: Some(RingingSeat {
                id: seat_id,
                ..RingingSeat::default()
            }),
            ..Membership::default()
        };

        Some(Stream {
            number: self.numbers.next(),
            began: None,
            digits: String::new(),
            id: None,
            room: Some(Box::new(membership)),
            ..stream
        })
    }

    /// Completes the transfer for which this party was dialled, if any, because it has answered.
    pub(super) fn on_referral_answered(&mut self, party_id: PartyId) {
        let transferor = self.report_referral(party_id, 200);

        let party = &mut self.parties[party_id];
        if !std::mem::take(&mut party.is_successor) {
            return;
        }
        let is_link = party
            .leg
            .is_some_and(|leg| is_internal_leg(&self.call, leg));
        if let Some(membership) = party.membership_mut() {
            membership.participant.is_link = is_link;
        }

        if let Some(transferor) = transferor {
            self.end_main_stream(transferor, StreamEnd::Left);
            let former = &mut self.parties[transferor];
            former.is_hangup_pending = true;
            former.audible_until = Some(self.now + RELEASE_DELAY);
        }
    }

    /// Fails the transfer for which this party was dialled, if any, because it ends with `cause`.
    pub(super) fn on_referral_failed(&mut self, party_id: PartyId, cause: &str) {
        let party = &self.parties[party_id];
        let status = match party.cdr.status {
            // The attempt has ended without a failure response.
            ..300 => 487,
            status => status,
        };
        let is_successor = party.is_successor;
        let transferor = self.report_referral(party_id, status);

        match transferor {
            Some(transferor) if cause == FAILED && is_successor => {
                self.reinstate(transferor, party_id);
            }
            // The application has hung up the leg of that name, or the transferee has left.
            Some(transferor) if is_successor => return self.hang_up(transferor),
            Some(_) => {}
            // The transferor has left without ending its room, which its successor does now.
            None if is_successor => {
                if let Some(stream) = &mut self.parties[party_id].main_stream {
                    stream.began.get_or_insert(self.now);
                }
            }
            None => {}
        }

        // The transferor gets its former partner back.
        if let Some(transferor) = transferor
            && let Some(waiting) = self.parties.partner_of(party_id)
            && self.parties[waiting].partner.is_none()
        {
            self.join(transferor, waiting);
        }
    }

    /// Reverts [`Self::supersede`].
    fn reinstate(&mut self, transferor: PartyId, target: PartyId) {
        let failed = &mut self.parties[target];
        failed.is_superseded = true;
        let ends_on_exit = failed.membership().is_some_and(|room| room.ends_on_exit);

        let party = &mut self.parties[transferor];
        party.is_superseded = false;
        if let Some(membership) = party.membership_mut() {
            membership.ends_on_exit = ends_on_exit;
        }
    }

    /// Notifies the sender of the REFER for which this party was dialled, and adds the outcome to
    /// the CDR. Returns that sender, unless it has left.
    fn report_referral(&mut self, party_id: PartyId, status: u16) -> Option<PartyId> {
        let party = &mut self.parties[party_id];
        let replaced_dialog = party.replaces.take();
        let other_call = party.internal_target.take();
        let joins_call = other_call.is_some_and(|target| !target.is_application());
        let kind = if replaced_dialog.is_some() || joins_call {
            TransferKind::Attended
        } else {
            TransferKind::Blind
        };

        let referrer = party.referrer.take()?;
        let uris = party.referral_uris.take().unwrap_or_default();
        let record = CdrTransfer::new(kind, &uris.by, &uris.to, status);
        self.call.push_command(Command::Transfer(Box::new(record)));

        let transferor = self.parties.by_number(referrer.party)?;
        let leg = self.parties[transferor].leg?;
        let line = format!("SIP/2.0 {status} {}", callring_sip::status::reason(status));
        let is_final = true;
        self.call.at(leg).notify(referrer.cseq, &line, is_final);
        Some(transferor)
    }
}
