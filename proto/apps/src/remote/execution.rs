//! Executes the commands of a response, or of the fallback that runs when the application fails.
//!
//! A list of commands can be out of date. A dialled party may have answered while the application
//! was handling the event, and the fallback is written without knowledge of the call. The parties
//! in such conversations are [`Protected`]: a command that would end or interrupt their
//! conversation is skipped.

use callring_app::Reply;
use callring_base::ids::CallId;
use serde_json::Value;

use super::arguments::{Name, ROUTE_PREFIX};
use super::commands::{Activity, Collect, Command, Dial, Record, Verb};
use super::context::EventContext;
use super::delivery::InFlightEvent;
use super::fallback::is_in_conversation;
use super::inbox::InboxEntry;
use super::party::{Parties, Party, PartyId};
use super::recording_pause::PauseAction;
use super::speech_input::RepeatablePrompts;
use super::stream_end_cause::StreamEnd;
use super::task_payloads::{CallToCallSignal, RemoteSignal};
use super::{conference, queue, recognition, recording_pause, routed, streams};
use crate::media::speech::NO_RECOGNISER;

/// The maximum number of recordings that run at once.
const RECORDINGS_MAX: usize = 8;

/// The parties that a list of commands must leave as they are.
#[derive(Default)]
struct Protected {
    /// Their IDs.
    parties: Vec<PartyId>,
    /// Whether even the commands that interrupt nothing are skipped.
    skips_all_commands: bool,
}

impl Protected {
    /// Protects the parties that do not wait for the application: those that are bridged or about
    /// to be, and those with a two-way stream to a bot or a room.
    fn against_fallback(parties: &Parties) -> Self {
        let is_in_use = |party_id: &PartyId| is_in_conversation(parties, *party_id);
        Self {
            parties: parties.ids().filter(is_in_use).collect(),
            skips_all_commands: true,
        }
    }

    /// Protects each dialled party that has answered and been bridged since the event was sent, and
    /// the party that it is bridged to.
    fn against_response(parties: &Parties) -> Self {
        let mut protected = Self::default();
        for party_id in parties.ids() {
            if parties[party_id].has_unreported_bridge
                && let Some(partner) = parties.bridged_to(party_id)
            {
                protected.parties.extend([party_id, partner]);
            }
        }
        protected
    }

    /// Returns whether a command for `target` must be skipped. A `hangup` without a leg is not
    /// tested here, because it is executed for the unprotected parties.
    fn blocks(&self, verb: &Verb, target: Option<PartyId>, parties: &Parties) -> bool {
        let Some(impact) = Impact::of(verb, target, parties) else {
            return false;
        };

        let is_protected = impact
            .parties
            .iter()
            .any(|party_id| self.parties.contains(party_id));
        is_protected && (impact.interrupts || self.skips_all_commands)
    }
}

/// How a command affects the parties.
struct Impact {
    /// The parties that it concerns.
    parties: Vec<PartyId>,
    /// Whether it would end or interrupt their conversation.
    interrupts: bool,
}

impl Impact {
    /// Returns the impact of a command for `target`, or `None` if it is never skipped.
    fn of(verb: &Verb, target: Option<PartyId>, parties: &Parties) -> Option<Self> {
        let on_party = |party_id: Option<PartyId>, interrupts| Self {
            parties: Vec::from_iter(party_id),
            interrupts,
        };

        Some(match verb {
            Verb::Timer(_) | Verb::Tell { .. } | Verb::Shared(_) => return None,
            Verb::PauseRecording { .. } | Verb::ResumeRecording { .. } => return None,
            Verb::Dial(_) | Verb::Join(_) => {
                let id_of = |name: &Name| parties.by_name(&name.0);
                // Joining two parties that are already bridged changes nothing.
                let keeps_bridge = match verb.legs_to_join() {
                    [leg, other] => {
                        id_of(leg).is_some_and(|leg| parties.bridged_to(leg) == id_of(other))
                    }
                    _ => false,
                };
                Self {
                    parties: verb.legs_to_join().iter().filter_map(id_of).collect(),
                    interrupts: !keeps_bridge,
                }
            }
            Verb::Ring {} | Verb::Answer {} | Verb::Reject { .. } => {
                let caller = parties.find(|party| party.cdr.incoming);
                on_party(caller, matches!(verb, Verb::Reject { .. }))
            }
            _ => {
                let interrupts = match verb {
                    Verb::Collect(_) | Verb::Record(_) => false,
                    Verb::Stop { .. } | Verb::Request(_) => false,
                    Verb::Stream(stream) => stream.listen.is_none(),
                    _ => true,
                };
                on_party(target, interrupts)
            }
        })
    }
}

/// Returns the party that a command addresses: the one that it names as its `leg`, or
/// else the `party` of the event, or else the oldest.
fn target_of(leg: Option<&Name>, party: Option<u32>, parties: &Parties) -> Option<PartyId> {
    match (leg, party) {
        (Some(name), _) => parties.by_name(&name.0),
        (None, Some(party)) => parties.by_number(party),
        (None, None) => parties.find(Party::is_live),
    }
}

/// What a `hangup` command applies to.
#[derive(Clone, Copy)]
enum HangupScope {
    /// The command names no leg, so it ends the parties that are not [`Protected`].
    Call,
    /// The command names one leg.
    Leg,
}

impl EventContext<'_> {
    /// Executes the commands of a response to an event of `party`.
    pub(super) fn execute_response(&mut self, commands: Vec<Command>, party: Option<u32>) {
        let parties = &self.state.parties;
        let mut protected = Protected::against_response(parties);

        // A list that hangs up a protected party was written for a call without the new bridge, so
        // none of its commands for those parties applies.
        let hangs_up_protected = |command: &Command| match (&command.verb, &command.leg) {
            (Verb::Hangup {}, None) => true,
            (Verb::Hangup {}, Some(Name(name))) => parties
                .by_name(name)
                .is_some_and(|party_id| protected.parties.contains(&party_id)),
            _ => false,
        };
        protected.skips_all_commands = commands.iter().any(hangs_up_protected);

        let skipped = self.execute_protecting(commands, party, protected);
        if !skipped.is_empty() {
            let reason =
                format!("do{skipped:?}: a dialled leg has answered since the event was sent");
            let message = "commands that would break a new bridge are skipped";
            self.legs().warn(&reason, message);
        }
    }

    /// Executes the fallback's commands for `party`.
    pub(super) fn execute_fallback(&mut self, commands: Vec<Command>, party: u32) {
        let protected = Protected::against_fallback(&self.state.parties);
        self.execute_protecting(commands, Some(party), protected);
    }

    /// Executes commands. Those that name no leg apply to `party`, or else to the oldest party.
    pub(super) fn execute(&mut self, commands: Vec<Command>, party: Option<u32>) {
        self.execute_protecting(commands, party, Protected::default());
    }

    /// Like [`Self::execute`], but leaves the `protected` parties alone. Returns the positions of
    /// the commands that are skipped, wholly or in part.
    fn execute_protecting(
        &mut self,
        commands: Vec<Command>,
        party: Option<u32>,
        mut protected: Protected,
    ) -> Vec<usize> {
        // A leg that gets `play` in this list is hung up or joined only after the prompt.
        let mut prompted = Vec::new();
        // The parties whose join in this list waits for such a prompt.
        let mut joining = Vec::new();
        let mut skipped = Vec::new();
        let awaiting_bot = self.caller_awaiting_bot(&commands, party);

        for (position, Command { verb, leg }) in commands.into_iter().enumerate() {
            let parties = &self.state.parties;
            let target = target_of(leg.as_ref(), party, parties);

            let ends_all = matches!(verb, Verb::Hangup {}) && leg.is_none();
            if !ends_all && protected.blocks(&verb, target, parties) {
                // The commands after a skipped prompt may depend on it, as the recording of a
                // message does. Those for the protected parties are therefore skipped too.
                protected.skips_all_commands |= matches!(verb, Verb::Play(_));
                skipped.push(position);
                continue;
            }

            let joined = verb.legs_to_join_after_prompt(self.cuts_prompts);
            joining.extend(joined.iter().filter_map(|name| parties.by_name(&name.0)));

            if let (Verb::Play(_), Some(party_id)) = (&verb, target) {
                if prompted.contains(&party_id) && parties[party_id].has_prompt() {
                    self.warn_replaced(position, party_id);
                }
                prompted.push(party_id);
            }

            if ends_all {
                if !protected.parties.is_empty() {
                    skipped.push(position);
                }
                let is_unprotected = |party_id: &PartyId| !protected.parties.contains(party_id);
                let ending = Vec::from_iter(self.state.parties.ids().filter(is_unprotected));
                self.hang_up(ending, &prompted, HangupScope::Call);
            } else if matches!(verb, Verb::Hangup {}) {
                self.hang_up(Vec::from_iter(target), &prompted, HangupScope::Leg);
            } else {
                self.execute_verb(verb, target, awaiting_bot);
            }
        }

        // A prompt that was requested together with a join plays to its end before the bridge.
        for party_id in prompted
            .into_iter()
            .filter(|party_id| joining.contains(party_id))
        {
            self.state.parties[party_id].prompt_delays_join = true;
        }
        skipped
    }

    /// Returns the caller if the commands answer it only once its bot has accepted the
    /// connection. That is pointless if another command needs the answer at once, and the bot would
    /// meanwhile have a connection without a stream.
    fn caller_awaiting_bot(&self, commands: &[Command], party: Option<u32>) -> Option<PartyId> {
        let parties = &self.state.parties;
        let caller = parties.find(Party::is_unanswered_caller)?;

        let mut connects_first = false;
        for Command { verb, leg } in commands {
            let is_for_caller = target_of(leg.as_ref(), party, parties) == Some(caller);
            match verb {
                Verb::Answer {} | Verb::Join(_) => return None,
                _ if !is_for_caller => {}
                Verb::Play(_) | Verb::Hold {} | Verb::Conference(_) | Verb::Enqueue(_) => {
                    return None;
                }
                Verb::Stop { .. } if connects_first => return None,
                Verb::Stream(stream) if stream.name.is_none() => {
                    let is_requested = stream.connect_first.unwrap_or(self.connects_first);
                    connects_first = is_requested && stream.listen.is_none();
                }
                _ => {}
            }
        }
        (connects_first && self.settings.media).then_some(caller)
    }

    /// Hangs up parties, each when its endpoint has played its prompt.
    fn hang_up(&mut self, ending: Vec<PartyId>, prompted: &[PartyId], scope: HangupScope) {
        let parties = &self.state.parties;
        // The hang-up waits if the same list of commands plays a prompt to the party. For a party
        // without a partner, it also waits while the end of an earlier prompt is still in the
        // endpoint's jitter buffer.
        let waits = |party_id: &PartyId| {
            let is_audible = parties[*party_id].audible_until > Some(self.now);
            prompted.contains(party_id) || (is_audible && !parties.is_paired(*party_id))
        };
        let (later, immediately): (Vec<_>, Vec<_>) = ending.into_iter().partition(waits);

        for party_id in later {
            self.state.parties[party_id].is_hangup_pending = true;
        }
        for party_id in immediately {
            match scope {
                HangupScope::Call => self.legs().hang_up(party_id),
                HangupScope::Leg => self.legs().hang_up_on_command(party_id),
            }
        }
    }

    fn warn_replaced(&mut self, position: usize, party_id: PartyId) {
        let leg = self.state.parties[party_id].name();
        let reason = format!(
            "do[{position}] replaces an earlier prompt for the leg {leg:?}; to play both, list \
             them in one `play`"
        );
        let message = "a prompt is replaced in the same response and is never played";
        self.legs().warn(&reason, message);
    }

    /// Adds the party of a `dial` command or of an originate request.
    pub(super) fn dial(&mut self, mut dial: Dial) -> PartyId {
        if !self.is_twiml {
            return self.setup().dial(dial);
        }

        // A caller ID in TwiML can be a number without a host, whatever the target is.
        routed::complete_from(&mut dial);
        let is_number = dial.to.0.iter().any(|to| to.starts_with(ROUTE_PREFIX));
        let author = dial.author;
        let party_id = self.setup().dial(dial);
        let dialled = &mut self.state.parties[party_id];
        dialled.target_author = author;
        dialled.is_dialled_by_number = is_number;
        party_id
    }

    /// Executes a command other than `hangup`. `target` is the party that it
    /// addresses. A command that needs a party is ignored if that party is unknown or has ended.
    /// `awaiting_bot` is the result of [`Self::caller_awaiting_bot`].
    fn execute_verb(&mut self, verb: Verb, target: Option<PartyId>, awaiting_bot: Option<PartyId>) {
        let present = target.filter(|party_id| self.state.parties[*party_id].is_live());
        let awaits_bot = present.is_some() && present == awaiting_bot;
        let mut legs = self.legs();

        // These two start when the leg is answered, so they can wait for its bot too.
        if let (Verb::Collect(_) | Verb::Record(_), Some(party_id)) = (&verb, present)
            && !awaits_bot
        {
            legs.schedule_answer(party_id);
        }

        match (verb, present) {
            (Verb::Ring {}, _) => legs.ring(),
            (Verb::Answer {}, _) => {
                for party_id in legs.parties.ids() {
                    legs.schedule_answer(party_id);
                }
            }
            (Verb::Reject { status, headers }, _) => legs.reject(Reply {
                headers: headers.0,
                ..Reply::new(status.unwrap_or(603))
            }),
            (Verb::Dial(dial), _) => _ = self.dial(dial),
            (Verb::Timer(changes), _) => {
                for (Name(name), after) in changes {
                    // The timer may have fired while the application was handling the event. The
                    // command replaces or cancels the timer, so its queued event is removed.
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
                let both = join.legs.map(|name| legs.parties.by_name(&name.0));
                if let [Some(first), Some(second)] = both {
                    legs.parties.set_kept(first, second, &join.keep.0);
                    legs.join(first, second);
                }
            }
            // `collect` also applies to a party that has ended, because its digits may still be
            // queued.
            (Verb::Collect(collect), _) => {
                if let Some(party_id) = target {
                    self.collect(party_id, &collect);
                }
            }
            (Verb::Play(prompts), Some(party_id)) => self.play(party_id, prompts.0),
            (Verb::Record(record), Some(party_id)) => self.record(party_id, record),
            (Verb::PauseRecording { name }, _) => {
                self.pause_recording(present, name, PauseAction::Pause);
            }
            (Verb::ResumeRecording { name }, _) => {
                self.pause_recording(present, name, PauseAction::Resume);
            }
            (Verb::Stop { activity, name }, _) => self.stop(present, activity, name),
            (Verb::Stream(mut stream), Some(party_id)) => {
                stream.connect_first = Some(awaits_bot);
                let lacks_recogniser = stream.conversation.is_some() && !self.has_recogniser;
                streams::start(&mut self.setup(), party_id, stream);
                if lacks_recogniser {
                    let end = StreamEnd::Failed(NO_RECOGNISER);
                    self.legs().end_main_stream(party_id, end);
                }
            }
            (Verb::Conference(command), Some(party_id)) => {
                conference::enter(&mut self.setup(), party_id, *command);
            }
            (Verb::Enqueue(command), Some(party_id)) => queue::enter(&mut legs, party_id, *command),
            (Verb::Request(request), Some(party_id)) => legs.request(party_id, request),
            (Verb::Transfer(transfer), Some(party_id)) => legs.transfer(party_id, transfer),
            (Verb::Hold {}, Some(party_id)) => {
                legs.schedule_answer(party_id);
                legs.parties.unjoin(party_id);
                legs.parties[party_id].is_held = true;
            }
            (Verb::Hangup {} | Verb::Say(_) | Verb::Dtmf(_) | Verb::Conversation(_), _)
            | (_, None) => {}
        }
    }

    fn collect(&mut self, party_id: PartyId, command: &Collect) {
        let has_recogniser = self.has_recogniser;
        let mut setup = self.setup();
        setup.legs.events.has_secret |= command.secret;
        setup.legs.ivr().collect(party_id, command);
        if command.speech {
            recognition::start(&mut setup, party_id, command, has_recogniser);
        }
    }

    fn play(&mut self, party_id: PartyId, prompts: Vec<String>) {
        if self.has_recogniser {
            self.state.parties[party_id].last_prompts = RepeatablePrompts::of(&prompts);
        }

        let mut legs = self.legs();
        legs.schedule_answer(party_id);
        legs.ivr().play(party_id, prompts);
    }

    /// Executes a `stop` command. The name of a recording is unique within the call.
    fn stop(&mut self, target: Option<PartyId>, activity: Option<Activity>, name: Option<Name>) {
        let mut legs = self.legs();
        match (name, target) {
            (Some(Name(name)), _) if activity == Some(Activity::Record) => {
                recording_pause::stop(&mut legs, &name);
            }
            (Some(Name(name)), Some(party_id)) => {
                streams::stop_listener(&mut legs, party_id, &name);
            }
            (None, Some(party_id)) if activity == Some(Activity::Queue) => {
                queue::stop(&mut legs, party_id);
            }
            (None, Some(party_id)) => {
                legs.ivr().stop(party_id, activity);
                streams::stop(&mut legs, party_id, activity);
            }
            (_, None) => {}
        }
    }

    fn pause_recording(
        &mut self,
        target: Option<PartyId>,
        name: Option<Name>,
        action: PauseAction,
    ) {
        let name = name.as_ref().map(|name| &*name.0);
        recording_pause::set_paused(&mut self.legs(), target, name, action);
    }

    /// Executes a `record` command. If it cannot run, its recording fails at once.
    fn record(&mut self, party_id: PartyId, record: Record) {
        let name = record.name().to_owned();
        let has_destination =
            self.settings.recordings || (record.transcribe && self.has_recogniser);
        let has_backlog = self.state.uploads.is_full()
            || (record.transcribe && self.state.transcriptions.is_full());
        self.legs().ivr().record(party_id, record);

        let reason = if !self.settings.media || !has_destination {
            "recording requires [[media]], and `recordings` in [app.NAME]"
        } else if self.state.recordings.len() > RECORDINGS_MAX {
            "8 recordings are running"
        } else if has_backlog {
            "too many recordings of this call are still undelivered"
        } else {
            return;
        };

        self.legs().warn(reason, "cannot record the call");
        self.legs()
            .ivr()
            .end_recordings(party_id, "failed", |recording| recording.name == name);
    }

    /// Executes a `tell` command, which sends `body` to the call `to` as a signal.
    fn signal_call(&mut self, to: CallId, body: Value) {
        let event_id = self
            .state
            .events
            .in_flight
            .as_ref()
            .map(InFlightEvent::id)
            .unwrap_or_default();
        let number = self.state.numbers.next();
        let signal = RemoteSignal {
            app: self.settings.name.to_owned(),
            signal_id: format!("{event_id}-{number}"),
            body,
        };

        let json = serde_json::to_string(&signal).expect("all keys are strings");
        self.state
            .signals
            .push(&CallToCallSignal { to, body: json });
    }
}
