//! Decides what happens to a call whose application has failed to handle an event.
//!
//! The *fallback* is a configured list of commands. It runs once per outage, for the first party
//! that waits for the application. With or without it, no party is left in silence: one that is
//! *idle*, because nothing runs that would lead to a command for it, is hung up.

use super::arguments::Name;
use super::commands::{Command, Verb, parse_commands};
use super::context::EventContext;
use super::events::StoredEvent;
use super::legs::APP_FAILED;
use super::party::{Parties, Party, PartyId};
use super::speech_input::SpeechInput;
use super::state::State;
use crate::common::{Ms, ms, unavailable};
use crate::media::ivr::Recording;

/// A `collect` with a longer timeout only watches for a key, and is no reason to keep a leg.
const QUESTION_TIMEOUT_MAX: Ms = 120_000;
/// A recording that only its length ends counts as a message up to this length.
const MESSAGE_LENGTH_MAX: Ms = 600_000;

/// Returns whether the party is bridged or about to be, waits in a queue, or has a two-way stream
/// to a bot or a room.
pub(super) fn is_in_conversation(parties: &Parties, party_id: PartyId) -> bool {
    let party = &parties[party_id];
    parties.is_paired(party_id) || party.queue_wait().is_some() || party.two_way_stream().is_some()
}

/// Returns whether the party's endpoint is expected to press keys or to speak.
fn is_asked(party: &Party) -> bool {
    let has_result = party
        .active_speech_input()
        .is_some_and(SpeechInput::is_finished);
    party.collecting.as_ref().is_some_and(|collector| {
        let is_question = collector.first_digit_timeout <= QUESTION_TIMEOUT_MAX;
        is_question && !collector.has_timed_out && !has_result
    })
}

/// Returns whether the recording takes a message, rather than accompanying the call.
fn is_message(recording: &Recording) -> bool {
    recording.silence.is_some()
        || !recording.end_digits.is_empty()
        || recording.max_length <= MESSAGE_LENGTH_MAX
}

/// Returns whether one of the commands requests an event at which the application can continue.
fn requests_event(commands: &[Command]) -> bool {
    commands.iter().any(|command| match &command.verb {
        Verb::Timer(changes) => changes.values().any(Option::is_some),
        Verb::Shared(_) => true,
        _ => false,
    })
}

/// Returns whether the event reports that a leg's unnamed stream has failed.
fn is_stream_failure(event: &StoredEvent) -> bool {
    if event.kind() != "streamed" {
        return false;
    }

    let fields = event.to_json();
    fields["why"] == "failed" && fields["name"].is_null()
}

impl State {
    /// Returns the first party that waits only for the application. That excludes a party that is
    /// bridged, has a party dialled for it, is about to be hung up, or is connected to a bot or a
    /// room.
    fn first_waiting_for_app(&self) -> Option<PartyId> {
        self.parties.ids().find(|&party_id| {
            let party = &self.parties[party_id];
            let is_alone = party.leg.is_some() && self.parties.paired_with(party_id).is_empty();
            let is_served = party.queue_wait().is_some() || party.two_way_stream().is_some();
            is_alone && !party.is_hangup_pending && !is_served
        })
    }

    /// Returns whether a command runs for the party that will soon lead to an event.
    fn has_running_command(&self, party: &Party) -> bool {
        let leaves_message = self
            .recordings
            .iter()
            .any(|recording| recording.party == party.number && is_message(recording));

        party.is_dialing()
            || party.has_prompt()
            || party.is_hangup_pending
            || is_asked(party)
            || party.detector.is_some()
            || leaves_message
            || !party.requests.is_empty()
    }

    /// Returns the idle parties. There are none while a party is being dialled, or a party outside
    /// a conversation has a running command, because the others may be waiting for its result.
    fn idle_parties(&self, has_fallback: bool) -> Vec<PartyId> {
        let parties = &self.parties;
        let (talking, mut alone): (Vec<_>, Vec<_>) = parties
            .ids()
            .filter(|party_id| parties[*party_id].is_live())
            .partition(|party_id| is_in_conversation(parties, *party_id));

        let is_busy = |party_id: &PartyId| self.has_running_command(&parties[*party_id]);
        if parties.iter().any(Party::is_dialing) || alone.iter().any(is_busy) {
            return Vec::new();
        }

        // A party on hold waits for the end of a consultation, or the fallback has left it there.
        let may_be_held = !talking.is_empty() || has_fallback;
        alone.retain(|party_id| !(may_be_held && parties[*party_id].is_held));
        alone
    }
}

impl EventContext<'_> {
    /// Handles an event that has had no response for `patience_s`. Returns whether that has changed
    /// the call.
    pub(super) fn on_event_timed_out(&mut self) -> bool {
        self.run_fallback().is_some() || self.end_idle_parties()
    }

    /// Handles an event that is skipped.
    pub(super) fn on_event_skipped(&mut self) {
        if self.run_fallback() != Some(Continuation::AtEvent) {
            self.state.idle_check_at = Some(self.now);
        }
    }

    /// Prepares for the valid `commands` of the response to the event in flight.
    pub(super) fn before_response(&mut self, commands: &[Command]) {
        let Some(in_flight) = &self.state.events.in_flight else {
            return;
        };

        // The commands for the legs have been removed from a response that follows the fallback.
        if in_flight.is_after_fallback {
            self.state.idle_check_at = (!requests_event(commands)).then_some(self.now);
            return;
        }

        if !commands.is_empty() {
            self.state.idle_check_at.take_if(|at| *at > self.now);
        }
        if is_stream_failure(&in_flight.event) {
            self.on_stream_failure_handled(commands);
        }
    }

    /// Ends the call of a lost bot if the application has nothing else for it.
    fn on_stream_failure_handled(&mut self, commands: &[Command]) {
        let parties = &self.state.parties;
        let ends_caller = |command: &Command| {
            let is_caller = |Name(name): &Name| {
                let party_id = parties.by_name(name);
                party_id.is_some_and(|party_id| parties[party_id].cdr.incoming)
            };
            matches!(command.verb, Verb::Hangup {}) && command.leg.as_ref().is_none_or(is_caller)
        };

        let first = commands
            .iter()
            .find(|command| !matches!(command.verb, Verb::Timer(_)));
        if first.is_some_and(ends_caller) && !parties.iter().any(Party::is_up) {
            // A carrier tries its next destination after a 503, but not after the usual 480.
            self.legs().reject(unavailable());
        } else if commands.is_empty() && self.state.timers.is_empty() {
            // The application may still continue at a signal.
            let check_at = self.now + ms(self.settings.patience);
            self.state.idle_check_at.get_or_insert(check_at);
        }
    }

    /// Ends the parties that an unhandled event has left idle. That waits until the application
    /// has responded to the queued events, which may give them something to do.
    pub(super) fn reconcile_idle_parties(&mut self) {
        let state = &mut self.state;
        let is_due = |at: &mut Ms| *at <= self.now;
        if state.events.in_flight.is_none() && state.idle_check_at.take_if(is_due).is_some() {
            self.end_idle_parties();
        }
    }

    /// Rejects or hangs up the idle parties. Returns false if there are none.
    fn end_idle_parties(&mut self) -> bool {
        let idle = self.state.idle_parties(self.settings.fallback.is_some());
        if idle.is_empty() {
            return false;
        }

        self.explain_failure();
        self.state.cdr.fallbacks += 1;
        let mut legs = self.legs();
        for party_id in idle {
            let party = &legs.parties[party_id];
            let reason = format!("the application has no command for {:?}", party.name());
            if party.is_unanswered_caller() {
                legs.reject(unavailable());
            } else {
                legs.hang_up(party_id);
            }
            legs.warn(&reason, "an idle leg was ended after a failure");
        }
        true
    }

    /// Records the application's failure as the call's outcome, unless a conversation continues.
    fn explain_failure(&mut self) {
        let parties = &self.state.parties;
        let mut ids = parties.ids();
        if !ids.any(|party_id| is_in_conversation(parties, party_id)) {
            self.call.explain_end(APP_FAILED);
        }
    }

    /// Runs the fallback for the first party that waits for the application. Without valid
    /// commands, it only rejects a ringing caller. Returns `None` if it does nothing, as when it
    /// has run already.
    fn run_fallback(&mut self) -> Option<Continuation> {
        if self.state.events.in_fallback {
            return None;
        }

        let party_id = self.state.first_waiting_for_app()?;
        let party = &self.state.parties[party_id];
        let number = party.number;
        let is_ringing = party.is_unanswered_caller();
        let commands = self.fallback_commands(party_id);
        if commands.is_none() && !is_ringing {
            return None;
        }

        let continuation = if commands.as_deref().is_some_and(requests_event) {
            Continuation::AtEvent
        } else {
            Continuation::None
        };
        self.explain_failure();
        match commands {
            Some(commands) => self.execute_fallback(commands, number),
            None => self.legs().reject(unavailable()),
        }

        self.state.events.in_fallback = true;
        self.state.cdr.fallbacks += 1;
        Some(continuation)
    }

    /// Returns the fallback's commands, if it has any that are valid for this call. A `dial`
    /// without `join` is for the party `party_id`.
    fn fallback_commands(&mut self, party_id: PartyId) -> Option<Vec<Command>> {
        let json = self.settings.fallback.as_deref()?;
        let leg = self.state.parties[party_id].name();

        let checked = parse_commands(json).and_then(|mut commands| {
            for command in &mut commands {
                if let Verb::Dial(dial) = &mut command.verb {
                    dial.join.get_or_insert(Name(leg.to_owned()));
                }
            }
            self.state.check_commands(&mut commands)?;
            Ok(commands)
        });

        let message = "the `fallback` commands are not valid for this call";
        checked
            .inspect_err(|reason| self.legs().warn(reason, message))
            .ok()
    }
}

/// Whether the fallback lets the application continue with a party that it has left idle.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Continuation {
    None,
    /// It has requested an event for that.
    AtEvent,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_has_the_deadline_of_the_check() {
        let state = State {
            idle_check_at: Some(7),
            ..State::default()
        };
        let record = postcard::to_vec(&state).unwrap();
        let resumed: State = postcard::from_bytes(&record).unwrap();
        assert_eq!(resumed.deadline(), Some(7));
    }
}
