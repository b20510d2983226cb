//! Sends the status callbacks of a conference, and numbers them.
//!
//! Each callback has a `SequenceNumber` that counts across the whole conference. The participants
//! belong to different calls, so the last number is kept in a shared record. A call queues its
//! callbacks, and takes a number for the oldest with a conditional write (compare-and-swap). After
//! a first conflict it retries at once. After further conflicts it waits for a random time, reads
//! the record and writes again.
//!
//! If the queue overflows or the record keeps failing, the callback is sent with a guessed number,
//! which another call may use too.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::interpreter::Interpreter;
use crate::session::Room;
use crate::sid::digest;
use crate::webhook::{Effect, Params, Request, date, params};

/// The name of the timer after a conflict, and the start of the shared record's name.
pub(crate) const SEQUENCE: &str = "sequence";
/// If more callbacks are queued, the oldest is sent with a guessed number.
const WAITING_MAX: usize = 12;
/// After this many failed operations on the record, a callback is sent with a guessed number.
const ERRORS_MAX: u32 = 3;
/// The upper bound of the random wait is this, doubled for each conflict. Conflicts are frequent
/// when all participants leave at once.
const BACKOFF_MS: u64 = 10;
const DOUBLINGS_MAX: u32 = 8;

/// A call's callbacks that wait for their numbers, and its latest copy of the shared record.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Sequencer {
    /// The queued callbacks, oldest first, each with the ID of its conference.
    waiting: VecDeque<(String, Request)>,
    /// How many callbacks the call has sent. It is written into the record, so that the call can
    /// distinguish its write for one callback from its write for the previous one.
    sent: u32,
    /// The ID of the conference from whose record `number` and `version` were read.
    id: String,
    /// The highest `SequenceNumber` that is taken, as far as this call has seen.
    number: u64,
    /// The record's version, which is the condition of the next write. `None` if the call has not
    /// seen the record yet, so that the write succeeds only if no record exists.
    version: Option<String>,
    /// Whether the operation in progress is a read, whose result is never a conflict.
    is_reading: bool,
    /// The rejected writes for the oldest callback.
    conflicts: u32,
    /// The failed operations for the oldest callback.
    errors: u32,
}

/// A value of `statusCallbackEvent`, and the `StatusCallbackEvent` that it selects.
#[derive(Clone, Copy)]
pub(crate) struct RoomEvent<'a> {
    /// The value by which an application subscribes, such as `join`.
    pub(crate) kind: &'a str,
    /// The value in the callback, such as `participant-join`.
    pub(crate) name: &'a str,
}

impl RoomEvent<'_> {
    pub(crate) const START: Self = Self::new("start", "conference-start");
    pub(crate) const END: Self = Self::new("end", "conference-end");
    pub(crate) const JOIN: Self = Self::new("join", "participant-join");
    pub(crate) const LEAVE: Self = Self::new("leave", "participant-leave");
    pub(crate) const MODIFY: Self = Self::new("modify", "participant-modify");

    const fn new(kind: &'static str, name: &'static str) -> Self {
        Self { kind, name }
    }
}

impl Interpreter<'_> {
    /// Sends a callback about one participant, if the room's callback subscribes to it.
    pub(crate) fn report_participant(&mut self, room: &Room, leg: &str, event: RoomEvent<'_>) {
        // The `<Conference>` element, a noun in TwiML's terms, has the participant's options.
        let Some(noun) = room.noun() else {
            return;
        };

        let flag = |name, default| noun.flag(name, default).to_string();
        let starts = flag("startConferenceOnEnter", true);
        let mut extra_params = params([
            ("CallSid", &self.sid(leg)),
            ("Muted", &flag("muted", false)),
            ("Hold", &room.is_held.to_string()),
            ("Coaching", &noun.get("coach").is_some().to_string()),
            ("EndConferenceOnExit", &flag("endConferenceOnExit", false)),
            ("StartConferenceOnEnter", &starts),
        ]);
        for (name, attribute) in [
            ("ParticipantLabel", "participantLabel"),
            ("CallSidToCoach", "coach"),
        ] {
            extra_params.extend(noun.get(attribute).map(|value| (name.into(), value.into())));
        }
        if event.kind == RoomEvent::LEAVE.kind {
            extra_params.extend(self.exit_params(room, leg));
        }
        self.report_room(room, event, extra_params);
    }

    /// Returns the parameters that only `participant-leave` has.
    fn exit_params(&self, room: &Room, leg: &str) -> Params {
        // The event's `why` is the reason for the exit. It is empty if the event is a REST update
        // that replaces the leg's verbs.
        let exit_reason = self.event_text("why");
        let has_verbs = self
            .session
            .legs
            .get(leg)
            .is_some_and(|leg| !leg.program.verbs.is_empty());
        let continues = exit_reason.is_empty() || has_verbs || room.verb.get("action").is_some();
        let status = if self.has_dialog(leg) && continues {
            "in-progress"
        } else {
            "completed"
        };

        let mut all = params([("ParticipantCallStatus", status)]);
        let reason = match exit_reason {
            // The call does not know whether a participant or the API has ended the conference.
            "ended" => return all,
            "removed" => "participant_updated_via_api",
            _ if self.event_text("event") == "signal" => "participant_updated_via_api",
            "left" => "participant_hung_up",
            _ => return all,
        };
        all.extend(params([("ReasonParticipantLeft", reason)]));
        all
    }

    /// Queues a callback with these further parameters, if the room's status callback subscribes to
    /// the event. The callback is sent once it has a `SequenceNumber`.
    pub(crate) fn report_room(&mut self, room: &Room, event: RoomEvent<'_>, extra_params: Params) {
        let callback = room.callbacks.status.as_ref();
        let Some(callback) = callback.filter(|callback| callback.subscribes_to(event.kind)) else {
            return;
        };

        let mut all = params([
            ("AccountSid", &self.settings.account_sid),
            ("ConferenceSid", &room.sid()),
            ("FriendlyName", room.name()),
            ("StatusCallbackEvent", event.name),
            ("Timestamp", &date(self.now)),
        ]);
        all.extend(extra_params);
        let request = Request {
            target: callback.target.clone(),
            params: all,
            cookie: self.session.cookies.header(&callback.target.url, self.now),
        };

        let sequencer = &mut self.session.sequencer;
        sequencer.waiting.push_back((room.id.clone(), request));
        match sequencer.waiting.len() {
            1 => self.claim_next_number(),
            // The oldest callback leaves the queue without waiting for the record. The result of
            // the read or write in progress is then handled for the next callback.
            length if length > WAITING_MAX => self.send_with_guessed_number(),
            _ => {}
        }
    }

    /// Returns the record's field `writer` for this call's oldest queued callback. It consists of
    /// the call's key and the number of callbacks that the call has sent.
    fn writer_tag(&self) -> String {
        format!(
            "{} {}",
            self.event_text("call"),
            self.session.sequencer.sent
        )
    }

    /// Tries to take the next number for the first waiting callback.
    fn claim_next_number(&mut self) {
        let writer = self.writer_tag();
        let sequencer = &mut self.session.sequencer;
        let Some((id, _)) = sequencer.waiting.front() else {
            return;
        };
        if sequencer.id != *id {
            sequencer.id = id.clone();
            sequencer.number = 0;
            sequencer.version = None;
        }

        sequencer.is_reading = false;
        let write = json!({
            "name": format!("{SEQUENCE} {id}"),
            "value": {"number": sequencer.number + 1, "writer": writer},
            "if_version": sequencer.version,
        });
        self.command(json!({"shared": write}));
    }

    /// Reads the record after a wait, because its version has probably changed meanwhile.
    pub(crate) fn read_sequence_record(&mut self) {
        let sequencer = &mut self.session.sequencer;
        sequencer.is_reading = true;
        let name = format!("{SEQUENCE} {}", sequencer.id);
        self.command(json!({"shared": {"name": name}}));
    }

    /// Sends the first waiting callback with this `SequenceNumber`.
    fn send_numbered(&mut self, number: u64) {
        let sequencer = &mut self.session.sequencer;
        let Some((_, mut request)) = sequencer.waiting.pop_front() else {
            return;
        };

        sequencer.sent += 1;
        sequencer.number = number;
        sequencer.conflicts = 0;
        sequencer.errors = 0;

        request
            .params
            .extend(params([("SequenceNumber", &number.to_string())]));
        self.queue_effect(Effect::Callback(request));
    }

    /// Sends the first waiting callback with a number that it has not taken from the record.
    fn send_with_guessed_number(&mut self) {
        self.send_numbered(self.session.sequencer.number + 1);
    }

    /// Handles the result of an operation on the record.
    pub(crate) fn on_sequence_record(&mut self) {
        let event = self.event;
        if event["error"].is_string() {
            return self.on_sequence_error();
        }

        let sequencer = &mut self.session.sequencer;
        sequencer.number = event["value"]["number"].as_u64().unwrap_or(0);
        sequencer.version = event["version"].as_str().map(str::to_owned);

        // The write has succeeded if the record names this call and callback as its writer. That
        // also covers a failover: the call's next owner repeats the write, which is rejected, and
        // finds the result of the first attempt in the record.
        if event["value"]["writer"] == self.writer_tag() {
            self.send_numbered(self.session.sequencer.number);
            self.claim_next_number();
        } else if self.session.sequencer.is_reading {
            self.claim_next_number();
        } else {
            self.on_sequence_conflict();
        }
    }

    /// Retries after a failed read or write. After [`ERRORS_MAX`] failures, sends the oldest
    /// callback with a guessed number and continues with the next.
    fn on_sequence_error(&mut self) {
        self.session.sequencer.errors += 1;
        if self.session.sequencer.errors == ERRORS_MAX {
            self.warn("cannot number a conference's callback; it may repeat a number".into());
            self.send_with_guessed_number();
        }
        self.claim_next_number();
    }

    /// Retries a write that was rejected because the record had another version.
    fn on_sequence_conflict(&mut self) {
        self.session.sequencer.conflicts += 1;
        let conflicts = self.session.sequencer.conflicts;

        // The first attempt has only guessed the version, so its conflict is retried at once.
        if conflicts <= 1 {
            return self.claim_next_number();
        }

        let jitter = digest(self.event_text("id"));
        let ms = jitter % (BACKOFF_MS << conflicts.min(DOUBLINGS_MAX));
        self.command(json!({"timer": {SEQUENCE: Value::from(ms as f64 / 1e3)}}));
    }
}
