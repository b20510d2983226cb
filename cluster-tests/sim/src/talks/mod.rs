//! Runs about what two phones say to each other: each pair differs in what it can do (RFC 3262, RFC
//! 3311), in who offers when, in what is said before the answer and changed after it; and a call's
//! owner dies as one of its messages leaves, whichever. When all is quiet both phones hold the
//! description that the other one gave last.
//!
//! `manner` draws the phones, `user` and `called` are them, `media` is what they know of each
//! other.

mod called;
mod manner;
mod media;
mod user;

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::base::rng::from_seed;
use callring_proto::base::time::Instant;
use callring_proto::sip::{Message, Method, ResponseBuilder};
use rand::RngExt as _;

use called::Does;
use manner::{Manner, Step};
use user::{Now, Stage, User, Wish};

use super::invariants::Invariant;
use super::judge::first_line;
use super::node::name;
use super::phone::FIRST_PORT;
use super::plan::{Budget, Fault, Kind, Plan};
use super::world::{Event, World};

/// Nothing more comes once nothing has come for so long: whoever waits for a better moment has had
/// it by then.
const QUIET: Duration = Duration::from_secs(40);
/// When a run may end at the earliest.
const WELL_AT: Duration = Duration::from_secs(20);

/// What a run of this kind is.
#[derive(Clone, Copy, Debug)]
pub struct Talking {
    /// Pairs of phones.
    pub pairs: usize,
    /// Whose death comes when: that of the owner of the call that this message is of, the how
    /// many-th to any phone; whether the message still leaves; after how long the node is back.
    pub death: Option<(u32, bool, Option<Duration>)>,
}

/// What there is of it in the world.
#[derive(Debug, Default)]
pub(super) struct Talks {
    users: Vec<User>,
    manners: Vec<Manner>,
    /// Messages to phones.
    said: u32,
    /// When the last one left.
    said_at: Option<Instant>,
}

impl Talks {
    /// Whether nothing is left to be said.
    pub(super) fn are_over(&self, now: Instant) -> bool {
        self.said_at.is_none_or(|at| now.since(at) > QUIET)
    }
}

/// The run that `seed` stands for.
pub(super) fn plan(seed: u64) -> Plan {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    bytes[8] = 3;
    let mut rng = from_seed(bytes);
    let back = Duration::from_millis(rng.random_range(100..5_000));
    let back = Some(back).filter(|_| rng.random_range(0..2) == 0);
    let death = (rng.random_range(1..=260), rng.random_range(0..2) == 0, back);
    let death = Some(death).filter(|_| rng.random_range(0..6) > 0);
    Plan {
        joined: true,
        talks: Some(Talking { pairs: 10, death }),
        kind: death.map_or(Kind::Calm, |_| Kind::Crash),
        budget: Budget::Within,
        calls: 0,
        faults: Vec::new(),
        trap: None,
        well_at: WELL_AT,
        to_the_last: false,
        ..Plan::draw(seed)
    }
}

fn address(talk: usize, host: u8) -> SocketAddr {
    let port = FIRST_PORT + u16::try_from(talk).expect("a handful of talks");
    SocketAddr::from(([192, 0, 2, host], port))
}

impl World {
    /// Lets every pair's caller begin some time.
    pub(super) fn begin_talks(&mut self) {
        let Some(Talking { pairs, .. }) = self.plan.talks else {
            return;
        };
        for talk in 0..pairs {
            let within = Plan::CALLS_WITHIN.as_secs() * 1_000;
            let after = Duration::from_millis(self.rng.random_range(0..within));
            let at = Self::start() + after;
            let [caller, callee] = [(); 2].map(|()| Manner::draw(&mut self.rng));
            self.note(|| format!("talk {talk}: {caller:?}\n   calls {callee:?}"));
            self.talks.manners.push(callee);
            let mut user = User::new(talk, caller, (format!("caller{talk}"), 10_000), at);
            user.own = "<sip:phone@example.com>".to_owned();
            user.other = "<sip:callee@example.com>".to_owned();
            user.contact = format!("<sip:phone@{}>", address(talk, 1));
            user.call_id = format!("call-{talk}@192.0.2.1");
            user.plan(at, Does::Step(Step::Invite, 0));
            self.talks.users.push(user);
            self.push(at, Event::TalkTime(talk));
        }
    }

    /// A message to a phone leaves.
    pub(super) fn say_to_user(&mut self, node: usize, to: SocketAddr, bytes: &Bytes) {
        self.talks.said += 1;
        self.talks.said_at = Some(self.now);
        let death = self.plan.talks.and_then(|talks| talks.death);
        if let Some((_, leaves, back)) = death.filter(|(nth, ..)| *nth == self.talks.said) {
            let node = self.owner_of(bytes).unwrap_or(node);
            self.push(self.now, Event::Fault(Fault::Crash { node, back }));
            if !leaves {
                return;
            }
        }
        for at in self.net.datagram(self.now, &mut self.rng) {
            self.push(at, Event::Talk(to, node, bytes.clone()));
        }
    }

    /// The node that owns the call which a message of ours is of.
    fn owner_of(&self, bytes: &Bytes) -> Option<usize> {
        let message = Message::parse(bytes.clone()).ok()?;
        let ours = if message.is_request() {
            message.from_tag()
        } else {
            message.to_tag()
        };
        let locator = self.sealer.open_tag(message.call_id().as_bytes(), ours?)?;
        let owns = |node: &usize| {
            self.holding(*node, locator.call)
                .is_some_and(|one| one.owned)
        };
        (0..self.nodes.len()).find(owns)
    }

    pub(super) fn at_user(&mut self, to: SocketAddr, from: usize, bytes: Bytes) {
        let Ok(message) = Message::parse(bytes) else {
            let what = "a node sent a phone what can't be read".to_owned();
            return self.judge.blame(self.now, Invariant::NoError, what);
        };
        let mut users = self.talks.users.iter();
        let known = users.position(|user| user.call_id == message.call_id());
        self.note(|| {
            let (line, known) = (first_line(&message), known.unwrap_or(usize::MAX));
            let port = String::from_utf8_lossy(message.body()).into_owned();
            let port = port.split("m=audio ").nth(1).map(str::to_owned);
            let port = port
                .unwrap_or_default()
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned();
            format!("{to} {known} <- {line} {port} from {}", name(from))
        });
        let index = match known {
            Some(index) => index,
            None if *message.method() == Method::Invite && message.is_request() => {
                let talk = usize::from(to.port() - FIRST_PORT);
                self.is_called(talk, from, message);
                return;
            }
            None if message.is_request() && *message.method() != Method::Ack => {
                let answer = ResponseBuilder::new(&message, 481).build();
                return self.reaches_node(to, from, &answer.expect("a 481 can be written"));
            }
            None => return,
        };
        self.with_user(index, |user, now| match message.is_request() {
            true => user.on_request(&message, from, now),
            false => user.on_response(&message, now),
        });
    }

    /// An INVITE reaches a phone that waits for it, or is called anew.
    fn is_called(&mut self, talk: usize, from: usize, message: Message) {
        let index = self.talks.users.len();
        let manner = self.talks.manners[talk].clone();
        let before = self.talks.users.iter_mut();
        for user in before.filter(|user| user.talk == talk && !user.is_caller()) {
            user.is_called_anew = true;
        }
        let calls = self.talks.users.iter().filter(|user| user.talk == talk);
        let base = 10_000 + 1_000 * u16::try_from(calls.count()).expect("a few");
        let mut user = User::new(talk, manner, (format!("callee{index}"), base), self.now);
        user.contact = format!("<sip:callee@{}>", address(talk, 2));
        user.is_called(message, from, self.now);
        self.talks.users.push(user);
        self.with_user(index, |_, _| ());
    }

    pub(super) fn user_time(&mut self, index: usize) {
        let due = self.talks.users[index].next_deadline();
        if due.is_some_and(|at| at <= self.now) {
            self.with_user(index, User::on_time);
        }
    }

    fn with_user(&mut self, index: usize, does: impl FnOnce(&mut User, &mut Now<'_>)) {
        let live: Vec<usize> = self.lives().map(|(node, _)| node).collect();
        let mut now = Now {
            at: self.now,
            live: &live,
            rng: &mut self.rng,
            wishes: Vec::new(),
        };
        let user = &mut self.talks.users[index];
        does(user, &mut now);
        let (wishes, talk, left) = (now.wishes, user.talk, user.is_called_anew);
        let from = address(talk, if user.is_caller() { 1 } else { 2 });
        if let Some(at) = user.next_deadline() {
            self.push(at, Event::TalkTime(index));
        }
        for wish in wishes {
            match wish {
                Wish::Send(node, bytes) => {
                    self.note(|| {
                        let message = Message::parse(bytes.clone()).expect("a phone's own");
                        format!(
                            "{from} {index} -> {} to {}",
                            first_line(&message),
                            name(node)
                        )
                    });
                    self.reaches_node(from, node, &bytes);
                }
                Wish::Blame(_) if left => {}
                Wish::Blame(what) => {
                    let what = format!("talk {talk}, phone {index}: {what}");
                    self.judge
                        .blame_within(self.now, Invariant::SameMedia, what);
                }
            }
        }
    }

    /// All is quiet.
    pub(super) fn look_at_talks(&mut self) {
        let users = std::mem::take(&mut self.talks.users);
        let callers = users.iter().filter(|user| user.is_caller());
        for caller in callers {
            self.exercise.calls += 1;
            self.exercise.answered += u64::from(caller.stage == Stage::Up);
            let other = |user: &&User| user.talk == caller.talk && !user.is_caller();
            let callees: Vec<&User> = users.iter().filter(other).collect();
            let talks = |user: &&&User| user.stage == Stage::Up;
            let up: Vec<&User> = callees.iter().filter(talks).copied().collect();
            let rings = callees.iter().any(|user| user.stage == Stage::Early);
            let what = match (caller.stage, up.as_slice()) {
                (Stage::Up, [callee]) => differs(caller, callee),
                (Stage::Over, []) if !rings => None,
                (stage, up) => Some(format!("caller {stage:?}, {} phones up, {rings}", up.len())),
            };
            if let Some(what) = what {
                let what = format!("talk {}: {what}", caller.talk);
                self.judge
                    .blame_within(self.now, Invariant::SameMedia, what);
            }
        }
    }
}

/// What one of them does not know of the other.
fn differs(caller: &User, callee: &User) -> Option<String> {
    let (one, other) = (&caller.media, &callee.media);
    let same = (one.told, other.told) == (other.says, one.says);
    (!same).then(|| {
        let (caller, callee) = ((one.says, other.told), (other.says, one.told));
        format!("caller says {caller:?} callee was told, callee says {callee:?} caller was told")
    })
}
