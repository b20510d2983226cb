//! What only the calls of a TwiML application have: the field `twiml` of a response, updates that
//! interrupt a request, and a limit on which parties may transfer.
//!
//! A TwiML application runs as a webhook application whose events go to an interpreter inside the
//! node. An *update* is a change to a live call through Twilio's REST API. It arrives as a signal,
//! and may have to interrupt the interpreter's HTTP request for that leg.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use callring_app::{Callee, Command as CoreCommand, SignalRejection, Source, Task};
use serde_json::Value;

use super::callbacks::{CallbackQueue, Dropped};
use super::commands::{Command, Dial, Transfer, TwimlOutput, Verb};
use super::context::EventContext;
use super::delivery::start_delivery;
use super::hangup_guard::Verdict;
use super::legs::APP_FAILED;
use super::party::PartyId;
use super::passwords::hide_passwords;
use super::settings::TargetAuthor;
use super::state::State;
use super::task_payloads::{SEND_CALLBACK, STREAM_SID_PARAMETER};
use crate::routing::dialler::internal::is_internal_leg;

const CALLBACK_TIMEOUT: Duration = Duration::from_mins(1);

/// Returns the legs whose requests and verbs the update in this signal interrupts.
fn interrupted_by(body: &Value) -> impl Iterator<Item = &Value> {
    let legs = body["twilio"]["interrupts"].as_array();
    legs.into_iter().flatten()
}

/// Returns the JSON text to append to an event's fields, each with its leading comma.
///
/// `interrupted` lists the legs that a queued update is about to interrupt. The interpreter starts
/// nothing for those legs until it has handled that update. `congested` is set while too many
/// callbacks wait. `queues` has each leg that waits in a queue, with its position once that is
/// known, and `is_queued` is set while the call waits for its trunk.
pub(super) fn event_fields(state: &State) -> String {
    let mut legs = Vec::new();
    for signal in state.events.inbox.events("signal") {
        legs.extend(interrupted_by(&signal.to_json()["body"]).cloned());
    }

    let mut fields = String::new();
    if !legs.is_empty() {
        fields = format!(r#","interrupted":{}"#, Value::from(legs));
    }
    if state.callbacks.is_congested() {
        fields += r#","congested":true"#;
    }

    let standings = state.parties.iter().filter_map(|party| {
        let standing = party.queue_wait()?.standing(state.last_event_at);
        Some((party.name(), standing))
    });
    let standings = BTreeMap::from_iter(standings);
    if !standings.is_empty() {
        let json = serde_json::to_string(&standings).expect("all keys are strings");
        fields.extend([r#","queues":"#, &json]);
    }
    if state.waits_for_trunk() {
        fields += r#","is_queued":true"#;
    }
    fields
}

impl State {
    /// Returns whether this leg waits in a queue, and no accepted update is about to take it out.
    fn is_available_member(&self, leg: &str) -> bool {
        let in_flight = self
            .events
            .in_flight
            .iter()
            .map(|in_flight| &in_flight.event);
        let mut signals = self.events.inbox.events("signal").chain(in_flight);
        let is_leaving = signals.any(|signal| {
            interrupted_by(&signal.to_json()["body"]).any(|interrupted| interrupted == leg)
        });

        let party = self.parties.by_name(leg).map(|id| &self.parties[id]);
        !is_leaving && party.is_some_and(|party| party.queue_wait().is_some())
    }

    /// Notes whether the interpreter's state has a URL with a password.
    pub(super) fn note_password(&mut self) {
        // `hide_passwords` copies the text only if it has something to hide.
        self.has_password = matches!(hide_passwords(self.app.json()), Cow::Owned(_));
    }
}

impl EventContext<'_> {
    /// Applies the interpreter's output, before its `commands` are executed.
    pub(super) fn apply_twiml(&mut self, output: TwimlOutput, commands: &mut [Command]) {
        self.state.note_password();
        for note in output.notes {
            self.call.push_command(CoreCommand::Note(note));
        }

        for warning in output.warnings {
            let message = "a TwiML application has a fault";
            self.legs().warn(&warning, message);
        }

        self.queue_callbacks(output.callbacks);
        if output.ends_fallback {
            self.call.explain_end(APP_FAILED);
        }

        for command in commands {
            if let Verb::Dial(dial) = &mut command.verb {
                dial.queue_note.clone_from(&output.queue_note);
            }
            match &mut command.verb {
                Verb::Stream(stream) if let Some(sid) = &output.stream_sid => {
                    stream
                        .parameters
                        .insert(STREAM_SID_PARAMETER.to_owned(), sid.clone());
                }
                Verb::Stream(stream) => {
                    if let Some(options) = &mut stream.conversation {
                        options.setup.clone_from(&output.conversation_setup);
                    }
                }
                Verb::Dial(Dial { author, .. }) | Verb::Transfer(Transfer { author, .. })
                    if output.has_client_targets =>
                {
                    *author = TargetAuthor::ApiClient;
                }
                _ => {}
            }
        }

        let state = &mut self.state;
        if let Some(party_id) = output
            .early_media
            .and_then(|leg| state.parties.by_name(&leg))
        {
            state.parties[party_id].passes_early_media = true;
        }

        // A recording that is paused with `PauseBehavior=skip` continues without the silence.
        for recording in &mut state.recordings {
            if output.skipped_pause.as_ref() == Some(&recording.name) {
                let next_part = state.numbers.next();
                recording.skip_pause(next_part);
            }
        }
    }

    fn queue_callbacks(&mut self, callbacks: Vec<String>) {
        let was_congested = self.state.callbacks.is_congested();
        let Dropped { progress, finals } = self.state.callbacks.extend(callbacks);

        let message = "too many callbacks of the call are waiting";
        if progress > 0 {
            let reason = format!("dropping {progress} that only report progress");
            self.legs().warn(&reason, message);
        }
        if finals > 0 {
            let reason = format!("dropping the {finals} oldest callbacks or ended legs");
            self.legs().warn(&reason, message);
        }
        if !was_congested && self.state.callbacks.is_congested() {
            let reason = "Dial, Record, Start and Connect wait until the application catches up";
            self.legs().warn(reason, message);
        }
    }

    /// Starts to send the next callback, and to store the next resource.
    pub(super) fn start_callbacks(&mut self) {
        if self.state.callbacks.len() == 0 {
            return;
        }

        let is_uploading = self.state.is_uploading();
        for id in CallbackQueue::TASKS {
            if self.state.callbacks.try_start(id, is_uploading) {
                let task = Task::of_state(SEND_CALLBACK).timeout(CALLBACK_TIMEOUT);
                self.call.run_task(id, task);
            }
        }
    }

    /// Returns why this signal is rejected, if it is an update of a leg that has ended or is being
    /// hung up, an update of a queue's member that has left, or a hang-up that the leg's bot may
    /// have sent by mistake.
    pub(super) fn reject_update(&mut self, body: &Value) -> Option<SignalRejection> {
        let update = &body["twilio"];
        let leg = update["leg"].as_str().filter(|_| self.is_twiml)?;
        if update["is_for_queue_member"] == true && !self.state.is_available_member(leg) {
            return Some(SignalRejection::Forbidden);
        }

        let State {
            parties, streams, ..
        } = &mut self.state;
        let party = parties.by_name(leg).map(|party_id| &parties[party_id]);
        let Some(party) = party.filter(|party| party.is_live() && !party.is_hangup_pending) else {
            return Some(SignalRejection::Forbidden);
        };
        if update["is_guarded"] != true {
            return None;
        }

        match streams.judge_hangup(party, self.now) {
            Verdict::Accept => None,
            Verdict::Wait => Some(SignalRejection::Full),
            Verdict::Refuse => {
                let reason = "the leg's stream has just lost its node, and is resumed";
                self.legs()
                    .warn(reason, "a hang-up through the REST API is refused");
                Some(SignalRejection::Forbidden)
            }
        }
    }

    /// Delivers the current event to the interpreter again if the update in this queued signal
    /// interrupts it. That ends the HTTP request for the event, and discards a response that is
    /// already on its way.
    pub(super) fn interrupt_request(&mut self, body: &Value) {
        let events = &self.state.events;
        if !self.is_twiml || !events.is_delivering() {
            return;
        }
        let Some(in_flight) = &events.in_flight else {
            return;
        };

        // An event leads to a request only for its own leg. A leg's timer has the leg's name.
        let event = in_flight.event.to_json();
        let leg = event.get("leg").unwrap_or(&event["name"]);
        if interrupted_by(body).any(|interrupted| interrupted == leg) {
            start_delivery(&mut self.call, &mut self.state.parties, self.settings);
        }
    }

    /// Returns whether a party may transfer the call with a REFER.
    ///
    /// A TwiML application gets no request about the new leg, so it cannot refuse it. Unless
    /// `refer_from` has `*`, only two kinds of party may therefore transfer: those at a peer in
    /// `refer_from`, and *agents*. An agent is a registered user or a SIP URI that the application
    /// has dialled, and that is not a peer. docs/twiml.md has the table.
    pub(super) fn may_refer(&mut self, party_id: PartyId) -> bool {
        let is_listed = |name: &str| self.refer_from.iter().any(|listed| listed == name);
        if !self.is_twiml || is_listed("*") {
            return true;
        }

        let party = &self.state.parties[party_id];
        if party
            .leg
            .is_some_and(|leg| is_internal_leg(&self.call, leg))
        {
            // After an attended transfer or a pickup, this leg leads to another call in the
            // cluster. Only that call knows which party has sent the REFER.
            return false;
        }
        let leg = match party.leg {
            Some(leg) if !party.cdr.incoming => leg,
            // A caller is never an agent.
            _ => return party.cdr.peer.as_deref().is_some_and(is_listed),
        };

        let call = self.call.at(leg);
        let source = call.source();

        // A registered user is an agent, unless a peer is configured for that user in particular.
        // It is then a gateway or a PBX, which leads to outside parties.
        if let Some(callee) = Callee::of(&party.cdr.to) {
            let peer_of = |user| self.router.peer_from(Source { user, ..source });
            // The empty name stands for a user that no peer names. If both lookups give the same
            // peer, no peer is specific to the callee.
            let peer_of_any_user = peer_of(Some(""));
            let peer = peer_of(Some(callee.user));
            let is_agent = peer == peer_of_any_user;
            return is_agent || peer.is_some_and(is_listed);
        }

        let peer = party.cdr.peer.as_deref().or(source.peer);
        match peer.or_else(|| self.router.peer_at(source.address)) {
            Some(peer) => is_listed(peer),
            // A dialled SIP URI is an agent. A number is not, because its route can lead to a trunk
            // that is not a peer.
            None => !party.is_dialled_by_number,
        }
    }
}
