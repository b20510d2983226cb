//! What the endpoints and the application of the queues workload have observed, and when.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use callring_proto::base::ids::CallId;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::{Message, Method};
use callring_test_ua::{CallNo, CallState, End};
use serde_json::Value;

use crate::cluster::env::Env;
use crate::combined::phone::Phone;

/// Why a phone calls the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It enters a queue. A patient caller stays until it is served.
    Waits {
        queue: &'static str,
        priority: u8,
        is_patient: bool,
    },
    /// It dials a queue or an agent, or is an incoming call of the trunk.
    Other,
}

/// A call to the application.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) label: String,
    address: SocketAddr,
    pub(super) purpose: Purpose,
    pub(super) call_id: String,
    pub(super) called: Instant,
    pub(super) answered: Option<Instant>,
    /// When the phone sent its BYE, or found its call ended.
    pub(super) ended: Option<Instant>,
    /// How its call has ended.
    pub(super) end: Option<End>,
    /// When the application first got `incoming`. The caller had no place before.
    pub(super) announced: Option<Instant>,
    /// When the application first got `queued`. The caller had its place by then.
    pub(super) queued: Option<Instant>,
    pub(super) connection: Option<Connection>,
    /// The callers that the application has been told this call has taken from a queue.
    pub(super) taken: BTreeSet<String>,
}

/// The end of a caller's wait, as its `dequeued` event has it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection {
    /// The times between which it has happened.
    pub(super) earliest: Instant,
    pub(super) latest: Instant,
    /// Whether a leg that has dialled the queue has taken the caller.
    pub(super) is_taken: bool,
}

impl Caller {
    pub(super) const fn new(
        label: String,
        address: SocketAddr,
        purpose: Purpose,
        called: Instant,
    ) -> Self {
        Self {
            label,
            address,
            purpose,
            call_id: String::new(),
            called,
            answered: None,
            ended: None,
            end: None,
            announced: None,
            queued: None,
            connection: None,
            taken: BTreeSet::new(),
        }
    }
}

/// A leg that the cluster has dialled.
#[derive(Debug)]
pub(super) struct Leg {
    pub(super) call_id: String,
    pub(super) key: CallId,
    pub(super) callee: SocketAddr,
    /// When its INVITE first left the cluster.
    pub(super) sent: Instant,
    pub(super) received: Option<Instant>,
    pub(super) answered: Option<Instant>,
    /// When the callee rejected it, sent its BYE, or found it ended.
    pub(super) ended: Option<Instant>,
    /// When the cluster first sent a CANCEL or a BYE, or acknowledged its rejection.
    pub(super) closed: Option<Instant>,
}

impl Leg {
    /// Returns when either side has ended it.
    pub(super) fn first_end(&self) -> Option<Instant> {
        self.ended.into_iter().chain(self.closed).min()
    }
}

#[derive(Default)]
pub(super) struct History {
    pub(super) callers: Vec<Caller>,
    /// The legs, in the order in which they were dialled.
    pub(super) legs: Vec<Leg>,
    /// The index of each call's caller.
    keys: BTreeMap<CallId, usize>,
}

impl History {
    pub(super) fn caller_of(&self, leg: &Leg) -> Option<&Caller> {
        Some(&self.callers[*self.keys.get(&leg.key)?])
    }

    /// Returns the legs that were dialled for a caller.
    pub(super) fn legs_of<'a>(&'a self, caller: &'a Caller) -> impl Iterator<Item = &'a Leg> {
        let is_own = |other: &Caller| other.address == caller.address;
        let legs = self.legs.iter();
        legs.filter(move |leg| self.caller_of(leg).is_some_and(is_own))
    }

    fn leg(&mut self, call_id: &str) -> Option<&mut Leg> {
        self.legs.iter_mut().find(|leg| leg.call_id == call_id)
    }

    /// Notes a message that leaves the cluster.
    pub(super) fn on_sent(&mut self, env: &Env, to: SocketAddr, message: &Message) {
        if !message.is_request() {
            return;
        }

        match (message.method(), self.leg(message.call_id())) {
            (Method::Cancel | Method::Bye, Some(leg)) => _ = leg.closed.get_or_insert(env.now),
            (Method::Ack, Some(leg)) if leg.answered.is_none() => {
                leg.closed.get_or_insert(env.now);
            }
            (Method::Invite, None) if message.to_tag().is_none() => self.legs.push(Leg {
                call_id: message.call_id().to_owned(),
                key: env.call_of(message).expect("a node's tag has its call"),
                callee: to,
                sent: env.now,
                received: None,
                answered: None,
                ended: None,
                closed: None,
            }),
            _ => {}
        }
    }

    /// Notes the state of a phone's calls after a step.
    pub(super) fn on_phone(&mut self, phone: &Phone, now: Instant) {
        for (no, call) in (0..).map(CallNo).zip(phone.agent.calls()) {
            let end = match call.state {
                CallState::Ended(end) => Some(end),
                _ => None,
            };
            let has_ended = end.is_some() || phone.is_hanging_up(no);
            let ended = has_ended.then_some(now);
            let answered = call.answered.map(|(at, _)| Instant::START + at);

            let mut callers = self.callers.iter_mut();
            if let Some(caller) = callers.find(|caller| caller.address == phone.address) {
                caller.call_id.clone_from(&call.call_id);
                caller.answered = answered;
                caller.ended = caller.ended.or(ended);
                caller.end = end;
            } else if let Some(leg) = self.leg(&call.call_id) {
                leg.received.get_or_insert(now);
                leg.answered = answered;
                leg.ended = leg.ended.or(ended);
            }
        }
    }

    /// Notes an event that the application receives. Returns the address of the caller if it has
    /// just been connected.
    pub(super) fn on_event(
        &mut self,
        key: CallId,
        event: &Value,
        now: Instant,
    ) -> Option<SocketAddr> {
        let kind = event["event"].as_str()?;
        if kind == "incoming" {
            let from = event["from"].as_str()?;
            let is_sender = |caller: &Caller| from.ends_with(&caller.address.to_string());
            self.keys
                .insert(key, self.callers.iter().position(is_sender)?);
        }

        let caller = &mut self.callers[*self.keys.get(&key)?];
        match kind {
            "incoming" => _ = caller.announced.get_or_insert(now),
            "queued" => _ = caller.queued.get_or_insert(now),
            "answered" => caller
                .taken
                .extend(event["queued_call"].as_str().map(str::to_owned)),
            "dequeued" if event["why"] == "connected" && caller.connection.is_none() => {
                let wait = Duration::from_millis(event["ms"].as_u64().expect("a number"));
                caller.connection = Some(Connection {
                    earliest: now.min(caller.announced? + wait),
                    latest: now,
                    is_taken: event["agent"].is_null(),
                });
                return Some(caller.address);
            }
            _ => {}
        }
        None
    }
}
