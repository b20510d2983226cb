//! What only the calls of a TwiML application have: the field `twiml` of a response, updates that
//! interrupt a request, and a limit on which parties may transfer.
//!
//! A TwiML application runs as a webhook application whose events go to an interpreter inside the
//! node. An *update* is a change to a live call through Twilio's REST API. It arrives as a signal,
//! and may have to interrupt the interpreter's HTTP request for that leg.
//!
//! A *party* is a leg as the application sees it. A *callback* is an HTTP request that the
//! interpreter leaves to the call to send.

use std::borrow::Cow;

use callring_app::{Callee, Command as CoreCommand, Source};
use serde::Deserialize;
use serde_json::Value;

use super::commands::{Command, TwimlOutput, Verb};
use super::context::EventContext;
use super::delivery::start_delivery;
use super::inbox::Inbox;
use super::passwords::hide_passwords;
use super::state::State;
use super::task_payloads::STREAM_SID_PARAMETER;
use crate::dialler::internal::is_internal_leg;

/// The bytes of the callbacks that may wait in a call's record.
const CALLBACK_BYTES_MAX: usize = 24 * 1024;

/// The one field of a callback's payload that the call reads.
#[derive(Deserialize)]
struct CallbackHead {
    #[serde(default)]
    after_uploads: bool,
}

/// Returns the legs whose requests and verbs the update in this signal interrupts.
fn interrupted_by(body: &Value) -> impl Iterator<Item = &Value> {
    let legs = body["twilio"]["interrupts"].as_array();
    legs.into_iter().flatten()
}

/// Returns the JSON text to append to an event's fields, with its leading comma. It lists the legs
/// that a queued update is about to interrupt, and is empty if there are none. The interpreter
/// starts nothing for those legs until it has handled that update.
pub(super) fn interrupted_field(inbox: &Inbox) -> String {
    let mut legs = Vec::new();
    for signal in inbox.events("signal") {
        legs.extend(interrupted_by(&signal.to_json()["body"]).cloned());
    }

    if legs.is_empty() {
        String::new()
    } else {
        format!(r#","interrupted":{}"#, Value::from(legs))
    }
}

impl State {
    /// Marks the callback task as running and returns true if it should be started. The callback
    /// of a recording waits until the uploads are complete, and later callbacks may overtake it.
    pub(super) fn try_start_callback(&mut self) -> bool {
        let is_uploading = self.is_uploading();
        let waits = |payload: &String| {
            serde_json::from_str(payload).is_ok_and(|head: CallbackHead| head.after_uploads)
        };
        self.callbacks
            .try_start_first_ready(|payload| !(is_uploading && waits(payload)))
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

        for callback in output.callbacks {
            if self.state.callbacks.bytes() < CALLBACK_BYTES_MAX {
                self.state.callbacks.push_encoded(callback);
            } else {
                let reason = "24 KiB of callbacks are waiting";
                self.legs().warn(reason, "a callback is dropped");
            }
        }

        for command in commands {
            if let (Verb::Stream(stream), Some(sid)) = (&mut command.verb, &output.stream_sid) {
                stream
                    .parameters
                    .insert(STREAM_SID_PARAMETER.to_owned(), sid.clone());
            }
        }

        let state = &mut self.state;
        if let Some(index) = output
            .early_media
            .and_then(|leg| state.parties.by_name(&leg))
        {
            state.parties[index].passes_early_media = true;
        }

        // A recording that is paused with `PauseBehavior=skip` continues without the silence.
        for recording in &mut state.recordings {
            if output.skipped_pause.as_ref() == Some(&recording.name) {
                let next_part = state.numbers.next();
                recording.skip_pause(next_part);
            }
        }
    }

    /// Returns whether this signal is an update of a leg that has ended or is being hung up.
    pub(super) fn is_late_update(&self, body: &Value) -> bool {
        if !self.is_twiml {
            return false;
        }
        let Some(leg) = body["twilio"]["leg"].as_str() else {
            return false;
        };

        let parties = &self.state.parties;
        let party = parties.by_name(leg).map(|index| &parties[index]);
        party.is_none_or(|party| !party.is_live() || party.is_hangup_pending)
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
    pub(super) fn may_refer(&mut self, index: usize) -> bool {
        let is_listed = |name: &str| self.refer_from.iter().any(|listed| listed == name);
        if !self.is_twiml || is_listed("*") {
            return true;
        }

        let party = &self.state.parties[index];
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
