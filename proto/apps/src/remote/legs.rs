//! SIP signalling on the parties' legs: responses to the caller, in-dialog requests, bridging,
//! offer/answer and teardown.
//!
//! With media engines (`settings.media`), each UA negotiates with its own line. Without them,
//! joined UAs receive each other's SDP (RFC 3725), and a lone UA receives SDP for the discard port.
//!
//! An operation mostly records what is wanted in the [`Party`], and `reconcile_sdp` and
//! `reconcile_requests` send the messages afterwards.

use std::time::Duration;

use bytes::Bytes;
use callring_app::inactivity::MediaEndpoint;
use callring_app::{
    Call, Command, EndCause, EndedBy, HangupOptions, Leg, Message, Method, Outcome, Reason,
    RedialStage, Reply, RequestId,
};
use callring_sip::dialog::Session;
use callring_sip::dialog::origin::same_except_origin;
use serde_json::Value;

use super::arguments::BODY_MAX;
use super::commands::{Request, Transfer};
use super::delivery::EventQueue;
use super::dialing::{DialContext, Dialing};
use super::events::{AppEvent, Cdr, truncate};
use super::final_update::FinalUpdate;
use super::inbox::InboxEntry;
use super::ivr::Ivr;
use super::negotiation::Negotiation;
use super::outbox::Outbox;
use super::party::{
    Counter, LOST, Parties, Party, PartyId, PartyStage, PendingRequest, UnsentRequest,
};
use super::settings::Settings;
use super::stream_end_cause::StreamEnd;
use super::task_payloads::push_task;
use crate::common::{Ms, clear_if_due, in_dialog_request, retry_later};
use crate::media::codecs::Codecs;
use crate::media::commands::LineId;
use crate::media::ivr::Recording;
use crate::media::payload_types::renumbered_offer;
use crate::media::sdp::{SDP, answer_for, discard_media, placeholder_answer, without_hold};
use crate::routing::Router;
use crate::routing::dialler::internal::is_internal_leg;

/// The outcome of a call that ends because its application did not handle an event.
pub(super) const APP_FAILED: Outcome = Reason::ApplicationFailed.by(EndedBy::Callring);
/// The maximum number of outstanding application requests per leg.
const PENDING_MAX: usize = 8;
/// The timeout for their outcome. It allows a transfer target to ring.
const OUTCOME_TIMEOUT: Ms = 120_000;
/// The size limit for an SDP answer that is stored in the state.
pub(super) const ANSWER_MAX: usize = 8 * 1024;
/// A rejected re-INVITE is repeated after this delay plus up to the jitter.
const REOFFER_DELAY: Ms = 500;
const REOFFER_JITTER: Ms = 1_500;

/// Sends the SIP messages of the call's parties, and queues the events that result. A party is
/// addressed by its [`PartyId`].
pub(super) struct Legs<'a> {
    pub(super) call: Call<'a, ()>,
    pub(super) parties: &'a mut Parties,
    pub(super) events: &'a mut EventQueue,
    /// The running recordings. Each ends with the party that it belongs to.
    pub(super) recordings: &'a mut Vec<Recording>,
    /// The exits from conference rooms that their hosts have not confirmed.
    pub(super) exits: &'a mut Outbox,
    /// The changes of rooms that must be sent before those exits.
    pub(super) final_updates: &'a mut Vec<FinalUpdate>,
    pub(super) cdr: &'a mut Cdr,
    /// Issues marks, and the numbers of parties, playbacks and streams.
    pub(super) numbers: &'a mut Counter,
    pub(super) settings: &'a Settings,
    pub(super) is_twiml: bool,
    pub(super) router: &'a dyn Router,
    pub(super) now: Ms,
}

impl<'a> Legs<'a> {
    pub(super) fn ivr(&mut self) -> Ivr<'_> {
        Ivr {
            parties: self.parties,
            inbox: &mut self.events.inbox,
            recordings: self.recordings,
            numbers: self.numbers,
            now: self.now,
        }
    }

    /// Queues an event about a party for the application.
    pub(super) fn queue_event(&mut self, party_id: PartyId, event: &AppEvent<'_>) {
        self.parties[party_id].queue_event(&mut self.events.inbox, event);
    }

    /// Logs a problem, and also adds it to the call's history, which `callring why` prints.
    pub(super) fn warn(&mut self, reason: &str, message: &str) {
        self.warn_in_log_only(reason, message);
        let text = format!("{message}: {}", self.events.mask(reason));
        self.call.push_command(Command::Warning(text));
    }

    /// Warns if an answered callee has waited long for the prompt of this party.
    pub(super) fn warn_of_waiting_callee(&mut self, party_id: PartyId) {
        let party = &mut self.parties[party_id];
        let has_waited = clear_if_due(&mut party.wait_warning_at, self.now);
        if has_waited && party.prompt_delays_join && party.has_prompt() && party.partner.is_some() {
            let reason = format!(
                "the join waits for the prompt of the leg {:?}; set `cut_prompt` in the `dial` or \
                 `cut_prompts` in [app.NAME] to end it at the answer",
                party.name()
            );
            self.warn(&reason, "a callee has waited in silence for 5 s");
        }
    }

    /// Logs a problem without adding it to the call's history. It is for a problem that `callring
    /// why` already shows as a service error.
    pub(super) fn warn_in_log_only(&self, reason: &str, message: &str) {
        let key = self.call.id();
        let app = self.settings.name;
        self.events.warn(key, app, reason, message);
    }

    /// Responds to the initial INVITE, if it is still open. Returns its party's ID.
    fn respond_to_caller(&mut self, reply: Reply) -> Option<PartyId> {
        let party_id = self.parties.find(Party::is_unanswered_caller)?;
        let party = &mut self.parties[party_id];
        let mut call = self.call.at(party.leg?);

        let is_duplicate = reply.status == 180 && party.has_rung;
        party.has_rung |= reply.status == 180;
        if is_duplicate {
            return None;
        }

        let (id, _) = call.open_invite()?;
        call.respond(id, reply);
        Some(party_id)
    }

    /// Sends the unanswered caller a 180, unless it has had one.
    pub(super) fn ring(&mut self) {
        self.respond_to_caller(Reply::new(180));
    }

    /// Rejects the caller's INVITE, if that is still open, and ends its party.
    pub(super) fn reject(&mut self, reply: Reply) {
        let status = reply.status;
        if let Some(party_id) = self.respond_to_caller(reply) {
            self.parties[party_id].cdr.status = status;
            self.end_party(party_id, "rejected");
        }
    }

    /// Reports the name and the peer of a party's line, which label its audio quality.
    pub(super) fn name_media(&mut self, party_id: PartyId) {
        let party = &self.parties[party_id];
        if self.settings.media {
            let endpoint = MediaEndpoint::Line(party.line);
            let name = party.name().to_owned();
            let command = Command::NameMedia(endpoint, name, party.cdr.peer.clone());
            self.call.push_command(command);
        }
    }

    /// Queues an INFO or MESSAGE as an event. The returned response is sent only after the call's
    /// record, which now has the event, is committed.
    pub(super) fn on_info_or_message(&mut self, party_id: PartyId, request: &Message) -> Reply {
        if request.body().len() > BODY_MAX {
            return Reply::new(413);
        }

        let party = &self.parties[party_id];
        let event = party.event(&AppEvent::Request {
            method: request.method().as_str(),
            kind: request.content_type().map(truncate),
            body: &String::from_utf8_lossy(request.body()),
        });

        let forwards = request.digit().is_some() && !party.collects_secret();
        let is_queued = match request.digit() {
            Some(digit) => self.ivr().on_digit(party_id, digit, Some(event)),
            None => self.events.inbox.try_push(InboxEntry::Event(event)),
        };
        if !is_queued {
            return retry_later();
        }

        if forwards && let Some(digit) = request.digit() {
            self.forward_info_digit(party_id, digit, request);
        }

        Reply::new(200)
    }

    /// Handles a NOTIFY, whose body is the status line that resulted from a transfer (RFC 3515
    /// 2.4.5). A final status completes the party's `transfer` commands.
    pub(super) fn on_notify(&mut self, party_id: PartyId, notify: &Message) -> Reply {
        let line = String::from_utf8_lossy(notify.body());
        let code = line.split_whitespace().nth(1);
        let status = code.and_then(|code| code.parse().ok());

        if status >= Some(200) {
            self.complete_requests(party_id, status, |request| request.is_transfer);
        }
        Reply::new(200)
    }

    /// Executes a `request` command.
    pub(super) fn request(&mut self, party_id: PartyId, request: Request) {
        let method = request.method.unwrap_or_default();
        let kind = request.kind.unwrap_or_else(|| "text/plain".to_owned());
        let method = Method::from_bytes(method.as_bytes()).unwrap_or(Method::Info);
        let body = request.body.map(|body| (kind, body.into()));

        let mark = self.queue_request(party_id, (method, request.headers.0, body));
        self.fail_if_over_limit(party_id, mark);
    }

    /// Executes a `transfer` command, which sends a REFER to the party.
    pub(super) fn transfer(&mut self, party_id: PartyId, transfer: Transfer) {
        let to = &transfer.to;
        let mut headers = transfer.headers.0;
        headers.push(("Refer-To".to_owned(), format!("<{to}>")));

        let mark = self.queue_request(party_id, (Method::Refer, headers, None));
        match self.settings.target(to, transfer.author).check(self.router) {
            Ok(()) => self.fail_if_over_limit(party_id, mark),
            Err(denial) => {
                self.warn(&format!("{} {denial}", truncate(to)), "target skipped");
                self.complete_requests(party_id, Some(403), |request| request.mark == mark);
            }
        }
    }

    /// Adds a request for [`Self::reconcile_requests`] to send, and returns its mark.
    fn queue_request(&mut self, party_id: PartyId, request: UnsentRequest) -> u32 {
        let mark = self.numbers.next();
        let (method, ..) = &request;
        self.parties[party_id].requests.push(PendingRequest {
            mark,
            is_transfer: *method == Method::Refer,
            until: self.now + OUTCOME_TIMEOUT,
            unsent: Some(request),
            unconfirmed_copy: None,
        });
        mark
    }

    /// Reports 503 for the request with this mark if the party has too many outstanding.
    fn fail_if_over_limit(&mut self, party_id: PartyId, mark: u32) {
        if self.parties[party_id].requests.len() > PENDING_MAX {
            self.complete_requests(party_id, Some(503), |request| request.mark == mark);
        }
    }

    /// Sends the queued requests of established legs. Requests are queued because a response may
    /// have `answer` directly before `request`, when the leg is not established yet.
    pub(super) fn reconcile_requests(&mut self) {
        for party in self
            .parties
            .iter_mut()
            .filter(|party| party.is_media_ready())
        {
            for pending in &mut party.requests {
                let leg = party.leg.and_then(|leg| self.call.context().legs.leg(leg));
                // Once the leg has sent the request, the core replicates it and the copy is not
                // needed.
                if leg.is_some_and(|leg| leg.has_labelled_request(pending.mark)) {
                    pending.unconfirmed_copy = None;
                }

                if let Some(request) = pending.unsent.take()
                    && let Some(leg) = party.leg
                {
                    let (method, headers, body) = pending.unconfirmed_copy.insert(request).clone();
                    let request = in_dialog_request(method, headers, body);
                    self.call.at(leg).request_marked(pending.mark, request);
                }
            }
        }
    }

    /// Handles the final response to an in-dialog request. `None` means a timeout.
    pub(super) fn on_response(&mut self, party_id: PartyId, mark: u32, response: Option<&Message>) {
        self.on_reinvite_response(party_id, mark, response);
        self.on_digit_response(party_id, mark, response);
        for request in &mut self.parties[party_id].requests {
            if request.mark == mark {
                request.unconfirmed_copy = None;
            }
        }

        // The outcome of an accepted REFER arrives in a NOTIFY.
        let status = response.and_then(Message::status);
        let is_accepted = matches!(status, Some(..300));
        self.complete_requests(party_id, status, |request| {
            request.mark == mark && !(request.is_transfer && is_accepted)
        });
    }

    /// Queues a `done` event for each matching request. A `status` of `None` is reported as
    /// `unknown`.
    pub(super) fn complete_requests(
        &mut self,
        party_id: PartyId,
        status: Option<u16>,
        matches: impl Fn(&PendingRequest) -> bool,
    ) {
        let completed: Vec<PendingRequest> = self.parties[party_id]
            .requests
            .extract_if(.., |request| matches(request))
            .collect();

        for request in completed {
            let event = AppEvent::Done {
                command: if request.is_transfer {
                    "transfer"
                } else {
                    "request"
                },
                status: status.map_or_else(|| "unknown".into(), Value::from),
            };
            self.queue_event(party_id, &event);
        }
    }

    /// Handles the end of a party's leg. `request` is the BYE or CANCEL that has ended it.
    pub(super) fn on_ended(
        &mut self,
        party_id: PartyId,
        cause: EndCause,
        request: Option<&Message>,
    ) {
        let cause = match cause {
            _ if self.parties[party_id].has_lost_taker(request) => LOST,
            EndCause::PeerBye => "bye",
            EndCause::OwnBye => "hangup",
            EndCause::Cancelled => "cancelled",
            EndCause::Refused => "rejected",
            _ => LOST,
        };
        self.end_party(party_id, cause);
    }

    pub(super) fn hang_up(&mut self, party_id: PartyId) {
        self.hang_up_with(party_id, HangupOptions::default());
    }

    fn hang_up_with(&mut self, party_id: PartyId, options: HangupOptions) {
        // The fallback may have played a prompt before this hang-up.
        if self.events.in_fallback {
            self.call.explain_end(APP_FAILED);
        }
        if self.parties[party_id].is_unanswered_caller() {
            self.reject(Reply::new(480));
        }

        if let Some(leg) = self.parties[party_id].leg {
            self.call.at(leg).hang_up_with(options);
        }
        self.end_party(party_id, "hangup");
    }

    /// Runs `action` if the party is being dialled.
    pub(super) fn with_dialing(
        &mut self,
        party_id: PartyId,
        action: impl FnOnce(&mut Dialing, &mut DialContext<'_, '_>),
    ) {
        let party = &mut self.parties[party_id];
        let mut cx = DialContext {
            call: &mut self.call,
            now: self.now,
            push_task: push_task(party.number),
        };
        if let Some(dialing) = &mut party.dialing {
            action(dialing, &mut cx);
        }
    }

    /// Handles a fork that was rejected or, without a `status`, has timed out.
    pub(super) fn on_fork_failed(&mut self, line: LineId, status: Option<u16>) {
        if let Some((party_id, _)) = self.parties.find_fork(|fork| fork.line == line) {
            self.with_dialing(party_id, |dialing, cx| {
                dialing.on_fork_failed(cx, line, status);
            });
        }
    }

    /// Hangs up a party on the application's command. If it still rings, and another dialled party
    /// has answered since this one was dialled, its CANCEL has the Reason that suppresses a missed
    /// call (RFC 3326).
    pub(super) fn hang_up_on_command(&mut self, party_id: PartyId) {
        let began = Some(self.parties[party_id].cdr.began_ms);
        let is_answered_elsewhere = self
            .parties
            .iter()
            .any(|other| !other.cdr.incoming && other.is_up() && other.cdr.answered_ms > began);

        if is_answered_elsewhere {
            self.cancel_forks(party_id, &HangupOptions::elsewhere());
        }
        self.hang_up(party_id);
    }

    pub(super) fn cancel_forks(&mut self, party_id: PartyId, options: &HangupOptions) {
        if let Some(dialing) = &mut self.parties[party_id].dialing {
            dialing.cancel(&mut self.call, options);
        }
    }

    /// Ends a party, and hangs up the parties that were joined to it or dialled for it, unless they
    /// are to be kept.
    pub(super) fn end_party(&mut self, party_id: PartyId, cause: &str) {
        if !self.parties[party_id].is_live() {
            return;
        }

        self.end_waits(party_id, cause);
        self.cancel_forks(party_id, &HangupOptions::default());
        self.on_referral_failed(party_id, cause);
        self.ivr().end_recordings(party_id, "left", |_| true);
        self.end_listeners(party_id, None, StreamEnd::Left);
        self.end_main_stream(party_id, StreamEnd::Left);
        self.complete_requests(party_id, None, |_| true);

        let partners = self.parties.paired_with(party_id);
        self.parties.unjoin(party_id);

        let party = &mut self.parties[party_id];
        party.stage = PartyStage::Gone;
        party.leg = None;
        party.playing = None;
        party.sdp = Negotiation::default();
        party.dialing = None;
        party.detector = None;
        party.early_answer = None;
        party.pending_referral = None;
        party.replaced_music = None;
        party.audible_until = None;
        party.silence_at = None;
        if let Some(mut redial) = party.redial.take() {
            redial
                .schedule
                .finish(&mut self.call, RedialStage::Cancelled);
        }

        party.cdr.ended_ms = self.now;
        party.cdr.cause = cause.to_owned();
        if party.cdr.status == 0 {
            party.cdr.status = 487;
        }
        self.cdr.add_leg(party.cdr.clone());
        self.events.inbox.push(InboxEntry::PartyEnded(party.number));

        // Its partners end too, unless `keep` has named them. If the party was a callee that was
        // lost, their BYE has a Reason header field that says so. The same holds for a taker's
        // caller, whose call then returns it to its queue.
        let number = party.number;
        let is_callee = !party.cdr.incoming;
        for other in partners {
            let party = &self.parties[other];
            let options = if cause == LOST && (is_callee || party.is_taker()) {
                crate::redial::server_lost()
            } else {
                HangupOptions::default()
            };
            let is_kept = !party.is_dialing() && party.outlived_partners.contains(&number);
            if !party.is_hangup_pending && !is_kept {
                self.hang_up_with(other, options);
            }
        }
    }

    /// Bridges two parties exclusively, as soon as both have answered.
    pub(super) fn join(&mut self, first: PartyId, second: PartyId) {
        let parties = &mut *self.parties;
        if !parties[first].is_live() || !parties[second].is_live() {
            return;
        }

        // A party that is still being dialled only notes its partner. It is joined when it answers.
        let pairs = [(first, second), (second, first)];
        if let Some((dialled, waiting)) = pairs
            .into_iter()
            .find(|(party_id, _)| parties[*party_id].is_dialing())
        {
            parties[dialled].partner = Some(parties[waiting].number);
            return;
        }

        self.parties.unjoin(first);
        self.parties.unjoin(second);
        for (party_id, partner) in pairs {
            self.schedule_answer(party_id);
            self.remember_codecs(party_id);
            if self.parties[party_id].two_way_stream().is_some() {
                self.end_main_stream(party_id, StreamEnd::Joined);
            }

            // Hold music continues while the partner gets a prompt.
            let is_partner_prompted = self.parties[partner].has_prompt();
            let partner_number = self.parties[partner].number;
            let party = &mut self.parties[party_id];
            party.partner = Some(partner_number);
            party.is_held &= is_partner_prompted;
            party.sdp.mark_stale();
        }
    }

    /// Remembers the party's codecs for the offer of a later transfer. That is not needed with a
    /// media engine, which offers its own codecs.
    pub(super) fn remember_codecs(&mut self, party_id: PartyId) {
        if !self.settings.media
            && let Some(leg) = self.leg(party_id)
        {
            let codecs = &mut self.parties[party_id].codecs;
            codecs.get_or_insert_with(|| Codecs::of_dialog(leg.dialog()));
        }
    }

    /// Schedules the answer to the party's initial INVITE, if that is still open.
    pub(super) fn schedule_answer(&mut self, party_id: PartyId) {
        let party = &mut self.parties[party_id];
        if party.is_unanswered_caller()
            && let Some(leg) = party.leg
        {
            party.sdp.request = self.call.at(leg).open_invite().map(|(id, _)| id);
        }
    }

    /// Handles an in-dialog request that carries or solicits an offer.
    pub(super) fn on_offer(&mut self, party_id: PartyId, id: RequestId) {
        if self.parties[party_id].is_up() && self.request_awaiting_sdp(party_id).is_none() {
            self.parties[party_id].sdp.request = Some(id);
        } else {
            self.call.respond(id, retry_later()); // RFC 3311 5.2
        }
    }

    /// Returns the request that waits for SDP, unless it was cancelled.
    pub(super) fn request_awaiting_sdp(&self, party_id: PartyId) -> Option<Message> {
        let id = self.parties[party_id].sdp.request?;
        self.leg(party_id)?.open_request(id)
    }

    /// Accepts the request that waits for SDP, with a 200 that carries `sdp`.
    pub(super) fn respond_with_sdp(&mut self, party_id: PartyId, sdp: impl Into<Bytes>) {
        self.reply_to_offer(party_id, Reply::new(200).body(SDP, sdp));
    }

    /// Sends `reply`, which may be a failure, to the request that waits for SDP. A failure of the
    /// initial INVITE ends the party.
    pub(super) fn reply_to_offer(&mut self, party_id: PartyId, reply: Reply) {
        let request = self.request_awaiting_sdp(party_id);
        let party = &mut self.parties[party_id];
        let (Some(id), Some(request), Some(leg)) = (party.sdp.request.take(), request, party.leg)
        else {
            return;
        };

        let is_first = party.is_unanswered_caller();
        if reply.status == 200 {
            party.sdp = Negotiation::accepted(&request, is_first || request.to_tag().is_none());
            party.stage = PartyStage::Up;
            party.cdr.status = 200;
            party.cdr.answered_ms.get_or_insert(self.now);
        } else if is_first {
            return self.reject(reply);
        }

        self.call.at(leg).respond(id, reply);
    }

    pub(super) fn on_ack(&mut self, party_id: PartyId, ack: &Message) {
        if std::mem::take(&mut self.parties[party_id].sdp.is_unacked) {
            self.on_sdp_answer(party_id, ack.sdp());
        }
    }

    /// Handles the UA's answer to our offer.
    pub(super) fn on_sdp_answer(&mut self, party_id: PartyId, answer: &[u8]) {
        // With an engine, the answer goes to the party's line. Without one, it may change what the
        // partner must be offered.
        if self.settings.media && (1..=ANSWER_MAX).contains(&answer.len()) {
            if self.parties[party_id].is_up() && self.parties[party_id].sdp.may_retry() {
                let renumbered = self.renumbered_offer(party_id);
                let negotiation = &mut self.parties[party_id].sdp;
                if negotiation.offer.is_none() {
                    negotiation.offer = renumbered;
                }
            }

            let answer = String::from_utf8_lossy(answer).into_owned();
            self.parties[party_id].sdp.answer = Some(answer);
        } else if let Some(partner) = self.parties.partner_of(party_id) {
            self.parties[partner].sdp.is_stale = true;
        }
    }

    /// Returns an offer that adopts the UA's payload types, if its answer has changed ours.
    fn renumbered_offer(&self, party_id: PartyId) -> Option<Bytes> {
        if !self.settings.media {
            return None;
        }

        let session = self.session(party_id)?;
        renumbered_offer(&session.local, &session.remote).map(Bytes::from)
    }

    /// Handles the final response to a request, if that was our re-INVITE. `None` means a timeout.
    fn on_reinvite_response(&mut self, party_id: PartyId, mark: u32, response: Option<&Message>) {
        let renumbered = self.renumbered_offer(party_id);
        let negotiation = &mut self.parties[party_id].sdp;
        if negotiation.mark != Some(mark) {
            return;
        }
        negotiation.mark = None;

        // An offer that only adopts the UA's payload types is optional. It is given up at the first
        // rejection, except that glare (491) gets the usual retries.
        let is_renumbering = renumbered.is_some() && negotiation.offer == renumbered;
        let status = response.and_then(Message::status);
        let retries_glare = status == Some(491) && negotiation.may_retry();
        let is_renumbering_rejected = is_renumbering && response.is_some() && !retries_glare;

        let is_transient = match response {
            // A UA that has lost its connection is retried for as long as its leg lasts.
            None => true,
            Some(_) => matches!(status, Some(491 | 500)) && negotiation.may_retry_after_glare(),
        };

        if let Some(success_response) = response.filter(|response| response.status() < Some(300)) {
            negotiation.offer = None;
            self.on_sdp_answer(party_id, success_response.sdp());
        } else if is_renumbering_rejected {
            negotiation.offer = None;
            let reason = "it changed the payload types and rejected a re-INVITE with them";
            self.warn(reason, "DTMF or audio from an endpoint may be lost");
        } else if negotiation.may_retry() || is_transient {
            // RFC 3261 14.1: retry after a random delay. The argument of `random` is a salt.
            negotiation.not_before =
                Some(self.now + REOFFER_DELAY + self.call.random(0) % REOFFER_JITTER);
        } else {
            let message = "cannot set up audio with an endpoint; hanging up its leg";
            self.warn("the endpoint rejected every SDP offer", message);
            self.hang_up(party_id);
        }
    }

    /// After a takeover, requeues the outgoing requests that the previous owner had not sent. Also
    /// keeps the incoming requests that still need our response, which the core would otherwise
    /// reject.
    pub(super) fn on_adopted(&mut self) {
        for party in self.parties.iter_mut() {
            let Some((id, leg)) = self.call.legs().find(|(id, _)| Some(*id) == party.leg) else {
                continue;
            };
            party.sdp.on_adopted(leg);
            for request in &mut party.requests {
                if let Some(unconfirmed_copy) = request.unconfirmed_copy.take()
                    && !leg.has_labelled_request(request.mark)
                {
                    request.unsent.get_or_insert(unconfirmed_copy);
                }
            }

            if let Some(referral) = party.pending_referral {
                self.call.at(id).keep(referral.id);
            }
            if let Some(request) = party.sdp.request {
                self.call.at(id).keep(request);
            }
        }
    }

    pub(super) fn leg(&self, party_id: PartyId) -> Option<&'a Leg> {
        self.call.context().legs.leg(self.parties[party_id].leg?)
    }

    pub(super) fn session(&self, party_id: PartyId) -> Option<&'a Session> {
        Some(&self.leg(party_id)?.dialog().session)
    }

    /// Returns the latest SDP of the party's partner, if there is any.
    fn partner_sdp(&self, party_id: PartyId) -> Option<Bytes> {
        let partner = self.parties.dialled_for(party_id)?;
        let open = self.leg(partner)?.open_invite();
        let sdp = match open.filter(|(_, invite)| !invite.sdp().is_empty()) {
            Some((_, invite)) => Bytes::copy_from_slice(invite.sdp()),
            None => self.session(partner)?.remote.clone(),
        };
        (!sdp.is_empty()).then_some(sdp)
    }

    /// Returns the offer for a party when there are no engines: its partner's SDP, or else SDP for
    /// the discard port.
    pub(super) fn offer_without_engine(&self, party_id: PartyId) -> Bytes {
        let (Some(partner), Some(sdp)) = (
            self.parties.dialled_for(party_id),
            self.partner_sdp(party_id),
        ) else {
            return discard_media().offer().into();
        };
        if self.parties[party_id].referrer.is_none() {
            return sdp;
        }

        // Before a transfer the partner is often on hold, so its SDP may have only one codec.
        let codecs = self.parties[partner].codecs.clone();
        codecs.unwrap_or_default().transfer_offer(&sdp).into()
    }

    /// Answers from the partner's last SDP, and updates the partner afterwards.
    fn answer_without_engine(&mut self, party_id: PartyId, request: &Message) {
        let Some(partner_sdp) = self.partner_sdp(party_id) else {
            return self.reply_to_offer(party_id, Reply::accept(request, &discard_media()));
        };

        // After a replacement, the partner's SDP is still the one for the replaced endpoint.
        let party = &self.parties[party_id];
        let is_replacement = request.to_tag().is_none()
            && party
                .leg
                .is_some_and(|leg| is_internal_leg(&self.call, leg));
        let partner_sdp = if is_replacement {
            without_hold(&partner_sdp).into()
        } else {
            partner_sdp
        };

        match answer_for(&partner_sdp, request.sdp()) {
            Some(answer) => self.respond_with_sdp(party_id, answer),
            // Without an offer in the request, the partner's SDP becomes our offer.
            None if request.sdp().is_empty() => {
                return self.respond_with_sdp(party_id, partner_sdp);
            }
            None if is_replacement => {
                self.respond_with_sdp(party_id, placeholder_answer(&self.call, request.sdp()));
            }
            None => return self.reply_to_offer(party_id, Reply::new(488)),
        }

        if let Some(partner) = self.parties.partner_of(party_id) {
            self.parties[partner].sdp.mark_stale();
            self.reoffer_without_engine(partner, Bytes::copy_from_slice(request.sdp()));
        }
    }

    /// Schedules a re-INVITE with this offer, unless the UA has that SDP or an offer is pending.
    fn reoffer_without_engine(&mut self, party_id: PartyId, offer: Bytes) {
        let session = self.session(party_id);
        let is_current = session.is_none_or(|session| same_except_origin(&session.local, &offer));

        let negotiation = &mut self.parties[party_id].sdp;
        if negotiation.offer.is_none() {
            negotiation.is_stale = false;
            if !is_current && negotiation.may_retry() {
                negotiation.offer = Some(offer);
            }
        }
    }

    /// Takes the next step of each party's offer/answer exchange.
    pub(super) fn reconcile_sdp(&mut self) {
        for party_id in self.parties.ids() {
            self.confirm_early_media(party_id);
        }

        if !self.settings.media {
            for party_id in self.parties.ids() {
                self.negotiate_without_engine(party_id);
            }
        }

        for party in self.parties.iter_mut() {
            if let Some(leg) = party.leg
                && let Some((mark, offer)) = party.sdp.next_offer(|| self.numbers.next())
            {
                let body = Some((SDP.to_owned(), offer));
                let request = in_dialog_request(Method::Invite, Vec::new(), body);
                self.call.at(leg).request_marked(mark, request);
            }
        }
    }

    /// Answers the party's offer, or offers it its partner's new SDP, when there are no engines.
    fn negotiate_without_engine(&mut self, party_id: PartyId) {
        if let Some(request) = self.request_awaiting_sdp(party_id) {
            self.answer_without_engine(party_id, &request);
        }

        // Update one party at a time, because each answer may change the partner's offer.
        let is_ready = |party_id: PartyId| self.parties[party_id].is_media_ready();
        let are_both_ready =
            is_ready(party_id) && self.parties.partner_of(party_id).is_none_or(is_ready);
        if are_both_ready && self.parties[party_id].sdp.is_stale {
            self.reoffer_without_engine(party_id, self.offer_without_engine(party_id));
        }
    }

    /// Adds a party's wait in a queue or for a trunk, which has ended, to the CDRs.
    pub(super) fn record_wait(&mut self, party_id: PartyId, waited: Ms) {
        self.cdr.add_wait(&self.parties[party_id].cdr, waited);
        let command = Command::AddWait(Duration::from_millis(waited));
        self.call.push_command(command);
    }
}
