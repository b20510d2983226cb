//! SIP signalling on the parties' legs: responses to the caller, in-dialog requests, bridging,
//! offer/answer and teardown.
//!
//! With media engines, each UA negotiates with its own line on the engine. Without them, joined UAs
//! receive each other's SDP (RFC 3725), and a lone UA receives SDP for the discard port.

use bytes::Bytes;
use callring_app::{
    Call, Command, EndCause, HangupOptions, Leg, Message, Method, RedialStage, Reply, RequestId,
};
use callring_base::cdr::{CdrTransfer, TransferKind};
use callring_sip::dialog::Session;
use callring_sip::dialog::origin::same_except_origin;
use serde_json::Value;

use super::arguments::BODY_MAX;
use super::commands::Request;
use super::delivery::EventQueue;
use super::dialing::{DialContext, Dialing};
use super::events::{AppEvent, Cdr, truncate};
use super::inbox::InboxEntry;
use super::ivr::Ivr;
use super::negotiation::Negotiation;
use super::outbox::Outbox;
use super::parting::Parting;
use super::party::{Counter, Parties, Party, PartyStage, PendingRequest, Referrer, UnsentRequest};
use super::settings::Settings;
use super::task_payloads::push_task;
use crate::b2bua::Router;
use crate::common::{Fields, Ms, in_dialog_request, retry_later};
use crate::dialler::internal::is_internal_leg;
use crate::media::codecs::Codecs;
use crate::media::commands::LineId;
use crate::media::ivr::Recording;
use crate::media::payload_types::renumbered_offer;
use crate::media::sdp::{SDP, answer_for, discard_media, placeholder_answer, without_hold};

/// The maximum number of outstanding application requests per leg.
const PENDING_MAX: usize = 8;
/// The timeout for their outcome. It allows a transfer target to ring.
const OUTCOME_TIMEOUT: Ms = 120_000;
/// The size limit for an SDP answer that is stored in the state.
pub(super) const ANSWER_MAX: usize = 8 * 1024;

/// Sends the SIP messages of the call's parties, and queues the events that result. A party is
/// addressed by its index in `parties`.
pub(super) struct Legs<'a> {
    pub(super) call: Call<'a, ()>,
    pub(super) parties: &'a mut Parties,
    pub(super) events: &'a mut EventQueue,
    /// Each ends with the party that it belongs to.
    pub(super) recordings: &'a mut Vec<Recording>,
    /// The exits from conference rooms that their hosts have not confirmed.
    pub(super) exits: &'a mut Outbox,
    /// The seats that have changes to send before those exits.
    pub(super) partings: &'a mut Vec<Parting>,
    pub(super) cdr: &'a mut Cdr,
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

    pub(super) fn report(&mut self, at: usize, event: &AppEvent<'_>) {
        self.parties[at].report(&mut self.events.inbox, event);
    }

    /// Logs a problem, and adds it to `callring why`.
    pub(super) fn warn(&mut self, reason: &str, message: &str) {
        self.log_warning(reason, message);
        let text = format!("{message}: {}", self.events.mask(reason));
        self.call.push_command(Command::Warning(text));
    }

    /// Warns if an answered callee has waited long for the prompt of this party.
    pub(super) fn warn_of_waiting_callee(&mut self, at: usize) {
        let party = &mut self.parties[at];
        let has_waited = crate::common::is_due(&mut party.ext.wait_warning_at, self.now);
        if has_waited && party.ext.is_announcing && party.is_prompted() && party.partner.is_some() {
            let reason = format!(
                "the join waits for the prompt of the leg {:?}; set `cut_prompt` in the `dial` or \
                 `cut_prompts` in [app.NAME] to end it at the answer",
                party.name()
            );
            self.warn(&reason, "a callee has waited in silence for 5 s");
        }
    }

    /// Logs a problem that `callring why` already shows as a service error.
    pub(super) fn log_warning(&self, reason: &str, message: &str) {
        let (key, app) = (self.call.id(), self.settings.name);
        self.events.warn(key, app, reason, message);
    }

    /// Responds to the initial INVITE, if it is still open. Returns its party's index.
    fn respond_to_caller(&mut self, reply: Reply) -> Option<usize> {
        let at = self.parties.iter().position(Party::is_ringing)?;
        let party = &mut self.parties[at];
        let mut call = self.call.at(party.leg?);
        let is_duplicate = reply.status == 180 && std::mem::replace(&mut party.has_rung, true);
        let (id, _) = call.open_invite().filter(|_| !is_duplicate)?;
        call.respond(id, reply);
        Some(at)
    }

    pub(super) fn ring(&mut self) {
        self.respond_to_caller(Reply::new(180));
    }

    pub(super) fn reject(&mut self, reply: Reply) {
        let status = reply.status;
        if let Some(at) = self.respond_to_caller(reply) {
            self.parties[at].cdr.status = status;
            self.end_party(at, "rejected");
        }
    }

    /// Queues an INFO or MESSAGE as an event. The response is sent after the record with it is
    /// committed.
    pub(super) fn on_info_or_message(&mut self, at: usize, request: &Message) -> Reply {
        if request.body().len() > BODY_MAX {
            return Reply::new(413);
        }
        let party = &self.parties[at];
        let event = party.event(&AppEvent::Request {
            method: request.method().as_str(),
            kind: request.content_type().map(truncate),
            body: &String::from_utf8_lossy(request.body()),
        });
        let forwards = request.digit().is_some() && !party.is_secret();
        let is_queued = match request.digit() {
            Some(digit) => self.ivr().on_digit(at, digit, Some(event)),
            None => self.events.inbox.try_push(InboxEntry::Event(event)),
        };
        if !is_queued {
            return retry_later();
        }
        let stream = self.parties[at].ext.stream.as_mut().filter(|_| forwards);
        if let Some((stream, digit)) = stream.zip(request.digit()) {
            stream.push_digit(digit);
        }
        let partner = self.parties.partner_of(at).filter(|_| forwards);
        if let Some(leg) = partner.and_then(|partner| self.parties[partner].leg) {
            let kind = request.content_type().unwrap_or_default();
            let body = Some((kind.to_owned(), request.body_bytes()));
            self.call.at(leg).request(Method::Info, Vec::new(), body);
        }
        Reply::new(200)
    }

    /// RFC 3515 2.4.5: the body is the status line that resulted from a transfer.
    pub(super) fn on_notify(&mut self, at: usize, notify: &Message) -> Reply {
        let line = String::from_utf8_lossy(notify.body());
        let code = line.split_whitespace().nth(1);
        let status = code.and_then(|code| code.parse().ok());
        if status >= Some(200) {
            self.complete_requests(at, status, |one| one.is_transfer);
        }
        Reply::new(200)
    }

    pub(super) fn request(&mut self, at: usize, request: Request) {
        let method = request.method.unwrap_or_default();
        let kind = request.kind.unwrap_or_else(|| "text/plain".to_owned());
        let method = Method::from_bytes(method.as_bytes()).unwrap_or(Method::Info);
        let body = request.body.map(|body| (kind, body.into()));
        self.send(at, (method, request.headers.0, body), true);
    }

    pub(super) fn transfer(&mut self, at: usize, to: &str, mut headers: Fields) {
        headers.push(("Refer-To".to_owned(), format!("<{to}>")));
        let is_allowed = self.settings.target(to).check(self.router).is_ok();
        self.send(at, (Method::Refer, headers, None), is_allowed);
    }

    fn send(&mut self, at: usize, request: UnsentRequest, is_allowed: bool) {
        let mark = self.numbers.next();
        let pending = &mut self.parties[at].pending;
        pending.push(PendingRequest {
            mark,
            is_transfer: request.0 == Method::Refer,
            until: self.now + OUTCOME_TIMEOUT,
            unsent: Some(request),
            handed: None,
        });
        if !is_allowed || pending.len() > PENDING_MAX {
            let status = if is_allowed { 503 } else { 403 };
            self.complete_requests(at, Some(status), |one| one.mark == mark);
        }
    }

    /// Sends the queued requests of established legs. They wait because `answer` may directly
    /// precede them.
    pub(super) fn reconcile_requests(&mut self) {
        for party in self.parties.iter_mut().filter(|one| one.is_media_ready()) {
            for one in &mut party.pending {
                let leg = party.leg.and_then(|leg| self.call.context().legs.leg(leg));
                let is_sent = leg.is_some_and(|leg| leg.has_labelled_request(one.mark));
                one.handed.take_if(|_| is_sent);
                if let (Some(leg), Some(request)) = (party.leg, one.unsent.take()) {
                    let (method, headers, body) = one.handed.insert(request).clone();
                    let request = in_dialog_request(method, headers, body);
                    self.call.at(leg).request_marked(one.mark, request);
                }
            }
        }
    }

    /// Sends a request that ends the leg if its endpoint has vanished (RFC 3261 12.2.1.2).
    pub(super) fn probe(&mut self, at: usize) {
        let Some((id, leg)) = self.parties[at].leg.zip(self.leg(at)) else {
            return;
        };
        if leg.allows(&Method::Options) {
            self.call.at(id).request(Method::Options, Vec::new(), None);
        } else if self.parties[at].is_media_ready() {
            let sdp = String::from_utf8_lossy(&leg.dialog().session.local);
            self.parties[at].sdp.reoffer(sdp.into_owned());
        }
    }

    pub(super) fn on_response(&mut self, at: usize, mark: u32, response: Option<&Message>) {
        self.on_reinvited(at, mark, response);
        for one in &mut self.parties[at].pending {
            one.handed.take_if(|_| one.mark == mark);
        }
        let status = response.and_then(Message::status);
        let continues = |one: &PendingRequest| one.is_transfer && matches!(status, Some(..300));
        self.complete_requests(at, status, |one| one.mark == mark && !continues(one));
    }

    /// Queues a `done` event for each matching request. A `status` of `None` is reported as
    /// `unknown`.
    pub(super) fn complete_requests(
        &mut self,
        at: usize,
        status: Option<u16>,
        matches: impl Fn(&PendingRequest) -> bool,
    ) {
        let pending = &mut self.parties[at].pending;
        let done: Vec<PendingRequest> = pending.extract_if(.., |one| matches(one)).collect();
        for one in done {
            let event = AppEvent::Done {
                command: ["request", "transfer"][usize::from(one.is_transfer)],
                status: status.map_or_else(|| "unknown".into(), Value::from),
            };
            self.report(at, &event);
        }
    }

    pub(super) fn on_ended(&mut self, at: usize, cause: EndCause) {
        let cause = match cause {
            EndCause::PeerBye => "bye",
            EndCause::OwnBye => "hangup",
            EndCause::Cancelled => "cancelled",
            EndCause::Refused => "rejected",
            _ => "lost",
        };
        self.end_party(at, cause);
    }

    pub(super) fn hang_up(&mut self, at: usize) {
        self.hang_up_with(at, HangupOptions::default());
    }

    fn hang_up_with(&mut self, at: usize, options: HangupOptions) {
        if self.parties[at].is_ringing() {
            self.reject(Reply::new(480));
        }
        if let Some(leg) = self.parties[at].leg {
            self.call.at(leg).hang_up_with(options);
        }
        self.end_party(at, "hangup");
    }

    /// Runs `action` if the party is being dialled.
    pub(super) fn with_dialing(
        &mut self,
        at: usize,
        action: impl FnOnce(&mut Dialing, &mut DialContext<'_, '_>),
    ) {
        let party = &mut self.parties[at];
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
        if let Some((at, _)) = self.parties.find_fork(|fork| fork.line == line) {
            self.with_dialing(at, |dialing, cx| dialing.on_fork_failed(cx, line, status));
        }
    }

    /// Hangs up a party on the application's command. If it still rings, and a party that rang with
    /// it has answered, its CANCEL has the Reason that suppresses a missed call (RFC 3326).
    pub(super) fn hang_up_on_command(&mut self, at: usize) {
        let began = Some(self.parties[at].cdr.began_ms);
        let mut dialled = self.parties.iter().filter(|one| !one.cdr.incoming);
        if dialled.any(|one| one.is_up() && one.cdr.answered_ms > began) {
            self.cancel_forks(at, &HangupOptions::elsewhere());
        }
        self.hang_up(at);
    }

    pub(super) fn cancel_forks(&mut self, at: usize, options: &HangupOptions) {
        if let Some(dialing) = &mut self.parties[at].dialing {
            dialing.cancel(&mut self.call, options);
        }
    }

    /// Ends a party, and hangs up the parties that were joined to it or dialled for it, unless they
    /// are to be kept.
    pub(super) fn end_party(&mut self, at: usize, cause: &str) {
        if !self.parties[at].is_present() {
            return;
        }
        self.cancel_forks(at, &HangupOptions::default());
        self.end_referral(at);
        self.ivr().end_recordings(at, "left", |_| true);
        self.end_listeners(at, None, "left");
        self.end_stream(at, "left", None);
        self.complete_requests(at, None, |_| true);
        let bound = self.parties.bound_to(at);
        self.parties.unjoin(at);
        let party = &mut self.parties[at];
        (party.stage, party.leg, party.playing) = (PartyStage::Gone, None, None);
        (party.sdp, party.dialing) = (Negotiation::default(), None);
        (party.ext.early_answer, party.ext.referral) = (None, None);
        (party.ext.music, party.ext.audible_until) = (None, None);
        party.ext.silence_at = None;
        if let Some(mut redial) = party.ext.redial.take() {
            redial
                .schedule
                .finish(&mut self.call, RedialStage::Cancelled);
        }
        (party.cdr.ended_ms, party.cdr.cause) = (self.now, cause.to_owned());
        if party.cdr.status == 0 {
            party.cdr.status = 487;
        }
        self.cdr.add_leg(party.cdr.clone());
        self.events.inbox.push(InboxEntry::Gone(party.number));
        let number = party.number;
        let options = (cause == "lost" && !party.cdr.incoming).then(crate::redial::server_lost);
        for other in bound {
            let party = &self.parties[other];
            let is_kept =
                party.stage != PartyStage::Dialing && party.ext.survives.contains(&number);
            if !party.is_leaving && !is_kept {
                self.hang_up_with(other, options.clone().unwrap_or_default());
            }
        }
    }

    /// Notifies the referrer that this party has answered or failed, and adds that to the CDR.
    pub(super) fn end_referral(&mut self, at: usize) {
        let party = &mut self.parties[at];
        let status = match party.cdr.status {
            _ if party.is_up() => 200,
            ..300 => 487,
            status => status,
        };
        let kind = match (party.ext.replaces.take(), party.ext.internal_target.take()) {
            (None, None) => TransferKind::Blind,
            _ => TransferKind::Attended,
        };
        let Some(Referrer {
            party: number,
            cseq,
        }) = party.referrer.take()
        else {
            return;
        };
        let [by, to] = party.ext.referral_uris.take().unwrap_or_default();
        let record = CdrTransfer::new(kind, &by, &to, status);
        self.call.push_command(Command::Transfer(Box::new(record)));
        if let Some(referrer) = self.parties.numbered(number)
            && let Some(leg) = self.parties[referrer].leg
        {
            let line = format!("SIP/2.0 {status} {}", callring_sip::status::reason(status));
            self.call.at(leg).notify(cseq, &line, true);
            let is_free = |one: &usize| self.parties[*one].partner.is_none();
            if let Some(waiting) = self.parties.partner_of(at).filter(is_free) {
                self.join(referrer, waiting);
            }
        }
    }

    /// Bridges two parties exclusively, as soon as both have answered.
    pub(super) fn join(&mut self, one: usize, other: usize) {
        let parties = &mut *self.parties;
        if !parties[one].is_present() || !parties[other].is_present() {
            return;
        }
        let pairs = [(one, other), (other, one)];
        let is_dialled = |(at, _): &(usize, usize)| parties[*at].stage == PartyStage::Dialing;
        if let Some((dialled, waiting)) = pairs.into_iter().find(is_dialled) {
            parties[dialled].partner = Some(parties[waiting].number);
            return;
        }
        self.parties.unjoin(one);
        self.parties.unjoin(other);
        for (at, partner) in pairs {
            self.answer_call(at);
            self.remember_codecs(at);
            if self.parties[at].two_way_stream().is_some() {
                self.end_stream(at, "joined", None);
            }
            // Hold music continues while the partner gets a prompt.
            let (number, waits) = (
                self.parties[partner].number,
                self.parties[partner].is_prompted(),
            );
            let party = &mut self.parties[at];
            (party.partner, party.is_held) = (Some(number), party.is_held && waits);
            party.sdp.mark_stale();
        }
    }

    /// Remembers the codecs of a party that may be transferred. An engine would offer its own.
    pub(super) fn remember_codecs(&mut self, at: usize) {
        let is_needed = !self.settings.media && !self.settings.dial_to.is_empty();
        if let Some(leg) = self.leg(at).filter(|_| is_needed) {
            let codecs = &mut self.parties[at].ext.codecs;
            codecs.get_or_insert_with(|| Codecs::of_dialog(leg.dialog()));
        }
    }

    /// Schedules the answer to the party's initial INVITE, if that is still open.
    pub(super) fn answer_call(&mut self, at: usize) {
        let party = &mut self.parties[at];
        if let Some(leg) = party.leg.filter(|_| party.is_ringing()) {
            party.sdp.request = self.call.at(leg).open_invite().map(|(id, _)| id);
        }
    }

    /// Handles an in-dialog request that carries or solicits an offer.
    pub(super) fn on_offer(&mut self, at: usize, id: RequestId) {
        if self.parties[at].is_up() && self.open_offer(at).is_none() {
            self.parties[at].sdp.request = Some(id);
        } else {
            self.call.respond(id, retry_later()); // RFC 3311 5.2
        }
    }

    /// Returns the request that waits for SDP, unless it was cancelled.
    pub(super) fn open_offer(&self, at: usize) -> Option<Message> {
        let id = self.parties[at].sdp.request?;
        self.leg(at)?.open_request(id)
    }

    /// Responds to that request with a 200 and this SDP.
    pub(super) fn respond_with_sdp(&mut self, at: usize, sdp: impl Into<Bytes>) {
        self.reply_to_offer(at, Reply::new(200).body(SDP, sdp));
    }

    pub(super) fn reply_to_offer(&mut self, at: usize, reply: Reply) {
        let request = self.open_offer(at);
        let party = &mut self.parties[at];
        let (Some(id), Some(request), Some(leg)) = (party.sdp.request.take(), request, party.leg)
        else {
            return;
        };
        let is_first = party.is_ringing();
        if reply.status == 200 {
            party.sdp = Negotiation::accepted(&request, is_first);
            (party.stage, party.cdr.status) = (PartyStage::Up, 200);
            party.cdr.answered_ms.get_or_insert(self.now);
        } else if is_first {
            return self.reject(reply);
        }
        self.call.at(leg).respond(id, reply);
    }

    pub(super) fn on_ack(&mut self, at: usize, ack: &Message) {
        if std::mem::take(&mut self.parties[at].sdp.is_unacked) {
            self.on_sdp_answer(at, ack.sdp());
        }
    }

    /// Handles the UA's answer to our offer.
    pub(super) fn on_sdp_answer(&mut self, at: usize, answer: &[u8]) {
        if self.settings.media && (1..=ANSWER_MAX).contains(&answer.len()) {
            if self.parties[at].is_up() && self.parties[at].sdp.may_retry() {
                let renumbered = self.renumbered_offer(at);
                let pending = &mut self.parties[at].sdp.offer;
                *pending = pending.take().or(renumbered);
            }
            let answer = String::from_utf8_lossy(answer).into_owned();
            self.parties[at].sdp.answer = Some(answer);
        } else if let Some(partner) = self.parties.partner_of(at) {
            self.parties[partner].sdp.is_stale = true;
        }
    }

    /// Returns an offer that adopts the UA's payload types, if its answer has changed ours.
    fn renumbered_offer(&self, at: usize) -> Option<Bytes> {
        let session = self.session(at).filter(|_| self.settings.media)?;
        renumbered_offer(&session.local, &session.remote).map(Bytes::from)
    }

    fn on_reinvited(&mut self, at: usize, mark: u32, response: Option<&Message>) {
        let renumbered = self.renumbered_offer(at);
        let negotiation = &mut self.parties[at].sdp;
        if negotiation.mark.take_if(|own| *own == mark).is_none() {
            return;
        }
        if let Some(accepted) = response.filter(|one| one.status() < Some(300)) {
            negotiation.offer = None;
            self.on_sdp_answer(at, accepted.sdp());
        } else if renumbered.is_some()
            && negotiation.offer == renumbered
            && response.is_some_and(|one| one.status() != Some(491) || !negotiation.may_retry())
        {
            negotiation.offer = None;
            let reason = "it changed the payload types and rejected a re-INVITE with them";
            self.warn(reason, "DTMF or audio from an endpoint may be lost");
        } else if negotiation.may_retry()
            || response.is_none_or(|one| {
                matches!(one.status(), Some(491 | 500)) && negotiation.may_retry_after_glare()
            })
        {
            // RFC 3261 14.1. A UA that has lost its connection is retried for as long as its leg
            // lasts.
            negotiation.pause = Some(self.now + 500 + self.call.random(0) % 1_500);
        } else {
            let message = "cannot set up audio with an endpoint; hanging up its leg";
            self.warn("the endpoint rejected every SDP offer", message);
            self.hang_up(at);
        }
    }

    /// After a takeover, requeues requests that the previous owner had not sent and keeps those
    /// that it had not responded to.
    pub(super) fn on_adopted(&mut self) {
        for party in self.parties.iter_mut() {
            let Some((id, leg)) = self.call.legs().find(|(id, _)| Some(*id) == party.leg) else {
                continue;
            };
            party.sdp.on_adopted(leg);
            for one in &mut party.pending {
                let lost = one
                    .handed
                    .take()
                    .filter(|_| !leg.has_labelled_request(one.mark));
                one.unsent = one.unsent.take().or(lost);
            }
            if let Some(referral) = party.ext.referral {
                self.call.at(id).keep(referral.id);
            }
            if let Some(request) = party.sdp.request {
                self.call.at(id).keep(request);
            }
        }
    }

    pub(super) fn leg(&self, at: usize) -> Option<&'a Leg> {
        self.call.context().legs.leg(self.parties[at].leg?)
    }

    pub(super) fn session(&self, at: usize) -> Option<&'a Session> {
        Some(&self.leg(at)?.dialog().session)
    }

    /// Returns the latest SDP of the party's partner, if there is any.
    fn partner_sdp(&self, at: usize) -> Option<Bytes> {
        let partner = self.parties.partner_of(at)?;
        let open = self.leg(partner)?.open_invite();
        let sdp = match open.filter(|(_, invite)| !invite.sdp().is_empty()) {
            Some((_, invite)) => Bytes::copy_from_slice(invite.sdp()),
            None => self.session(partner)?.remote.clone(),
        };
        (!sdp.is_empty()).then_some(sdp)
    }

    /// Returns the offer for a party when there are no engines.
    pub(super) fn direct_offer(&self, at: usize) -> Bytes {
        let Some((sdp, partner)) = self.partner_sdp(at).zip(self.parties.partner_of(at)) else {
            return discard_media().offer().into();
        };
        if self.parties[at].referrer.is_none() {
            return sdp;
        }
        let codecs = self.parties[partner].ext.codecs.clone();
        codecs.unwrap_or_default().transfer_offer(&sdp).into()
    }

    /// Answers from the partner's last SDP, and updates the partner afterwards.
    fn answer_directly(&mut self, at: usize, request: &Message) {
        let Some(known) = self.partner_sdp(at) else {
            return self.reply_to_offer(at, Reply::accept(request, &discard_media()));
        };
        // After a replacement, the partner's SDP is still the one for the replaced endpoint.
        let party = &self.parties[at];
        let is_replacement = party.is_ringing()
            && party
                .leg
                .is_some_and(|leg| is_internal_leg(&self.call, leg));
        let known = if is_replacement {
            without_hold(&known).into()
        } else {
            known
        };
        match answer_for(&known, request.sdp()) {
            Some(answer) => self.respond_with_sdp(at, answer),
            None if request.sdp().is_empty() => return self.respond_with_sdp(at, known),
            None if is_replacement => self.respond_with_sdp(at, placeholder_answer(request.sdp())),
            None => return self.reply_to_offer(at, Reply::new(488)),
        }
        if let Some(partner) = self.parties.partner_of(at) {
            self.parties[partner].sdp.mark_stale();
            self.offer_directly(partner, Bytes::copy_from_slice(request.sdp()));
        }
    }

    fn offer_directly(&mut self, at: usize, offer: Bytes) {
        let session = self.session(at);
        let is_current = session.is_none_or(|session| same_except_origin(&session.local, &offer));
        let negotiation = &mut self.parties[at].sdp;
        if negotiation.offer.is_none() {
            negotiation.is_stale = false;
            negotiation.offer = (!is_current && negotiation.may_retry()).then_some(offer);
        }
    }

    pub(super) fn reconcile_sdp(&mut self) {
        for at in self.parties.indexes() {
            self.confirm_early_media(at);
        }
        for at in self.parties.indexes().filter(|_| !self.settings.media) {
            if let Some(request) = self.open_offer(at) {
                self.answer_directly(at, &request);
            }
            // Update one party at a time, because each answer may change the partner's offer.
            let is_stable = |at: usize| self.parties[at].is_media_ready();
            let is_stable = is_stable(at) && self.parties.partner_of(at).is_none_or(is_stable);
            if is_stable && self.parties[at].sdp.is_stale {
                self.offer_directly(at, self.direct_offer(at));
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
}
