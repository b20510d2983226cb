//! One shard's part in the queues: its reporter, the requests that it has forwarded, and the host
//! if that runs here.

use std::collections::{BTreeMap, VecDeque};

use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};

use crate::directory::BucketWrite;
use crate::host::{Host, ListedAgents, TrunkLimits};
use crate::message::{Body, Message};
use crate::reporter::{RETRY_INTERVAL, Reporter};
use crate::request::{QueueError, QueueStatus, Request, Response, TrunkStatus};
use crate::term::{ShardAddress, Term};
use crate::ticket::Order;

/// How long a request waits for a host, which includes the time in which a new one is rebuilt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The most requests of one shard that wait for the host. Further ones fail at once.
const REQUESTS_MAX: usize = 1_024;

/// What the host needs to know of the node that runs it.
pub trait Environment {
    /// Returns the current limits of a trunk.
    fn trunk_limits(&self, trunk: &str) -> TrunkLimits;
}

/// What the shard must do for the queues.
#[derive(Debug)]
pub enum Effect {
    /// Pass a message to [`Queues::on_message`] of another shard.
    Send(ShardAddress, Message),
    /// That shard has not responded in time, so the path to it should be checked.
    Overdue(ShardAddress),
    /// Deliver an order to a call, if this shard owns it.
    Order(CallId, Order),
    /// Write a bucket. The outcome reaches the host in the report of the bucket's owner.
    Write(BucketWrite),
    /// Search all calls for agents, because more are watched.
    FindAgents,
    /// Respond to the request with this ID.
    Respond(u64, Response),
}

/// The messages and effects that a step has produced.
#[derive(Default)]
pub(crate) struct Outbox {
    messages: VecDeque<(ShardAddress, Body)>,
    pub(crate) effects: VecDeque<Effect>,
}

impl Outbox {
    pub(crate) fn send(&mut self, to: ShardAddress, body: Body) {
        self.messages.push_back((to, body));
    }
}

struct PendingRequest {
    request: Request,
    until: Instant,
}

/// One shard's part in the queues.
#[derive(Default)]
pub struct Queues {
    /// The shard supplies its facts through this.
    pub reporter: Reporter,
    /// This shard's address and its term. `None` while it knows no member that could be the host.
    term: Option<(ShardAddress, Term)>,
    /// Set while this shard is the host, from the first use of any queue.
    host: Option<Box<Host>>,
    listed_agents: Vec<ListedAgents>,
    requests: BTreeMap<u64, PendingRequest>,
    retry_at: Option<Instant>,
    outbox: Outbox,
}

impl Queues {
    /// Sets the shard's own address and its term. Returns whether either has changed.
    pub fn set_term(&mut self, me: ShardAddress, term: Option<Term>, now: Instant) -> bool {
        let term = term.map(|term| (me, term));
        if term == self.term {
            return false;
        }

        self.term = term;
        self.reporter.restart();
        self.outbox.messages.clear();
        // An order of the previous host must not follow the first report to the next one.
        let is_order = |effect: &Effect| matches!(effect, Effect::Order(..));
        self.outbox.effects.retain(|effect| !is_order(effect));

        if let Some(previous) = self.host.take()
            && let Some(term) = self.hosted_term()
        {
            self.host = Some(Box::new(previous.restart(term, &self.listed_agents, now)));
        }
        self.start_host_of_listed_agents(now);
        self.send_requests(now);
        true
    }

    /// Sets the agents that the configuration lists.
    pub fn set_listed_agents(&mut self, listed: Vec<ListedAgents>, now: Instant) {
        self.listed_agents = listed;
        if let Some(host) = &mut self.host {
            host.configure(&self.listed_agents);
        }
        self.start_host_of_listed_agents(now);
    }

    /// A configured queue is watched from the start, so that the idle times of its agents are known
    /// when the first caller arrives.
    fn start_host_of_listed_agents(&mut self, now: Instant) {
        if !self.listed_agents.is_empty() {
            self.start_host(now);
        }
    }

    fn hosted_term(&self) -> Option<&Term> {
        let (me, term) = self.term.as_ref()?;
        (term.host == *me).then_some(term)
    }

    fn start_host(&mut self, now: Instant) {
        if self.host.is_none()
            && let Some(term) = self.hosted_term()
        {
            self.host = Some(Box::new(Host::new(term, &self.listed_agents, now)));
        }
    }

    /// Forwards a request to the host. [`Effect::Respond`] follows within 5 s.
    pub fn request(&mut self, id: u64, request: Request, now: Instant) {
        if self.requests.len() >= REQUESTS_MAX {
            let refusal = Effect::Respond(id, Err(QueueError::Unavailable));
            return self.outbox.effects.push_back(refusal);
        }

        if let Some((_, term)) = &self.term {
            let body = Body::Request(id, request.clone());
            self.outbox.send(term.host, body);
        }
        let until = now + REQUEST_TIMEOUT;
        self.requests.insert(id, PendingRequest { request, until });
        self.retry_at.get_or_insert(now + RETRY_INTERVAL);
    }

    /// Fails the requests that have expired, and sends the others again.
    fn send_requests(&mut self, now: Instant) {
        for (id, _) in self
            .requests
            .extract_if(.., |_, pending| pending.until <= now)
        {
            let failure = Effect::Respond(id, Err(QueueError::Unavailable));
            self.outbox.effects.push_back(failure);
        }

        self.retry_at = (!self.requests.is_empty()).then(|| now + RETRY_INTERVAL);
        if let Some((_, term)) = &self.term {
            for (id, pending) in &self.requests {
                let body = Body::Request(*id, pending.request.clone());
                self.outbox.send(term.host, body);
            }
        }
    }

    /// Returns the queues and the trunks, if this shard is a host that knows them all.
    #[must_use]
    pub fn hosted(&self, now: Instant) -> Option<(Vec<QueueStatus>, Vec<TrunkStatus>)> {
        let host = self.host.as_ref().filter(|host| host.is_ready())?;
        Some(host.list(None, now))
    }

    /// Handles a message of another shard. It is ignored if that has another term.
    pub fn on_message(&mut self, from: ShardAddress, message: Message, now: Instant) {
        let is_current = |(_, term): &(_, Term)| term.id == message.term;
        if self.term.as_ref().is_some_and(is_current) {
            self.handle(from, message.body, now);
        }
    }

    fn handle(&mut self, from: ShardAddress, body: Body, now: Instant) {
        if matches!(body, Body::Report(_) | Body::Request(..)) {
            self.start_host(now);
        }

        let outbox = &mut self.outbox;
        match (body, &mut self.host) {
            (Body::Report(report), Some(host)) => host.on_report(from, report, outbox, now),
            (Body::Request(id, request), Some(host)) => host.on_request(from, id, request),
            (Body::Report(_) | Body::Request(..), None) => {}
            (Body::Ack { session, .. } | Body::Orders { session, .. }, _)
                if session != self.reporter.session => {}
            (Body::Ack { report, cursor, .. }, _) => self.reporter.on_ack(report, cursor),
            (Body::Orders { orders, .. }, _) => {
                let effects = orders
                    .into_iter()
                    .map(|(key, order)| Effect::Order(key, order));
                outbox.effects.extend(effects);
            }
            (Body::Watch(watch), _) => {
                if self.reporter.on_watch(watch) {
                    outbox.effects.push_back(Effect::FindAgents);
                }
            }
            (Body::Response(id, response), _) => {
                if self.requests.remove(&id).is_some() {
                    outbox.effects.push_back(Effect::Respond(id, response));
                }
            }
        }
    }

    /// Returns true only if there is neither a deadline nor an effect. It is cheap, for the
    /// clusters that use no queue.
    #[inline]
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.reporter.is_unused()
            && self.host.is_none()
            && self.retry_at.is_none()
            && self.outbox.effects.is_empty()
            && self.outbox.messages.is_empty()
    }

    /// Returns when [`Self::on_timeout`] must be called next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        let host = self.host.as_ref().and_then(|host| host.next_deadline());
        let deadlines = [host, self.retry_at, self.reporter.next_deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Handles the deadlines that have passed.
    pub fn on_timeout(&mut self, now: Instant) {
        let is_report_late = self.reporter.on_timeout(now);
        let is_retry_due = self.retry_at.is_some_and(|at| at <= now);
        if is_retry_due {
            self.send_requests(now);
        }
        if (is_report_late || (is_retry_due && !self.requests.is_empty()))
            && let Some((_, term)) = &self.term
        {
            self.outbox.effects.push_back(Effect::Overdue(term.host));
        }

        if let Some(host) = &mut self.host {
            host.on_timeout(&mut self.outbox, now);
        }
    }

    /// Returns the next effect. Call it until it returns `None`, after any other method.
    pub fn poll(&mut self, environment: &dyn Environment, now: Instant) -> Option<Effect> {
        if let Some(effect) = self.outbox.effects.pop_front() {
            return Some(effect);
        }

        let (me, term) = self.term.as_ref()?;
        let (me, host, term) = (*me, term.host, term.id);
        loop {
            if let Some(effect) = self.outbox.effects.pop_front() {
                return Some(effect);
            }
            match self.outbox.messages.pop_front() {
                Some((to, body)) if to == me => self.handle(me, body, now),
                Some((to, body)) => return Some(Effect::Send(to, Message { term, body })),
                None => match (self.reporter.poll_report(now), &mut self.host) {
                    (Some(report), _) => self.outbox.send(host, Body::Report(report)),
                    (None, Some(host)) if host.has_work() => {
                        host.work(environment, &mut self.outbox, now);
                    }
                    (None, _) => return None,
                },
            }
        }
    }
}
