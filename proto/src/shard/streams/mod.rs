//! What is said over the connections that this shard has: once on the wire, and inside the cluster
//! as often as over UDP (FLOWS.md F1.2).
//!
//! Between a phone's connection and the owner of its call everything may be lost, and a phone that
//! was told by TCP that its message has arrived says nothing twice. So this part stands in for it:
//! what the phone has said is brought again until it was heard, and what we say again does not
//! leave, but gets the phone's answer again. Requests of one dialog are brought one after the
//! other: one that is overtaken would be refused for its number.
//!
//! ```text
//!            came                               leaves
//!   phone ─────────> kept ── again, T1 to T2 ──> call ─────────> written once ──> phone
//!                      ^                                              │
//!                      └──── what the phone said to that before <─────┘ a repetition
//! ```
//!
//! May touch its own lists, counters and seals. It runs no call: what is to be brought it gives
//! back. It lies in no record, for the connection dies with this member.

mod choke;
mod exchange;
mod line;
mod parting;
mod spare;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use self::exchange::{Cut, Exchange, Told};
use self::line::{Line, Stay};
pub(super) use self::parting::Parted;
use self::parting::Parting;
use self::spare::Singles;
use super::ground::Ground;
use super::ground::names::key_of_user;
use crate::io::{FlowEnd, Output};
use callring_base::flow::{Flow, FlowId};
use callring_base::ids::CallId;
use callring_base::limits::{EXCHANGES_MAX, TURNS_MAX};
use callring_base::map::{KeyedState, Map};
use callring_base::time::Instant;
use callring_sip::header::HeaderName;
use callring_sip::locator::Locator;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::registrar::aor_in;
use callring_sip::transaction::key::id_of_branch;

/// Messages that are brought again in one go; the rest is due at once.
const AGAIN_MAX: usize = 256;

/// Calls of a connection whose owners hear of its end. Others learn it with their next word.
const CALLS_TOLD: usize = 32;

/// A message of a phone's that is to be taken as if it came now.
pub(super) type Brought = (Flow, Bytes);

/// A call, and the branch of a request of ours in it that its phone has not had.
pub(super) type Unsaid = (Locator, Option<String>);

/// What becomes of a message that is to leave by a connection.
#[derive(Debug, Default)]
pub(super) struct Leaves {
    /// There is no such connection: this call's owner is to know, and which request it was.
    pub(super) stranded: Option<Unsaid>,
    /// It is written: the phone has not had it.
    pub(super) written: bool,
    /// What the phone has said before, and is to be taken now.
    pub(super) brought: Vec<Brought>,
}

/// All of one shard.
#[derive(Debug)]
pub(super) struct Streams {
    /// The numbers of connections that stand.
    open: BTreeMap<u64, Line>,
    exchanges: Map<u128, Exchange>,
    due: BTreeSet<(Instant, u128)>,
    /// By dialog: the request that has no answer at all yet, and those that wait for that.
    turns: Map<u128, VecDeque<u128>>,
    parting: Parting,
    singles: Singles,
}

impl Streams {
    /// Draining, it closes so many connections in a second.
    pub(super) fn new(hasher: KeyedState, move_rate: u32) -> Self {
        Self {
            parting: Parting::new(move_rate),
            singles: Singles::default(),
            open: BTreeMap::new(),
            exchanges: Map::with_hasher(hasher),
            due: BTreeSet::new(),
            turns: Map::with_hasher(hasher),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let due = self.due.first().map(|(at, _)| *at);
        let due = due.into_iter().chain(self.singles.next_deadline());
        due.chain(self.parting.next_deadline()).min()
    }

    pub(super) fn opened(&mut self, ground: &Ground, flow: &Flow, now: Instant) {
        self.singles.opened(ground, flow, now);
        if let Some(connection) = flow.connection.as_ref().filter(|one| !one.is_ours()) {
            let line = Line {
                flow: Some(flow.clone()),
                ..Line::default()
            };
            self.open.insert(connection.number, line);
        }
        self.open_ours(flow); // something was to be said, or it would not stand
    }

    /// What the phone has said before the end is still brought until it was heard: a BYE counts.
    /// The calls whose owners are to know (FLOWS.md F2.3).
    ///
    /// One of ours stands again as soon as there is something to say: what nobody has answered is
    /// written anew, once, when it is repeated. That nobody could be reached is news, and so is it
    /// if that one ends as well (F6.4).
    pub(super) fn ended(&mut self, ground: &mut Ground, flow: &Flow, why: FlowEnd) -> Vec<Unsaid> {
        self.singles.ended(flow);
        ground.trust.logins.forget(flow);
        let number = flow.connection.as_ref().map(|connection| connection.number);
        let Some(line) = number.and_then(|number| self.open.remove(&number)) else {
            return Vec::new();
        };
        if !flow.is_ours() {
            return told(line.calls);
        }
        let (mut unsaid, mut waits) = (Vec::new(), BTreeMap::new());
        let reached = why != FlowEnd::Unreached;
        for (key, request) in line.asked {
            let cut = match self.exchanges.get_mut(&key) {
                Some(exchange) => exchange.cut(reached),
                // An ACK of a 2xx, which nobody answers.
                None if reached => Cut::Over,
                None => Cut::Lost,
            };
            match cut {
                Cut::Over | Cut::Again => {}
                Cut::Waits => {
                    waits.insert(key, request);
                }
                Cut::Lost => {
                    if let Some(exchange) = self.exchanges.remove(&key) {
                        self.due.remove(&(exchange.wake, key));
                    }
                    unsaid.extend(request);
                }
            }
        }
        if !waits.is_empty() {
            // Nothing is to be said: whether somebody is there shows when it is opened.
            self.open_ours(flow);
            let line = number.and_then(|number| self.open.get_mut(&number));
            line.into_iter()
                .for_each(|line| line.asked.append(&mut waits));
            let (flow, bytes) = (flow.clone(), Bytes::new());
            ground.output(Output::Sip { flow, bytes });
        }
        unsaid
    }

    /// A message has come by a connection of this shard. Whether it is to be taken now; if not, its
    /// turn comes.
    pub(super) fn came(
        &mut self,
        ground: &mut Ground,
        flow: &Flow,
        message: &Message,
        now: Instant,
    ) -> bool {
        let call = self.note_carried(ground, flow, message, message.is_request());
        if call.is_some() {
            self.note_call(ground, flow, message); // anybody can say 200
        }
        ground.note_login(message, flow);
        let Some(key) = key(ground, flow, message) else {
            return true;
        };
        if let Some(exchange) = self.exchanges.get_mut(&key) {
            let taken = exchange.say(message, now);
            self.plan(key);
            return taken;
        }
        if !message.is_request() || *message.method() == Method::Ack {
            return true;
        }
        if self.exchanges.len() >= EXCHANGES_MAX {
            return true;
        }
        let turn = turn(ground, flow, message);
        let mut waits = false;
        if let Some(turn) = turn {
            let others = self.turns.get_or_insert_with(turn, VecDeque::new);
            if others.len() >= TURNS_MAX {
                return true;
            }
            waits = !others.is_empty();
            others.push_back(key);
        }
        let exchange = Exchange::theirs(flow, message, (turn, waits), now);
        self.exchanges.insert(key, exchange);
        self.plan(key);
        !waits
    }

    /// A message is to leave by a connection of this shard.
    pub(super) fn leave(
        &mut self,
        ground: &mut Ground,
        flow: &Flow,
        bytes: &Bytes,
        now: Instant,
    ) -> Leaves {
        let mut leaves = Leaves {
            stranded: None,
            written: true,
            brought: Vec::new(),
        };
        self.open_ours(flow);
        let mut carried = None;
        // What can't be read is the answer to what can't be read.
        if let Ok(message) = Message::parse(bytes.clone()) {
            if self.holds_back(flow, &message) {
                ground.counts.rejected.count("choked");
                leaves.written = false;
                return leaves;
            }
            self.note_call(ground, flow, &message);
            self.note_registered(ground, flow, &message);
            ground.note_bound(&message, flow, now);
            let call = self.note_carried(ground, flow, &message, !message.is_request());
            let asks = message.is_request().then(|| message.branch());
            carried = call.map(|call| (call, asks.flatten().map(str::to_owned)));
            if let Some(key) = key(ground, flow, &message) {
                self.tell(ground, key, (flow, &message), &mut leaves, now);
                if leaves.written && message.is_request() {
                    self.note_asked(flow, key, carried.as_ref());
                }
            }
        }
        let number = flow.connection.as_ref().map(|connection| connection.number);
        let line = number.and_then(|number| self.open.get(&number));
        if leaves.written && line.is_none_or(|line| line.stay == Stay::Closed) {
            ground.counts.rejected.count("flow_lost");
            leaves.written = false;
            leaves.stranded = carried;
        }
        leaves
    }

    fn tell(
        &mut self,
        ground: &Ground,
        key: u128,
        (flow, message): (&Flow, &Message),
        leaves: &mut Leaves,
        now: Instant,
    ) {
        let Some(exchange) = self.exchanges.get_mut(&key) else {
            // The ACK of a 2xx is a request by itself, said whenever the 2xx is.
            let asks = message.is_request() && *message.method() != Method::Ack;
            if asks && self.exchanges.len() < EXCHANGES_MAX {
                self.exchanges
                    .insert(key, Exchange::ours(flow, message, now));
                self.plan(key);
            }
            return;
        };
        let (told, first) = if message.is_request() {
            (exchange.ask(message.method()), false)
        } else {
            let print = ground.sealer().fingerprint(&[message.bytes()]);
            exchange.answer(message, print, now)
        };
        leaves.written = told == Told::Now;
        if !leaves.written && exchange.has_reply() {
            leaves.brought.push(brought(exchange));
        }
        let turn = exchange.turn.take_if(|_| first);
        self.plan(key);
        leaves.brought.extend(self.pass_turn(turn, key, now));
    }

    /// Whoever has a call, made or taken, is no stranger any more.
    fn note_call(&mut self, ground: &mut Ground, flow: &Flow, response: &Message) {
        let accepted = matches!(response.status(), Some(200..300));
        if !accepted || !response.method().may_begin() {
            return;
        }
        let number = flow.connection.as_ref().map(|connection| connection.number);
        let known = number.and_then(|number| self.open.get_mut(&number));
        if let Some(line) = known {
            line.know(ground, flow);
        }
    }

    /// A phone is told that it is registered.
    fn note_registered(&mut self, ground: &mut Ground, flow: &Flow, response: &Message) {
        if *response.method() != Method::Register || response.status() != Some(200) {
            return;
        }
        let users = ground.trust.users.as_ref();
        let aor = users.and_then(|users| aor_in(response, users.domains()));
        let number = flow.connection.as_ref().map(|connection| connection.number);
        let line = number.and_then(|number| self.open.get_mut(&number));
        if let (Some(aor), Some(line)) = (aor, line) {
            let user = key_of_user(ground.sealer(), aor.trim_start_matches("sip:"));
            line.registers(user);
            line.shared |= response.values(HeaderName::Via).nth(1).is_some();
            line.know(ground, flow);
        }
    }

    /// A connection is gone: the users whose phones have registered by it.
    pub(super) fn take_users(&mut self, gone: FlowId) -> Vec<CallId> {
        let line = self.open.get_mut(&gone.number);
        line.map_or_else(Vec::new, |line| std::mem::take(&mut line.users))
    }

    /// Which call a message belongs to, by the tag that we have sealed: it stands in To or in From.
    /// The connection carries it from now on, or not any more.
    fn note_carried(
        &mut self,
        ground: &Ground,
        flow: &Flow,
        message: &Message,
        in_to: bool,
    ) -> Option<Locator> {
        let tag = if in_to {
            message.to_tag()
        } else {
            message.from_tag()
        };
        let sealer = ground.sealer();
        let locator = sealer.open_tag(message.call_id().as_bytes(), tag?)?;
        let number = flow.connection.as_ref()?.number;
        if let Some(line) = self.open.get_mut(&number) {
            let over = *message.method() == Method::Bye && message.status() >= Some(200);
            if line.calls.back() != Some(&locator) || over {
                line.calls.retain(|known| known.call != locator.call);
                line.calls.extend((!over).then_some(locator));
            }
            if line.calls.len() > CALLS_TOLD {
                line.calls.pop_front();
            }
        }
        Some(locator)
    }

    /// A connection of ours stands, or will: whoever has it writes as soon as it does.
    fn open_ours(&mut self, flow: &Flow) {
        if let Some(connection) = flow.connection.as_ref().filter(|one| one.is_ours()) {
            let new = || Line {
                known: true,
                ..Line::default()
            };
            self.open.entry(connection.number).or_insert_with(new);
        }
    }

    /// A request of ours leaves by a connection of ours.
    fn note_asked(&mut self, flow: &Flow, key: u128, call: Option<&Unsaid>) {
        let ours = flow.connection.as_ref().filter(|one| one.is_ours());
        if let Some(line) = ours.and_then(|one| self.open.get_mut(&one.number)) {
            line.asked.insert(key, call.cloned());
        }
    }

    /// What is to be brought again.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Brought> {
        let mut again = Vec::new();
        while again.len() < AGAIN_MAX {
            if self.due.first().is_none_or(|(at, _)| *at > now) {
                break;
            }
            // It goes first, whatever becomes of it: where the same was said anew, it may be of the
            // time before.
            let Some((_, key)) = self.due.pop_first() else {
                break;
            };
            let Some(exchange) = self.exchanges.get_mut(&key) else {
                continue;
            };
            if exchange.until <= now {
                let turn = exchange.turn;
                let line = exchange
                    .flow
                    .id()
                    .and_then(|id| self.open.get_mut(&id.number));
                if let Some(line) = line {
                    line.asked.remove(&key);
                }
                self.exchanges.remove(&key);
                again.extend(self.pass_turn(turn, key, now));
                continue;
            }
            if exchange.repeats(now) {
                again.push(brought(exchange));
            }
            self.plan(key);
        }
        again
    }

    /// The request that had its turn in a dialog has an answer, or none for ever: the next one's
    /// turn has come.
    fn pass_turn(&mut self, turn: Option<u128>, key: u128, now: Instant) -> Option<Brought> {
        let turn = turn?;
        let others = self.turns.get_mut(&turn)?;
        let had_it = others.front() == Some(&key);
        others.retain(|other| *other != key);
        let Some(next) = others.front().copied() else {
            self.turns.remove(&turn);
            return None;
        };
        let exchange = self.exchanges.get_mut(&next).filter(|_| had_it)?;
        exchange.go(now);
        let brought = brought(exchange);
        self.plan(next);
        Some(brought)
    }

    /// Notes when something is due in an exchange.
    fn plan(&mut self, key: u128) {
        if let Some(exchange) = self.exchanges.get_mut(&key) {
            let wake = exchange.next_deadline();
            self.due.remove(&(exchange.wake, key));
            exchange.wake = wake;
            self.due.insert((wake, key));
        }
    }
}

/// Calls whose owners hear that a connection is gone.
fn told(calls: VecDeque<Locator>) -> Vec<Unsaid> {
    calls.into_iter().map(|call| (call, None)).collect()
}

/// What the phone has said last in an exchange.
fn brought(exchange: &Exchange) -> Brought {
    (exchange.flow.clone(), exchange.said.clone())
}

/// What names an exchange: the connection, and the top Via with the method (RFC 3261 17.1.3,
/// 17.2.3); an ACK has the name of what it acknowledges. None if the branch names nothing: such a
/// message is taken and written as it comes.
fn key(ground: &Ground, flow: &Flow, message: &Message) -> Option<u128> {
    let number = flow.connection.as_ref()?.number;
    let via = message.top_via().ok()?;
    let branch = via.branch.filter(|branch| id_of_branch(branch).is_some())?;
    let method = match message.method() {
        Method::Ack => &Method::Invite,
        other => other,
    };
    let port = via.port.unwrap_or_default();
    Some(ground.sealer().fingerprint(&[
        b"exchange",
        &number.to_be_bytes(),
        branch.as_bytes(),
        via.host.as_str().as_bytes(),
        &port.to_be_bytes(),
        method.as_bytes(),
    ]))
}

/// The dialog in which a request waits for its turn. A CANCEL waits for nobody.
fn turn(ground: &Ground, flow: &Flow, request: &Message) -> Option<u128> {
    let number = flow.connection.as_ref()?.number;
    let tag = request
        .to_tag()
        .filter(|_| *request.method() != Method::Cancel)?;
    Some(ground.sealer().fingerprint(&[
        b"turn",
        &number.to_be_bytes(),
        request.call_id().as_bytes(),
        request.from_tag().unwrap_or_default().as_bytes(),
        tag.as_bytes(),
    ]))
}
