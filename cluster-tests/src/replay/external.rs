//! Replays the input from user agents, applications and DNS. Each input is delivered at its
//! captured time, or as soon afterwards as the message it responds to has been sent. Requests that
//! members originate themselves follow their own timing, and get the response that similar captured
//! requests got.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use callring::capture::{Capture, CaptureEvent, CaptureEventKind, position_of};
use callring_proto::app::Users;
use callring_proto::base::dns::{Question, Reply};
use callring_proto::base::flow::{Flow, FlowId};
use callring_proto::base::ids::CallId;
use callring_proto::base::task::{TaskOutcome, TaskRun};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::io::{ControlRequest, FlowEnd, Input, Output};
use callring_proto::sip::locator::Sealer;
use callring_proto::sip::{Message, Method, ResponseBuilder};
use callring_sim::scripted::sealer;

use super::comparison::{CallComparison, ReplayTrace, TimedMessage, seconds};
use super::id_map::{IdMap, PASSWORD, credentials_of, hash_of, parameters};
use super::nodes::ReplayCluster;
use super::time;

/// How long an input waits for the outputs that preceded it in the capture, blocking later inputs
/// of its call.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// Messages sent this close to the end may be missing from the capture.
const END_MARGIN: Duration = Duration::from_millis(100);

/// The replay state of one call.
#[derive(Default)]
struct ReplayedCall {
    trace: ReplayTrace,
    key: Option<CallId>,
    /// Inputs that are due but cannot be delivered yet.
    waiting: Vec<CaptureEvent>,
    /// The running tasks by number, each with its member.
    runs: HashMap<u32, (String, TaskRun)>,
}

/// Everything outside the cluster in a replay. Calls are keyed by their captured ring position.
pub(super) struct ExternalWorld {
    sealer: Arc<Sealer>,
    ids: IdMap,
    calls: BTreeMap<u64, ReplayedCall>,
    /// Maps ring positions in the replay to captured ones.
    positions: HashMap<u64, u64>,
    /// When to retry each call that has waiting inputs.
    due: BTreeSet<(Instant, u64)>,
    /// The credentials that were not challenged again, by the branch of their request.
    accepted: HashMap<String, String>,
    /// Users that responses prove to have existed, as `user:domain`.
    known_users: BTreeSet<String>,
    /// The members' requests outside any call, by method and destination: when each was sent and
    /// its response status.
    own_requests: HashMap<(String, SocketAddr), BTreeMap<Instant, Option<u16>>>,
    zone: HashMap<Question, BTreeMap<Instant, Reply>>,
    open: HashSet<FlowId>,
}

/// A SIP message of the capture that belongs to a call.
struct CapturedMessage {
    /// Whether a member sent it, as opposed to receiving it.
    sent: bool,
    /// The ring position of its call.
    position: u64,
    sip: TimedMessage,
}

fn parse_message(line: &CaptureEvent) -> Option<CapturedMessage> {
    let CaptureEventKind::Sip {
        sent,
        position,
        flow,
        text,
    } = &line.what
    else {
        return None;
    };

    let sip = TimedMessage {
        at: time(line.at_us),
        flow: flow.clone(),
        message: Message::parse(text.bytes()).ok()?,
    };
    Some(CapturedMessage {
        sent: *sent,
        position: (*position)?,
        sip,
    })
}

fn is_initial_request(message: &Message) -> bool {
    let follows = matches!(message.method(), Method::Ack | Method::Cancel);
    message.is_request() && message.to_tag().is_none() && !follows
}

/// Returns the latest entry at or before `now`, or else the first entry.
fn nearest<T>(all: &BTreeMap<Instant, T>, now: Instant) -> Option<&T> {
    let latest = all.range(..=now).next_back();
    latest.or(all.first_key_value()).map(|(_, value)| value)
}

impl ExternalWorld {
    pub(super) fn new(capture: &Capture) -> Self {
        let mut world = Self {
            sealer: sealer(),
            ids: IdMap::default(),
            calls: BTreeMap::new(),
            positions: HashMap::new(),
            due: BTreeSet::new(),
            accepted: HashMap::new(),
            known_users: BTreeSet::new(),
            own_requests: HashMap::new(),
            zone: HashMap::new(),
            open: HashSet::new(),
        };

        let mut requests = HashMap::new();
        for line in &capture.lines {
            let at = time(line.at_us);
            if let Some(captured) = parse_message(line) {
                world.survey(&mut requests, captured);
            } else if let CaptureEventKind::Dns { question, reply } = &line.what {
                let replies = world.zone.entry(question.clone()).or_default();
                replies.insert(at, reply.clone());
            } else if let (CaptureEventKind::Order { app, .. }, Some(position)) =
                (&line.what, line.what.position())
            {
                let trace = &mut world.calls.entry(position).or_default().trace;
                trace
                    .title
                    .get_or_insert(format!("{} order for {app}", seconds(at)));
                world.positions.insert(position, position);
            }
        }

        for (request, status) in requests.into_values() {
            let key = (request.message.method().to_string(), request.flow.remote);
            if !matches!(status, Some(401 | 407)) {
                world
                    .own_requests
                    .entry(key)
                    .or_default()
                    .insert(request.at, status);
            }
        }
        world
    }

    /// Indexes one captured message before the replay starts.
    fn survey(
        &mut self,
        requests: &mut HashMap<String, (TimedMessage, Option<u16>)>,
        captured: CapturedMessage,
    ) {
        let CapturedMessage {
            sent,
            position,
            sip,
        } = captured;
        let message = sip.message.clone();
        let branch = message.branch().unwrap_or_default();
        let status = message.status();
        let trace = &mut self.calls.entry(position).or_default().trace;

        if sent {
            if matches!(status, Some(401 | 407)) {
                self.accepted.remove(branch);
            }

            // A 480 shows that the callee exists but is not registered. A 403 shows that another
            // sender used an existing user's name.
            if let (Some(480), Ok(party), _) | (Some(403), _, Ok(party)) =
                (status, message.to(), message.from())
            {
                let user = party
                    .uri
                    .user
                    .map(|user| format!("{user}:{}", party.uri.host));
                self.known_users.extend(user);
            }

            if is_initial_request(&message) && trace.title.is_none() {
                requests.entry(branch.into()).or_insert((sip, None));
            } else if trace.title.is_some() {
                trace.expect(sip);
            }
            return;
        }

        if status >= Some(200)
            && let Some((_, response)) = requests.get_mut(branch)
        {
            *response = status;
        }
        if *message.method() != Method::Ack
            && let Some(credentials) = credentials_of(&message)
        {
            self.accepted.insert(branch.into(), credentials.into());
        }

        if is_initial_request(&message) && trace.title.is_none() {
            let method = message.method();
            let id = message.call_id();
            let at = seconds(sip.at);
            let from = sip.flow.remote;
            trace.title = Some(format!("{at} {method} from {from}, Call-ID {id}"));

            let near = method.may_begin().then_some(position);
            let replay_position = self.ids.choose_call_id(&self.sealer, id, near);
            self.positions.insert(replay_position, position);
        }
    }

    /// Returns the password file for all users that authenticated or are otherwise known to exist.
    pub(super) fn users(&self, domains: &[String]) -> String {
        let line = |credentials: &String| {
            let params = parameters(credentials);
            let user = params.get("username")?.split('@').next()?;
            let realm = params.get("realm")?;
            let secret = hash_of(&params).secret(user, realm, PASSWORD);
            Some(format!("{user}:{realm}:{secret}\n"))
        };

        let mut lines: BTreeSet<String> = self.accepted.values().filter_map(line).collect();
        for (user, host) in self
            .known_users
            .iter()
            .filter_map(|user| user.split_once(':'))
        {
            let domain = domains
                .iter()
                .find(|domain| *domain == host)
                .or(domains.first());
            let name = format!("{user}:{}:", domain.map_or(host, String::as_str));
            if !lines.iter().any(|line| line.starts_with(&name)) {
                lines.insert(format!("{name}{}\n", "0".repeat(32)));
            }
        }

        // One invalid line would make the whole file fail to load.
        lines.retain(|line| Users::read(line, domains).is_ok());
        lines.into_iter().collect()
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Processes a capture line whose time has come.
    pub(super) fn on_line(&mut self, nodes: &mut ReplayCluster, line: &CaptureEvent) {
        match (&line.what, line.what.position()) {
            (CaptureEventKind::Sip { sent: true, .. }, _) => {}
            (CaptureEventKind::Sip { flow, text, .. }, None) => {
                self.deliver_sip(nodes, flow, text.bytes());
            }
            (CaptureEventKind::Closed { flow, why: cause }, _) => self.close(nodes, flow, *cause),
            (_, Some(position)) => {
                let call = self.calls.get_mut(&position);
                if let Some(call) = call.filter(|call| call.trace.title.is_some()) {
                    call.waiting.push(line.clone());
                    self.due.insert((nodes.now(), position));
                }
            }
            (_, None) => {}
        }
    }

    /// Delivers the waiting inputs that have become deliverable.
    pub(super) fn deliver_due(&mut self, nodes: &mut ReplayCluster) {
        let now = nodes.now();
        while self.next_due().is_some_and(|at| at <= now)
            && let Some((_, position)) = self.due.pop_first()
            && let Some(mut call) = self.calls.remove(&position)
        {
            let mut is_held_up = false;
            for line in std::mem::take(&mut call.waiting) {
                let at = time(line.at_us);
                let may_wait = now < at + WAIT_MAX;
                let is_awaited = |(captured, replayed): (&TimedMessage, Option<_>)| {
                    captured.at < at && replayed.is_none()
                };
                is_held_up |= may_wait && call.trace.pairs().any(is_awaited);

                if is_held_up || self.try_deliver(nodes, &mut call, &line).is_none() {
                    if may_wait {
                        is_held_up = true;
                        self.due.insert((at + WAIT_MAX, position));
                    }
                    call.waiting.push(line);
                }
            }
            self.calls.insert(position, call);
        }
    }

    /// Delivers one input. Returns `None` if the event it responds to has not happened yet.
    fn try_deliver(
        &mut self,
        nodes: &mut ReplayCluster,
        call: &mut ReplayedCall,
        line: &CaptureEvent,
    ) -> Option<()> {
        let now = nodes.now();
        let member = &line.member;
        let (key, request) = match &line.what {
            CaptureEventKind::Task {
                call: captured,
                number,
                outcome,
                ..
            } => {
                let (member, run) = call.runs.remove(number)?;
                self.ids.learn_key(captured, run.key);

                let outcome = outcome
                    .clone()
                    .map(|text| self.ids.replace_keys(&text.bytes()).into());
                let result = outcome
                    .as_ref()
                    .map_or_else(ToString::to_string, |_| "done".into());
                call.trace
                    .note(now, &member, &format!("task {}: {result}", run.task.name));
                finish_task(nodes, &member, &run, outcome);
                return Some(());
            }
            CaptureEventKind::Signal { body, .. } => {
                let key = call.key?;
                let body = self.ids.replace_keys(&body.bytes()).into();
                call.trace.note(now, member, "signal");
                (key, ControlRequest::Signal { key, body })
            }
            CaptureEventKind::Order { call, app, body } => {
                let key = call.parse().ok()?;
                let app = app.clone();
                let order = body.bytes();
                (key, ControlRequest::OriginateOnce { key, app, order })
            }
            _ => {
                let captured = parse_message(line)?.sip;
                let (flow, bytes) = self.translate(&call.trace, &captured)?;
                let sip = TimedMessage {
                    at: now,
                    flow,
                    ..captured
                };
                call.trace
                    .note_message(nodes.name_of(&sip.flow), "<-", &sip);
                self.deliver_sip(nodes, &sip.flow, bytes);
                return Some(());
            }
        };

        let input = Input::Control {
            id: line.at_us + 1,
            request,
        };
        nodes.deliver(member, |shards| key.shard(shards), input);
        Some(())
    }

    /// Rewrites a user agent's message with the replay's identifiers and returns it with its flow.
    /// Returns `None` if those identifiers are not known yet.
    fn translate(&self, trace: &ReplayTrace, sip: &TimedMessage) -> Option<(Flow, Bytes)> {
        if sip.message.is_request() {
            Some((
                sip.flow.clone(),
                self.translate_request(trace, &sip.message)?,
            ))
        } else {
            self.translate_response(trace, sip)
        }
    }

    fn translate_request(&self, trace: &ReplayTrace, request: &Message) -> Option<Bytes> {
        let is_member_tag = |tag: &str| {
            trace.pairs().any(|(captured, _)| {
                [captured.message.to_tag(), captured.message.from_tag()].contains(&Some(tag))
            })
        };
        if let Some(tag) = request.to_tag()
            && is_member_tag(tag)
            && !self.ids.contains(tag)
        {
            return None;
        }

        // Translate the `RSeq` in `RAck` (RFC 3262 7.2).
        let translate_rack = |name: &str, value: &str| {
            if name != "rack" {
                return None;
            }
            let (number, rest) = value.split_once(' ')?;
            let (_, replayed) = trace
                .pairs()
                .find(|(captured, _)| captured.message.header_named("RSeq") == Some(number))?;
            Some(format!(
                "{} {rest}",
                replayed?.message.header_named("RSeq")?
            ))
        };

        let is_authenticated = self
            .accepted
            .contains_key(request.branch().unwrap_or_default());
        Some(self.ids.rewrite(request, is_authenticated, translate_rack))
    }

    /// Gives a response the `CSeq` and top Via of the replayed request. It takes that request's
    /// flow if the request used another member or destination than in the capture.
    fn translate_response(&self, trace: &ReplayTrace, sip: &TimedMessage) -> Option<(Flow, Bytes)> {
        let response = &sip.message;
        let (captured, replayed) = trace.pairs().find(|(captured, _)| {
            captured.message.is_request()
                && captured.message.call_id() == response.call_id()
                && captured.message.cseq() == response.cseq()
        })?;
        let replayed = replayed?;

        let mut is_top_via = true;
        let copy_from_request = |name: &str, _: &str| match name {
            "cseq" => replayed.message.header_named("CSeq").map(str::to_owned),
            "via" | "v" if is_top_via => {
                is_top_via = false;
                replayed.message.header_named("Via").map(str::to_owned)
            }
            _ => None,
        };

        let is_same_path = captured.flow.ingress == replayed.flow.ingress
            && captured.flow.remote == replayed.flow.remote;
        let flow = if is_same_path {
            &sip.flow
        } else {
            &replayed.flow
        };
        Some((
            flow.clone(),
            self.ids.rewrite(response, false, copy_from_request),
        ))
    }

    fn deliver_sip(&mut self, nodes: &mut ReplayCluster, flow: &Flow, bytes: Bytes) {
        let flow = self.connect(nodes, flow);
        nodes.deliver_on_flow(&flow.clone(), Input::Sip { flow, bytes });
    }

    /// Opens a connection when its flow is first used.
    fn connect(&mut self, nodes: &mut ReplayCluster, flow: &Flow) -> Flow {
        let flow = nodes.current_flow(flow.clone());
        if flow.id().is_some_and(|id| self.open.insert(id)) {
            nodes.deliver_on_flow(&flow, Input::ConnectionOpened(flow.clone()));
        }
        flow
    }

    fn close(&mut self, nodes: &mut ReplayCluster, flow: &Flow, cause: FlowEnd) {
        let flow = nodes.current_flow(flow.clone());
        if flow.id().is_some_and(|id| self.open.remove(&id)) {
            nodes.deliver_on_flow(&flow.clone(), Input::ConnectionClosed { flow, cause });
        }
    }

    /// Handles an external output of a member.
    pub(super) fn on_output(&mut self, nodes: &mut ReplayCluster, member: String, output: Output) {
        let now = nodes.now();
        match output {
            Output::Sip { flow, bytes } => {
                if flow.is_ours() {
                    self.connect(nodes, &flow);
                }
                if let Ok(message) = Message::parse(bytes) {
                    let sip = TimedMessage {
                        at: now,
                        flow,
                        message,
                    };
                    self.on_sip_output(nodes, &member, sip);
                }
            }
            Output::Close { flow, .. } => self.close(nodes, &flow, FlowEnd::ClosedLocally),
            Output::Task(run) => match self.call_at(run.key.position, Some(run.key), now) {
                Some(call) => drop(call.runs.insert(run.number, (member, run))),
                None => finish_task(nodes, &member, &run, Ok(Bytes::new())),
            },
            Output::Resolve(question) => {
                let replies = self.zone.get(&question);
                let reply = replies.and_then(|replies| nearest(replies, now));
                let reply = reply.cloned().unwrap_or(Reply::Failed);
                nodes.deliver_all(&member, &Input::Resolved { question, reply });
            }
            _ => {}
        }
    }

    /// Returns the call at a replay ring position, and schedules a retry of its waiting inputs.
    fn call_at(
        &mut self,
        position: u64,
        key: Option<CallId>,
        now: Instant,
    ) -> Option<&mut ReplayedCall> {
        let captured = *self.positions.get(&position)?;
        self.due.insert((now, captured));
        let call = self.calls.get_mut(&captured)?;
        call.key = key.or(call.key);
        Some(call)
    }

    fn on_sip_output(&mut self, nodes: &mut ReplayCluster, member: &str, sip: TimedMessage) {
        let message = &sip.message;
        let open = |tag: Option<&str>| self.sealer.open_tag(message.call_id().as_bytes(), tag?);
        let key = open(message.to_tag()).or_else(|| open(message.from_tag()));
        let position = position_of(&self.sealer, message);

        let mut ids = std::mem::take(&mut self.ids);
        if let Some(call) = self.call_at(position, key.map(|tag| tag.call), sip.at) {
            call.trace.note_message(member, "->", &sip);
            call.trace.on_sent(&mut ids, sip);
        } else if is_initial_request(message) {
            let answers = self
                .own_requests
                .get(&(message.method().to_string(), sip.flow.remote));
            let status = answers.and_then(|answers| nearest(answers, sip.at));
            if let Some(status) = status.copied().unwrap_or(Some(200)) {
                let mut response = ResponseBuilder::new(message, status).to_tag("replay");
                if let Some(contact) = message.header_named("Contact") {
                    response = response.contact(contact);
                }
                self.deliver_sip(nodes, &sip.flow, response.build().unwrap_or_default());
            }
        }
        self.ids = ids;
    }

    /// Returns the comparison of each call, in order of their start, and the number of skipped
    /// calls.
    pub(super) fn compare(self, end: Instant) -> (Vec<CallComparison>, usize) {
        let all = self.calls.len();
        let end = Instant::START + end.since(Instant::START + END_MARGIN);

        let calls = self.calls.into_values();
        let mut calls: Vec<_> = calls.filter_map(|call| call.trace.compare(end)).collect();
        calls.sort_by_key(|call| (call.title.find('.'), call.title.clone()));
        let skipped = all - calls.len();
        (calls, skipped)
    }
}

fn finish_task(nodes: &mut ReplayCluster, member: &str, run: &TaskRun, outcome: TaskOutcome) {
    let input = Input::TaskDone {
        key: run.key,
        number: run.number,
        epoch: run.epoch,
        outcome,
    };
    nodes.deliver(member, |shards| run.key.shard(shards), input);
}
