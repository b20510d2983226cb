//! A single-dialog UA that negotiates media, with optional PRACK (RFC 3262) and UPDATE (RFC 3311).

use bytes::Bytes;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{HeaderName, Message, Method};
use callring_test_ua::{Content, TransactionNo};

use super::media::OfferAnswer;
use super::profile::{RingStyle, Step, UaProfile};
use crate::invariants::Invariant::SameMedia;
use crate::random::random_ms;
use crate::ua::{DialogState, Timeout, Ua, UaContext};

/// The delay before retrying a request that cannot be sent yet.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// The maximum number of retries of a request that the peer rejects temporarily.
const RETRIES_MAX: u8 = 20;

#[derive(Clone, Copy)]
enum Action {
    /// Sends a request. The number counts the earlier attempts.
    Step(Step, u8),
    Ring,
    PickUp,
}

pub(super) struct MediaUa {
    /// The index of the UA's pair.
    pub(super) pair: usize,
    pub(super) ua: Ua,
    pub(super) media: OfferAnswer,
    /// The owner crashed while this UA rang, and a new INVITE replaced the dialog. If the UA had
    /// already answered, its dialog can only be ended, so its violations are ignored.
    pub(super) is_superseded: bool,
    profile: UaProfile,
    /// The step and the earlier attempts of each request, by the number of its transaction.
    requests: Vec<(Step, u8)>,
    /// The scheduled actions, latest first.
    schedule: Vec<(Instant, Action)>,
    /// The initial INVITE, if the UA is the callee.
    invite: Option<Message>,
    /// The tag and media of a second early dialog, such as an announcement server's.
    announcer: Option<(String, OfferAnswer)>,
    /// Whether an offer/answer exchange completed reliably in the early dialog.
    early: bool,
    peer_allows_update: bool,
    remote_seq: u32,
    rseq: u32,
}

impl MediaUa {
    /// Creates a UA whose SDPs use the ports above `base`, and whose script counts from `at`.
    fn new(pair: usize, profile: UaProfile, ua: Ua, base: u16, at: Instant) -> Self {
        let steps = profile.steps.iter();
        let schedule = steps.map(|(after, step)| (at + *after, Action::Step(*step, 0)));
        Self {
            pair,
            media: OfferAnswer::new(&ua.call().local_tag, base),
            ua,
            is_superseded: false,
            schedule: schedule.collect(),
            profile,
            requests: Vec::new(),
            invite: None,
            announcer: None,
            early: false,
            peer_allows_update: false,
            remote_seq: 0,
            rseq: 0,
        }
    }

    /// Creates the caller of a pair, which sends its INVITE at `at`.
    pub(super) fn caller(pair: usize, profile: UaProfile, at: Instant) -> Self {
        let ua = Ua::caller(pair, "sip:callee@example.com");
        let mut ua = Self::new(pair, profile, ua, 10_000, at);
        ua.schedule_at(at, Action::Step(Step::Invite, 0));
        ua
    }

    /// Creates a callee whose UA has received `invite`.
    pub(super) fn callee(
        pair: usize,
        profile: UaProfile,
        base: u16,
        ua: Ua,
        invite: Message,
        now: Instant,
    ) -> Self {
        let delay = profile.answer_delay;
        let mut ua = Self::new(pair, profile, ua, base, now);
        ua.remote_seq = invite.cseq_number();
        ua.learn_allow(&invite);
        ua.invite = Some(invite);
        ua.schedule_at(now + delay / 4, Action::Ring);
        ua.schedule_at(now + delay, Action::PickUp);
        ua
    }

    pub(super) fn is_caller(&self) -> bool {
        self.invite.is_none()
    }

    fn schedule_at(&mut self, at: Instant, action: Action) {
        self.schedule.push((at, action));
        self.schedule.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    }

    fn terminate(&mut self, cx: &UaContext<'_>) {
        self.ua.terminate(cx);
        self.schedule.clear();
    }

    fn learn_allow(&mut self, message: &Message) {
        if message.header(HeaderName::Allow).is_some() {
            self.peer_allows_update = message.lists(HeaderName::Allow, "UPDATE");
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.ua
            .next_deadline(self.schedule.last().map(|(at, _)| *at))
    }

    /// Runs the due actions and retransmissions.
    pub(super) fn on_timer(&mut self, cx: &mut UaContext<'_>) {
        let now = cx.now;
        while let Some((_, action)) = self.schedule.pop_if(|(at, _)| *at <= now) {
            // RFC 3262 5, RFC 6337 3.1.1: the 200 waits for the transactions of the early dialog.
            let is_idle = self.ua.is_idle();
            match action {
                Action::Step(step, tries) if self.can_send(step) => self.send_step(step, tries, cx),
                Action::Ring | Action::PickUp if self.ua.state() != DialogState::Early => {}
                Action::Ring => self.ring(cx),
                Action::PickUp if is_idle => self.pick_up(cx),
                Action::Step(..) | Action::PickUp => self.schedule_at(now + RETRY_DELAY, action),
            }
        }

        for timeout in self.ua.on_timer(cx) {
            // The sender of a rejected INVITE may have crashed.
            if !matches!(timeout, Timeout::Response(300..)) {
                cx.report(SameMedia, self.ua.describe(timeout));
                self.terminate(cx);
            }
        }
    }

    /// Whether the request can be sent now.
    fn can_send(&self, step: Step) -> bool {
        let has_offered = self.media.has_pending_offer();
        match (self.ua.state(), step) {
            (DialogState::Early, Step::Invite | Step::Prack) => true,
            (DialogState::Early, Step::Update) => {
                self.early && self.peer_allows_update && !has_offered
            }
            (DialogState::Established, Step::Reinvite | Step::OfferlessReinvite | Step::Update) => {
                !self.ua.is_pending(&Method::Invite) && !self.ua.awaits_ack() && !has_offered
            }
            (state, _) => state == DialogState::Established,
        }
    }

    fn send_step(&mut self, step: Step, tries: u8, cx: &mut UaContext<'_>) {
        let (method, offers) = match step {
            Step::Invite => (Method::Invite, !self.profile.delayed),
            Step::Update if self.peer_allows_update => (Method::Update, true),
            Step::Reinvite | Step::Update => (Method::Invite, true),
            Step::OfferlessReinvite => (Method::Invite, false),
            Step::Info => (Method::Info, false),
            Step::Prack => (Method::Prack, false),
        };
        let offer = offers.then(|| self.media.offer());
        let mut content = self.content(&method, offer);

        if self.profile.reliable && method != Method::Info {
            content = content.header("Supported", "100rel");
        }
        self.ua.send(method, &content, cx);
        self.requests.push((step, tries));
    }

    /// Returns the content of a request with this method, or of a response that accepts it.
    fn content(&self, method: &Method, sdp: Option<Bytes>) -> Content {
        match method {
            Method::Invite | Method::Update => {
                Content::sdp(sdp).header("Allow", self.profile.allow())
            }
            _ => Content::sdp(sdp),
        }
    }

    /// Handles a response from a node.
    pub(super) fn on_response(&mut self, response: &Message, cx: &mut UaContext<'_>) {
        let Some(no) = self.ua.on_response(response, cx) else {
            return;
        };

        self.learn_allow(response);
        match response.status().unwrap_or(0) {
            101..200 if self.ua.state() == DialogState::Early => self.on_progress(response, cx),
            ..200 => {}
            200..300 => self.on_accepted(no, response, cx),
            _ => self.on_rejected(no, response, cx),
        }
    }

    /// Handles a provisional response to the initial INVITE.
    fn on_progress(&mut self, response: &Message, cx: &mut UaContext<'_>) {
        if !response.require().any(|tag| tag == "100rel") {
            return; // Its SDP is only a preview.
        }
        if !self.profile.reliable {
            return cx.report(SameMedia, "a reliable response to a phone that knows none");
        }

        let rseq = response.header(HeaderName::RSeq);
        let rseq = rseq.and_then(|text| text.parse().ok()).unwrap_or(0);
        if rseq <= self.rseq {
            return; // A retransmission.
        }

        self.rseq = rseq;
        let answer = match self.media.is_agreed() {
            true => None,
            false => self.media.on_body(response.body(), cx),
        };
        let rack = format!("{rseq} {} INVITE", response.cseq_number());
        self.ua.send(
            Method::Prack,
            &Content::sdp(answer).header("RAck", rack),
            cx,
        );
        self.requests.push((Step::Prack, 0));
    }

    fn on_accepted(&mut self, no: TransactionNo, response: &Message, cx: &mut UaContext<'_>) {
        let body = response.body();
        let media = &mut self.media;
        let mut answer = None;
        match self.requests[no.0].0 {
            Step::Info => {}
            Step::Prack => self.early = media.is_agreed(),
            // Negotiated early.
            Step::Invite if body.is_empty() && media.has_both_sdps() => {}
            _ if body.is_empty() && media.is_agreed() => {}
            step if body.is_empty() => {
                cx.report(SameMedia, format!("{step:?}: a 2xx without a description"));
                media.on_rejected();
            }
            _ if media.has_pending_offer() => answer = media.on_body(body, cx),
            Step::OfferlessReinvite => answer = media.answer(body, self.profile.changes_sdp, cx),
            Step::Invite if !media.is_agreed() => answer = media.answer(body, false, cx),
            _ => {} // Already negotiated.
        }

        if *response.method() == Method::Invite {
            self.ua.ack(no, answer);
        }
    }

    fn on_rejected(&mut self, no: TransactionNo, response: &Message, cx: &mut UaContext<'_>) {
        let (step, tries) = self.requests[no.0];
        let status = response.status().unwrap_or(0);
        if !matches!(step, Step::Info | Step::Prack) {
            self.media.on_rejected();
        }

        let early = self.ua.state() == DialogState::Early;
        match status {
            // RFC 3261 12.2.2: a later request of ours overtook it.
            500 if step == Step::Prack => {}
            // The callee must not be established either.
            _ if step == Step::Invite => self.terminate(cx),
            // A new INVITE has replaced this dialog.
            481 if !self.is_caller() && (early || self.ua.awaits_ack()) => self.terminate(cx),
            481 | 408 => {
                cx.report(SameMedia, format!("{step:?} got {status}"));
                self.terminate(cx);
            }
            491 | 500 | 503 | 504 if tries < RETRIES_MAX => {
                // RFC 3261 14.1: the caller waits longer.
                let wait = match self.is_caller() {
                    true => random_ms(cx.rng, 2_100..4_000),
                    false => random_ms(cx.rng, 0..2_000),
                };
                let after = response.header(HeaderName::RetryAfter);
                let after = after.and_then(|text| text.parse().ok()).unwrap_or(0);
                let at = cx.now + wait + Duration::from_secs(after);
                self.schedule_at(at, Action::Step(step, tries + 1));
            }
            _ => cx.report(SameMedia, format!("{step:?} got {status}")),
        }
    }

    fn ring(&mut self, cx: &mut UaContext<'_>) {
        let Some(invite) = &self.invite else {
            return;
        };

        let offer = invite.body();
        let reliable = self.profile.reliable && invite.lists(HeaderName::Supported, "100rel");
        let sdp = match self.profile.rings {
            RingStyle::Plain => None,
            RingStyle::Preview if reliable => None,
            // RFC 3261 13.2.1: an offer must be sent reliably.
            _ if offer.is_empty() && !reliable => None,
            RingStyle::Announced => {
                let tag = format!("{}-announces", self.ua.call().local_tag);
                let media = OfferAnswer::new(&tag, 30_000);
                let (_, media) = self.announcer.insert((tag, media));
                media.on_invite(offer, false, cx)
            }
            RingStyle::Early | RingStyle::Preview => self.media.on_invite(offer, false, cx),
        };
        let status = if sdp.is_some() { 183 } else { 180 };
        let mut content = self.content(&Method::Invite, sdp);

        content.to_tag = self.announcer.as_ref().map(|(tag, _)| tag.clone());
        if reliable && content.sdp.is_some() {
            content = content.header("Require", "100rel").header("RSeq", "1");
        }
        self.ua.respond(status, &content, cx);
    }

    fn pick_up(&mut self, cx: &mut UaContext<'_>) {
        let Some(invite) = &self.invite else {
            return;
        };

        let change = self.profile.rings == RingStyle::Preview;
        let sdp = match self.early {
            true => None, // RFC 6337 3.1.1: already negotiated.
            false => self.media.on_invite(invite.body(), change, cx),
        };
        self.ua
            .respond(200, &self.content(&Method::Invite, sdp), cx);
    }

    /// Handles a request from a node.
    pub(super) fn on_request(&mut self, request: &Message, from: usize, cx: &mut UaContext<'_>) {
        let method = request.method();
        if !self.ua.on_request(request, from, cx) {
            return;
        }
        if *method == Method::Ack {
            return self.on_ack(request, cx);
        }

        let (status, content) = match self.process_request(request, cx) {
            Ok(sdp) => (200, self.content(method, sdp)),
            Err(status) => (status, Content::default()),
        };
        if *method == Method::Invite && status == 200 {
            // The peer has received the previous 2xx.
            self.ua.agent.stop_responses(|status, _| status >= 200);
        }

        self.ua.reply(request, from, status, &content, cx);
        if *method == Method::Bye {
            self.terminate(cx);
        } else if *method == Method::Cancel && self.ua.state() == DialogState::Early {
            self.ua.respond(487, &Content::default(), cx);
            self.terminate(cx);
        }
    }

    /// Processes an in-dialog request. Returns the SDP for the 200, if any, or the status of the
    /// rejection.
    fn process_request(
        &mut self,
        request: &Message,
        cx: &mut UaContext<'_>,
    ) -> Result<Option<Bytes>, u16> {
        let method = request.method();
        let body = request.body();
        if *method == Method::Cancel {
            return Ok(None);
        }
        if let Some((tag, media)) = &mut self.announcer
            && request.to_tag() == Some(tag)
        {
            return Ok(media.on_body(body, cx));
        }

        if request.to_tag() != Some(&self.ua.call().local_tag)
            || self.ua.state() == DialogState::Terminated
        {
            return Err(481);
        }
        if request.cseq_number() < self.remote_seq {
            return Err(500);
        }

        self.remote_seq = request.cseq_number();
        self.learn_allow(request);
        let change = self.profile.changes_sdp;
        match method {
            Method::Prack => {
                let sdp = self.media.on_body(body, cx);
                self.early = self.media.is_agreed();
                Ok(sdp)
            }
            Method::Invite | Method::Update if self.media.has_pending_offer() => Err(491),
            Method::Invite
                if self.ua.is_pending(&Method::Invite)
                    && self.ua.state() == DialogState::Established =>
            {
                Err(491)
            }
            Method::Invite => Ok(self.media.on_invite(body, change, cx)),
            Method::Update if !body.is_empty() => Ok(self.media.answer(body, change, cx)),
            Method::Update | Method::Info | Method::Options | Method::Bye => Ok(None),
            _ => Err(405),
        }
    }

    fn on_ack(&mut self, ack: &Message, cx: &mut UaContext<'_>) {
        let is_established = self.ua.state() == DialogState::Established;
        if self.media.has_pending_offer() && is_established {
            if ack.body().is_empty() {
                self.media.on_rejected();
                cx.report(SameMedia, "an offer in a 2xx, and an ACK without an answer");
            }
            self.media.on_body(ack.body(), cx);
        }
    }
}
