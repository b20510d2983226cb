//! MESSAGEs to a registered user (RFC 3428): the owner of his name sends each to all of his phones,
//! as a forking proxy does (RFC 3261 16.7), and the first 2xx goes back.
//!
//! Nothing of it has a copy, for nobody is told 200 but by a phone. If this member dies the sender
//! repeats himself, and the next owner writes the same branches. May touch the ground and its own
//! lists.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::agenda::Agenda;
use super::pushes::{self, Why, wake};
use super::{DUE_MAX, book_of, let_out, one_way_each, run, user_of};
use crate::shard::ground::Ground;
use crate::shard::ground::gate::Held;
use crate::shard::ground::lines::Whither;
use callring_base::flow::{Flow, Transport};
use callring_base::ids::CallId;
use callring_base::limits::{T1, T2};
use callring_base::rng;
use callring_base::shares::Net;
use callring_base::time::{Duration, Instant};
use callring_sip::dialog::next_hop_of;
use callring_sip::header::{HeaderName, Via};
use callring_sip::leg::reply_flow;
use callring_sip::locator::Locator;
use callring_sip::message::Message;
use callring_sip::passing::{Onward, back, onward, sender};
use callring_sip::registrar::{Book, Callee, Phone};

/// How long phones are waited for: less than their sender waits for us, 64*T1.
const PATIENCE: Duration = Duration::from_secs(24);
/// MESSAGEs under way to one user, and the bytes of all. Above: 503.
const PER_USER_MAX: usize = 64;
const BYTES_MAX: usize = 8 << 20;
/// What one takes beside its text, about.
const OVERHEAD: usize = 1_024;

/// A MESSAGE, as it is brought to the name's owner.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Letter {
    pub(super) flow: Flow,
    pub(super) bytes: Bytes,
    /// Those of its header fields that go on.
    pub(super) headers: Vec<(String, String)>,
    /// As in [`Callee`].
    pub(super) instance: Option<String>,
}

/// The user, and a hash of the sender's transaction.
type Name = (CallId, u128);

fn name_of(ground: &Ground, user: CallId, message: &Message, sender: &Via<'_>) -> Name {
    let parts = [
        sender.branch.unwrap_or_default().as_bytes(),
        message.call_id().as_bytes(),
        &message.cseq_number().to_be_bytes(),
    ];
    (user, ground.sealer().fingerprint(&parts))
}

/// How far a MESSAGE has come to one phone.
#[derive(Debug, Default)]
struct Branch {
    text: Box<str>,
    /// The registration that it was sent by last.
    sent_by: Option<u64>,
    /// A proxy has said that nobody is reached by that one.
    unreached: bool,
    sleeps: bool,
    woken: bool,
    done: bool,
}

/// A MESSAGE that some phone has not answered.
#[derive(Debug)]
struct Fork {
    letter: Letter,
    request: Message,
    /// By phone.
    branches: BTreeMap<u64, Branch>,
    /// The first 2xx, which the sender has been told; else the best refusal.
    best: Option<Message>,
    pause: Duration,
    until: Instant,
}

impl Fork {
    fn size(&self) -> usize {
        self.letter.bytes.len() + OVERHEAD
    }

    fn is_delivered(&self) -> bool {
        self.best
            .as_ref()
            .is_some_and(|best| best.status() < Some(300))
    }

    /// Sends it to the phones that have not had it; `again`: to all that have not answered. Whether
    /// any is left to wait for.
    fn send(&mut self, ground: &mut Ground, name: Name, again: bool, now: Instant) -> bool {
        let key = name.0;
        let book = book_of(ground, key, now).unwrap_or_default();
        let callee = Callee {
            user: user_of(&book),
            instance: self.letter.instance.as_deref(),
        };
        let phones = phones_of(ground, (key, &book), callee);
        self.branches
            .retain(|known, _| phones.iter().any(|(one, _)| one == known));
        for &(which, ref phone) in &phones {
            let new = || Branch {
                text: branch_of(ground, (name, which), &self.request),
                ..Branch::default()
            };
            let branch = self.branches.entry(which).or_insert_with(new);
            if branch.done {
                continue;
            }
            let from = self.request.header(HeaderName::From).unwrap_or_default();
            if branch.unreached && branch.sent_by != Some(phone.id) {
                // The proxy would only repeat what it has said in the old transaction.
                branch.text = branch_of(ground, (name, phone.id), &self.request);
                branch.unreached = false;
            }
            let task = wake(ground, (callee.user, phone), Why::Message(from));
            branch.sleeps = task.is_some();
            if let Some(task) = task.filter(|_| !branch.woken && (again || !phone.is_there)) {
                branch.woken = run(ground, (key, pushes::NUMBER), task, now);
            }
            let due = !branch.unreached && (again || branch.sent_by != Some(phone.id));
            let Some(way) = way_to(ground, key, phone).filter(|_| due) else {
                continue;
            };
            let onwards = Onward {
                target: &phone.uri,
                routes: &phone.routes,
                flow: &way,
                branch: &branch.text,
                headers: &self.letter.headers,
            };
            let Ok(bytes) = onward(&self.request, self.letter.flow.remote, &onwards) else {
                branch.done = true;
                continue;
            };
            if let_out(ground, key, Held::Bare(way, bytes), now) {
                branch.sent_by = Some(phone.id);
                ground.cluster.sound(phone.flow.ingress, key, now);
            }
        }
        self.branches.values().any(|branch| !branch.done)
    }

    /// Tells the sender the best that a phone has said.
    fn answer(&self, ground: &mut Ground, key: CallId) {
        let (request, flow) = (&self.request, &self.letter.flow);
        let best = self.best.as_ref();
        let status = match (best.and_then(Message::status), best.and_then(back)) {
            // No phone asks for a password in our name, or says that we are out of service.
            (Some(401 | 407), _) => 403,
            (Some(503), _) => 500,
            (_, Some((_, bytes))) => {
                return ground.send_sip(Some(key), reply_flow(request, flow), bytes);
            }
            (_, None) => 480,
        };
        ground.answer_bare(request, flow, status, None, &[]);
    }
}

/// The phones that are meant, each with a number that is the same whichever of its ways is taken.
fn phones_of(
    ground: &Ground,
    (key, book): (CallId, &Book),
    callee: Callee<'_>,
) -> Vec<(u64, Phone)> {
    let mut phones = book.phones();
    phones.retain(|phone| callee.means(phone));
    for phone in &mut phones {
        phone.is_there &= ground.reaches(phone, Some(key));
    }
    one_way_each(&mut phones);
    let which = |phone: &Phone| match phone.reg_id.and(phone.instance.as_ref()) {
        Some(instance) if book.has_ways(instance) => ground.sealer().position(instance.as_bytes()),
        _ => phone.phone,
    };
    phones.into_iter().map(|one| (which(&one), one)).collect()
}

/// Leads the answer to the name's owner, and is the same whoever that is.
fn branch_of(ground: &Ground, ((call, print), phone): (Name, u64), request: &Message) -> Box<str> {
    let seed = ground.seed_of(&[b"fork", &print.to_be_bytes(), &phone.to_be_bytes()]);
    let (locator, mut rng) = (Locator { call, hint: 0 }, rng::from_seed(seed));
    ground
        .sealer()
        .seal_branch(request.call_id().as_bytes(), locator, &mut rng)
}

/// To the first proxy of its Path, back the way that it has registered by, or to where it listens.
fn way_to(ground: &Ground, key: CallId, phone: &Phone) -> Option<Flow> {
    let (key, proxied) = (Some(key), !phone.routes.is_empty());
    let back = ground
        .way_to_phone(&phone.flow, key)
        .filter(|_| phone.is_there);
    let hop = next_hop_of(&phone.uri, &phone.routes).target;
    match hop.filter(|_| proxied || back.is_none() && phone.listens()) {
        Some(hop) if hop.transport == Transport::Udp => {
            ground.way_from(&phone.flow, hop.address, key)
        }
        Some(target) if target.transport == Transport::Tcp => ground.line_to(
            Some(&phone.flow),
            Whither {
                target,
                name: "",
                identity: None,
            },
            key,
        ),
        _ => back,
    }
}

/// All of one shard.
#[derive(Debug, Default)]
pub(super) struct Messages {
    forks: BTreeMap<Name, Box<Fork>>,
    due: Agenda<Name>,
    bytes: usize,
}

impl Messages {
    /// A MESSAGE has come for a user, maybe not for the first time.
    pub(super) fn take(&mut self, ground: &mut Ground, key: CallId, letter: Letter, now: Instant) {
        let Ok(request) = Message::parse(letter.bytes.clone()) else {
            return;
        };
        let Ok(via) = request.top_via() else { return };
        let name = name_of(ground, key, &request, &via);
        if let Some(fork) = self.forks.get_mut(&name) {
            fork.letter.flow = letter.flow;
            if fork.is_delivered() {
                fork.answer(ground, key);
            }
            return;
        }
        if !self.make_room(key) && !self.displace(ground, key, &letter.flow) {
            ground.counts.rejected.count("too_many_messages");
            return ground.answer_busy(&request, &letter.flow);
        }
        let fork = Fork {
            letter,
            request,
            branches: BTreeMap::new(),
            best: None,
            pause: T1,
            until: now + PATIENCE,
        };
        self.bytes += fork.size();
        self.forks.insert(name, fork.into());
        self.due.set(name, Some(now + T1));
        self.go_on(ground, name, false, now);
    }

    /// Those of one user, the oldest first.
    fn of(&self, key: CallId) -> Vec<Name> {
        let mut own: Vec<_> = self.forks.range((key, 0)..=(key, u128::MAX)).collect();
        own.sort_by_key(|(_, fork)| fork.until);
        own.into_iter().map(|(name, _)| *name).collect()
    }

    /// A phone that is away must not keep MESSAGEs from one that is there.
    fn make_room(&mut self, key: CallId) -> bool {
        let own = self.of(key);
        if own.len() < PER_USER_MAX && self.bytes < BYTES_MAX {
            return true;
        }
        let delivered = own.into_iter().find(|name| self.forks[name].is_delivered());
        delivered.and_then(|name| self.remove(name)).is_some() && self.bytes < BYTES_MAX
    }

    /// Who has more under way to a user than a newcomer would, gives up his latest.
    fn displace(&mut self, ground: &mut Ground, key: CallId, newcomer: &Flow) -> bool {
        let mut senders: BTreeMap<Net, Vec<Name>> = BTreeMap::new();
        for name in self.of(key) {
            let source = Net::source(self.forks[&name].letter.flow.remote.ip());
            senders.entry(source).or_default().push(name);
        }
        let own = senders.get(&Net::source(newcomer.remote.ip()));
        let own = own.map_or(0, Vec::len) + 1;
        let most = senders.values().max_by_key(|names| names.len());
        let latest = most
            .filter(|names| names.len() > own)
            .and_then(|all| all.last());
        let gone = latest.and_then(|name| self.remove(*name));
        gone.inspect(|fork| ground.answer_busy(&fork.request, &fork.letter.flow))
            .is_some_and(|_| self.bytes < BYTES_MAX)
    }

    fn remove(&mut self, name: Name) -> Option<Box<Fork>> {
        self.due.set(name, None);
        self.forks
            .remove(&name)
            .inspect(|fork| self.bytes -= fork.size())
    }

    fn go_on(&mut self, ground: &mut Ground, name: Name, again: bool, now: Instant) {
        let Some(fork) = self.forks.get_mut(&name) else {
            return;
        };
        let owned = ground.cluster.is_active(name.0);
        if owned && now < fork.until && fork.send(ground, name, again, now) {
            return;
        }
        if let Some(fork) = self
            .remove(name)
            .filter(|fork| owned && !fork.is_delivered())
        {
            fork.answer(ground, name.0);
        }
    }

    /// A phone has answered.
    pub(super) fn on_response(
        &mut self,
        ground: &mut Ground,
        key: CallId,
        response: &Message,
        now: Instant,
    ) {
        let Some(via) = sender(response).filter(|_| response.status() >= Some(200)) else {
            return;
        };
        let name = name_of(ground, key, response, &via);
        let Some(fork) = self.forks.get_mut(&name) else {
            return;
        };
        let mut branches = fork.branches.values_mut();
        let Some(branch) = branches.find(|one| response.branch() == Some(&one.text)) else {
            return;
        };
        if Phone::is_unreached(response.status().unwrap_or_default(), branch.sleeps) {
            branch.unreached = true;
            return;
        }
        branch.done = true;
        // RFC 3261 16.7: 2xx, then 6xx, then the lowest class.
        let rank = |one: &Message| {
            one.status()
                .map(|code| (code >= 300, code < 600, code / 100))
        };
        if fork
            .best
            .as_ref()
            .is_none_or(|best| rank(response) < rank(best))
        {
            fork.best = Some(response.clone());
            if fork.is_delivered() {
                fork.answer(ground, key);
            }
        }
        self.go_on(ground, name, false, now);
    }

    /// A phone may have come back.
    pub(super) fn on_grown(&mut self, ground: &mut Ground, key: CallId, now: Instant) {
        for name in self.of(key) {
            self.go_on(ground, name, false, now);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.due.next()
    }

    /// RFC 3261 17.1.2.2: what nobody has answered is said again.
    pub(super) fn on_timeout(&mut self, ground: &mut Ground, now: Instant) {
        for _ in 0..DUE_MAX {
            let Some(name) = self.due.pop(now) else {
                return;
            };
            if let Some(fork) = self.forks.get_mut(&name) {
                fork.pause = (fork.pause * 2).min(T2);
                self.due.set(name, Some((now + fork.pause).min(fork.until)));
            }
            self.go_on(ground, name, true, now);
        }
    }
}
