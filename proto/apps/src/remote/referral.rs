//! Executes a REFER that a bridged UA sends to a webhook application's call (RFC 3515, RFC 5589).
//!
//! The sender of the REFER is the *transferor*, and the party that it is bridged to is the
//! *transferee*. callring does not forward the REFER. It ends the bridge, and dials the target for
//! the transferee with an ordinary `dial` command. `referral_outcome` later sends the NOTIFY with
//! the outcome, and restores the bridge if the target has not answered. If the transferor is in a
//! room, the target takes its seat there.
//!
//! In an attended transfer, the transferor has a second call, with the *consulted party*, and names
//! that call's dialog in Replaces. If the dialog is one of this cluster's, there are three steps
//! (SIP.md S7):
//!
//! 1. The REFER stays unanswered as a [`PendingReferral`], and a signal asks the second call for
//!    the consulted party's dialog.
//! 2. That call responds. If it has no result, or the lookup times out, the REFER continues as a
//!    blind transfer.
//! 3. The consulted party is dialled. If possible, the INVITE goes to the second call over an
//!    *internal dialog*, which stays inside the cluster, and that call puts the new leg in the
//!    transferor's place. Otherwise it goes to the party's UA with Replaces, or to the party's URI.

use callring_app::{Message, Reply, RequestId};
use callring_sip::Uri;

use super::arguments::{Name, is_uri};
use super::commands::{Command, Dial, Verb};
use super::context::EventContext;
use super::events::{AppEvent, truncate};
use super::inbox::InboxEntry;
use super::party::{Party, PartyId, PendingReferral, ReferralUris, Referrer};
use super::referral_target::{Reach, Resolved};
use super::replacement;
use crate::common::{header_uri, ms, retry_later};
use crate::routing::dialler::internal::InternalTarget;
use crate::routing::dialog_id::{DialogLocation, DialogRef, USER_TO_USER, refer_to_fields};
use crate::routing::dialog_lookup;
use crate::routing::dialog_lookup::{
    DialogQuery, FoundDialog, LOOKUP_TIMEOUT, LookupSignal, Requester, is_participant,
};

/// What is dialled for a REFER.
struct Destination {
    /// The URI that the application and the CDR show.
    to: String,
    /// The targets, and the header fields of their route and of the REFER.
    dial: Dial,
    /// The call that has the consulted party, or the application that is among the targets.
    internal: Option<InternalTarget>,
    /// The consulted party's dialog, if its UA is dialled directly.
    dialog: Option<DialogLocation>,
}

impl Destination {
    /// Returns whether there is a target, and the values from the REFER are safe to send and store.
    fn is_valid(&self) -> bool {
        let to = &self.to;
        let is_plain_uri = is_uri(to) && !to.contains('?');
        let is_too_long = truncate(to) != to;
        let has_control_character = self
            .dial
            .headers
            .0
            .iter()
            .any(|(_, value)| value.contains(char::is_control));

        !self.dial.to.0.is_empty() && is_plain_uri && !is_too_long && !has_control_character
    }
}

/// Whether the response to a REFER must wait for a lookup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    Started,
    /// The REFER names no dialog of this cluster, or the call may not transfer anyway.
    NotNeeded,
}

/// Returns the command that dials the target, and joins it to `transferee`. A transferor in a room
/// has no transferee.
fn dial_command(transferor: &Party, transferee: Option<&Party>, mut dial: Dial) -> Command {
    if let Some(transferee) = transferee {
        dial.join = Some(Name(transferee.name().to_owned()));
        // A transferee that would stay after the transferor's hang-up also stays after the
        // target's.
        if transferee.outlived_partners.contains(&transferor.number) {
            dial.keep.0.push(transferee.name().to_owned());
        }
    }

    Command {
        verb: Verb::Dial(dial),
        leg: None,
    }
}

/// Returns whether a participant transfers its room to the number by which it has entered that
/// room, which would feed the room's audio back into it.
fn leads_to_own_room(transferor: &Party, to: &str) -> bool {
    let user = |uri| Uri::parse(uri).ok().and_then(|uri| uri.user_text());
    transferor.room().is_some() && transferor.cdr.incoming && user(&transferor.cdr.to) == user(to)
}

impl EventContext<'_> {
    /// Handles a REFER from the party. The response is delayed if the dialog in its
    /// Replaces must be looked up.
    pub(super) fn on_refer(&mut self, party_id: PartyId, id: RequestId, refer: &Message) {
        if !self.may_refer(party_id) {
            let reason = "the party is not a dialled agent, and `refer_from` does not allow it";
            self.legs().warn(reason, "REFER declined");
            return self.call.respond(id, Reply::new(603));
        }
        if self.state.parties[party_id].pending_referral.is_some() {
            return self.call.respond(id, retry_later());
        }

        // If no target is allowed, the REFER is declined without a lookup.
        let lookup = if self.reach_of(party_id) == Reach::Nothing {
            Lookup::NotNeeded
        } else {
            self.start_lookup(party_id, id, refer)
        };
        if lookup == Lookup::NotNeeded {
            let reply = self.transfer(party_id, refer, None);
            self.call.respond(id, reply);
        }
    }

    /// Queries the call that has the dialog which the REFER names, if that is in this cluster.
    fn start_lookup(&mut self, party_id: PartyId, id: RequestId, refer: &Message) -> Lookup {
        let Some(name) = DialogRef::named_by(refer) else {
            return Lookup::NotNeeded;
        };
        let Some(leg) = self.state.parties[party_id].leg else {
            return Lookup::NotNeeded;
        };
        let Some(other_call) = dialog_lookup::call_with_dialog(&self.call, &name) else {
            return Lookup::NotNeeded;
        };

        let mark = self.state.numbers.next();
        let until = self.now + ms(LOOKUP_TIMEOUT);
        self.state.parties[party_id].pending_referral = Some(PendingReferral { id, mark, until });

        // The other call checks this address, so that a UA can transfer only a call that it is in.
        let by = Some(Requester::Restricted(self.call.at(leg).source().address));
        let query = DialogQuery {
            name,
            by,
            can_execute: false,
        };
        dialog_lookup::request(&mut self.call, other_call, query, mark);
        Lookup::Started
    }

    /// Repeats the lookups after a takeover, because responses to the previous owner may be lost.
    pub(super) fn repeat_lookups(&mut self) {
        for party_id in self.state.parties.ids() {
            if let Some((id, refer)) = self.take_pending_refer(party_id) {
                self.start_lookup(party_id, id, &refer);
            }
        }
    }

    /// Continues the first REFER whose lookup has timed out.
    pub(super) fn on_referral_timer(&mut self) {
        if let Some(party_id) = self.find_transferor(|referral| referral.until <= self.now) {
            self.finish_lookup(party_id, None);
        }
    }

    /// Handles the response to this call's lookup, or the lookup of another call.
    pub(super) fn on_lookup_signal(&mut self, signal: LookupSignal) {
        match signal {
            LookupSignal::Response { found, mark } => {
                if let Some(party_id) = self.find_transferor(|referral| referral.mark == mark) {
                    self.finish_lookup(party_id, found);
                }
            }
            LookupSignal::Request {
                dialog,
                requester,
                mark,
            } => {
                let found = self.find_dialog(dialog);
                dialog_lookup::respond(&mut self.call, &requester, mark, found);
            }
        }
    }

    /// Returns the result of another call's lookup in this call.
    fn find_dialog(&self, query: DialogQuery) -> Option<FoundDialog> {
        let parties = &self.state.parties;
        let mut is_ringing = false;
        let other_leg = |leg| {
            is_ringing = replacement::ringing_party(&self.call, parties, leg).is_some();
            let other = replacement::other_leg(parties, leg);
            other.or((is_ringing || parties.by_leg(leg).is_some()).then_some(leg))
        };
        let (_, mut found) = dialog_lookup::locate(&self.call, query.name, other_leg)?;

        // A user or a peer may pick up a phone that rings. Otherwise only a UA of this call may
        // take a party out of the application's control.
        let is_allowed = match query.by {
            None => is_ringing,
            Some(Requester::Restricted(address)) => is_participant(&self.call, address),
            // A REFER that is passed would reveal the dialog to its recipient.
            Some(Requester::Referrer(address)) => {
                query.can_execute && is_participant(&self.call, address)
            }
        };
        found.executes_transfers = is_ringing || matches!(query.by, Some(Requester::Referrer(_)));
        is_allowed.then_some(found)
    }

    /// Returns the first party whose pending REFER matches.
    fn find_transferor(&self, matches: impl Fn(PendingReferral) -> bool) -> Option<PartyId> {
        self.state
            .parties
            .find(|party| party.pending_referral.is_some_and(&matches))
    }

    /// Ends the party's wait for a lookup. Returns its REFER, if that still needs a response.
    fn take_pending_refer(&mut self, party_id: PartyId) -> Option<(RequestId, Message)> {
        let referral = self.state.parties[party_id].pending_referral.take()?;
        let refer = self.legs().leg(party_id)?.open_request(referral.id)?;
        Some((referral.id, refer))
    }

    /// Executes the party's pending REFER with the result of its lookup, and responds to it.
    fn finish_lookup(&mut self, party_id: PartyId, found: Option<FoundDialog>) {
        if let Some(leg) = self.state.parties[party_id].leg
            && let Some((id, refer)) = self.take_pending_refer(party_id)
        {
            let reply = self.transfer(party_id, &refer, found);
            self.call.at(leg).respond(id, reply);
        }
    }

    /// Dials the target of the party's REFER for the transferee, and returns the response to the
    /// REFER. `found` is the consulted party's dialog, if a lookup has found it.
    fn transfer(
        &mut self,
        party_id: PartyId,
        refer: &Message,
        found: Option<FoundDialog>,
    ) -> Reply {
        let destination = self.destination(party_id, refer, found);
        let parties = &self.state.parties;
        let transferor = &parties[party_id];
        let transferee = parties.partner_of(party_id).map(|other| &parties[other]);
        let is_in_room = transferor.has_entered_room() && !transferor.is_superseded;
        if transferee.is_none() && !is_in_room {
            let reason = "the leg is neither bridged nor in a room";
            self.legs().warn(reason, "REFER declined");
            return Reply::new(603);
        }

        let Some(destination) = destination else {
            let reason = "the target must match dial_to, or without dial_to have a route of the \
                          user; an outside party needs refer_from for a public number";
            self.legs().warn(reason, "REFER declined");
            return Reply::new(603);
        };
        if leads_to_own_room(transferor, &destination.to) {
            let reason = "the target is the room in which the leg is";
            self.legs().warn(reason, "REFER declined");
            return Reply::new(482);
        }

        let referrer = Referrer {
            party: transferor.number,
            cseq: refer.cseq_number(),
        };
        let outlived_partners = transferor.outlived_partners.clone();
        let mut commands = vec![dial_command(transferor, transferee, destination.dial)];
        let event = transferor.event(&AppEvent::Request {
            method: "REFER",
            kind: None,
            body: &destination.to,
        });

        // The call must have room for another leg, and for the event that reports the REFER.
        if self.state.check_commands(&mut commands).is_err() {
            return retry_later();
        }
        if !self.state.events.inbox.try_push(InboxEntry::Event(event)) {
            return retry_later();
        }

        self.state.parties.unjoin(party_id);
        self.execute(commands, None);

        // The command has added the target as the last party.
        let target_id = self.state.parties.ids().next_back().unwrap_or(party_id);
        let target = &mut self.state.parties[target_id];
        target.referrer = Some(referrer);
        target.referral_uris = Some(ReferralUris {
            by: truncate(header_uri(refer, "From")).to_owned(),
            to: destination.to,
        });
        target.replaces = destination.dialog;
        target.internal_target = destination.internal;

        if is_in_room || self.is_twiml {
            target.outlived_partners = outlived_partners;
            let seat_id = self.state.engine.new_line();
            self.legs().supersede(party_id, target_id, seat_id);
        }
        Reply::new(202)
    }

    /// Returns the destination of a REFER, unless it is invalid or its sender may not call it.
    fn destination(
        &mut self,
        party_id: PartyId,
        refer: &Message,
        found: Option<FoundDialog>,
    ) -> Option<Destination> {
        let named_dialog = DialogRef::named_by(refer);
        let mut headers = refer_to_fields(refer, USER_TO_USER);

        // The URI of Refer-To may have headers after a `?`. They are removed if they include a
        // supported one. Otherwise they stay, and make the destination invalid.
        let refer_to = header_uri(refer, "Refer-To");
        let has_supported_header = named_dialog.is_some() || !headers.is_empty();
        let consulted_uri = found.as_ref().and_then(|found| found.party.as_deref());
        let to = match consulted_uri {
            Some(uri) => uri.to_owned(),
            None if has_supported_header => refer_to.split('?').next()?.to_owned(),
            None => refer_to.to_owned(),
        };

        // Without an internal dialog, the consulted party's UA must replace its own dialog. A UA
        // refuses that for an early dialog that it has not initiated (RFC 3891 3).
        let internal = found
            .as_ref()
            .and_then(|found| found.internal_target(refer));
        let replaceable = found.filter(|found| internal.is_none() && !found.is_early);

        // Replaces must have the dialog ID that the consulted party's UA knows. If the REFER names
        // a dialog of another system, that ID is passed on unchanged.
        let replaces = match &replaceable {
            Some(found) => Some(found.location.name.text()),
            None => named_dialog
                .filter(|name| dialog_lookup::is_foreign(&self.call, name))
                .map(|name| name.text()),
        };
        if let Some(value) = replaces {
            headers.push(("Replaces".to_owned(), value));
        }

        let dialog = replaceable
            .filter(|found| found.is_callable(&self.call, self.router))
            .map(|found| found.location);

        let Resolved {
            mut dial,
            application,
        } = match &dialog {
            Some(_) => Resolved::default(),
            None => self.resolve_target(party_id, &to),
        };
        dial.headers.0.extend(headers);

        let targets = &mut dial.to.0;
        targets.extend(dialog.as_ref().map(|dialog| dialog.target.clone()));
        if let Some(other_call) = &internal {
            // A party has only one internal target.
            targets.retain(|uri| application.as_ref().is_none_or(|app| app.uri != *uri));
            targets.insert(0, other_call.uri.clone());
        }

        let destination = Destination {
            to,
            dial,
            internal: internal.or(application),
            dialog,
        };
        destination.is_valid().then_some(destination)
    }
}
