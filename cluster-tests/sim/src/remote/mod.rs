//! Runs about a remote application that is slow, fails and is away now and then. Answers taken are
//! the events, in order; what was accepted is told; one order makes one call, one timer one
//! callback; `over` arrives. `application` is what is asked, `story` a customer.

mod application;
mod story;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use callring_apps::b2bua::Plan as Route;
use callring_apps::remote::errands::{Asked, Question, Verdict};
use callring_apps::remote::{Remote, Settings};
use callring_proto::app::{Reply, Source, TaskError, TaskRun};
use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::io::{Answer, Ask, Input};
use callring_proto::sip::Message;
use rand::RngExt as _;

use self::application::{Heard, Minutes};
use self::story::Story;
use super::invariants::Invariant;
use super::judge::first_line;
use super::node::{Inbound, name, sip_addr};
use super::phone::FIRST_PORT;
use super::plan::{Budget, Plan};
use super::world::{Event, World};

const APP: &str = "menu";

/// What there is of it in the world.
#[derive(Debug, Default)]
pub(super) struct Customers {
    stories: Vec<Story>,
    minutes: Minutes,
    /// When the application is away.
    outage: Option<Range<Instant>>,
    /// For whom something was asked, and how many signals had been taken then.
    asks: BTreeMap<u64, (usize, u32)>,
    /// Calls whose `over` was answered.
    over: Vec<CallId>,
    /// More is to come, as of the last look.
    is_busy: bool,
}

impl Customers {
    pub(super) fn are_served(&self) -> bool {
        !self.is_busy
    }

    fn is_over(&self, story: &Story) -> bool {
        story.key.is_some_and(|key| self.over.contains(&key))
    }
}

/// The run that `seed` stands for.
pub(super) fn plan(seed: u64) -> Plan {
    Plan {
        customers: 24,
        calls: 0,
        to_the_last: false,
        ..Plan::draw(seed)
    }
}

pub(super) fn app() -> Remote {
    let settings = Settings {
        name: APP,
        timeout: Duration::from_secs(1),
        patience: Duration::from_mins(10),
        fallback: None,
        hold: None,
        legless: Duration::from_mins(10),
        dial_to: Vec::new(),
        media: false,
        recordings: false,
    };
    let router = |_: &Message, _: Source<'_>| Err::<Route, _>(Reply::new(404));
    Remote::new(settings, Arc::new(router))
}

impl World {
    fn some_ms(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    fn some_life(&mut self) -> Option<(usize, MemberId)> {
        let at = self.rng.random_range(0..self.lives().count().max(1));
        self.lives().nth(at)
    }

    pub(super) fn begin_customers(&mut self) {
        if self.plan.customers == 0 {
            return;
        }
        let away = Self::start() + self.some_ms(0..10_000);
        self.customers.outage = Some(away..away + self.some_ms(0..3_000));
        self.customers.is_busy = true;
        for (index, port) in (0..self.plan.customers).zip(FIRST_PORT..) {
            let comes = Self::start() + self.some_ms(0..7_000);
            let stays = self
                .plan
                .books_at()
                .mul_f64(self.rng.random::<f64>().powi(3));
            let address = SocketAddr::from(([192, 0, 2, 4], port));
            self.customers
                .stories
                .push(Story::new(index, address, comes + stays));
            self.push(comes, Event::CustomerTime(index));
        }
    }

    pub(super) fn customer_time(&mut self, index: usize) {
        let next = self.now + self.some_ms(20..700);
        self.push(next, Event::CustomerTime(index));
        let again = self.rng.random_range(0..20) == 0 && self.plan.budget == Budget::Within;
        let story = &mut self.customers.stories[index];
        story.agent.on_time(self.now.since(Instant::START));
        let request = story.step(&self.sealer, sip_addr(0), self.now);
        let late = || (again && story.is_ordered).then(|| story.order(&self.sealer));
        if let Some(request) = request.or_else(late) {
            let signals = story.signals;
            for _ in 0..self.rng.random_range(1..=3) {
                self.ask_for(index, signals, request.clone());
            }
        }
        self.customer_sends(index);
        let all = &self.customers;
        let busy = |one: &Story| !all.is_over(one) || one.hanging().is_some();
        self.customers.is_busy = all.stories.iter().any(busy);
    }

    fn ask_for(&mut self, index: usize, signals: u32, request: Ask) {
        let (Ask::Signal { key, .. } | Ask::BeginOnce { key, .. }) = request else {
            return;
        };
        let Some((node, me)) = self.some_life() else {
            return;
        };
        self.next_ask += 1;
        let ask = self.next_ask;
        self.customers.asks.insert(ask, (index, signals));
        self.note(|| format!("customer {index} asks {} {request:?}", name(node)));
        let input = Input::Ask { ask, request };
        self.at_node(node, me, Inbound::Shard(key.shard(self.plan.shards), input));
    }

    pub(super) fn answer_customer(&mut self, ask: u64, answer: &Answer) {
        if let Some((index, signals)) = self.customers.asks.remove(&ask) {
            self.note(|| format!("customer {index} is told {answer:?}"));
            self.customers.stories[index].on_answer(signals, answer);
        }
    }

    /// Each request goes to any node that lives, a response to where it is wanted.
    fn customer_sends(&mut self, index: usize) {
        while let Some(out) = self.customers.stories[index].agent.poll_send() {
            let message = Message::parse(out.bytes).expect("a phone's own message");
            let node = match message.is_request() {
                true => self.some_life().map(|(node, _)| node),
                false => (0..self.plan.nodes).find(|node| sip_addr(*node) == out.to),
            };
            if let Some(node) = node {
                self.note(|| {
                    format!(
                        "customer {index} -> {} to {}",
                        first_line(&message),
                        name(node)
                    )
                });
                let from = self.customers.stories[index].address;
                self.reaches_node(from, node, &story::with_key(&message));
            }
        }
    }

    pub(super) fn say_to_customer(&mut self, node: usize, to: SocketAddr, bytes: &Bytes) {
        let index = usize::from(to.port() - FIRST_PORT);
        for at in self.net.datagram(self.now, &mut self.rng) {
            self.push(at, Event::Customer(index, node, bytes.clone()));
        }
    }

    pub(super) fn at_customer(&mut self, index: usize, node: usize, bytes: Bytes) {
        self.note(|| {
            let message = Message::parse(bytes.clone()).expect("it was read before");
            let (line, call) = (first_line(&message), message.call_id());
            format!("customer {index} <- {line} of {call} from {}", name(node))
        });
        let agent = &mut self.customers.stories[index].agent;
        agent.on_datagram(self.now.since(Instant::START), sip_addr(node), bytes);
        self.customer_sends(index);
    }

    /// A node puts a question to the application.
    pub(super) fn ask_application(&mut self, node: usize, me: MemberId, run: &TaskRun) {
        let TaskRun {
            key, number, epoch, ..
        } = *run;
        let question: Question = postcard::from_bytes(&run.task.payload).expect("a question");
        let body = serde_json::from_str(&question.body).expect("JSON");
        let heard = Heard::of(&body);
        self.note(|| {
            format!(
                "{} asks {key:?} {} at epoch {epoch}",
                name(node),
                heard.event
            )
        });
        self.exercise.questions += 1;
        let whole = match self.plan.budget {
            Budget::Within => Instant::START,
            Budget::Split | Budget::Beyond => Self::start() + self.plan.books_at(),
        };
        let all = &mut self.customers;
        if let Some(what) = all.minutes.note(key, (&question, &heard), whole, self.now) {
            self.judge.blame(
                self.now,
                Invariant::EventsInOrder,
                format!("{key:?}: {what}"),
            );
        }
        let is_away = all
            .outage
            .as_ref()
            .is_some_and(|span| span.contains(&self.now));
        let verdict = match self.rng.random_range(0..20) {
            0 => None,
            luck if is_away || luck == 1 => Some(Verdict::Later(250)),
            _ => {
                all.over.retain(|one| *one != key);
                all.over.extend((heard.event == "over").then_some(key));
                Some(Verdict::Answered(application::answer(
                    &body,
                    &heard,
                    self.rng.random(),
                )))
            }
        };
        let (tries, clock_ms) = (question.tries + 1, 0);
        let asked = verdict.map(|verdict| Asked {
            tries,
            clock_ms,
            verdict,
        });
        let outcome = asked.and_then(|asked| postcard::to_stdvec(&asked).ok());
        let outcome = outcome.map(Bytes::from).ok_or(TaskError::TimedOut);
        let most = [3, 3, 30, 600][self.rng.random_range(0..4)];
        let at = self.now + self.some_ms(0..most);
        let done = Input::TaskDone {
            key,
            number,
            epoch,
            outcome,
        };
        let inbound = Inbound::Shard(key.shard(self.plan.shards), done);
        self.push(at, Event::Node(node, me, Box::new(inbound)));
    }

    /// In the end. After a partition steps may be missing, but every call comes to its end.
    pub(super) fn look_at_customers(&mut self) {
        let within = self.plan.budget == Budget::Within;
        let all = &self.customers;
        for (index, story) in all.stories.iter().enumerate() {
            self.exercise.calls += 1;
            self.exercise.answered += u64::from(story.key.is_some());
            let mut wrong = Vec::new();
            let is_due =
                within && (story.is_ordered || story.key.is_some() || !self.plan.crashes());
            if is_due || story.has_left() && !self.plan.crashes() {
                wrong.extend((!all.is_over(story)).then(|| "no `over`".to_owned()));
                wrong.extend(
                    story
                        .hanging()
                        .map(|call| format!("{} hangs", call.call_id)),
                );
            }
            let last = story.key.and_then(|key| all.minutes.last.get(&key));
            if let Some((last, _)) = last.filter(|_| within) {
                wrong.extend(story.compare(last));
            }
            for what in wrong {
                let what = format!("customer {index} {:?}: {what}", story.key);
                self.judge.blame(self.now, Invariant::AcceptedTold, what);
            }
        }
    }
}
