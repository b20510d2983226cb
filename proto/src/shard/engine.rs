//! The room's switchboard: inputs in, outputs out, and who is asked in which order.
//!
//! It decides nothing. Each input goes to the part whose business it is, with what that may touch;
//! what the part gives back goes to the next one. No part asks another for anything that leads back
//! to it, so every input comes to an end.

use std::fmt;

use bytes::Bytes;

use super::ShardConfig;
use super::asks::Asks;
use super::births;
use super::calls::{self, Calls, Siblings};
use super::dialog_probes::DialogProbes;
use super::duties::Duties;
use super::farewells::Farewells;
use super::front::backlog::Backlog;
use super::front::joining::Joining;
use super::front::returns::Returns;
use super::front::{self, Whose};
use super::ground::Ground;
use super::ground::searches::{Found, Seeker};
use super::looks::Looks;
use super::moves::Moves;
use super::registrar::{Registrar, tell_gone};
use super::shared::Errands;
use super::streams::{Brought, Parted, Streams};
use super::whereabouts::Whereabouts;
use crate::io::{FlowEnd, Input, Output};
use callring_app::{Books, shared};
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::map::KeyedState;
use callring_base::rng;
use callring_base::time::Instant;
use callring_cluster::Sabotage;
use callring_sip::call::Reception;
use callring_sip::message::Message;

/// Calls in whose life something is due that are looked at in one go: many end at once.
const DUE_MAX: usize = 200;

/// One shard of a node.
pub struct Shard {
    pub(super) ground: Ground,
    pub(super) calls: Calls,
    /// How many calls each peer has.
    pub(super) books: Books,
    pub(super) moves: Moves,
    pub(super) streams: Streams,
    pub(super) asks: Asks,
    pub(super) registrar: Registrar,
    pub(super) errands: Errands,
    pub(super) farewells: Farewells,
    pub(super) probes: DialogProbes,
    pub(super) duties: Duties,
    pub(super) whereabouts: Whereabouts,
    pub(super) joining: Joining,
    pub(super) backlog: Backlog,
    pub(super) returns: Returns,
    pub(super) looks: Looks,
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (shard, me) = (self.ground.shard(), self.ground.me());
        let calls = self.calls.entries().calls;
        write!(f, "Shard {shard} of {me:?}, {calls} calls")
    }
}

impl Shard {
    /// A shard that owns nothing yet.
    #[must_use]
    pub fn new(config: ShardConfig) -> Self {
        use rand::Rng as _;
        let mut rng = rng::from_seed(config.seed);
        let hasher = KeyedState::new(rng.next_u64(), rng.next_u64());
        let books = Books::new(config.apps.peers());
        let joining = Joining(config.joined_by);
        let streams = Streams::new(hasher, config.move_rate);
        let shares = config.apps.granted();
        let siblings = shares.and_then(|one| Siblings::new(one, config.shard, config.shards));
        let calls = Calls::new(hasher, &config.sealer, siblings);
        let ground = Ground::new(config, hasher, rng);
        Self {
            duties: Duties::new(&ground, &books, joining.0),
            whereabouts: Whereabouts::new(&books),
            ground,
            calls,
            books,
            moves: Moves::NONE,
            streams,
            asks: Asks::default(),
            registrar: Registrar::default(),
            errands: Errands::default(),
            farewells: Farewells::default(),
            probes: DialogProbes::default(),
            joining,
            backlog: Backlog::new(hasher),
            returns: Returns::default(),
            looks: Looks::default(),
        }
    }

    /// Breaks rules on purpose; for tests of the tests.
    pub fn sabotage(&mut self, sabotage: Sabotage) {
        self.ground.cluster.sabotage(sabotage);
    }

    /// From now on the end of each call is told, once, by who owns it then: [`Output::Ended`].
    pub fn tell_ends(&mut self) {
        self.ground.tells_ends = true;
    }

    /// Which member this is.
    #[must_use]
    pub fn me(&self) -> MemberId {
        self.ground.me()
    }

    /// Calls that run here and have not ended.
    #[must_use]
    pub fn load(&self) -> u32 {
        self.calls.live()
    }

    /// New calls that were this shard's to serve so far, and how many of them have got a 5xx.
    #[must_use]
    pub fn outcomes(&self) -> (u64, u64) {
        (self.ground.counts.offered, self.ground.counts.failed)
    }

    /// Whether phones are still to be told that their calls have moved, while whoever they know
    /// waits for that: it drains.
    #[must_use]
    pub fn is_telling(&self) -> bool {
        self.moves.is_telling()
    }

    /// Whether REGISTERs wait for their turn: further ones cost next to nothing to take in.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        self.backlog.next_deadline().is_some()
    }

    // ---- what each part may touch ---------------------------------------------------------

    pub(super) fn calls(&mut self) -> calls::Handler<'_> {
        calls::Handler {
            ground: &mut self.ground,
            calls: &mut self.calls,
            books: &mut self.books,
            moves: &mut self.moves,
        }
    }

    pub(super) fn front(&mut self) -> front::Handler<'_> {
        front::Handler {
            ground: &mut self.ground,
            farewells: &mut self.farewells,
            joining: &mut self.joining,
            backlog: &mut self.backlog,
            returns: &mut self.returns,
            calls: &self.calls,
            books: &self.books,
        }
    }

    // ---- the loop -------------------------------------------------------------------------

    /// Counts a message against its source, before it is read. False: it is to be dropped, and is
    /// no [`Input::Sip`].
    pub fn admits(&mut self, now: Instant, flow: &Flow, bytes: &[u8]) -> bool {
        self.ground.admits(&self.books, flow, bytes, now)
    }

    /// The call of a message that comes in or leaves, if it is traced; its nonce is 0 where the
    /// message tells no more than the position.
    #[must_use]
    pub fn traced(&self, flow: &Flow, bytes: &Bytes) -> Option<CallId> {
        let message = Message::parse(bytes.clone());
        let message = message.or_else(|bad| bad.partial.map(|read| *read).ok_or(()));
        self.ground.traced(&self.books, &message.ok()?, flow)
    }

    /// Whether some source is held to its share just now.
    #[must_use]
    pub fn is_shedding(&self) -> bool {
        self.ground.sources.is_shedding()
    }

    /// Takes one input. Others may follow before outputs are asked for.
    pub fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Sip { flow, bytes } => self.on_sip(flow, bytes, now),
            Input::Opened(flow) => self.streams.opened(&self.ground, &flow, now),
            Input::Ended { flow, why } => self.on_ended(&flow, why, now),
            Input::Choked { number, choked } => self.streams.choke(number, choked),
            Input::Leaving { flow, bytes } => self.ground.output(Output::Sip { flow, bytes }),
            Input::Frame {
                from,
                session,
                bytes,
            } => self.ground.on_frame(from, session, &bytes, now),
            Input::View(view) => {
                let before = self.ground.look_around(view, now);
                self.moves.on_view(&self.ground, &before, now);
                self.duties.share(&mut self.ground, &mut self.books, now);
                self.streams.part(self.ground.leaves(), now);
            }
            Input::LinkUp {
                member,
                session,
                shards,
                wire,
            } => {
                self.ground.cluster.on_link_up(member, session, shards, now);
                self.ground.link_up(member, wire);
                self.ground.tell_bans(member, shards, now);
            }
            Input::LinkDown { member, session } => {
                self.ground.cluster.on_link_down(member, session, now);
            }
            Input::Refused(member) => self.ground.cluster.on_refused(member, now),
            Input::Peers(news) => self.books.on_news(&news),
            Input::Users(users) => self.ground.trust.users = Some(users),
            Input::Era(era) => self.ground.trust.turn(era),
            Input::Overloaded(overloaded) => self.ground.sources.set_overloaded(overloaded, now),
            Input::Room(bytes) => self.ground.sources.room = bytes,
            Input::Ban(ban) => self.ground.hear_ban(ban, now),
            Input::Counts(counts) => self.calls.hear(&counts),
            Input::Arrived(listener) => self.ground.on_arrived(listener, now),
            Input::Trace(rules) => self.ground.trace = Some(rules),
            Input::Renamed(me) => self.ground.cluster.on_renamed(me, now),
            Input::TaskDone {
                key,
                number,
                epoch,
                outcome,
            } => self.on_task_done(key, (number, epoch), outcome, now),
            Input::Resolved { question, reply } => {
                self.ground.searches.on_reply(&question, reply, now);
            }
            Input::Ask { ask, request } => self.on_ask(ask, request, now),
        }
    }

    /// Lets everything that is due by `now` happen.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.ground.cluster.on_timeout(now);
        self.ground.searches.on_timeout(now);
        self.duties.go_on(&mut self.ground, &mut self.books, now);
        self.streams.close_spare(&mut self.ground, now);
        self.whereabouts.look(&mut self.ground, now);
        self.calls.look(now);
        // What is left is due at once, after what has come in meanwhile.
        for _ in 0..DUE_MAX {
            let Some(key) = self.calls.next_due(now) else {
                break;
            };
            self.calls().on_deadline(key, now);
        }
        self.calls.forget_old(now);
        self.front().serve_backlog(now);
        for key in self.moves.take_due(&self.calls, now) {
            self.calls().look_at_address(key, now);
        }
        let mut brought = self.streams.take_due(now);
        brought.extend(self.ground.look_at_pins(now));
        self.bring(brought, now);
        for parted in self.streams.take_parted(now) {
            self.close(parted, now);
        }
        self.registrar.on_timeout(&mut self.ground, now);
        self.errands.repeat(&mut self.ground, now);
        self.farewells.repeat(&mut self.ground, now);
        self.probes.on_timeout(&mut self.ground, &self.books, now);
        self.asks.answer_late(&mut self.ground, now);
        if self.looks.next_deadline().is_some_and(|at| at <= now) {
            self.look_some(now);
        }
    }

    /// The next thing the shell is to do.
    pub fn poll_output(&mut self, now: Instant) -> Option<Output> {
        loop {
            match self.ground.next_output() {
                Some(Output::Sip { flow, bytes }) if flow.is_stream() => {
                    match self.leave(flow, bytes, now) {
                        None => continue,
                        output => return output,
                    }
                }
                Some(Output::Task(run)) if run.task.name == shared::FUNCTION => {
                    self.begin_errand(&run, now);
                    continue;
                }
                None => {}
                output => return output,
            }
            if let Some((seeker, found)) = self.ground.searches.next_found() {
                self.on_found(seeker, found, now);
                continue;
            }
            match self.ground.cluster.poll_effect(now) {
                Some(effect) => self.on_effect(effect, now),
                None => {
                    let Some(event) = self.ground.cluster.poll_probe() else {
                        let counts = self.calls.tell(now);
                        return counts.or_else(|| self.books.tell(now).map(Output::Peers));
                    };
                    self.probes.on_event(&mut self.ground, event, now);
                }
            }
        }
    }

    /// When [`Shard::handle_timeout`] wants to be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        let deadlines = [
            self.ground.cluster.next_deadline(),
            self.ground.searches.next_deadline(),
            self.ground.pins.next_deadline(),
            self.calls.next_deadline(),
            self.moves.next_deadline(),
            self.streams.next_deadline(),
            self.asks.next_deadline(),
            self.registrar.next_deadline(),
            self.errands.next_deadline(),
            self.farewells.next_deadline(),
            self.probes.next_deadline(),
            self.duties.next_deadline(),
            self.whereabouts.next_deadline(),
            self.books.next_deadline(),
            self.looks.next_deadline(),
            self.backlog.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    // ---- what phones say, and are told ----------------------------------------------------

    fn on_sip(&mut self, flow: Flow, bytes: Bytes, now: Instant) {
        let read = Message::parse(bytes.clone());
        // What another shard's connection has brought has had its turn there.
        if self.ground.holder(&flow) == Some(self.ground.shard())
            && let Ok(message) = &read
            && !self.streams.came(&mut self.ground, &flow, message, now)
        {
            return;
        }
        let whose = self.front().on_sip(flow, (bytes, read), now);
        self.give(whose, now);
    }

    fn on_ended(&mut self, flow: &Flow, why: FlowEnd, now: Instant) {
        if why == FlowEnd::Moved {
            self.ground.wake_by_others(flow, None);
        }
        if flow.is_ours() && why != FlowEnd::Ours {
            self.duties.trunks.on_lost(flow, now);
            self.ground.pass_end(flow, why);
        }
        if let Some(gone) = flow.id() {
            for user in self.streams.take_users(gone) {
                tell_gone(&mut self.ground, user, gone, now);
            }
        }
        for (call, unsaid) in self.streams.ended(&mut self.ground, flow, why) {
            self.ground.tell_lost(call, flow, unsaid, now);
        }
    }

    /// What phones have said over connections comes once more.
    pub(super) fn bring(&mut self, brought: Vec<Brought>, now: Instant) {
        for (flow, bytes) in brought {
            let read = Message::parse(bytes.clone());
            let whose = self.front().on_sip(flow, (bytes, read), now);
            self.give(whose, now);
        }
    }

    /// Something is to leave by a connection of this node: the shard that has it knows whether the
    /// phone has had it.
    fn leave(&mut self, flow: Flow, bytes: Bytes, now: Instant) -> Option<Output> {
        let shard = self.ground.holder(&flow)?;
        if shard != self.ground.shard() {
            return Some(Output::Forward {
                shard,
                input: Input::Leaving { flow, bytes },
                fresh: false,
            });
        }
        if bytes.is_empty() && !flow.is_ours() {
            let left = self.streams.take_left(&flow)?;
            self.close(left, now);
            return None;
        }
        let leaves = self.streams.leave(&mut self.ground, &flow, &bytes, now);
        self.bring(leaves.brought, now);
        if let Some((call, unsaid)) = leaves.stranded {
            self.ground.tell_lost(call, &flow, unsaid, now);
        }
        leaves.written.then_some(Output::Sip { flow, bytes })
    }

    fn close(&mut self, (flow, calls): Parted, now: Instant) {
        for (call, unsaid) in calls {
            self.ground.tell_lost(call, &flow, unsaid, now);
        }
        let quietly = true;
        self.ground.output(Output::Close { flow, quietly });
    }

    // ---- who goes on ----------------------------------------------------------------------

    /// Gives a message to whomever the front door has found.
    pub(super) fn give(&mut self, whose: Option<Whose>, now: Instant) {
        match whose {
            None => {}
            Some(Whose::Call(key, message, flow)) => self.deliver(key, message, &flow, now),
            Some(Whose::Peer(name, answer)) => {
                let known = (&mut self.ground, &mut self.books);
                self.duties.on_answer(known, name, &answer, now);
            }
            Some(Whose::Newborn(newborn)) => {
                let known = (&self.calls, &self.books);
                let born = births::begin(&mut self.ground, known, newborn, now);
                if let Some((key, call)) = born {
                    self.calls().put(key, call, now);
                    self.calls().settle(key, false, now);
                }
            }
        }
    }

    /// It is known where a name leads that somebody has asked for.
    fn on_found(&mut self, seeker: Seeker, found: Found, now: Instant) {
        match seeker {
            Seeker::Leg(key, leg) => self.calls().on_found(key, leg, found, now),
            Seeker::Back(key, leg, hop) => {
                self.calls().on_found_back(key, (leg, &hop), found, now);
            }
            Seeker::Peers(place) => {
                self.whereabouts
                    .on_found(&mut self.books, place, found, now);
                self.ground.follow_singles(&self.books);
                self.duties.share(&mut self.ground, &mut self.books, now);
            }
            Seeker::Passing(passing) => self.front().pass_on(*passing, found, now),
        }
    }

    /// Hands a message to a call that runs here.
    pub(super) fn deliver(&mut self, key: CallId, message: Message, flow: &Flow, now: Instant) {
        if self.ground.pins.hear(key, &message, flow) || !self.calls().wake(key, now) {
            return;
        }
        if message.is_request() {
            if !self.calls().on_request(key, message, flow, now) {
                return;
            }
        } else if !self
            .farewells
            .take((&mut self.ground, &self.books), &message, now)
        {
            match self.calls().on_response(key, (&message, flow), now) {
                Reception::Taken => {}
                Reception::Unwanted => {
                    let ground = &mut self.ground;
                    self.farewells.bid(ground, key, flow, &message, now);
                }
                Reception::Late => self.ground.answer_late(key, flow, &message),
            }
        }
        self.calls().settle(key, false, now);
    }
}
