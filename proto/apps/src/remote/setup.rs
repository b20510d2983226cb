//! Sets up the call's legs: admits the incoming INVITE, and sends the outgoing INVITEs of `dial`
//! commands and handles their responses.

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_app::{
    Binding, Callee, Dial, EndCause, HangupOptions, LegId, Message, RedialStage, Reply, RequestId,
};
use serde::{Deserialize, Serialize};

use super::arguments::is_uri;
use super::caller_identity::CallerIdentity;
use super::dialing::{Dialing, Fork, PartyRedial};
use super::display_name::{display_name, with_display_name};
use super::events::{AppEvent, LegCdr, truncate};
use super::legs::Legs;
use super::party::{FAILED, Party, PartyExtension, PartyStage};
use super::{commands, redial, routed};
use crate::b2bua::identity::{self, IdentityFilter, Trust};
use crate::b2bua::{HeaderPolicy, peers};
use crate::common::{check_limits, header_uri, uri_of};
use crate::dialler::internal::{NOT_REPLACEABLE, note_joined};
use crate::dialler::rights::{ChosenBy, Priority, Target};
use crate::media::commands::LineId;
use crate::media::line_session::LineSession;

/// How long an answered callee may wait for its partner's prompt without a warning.
const WAIT_WARNING_MS: crate::common::Ms = 5_000;

/// The maximum number of bytes of the caller's header fields that the `incoming` event includes.
const HEADERS_MAX: usize = 4 * 1024;

/// Collects fields by lowercase name, up to the size limit, omitting credentials.
fn by_name(fields: Vec<(String, String)>) -> BTreeMap<String, String> {
    let (mut headers, mut budget) = (BTreeMap::<String, String>::new(), HEADERS_MAX);
    for (name, value) in fields {
        let name = name.to_ascii_lowercase();
        let left = budget.checked_sub(name.len() + value.escape_default().count() + 6);
        if let Some(left) = left.filter(|_| !name.ends_with("authorization")) {
            budget = left;
            let known = headers.entry(name).or_default();
            known.extend([if known.is_empty() { "" } else { ", " }, &value]);
        }
    }
    headers
}

/// What outgoing INVITEs inherit from the call's incoming INVITE.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct CallOrigin {
    caller: identity::Party,
    /// The URI that the caller dialled. It is our From when we call back.
    called: String,
    hops: u8,
    #[serde(skip)]
    pub(super) identity: CallerIdentity,
}

impl CallOrigin {
    fn filter_towards(&self, trust: Trust) -> IdentityFilter {
        let (from, to) = (self.caller, identity::Party::new(trust));
        IdentityFilter { from, to }
    }
}

/// Creates parties, and handles their INVITEs until they are answered.
pub(super) struct LegSetup<'a> {
    pub(super) legs: Legs<'a>,
    pub(super) origin: &'a mut Option<CallOrigin>,
    /// Issues the media lines.
    pub(super) engine: &'a mut LineSession,
}

impl LegSetup<'_> {
    /// Adds a party and assigns its number and media line. Returns its index.
    fn add(&mut self, mut party: Party) -> usize {
        (party.number, party.line) = (self.legs.numbers.next(), self.engine.new_line());
        self.legs.parties.add(party)
    }

    pub(super) fn on_incoming(&mut self, id: RequestId, invite: &Message) {
        let source = self.legs.call.source();
        let peer = self.legs.router.caller(invite, source);
        let rejection = match invite.max_forwards() {
            Some(0) => Some(Reply::new(483)),
            _ => check_limits(&mut self.legs.call, peer),
        };
        if let Some(reply) = rejection {
            return self.legs.call.respond(id, reply);
        }
        let [from, to] = ["From", "To"].map(|name| truncate(header_uri(invite, name)));
        let call_id = truncate(invite.call_id());
        self.add(Party {
            leg: Some(self.legs.call.leg()),
            cdr: LegCdr {
                leg: "caller".to_owned(),
                incoming: true,
                from: from.to_owned(),
                to: to.to_owned(),
                call_id: Some(call_id.to_owned()),
                peer: peer.map(str::to_owned),
                ..LegCdr::default()
            },
            ..Party::default()
        });
        let caller = identity::Party::from_request(self.legs.router, invite, source);
        let origin = self.origin.insert(CallOrigin {
            caller,
            identity: CallerIdentity::of(invite, caller, source.user),
            called: to.to_owned(),
            hops: invite.max_forwards().unwrap_or(70).saturating_sub(1),
        });
        // RFC 3325: the application does not receive untrusted identity assertions.
        let filter = origin.filter_towards(Trust::Trusted);
        let from_name = invite.header_named("From").and_then(display_name);
        let event = AppEvent::Incoming {
            from,
            from_name: from_name.as_deref().map(truncate),
            to,
            uri: truncate(invite.request_uri()),
            call_id,
            peer,
            user: source.user,
            headers: by_name(filter.screen(HeaderPolicy::default().passed(invite))),
        };
        self.legs.report(0, &event);
    }

    /// Adds the party of a `dial` command. [`Self::reconcile`] starts to dial it.
    pub(super) fn dial(&mut self, mut dial: commands::Dial) {
        let partner = dial.join.take().map(|name| {
            let partner = &self.legs.parties[self.legs.parties.named(&name.0)?];
            partner.is_present().then_some(partner.number)
        });
        let caller = self.legs.parties.iter().find(|one| one.cdr.incoming);
        let (caller, seed) = (caller.map(|one| &*one.cdr.from), self.legs.call.random(0));
        if let Err(reason) = routed::expand(&mut dial, caller, self.legs.router, seed) {
            self.legs.warn(&reason, "target skipped");
        }
        let (name, keep) = (dial.name.take(), std::mem::take(&mut dial.keep));
        let at = self.add(Party {
            stage: PartyStage::Dialing,
            partner: partner.flatten(),
            ext: PartyExtension {
                redial: PartyRedial::of(&dial),
                from_name: dial.from_name.take(),
                early_media: dial.early_media,
                ..PartyExtension::default()
            },
            dialing: Some(Dialing::new(dial)),
            cdr: LegCdr {
                leg: name.map_or_else(|| "callee".to_owned(), |name| name.0),
                began_ms: self.legs.now,
                ..LegCdr::default()
            },
            ..Party::default()
        });
        if let Some(partner) = self.legs.parties.partner_of(at) {
            self.legs.parties.set_kept([at, partner], &keep.0);
        } else if partner == Some(None) {
            self.legs.hang_up(at); // The party to join has left.
        }
    }

    /// Sends the INVITEs that need no media engine, and moves on from targets that have failed.
    pub(super) fn reconcile(&mut self) {
        for at in self.legs.parties.indexes() {
            while let Some(dialing) = &self.legs.parties[at].dialing {
                let unsent = dialing.forks.iter().find(|fork| fork.leg.is_none());
                if let Some(fork) = unsent.filter(|_| !self.legs.settings.media) {
                    self.invite(fork.line, self.legs.direct_offer(at));
                } else if dialing.needs_target() && redial::select_target(&mut self.legs, at) {
                    self.next_target(at);
                } else {
                    break;
                }
            }
        }
    }

    fn next_target(&mut self, at: usize) {
        let legs = &mut self.legs;
        let party = &mut legs.parties[at];
        let Some(dialing) = &mut party.dialing else {
            return;
        };
        if party.ext.internal_target.is_some() && !dialing.target.is_empty() {
            match dialing.status {
                NOT_REPLACEABLE => party.ext.internal_target = None,
                _ => dialing.drop_targets(),
            }
        }
        if !dialing.next_target(&legs.call) {
            party.cdr.status = dialing.status;
            return legs.end_party(at, FAILED);
        }

        let uri = dialing.target.clone();
        let internal = party.ext.internal_target.as_ref();
        party.cdr.to = truncate(internal.map_or(&uri, |target| &target.party)).to_owned();
        // This lets a callback to the caller's From URI reach a registered user as well.
        if let Some(user) = legs.router.user_at(&uri) {
            dialing.target = format!("registered:{user}");
        }

        match party.target(&uri, legs.settings).check(legs.router) {
            Ok(()) => legs.with_dialing(at, |dialing, cx| dialing.start(cx, self.engine)),
            Err(denial) => {
                let reason = format!("{} {denial}", party.cdr.to);
                legs.with_dialing(at, |dialing, _| dialing.status = 403);
                legs.warn(&reason, "target skipped");
            }
        }
    }

    pub(super) fn on_bindings(&mut self, user: (&str, bool), bindings: &[Binding]) {
        for at in self.legs.parties.indexes() {
            let legs = &mut self.legs;
            legs.with_dialing(at, |one, cx| {
                one.on_bindings(cx, self.engine, user, bindings);
            });
        }
    }

    /// Returns the trust level of the first hop towards the party's current target.
    fn trust_of(&self, at: usize, dialing: &Dialing) -> Trust {
        let dialog = self.legs.parties[at].ext.replaces.as_ref();
        let route = dialog.and_then(|dialog| dialog.routes.first());
        Trust::of_target(
            self.legs.router,
            route.map_or(&dialing.target, |one| uri_of(one)),
        )
    }

    /// Returns the caller's leg, if the party is dialled for it.
    fn caller_of(&self, at: usize) -> Option<LegId> {
        let parties = &*self.legs.parties;
        let partner = &parties[parties.partner_of(at)?];
        partner.leg.filter(|_| partner.cdr.incoming)
    }

    /// Returns From and To. A party dialled for the caller sees the caller's identity, unless it is
    /// private (RFC 3323).
    fn addresses(&mut self, at: usize, dialing: &Dialing, uri: &str) -> [String; 2] {
        let to = match Callee::of(&dialing.target) {
            Some(callee) => callring_sip::uri::user_address(callee.user),
            None => format!("<{uri}>"),
        };
        let trust = self.trust_of(at, dialing);
        let from = match (&dialing.from, &*self.origin, self.caller_of(at)) {
            (Some(from), ..) => format!("<{from}>"),
            (None, Some(origin), Some(caller)) => {
                let dialog = self.legs.call.at(caller).dialog();
                let filter = origin.filter_towards(trust);
                let addresses = [dialog.remote_uri.clone(), to];
                return filter.addresses(addresses, uri, &dialog.flow.advertise);
            }
            (None, Some(origin), _) if is_uri(&origin.called) => format!("<{}>", origin.called),
            _ => format!("<sip:{}@callring.invalid>", self.legs.settings.name),
        };
        [from, to]
    }

    /// Returns the INVITE of a fork that leaves the cluster, without its body.
    fn external_invite(&mut self, at: usize, dialing: &Dialing, fork: &Fork) -> Dial {
        let dial = dialing.invite(fork, peers::split(&dialing.target).0);
        let [from, to] = self.addresses(at, dialing, &dial.target);
        let mut dial = Dial {
            from: match &self.legs.parties[at].ext.from_name {
                Some(name) => with_display_name(&from, name),
                None => from,
            },
            to,
            max_forwards: self.origin.as_ref().map_or(70, |origin| origin.hops),
            ..dial
        };
        if let Some(origin) = &*self.origin {
            let presents_caller = match &dialing.from {
                Some(from) => origin.identity.withholds(from),
                None => self.caller_of(at).is_some(),
            };
            if presents_caller {
                let trust = self.trust_of(at, dialing);
                let filter = origin.filter_towards(trust);
                origin.identity.complete(&mut dial, filter, trust);
            }
        }

        let replaced = self.legs.parties[at].ext.replaces.as_ref();
        if let Some(dialog) = replaced.filter(|dialog| !dialog.routes.is_empty()) {
            dial.routes.clone_from(&dialog.routes);
        }
        dial
    }

    /// Returns the INVITE for another call, without its body, if that is the party's target.
    fn internal_invite(&mut self, at: usize, dialing: &Dialing, fork: &Fork) -> Option<Dial> {
        let parties = &*self.legs.parties;
        let internal = parties[at].ext.internal_target.as_ref()?;
        let partner = &parties[parties.partner_of(at)?];
        let mut dial = internal.invite(&mut self.legs.call, partner.leg?, true);
        dial.headers
            .extend(dialing.invite(fork, &internal.uri).headers);

        let origin = self.origin.as_ref().filter(|_| partner.cdr.incoming);
        if origin.is_some_and(|origin| origin.caller.hides_name()) {
            identity::ANONYMOUS.clone_into(&mut dial.from);
        }
        Some(dial)
    }

    /// Sends the INVITE of the fork on `line`, whose offer is ready.
    pub(super) fn invite(&mut self, line: LineId, offer: Bytes) {
        let Some((at, fork)) = self.legs.parties.find_fork(|fork| fork.line == line) else {
            return;
        };
        let Some(mut dialing) = self.legs.parties[at].dialing.take() else {
            return;
        };
        let dial = self.internal_invite(at, &dialing, &fork);
        let dial = dial.unwrap_or_else(|| self.external_invite(at, &dialing, &fork));
        let mut dial = dial.offer(offer);

        let legs = &mut self.legs;
        let party = &mut legs.parties[at];
        party.cdr.from = truncate(uri_of(&dial.from)).to_owned();
        party.cdr.peer = legs.router.peer_of(&dialing.target).map(str::to_owned);
        let mut priority = Priority::NewCall;
        if let Some(redial) = &party.ext.redial {
            redial.schedule.complete(&legs.call, &mut dial);
            if redial.schedule.is_running() {
                priority = Priority::Redial;
            }
        }

        let target = match &fork.binding {
            Some(binding) => Target::new(&dialing.target, ChosenBy::Registration(binding)),
            None => party.target(&dialing.target, legs.settings),
        };
        let started = target.start_leg(&mut legs.call, legs.router, dial, priority);
        if let Some(fork) = dialing.forks.iter_mut().find(|fork| fork.line == line) {
            fork.leg = started.ok();
        }
        party.dialing = Some(dialing);
        if let Err(status) = started {
            legs.on_fork_failed(line, Some(status));
        }
    }

    pub(super) fn on_progress(&mut self, response: &Message) {
        let leg = Some(self.legs.call.dialled());
        let Some((at, fork)) = self.legs.parties.find_fork(|fork| fork.leg == leg) else {
            return;
        };
        if !response.sdp().is_empty() {
            self.legs.parties[at].line = fork.line;
            self.legs.on_sdp_answer(at, response.sdp());
        }
        if !std::mem::replace(&mut self.legs.parties[at].has_rung, true) {
            let status = response.status().unwrap_or(180);
            self.legs.report(at, &AppEvent::Ringing { status });
        }
        self.legs.pass_progress(at, response.sdp());
    }

    /// Handles the final response to an outgoing initial INVITE. `None` means a timeout.
    pub(super) fn on_dialled(&mut self, response: Option<&Message>) {
        let legs = &mut self.legs;
        let leg = Some(legs.call.dialled());
        let Some((at, fork)) = legs.parties.find_fork(|fork| fork.leg == leg) else {
            return;
        };
        let status = response.and_then(Message::status);
        let Some(status) = status.filter(|status| *status < 300) else {
            return legs.on_fork_failed(fork.line, status);
        };
        legs.with_dialing(at, |dialing, _| drop(dialing.take_fork(fork.line)));
        legs.cancel_forks(at, &HangupOptions::elsewhere());
        let (dialog, partner) = (legs.call.dialog(), legs.parties.partner_of(at));
        let party = &mut legs.parties[at];
        (party.stage, party.leg) = (PartyStage::Up, Some(legs.call.leg()));
        (party.line, party.profile) = (fork.line, fork.profile);
        (party.dialing, party.partner) = (None, None);
        (party.ext.from_name, party.ext.early_media) = (None, false);
        (party.cdr.status, party.cdr.answered_ms) = (status, Some(legs.now));
        party.cdr.call_id = Some(dialog.call_id.clone());
        let to = &party.cdr.to.clone();
        let event = match &mut party.ext.redial {
            Some(redial) if redial.schedule.is_running() => {
                redial
                    .schedule
                    .finish(&mut legs.call, RedialStage::Connected);
                let number = redial.schedule.number;
                AppEvent::Redialled { to, number }
            }
            _ => AppEvent::Answered { status, to },
        };
        legs.on_sdp_answer(at, &dialog.session.remote);
        legs.report(at, &event);
        legs.end_referral(at);
        note_joined(&mut legs.call);
        if let Some(partner) = partner {
            legs.join(at, partner);
            legs.parties[at].ext.is_answer_unseen = legs.events.is_delivering();
            // If several parties were dialled for one partner, the first to answer wins.
            for rival in legs.parties.bound_to(partner) {
                if rival != at {
                    legs.cancel_forks(rival, &HangupOptions::elsewhere());
                    legs.hang_up(rival);
                }
            }
            // A prompt from another response than the join only covered the wait.
            let Party { playing, ext, .. } = &mut legs.parties[partner];
            playing.take_if(|one| one.is_prompt() && !ext.is_announcing);
            let waits = playing.is_some() && ext.is_announcing;
            ext.wait_warning_at = waits.then_some(legs.now + WAIT_WARNING_MS);
        }
    }

    /// Handles the end of a leg that belongs to no party: a fork without a final response.
    pub(super) fn on_fork_ended(&mut self, cause: EndCause) {
        let leg = Some(self.legs.call.leg());
        if let Some((at, fork)) = self.legs.parties.find_fork(|fork| fork.leg == leg)
            && cause != EndCause::Elsewhere
        {
            let (legs, ended) = (&mut self.legs, (fork.line, cause));
            legs.with_dialing(at, |one, cx| one.on_fork_ended(cx, ended, self.engine));
        }
    }
}
