//! Sets up the call's legs: admits the incoming INVITE, and sends the outgoing INVITEs of `dial`
//! commands and handles their responses.
//!
//! A dialled party passes through four steps:
//!
//! 1. `dial` creates the party.
//! 2. `next_target` adds the forks of one target. It runs again when all of them have failed.
//! 3. `invite` sends a fork's INVITE, once its SDP offer is ready.
//! 4. `on_final_response` handles the final response. The first fork to answer becomes the party's
//!    leg, and the party is then joined to the one that it was dialled for.

use std::collections::BTreeMap;

use bytes::Bytes;
use callring_app::internal_dialog::is_internal;
use callring_app::{
    Callee, Dial, EndCause, HangupOptions, LegId, Message, RedialStage, Reply, RequestId,
};
use callring_base::peer::is_sips;
use callring_sip::Uri;
use serde::{Deserialize, Serialize};

use super::arguments::is_uri;
use super::caller_identity::CallerIdentity;
use super::dialing::{Dialing, Fork, PartyRedial};
use super::display_name::{display_name, with_display_name};
use super::events::{AppEvent, LegCdr, truncate};
use super::legs::Legs;
use super::party::{FAILED, Party, PartyId, PartyStage};
use super::redial::NextTarget;
use super::{commands, machine_detection, pacing, queue, redial, routed};
use crate::common::{Ms, check_limits, header_uri, uri_of};
use crate::media::commands::LineId;
use crate::media::line_session::LineSession;
use crate::routing::dialler::forking::UserBindings;
use crate::routing::dialler::internal::{
    NOT_REPLACEABLE, TransferPolicy, is_internal_field, is_internal_leg, log_joined_call,
};
use crate::routing::dialler::rights::{ChosenBy, Priority, Target};
use crate::routing::identity::{IdentityFilter, Trust};
use crate::routing::{HeaderPolicy, identity, peers};

/// How long an answered callee may wait for its partner's prompt without a warning.
const WAIT_WARNING_MS: Ms = 5_000;

/// The maximum number of bytes of the caller's header fields that the `incoming` event includes.
const HEADERS_MAX: usize = 4 * 1024;

/// Collects fields by lowercase name, up to the size limit, omitting credentials.
fn headers_by_name(fields: Vec<(String, String)>) -> BTreeMap<String, String> {
    let mut headers = BTreeMap::<String, String>::new();
    let mut budget = HEADERS_MAX;

    for (name, value) in fields {
        let name = name.to_ascii_lowercase();
        // The size in JSON, with four quotes, a colon and a comma.
        let size = name.len() + value.escape_default().count() + 6;
        if size > budget || name.ends_with("authorization") || is_internal_field(&name) {
            continue;
        }
        budget -= size;

        let values = headers.entry(name).or_default();
        if !values.is_empty() {
            values.push_str(", ");
        }
        values.push_str(&value);
    }

    headers
}

/// What outgoing INVITEs inherit from the call's incoming INVITE.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CallOrigin {
    /// The caller's trust level and the privacy that it requests.
    caller: identity::Party,
    /// The URI that the caller dialled. It is our From when we call back.
    called: String,
    /// The Max-Forwards of outgoing INVITEs.
    max_forwards: u8,
    /// Stored in the state's extension.
    #[serde(skip)]
    pub(crate) identity: CallerIdentity,
}

impl CallOrigin {
    fn filter_towards(&self, trust: Trust) -> IdentityFilter {
        let from = self.caller;
        let to = identity::Party::new(trust);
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
    /// Adds a party and assigns its number and media line. Returns its ID.
    fn add(&mut self, mut party: Party) -> PartyId {
        party.number = self.legs.numbers.next();
        party.line = self.engine.new_line();
        self.legs.parties.add(party)
    }

    /// Admits or rejects the call's first INVITE, and queues the `incoming` event.
    pub(super) fn on_incoming(&mut self, id: RequestId, invite: &Message) {
        let source = self.legs.call.source();
        // The caller of a transferred call already counts in the call that it has come from.
        let is_transferred = is_internal_leg(&self.legs.call, self.legs.call.leg());
        let peer = self.legs.router.caller(invite, source);
        let peer = peer.filter(|_| !is_transferred);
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
            max_forwards: invite.max_forwards().unwrap_or(70).saturating_sub(1),
        });

        // RFC 3325: the application does not receive untrusted identity assertions. A call that
        // transfers its party here has removed them already.
        let mut fields = HeaderPolicy::default().passed(invite);
        if !is_transferred {
            fields = origin.filter_towards(Trust::Trusted).filter_fields(fields);
        }
        let from_name = invite.header_named("From").and_then(display_name);
        let event = AppEvent::Incoming {
            from,
            from_name: from_name.as_deref().map(truncate),
            to,
            uri: truncate(invite.request_uri()),
            call_id,
            peer,
            user: source.user,
            headers: headers_by_name(fields),
        };
        self.legs.queue_event(PartyId::FIRST, &event);
        self.legs.name_media(PartyId::FIRST);
    }

    /// Adds the party of a `dial` command. [`Self::reconcile`] starts to dial it.
    pub(super) fn dial(&mut self, mut dial: commands::Dial) -> PartyId {
        let has_join = dial.join.is_some();
        let partner = dial
            .join
            .take()
            .and_then(|name| self.legs.parties.by_name(&name.0))
            .map(|party_id| &self.legs.parties[party_id])
            .filter(|party| party.is_live())
            .map(|party| party.number);

        let caller = self
            .legs
            .parties
            .iter()
            .find(|party| party.cdr.incoming)
            .map(|party| &*party.cdr.from);
        // The seed orders weighted targets. The argument of `random` is a salt.
        let seed = self.legs.call.random(0);
        let app = self.legs.settings.name;
        if let Err(reason) = routed::expand(&mut dial, app, caller, self.legs.router, seed) {
            self.legs.warn(&reason, "target skipped");
        }

        let name = dial.name.take();
        let detect = dial.detect.take();
        let queue_note = dial.queue_note.take();
        let keep = std::mem::take(&mut dial.keep);
        let party_id = self.add(Party {
            stage: PartyStage::Dialing,
            partner,
            redial: PartyRedial::of(&dial),
            from_name: dial.from_name.take(),
            passes_early_media: dial.early_media,
            dialing: Some(Dialing::new(dial)),
            cdr: LegCdr {
                leg: name.map_or_else(|| "callee".to_owned(), |name| name.0),
                began_ms: self.legs.now,
                ..LegCdr::default()
            },
            ..Party::default()
        });

        if let Some(detect) = detect {
            machine_detection::start(&mut self.legs, party_id, self.engine.new_line(), &detect);
        }
        if let Some(partner) = self.legs.parties.partner_of(party_id) {
            self.legs.parties.set_kept(party_id, partner, &keep.0);
        } else if has_join && partner.is_none() {
            self.legs.hang_up(party_id); // The party to join has left.
        }
        queue::start_taker(&mut self.legs, party_id, queue_note);
        party_id
    }

    /// Sends the INVITEs that need no media engine, and moves on from targets that have failed.
    pub(super) fn reconcile(&mut self) {
        for party_id in self.legs.parties.ids() {
            while let Some(dialing) = &self.legs.parties[party_id].dialing {
                let unsent = dialing.forks.iter().find(|fork| fork.leg.is_none());
                if !self.legs.settings.media
                    && let Some(fork) = unsent
                {
                    self.invite(fork.line, self.legs.offer_without_engine(party_id));
                } else if dialing.needs_target()
                    && !self.legs.parties[party_id].is_dial_waiting()
                    && redial::advance(&mut self.legs, party_id) == NextTarget::Proceed
                {
                    self.next_target(party_id);
                } else {
                    break;
                }
            }
        }
    }

    /// Starts to dial the party's next target, or ends the party if none is left.
    fn next_target(&mut self, party_id: PartyId) {
        let legs = &mut self.legs;
        let party = &mut legs.parties[party_id];
        let has_tried_internal = party.current_internal_target().is_some();
        let Some(dialing) = &mut party.dialing else {
            return;
        };

        // In an attended transfer, the first target is the call that has the consulted party. If
        // that call cannot replace its dialog, the consulted party is dialled again as the next
        // target, without Replaces. An application follows a user only if that does not exist.
        // Any other failure is final.
        let has_tried_target = !dialing.target.is_empty();
        if party.internal_target.is_some() && has_tried_target {
            match dialing.status {
                NOT_REPLACEABLE if has_tried_internal => party.internal_target = None,
                404 if !has_tried_internal => {}
                _ => dialing.drop_targets(),
            }
        }

        let Some(dialled) = dialing.next_target(&legs.call, legs.router) else {
            party.cdr.status = dialing.status;
            return legs.end_party(party_id, FAILED);
        };

        let uri = dialing.target.clone();
        let internal = party.internal_target.as_ref();
        let internal = internal.filter(|internal| internal.uri == uri);
        // A `registered:` target would not show that the user must be reached over TLS.
        let shown = if is_sips(&dialled) { &dialled } else { &uri };
        party.cdr.to = truncate(internal.map_or(shown, |target| &target.party)).to_owned();

        // This lets a callback to the caller's From URI reach a registered user as well.
        if let Some(user) = legs.router.user_at(&uri) {
            dialing.target = format!("registered:{user}");
        }

        match party.target(&uri, legs.settings).check(legs.router) {
            Ok(()) => legs.with_dialing(party_id, |dialing, cx| dialing.start(cx, self.engine)),
            Err(denial) => {
                let reason = format!("{} {denial}", party.cdr.to);
                legs.with_dialing(party_id, |dialing, _| dialing.status = 403);
                legs.warn(&reason, "target skipped");
            }
        }
    }

    pub(super) fn on_bindings(&mut self, lookup: UserBindings<'_>) {
        for party_id in self.legs.parties.ids() {
            self.legs.with_dialing(party_id, |dialing, cx| {
                dialing.on_bindings(cx, self.engine, lookup);
            });
        }
    }

    /// Returns the trust level of the first hop towards the party's current target.
    fn trust_of(&self, party_id: PartyId, dialing: &Dialing) -> Trust {
        let dialog = self.legs.parties[party_id].replaces.as_ref();
        let route = dialog.and_then(|dialog| dialog.routes.first());
        Trust::of_target(
            self.legs.router,
            route.map_or(&dialing.target, |route| uri_of(route)),
        )
    }

    /// Returns the party for which this one is dialled: its partner or, in a transfer from a room,
    /// the caller if that stays in the room.
    fn dialled_for(&self, party_id: PartyId) -> Option<&Party> {
        let parties = &*self.legs.parties;
        if let Some(partner) = parties.dialled_for(party_id) {
            return Some(&parties[partner]);
        }

        let party = &parties[party_id];
        let room = party.room().filter(|_| party.is_successor)?;
        parties
            .iter()
            .find(|other| other.cdr.incoming && !other.is_superseded && other.room() == Some(room))
    }

    /// Returns the caller's leg, if the party is dialled for it.
    fn caller_of(&self, party_id: PartyId) -> Option<LegId> {
        let partner = self.dialled_for(party_id)?;
        if partner.cdr.incoming {
            partner.leg
        } else {
            None
        }
    }

    /// Returns From and To. A party dialled for the caller sees the caller's identity, unless it is
    /// private (RFC 3323).
    fn addresses(&mut self, party_id: PartyId, dialing: &Dialing, uri: &str) -> [String; 2] {
        let to = match Callee::of(&dialing.target) {
            Some(callee) => callring_sip::uri::user_address(callee.user),
            None => format!("<{uri}>"),
        };

        let trust = self.trust_of(party_id, dialing);
        let from = if let Some(from) = &dialing.from {
            format!("<{from}>")
        } else if let Some(origin) = &*self.origin
            && let Some(caller) = self.caller_of(party_id)
        {
            let dialog = self.legs.call.at(caller).dialog();
            let filter = origin.filter_towards(trust);
            let addresses = [dialog.remote_uri.clone(), to];
            // An internal dialog has no advertised address, but the URI that leads to us has one.
            let called = Uri::parse(&origin.called);
            let ours = match &called {
                Ok(called) if is_internal(&dialog.flow) && called.is_sip() => called.host.as_str(),
                _ => &dialog.flow.advertise,
            };
            return filter.addresses(addresses, uri, ours);
        } else if let Some(origin) = &*self.origin
            && is_uri(&origin.called)
        {
            // A party that is not dialled for the caller sees the URI that the caller has dialled.
            format!("<{}>", origin.called)
        } else {
            format!("<{}>", self.legs.settings.default_from())
        };

        [from, to]
    }

    /// Returns the INVITE of a fork that leaves the cluster, without its body.
    fn external_invite(&mut self, party_id: PartyId, dialing: &Dialing, fork: &Fork) -> Dial {
        let dial = dialing.invite(fork, peers::split(&dialing.target).0);
        let [from, to] = self.addresses(party_id, dialing, &dial.target);
        let mut dial = Dial {
            from: match &self.legs.parties[party_id].from_name {
                Some(name) => with_display_name(&from, name),
                None => from,
            },
            to,
            max_forwards: self
                .origin
                .as_ref()
                .map_or(70, |origin| origin.max_forwards),
            ..dial
        };

        if let Some(origin) = &*self.origin {
            let presents_caller = match &dialing.from {
                Some(from) => origin.identity.withholds(from),
                None => self.caller_of(party_id).is_some(),
            };
            if presents_caller {
                let trust = self.trust_of(party_id, dialing);
                let filter = origin.filter_towards(trust);
                origin.identity.add_to_invite(&mut dial, filter, trust);
            }
        }

        let replaced = self.legs.parties[party_id].replaces.as_ref();
        if let Some(dialog) = replaced.filter(|dialog| !dialog.routes.is_empty()) {
            dial.routes.clone_from(&dialog.routes);
        }
        dial
    }

    /// Returns the INVITE for another call, without its body, if that is the party's target.
    fn internal_invite(
        &mut self,
        party_id: PartyId,
        dialing: &Dialing,
        fork: &Fork,
    ) -> Option<Dial> {
        let partner = self.dialled_for(party_id);
        let is_for_caller = partner.is_some_and(|partner| partner.cdr.incoming);
        // A room has no leg of its own, so the call's oldest leg stands for it.
        let leg = partner.and_then(|partner| partner.leg);
        let leg = leg.unwrap_or_else(|| self.legs.call.context().legs.first_id());

        let internal = self.legs.parties[party_id].internal_target.as_ref();
        let internal = internal.filter(|internal| internal.uri == dialing.target)?;
        let mut dial = internal.invite(&mut self.legs.call, leg, TransferPolicy::ExecuteAll);
        dial.headers
            .extend(dialing.invite(fork, &internal.uri).headers);

        if is_for_caller
            && let Some(origin) = &*self.origin
            && origin.caller.hides_name()
        {
            identity::ANONYMOUS.clone_into(&mut dial.from);
        }
        Some(dial)
    }

    /// Sends the INVITE of the fork on `line`, whose offer is ready.
    pub(super) fn invite(&mut self, line: LineId, offer: Bytes) {
        let Some((party_id, fork)) = self.legs.parties.find_fork(|fork| fork.line == line) else {
            return;
        };
        // The dialling state is detached meanwhile, because building the INVITE borrows the
        // parties.
        let Some(mut dialing) = self.legs.parties[party_id].dialing.take() else {
            return;
        };

        let mut dial = self
            .internal_invite(party_id, &dialing, &fork)
            .unwrap_or_else(|| self.external_invite(party_id, &dialing, &fork))
            .offer(offer);

        let legs = &mut self.legs;
        let party = &mut legs.parties[party_id];
        party.cdr.from = truncate(uri_of(&dial.from)).to_owned();
        party.cdr.peer = legs.router.peer_of(&dialing.target).map(str::to_owned);

        let mut priority = if dialing.is_emergency {
            Priority::Emergency
        } else if pacing::use_grant(party, legs.router.peer_of(&dialing.target)) {
            Priority::Paced
        } else {
            Priority::NewCall
        };
        if let Some(redial) = &party.redial {
            redial.schedule.prepare_invite(&legs.call, &mut dial);
            if redial.schedule.is_running() {
                priority = Priority::Redial;
            }
        }

        let target = match &fork.binding {
            Some(binding) => Target::new(&dialing.target, ChosenBy::Registration(binding)),
            None => party.target(&dialing.target, legs.settings),
        };
        let target = target.dialled_as(&party.cdr.to);
        let started = target.start_leg(&mut legs.call, legs.router, dial, priority);

        if let Some(fork) = dialing.forks.iter_mut().find(|fork| fork.line == line) {
            fork.leg = started.ok();
        }
        party.dialing = Some(dialing);
        if let Err(status) = started {
            legs.on_fork_failed(line, Some(status));
        }
    }

    /// Handles a provisional response to an outgoing initial INVITE.
    pub(super) fn on_progress(&mut self, response: &Message) {
        let leg = Some(self.legs.call.dialled());
        let Some((party_id, fork)) = self.legs.parties.find_fork(|fork| fork.leg == leg) else {
            return;
        };

        if let Some(dialing) = &mut self.legs.parties[party_id].dialing {
            dialing.has_rung = true;
        }

        // Early media comes from this fork, so the party uses its line for now.
        if !response.sdp().is_empty() {
            self.legs.parties[party_id].line = fork.line;
            self.legs.on_sdp_answer(party_id, response.sdp());
        }

        let party = &mut self.legs.parties[party_id];
        if !std::mem::replace(&mut party.has_rung, true) && !party.is_successor {
            let status = response.status().unwrap_or(180);
            self.legs
                .queue_event(party_id, &AppEvent::Ringing { status });
        }
        self.legs.pass_progress(party_id, response.sdp());
    }

    /// Handles the final response to an outgoing initial INVITE. `None` means a timeout.
    pub(super) fn on_final_response(&mut self, response: Option<&Message>) {
        let legs = &mut self.legs;
        let leg = Some(legs.call.dialled());
        let Some((party_id, fork)) = legs.parties.find_fork(|fork| fork.leg == leg) else {
            return;
        };

        let status = response.and_then(Message::status);
        let Some(status) = status.filter(|status| *status < 300) else {
            return legs.on_fork_failed(fork.line, status);
        };

        let answer = &legs.call.dialog().session.remote;
        if legs.settings.media && answer.is_empty() {
            legs.warn("the callee has answered without SDP", "leg ended");
            legs.call.hang_up();
            return legs.on_fork_failed(fork.line, Some(488));
        }

        legs.with_dialing(party_id, |dialing, _| drop(dialing.take_fork(fork.line)));
        let party = &mut legs.parties[party_id];
        party.line = fork.line;
        party.profile = fork.profile;
        self.on_answered(party_id, status, answer);
    }

    /// Makes the current leg that of a party which is being dialled, and cancels its forks.
    /// `answer` is the SDP answer to our offer, and is empty if the leg has made the offer.
    pub(super) fn on_answered(&mut self, party_id: PartyId, status: u16, answer: &[u8]) {
        let legs = &mut self.legs;
        legs.cancel_forks(party_id, &HangupOptions::elsewhere());

        let dialog = legs.call.dialog();
        let queued_caller = queue::on_answered(legs, party_id);
        let partner = queued_caller.or_else(|| legs.parties.partner_of(party_id));
        let party = &mut legs.parties[party_id];
        let taken = party.dial_wait.take().and_then(|wait| wait.taken);
        party.stage = PartyStage::Up;
        party.leg = Some(legs.call.leg());
        party.dialing = None;
        party.partner = None;
        party.from_name = None;
        party.passes_early_media = false;
        party.cdr.status = status;
        party.cdr.answered_ms = Some(legs.now);
        party.cdr.call_id = Some(dialog.call_id.clone());

        let to = &party.cdr.to.clone();
        let event = match &mut party.redial {
            Some(redial) if redial.schedule.is_running() => {
                redial
                    .schedule
                    .finish(&mut legs.call, RedialStage::Connected);
                let number = redial.schedule.number;
                AppEvent::Redialled { to, number }
            }
            _ => AppEvent::Answered {
                status,
                to,
                queued_call: taken.as_ref().map(|taken| taken.call.to_string()),
                queued_ms: taken.as_ref().map(|taken| taken.waited_ms),
                queued_leg: taken.as_ref().and_then(|taken| taken.leg.as_deref()),
            },
        };

        legs.name_media(party_id);
        legs.on_sdp_answer(party_id, answer);
        if !legs.parties[party_id].is_successor {
            legs.queue_event(party_id, &event);
        }
        machine_detection::on_answered(legs, party_id);
        legs.on_referral_answered(party_id);
        log_joined_call(&mut legs.call);

        if let Some(partner) = partner {
            self.join_answered(party_id, partner);
        }
    }

    /// Joins a party that has just answered to the partner that it was dialled for.
    pub(super) fn join_answered(&mut self, party_id: PartyId, partner: PartyId) {
        let legs = &mut self.legs;
        legs.join(party_id, partner);
        legs.parties[party_id].has_unreported_bridge = legs.events.is_delivering();

        // If several parties were dialled for one partner, the first to answer wins.
        for rival in legs.parties.paired_with(partner) {
            if rival != party_id {
                legs.cancel_forks(rival, &HangupOptions::elsewhere());
                legs.hang_up(rival);
            }
        }

        // A prompt that was requested together with the join plays to its end. Any other was only
        // meant to fill the wait, and stops now.
        let partner = &mut legs.parties[partner];
        if !partner.prompt_delays_join {
            partner.stop_prompt();
        }
        let callee_waits = partner.playing.is_some() && partner.prompt_delays_join;
        partner.wait_warning_at = callee_waits.then_some(legs.now + WAIT_WARNING_MS);
    }

    /// Handles the end of a leg that belongs to no party: a fork without a final response.
    pub(super) fn on_fork_ended(&mut self, cause: EndCause) {
        let leg = Some(self.legs.call.leg());
        if let Some((party_id, fork)) = self.legs.parties.find_fork(|fork| fork.leg == leg)
            && cause != EndCause::Elsewhere
        {
            self.legs.with_dialing(party_id, |dialing, cx| {
                dialing.on_fork_ended(cx, fork.line, cause, self.engine);
            });
        }
    }
}
