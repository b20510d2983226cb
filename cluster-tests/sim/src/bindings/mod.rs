//! Runs about registrations: users with several phones each, which register, move and are gone
//! again, with whichever node. Every 200 lists who else is there; in the end each node is asked for
//! each user. `words` says what may be listed, `phone` is the phones.

mod phone;
mod words;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use callring_proto::app::{Apps, Login, RegistrarRules, Users};
use callring_proto::base::rng::from_seed;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::digest::Hash;
use callring_proto::sip::{HeaderName, Message};
use rand::RngExt as _;

use phone::{Phone, Wish};

use super::invariants::Invariant;
use super::judge::first_line;
use super::node::name;
use super::phone::FIRST_PORT;
use super::plan::{Budget, Plan};
use super::world::{Event, World};

const DOMAIN: &str = "example.com";
const PASSWORD: &str = "secret";
const PHONES_PER_USER_MAX: usize = 4;
/// Between two things that a phone does, milliseconds.
const PAUSE: std::ops::Range<u64> = 500..9_000;

/// What there is of it in the world.
#[derive(Debug, Default)]
pub(super) struct Bindings {
    phones: Vec<Phone>,
    /// Phones that ask in the end are all there.
    asked: bool,
}

impl Bindings {
    /// Whether nobody waits for an answer any more.
    pub(super) fn are_over(&self) -> bool {
        self.phones.is_empty() || (self.asked && self.phones.iter().all(Phone::is_done))
    }
}

/// The run that `seed` stands for.
pub(super) fn plan(seed: u64) -> Plan {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    bytes[8] = 4;
    Plan {
        users: from_seed(bytes).random_range(20..60),
        calls: 0,
        to_the_last: false,
        ..Plan::draw(seed)
    }
}

fn user(index: usize) -> String {
    format!("user{index}")
}

/// Has these applications know the users of a run, who may register for some seconds only.
pub(super) fn known_to(apps: Apps, plan: &Plan) -> Apps {
    if plan.users == 0 {
        return apps;
    }
    let line = |index| {
        let user = user(index);
        let secret = Hash::Md5.secret(&user, DOMAIN, PASSWORD);
        format!("{user}:{DOMAIN}:{secret}\n")
    };
    let text: String = (0..plan.users).map(line).collect();
    let users = Users::read(&text, &[DOMAIN.to_owned()]).expect("they are right");
    let rules = RegistrarRules {
        min_s: 4,
        ..RegistrarRules::default()
    };
    apps.users(users.into()).registrar(rules)
}

impl World {
    pub(super) fn begin_bindings(&mut self) {
        for user in 0..self.plan.users {
            for _ in 0..self.rng.random_range(1..=PHONES_PER_USER_MAX) {
                let after = Duration::from_millis(self.rng.random_range(PAUSE));
                self.add_phone(user, None, Self::start() + after);
            }
        }
    }

    fn add_phone(&mut self, user: usize, asks: Option<usize>, at: Instant) {
        let index = self.bindings.phones.len();
        let port = FIRST_PORT + u16::try_from(index).expect("some hundred phones");
        let address = SocketAddr::from(([192, 0, 2, 3], port));
        let login = Login::new(&self::user(user), PASSWORD).expect("a plain name");
        let phone = Phone::new((index, address), (user, Arc::new(login)), (asks, at));
        self.bindings.phones.push(phone);
        self.push(at, Event::BindingTime(index));
    }

    /// All is well: every node is asked for every user.
    pub(super) fn ask_for_bindings(&mut self) {
        let live: Vec<usize> = self.lives().map(|(node, _)| node).collect();
        for user in 0..self.plan.users {
            for node in &live {
                let after = Duration::from_millis(self.rng.random_range(0..2_000));
                self.add_phone(user, Some(*node), self.now + after);
            }
        }
        self.bindings.asked = true;
    }

    /// A phone's next wish, and when it has it. In the end it has none.
    fn plan_binding(&mut self, index: usize) {
        let at = self.now + Duration::from_millis(self.rng.random_range(PAUSE));
        let end = Self::start() + self.plan.books_at();
        let phone = &mut self.bindings.phones[index];
        let Some(wish) = phone.wish.as_mut().filter(|_| at < end) else {
            return;
        };
        let brief = self.rng.random_range(0..8) == 0;
        let expires = if brief { 5 } else { 600 };
        let contact = wish.contact;
        let another = |number: Option<u32>| Some(number.unwrap_or(index as u32 * 1_000) + 1);
        let (contact, expires) = match self.rng.random_range(0..6) {
            0 if contact.is_some() => (None, 0),
            3.. if contact.is_some() => (contact, expires),
            _ => (another(contact), expires),
        };
        *wish = Wish { contact, expires };
        phone.next = Some(at);
        self.push(at, Event::BindingTime(index));
    }

    pub(super) fn binding_time(&mut self, index: usize) {
        let phone = &self.bindings.phones[index];
        if phone.next_deadline().is_none_or(|at| at > self.now) {
            return;
        }
        let live: Vec<usize> = self.lives().map(|(node, _)| node).collect();
        if live.is_empty() {
            return self.push(self.now + Duration::from_secs(1), Event::BindingTime(index));
        }
        let phone = &mut self.bindings.phones[index];
        let said = phone.on_time(self.now, &live, &mut self.rng);
        self.carry_out(index, said.map(Some));
    }

    fn carry_out(&mut self, index: usize, said: Result<Option<(usize, Bytes)>, String>) {
        match said {
            Ok(Some((node, bytes))) => {
                let from = self.bindings.phones[index].address;
                self.note(|| format!("phone {index} -> {}", name(node)));
                self.reaches_node(from, node, &bytes);
            }
            Ok(None) => {}
            Err(what) => self.blame_registrar(Invariant::AnsweredKept, self.now, what),
        }
        if let Some(at) = self.bindings.phones[index].next_deadline() {
            self.push(at, Event::BindingTime(index));
        }
    }

    /// Beyond what a policy bears anything may be lost, and what is apart knows its own side only.
    fn blame_registrar(&mut self, invariant: Invariant, asked_at: Instant, what: String) {
        let settled = Self::start() + self.plan.books_at();
        let together = asked_at >= settled && !self.plan.crashes();
        match self.plan.budget {
            Budget::Within => {}
            Budget::Split if together => {}
            Budget::Split | Budget::Beyond => return,
        }
        self.judge.blame(self.now, invariant, what);
    }

    /// A node tells a phone something.
    pub(super) fn say_to_registered(&mut self, node: usize, to: SocketAddr, bytes: &Bytes) {
        let index = usize::from(to.port() - FIRST_PORT);
        let message = Message::parse(bytes.clone()).expect("a node's own message can be read");
        self.note(|| {
            let contacts: Vec<&str> = message.values(HeaderName::Contact).collect();
            let line = first_line(&message);
            format!("phone {index} <- {line} {contacts:?} from {}", name(node))
        });
        if message.status() == Some(200) {
            self.look_at_bindings(index, &message);
        }
        for at in self.net.datagram(self.now, &mut self.rng) {
            self.push(at, Event::Binding(index, bytes.clone()));
        }
    }

    fn look_at_bindings(&mut self, index: usize, message: &Message) {
        let (now, cseq) = (self.now, message.cseq_number());
        let asker = &mut self.bindings.phones[index];
        let sent = asker.sent.iter().find(|(known, _)| *known == cseq);
        let asked_at = sent.map_or(now, |(_, at)| *at);
        let user = asker.user;
        let uris = message.values(HeaderName::Contact);
        let uris: Vec<&str> = uris
            .filter_map(|one| one.split(['<', '>']).nth(1))
            .collect();
        let phones = self.bindings.phones.iter().enumerate();
        let mut wrong = Vec::new();
        for (nth, phone) in phones.filter(|(_, phone)| phone.user == user) {
            let listed: Vec<u32> = uris.iter().filter_map(|uri| phone.number_of(uri)).collect();
            let heeded = Some(cseq).filter(|_| nth == index);
            let when = (asked_at, now);
            if let Some(what) = phone.words.contradict(&listed, when, heeded) {
                wrong.push(format!("phone {index} is told of {nth}: {what}"));
            }
        }
        for what in wrong {
            self.blame_registrar(Invariant::BindingsKept, asked_at, what);
        }
        self.exercise.registered += 1;
        self.bindings.phones[index].words.are_told(cseq, now);
    }

    pub(super) fn at_registered(&mut self, index: usize, bytes: Bytes) {
        let message = Message::parse(bytes).expect("it was read before");
        let live: Vec<usize> = self.lives().map(|(node, _)| node).collect();
        if live.is_empty() {
            return;
        }
        let phone = &mut self.bindings.phones[index];
        let before = phone.is_done();
        let said = phone.hear(&message, self.now, (&live, &mut self.rng));
        let content = !before && phone.is_done();
        self.carry_out(index, said);
        if content {
            self.plan_binding(index);
        }
    }
}
