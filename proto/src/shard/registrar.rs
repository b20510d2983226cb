//! Where registered users' phones are. A user is a name (NAMES.md): what is known of him lies in
//! the cluster room and nowhere else, and each REGISTER reads it, changes it and writes it. So it
//! does not matter whose turn it is.
//!
//! May touch the ground. What its parts keep is lost with this member, and found again by the next
//! owner: from the name, or from those who ask again.
//!
//! | file | what |
//! |---|---|
//! | here | REGISTERs, and what else is asked of a name |
//! | `waiting` | calls that wait for a phone |
//! | `messages` | MESSAGEs on their way to a user's phones |
//! | `namesakes` | a phone that was started anew, or another of its name |
//! | `state` | a name's state as the cluster room and lists read it |
//! | `pushes` | phones that sleep are woken |
//! | `events` | a URL hears of changes |
//! | `agenda` | when each of many things is due |

mod agenda;
mod events;
mod messages;
mod namesakes;
mod pushes;
mod state;
mod waiting;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::events::Events;
use self::messages::{Letter, Messages};
use self::namesakes::Namesakes;
use self::pushes::Reminders;
pub(super) use self::pushes::{Why, wake};
pub(super) use self::state::{Registrations, describe};
use self::waiting::Waiting;
use super::ground::Ground;
use super::ground::gate::Held;
use super::ground::names::key_of_user;
use crate::io::Ask;
use callring_app::{Books, Phones};
use callring_base::flow::{Flow, FlowId};
use callring_base::ids::CallId;
use callring_base::limits::{CONTACTS_MAX, HELD_OUTPUTS_PER_CALL_MAX};
use callring_base::refused::SignalError;
use callring_base::task::{Task, TaskOutcome, TaskRun};
use callring_base::time::{Instant, millis};
use callring_cluster::wire::Ending;
use callring_sip::locator::Sealer;
use callring_sip::message::Message;
use callring_sip::passing::with_field;
use callring_sip::registrar::{Answer, Book, Callee, Change, Phone, Terms, aor_in};

/// The field by which the member that has judged a REGISTER tells the name's owner how many phones
/// its user may have.
const ALLOWANCE: &str = "Callring-Contacts";
/// Names of which something is due that are looked at in one go.
const DUE_MAX: usize = 128;

/// What is asked of a user's name.
#[derive(Debug, Serialize, Deserialize)]
enum Question {
    /// This call wants to know where his phones are.
    Phones { user: String, call: CallId },
    /// This connection is gone: whoever has registered by it can't be called.
    Gone { flow: FlowId },
    /// All his registrations are to go, or that of one URI.
    Unbind { uri: Option<String> },
    /// A REGISTER whose password nobody could check.
    Refresh { flow: Flow, bytes: Bytes },
    /// A MESSAGE for his phones.
    Message(Letter),
}

impl Question {
    fn body(&self) -> Bytes {
        postcard::to_stdvec(self).unwrap_or_default().into()
    }
}

/// Takes a user's phones away, or the one that registered this URI: to be asked of the shard that
/// the key names.
#[must_use]
pub fn unregister(sealer: &Sealer, user: &str, uri: Option<&str>) -> Ask {
    let uri = uri.map(str::to_owned);
    Ask::Signal {
        key: key_of_user(sealer, user),
        body: Question::Unbind { uri }.body(),
    }
}

/// A call asks where somebody's phones are.
pub(super) fn ask_for_phones(ground: &mut Ground, call: CallId, user: &str, now: Instant) {
    let key = key_of_user(ground.sealer(), user);
    let user = user.to_owned();
    ground.pass_signal(key, Question::Phones { user, call }.body(), now);
}

/// A connection is gone by which this user has registered.
pub(super) fn tell_gone(ground: &mut Ground, user: CallId, flow: FlowId, now: Instant) {
    ground.pass_signal(user, Question::Gone { flow }.body(), now);
}

/// A REGISTER as it goes to the name's owner. The first such field counts there, so one that the
/// phone has written never does.
pub(super) fn with_allowance(request: &Message, contacts: Option<usize>) -> Bytes {
    if contacts.is_none() && request.header_named(ALLOWANCE).is_none() {
        return request.bytes().clone();
    }
    let contacts = contacts.map_or_else(|| "usual".to_owned(), |most| most.to_string());
    with_field(request, ALLOWANCE, &contacts)
}

/// Nobody can check the password of a REGISTER: it may refresh what stands, and nothing else.
pub(super) fn ask_to_refresh(
    ground: &mut Ground,
    key: CallId,
    (request, flow): (&Message, &Flow),
    now: Instant,
) {
    let (flow, bytes) = (flow.clone(), request.bytes().clone());
    ground.pass_signal(key, Question::Refresh { flow, bytes }.body(), now);
}

/// A MESSAGE is for a user's phones, with these of its header fields.
pub(super) fn send_message(
    ground: &mut Ground,
    callee: Callee<'_>,
    (request, flow): (&Message, &Flow),
    headers: Vec<(String, String)>,
    now: Instant,
) {
    let key = key_of_user(ground.sealer(), callee.user);
    let letter = Letter {
        flow: flow.clone(),
        bytes: request.bytes().clone(),
        headers,
        instance: callee.instance.map(str::to_owned),
    };
    ground.pass_signal(key, Question::Message(letter).body(), now);
}

/// Nobody is registered under a name that was asked.
pub(super) fn tell_of_nobody(ground: &mut Ground, question: &[u8], now: Instant) {
    match postcard::from_bytes(question) {
        Ok(Question::Phones { user, call }) => {
            let phones = Vec::new();
            ground.pass_signal(call, Phones { user, phones }.body(), now);
        }
        Ok(Question::Refresh { flow, bytes }) => {
            if let Ok(request) = Message::parse(bytes) {
                ground.answer_unjudged(&request, &flow);
            }
        }
        Ok(Question::Message(Letter { flow, bytes, .. })) => {
            if let Ok(request) = Message::parse(bytes) {
                ground.answer_bare(&request, &flow, 480, None, &[]);
            }
        }
        Ok(Question::Gone { .. } | Question::Unbind { .. }) | Err(_) => {}
    }
}

/// What is under way for the users whose names are owned here.
#[derive(Debug, Default)]
pub(super) struct Registrar {
    waiting: Waiting,
    messages: Messages,
    namesakes: Namesakes,
    reminders: Reminders,
    events: Events,
}

impl Registrar {
    /// Somebody asks for something about a user whose name is owned here.
    pub(super) fn on_question(
        &mut self,
        (ground, books): (&mut Ground, &Books),
        key: CallId,
        body: &[u8],
        now: Instant,
    ) -> Result<(), SignalError> {
        let mut book = book_of(ground, key, now).unwrap_or_default();
        match postcard::from_bytes(body).map_err(|_| SignalError::NoCall)? {
            Question::Phones { call, user } => {
                self.waiting.add(key, call, now);
                tell(ground, (key, &book), call, user, now);
            }
            Question::Gone { flow } => {
                if book.lose(flow) {
                    ground.cluster.keep_state(key, book.write(), now);
                }
            }
            Question::Unbind { uri } => {
                if book.unbind(uri.as_deref()) == 0 {
                    return Err(SignalError::NoCall);
                }
                book.untold = events::are_wanted(ground);
                ground.cluster.changed(key, book.write(), Ending::No, now);
                self.plan(ground, (key, &book), now);
            }
            Question::Refresh { flow, bytes } => {
                let request = Message::parse(bytes).map_err(|_| SignalError::NoCall)?;
                if book.is_refreshed_by(&request, &flow) {
                    // However many phones he may have: it is none more.
                    let mut terms = terms_of((ground, books), &flow, Some(CONTACTS_MAX));
                    terms.proven = false;
                    self.register(ground, key, (&request, &flow, terms), now);
                } else {
                    ground.answer_unjudged(&request, &flow);
                }
            }
            Question::Message(letter) => self.messages.take(ground, key, letter, now),
        }
        Ok(())
    }

    /// A REGISTER has come for a user, or the answer of a phone of his to a MESSAGE.
    pub(super) fn on_sip(
        &mut self,
        (ground, books): (&mut Ground, &Books),
        key: CallId,
        (message, flow): (&Message, &Flow),
        now: Instant,
    ) {
        self.namesakes.on_heard(key, message, flow);
        if !message.is_request() {
            return self.messages.on_response(ground, key, message, now);
        }
        let allowance = message.header_named(ALLOWANCE);
        let terms = terms_of(
            (ground, books),
            flow,
            allowance.and_then(|most| most.parse().ok()),
        );
        self.register(ground, key, (message, flow, terms), now);
    }

    /// A phone registers, or no longer wants to be.
    fn register(
        &mut self,
        ground: &mut Ground,
        key: CallId,
        (request, flow, terms): (&Message, &Flow, Terms),
        now: Instant,
    ) {
        if ground.cluster.held(key) >= HELD_OUTPUTS_PER_CALL_MAX {
            return ground.counts.rejected.count("held_outputs"); // it is repeated
        }
        let users = ground.trust.users.as_ref();
        let aor = users.and_then(|users| aor_in(request, users.domains()));
        let aor = aor.unwrap_or_default();
        let mut book = book_of(ground, key, now).unwrap_or_default();
        book.belongs_to(&aor);
        let before = events::are_wanted(ground).then(|| (book.sweep(), book.print()));
        let phones = flow.is_stream().then(|| book.phones());
        let Answer {
            status,
            reason,
            fields,
            mut change,
        } = book.take(request, flow, terms, |flow| ground.has_lost(flow));
        if before.is_some_and(|(swept, print)| swept || print != book.print()) {
            (book.untold, change) = (true, Change::Fresh);
        }
        match change {
            Change::None => {}
            Change::Quiet => ground.cluster.keep_state(key, book.write(), now),
            Change::Fresh => ground.cluster.changed(key, book.write(), Ending::No, now),
        }
        if let Some(phones) = phones.filter(|_| change == Change::Fresh) {
            ground.close_left(phones, &book.phones(), key, now);
        }
        ground.counts.registers.count(label(status));
        let fields = fields.iter().map(|(name, value)| (*name, value.as_str()));
        let fields: Vec<(&str, &str)> = fields.collect();
        if let Some((flow, bytes)) = ground.write_bare(request, flow, status, reason, &fields) {
            ground
                .cluster
                .hold(key, Held::Bare(flow, bytes), false, now);
        }
        self.plan(ground, (key, &book), now);
        if change == Change::Fresh {
            self.namesakes
                .on_registered(ground, (key, &book), flow, now);
            self.offer(ground, (key, &book), now);
        }
    }

    /// A name is owned here from now on: what its last owner left undone is done.
    pub(super) fn on_owned(&mut self, ground: &Ground, key: CallId, now: Instant) {
        if let Some(book) = book_of(ground, key, now) {
            self.plan(ground, (key, &book), now);
        }
    }

    /// Another member knew more of a user than this one.
    pub(super) fn on_grown(&mut self, ground: &mut Ground, key: CallId, now: Instant) {
        let Some(mut book) = book_of(ground, key, now) else {
            return;
        };
        if events::are_wanted(ground) && !std::mem::replace(&mut book.untold, true) {
            ground.cluster.changed(key, book.write(), Ending::No, now);
        }
        self.plan(ground, (key, &book), now);
        self.offer(ground, (key, &book), now);
    }

    /// There may be another phone than before: whatever waits for one hears of it.
    fn offer(&mut self, ground: &mut Ground, (key, book): (CallId, &Book), now: Instant) {
        for call in self.waiting.of(key, now) {
            tell(ground, (key, book), call, user_of(book).to_owned(), now);
        }
        self.messages.on_grown(ground, key, now);
    }

    fn plan(&mut self, ground: &Ground, named: (CallId, &Book), now: Instant) {
        self.events.plan(ground, named, now);
        self.reminders.plan(ground, named, now);
    }

    /// A URL has answered, or not.
    pub(super) fn on_task_done(
        &mut self,
        ground: &mut Ground,
        (key, number): (CallId, u32),
        outcome: &TaskOutcome,
        now: Instant,
    ) {
        if number == pushes::NUMBER {
            pushes::on_done(outcome);
        } else {
            self.events.on_done(ground, (key, number), outcome, now);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let all = [
            self.messages.next_deadline(),
            self.namesakes.next_deadline(),
            self.reminders.next_deadline(),
            self.events.next_deadline(),
        ];
        all.into_iter().flatten().min()
    }

    pub(super) fn on_timeout(&mut self, ground: &mut Ground, now: Instant) {
        self.messages.on_timeout(ground, now);
        self.reminders.on_timeout(ground, now);
        self.events.on_timeout(ground, now);
        for _ in 0..DUE_MAX {
            if self.namesakes.next_deadline().is_none_or(|at| at > now) {
                break;
            }
            if let Some((key, old, new)) = self.namesakes.ask(ground, now)
                && let Some(mut book) = book_of(ground, key, now)
                && book.replace(&old, &new)
            {
                book.untold = events::are_wanted(ground);
                ground.cluster.changed(key, book.write(), Ending::No, now);
                self.plan(ground, (key, &book), now);
            }
        }
    }
}

/// What holds for a REGISTER that came by `flow`, of a user who may have so many phones.
fn terms_of((ground, books): (&Ground, &Books), flow: &Flow, contacts: Option<usize>) -> Terms {
    let apps = ground.apps();
    let mut rules = apps.registers().unwrap_or_default();
    rules.contacts = contacts.map_or(rules.contacts, |most| most.min(CONTACTS_MAX));
    Terms {
        rules,
        pushes: apps.urls().push.is_some(),
        proven: true,
        by_peer: apps.peer(books.source_of(flow)).is_some(),
    }
}

/// What a call is told may be asked for elsewhere too: it passes the gate (NAMES.md N9).
fn tell(
    ground: &mut Ground,
    (key, book): (CallId, &Book),
    call: CallId,
    user: String,
    now: Instant,
) {
    let phones = book.phones();
    let word = Held::Word(call, Phones { user, phones }.body());
    ground.cluster.hold(key, word, false, now);
}

/// Has something leave once copies know all that this member does of the name. False: too much
/// waits for that already.
pub(super) fn let_out(ground: &mut Ground, key: CallId, held: Held, now: Instant) -> bool {
    // REGISTERs keep their half.
    let room = ground.cluster.held(key) < HELD_OUTPUTS_PER_CALL_MAX / 2;
    if room {
        ground.cluster.hold(key, held, false, now);
    }
    room
}

/// The same for a task.
fn run(ground: &mut Ground, (key, number): (CallId, u32), task: Task, now: Instant) -> bool {
    let epoch = ground.cluster.epoch(key).unwrap_or_default();
    let run = TaskRun {
        key,
        number,
        epoch,
        task,
    };
    let_out(ground, key, Held::Run(run.into()), now)
}

/// `alice@example.com`.
fn user_of(book: &Book) -> &str {
    book.aor().trim_start_matches("sip:")
}

/// N18: of several ways to one phone one is tried: the best that is there, and if none is, the
/// best.
pub(super) fn one_way_each(phones: &mut Vec<Phone>) {
    let all = phones.clone();
    let same = |one: &Phone, other: &Phone| {
        let ways = one.reg_id.is_some() && other.reg_id.is_some() && one.reg_id != other.reg_id;
        ways && one.instance.is_some() && one.instance == other.instance
    };
    let mut place = 0;
    phones.retain(|phone| {
        let at = place;
        place += 1;
        let mut others = all
            .iter()
            .enumerate()
            .filter(|(_, other)| same(phone, other));
        let better = |(there, other): (usize, &Phone)| {
            (other.is_there && !phone.is_there) || (other.is_there == phone.is_there && there < at)
        };
        !others.any(better)
    });
}

/// What is known of a user whose name is owned here; none: nothing yet.
fn book_of(ground: &Ground, key: CallId, now: Instant) -> Option<Book> {
    let (state, age) = ground.cluster.state(key, now)?;
    Book::read(&state, millis(age))
}

/// Of an answer to REGISTER, in counters.
pub(super) fn label(status: u16) -> &'static str {
    match status {
        200 => "200",
        400 => "400",
        403 => "403",
        404 => "404",
        420 => "420",
        423 => "423",
        500 => "500",
        503 => "503",
        _ => "other",
    }
}
