//! Executes a REFER that a bridged UA sends to a webhook application's call (RFC 3515, RFC 5589).
//!
//! The sender of the REFER is the *transferor*, and the party that it is bridged to is the
//! *transferee*. callring does not forward the REFER. It ends the bridge, and dials the target for
//! the transferee with an ordinary `dial` command. `Legs::end_referral` later sends the NOTIFY with
//! the outcome, and restores the bridge if the target has not answered.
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

use super::arguments::{Name, StringList, is_uri};
use super::commands::{Command, Dial, Verb};
use super::context::EventContext;
use super::events::{AppEvent, truncate};
use super::inbox::InboxEntry;
use super::party::{Party, PartyId, PendingReferral, ReferralUris, Referrer};
use super::replacement;
use crate::common::{Fields, Headers, header_uri, ms, retry_later};
use crate::routing::dialler::internal::InternalTarget;
use crate::routing::dialler::rights::{ChosenBy, Target};
use crate::routing::dialler::ringing::is_public_number;
use crate::routing::dialog_id::{DialogLocation, DialogRef, USER_TO_USER, refer_to_fields};
use crate::routing::dialog_lookup;
use crate::routing::dialog_lookup::{
    DialogQuery, FoundDialog, LOOKUP_TIMEOUT, LookupSignal, Requester, is_participant,
};

/// What is dialled for a REFER.
struct Destination {
    /// The URI that the application and the CDR show.
    to: String,
    /// The URIs to dial, in order.
    targets: Vec<String>,
    /// The header fields to add to the INVITE: Replaces and User-to-User.
    headers: Fields,
    /// The other call, which has the consulted party. If this is set, that call is the first
    /// target.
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
            .headers
            .iter()
            .any(|(_, value)| value.contains(char::is_control));

        !self.targets.is_empty() && is_plain_uri && !is_too_long && !has_control_character
    }
}

/// Whether the response to a REFER must wait for a lookup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    Started,
    /// The REFER names no dialog of this cluster, or the call may not transfer anyway.
    NotNeeded,
}

/// Returns the `dial` command that calls `targets` and joins the first to answer to `transferee`.
fn dial_command(
    transferor: &Party,
    transferee: &Party,
    targets: Vec<String>,
    headers: Fields,
) -> Command {
    // A transferee that would stay after the transferor's hang-up also stays after the target's.
    let mut keep = StringList::default();
    if transferee.outlived_partners.contains(&transferor.number) {
        keep.0.push(transferee.name().to_owned());
    }

    let verb = Verb::Dial(Dial {
        to: StringList(targets),
        join: Some(Name(transferee.name().to_owned())),
        keep,
        headers: Headers(headers),
        ..Dial::default()
    });
    Command { verb, leg: None }
}

/// The targets within `dial_to` to which a party may transfer a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    Any,
    /// All but public telephone numbers.
    Internal,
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

        // Without `dial_to`, no target is allowed, so the REFER is declined without a lookup.
        let lookup = if self.settings.dial_to.is_empty() {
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
        dialog_lookup::request(&mut self.call, other_call, DialogQuery { name, by }, mark);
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
        // Only a UA of this call may take a party out of the application's control.
        let Some(Requester::Restricted(address)) = query.by else {
            return None;
        };
        if !is_participant(&self.call, address) {
            return None;
        }

        let other_leg = |leg| replacement::other_leg(&self.state.parties, leg);
        let (_, found) = dialog_lookup::locate(&self.call, query.name, other_leg)?;
        Some(found)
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
        let reach = self.reach_of(party_id);
        let parties = &self.state.parties;
        let destination = self.destination(refer, found, reach);
        let (Some(transferee), Some(destination)) = (parties.partner_of(party_id), destination)
        else {
            let reason = "a transfer requires a bridged leg and a target that matches dial_to, \
                          and that of an outside party to a public number requires refer_from";
            self.legs().warn(reason, "REFER declined");
            return Reply::new(603);
        };

        let transferor = &parties[party_id];
        let referrer = Referrer {
            party: transferor.number,
            cseq: refer.cseq_number(),
        };
        let mut commands = vec![dial_command(
            transferor,
            &parties[transferee],
            destination.targets,
            destination.headers,
        )];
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
        if let Some(target) = self.state.parties.iter_mut().next_back() {
            target.referrer = Some(referrer);
            target.referral_uris = Some(ReferralUris {
                by: truncate(header_uri(refer, "From")).to_owned(),
                to: destination.to,
            });
            target.replaces = destination.dialog;
            target.internal_target = destination.internal;
        }
        Reply::new(202)
    }

    /// Returns which targets the party may transfer a call to. Anybody can be a caller,
    /// or answer a public number, so such a party must not place a call that the operator pays for.
    fn reach_of(&mut self, party_id: PartyId) -> Reach {
        let party = &self.state.parties[party_id];
        let is_outside = match party.leg {
            Some(leg) if party.cdr.incoming => self.call.at(leg).source().user.is_none(),
            _ => is_public_number(&party.cdr.to),
        };

        let peer = party.cdr.peer.as_deref();
        let mut listed = self.refer_from.iter();
        if is_outside && !listed.any(|name| name == "*" || Some(name.as_str()) == peer) {
            Reach::Internal
        } else {
            Reach::Any
        }
    }

    /// Returns the destination of a REFER, unless it is invalid or its sender may not call it.
    fn destination(
        &self,
        refer: &Message,
        found: Option<FoundDialog>,
        reach: Reach,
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

        let mut targets = Vec::new();
        if let Some(other_call) = &internal {
            targets.push(other_call.uri.clone());
        }
        if let Some(dialog) = &dialog {
            targets.push(dialog.target.clone());
        } else if self.is_allowed_transfer_target(&to, reach) {
            targets.push(to.clone());
        }

        let destination = Destination {
            to,
            targets,
            headers,
            internal,
            dialog,
        };
        destination.is_valid().then_some(destination)
    }

    /// Returns whether a transferor may choose this URI.
    fn is_allowed_transfer_target(&self, uri: &str, reach: Reach) -> bool {
        let dial_to = &self.settings.dial_to;
        let target = Target::new(uri, ChosenBy::Transferor { dial_to });
        target.check(self.router).is_ok() && (reach == Reach::Any || !is_public_number(uri))
    }
}
