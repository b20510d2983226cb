//! A transfer by a bridged UA (RFC 3515, RFC 5589). Its partner is separated from it, and the
//! target is dialled for the partner. If that fails, the two are bridged again.
//!
//! In an attended transfer, the target is the call that has the dialog that Replaces names. That
//! dialog is looked up first (SIP.md S7).

use callring_app::{Message, Reply, RequestId};

use super::arguments::{Name, StringList, is_uri};
use super::commands::{Command, Dial, Verb};
use super::context::EventContext;
use super::events::{AppEvent, truncate};
use super::inbox::InboxEntry;
use super::party::{PendingReferral, ReferralUris, Referrer};
use super::replacement;
use crate::b2bua::dialog_id::{DialogLocation, DialogRef, USER_TO_USER, refer_to_fields};
use crate::b2bua::dialog_lookup::{
    self, DialogQuery, FoundDialog, LOOKUP_TIMEOUT, LookupSignal, Requester, is_participant,
};
use crate::common::{Fields, Headers, header_uri, ms, retry_later};
use crate::dialler::internal::InternalTarget;
use crate::dialler::rights::{ChosenBy, Target};

/// What is dialled for a REFER.
struct Destination {
    /// The URI that the application and the CDR show.
    to: String,
    targets: Vec<String>,
    headers: Fields,
    /// The call that has the consulted party. It is tried first.
    internal: Option<InternalTarget>,
    /// The dialog to replace, if its UA may be dialled directly.
    dialog: Option<DialogLocation>,
}

impl EventContext<'_> {
    /// Handles a party's REFER. The response is delayed if the dialog in its Replaces must be
    /// looked up.
    pub(super) fn on_refer(&mut self, index: usize, id: RequestId, refer: &Message) {
        if !self.may_refer(index) {
            let reason = "the party is not a dialled agent, and `refer_from` does not allow it";
            self.legs().warn(reason, "REFER declined");
            self.call.respond(id, Reply::new(603));
        } else if self.state.parties[index].pending_referral.is_some() {
            self.call.respond(id, retry_later());
        } else if self.settings.dial_to.is_empty() || !self.start_lookup(index, id, refer) {
            let reply = self.transfer(index, refer, None);
            self.call.respond(id, reply);
        }
    }

    /// Looks up the dialog that the REFER names. Returns false if it names none of this cluster.
    fn start_lookup(&mut self, index: usize, id: RequestId, refer: &Message) -> bool {
        let (Some(name), Some(leg)) = (DialogRef::named_by(refer), self.state.parties[index].leg)
        else {
            return false;
        };
        let Some(owner) = dialog_lookup::owner_of(&self.call, &name) else {
            return false;
        };

        let mark = self.state.numbers.next();
        let until = self.now + ms(LOOKUP_TIMEOUT);
        self.state.parties[index].pending_referral = Some(PendingReferral { id, mark, until });

        // A transferor can hand over only a call of its own.
        let by = Some(Requester::Restricted(self.call.at(leg).source().address));
        dialog_lookup::request(&mut self.call, owner, DialogQuery { name, by }, mark);
        true
    }

    /// Removes and returns the party's REFER that waits for a lookup.
    fn take_referral(&mut self, index: usize) -> Option<(RequestId, Message)> {
        let id = self.state.parties[index].pending_referral.take()?.id;
        Some((id, self.legs().leg(index)?.open_request(id)?))
    }

    /// Repeats the lookups after a takeover, because responses to the previous owner may be lost.
    pub(super) fn repeat_lookups(&mut self) {
        for index in self.state.parties.indexes() {
            if let Some((id, refer)) = self.take_referral(index) {
                self.start_lookup(index, id, &refer);
            }
        }
    }

    /// Continues the REFER whose lookup `matches`.
    fn resume(&mut self, matches: impl Fn(PendingReferral) -> bool, found: Option<FoundDialog>) {
        let waiting = self
            .state
            .parties
            .iter()
            .position(|party| party.pending_referral.is_some_and(&matches));
        if let Some(index) = waiting
            && let Some(leg) = self.state.parties[index].leg
            && let Some((id, refer)) = self.take_referral(index)
        {
            let reply = self.transfer(index, &refer, found);
            self.call.at(leg).respond(id, reply);
        }
    }

    pub(super) fn on_referral_timer(&mut self) {
        let now = self.now;
        self.resume(|referral| referral.until <= now, None);
    }

    pub(super) fn on_lookup_signal(&mut self, signal: LookupSignal) {
        match signal {
            LookupSignal::Response { found, mark } => {
                self.resume(|referral| referral.mark == mark, found);
            }
            LookupSignal::Request {
                dialog,
                requester,
                mark,
            } => {
                let partner = |leg| replacement::other_leg(&self.state.parties, leg);
                let located = dialog_lookup::locate(&self.call, dialog.name, partner);

                // Only a UA of this call may take a party out of the application's control.
                let found = match (located, dialog.by) {
                    (Some((_, found)), Some(Requester::Restricted(address)))
                        if is_participant(&self.call, address) =>
                    {
                        Some(found)
                    }
                    _ => None,
                };
                dialog_lookup::respond(&mut self.call, &requester, mark, found);
            }
        }
    }

    /// Returns the destination of a REFER, unless it is invalid or its sender may not call it.
    fn destination(&self, refer: &Message, found: Option<FoundDialog>) -> Option<Destination> {
        let named = DialogRef::named_by(refer);
        let mut headers = refer_to_fields(refer, USER_TO_USER);
        let refer_to = header_uri(refer, "Refer-To");
        let to = match found.as_ref().and_then(|found| found.party.clone()) {
            Some(consulted) => consulted,
            None if named.is_none() && headers.is_empty() => refer_to.to_owned(),
            None => refer_to.split('?').next()?.to_owned(),
        };

        let internal = found
            .as_ref()
            .and_then(|found| found.internal_target(refer));
        // A UA does not let anyone replace an early dialog that it has not initiated.
        let found = found.filter(|found| !found.is_early && internal.is_none());

        let is_foreign = |name: &DialogRef| dialog_lookup::is_foreign(&self.call, name);
        let replaces = found.as_ref().map(|found| found.location.name.clone());
        let replaces = replaces.or(named.filter(is_foreign));
        headers.extend(replaces.map(|name| ("Replaces".to_owned(), name.text())));

        let dialog = found.filter(|found| found.is_callable(&self.call, self.router));
        let dialog = dialog.map(|found| found.location);

        let dial_to = &self.settings.dial_to;
        let is_allowed = Target::new(&to, ChosenBy::Transferor { dial_to })
            .check(self.router)
            .is_ok();

        let mut targets = Vec::from_iter(internal.as_ref().map(|target| target.uri.clone()));
        match &dialog {
            Some(dialog) => targets.push(dialog.target.clone()),
            None if is_allowed => targets.push(to.clone()),
            None => {}
        }

        let is_plain = headers
            .iter()
            .all(|(_, value)| !value.contains(char::is_control));
        let is_valid = is_uri(&to) && !to.contains('?') && truncate(&to) == to && is_plain;
        if !is_valid || targets.is_empty() {
            return None;
        }

        Some(Destination {
            to,
            targets,
            headers,
            internal,
            dialog,
        })
    }

    /// Dials the target of a REFER for the party's partner, and returns the response to the REFER.
    fn transfer(&mut self, index: usize, refer: &Message, found: Option<FoundDialog>) -> Reply {
        let partner = self.state.parties.partner_of(index);
        let Some((partner, destination)) = partner.zip(self.destination(refer, found)) else {
            let reason = "a transfer requires a bridged leg and a target that matches dial_to";
            self.legs().warn(reason, "REFER declined");
            return Reply::new(603);
        };

        let referrer = self.state.parties[index].number;
        let partner = &self.state.parties[partner];
        // A partner that would survive the referrer also survives the target.
        let is_kept = partner.survives.contains(&referrer);
        let mut keep = StringList::default();
        if is_kept {
            keep.0.push(partner.name().to_owned());
        }
        let to = destination.to.as_str();
        let verb = Verb::Dial(Dial {
            to: StringList(destination.targets),
            join: Some(Name(partner.name().to_owned())),
            keep,
            headers: Headers(destination.headers),
            ..Dial::default()
        });

        let mut commands = vec![Command { verb, leg: None }];
        let event = self.state.parties[index].event(&AppEvent::Request {
            method: "REFER",
            kind: None,
            body: to,
        });
        if self.state.check(&mut commands).is_err()
            || !self.state.events.inbox.try_push(InboxEntry::Event(event))
        {
            return retry_later();
        }

        self.state.parties.unjoin(index);
        self.execute(commands, None);

        let cseq = refer.cseq_number();
        let by = truncate(header_uri(refer, "From"));
        if let Some(dialled) = self.state.parties.iter_mut().next_back() {
            dialled.referral_uris = Some(ReferralUris {
                by: by.to_owned(),
                to: to.to_owned(),
            });
            dialled.referrer = Some(Referrer {
                party: referrer,
                cseq,
            });
            dialled.replaces = destination.dialog;
            dialled.internal_target = destination.internal;
        }
        Reply::new(202)
    }
}
