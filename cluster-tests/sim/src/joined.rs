//! Runs in which every call has two legs: `b2bua` joins each phone to a callee of its own. What
//! passes between nodes and callees, and who must not be left hanging.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use callring_apps::B2bua;
use callring_apps::b2bua::Plan as Route;
use callring_proto::app::{Reply, Source};
use callring_proto::base::flow::Flow;
use callring_proto::base::ids::NodeId;
use callring_proto::io::Input;
use callring_proto::sip::{Message, Method, ResponseBuilder};
use rand::RngExt as _;

use super::callee::Callee;
use super::invariants::Invariant;
use super::judge::first_line;
use super::node::{Inbound, name, sip_addr};
use super::phone::{End, FIRST_PORT, Wish};
use super::world::{Event, World};

const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));
/// A callee may ring for so long.
const RINGS: Duration = Duration::from_secs(6);
/// Once one leg has ended for so long, the other had better have heard: a death is noticed, the
/// call adopted, a lost BYE repeated.
const HEARD_BY: Duration = Duration::from_secs(12);

/// The application that joins phone number `i` to callee number `i`.
pub(super) fn app() -> B2bua {
    let route = |invite: &Message, _: Source<'_>| {
        let index = invite.call_id().strip_prefix("call-");
        let index = index.and_then(|rest| rest.split('@').next()?.parse::<u16>().ok());
        let Some(index) = index else {
            return Err(Reply::new(404));
        };
        let target = format!("sip:callee@{HOST}:{}", FIRST_PORT + index);
        Ok(Route {
            ring_timeout: RINGS,
            ..Route::to(&target)
        })
    };
    B2bua::new(route)
}

/// Whether the message is of a caller's leg.
pub(super) fn is_callers(message: &Message) -> bool {
    message.call_id().starts_with("call-")
}

/// The phone whose callee has this address.
pub(super) fn caller_of(address: SocketAddr) -> Option<usize> {
    let index = address.port().checked_sub(FIRST_PORT)?;
    (address.ip() == HOST).then(|| index.into())
}

impl World {
    pub(super) fn at_callee(&mut self, caller: usize, from: usize, bytes: Bytes) {
        let Ok(message) = Message::parse(bytes) else {
            let what = "a node sent a callee what can't be read".to_owned();
            return self.judge.blame(self.now, Invariant::NoError, what);
        };
        self.note(|| {
            let (line, call) = (first_line(&message), message.call_id());
            format!("callee {caller} <- {line} of {call} from {}", name(from))
        });
        let mut known = self.callees.iter();
        let index = known.position(|one| one.call_id == message.call_id());
        let Some(index) = index else {
            return self.stranger_at_callee(caller, from, message);
        };
        let wishes = self.callees[index].on_message(&message, from, self.now);
        self.grant_callee(index, wishes);
    }

    /// What belongs to no dialog: an INVITE begins one.
    fn stranger_at_callee(&mut self, caller: usize, from: usize, message: Message) {
        if !message.is_request() || *message.method() == Method::Ack {
            return;
        }
        if *message.method() != Method::Invite || message.to_tag().is_some() {
            let answer = ResponseBuilder::new(&message, 481).build();
            return self.callee_sends(caller, from, &answer.expect("a 481 can be written"));
        }
        let talks = (self.phones[caller].end == End::AppTimer)
            .then(|| Duration::from_millis(self.rng.random_range(100..12_000)));
        let number = self.callees.len();
        let callee = Callee::new(
            (caller, number),
            (message, from),
            self.now,
            (talks, self.plan.loss > 0),
            &mut self.rng,
        );
        self.callees.push(callee);
        self.grant_callee(number, Vec::new());
    }

    pub(super) fn callee_time(&mut self, index: usize) {
        let due = self.callees[index].next_deadline();
        if due.is_none_or(|at| at > self.now) {
            return;
        }
        let live: Vec<usize> = self.lives().map(|(node, _)| node).collect();
        let wishes = self.callees[index].on_time(self.now, &live, &mut self.rng);
        self.grant_callee(index, wishes);
    }

    fn grant_callee(&mut self, index: usize, wishes: Vec<Wish>) {
        let caller = self.callees[index].caller;
        for wish in wishes {
            match wish {
                Wish::Send(node, bytes) => self.callee_sends(caller, node, &bytes),
                Wish::Blame(invariant, what) => {
                    let what = format!("callee {caller}: {what}");
                    self.judge.blame_within(self.now, invariant, what);
                }
                other => unreachable!("a callee wants {other:?}"),
            }
        }
        if let Some(at) = self.callees[index].next_deadline() {
            self.push(at, Event::CalleeTime(index));
        }
    }

    fn callee_sends(&mut self, caller: usize, node: usize, bytes: &Bytes) {
        self.note(|| {
            let message = Message::parse(bytes.clone()).expect("a callee's own message");
            format!(
                "callee {caller} -> {} to {}",
                first_line(&message),
                name(node)
            )
        });
        let port = self.phones[caller].addr.port();
        self.reaches_node(SocketAddr::new(HOST, port), node, bytes);
    }

    /// A datagram from this address to a node.
    pub(super) fn reaches_node(&mut self, from: SocketAddr, node: usize, bytes: &Bytes) {
        let flow = Flow {
            connection: None,
            ingress: NodeId::of(&name(node)),
            listener: 0,
            remote: from,
            advertise: sip_addr(node).to_string().into(),
        };
        for at in self.net.datagram(self.now, &mut self.rng) {
            let Some(member) = self.nodes[node].life.as_ref().map(|life| life.me) else {
                return;
            };
            let shard = self.rng.random_range(0..self.plan.shards);
            let input = Input::Sip {
                flow: flow.clone(),
                bytes: bytes.clone(),
            };
            let inbound = Box::new(Inbound::Shard(shard, input));
            self.push(at, Event::Node(node, member, inbound));
        }
    }

    /// Whether the callee hung up, or was hung up on, by then.
    pub(super) fn callee_is_over(&self, caller: usize) -> bool {
        let mut callees = self.callees.iter().filter(|one| one.caller == caller);
        callees.any(|one| one.over_at.is_some())
    }

    /// A phone has waited for the callee's BYE for as long as it could.
    pub(super) fn must_have_heard(&mut self, caller: usize) {
        let callees = self.callees.iter().filter(|one| one.caller == caller);
        let ended = callees.map(|one| one.over_at);
        let all = ended.min().flatten();
        if all.is_some_and(|at| self.now.since(at) > HEARD_BY) && !self.is_cut_in_half() {
            let key = self.phones[caller].key;
            let what = format!("phone {caller} {key:?}: nobody said that the callee has gone");
            self.judge
                .blame_within(self.now, Invariant::AnsweredKept, what);
        }
    }

    /// Nobody may be left ringing, or talking to nobody.
    pub(super) fn look_for_the_hanging(&mut self) {
        if self.is_cut_in_half() {
            return;
        }
        for callee in std::mem::take(&mut self.callees) {
            let lost = self.phones[callee.caller]
                .key
                .is_some_and(|key| self.is_lost(key));
            if let Some(what) = callee.is_left_hanging().filter(|_| !lost) {
                let what = format!("phone {}: {what}", callee.caller);
                self.judge
                    .blame_within(self.now, Invariant::AnsweredKept, what);
            }
        }
    }

    /// Where half of the nodes are dead, what only time ends waits for the others.
    fn is_cut_in_half(&self) -> bool {
        self.lives().count() * 2 <= self.plan.nodes
    }
}
