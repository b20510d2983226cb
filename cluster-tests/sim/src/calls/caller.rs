//! The simulated caller: a UAC with one call. It sends each request to any live node and records
//! what it receives.

use bytes::Bytes;
use callring_proto::base::ids::CallId;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::locator::Sealer;
use callring_proto::sip::{Message, Method};
use callring_test_ua::{Content, TransactionNo};
use rand::RngExt as _;

use super::sequence::RemoteSequence;
use crate::invariants::Invariant;
use crate::node::sip_addr;
use crate::plan::{FaultBudget, Kind, Plan};
use crate::random::random_ms;
use crate::ua::{Timeout, Ua, UaContext};

/// How long a caller waits for the application's BYE.
const BYE_TIMEOUT: Duration = Duration::from_secs(15);
const SDP: &[u8] = b"v=0\r\no=a 1 1 IN IP4 192.0.2.1\r\ns=-\r\n\
    c=IN IP4 192.0.2.1\r\nt=0 0\r\nm=audio 4000 RTP/AVP 0\r\n";

/// The way in which a call is to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallEnding {
    /// The caller sends BYE.
    Bye,
    /// The application's timer hangs up or, in a B2BUA call, the callee does.
    AppTimer,
    /// An external signal makes a node hang up.
    Signal,
    /// The caller cancels the call while it rings.
    Cancel,
}

/// The state of the call as the caller sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallerState {
    Waiting,
    Inviting,
    Established,
    /// Either side has sent BYE.
    Terminated,
    /// The call was never answered, so no guarantee applies.
    Unanswered,
}

/// An action or a check that needs access to the nodes.
pub(super) enum FollowUp {
    /// Signal this node to hang up the call.
    Signal(usize, CallId),
    /// Our BYE got a 2xx, so the application's counts must be final.
    CheckInfoCount(CallId),
    /// Our BYE got 481, so the call must have ended.
    CheckEnded(CallId),
    /// Another request got 481, so a node must have sent a BYE that was lost.
    CheckByeSent(String),
    /// The expected BYE did not arrive.
    ByeMissing,
}

pub(super) struct Caller {
    pub(super) state: CallerState,
    pub(super) end: CallEnding,
    pub(super) key: Option<CallId>,
    pub(super) infos: u32,
    pub(super) rejected: u32,
    /// When the INVITE was sent.
    pub(super) invited: Option<Instant>,
    /// When the 200 arrived.
    pub(super) answered: Option<Instant>,
    /// Whether the hang-up signal was sent.
    pub(super) has_signalled: bool,
    pub(super) ua: Ua,
    remote: RemoteSequence,
    /// The number of BYEs received, excluding retransmissions.
    byes: usize,
    /// The scheduled requests, latest first.
    steps: Vec<(Instant, Method)>,
    end_at: Instant,
    /// The delays of the requests sent after the end, last first. The ended call must not accept
    /// them.
    probes: Vec<Duration>,
    next_probe_at: Option<Instant>,
    /// The local CSeq when the call ended.
    final_cseq: u32,
    /// The pending request other than a CANCEL.
    current: Option<TransactionNo>,
    /// Whether the network dropped a final response to the current request. It may have dropped
    /// every retransmission too.
    is_response_lost: bool,
}

impl Caller {
    /// Creates the caller of call `index`, which begins at `start`. Some calls last beyond the
    /// audit.
    pub(super) fn new(index: usize, start: Instant, plan: &Plan, rng: &mut Rng) -> Self {
        let end = match rng.random_range(0..10) {
            0..=5 => CallEnding::Bye,
            6 => CallEnding::AppTimer,
            7 | 8 => CallEnding::Signal,
            _ => CallEnding::Cancel,
        };
        let mut at = start + random_ms(rng, 400..2_500);
        let mut steps = Vec::new();

        for _ in 0..rng.random_range(0..5) {
            let method = match rng.random_range(0..5) {
                0 | 1 => Method::Info,
                2 => Method::Options,
                3 => Method::Update,
                _ => Method::Invite,
            };
            steps.insert(0, (at, method));
            at += random_ms(rng, 5..3_000);
        }

        if rng.random_range(0..6) == 0 {
            at = plan.audit_time() + random_ms(rng, 100..3_000);
        }
        if end == CallEnding::AppTimer {
            at = plan.audit_time() + plan.skewed_timer() + BYE_TIMEOUT;
        }

        Self {
            state: CallerState::Waiting,
            end,
            key: None,
            infos: 0,
            rejected: 0,
            invited: None,
            answered: None,
            has_signalled: false,
            ua: Ua::caller(index, "sip:ivr@example.com"),
            remote: RemoteSequence::new(0, Instant::from_nanos(0)),
            byes: 0,
            steps,
            end_at: at,
            probes: draw_probes(plan, rng),
            next_probe_at: None,
            final_cseq: 0,
            current: None,
            is_response_lost: false,
        }
    }

    pub(super) fn call_id(&self) -> &str {
        &self.ua.call().call_id
    }

    /// Whether the caller has nothing left to send or wait for.
    pub(super) fn is_done(&self) -> bool {
        match self.state {
            CallerState::Unanswered => true,
            CallerState::Terminated => self.current.is_none() && self.next_probe_at.is_none(),
            CallerState::Waiting | CallerState::Inviting | CallerState::Established => false,
        }
    }

    /// Returns the call if it is established and not being hung up.
    pub(super) fn established_call(&self) -> Option<CallId> {
        let sent_bye = self.ua.is_pending(&Method::Bye);
        let is_up = self.state == CallerState::Established && !self.has_signalled && !sent_bye;
        self.key.filter(|_| is_up)
    }

    /// Whether the INVITE is pending at this node.
    pub(super) fn is_ringing_at(&self, node: usize) -> bool {
        let to = self.current.map(|no| self.ua.agent.exchange(no).to);
        self.state == CallerState::Inviting && to == Some(sip_addr(node))
    }

    /// Marks the call as ended and schedules the first probe.
    fn terminate(&mut self, now: Instant) {
        self.state = CallerState::Terminated;
        self.ua.agent.stop_responses(|_, _| true);
        self.final_cseq = self.ua.call().cseq;
        self.next_probe_at = self.probes.pop().map(|after| now + after);
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.ua.next_deadline(self.next_action_at())
    }

    fn next_action_at(&self) -> Option<Instant> {
        match self.state {
            _ if self.current.is_some() => None,
            CallerState::Established => Some(self.steps.last().map_or(self.end_at, |(at, _)| *at)),
            CallerState::Terminated => self.next_probe_at,
            CallerState::Waiting | CallerState::Inviting | CallerState::Unanswered => None,
        }
    }

    /// Begins the call, or runs the action or retransmission whose deadline has passed.
    pub(super) fn on_timer(&mut self, cx: &mut UaContext<'_>) -> Option<FollowUp> {
        for timeout in self.ua.on_timer(cx) {
            self.on_timeout(timeout, cx);
        }
        match self.state {
            CallerState::Waiting => {
                self.state = CallerState::Inviting;
                self.invited = Some(cx.now);
                self.send(Method::Invite, cx);
            }
            _ if self.next_action_at().is_none_or(|at| at > cx.now) => {}
            CallerState::Established => match self.steps.pop() {
                Some((_, method)) => self.send(method, cx),
                None => return self.hang_up(cx),
            },
            CallerState::Terminated => {
                self.next_probe_at = self.probes.pop().map(|after| cx.now + after);
                self.send(Method::Info, cx);
            }
            CallerState::Inviting | CallerState::Unanswered => {}
        }

        None
    }

    fn hang_up(&mut self, cx: &mut UaContext<'_>) -> Option<FollowUp> {
        if self.end == CallEnding::Signal {
            let key = self.key?;
            // Repeat the signal until the BYE arrives, since the node may crash.
            self.end_at = cx.now + Duration::from_secs(6);
            self.has_signalled = true;
            return Some(FollowUp::Signal(cx.pick_node(), key));
        }

        self.send(Method::Bye, cx);
        // The owner crashed and no request has triggered a takeover, so its timers never fired.
        (self.end == CallEnding::AppTimer).then_some(FollowUp::ByeMissing)
    }

    fn send(&mut self, method: Method, cx: &mut UaContext<'_>) {
        let content = content(&method);
        self.current = Some(self.ua.send(method, &content, cx));
        self.is_response_lost = false;
    }

    fn on_timeout(&mut self, timeout: Timeout, cx: &mut UaContext<'_>) {
        if !matches!(timeout, Timeout::Request(no) if self.current == Some(no)) {
            return;
        }

        self.current = None;
        if self.state == CallerState::Established && !self.is_response_lost {
            cx.report(Invariant::AnsweredKept, self.ua.describe(timeout));
        }

        // After the end, no response is as good as a 481.
        if self.state != CallerState::Terminated {
            self.state = CallerState::Unanswered;
        }
    }

    /// Records that the network dropped a message to this caller.
    pub(super) fn on_dropped(&mut self, message: &Message) {
        self.is_response_lost |=
            message.status() >= Some(200) && message.cseq_number() == self.ua.call().cseq;
    }

    /// Returns the node's tag, once the call is answered.
    fn remote_tag(&self) -> Option<&str> {
        self.answered.and(self.ua.call().remote_tag.as_deref())
    }

    pub(super) fn on_request(&mut self, request: &Message, from: usize, cx: &mut UaContext<'_>) {
        let method = request.method();
        let remote_tag = self.remote_tag();
        let forgotten = remote_tag.is_none() && self.state == CallerState::Unanswered;
        let from_tag = request.from_tag().filter(|_| !forgotten);
        if from_tag != remote_tag || request.to_tag() != Some(&self.ua.call().local_tag) {
            return cx.report(Invariant::OneTag, format!("tags changed in {method}"));
        }
        // RFC 3261 13.2.2.4: the ACK for our 200 has the INVITE's CSeq and gets no response.
        if !self.ua.on_request(request, from, cx) || *method == Method::Ack {
            return;
        }

        if self.remote.is_new(request) {
            if let Some(violation) = self.remote.record(request, cx.now) {
                cx.report(Invariant::RealTimeOrder, violation);
            }
            self.byes += usize::from(*method == Method::Bye);
        }

        self.ua.reply(request, from, 200, &content(method), cx);
        if *method == Method::Bye && self.state == CallerState::Established {
            self.terminate(cx.now);
        }
    }

    pub(super) fn on_response(
        &mut self,
        response: &Message,
        sealer: &Sealer,
        cx: &mut UaContext<'_>,
    ) -> Option<FollowUp> {
        let status = response.status()?;
        let cseq = response.cseq_number();
        let no = self
            .ua
            .on_response(response, cx)
            .filter(|no| self.current == Some(*no))?;

        if let (Some(known), Some(tag)) = (self.remote_tag(), response.to_tag())
            && known != tag
        {
            cx.report(Invariant::OneTag, format!("To tag changed in a {status}"));
        }

        if status < 200 {
            let is_first = self.ua.agent.exchange(no).provisional.len() == 1;
            if self.end == CallEnding::Cancel && self.state == CallerState::Inviting && is_first {
                self.ua.agent.cancel(cx.clock(), no);
            }
            return None;
        }

        self.current = None;
        let ok = status < 300;
        if ok && *response.method() == Method::Invite {
            self.ua.ack(no, None);
            if cx.rng.random() {
                // The ACK is lost, so that successors inherit 2xx responses to retransmit.
                self.ua.agent.poll_send();
            }
        }

        match (self.state, response.method()) {
            (CallerState::Inviting, _) if ok => {
                let call_id = self.ua.call().call_id.as_bytes();
                let tag = response.to_tag();
                self.key = tag.and_then(|tag| Some(sealer.open_tag(call_id, tag)?.call));
                self.state = CallerState::Established;
                self.answered = Some(cx.now);
            }
            (CallerState::Inviting, _) => self.state = CallerState::Unanswered,
            (CallerState::Established, Method::Bye) if ok => {
                self.terminate(cx.now);
                return self.key.map(FollowUp::CheckInfoCount);
            }
            (CallerState::Established, method) if status == 481 => {
                self.terminate(cx.now);
                return match method {
                    Method::Bye => self.key.map(FollowUp::CheckEnded),
                    _ => Some(FollowUp::CheckByeSent(format!("{method} {cseq} got 481"))),
                };
            }
            (CallerState::Established, _) if !ok => self.rejected += 1,
            (CallerState::Established, Method::Info) => self.infos += 1,
            // Ignore a request that was in flight when the call ended.
            (CallerState::Terminated, Method::Info) if ok && cseq > self.final_cseq => {
                cx.report(Invariant::NoResurrection, "an ended call answered 200");
            }
            _ => {}
        }

        None
    }

    /// Checks the final state, which covers responses that never came. Returns the violation, if
    /// any.
    pub(super) fn check_served(&self, plan: &Plan) -> Option<String> {
        if matches!(self.state, CallerState::Inviting | CallerState::Established) {
            return Some(format!("stuck: {:?}", self.state));
        }

        let calm = plan.loss == 0 && !plan.has_crashes() && plan.budget == FaultBudget::Within;
        // A node that stalls until it is declared down rejoins as a new incarnation, and may never
        // answer a call that was ringing there. No guarantee applies before the answer.
        if !calm || plan.may_rejoin() {
            return None;
        }

        // The callee may have declined.
        let intended = self.end == CallEnding::Cancel || plan.b2bua;
        if self.state == CallerState::Unanswered && !intended {
            return Some("never answered".to_owned());
        }
        (self.byes > 1).then(|| format!("{} BYEs", self.byes))
    }
}

/// Returns the content of a request with this method, or of its 200.
fn content(method: &Method) -> Content {
    Content::sdp((*method == Method::Invite).then_some(Bytes::from_static(SDP)))
}

/// Draws the delays between the requests that a caller sends after its call has ended.
fn draw_probes(plan: &Plan, rng: &mut Rng) -> Vec<Duration> {
    let mut probes = vec![match rng.random_range(0..4) {
        0 => random_ms(rng, 100..4_000),
        _ => Duration::from_secs(5),
    }];
    if plan.kind == Kind::Slumber {
        // Send enough probes that one arrives when the paused node resumes.
        probes.extend([plan.faults_end_at / 4; 4]);
    }

    probes
}
