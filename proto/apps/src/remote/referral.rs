//! A transfer by a bridged UA (RFC 3515, RFC 5589). Its partner is separated from it, and the
//! target is dialled for the partner. If that fails, the two are bridged again.
//!
//! In an attended transfer, the target is the UA of the dialog that Replaces names. That dialog is
//! looked up first, in whichever call of the cluster has it.

use callring_app::{Message, Reply, RequestId};

use super::arguments::{Name, StringList, is_uri};
use super::commands::{Command, Dial, Verb};
use super::context::EventContext;
use super::events::{AppEvent, truncate};
use super::inbox::InboxEntry;
use super::party::{PendingReferral, Referrer};
use crate::b2bua::dialog_id::DialogRef;
use crate::b2bua::dialog_lookup::{
    self, DialogQuery, FoundDialog, LOOKUP_TIMEOUT, LookupSignal, Requester, is_participant,
};
use crate::common::{Headers, header_uri, ms, retry_later};

impl EventContext<'_> {
    pub(super) fn on_refer(&mut self, at: usize, id: RequestId, refer: &Message) {
        if !self.may_refer(at) {
            let reason = "the party is not a dialled agent, and `refer_from` does not allow it";
            self.legs().warn(reason, "REFER declined");
            self.call.respond(id, Reply::new(603));
        } else if self.state.parties[at].ext.referral.is_some() {
            self.call.respond(id, retry_later());
        } else if self.settings.dial_to.is_empty() || !self.start_lookup(at, id, refer) {
            let reply = self.transfer(at, refer, None);
            self.call.respond(id, reply);
        }
    }

    /// Looks up the dialog that the REFER names. Returns false if it names none of this cluster.
    fn start_lookup(&mut self, at: usize, id: RequestId, refer: &Message) -> bool {
        let (Some(name), Some(leg)) = (DialogRef::named_by(refer), self.state.parties[at].leg)
        else {
            return false;
        };
        let Some(owner) = dialog_lookup::owner_of(&self.call, &name) else {
            return false;
        };
        let (mark, until) = (self.state.numbers.next(), self.now + ms(LOOKUP_TIMEOUT));
        self.state.parties[at].ext.referral = Some(PendingReferral { id, mark, until });
        // A transferor can hand over only a call of its own.
        let by = Some(Requester::Restricted(self.call.at(leg).source().address));
        dialog_lookup::request(&mut self.call, owner, DialogQuery { name, by }, mark);
        true
    }

    /// Removes and returns the party's REFER that waits for a lookup.
    fn take_referral(&mut self, at: usize) -> Option<(RequestId, Message)> {
        let id = self.state.parties[at].ext.referral.take()?.id;
        Some((id, self.legs().leg(at)?.open_request(id)?))
    }

    /// Repeats the lookups after a takeover, because responses to the previous owner may be lost.
    pub(super) fn repeat_lookups(&mut self) {
        for at in self.state.parties.indexes() {
            if let Some((id, refer)) = self.take_referral(at) {
                self.start_lookup(at, id, &refer);
            }
        }
    }

    /// Continues the REFER whose lookup `matches`.
    fn resume(&mut self, matches: impl Fn(PendingReferral) -> bool, found: Option<FoundDialog>) {
        let mut parties = self.state.parties.iter();
        if let Some(at) = parties.position(|one| one.ext.referral.is_some_and(&matches))
            && let Some(leg) = self.state.parties[at].leg
            && let Some((id, refer)) = self.take_referral(at)
        {
            let reply = self.transfer(at, &refer, found);
            self.call.at(leg).respond(id, reply);
        }
    }

    pub(super) fn on_referral_timer(&mut self) {
        let now = self.now;
        self.resume(|one| one.until <= now, None);
    }

    pub(super) fn on_lookup_signal(&mut self, signal: LookupSignal) {
        match signal {
            LookupSignal::Has { place, mark } => self.resume(|one| one.mark == mark, place),
            LookupSignal::WhoHas {
                dialog,
                asker,
                mark,
            } => {
                let parties = &self.state.parties;
                let partner = |leg| parties[parties.partner_of(parties.on_leg(leg)?)?].leg;
                let found = dialog_lookup::locate(&self.call, dialog.name, partner);
                // Only a UA of this call may take a party out of the application's control.
                let found = found.filter(|_| match dialog.by {
                    Some(Requester::Restricted(address)) => is_participant(&self.call, address),
                    _ => false,
                });
                let found = found.map(|(_, found)| found);
                dialog_lookup::respond(&mut self.call, (&asker, mark), found);
            }
        }
    }

    /// Dials the target of a REFER for the party's partner, and returns the response to the REFER.
    fn transfer(&mut self, at: usize, refer: &Message, found: Option<FoundDialog>) -> Reply {
        let named = DialogRef::named_by(refer);
        let refer_to = header_uri(refer, "Refer-To");
        let consulted = found.as_ref().and_then(|one| one.party.clone());
        let to = match &named {
            Some(_) => consulted.as_deref().or(refer_to.split('?').next()),
            None => Some(refer_to),
        };
        let to = to.unwrap_or_default();
        // A UA does not let anyone replace an early dialog that it has not initiated.
        let dialog = found.filter(|one| !one.is_early).map(|one| one.location);
        let is_foreign = |name: &DialogRef| dialog_lookup::is_foreign(&self.call, name);
        let replaces = dialog.as_ref().map(|one| one.name.clone());
        let replaces = replaces.or(named.filter(is_foreign)).map(|one| one.text());
        // The UA chooses the target and the operator pays, so `dial_to` must be configured.
        let is_allowed = dialog.is_some() || self.settings.may_dial(to);
        let is_allowed = is_allowed && !self.settings.dial_to.is_empty();
        let is_plain = replaces.iter().all(|one| !one.contains(char::is_control));
        let is_valid = is_uri(to) && !to.contains('?') && truncate(to) == to && is_plain;
        let partner = self.state.parties.partner_of(at);
        let Some(partner) = partner.filter(|_| is_allowed && is_valid) else {
            let reason = "a transfer requires a bridged leg and a target that matches dial_to";
            self.legs().warn(reason, "REFER declined");
            return Reply::new(603);
        };
        let (referrer, partner) = (self.state.parties[at].number, &self.state.parties[partner]);
        // A partner that would survive the referrer also survives the target.
        let is_kept = partner.ext.survives.contains(&referrer);
        let target = dialog.as_ref().map_or(to, |one| &one.target);
        let verb = Verb::Dial(Dial {
            to: StringList(vec![target.to_owned()]),
            join: Some(Name(partner.name().to_owned())),
            keep: StringList(Vec::from_iter(is_kept.then(|| partner.name().to_owned()))),
            headers: Headers(Vec::from_iter(
                replaces.map(|one| ("Replaces".to_owned(), one)),
            )),
            ..Dial::default()
        });
        let mut commands = vec![Command { verb, leg: None }];
        let event = self.state.parties[at].event(&AppEvent::Request {
            method: "REFER",
            kind: None,
            body: to,
        });
        if self.state.check(&mut commands).is_err()
            || !self.state.events.inbox.try_push(InboxEntry::Event(event))
        {
            return retry_later();
        }
        self.state.parties.unjoin(at);
        self.execute(commands, None);
        let (party, cseq) = (self.state.parties[at].number, refer.cseq_number());
        let by = truncate(header_uri(refer, "From"));
        if let Some(dialled) = self.state.parties.iter_mut().next_back() {
            dialled.ext.referral_uris = Some([by, to].map(str::to_owned));
            (dialled.referrer, dialled.ext.replaces) = (Some(Referrer { party, cseq }), dialog);
        }
        Reply::new(202)
    }
}
