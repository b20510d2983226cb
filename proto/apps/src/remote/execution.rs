//! Executes the commands of a response or of the fallback, except those that would end or interrupt
//! a conversation that their author did not know of.

use callring_app::Reply;
use callring_base::ids::CallId;
use serde_json::Value;

use super::arguments::{Name, ROUTE_PREFIX};
use super::commands::{Activity, Collect, Command, Dial, Record, Verb, parse_commands};
use super::context::{APP_FAILED, EventContext};
use super::delivery::InFlightEvent;
use super::inbox::InboxEntry;
use super::party::{Parties, Party};
use super::speech_input::Question;
use super::task_payloads::{CallToCallSignal, RemoteSignal};
use super::{conference, recognition, recording_pause, routed, streams};
use crate::common::unavailable;

/// The most recordings that run at once.
const RECORDINGS_MAX: usize = 8;

/// The parties that a list of commands must leave as they are.
#[derive(Default)]
struct Spared {
    parties: Vec<usize>,
    /// Whether even the commands that interrupt nothing are skipped.
    is_strict: bool,
}

impl Spared {
    /// The parties that do not wait for the application.
    fn by_fallback(parties: &Parties) -> Self {
        let is_served =
            |at: &usize| parties.is_bound(*at) || parties[*at].two_way_stream().is_some();
        Self {
            parties: parties.indexes().filter(is_served).collect(),
            is_strict: true,
        }
    }

    /// The parties of the bridges that answers have made since the event was sent.
    fn by_response(parties: &Parties) -> Self {
        let answered = parties
            .indexes()
            .filter(|at| parties[*at].ext.is_answer_unseen);
        let bridges = answered.filter_map(|at| Some([at, parties.bridged_to(at)?]));
        Self {
            parties: bridges.flatten().collect(),
            is_strict: false,
        }
    }

    /// Returns whether a command for `target` is skipped. A `hangup` without a leg is never.
    fn skips(&mut self, verb: &Verb, target: Option<usize>, parties: &Parties) -> bool {
        let (concerned, interrupts) = match verb {
            Verb::Timer(_) | Verb::Tell { .. } | Verb::Shared(_) => return false,
            Verb::PauseRecording { .. } | Verb::ResumeRecording { .. } => return false,
            Verb::Dial(_) | Verb::Join(_) => {
                let joined = Vec::from_iter(verb.joined().iter().map(|one| parties.named(&one.0)));
                let is_same =
                    matches!(joined[..], [Some(at), other] if parties.bridged_to(at) == other);
                (joined, !is_same)
            }
            Verb::Ring {} | Verb::Answer {} | Verb::Reject { .. } => {
                let caller = parties.iter().position(|one| one.cdr.incoming);
                (vec![caller], matches!(verb, Verb::Reject { .. }))
            }
            Verb::Stream(stream) => (vec![target], stream.listen.is_none()),
            Verb::Collect(_) | Verb::Record(_) | Verb::Stop { .. } | Verb::Request(_) => {
                (vec![target], false)
            }
            _ => (vec![target], true),
        };
        let is_spared = concerned
            .iter()
            .flatten()
            .any(|at| self.parties.contains(at));
        // What follows a prompt depends on it, as the recording of a message does.
        self.is_strict |= is_spared && matches!(verb, Verb::Play(_));
        is_spared && (interrupts || self.is_strict)
    }
}

impl EventContext<'_> {
    /// Executes the commands of a response to an event of `party`.
    pub(super) fn execute_response(&mut self, commands: Vec<Command>, party: Option<u32>) {
        let mut spared = Spared::by_response(&self.state.parties);
        // A list that ends one of these legs was written for a call without their bridge.
        spared.is_strict = commands.iter().any(|one| {
            let named = one
                .leg
                .as_ref()
                .and_then(|name| self.state.parties.named(&name.0));
            let is_spared = named.is_some_and(|at| spared.parties.contains(&at));
            matches!(one.verb, Verb::Hangup {}) && (one.leg.is_none() || is_spared)
        });
        let skipped = self.execute_sparing(commands, party, spared);
        if !skipped.is_empty() {
            let reason =
                format!("do{skipped:?}: a dialled leg has answered since the event was sent");
            let message = "commands that would break a new bridge are skipped";
            self.legs().warn(&reason, message);
        }
    }

    /// Runs the fallback for the first waiting party. Returns whether it did anything.
    pub(super) fn fall_back(&mut self) -> bool {
        let Some(at) = self.state.first_waiting() else {
            return false;
        };
        let party = &self.state.parties[at];
        let (number, is_ringing) = (party.number, party.is_ringing());
        let fallback = self.settings.fallback.as_deref();
        let is_first = !self.state.events.in_fallback;
        let commands = fallback.filter(|_| is_first).map(|json| {
            let mut commands = parse_commands(json)?;
            for command in &mut commands {
                if let Verb::Dial(dial) = &mut command.verb {
                    dial.join.get_or_insert(Name(party.name().to_owned()));
                }
            }
            self.state.check(&mut commands).map(|()| commands)
        });
        if let Some(Err(reason)) = &commands {
            let message = "the `fallback` commands are not valid for this call";
            self.legs().warn(reason, message);
        }
        let spared = Spared::by_fallback(&self.state.parties);
        if spared.parties.is_empty() {
            self.call.explain_end(APP_FAILED);
        }
        match commands {
            Some(Ok(commands)) => drop(self.execute_sparing(commands, Some(number), spared)),
            _ if is_ringing => self.legs().reject(unavailable()),
            // The fallback has already run.
            _ if fallback.is_some() => self.legs().hang_up(at),
            _ => return false,
        }
        self.state.events.in_fallback = true;
        self.state.cdr.fallbacks += 1;
        true
    }

    /// Executes commands. Those that name no leg apply to `party`, or else to the oldest party.
    pub(super) fn execute(&mut self, commands: Vec<Command>, party: Option<u32>) {
        self.execute_sparing(commands, party, Spared::default());
    }

    /// Returns the indexes of the commands that are skipped, wholly or in part.
    fn execute_sparing(
        &mut self,
        commands: Vec<Command>,
        party: Option<u32>,
        mut spared: Spared,
    ) -> Vec<usize> {
        // A leg that gets `play` in this list is hung up or joined only after the prompt.
        let (mut prompted, mut joining, mut skipped) = (Vec::new(), Vec::new(), Vec::new());
        for (index, Command { verb, leg }) in commands.into_iter().enumerate() {
            let parties = &self.state.parties;
            let target = match (&leg, party) {
                (Some(name), _) => parties.named(&name.0),
                (None, Some(party)) => parties.numbered(party),
                (None, None) => parties.iter().position(Party::is_present),
            };
            let ends_all = matches!(verb, Verb::Hangup {}) && leg.is_none();
            if !ends_all && spared.skips(&verb, target, parties) {
                skipped.push(index);
                continue;
            }
            let joined = verb.joined_after_prompt(self.cuts_prompts);
            joining.extend(joined.iter().filter_map(|one| parties.named(&one.0)));
            if let (Verb::Play(_), Some(at)) = (&verb, target) {
                if prompted.contains(&at) && parties[at].is_prompted() {
                    self.warn_replaced(index, at);
                }
                prompted.push(at);
            }
            if !matches!(verb, Verb::Hangup {}) {
                self.execute_verb(verb, target);
                continue;
            }
            skipped.extend((ends_all && !spared.parties.is_empty()).then_some(index));
            let ends = |at: &usize| match ends_all {
                true => !spared.parties.contains(at),
                false => target == Some(*at),
            };
            let ending = Vec::from_iter(self.state.parties.indexes().filter(ends));
            self.hang_up(ending, &prompted, ends_all);
        }
        for at in prompted.into_iter().filter(|at| joining.contains(at)) {
            self.state.parties[at].ext.is_announcing = true;
        }
        skipped
    }

    /// Hangs up parties, each when its endpoint has played its prompt.
    fn hang_up(&mut self, ending: Vec<usize>, prompted: &[usize], ends_all: bool) {
        let parties = &self.state.parties;
        let waits = |at: &usize| {
            let is_audible = parties[*at].ext.audible_until > Some(self.now);
            prompted.contains(at) || is_audible && !parties.is_bound(*at)
        };
        let (later, now): (Vec<_>, Vec<_>) = ending.into_iter().partition(waits);
        for at in later {
            self.state.parties[at].is_leaving = true;
        }
        for at in now {
            match ends_all {
                true => self.legs().hang_up(at),
                false => self.legs().hang_up_on_command(at),
            }
        }
    }

    fn warn_replaced(&mut self, index: usize, at: usize) {
        let leg = self.state.parties[at].name();
        let reason = format!(
            "do[{index}] replaces an earlier prompt for the leg {leg:?}; to play both, list them \
             in one `play`"
        );
        let message = "a prompt is replaced in the same response and is never played";
        self.legs().warn(&reason, message);
    }

    /// Adds the party of a `dial` command or of an originate request.
    pub(super) fn dial(&mut self, mut dial: Dial) {
        if !self.is_twiml {
            return self.setup().dial(dial);
        }

        // A caller ID in TwiML can be a number without a host, whatever the target is.
        routed::complete_from(&mut dial);
        let is_number = dial.to.0.iter().any(|to| to.starts_with(ROUTE_PREFIX));
        self.setup().dial(dial);
        if let Some(dialled) = self.state.parties.iter_mut().next_back() {
            dialled.ext.is_dialled_by_number = is_number;
        }
    }

    fn execute_verb(&mut self, verb: Verb, target: Option<usize>) {
        let present = target.filter(|at| self.state.parties[*at].is_present());
        let mut legs = self.legs();
        match (verb, present) {
            (Verb::Ring {}, _) => legs.ring(),
            (Verb::Answer {}, _) => legs.parties.indexes().for_each(|at| legs.answer_call(at)),
            (Verb::Reject { status, headers }, _) => legs.reject(Reply {
                headers: headers.0,
                ..Reply::new(status.unwrap_or(603))
            }),
            (Verb::Dial(dial), _) => self.dial(dial),
            (Verb::Timer(changes), _) => {
                for (Name(name), after) in changes {
                    // The timer may have fired while the application was handling the event.
                    let fired = InboxEntry::Timer(name.clone());
                    self.state.events.inbox.withdraw(&fired);
                    match after {
                        Some(after) => self.state.timers.insert(name, self.now + after.0),
                        None => self.state.timers.remove(&name),
                    };
                }
            }
            (Verb::Tell { call, body }, _) => self.signal_call(call, body),
            (Verb::Shared(command), _) => self.state.shared.push(command),
            (Verb::Join(join), _) => {
                let both = join.legs.map(|name| legs.parties.named(&name.0));
                if let [Some(one), Some(other)] = both {
                    legs.parties.set_kept([one, other], &join.keep.0);
                    legs.join(one, other);
                }
            }
            // Digits of an ended leg may still be queued.
            (Verb::Collect(collect), _) => {
                if let Some(at) = target {
                    self.collect(at, &collect);
                }
            }
            (Verb::Play(prompts), Some(at)) => self.play(at, prompts.0),
            (Verb::Record(record), Some(at)) => self.record(at, record),
            (Verb::PauseRecording { name }, _) => self.pause_recording(present, name, true),
            (Verb::ResumeRecording { name }, _) => self.pause_recording(present, name, false),
            (Verb::Stop { what, name }, _) => self.stop(present, what, name),
            (Verb::Stream(mut stream), Some(at)) => {
                stream.connect_first.get_or_insert(self.connects_first);
                streams::start(&mut self.setup(), at, stream);
            }
            (Verb::Conference(command), Some(at)) => {
                conference::enter(&mut self.setup(), at, *command);
            }
            (Verb::Request(request), Some(at)) => legs.request(at, request),
            (Verb::Transfer { to, headers }, Some(at)) => legs.transfer(at, &to, headers.0),
            (Verb::Hold {}, Some(at)) => {
                legs.answer_call(at);
                legs.parties.unjoin(at);
                legs.parties[at].is_held = true;
            }
            (Verb::Hangup {} | Verb::Say(_) | Verb::Dtmf(_), _) | (_, None) => {}
        }
    }

    fn collect(&mut self, at: usize, command: &Collect) {
        let has_recogniser = self.has_recogniser;
        let mut setup = self.setup();
        setup.legs.answer_call(at);
        setup.legs.events.has_secret |= command.secret;
        setup.legs.ivr().collect(at, command);
        if command.speech {
            recognition::start(&mut setup, at, command, has_recogniser);
        }
    }

    fn play(&mut self, at: usize, prompts: Vec<String>) {
        if self.has_recogniser {
            self.state.parties[at].ext.question = Question::of(&prompts);
        }
        let mut legs = self.legs();
        legs.answer_call(at);
        legs.ivr().play(at, prompts);
    }

    /// Executes a `stop` command. The name of a recording is unique within the call.
    fn stop(&mut self, target: Option<usize>, what: Option<Activity>, name: Option<Name>) {
        let mut legs = self.legs();
        match (name, target) {
            (Some(Name(name)), _) if what == Some(Activity::Record) => {
                recording_pause::stop(&mut legs, &name);
            }
            (Some(Name(name)), Some(at)) => streams::stop_listener(&mut legs, at, &name),
            (None, Some(at)) => {
                legs.ivr().stop(at, what);
                streams::stop(&mut legs, at, what);
            }
            (_, None) => {}
        }
    }

    fn pause_recording(&mut self, target: Option<usize>, name: Option<Name>, is_paused: bool) {
        let name = name.as_ref().map(|name| &*name.0);
        recording_pause::set_paused(&mut self.legs(), target, name, is_paused);
    }

    fn record(&mut self, at: usize, record: Record) {
        self.legs().answer_call(at);
        let name = record.name().to_owned();
        let has_use = self.settings.recordings || record.transcribe && self.has_recogniser;
        let has_backlog = self.state.uploads.is_full()
            || record.transcribe && self.state.transcriptions.is_full();
        self.legs().ivr().record(at, record);
        let reason = match self.settings.media && has_use {
            true if self.state.recordings.len() > RECORDINGS_MAX => "8 recordings are running",
            true if !has_backlog => return,
            true => "too many recordings of this call are still undelivered",
            false => "recording requires [[media]], and `recordings` in [app.NAME]",
        };
        self.legs().warn(reason, "cannot record the call");
        self.legs()
            .ivr()
            .end_recordings(at, "failed", |one| one.name == name);
    }

    fn signal_call(&mut self, to: CallId, body: Value) {
        let event = self.state.events.in_flight.as_ref().map(InFlightEvent::id);
        let (event, number) = (event.unwrap_or_default(), self.state.numbers.next());
        let signal = RemoteSignal {
            app: self.settings.name.to_owned(),
            signal_id: format!("{event}-{number}"),
            body,
        };
        // Cannot fail: all keys are strings.
        let word = serde_json::to_string(&signal).unwrap_or_default();
        self.state.signals.push(&CallToCallSignal { to, word });
    }
}
