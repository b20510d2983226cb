//! The switchboard's other half: what the cluster room wants done, and who does it.

use super::engine::Shard;
use super::ground::NOBODY;
use super::ground::directory::DIRECTORY;
use super::ground::gate::{Asker, Held};
use super::ground::names::is_user;
use super::once::Order;
use super::outbid::Outbid;
use super::shared::{self, Word};
use super::{births, registrar};
use crate::io::{Answer, Output, Step};
use callring_app::Signal;
use callring_base::flow::Flow;
use callring_base::ids::{CallId, SHARED};
use callring_base::refused::SignalError;
use callring_base::task::{TaskOutcome, TaskRun};
use callring_base::time::{Duration, Instant};
use callring_cluster::effect::Effect;
use callring_cluster::wire::{self, Judgement, SignalAnswer, Submit};
use callring_sip::message::Message;

impl Shard {
    pub(super) fn on_effect(&mut self, effect: Effect<Held>, now: Instant) {
        match effect {
            Effect::Frame { to, address, frame } => self.ground.send_frame(to, address, &frame),
            Effect::Release { key, output, held } => self.release(key, output, held, now),
            Effect::Drop { key, output } => {
                let what = output.words().to_owned();
                self.ground.tell_step(key, Step::Dropped { what });
            }
            Effect::Deliver { key, message } => self.on_deliver(key, message, now),
            Effect::Activated { key, .. } if is_user(key) => {
                self.registrar.on_owned(&self.ground, key, now);
            }
            // What lies in the cluster room is all there is of a name.
            Effect::Activated { key, .. } | Effect::Yielded { key } if key.is_name() => {}
            Effect::Grown { key } if is_user(key) => {
                self.registrar.on_grown(&mut self.ground, key, now);
            }
            Effect::Grown { .. } => {}
            Effect::Activated {
                key,
                record,
                cseq_floor,
                asked,
                taken_from,
            } => match Order::read(&record.state) {
                Some(order) => self.calls().begin_ordered(key, order, now),
                None => self
                    .calls()
                    .take_over(key, &record, (cseq_floor, asked, taken_from), now),
            },
            Effect::Outbid { former, ballot } => self.tell_winner(&former, ballot, now),
            Effect::Yielded { key } => self.calls().yield_call(key, now),
            // PROTOCOL.md rule 22: whoever owns the call at a higher ballot does not know that a
            // phone ended it here.
            Effect::EndedHere { key, ballot } => {
                let message = self.ground.word(NOBODY, Signal::ENDED_ELSEWHERE.into());
                self.ground.cluster.bring_to(key, ballot, message, now);
            }
            Effect::NotFound {
                key,
                message,
                cut_off,
            } => self.on_not_found(key, message, cut_off, now),
            Effect::Unsure { key } => self.calls().on_unsure(key),
            Effect::Judged { key, judgement } => self.on_judged(key, judgement, now),
            Effect::Expose { key } => self.calls().expose(key, now),
            Effect::End { key, end } => births::say_end(&mut self.ground, key, &end),
            Effect::Deserted => self.moves.look_anew(now),
            Effect::Nowhere { message } => self.on_nowhere(message),
            Effect::Submitted(Submit { hops, flow, bytes }) => {
                let hops = hops.saturating_add(1);
                let whose = self.front().on_brought(flow, bytes, hops, now);
                self.give(whose, now);
            }
            Effect::Again { flow, bytes } => {
                let whose = self.front().on_brought(flow, bytes, 0, now);
                self.give(whose, now);
            }
            Effect::Egress(egress) => self.ground.send_for_owner(egress),
            Effect::SignalAnswer(answer) => {
                self.asks.on_signal_answer(&mut self.ground, answer);
            }
        }
    }

    /// The gate has let something out.
    fn release(&mut self, key: CallId, output: Held, held: Duration, now: Instant) {
        if self.ground.follows(key) {
            self.ground.tell_released(key, &output, held);
        }
        match output {
            Held::Sip(leg, outgoing) => self.calls().release(key, leg, outgoing, now),
            Held::Task(number) => match self.duties.schedules.find(key) {
                Some(task) => task.on_release(&mut self.ground, number, now),
                None => self.calls().begin_task(key, number, now),
            },
            Held::Begun(ask) => {
                let answer = Answer::Begun(Ok(key));
                self.asks.answer(&mut self.ground, ask, answer);
            }
            Held::Taken(asker, refusal) => self.tell_asker(asker, refusal),
            Held::Bare(flow, bytes) => self.ground.send_sip(Some(key), flow, bytes),
            Held::Run(run) => self.ground.output(Output::Task(*run)),
            Held::Word(call, body) => self.ground.pass_signal(call, body, now),
        }
    }

    /// A task that the gate has let out, or that needed none, has come back.
    pub(super) fn on_task_done(
        &mut self,
        key: CallId,
        run: (u32, u32),
        outcome: TaskOutcome,
        now: Instant,
    ) {
        if let Some(task) = self.duties.schedules.find(key) {
            return task.on_end(&mut self.ground, run, outcome.as_ref().err(), now);
        }
        let (number, _) = run;
        if key == DIRECTORY {
            let directory = self.ground.trust.directory.as_mut();
            let waited = directory.and_then(|one| one.on_answer(number, outcome));
            self.bring(Vec::from_iter(waited), now);
        } else if is_user(key) {
            self.registrar
                .on_task_done(&mut self.ground, (key, number), &outcome, now);
        } else {
            self.calls().on_task_done(key, run, outcome, now);
        }
    }

    /// A call wants something of a shared record.
    pub(super) fn begin_errand(&mut self, run: &TaskRun, now: Instant) {
        if let Err(why) = self.errands.begin(&mut self.ground, run, now) {
            self.on_task_done(run.key, (run.number, run.epoch), Err(why), now);
        }
    }

    /// A wish has come to its record, or the answer to its call.
    fn on_shared(&mut self, key: CallId, word: Word, now: Instant) {
        match word {
            Word::Answer(run @ (_, number, epoch), outcome) => {
                self.errands.finish(run);
                self.on_task_done(key, (number, epoch), outcome, now);
            }
            _ if key.kind() != Some(SHARED) => {}
            Word::Get(run) => shared::serve(&mut self.ground, key, (run, None), now),
            Word::Change(run, change) => {
                shared::serve(&mut self.ground, key, (run, Some(change)), now);
            }
        }
    }

    /// The word on a birth.
    fn on_judged(&mut self, key: CallId, judgement: Judgement, now: Instant) {
        if judgement == Judgement::First {
            self.calls().stand(key, now);
        } else if let Some(lost) = self.calls().abandon(key, now) {
            births::give_away(&mut self.ground, lost, judgement, now);
        }
    }

    fn on_deliver(&mut self, key: CallId, message: wire::Message, now: Instant) {
        // Several inputs may be taken before effects are looked at: the call was fenced by a later
        // one, and whoever has it now will answer.
        if self.calls.has(key) && !self.ground.cluster.is_active(key) {
            return self.ground.cluster.bring(key, None, message, now);
        }
        match message {
            wire::Message::Sip { flow, bytes } => {
                let Ok(message) = Message::parse(bytes) else {
                    return;
                };
                if key.is_name() {
                    let known = (&mut self.ground, &self.books);
                    self.registrar.on_sip(known, key, (&message, &flow), now);
                } else if self.calls.has(key) {
                    self.deliver(key, message, &flow, now);
                } else if self.calls.is_buried(key) {
                    self.ground.answer_buried(&message, &flow);
                } else if message.method().may_begin() && message.to_tag().is_none() {
                    // A repetition, for a birth that was undone since: the request itself has gone
                    // on to the one that stands, and 481 would end that.
                } else if message.is_request() {
                    self.ground.answer_bare(&message, &flow, 481, None, &[]);
                }
            }
            wire::Message::Signal {
                asker,
                shard,
                ask,
                body,
            } => self.on_word(key, (asker, shard, ask), body, now),
        }
    }

    /// A signal has come to its call, or name.
    fn on_word(&mut self, key: CallId, asker: Asker, body: bytes::Bytes, now: Instant) {
        let (.., ask) = asker;
        let done = if is_user(key) {
            let known = (&mut self.ground, &self.books);
            self.registrar.on_question(known, key, &body, now)
        } else if let Some(word) = Word::read(&body) {
            return self.on_shared(key, word, now);
        } else if let Some(order) = Order::read(&body) {
            return self.on_order(key, asker, &order, now);
        } else if let Some(lost) = Outbid::read(&body) {
            return self.on_outbid(key, lost, now);
        } else if ask == NOBODY {
            self.calls().on_signal(key, body, now)
        } else {
            match self.calls().on_awaited_signal(key, (asker, body), now) {
                Ok(true) => return,
                done => done.map(drop),
            }
        };
        let refusal = done.err().map(|why| why.to_string());
        if is_user(key) && ask != NOBODY {
            // Phones that are said to be gone must not come back with an heir.
            registrar::let_out(&mut self.ground, key, Held::Taken(asker, refusal), now);
        } else {
            self.tell_asker(asker, refusal);
        }
    }

    /// Whoever sent a signal hears what has become of it.
    pub(super) fn tell_asker(&mut self, (asker, shard, ask): Asker, refusal: Option<String>) {
        let answer = SignalAnswer { ask, refusal };
        if asker == self.ground.me() && shard == self.ground.shard() {
            self.asks.on_signal_answer(&mut self.ground, answer);
        } else {
            self.ground.cluster.answer_signal(asker, shard, answer);
        }
    }

    /// Nobody who could know has seen the INVITE.
    fn on_nowhere(&mut self, message: wire::Message) {
        if let wire::Message::Sip { flow, bytes } = message
            && let Ok(request) = Message::parse(bytes)
        {
            // RFC 3261 9.2. An ACK is never answered.
            self.ground.answer_bare(&request, &flow, 481, None, &[]);
        }
    }

    /// Nobody has the call: requests learn it, and whoever answers an INVITE of ours.
    fn on_not_found(&mut self, key: CallId, message: wire::Message, cut_off: bool, now: Instant) {
        match message {
            wire::Message::Sip { flow, bytes } => {
                if let Ok(message) = Message::parse(bytes) {
                    self.on_nobodys(key, message, flow, cut_off, now);
                }
            }
            wire::Message::Signal {
                asker,
                shard,
                ask,
                body,
            } => {
                if let Some(Word::Get(run)) = Word::read(&body) {
                    shared::tell_of_nothing(&mut self.ground, run, cut_off, now);
                } else if key.is_name() {
                    registrar::tell_of_nobody(&mut self.ground, &body, now);
                } else if body.starts_with(wire::Message::ORDER) {
                    return self.on_new_order(key, (asker, shard, ask), body, now);
                }
                tracing::debug!(?key, "signal for an unknown call");
                self.tell_asker((asker, shard, ask), Some(SignalError::NoCall.to_string()));
            }
        }
    }

    /// If this member is cut off from most others, they may have the call: nothing is said then
    /// that ends it.
    fn on_nobodys(
        &mut self,
        key: CallId,
        message: Message,
        flow: Flow,
        cut_off: bool,
        now: Instant,
    ) {
        if self.calls.is_buried(key) {
            return self.ground.answer_buried(&message, &flow);
        }
        let begins = message.is_request() && message.method().may_begin();
        if begins && message.to_tag().is_none() {
            let whose = self.front().begin_instead(key, flow, message, now);
            return self.give(whose, now);
        }
        if cut_off {
            self.ground.counts.rejected.count("cut_off");
            if message.is_request() {
                // RFC 3263 4.3: another member may be asked, and the dialog stands.
                self.ground.answer_busy(&message, &flow);
            }
        } else if message.is_request() {
            self.ground.counts.rejected.count("no_call");
            self.ground.sources.charge_lookup(&flow);
            self.ground.answer_bare(&message, &flow, 481, None, &[]);
        } else if !self
            .farewells
            .take((&mut self.ground, &self.books), &message, now)
        {
            let ground = &mut self.ground;
            self.farewells.bid(ground, key, &flow, &message, now);
        }
    }
}
