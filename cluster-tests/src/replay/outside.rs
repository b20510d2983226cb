//! The world outside the cluster says again what it said: each thing at its time, or as soon after
//! as what it answers has been said. What members ask of peers by themselves has its own pace, and
//! is answered as such questions were.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use callring::capture::{Capture, Happened, Line, position_of};
use callring_proto::app::Users;
use callring_proto::base::dns::{Question, Reply};
use callring_proto::base::flow::{Flow, FlowId};
use callring_proto::base::ids::CallId;
use callring_proto::base::task::{TaskOutcome, TaskRun};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::io::{Ask, FlowEnd, Input, Output};
use callring_proto::sip::locator::Sealer;
use callring_proto::sip::{Message, Method, ResponseBuilder};

use super::nodes::Nodes;
use super::story::{Compared, Said, Story, seconds};
use super::time;
use super::words::{PASSWORD, Words, hash_of, parameters, proof};
use callring_sim::node::sealer;

/// For so long something waits for all that was said before it, and what comes after it for it.
const PATIENCE: Duration = Duration::from_millis(500);
/// What was said so shortly before the end may have been missed then.
const EDGE: Duration = Duration::from_millis(100);

/// A call of the replay.
#[derive(Default)]
struct Played {
    story: Story,
    key: Option<CallId>,
    /// What is due, and can't be said yet.
    waiting: Vec<Line>,
    /// Tasks that have begun, by their numbers, and where.
    runs: HashMap<u32, (String, TaskRun)>,
}

/// See the file's head. Calls go by the positions that they had then.
pub(super) struct Outside {
    sealer: Arc<Sealer>,
    words: Words,
    calls: BTreeMap<u64, Played>,
    /// Those positions by the ones of now.
    positions: HashMap<u64, u64>,
    /// When calls are looked at again of which something waits.
    due: BTreeSet<(Instant, u64)>,
    /// Branches of requests whose proof of a password was not refused, and those proofs.
    proven: HashMap<String, String>,
    /// Users of whom answers show that they were known, each with his domain.
    others: BTreeSet<String>,
    /// When the members asked somebody outside any call, and the status of his answer.
    asked: HashMap<(String, SocketAddr), BTreeMap<Instant, Option<u16>>>,
    zone: HashMap<Question, BTreeMap<Instant, Reply>>,
    open: HashSet<FlowId>,
}

fn read(line: &Line) -> Option<(bool, u64, Said)> {
    let Happened::Sip {
        sent,
        position,
        flow,
        text,
    } = &line.what
    else {
        return None;
    };
    let said = Said {
        at: time(line.at_us),
        flow: flow.clone(),
        message: Message::parse(text.bytes()).ok()?,
    };
    Some((*sent, (*position)?, said))
}

fn begins(message: &Message) -> bool {
    let follows = matches!(message.method(), Method::Ack | Method::Cancel);
    message.is_request() && message.to_tag().is_none() && !follows
}

/// The latest before `now`, or else the first.
fn nearest<T>(all: &BTreeMap<Instant, T>, now: Instant) -> Option<&T> {
    let latest = all.range(..=now).next_back();
    latest.or(all.first_key_value()).map(|(_, one)| one)
}

impl Outside {
    pub(super) fn new(capture: &Capture) -> Self {
        let mut outside = Self {
            sealer: sealer(),
            words: Words::default(),
            calls: BTreeMap::new(),
            positions: HashMap::new(),
            due: BTreeSet::new(),
            proven: HashMap::new(),
            others: BTreeSet::new(),
            asked: HashMap::new(),
            zone: HashMap::new(),
            open: HashSet::new(),
        };
        let mut questions = HashMap::new();
        for line in &capture.lines {
            let at = time(line.at_us);
            if let Some((sent, position, said)) = read(line) {
                outside.survey(&mut questions, (sent, position), said);
            } else if let Happened::Dns { question, reply } = &line.what {
                let replies = outside.zone.entry(question.clone()).or_default();
                replies.insert(at, reply.clone());
            } else if let (Happened::Order { app, .. }, Some(position)) =
                (&line.what, line.what.position())
            {
                let story = &mut outside.calls.entry(position).or_default().story;
                story
                    .title
                    .get_or_insert(format!("{} order for {app}", seconds(at)));
                outside.positions.insert(position, position);
            }
        }
        for (request, status) in questions.into_values() {
            let whom = (request.message.method().to_string(), request.flow.remote);
            if !matches!(status, Some(401 | 407)) {
                outside
                    .asked
                    .entry(whom)
                    .or_default()
                    .insert(request.at, status);
            }
        }
        outside
    }

    /// Notes what has to be known of a message beforehand.
    fn survey(
        &mut self,
        questions: &mut HashMap<String, (Said, Option<u16>)>,
        (sent, position): (bool, u64),
        said: Said,
    ) {
        let message = said.message.clone();
        let (branch, status) = (message.branch().unwrap_or_default(), message.status());
        let story = &mut self.calls.entry(position).or_default().story;
        if sent {
            if matches!(status, Some(401 | 407)) {
                self.proven.remove(branch);
            }
            // Somebody is away, or another has taken his name.
            if let (Some(480), Ok(one), _) | (Some(403), _, Ok(one)) =
                (status, message.to(), message.from())
            {
                let user = one.uri.user.map(|user| format!("{user}:{}", one.uri.host));
                self.others.extend(user);
            }
            if begins(&message) && story.title.is_none() {
                questions.entry(branch.into()).or_insert((said, None));
            } else if story.title.is_some() {
                story.expect(said);
            }
            return;
        }
        if let Some((_, answer)) = questions.get_mut(branch).filter(|_| status >= Some(200)) {
            *answer = status;
        }
        if let Some(proof) = proof(&message).filter(|_| *message.method() != Method::Ack) {
            self.proven.insert(branch.into(), proof.into());
        }
        if begins(&message) && story.title.is_none() {
            let (method, id) = (message.method(), message.call_id());
            let (at, from) = (seconds(said.at), said.flow.remote);
            story.title = Some(format!("{at} {method} from {from}, Call-ID {id}"));
            let aimed = Some(position).filter(|_| method.may_begin());
            let now = self.words.place(&self.sealer, id, aimed);
            self.positions.insert(now, position);
        }
    }

    /// All who have shown their password, or were known otherwise, as lines of a file of users.
    pub(super) fn users(&self, domains: &[String]) -> String {
        let line = |proof: &String| {
            let said = parameters(proof);
            let (user, realm) = (said.get("username")?.split('@').next()?, said.get("realm")?);
            let secret = hash_of(&said).secret(user, realm, PASSWORD);
            Some(format!("{user}:{realm}:{secret}\n"))
        };
        let mut lines: BTreeSet<String> = self.proven.values().filter_map(line).collect();
        for (user, host) in self.others.iter().filter_map(|user| user.split_once(':')) {
            let domain = domains.iter().find(|one| *one == host).or(domains.first());
            let name = format!("{user}:{}:", domain.map_or(host, String::as_str));
            if !lines.iter().any(|line| line.starts_with(&name)) {
                lines.insert(format!("{name}{}\n", "0".repeat(32)));
            }
        }
        // A line that can't be taken would cost all the others.
        lines.retain(|line| Users::read(line, domains).is_ok());
        lines.into_iter().collect()
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// The time of a line has come.
    pub(super) fn take(&mut self, nodes: &mut Nodes, line: &Line) {
        match (&line.what, line.what.position()) {
            (Happened::Sip { sent: true, .. }, _) => {}
            (Happened::Sip { flow, text, .. }, None) => self.bring(nodes, flow, text.bytes()),
            (Happened::Closed { flow, why }, _) => self.close(nodes, flow, *why),
            (_, Some(position)) => {
                let call = self.calls.get_mut(&position);
                if let Some(call) = call.filter(|call| call.story.title.is_some()) {
                    call.waiting.push(line.clone());
                    self.due.insert((nodes.now(), position));
                }
            }
            (_, None) => {}
        }
    }

    /// Says what can be said.
    pub(super) fn go_on(&mut self, nodes: &mut Nodes) {
        let now = nodes.now();
        while self.next_due().is_some_and(|at| at <= now)
            && let Some((_, position)) = self.due.pop_first()
            && let Some(mut call) = self.calls.remove(&position)
        {
            let mut is_held_up = false;
            for line in std::mem::take(&mut call.waiting) {
                let at = time(line.at_us);
                let is_patient = now < at + PATIENCE;
                let lacks = |(then, now): (&Said, Option<_>)| then.at < at && now.is_none();
                is_held_up |= is_patient && call.story.said().any(lacks);
                if is_held_up || self.say(nodes, &mut call, &line).is_none() {
                    is_held_up |= is_patient;
                    self.due
                        .extend(is_patient.then_some((at + PATIENCE, position)));
                    call.waiting.push(line);
                }
            }
            self.calls.insert(position, call);
        }
    }

    /// None if what it answers has not happened yet.
    fn say(&mut self, nodes: &mut Nodes, call: &mut Played, line: &Line) -> Option<()> {
        let (now, member) = (nodes.now(), &line.member);
        let (key, request) = match &line.what {
            Happened::Task {
                call: then,
                number,
                outcome,
                ..
            } => {
                let (member, run) = call.runs.remove(number)?;
                self.words.learn_key(then, run.key);
                let said = outcome.clone();
                let outcome = said.map(|text| self.words.keys(&text.bytes()).into());
                let what = outcome
                    .as_ref()
                    .map_or_else(ToString::to_string, |_| "done".into());
                call.story
                    .note(now, &member, &format!("task {}: {what}", run.task.name));
                finish(nodes, &member, &run, outcome);
                return Some(());
            }
            Happened::Signal { body, .. } => {
                let (key, body) = (call.key?, self.words.keys(&body.bytes()).into());
                call.story.note(now, member, "signal");
                (key, Ask::Signal { key, body })
            }
            Happened::Order { call, app, body } => {
                let (key, app, order) = (call.parse().ok()?, app.clone(), body.bytes());
                (key, Ask::BeginOnce { key, app, order })
            }
            _ => {
                let (.., then) = read(line)?;
                let (flow, bytes) = self.anew(&call.story, &then)?;
                let said = Said {
                    at: now,
                    flow,
                    ..then
                };
                call.story
                    .note_message((nodes.name_of(&said.flow), "<-"), &said);
                self.bring(nodes, &said.flow, bytes);
                return Some(());
            }
        };
        let input = Input::Ask {
            ask: line.at_us + 1,
            request,
        };
        nodes.give(member, |shards| key.shard(shards), input);
        Some(())
    }

    /// A phone's message in the words of now, and its way; none if they are not known yet.
    fn anew(&self, story: &Story, Said { flow, message, .. }: &Said) -> Option<(Flow, Bytes)> {
        let is_proven = self
            .proven
            .contains_key(message.branch().unwrap_or_default());
        if message.is_request() {
            let is_ours = |tag: &&str| {
                let has = |one: &Message| [one.to_tag(), one.from_tag()].contains(&Some(tag));
                story.said().any(|(then, _)| has(&then.message))
            };
            let ours = message.to_tag().filter(is_ours);
            ours.is_none_or(|tag| self.words.knows(tag)).then_some(())?;
            // RFC 3262 7.2.
            let acknowledged = |name: &str, value: &str| {
                let (number, rest) = value.split_once(' ').filter(|_| name == "rack")?;
                let mut said = story.said();
                let (_, now) =
                    said.find(|one| one.0.message.header_named("RSeq") == Some(number))?;
                Some(format!("{} {rest}", now?.message.header_named("RSeq")?))
            };
            return Some((
                flow.clone(),
                self.words.message((message, is_proven), acknowledged),
            ));
        }
        let asks = |(then, _): &(&Said, Option<&Said>)| {
            let then = &then.message;
            then.is_request()
                && then.call_id() == message.call_id()
                && then.cseq() == message.cseq()
        };
        let (then, now) = story.said().find(asks)?;
        let (now, mut is_first) = (now?, true);
        let answers = |name: &str, _: &str| match name {
            "cseq" => now.message.header_named("CSeq").map(str::to_owned),
            "via" | "v" if std::mem::take(&mut is_first) => {
                now.message.header_named("Via").map(str::to_owned)
            }
            _ => None,
        };
        let is_same = (then.flow.ingress, then.flow.remote) == (now.flow.ingress, now.flow.remote);
        let flow = if is_same { flow } else { &now.flow };
        Some((flow.clone(), self.words.message((message, false), answers)))
    }

    fn bring(&mut self, nodes: &mut Nodes, flow: &Flow, bytes: Bytes) {
        let flow = self.connect(nodes, flow);
        nodes.give_by(&flow.clone(), Input::Sip { flow, bytes });
    }

    /// A connection stands from when it is first used.
    fn connect(&mut self, nodes: &mut Nodes, flow: &Flow) -> Flow {
        let flow = nodes.own(flow.clone());
        if flow.id().is_some_and(|id| self.open.insert(id)) {
            nodes.give_by(&flow, Input::Opened(flow.clone()));
        }
        flow
    }

    fn close(&mut self, nodes: &mut Nodes, flow: &Flow, why: FlowEnd) {
        let flow = nodes.own(flow.clone());
        if flow.id().is_some_and(|id| self.open.remove(&id)) {
            nodes.give_by(&flow.clone(), Input::Ended { flow, why });
        }
    }

    /// A member wants something.
    pub(super) fn hear(&mut self, nodes: &mut Nodes, member: String, output: Output) {
        let now = nodes.now();
        match output {
            Output::Sip { flow, bytes } => {
                if flow.is_ours() {
                    self.connect(nodes, &flow);
                }
                if let Ok(message) = Message::parse(bytes) {
                    self.hear_message(
                        nodes,
                        &member,
                        Said {
                            at: now,
                            flow,
                            message,
                        },
                    );
                }
            }
            Output::Close { flow, .. } => self.close(nodes, &flow, FlowEnd::Ours),
            Output::Task(run) => match self.call_at(run.key.position, Some(run.key), now) {
                Some(call) => drop(call.runs.insert(run.number, (member, run))),
                None => finish(nodes, &member, &run, Ok(Bytes::new())),
            },
            Output::Resolve(question) => {
                let replies = self.zone.get(&question);
                let reply = replies.and_then(|replies| nearest(replies, now));
                let reply = reply.cloned().unwrap_or(Reply::Failed);
                nodes.give_all(&member, &Input::Resolved { question, reply });
            }
            _ => {}
        }
    }

    /// The call that lies at a position of now; what waits in it is looked at again.
    fn call_at(&mut self, position: u64, key: Option<CallId>, now: Instant) -> Option<&mut Played> {
        let then = *self.positions.get(&position)?;
        self.due.insert((now, then));
        let call = self.calls.get_mut(&then)?;
        call.key = key.or(call.key);
        Some(call)
    }

    fn hear_message(&mut self, nodes: &mut Nodes, member: &str, said: Said) {
        let message = &said.message;
        let open = |tag: Option<&str>| self.sealer.open_tag(message.call_id().as_bytes(), tag?);
        let key = open(message.to_tag()).or_else(|| open(message.from_tag()));
        let position = position_of(&self.sealer, message);
        let mut words = std::mem::take(&mut self.words);
        if let Some(call) = self.call_at(position, key.map(|one| one.call), said.at) {
            call.story.note_message((member, "->"), &said);
            call.story.hear(&mut words, said);
        } else if begins(message) {
            let answers = self
                .asked
                .get(&(message.method().to_string(), said.flow.remote));
            let status = answers.and_then(|answers| nearest(answers, said.at));
            if let Some(status) = status.copied().unwrap_or(Some(200)) {
                let mut answer = ResponseBuilder::new(message, status).to_tag("replay");
                if let Some(contact) = message.header_named("Contact") {
                    answer = answer.contact(contact);
                }
                self.bring(nodes, &said.flow, answer.build().unwrap_or_default());
            }
        }
        self.words = words;
    }

    /// How the calls have gone, in the order in which they began, and how many were left out.
    pub(super) fn compare(self, end: Instant) -> (Vec<Compared>, usize) {
        let (all, end) = (
            self.calls.len(),
            Instant::START + end.since(Instant::START + EDGE),
        );
        let calls = self.calls.into_values();
        let mut calls: Vec<_> = calls.filter_map(|call| call.story.compare(end)).collect();
        calls.sort_by_key(|call| (call.title.find('.'), call.title.clone()));
        let left_out = all - calls.len();
        (calls, left_out)
    }
}

fn finish(nodes: &mut Nodes, member: &str, run: &TaskRun, outcome: TaskOutcome) {
    let input = Input::TaskDone {
        key: run.key,
        number: run.number,
        epoch: run.epoch,
        outcome,
    };
    nodes.give(member, |shards| run.key.shard(shards), input);
}
