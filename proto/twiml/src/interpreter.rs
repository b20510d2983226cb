//! Handles one event of a call: finds the verb that the event ends, and starts the next verbs.
//!
//! An [`Interpreter`] lives for one event of callring's JSON interface for applications
//! (docs/applications.md). It reads the [`Session`] from the event, and returns the new session
//! with *commands* for callring, such as `play`, and *callbacks*, which are HTTP notifications to
//! the TwiML application. Each leg has its own verbs and an [`Activity`], which determines the
//! event that the leg is waiting for. The other modules of this crate add the methods for the
//! individual verbs.
//!
//! A step that must come after the events that are already queued is *deferred*: it is stored as
//! the leg's activity, and a timer of zero seconds with the leg's name resumes it.
//!
//! If a call cannot continue, the interpreter returns an error, and the application's `fallback`
//! commands run. They are a setting, and are unrelated to TwiML's fallback URL.

use std::collections::BTreeMap;

use callring_apps::remote::check_commands;
use serde::{Deserialize as _, Serialize};
use serde_json::{Value, json};

use crate::conference_callbacks::SEQUENCE;
use crate::conference_end::ENDING;
use crate::conversation::{self, CONVERSATION_RELAY};
use crate::destination::Destination;
use crate::document::Element;
use crate::enqueue::QueueResult;
use crate::numbers::{NumberingPlan, PhoneNumber};
use crate::session::{Activity, Callback, Fetch, Leg, Program, Session};
use crate::sid::{FIRST_LEG, call_sid, leg_number, room_name};
use crate::webhook::{Effect, Params, Queued, Request, Target, date, params};

/// The size limit of the session in JSON. It leaves room for the SIP legs and the queued callbacks
/// in the call's replicated record.
const STATE_BYTES_MAX: usize = 32 * 1024;
/// The maximum number of legs that are kept after their end.
const ENDED_LEGS_MAX: usize = 10;
/// The maximum number of warnings that one response lists.
const WARNINGS_MAX: usize = 8;
/// With a leg's name appended, the timer for the `timeLimit` of that leg's `Dial`.
pub(crate) const DIAL_LIMIT_TIMER: &str = "limit ";
/// With a leg's name appended, the timer for the REST API's `TimeLimit`, which hangs the leg up.
pub(crate) const LEG_LIMIT_TIMER: &str = "end ";

/// The purpose of a timer, which its name encodes.
enum Timer<'a> {
    /// The `timeLimit` of this leg's `Dial`.
    DialLimit(&'a str),
    /// The `TimeLimit` of this leg.
    LegLimit(&'a str),
    /// The wait after another call has taken the `SequenceNumber` for a conference callback.
    SequenceBackoff,
    /// The wait before the reason for a conference's end is read from the shared record with this
    /// name.
    ConferenceEnding(&'a str),
    /// A `Pause` or a deferred step of this leg.
    Resume(&'a str),
}

impl<'a> Timer<'a> {
    fn parse(name: &'a str) -> Self {
        if let Some(leg) = name.strip_prefix(DIAL_LIMIT_TIMER) {
            Self::DialLimit(leg)
        } else if let Some(leg) = name.strip_prefix(LEG_LIMIT_TIMER) {
            Self::LegLimit(leg)
        } else if name == SEQUENCE {
            Self::SequenceBackoff
        } else if name.starts_with(ENDING) {
            Self::ConferenceEnding(name)
        } else {
            Self::Resume(name)
        }
    }
}

/// The kind of document that a leg runs, which determines its verbs and what follows its end.
#[derive(Clone, Copy)]
enum DocumentKind {
    /// The leg's own document. Its end hangs the leg up.
    Main,
    /// The document of a participant's `waitUrl`, `HoldUrl` or `AnnounceUrl`.
    Side,
    /// The document that a callee runs before it is bridged.
    Screening,
    /// The document of an `Enqueue`'s `waitUrl`, which repeats.
    QueueWait,
    /// The document that a dequeued caller runs before it is bridged.
    QueueAnnouncement,
}

impl DocumentKind {
    fn of(leg: &Leg) -> Self {
        if let Some(enqueued) = &leg.queue {
            if enqueued.is_announcing() {
                Self::QueueAnnouncement
            } else {
                Self::QueueWait
            }
        } else if leg.room.is_some() {
            Self::Side
        } else if leg.is_callee {
            Self::Screening
        } else {
            Self::Main
        }
    }

    /// Checks that this kind of document may have the verb. The error is the text of a warning.
    fn check_verb(self, verb: &Element) -> Result<(), String> {
        let allowed = match self {
            Self::Main if verb.name == "Leave" => {
                return Err(verb.diagnostic("it is valid only in the `waitUrl` of an <Enqueue>"));
            }
            Self::Main => return Ok(()),
            Self::Side | Self::QueueAnnouncement => "Say Play Pause Redirect",
            Self::QueueWait => "Say Play Pause Gather Redirect Hangup Leave",
            Self::Screening => "Say Play Pause Gather Record Redirect Hangup Reject Start Stop",
        };

        if allowed.split(' ').any(|name| name == verb.name) {
            Ok(())
        } else {
            Err(verb.diagnostic(&format!("this document can have only {allowed}")))
        }
    }
}

/// The settings of a TwiML application.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Its name.
    pub name: String,
    /// Its `AccountSid`.
    pub account_sid: String,
    /// The first document of an incoming call.
    pub voice: Target,
    /// The document that replaces one that has failed.
    pub fallback: Option<Target>,
    /// The status callback of incoming calls.
    pub status: Option<Target>,
    /// The URL at which applications reach the REST API.
    pub api_url: String,
    /// The domain of the users that `Client` dials.
    pub domain: Option<String>,
    /// Whether recordings and ended calls can be stored.
    pub has_storage: bool,
    /// Whether speech can be recognised.
    pub has_recogniser: bool,
    /// The numbers that have URLs of their own, or that the REST API lists.
    pub numbers: Vec<PhoneNumber>,
    /// The plan by which numbers are converted to E.164, if they are.
    pub plan: Option<NumberingPlan>,
    /// The default music of a conference.
    pub hold: Option<String>,
}

/// The field `twiml` of the response to an event: the results that are not commands.
#[derive(Default, Serialize)]
pub(crate) struct Output {
    /// Each is a [`Queued`] in JSON.
    callbacks: Vec<String>,
    /// The requests and verbs of this event, which `callring why` shows.
    notes: Vec<String>,
    warnings: Vec<String>,
    /// The SID of the stream that the response starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stream_sid: Option<String>,
    /// The fields of the `setup` message of the conversation that the response starts.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) conversation_setup: BTreeMap<String, String>,
    /// The leg that is still ringing, and whose early media its conference receives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) early_media: Option<String>,
    /// The recording that this response pauses with `PauseBehavior=skip`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) skipped_pause: Option<String>,
    /// The note for the caller that this response's `dial` of a queue takes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) queue_note: Option<String>,
    /// Whether a leg with [`Leg::has_client_document`] dials or transfers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_client_targets: bool,
    /// Whether the response hangs up the call after its `fallback` commands.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ends_fallback: bool,
}

/// The handling of one event.
pub struct Interpreter<'a> {
    pub(crate) settings: &'a Settings,
    /// A hash function whose key is the application's auth token, or else the cluster's key. It
    /// makes the SIDs of recordings unguessable.
    pub(crate) keyed_hash: &'a (dyn Fn(&str) -> u64 + Sync),
    pub(crate) event: &'a Value,
    /// The time in ms since the Unix epoch.
    pub(crate) now: u64,
    pub(crate) session: Session,
    commands: Vec<Value>,
    pub(crate) output: Output,
    /// The leg whose request is to be sent now, and that request.
    pub(crate) request_to_send: Option<(String, Fetch)>,
    /// Whether this event has started a request. Unlike `request_to_send`, it stays set after the
    /// reply.
    pub(crate) has_started_request: bool,
    /// Why the call needs its `fallback` commands.
    failure: Option<String>,
}

impl<'a> Interpreter<'a> {
    /// Handles an event, as a webhook application gets it, at `now` ms since the Unix epoch.
    #[must_use]
    pub fn new(
        settings: &'a Settings,
        keyed_hash: &'a (dyn Fn(&str) -> u64 + Sync),
        event: &'a Value,
        now: u64,
    ) -> Self {
        let (mut session, failure) = match Session::deserialize(&event["state"]) {
            Ok(session) => (session, event["refused"].as_str().map(str::to_owned)),
            Err(error) => (Session::default(), Some(format!("invalid state: {error}"))),
        };

        let mut interpreter = Self {
            settings,
            keyed_hash,
            event,
            now,
            output: Output {
                warnings: std::mem::take(&mut session.warnings),
                ..Output::default()
            },
            session,
            commands: Vec::new(),
            request_to_send: None,
            has_started_request: false,
            failure,
        };

        if interpreter.failure.is_none() {
            interpreter.on_event();
        }
        interpreter
    }

    /// Returns the response to the event, as JSON with the new `state`, the commands in `do`, and
    /// callbacks and warnings in `twiml`.
    ///
    /// # Errors
    /// Why the call needs its `fallback` commands.
    pub fn finish(mut self) -> Result<String, String> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }

        let state = serde_json::to_string(&self.session).map_err(|error| error.to_string())?;
        if self.has_started_request && state.len() > STATE_BYTES_MAX {
            return Err("the documents and cookies of the call's legs exceed 32 KiB".to_owned());
        }

        let warnings = &mut self.output.warnings;
        if warnings.len() > WARNINGS_MAX {
            let omitted = warnings.len() - WARNINGS_MAX;
            warnings.truncate(WARNINGS_MAX);
            warnings.push(format!("{omitted} more warnings"));
        }

        let twiml = json!(self.output);
        Ok(format!(
            r#"{{"state":{state},"do":{},"twiml":{twiml}}}"#,
            Value::from(self.commands)
        ))
    }

    /// Returns a string field of the event, which is empty if the event lacks it.
    pub(crate) fn event_text(&self, field: &str) -> &'a str {
        self.event[field].as_str().unwrap_or_default()
    }

    /// Returns the leg with this name, and creates it if necessary.
    pub(crate) fn leg(&mut self, name: &str) -> &mut Leg {
        self.session.legs.entry(name.to_owned()).or_default()
    }

    /// Returns the leg's `CallSid`.
    pub(crate) fn sid(&self, leg: &str) -> String {
        call_sid(self.event_text("call"), leg_number(leg))
    }

    /// Returns whether the leg's dialog still exists. The session keeps a leg for longer, and the
    /// leg's last events arrive after its end.
    pub(crate) fn has_dialog(&self, leg: &str) -> bool {
        self.event["legs"].get(leg).is_some()
    }

    pub(crate) fn command(&mut self, command: Value) {
        self.commands.push(command);
    }

    /// Adds a command that applies to one leg.
    pub(crate) fn command_for(&mut self, leg: &str, verb: &str, arguments: Value) {
        self.command(json!({verb: arguments, "leg": leg}));
    }

    /// Notes that this leg's document has supplied the target of a `dial` or a `transfer` command.
    pub(crate) fn note_target_author(&mut self, leg: &str) {
        self.output.has_client_targets |= self.leg(leg).has_client_document;
    }

    /// Starts the timer with this name, or cancels it if `seconds` is `None`.
    pub(crate) fn set_timer(&mut self, name: &str, seconds: Option<u64>) {
        self.command(json!({"timer": {name: seconds}}));
    }

    /// Adds a line about a leg to the output of `callring why`.
    pub(crate) fn add_note(&mut self, leg: &str, text: &str) {
        self.output.notes.push(format!("{leg}: {text}"));
    }

    pub(crate) fn warn(&mut self, text: String) {
        self.output.warnings.push(text);
    }

    /// Queues background work of the call: a callback, or the storing of a REST resource.
    pub(crate) fn queue_effect(&mut self, effect: Effect) {
        self.queue_effect_with_statuses(effect, None);
    }

    /// Queues an effect. If `statuses` is set, the effect is a recording's callback, which is sent
    /// only if the `RecordingStatus` is one of them.
    pub(crate) fn queue_effect_with_statuses(&mut self, effect: Effect, statuses: Option<String>) {
        // A resource needs no token, whose random digits would take room in the call's record.
        let token = match effect {
            Effect::Archive(_) => String::new(),
            _ => format!("{}-{}", self.event_text("id"), self.output.callbacks.len()),
        };
        let queued = Queued {
            app: self.settings.name.clone(),
            token,
            at: self.now,
            after_uploads: matches!(effect, Effect::RecordingCallback(..)),
            is_progress: effect.is_progress(),
            statuses,
            effect,
        };
        self.output.callbacks.push(json!(queued).to_string());
    }

    /// Returns whether this event has produced no command, callback or request so far. Only then
    /// may the event request a document, because earlier outputs would have to wait for the
    /// application's response to that request.
    pub(crate) fn has_no_output(&self) -> bool {
        self.commands.is_empty() && self.output.callbacks.is_empty() && !self.has_started_request
    }

    /// Returns whether an update from the REST API waits behind this event, and will replace the
    /// leg's verbs or end the leg. No verb or request is started for such a leg.
    pub(crate) fn has_interrupting_update(&self, leg: &str) -> bool {
        self.event["interrupted"]
            .as_array()
            .is_some_and(|legs| legs.iter().any(|interrupted| interrupted == leg))
    }

    /// Builds a request with the leg's parameters, which `extra_params` extends and overrides.
    pub(crate) fn request_of(
        &self,
        leg_name: &str,
        target: &Target,
        extra_params: Params,
    ) -> Request {
        let leg = self.session.legs.get(leg_name);
        let mut all = leg.map_or_else(Vec::new, |leg| {
            leg.params(
                &self.settings.account_sid,
                self.event_text("call"),
                leg_name,
            )
        });
        all.retain(|(name, _)| extra_params.iter().all(|(other, _)| other != name));
        all.extend(extra_params);

        Request {
            target: target.clone(),
            params: all,
            cookie: self.session.cookies.header(&target.url, self.now),
        }
    }

    /// Resolves the URL in an attribute against the URL of the leg's document.
    pub(crate) fn target(
        &mut self,
        leg: &str,
        element: &Element,
        url_attribute: &str,
        method_attribute: &str,
    ) -> Result<Option<Target>, String> {
        let base = &self.leg(leg).program.url;
        let Some(url) = element.get(url_attribute).filter(|url| !url.is_empty()) else {
            return Ok(None);
        };

        let is_get = element.get(method_attribute) == Some("GET");
        Target::resolve(base, url, is_get)
            .map(Some)
            .map_err(|reason| format!("`{url_attribute}`: {reason}"))
    }

    /// Resolves the `action` of a verb.
    pub(crate) fn resolve_action(
        &mut self,
        leg: &str,
        verb: &Element,
    ) -> Result<Option<Target>, String> {
        self.target(leg, verb, "action", "method")
    }

    /// Like [`Self::target`], but an invalid URL only causes a warning and yields `None`. Use it
    /// for a URL that the verb does not need in order to run.
    pub(crate) fn optional_target(
        &mut self,
        leg: &str,
        element: &Element,
        url_attribute: &str,
        method_attribute: &str,
    ) -> Option<Target> {
        self.target(leg, element, url_attribute, method_attribute)
            .unwrap_or_else(|reason| {
                self.warn(element.diagnostic(&format!("{reason}, and is ignored")));
                None
            })
    }

    /// Reads a callback from the attributes `NAME`, `NAMEMethod` and `NAMEEvent`, where `NAME` is
    /// `url_attribute`.
    pub(crate) fn callback(
        &mut self,
        leg: &str,
        element: &Element,
        url_attribute: &str,
        default_events: &str,
    ) -> Option<Callback> {
        let events = element
            .get(&format!("{url_attribute}Event"))
            .unwrap_or(default_events);
        Some(Callback {
            target: self.optional_target(
                leg,
                element,
                url_attribute,
                &format!("{url_attribute}Method"),
            )?,
            events: events.to_owned(),
        })
    }

    /// Sets a leg's `CallStatus`. Sends the leg's status callback if that subscribes to `event`.
    pub(crate) fn update_status(
        &mut self,
        leg_name: &str,
        status: &str,
        event: &str,
        mut extra_params: Params,
    ) {
        let now = self.now;
        let leg = self.leg(leg_name);
        status.clone_into(&mut leg.status);

        let Some(callback) = leg
            .callback
            .clone()
            .filter(|callback| callback.subscribes_to(event))
        else {
            return;
        };

        extra_params.extend(params([
            ("CallbackSource", "call-progress-events"),
            ("SequenceNumber", &leg.callbacks_sent.to_string()),
            ("Timestamp", &date(now)),
        ]));
        leg.callbacks_sent += 1;

        let request = self.request_of(leg_name, &callback.target, extra_params);
        self.queue_effect(Effect::Callback(request));
    }

    /// Records the time of the leg's answer and updates its status, unless that was done before.
    /// Also call it after adding a command that answers the leg.
    pub(crate) fn mark_answered(&mut self, leg_name: &str) {
        if self.leg(leg_name).answered_at.is_none() {
            self.leg(leg_name).answered_at = Some(self.now);
            self.update_status(leg_name, "in-progress", "answered", Vec::new());
        }
    }

    /// Returns whether this event ends the application's `fallback` commands, after which the call
    /// is hung up. Those commands run outside the interpreter, so their end is inferred: a leg has
    /// failed, the event completes a command, and only one leg is left.
    fn has_fallback_ended(&self) -> bool {
        let kind = self.event_text("event");
        let has_failed = self
            .session
            .legs
            .values()
            .any(|leg| matches!(leg.activity, Activity::Failed(_)));
        let completes_command = match kind {
            "played" | "digits" | "speech" | "recorded" | "done" | "failed" | "left" => true,
            // A stream with a name was started by a `Start` verb, and not by a `fallback` command.
            "streamed" => !self.event["name"].is_string(),
            _ => false,
        };

        let present = self.event["legs"].as_object();
        has_failed && completes_command && present.is_some_and(|legs| legs.len() == 1)
    }

    /// Dispatches the event: first the kinds that concern the call, then those of one leg.
    fn on_event(&mut self) {
        let kind = self.event_text("event");
        let first_leg = self.session.legs.get(FIRST_LEG);
        // Only a call that the REST API has just created is still queued.
        if first_leg.is_some_and(|leg| leg.status == "queued") {
            self.on_created();
        }
        self.update_positions();

        match kind {
            "incoming" => return self.on_incoming(),
            "timer" => return self.on_timer(self.event_text("name")),
            "signal" => return self.on_signal(&self.event["body"]),
            "shared" => return self.on_shared(),
            "conference_ended" => return self.on_conference_ended(),
            "transcribed" => return self.on_transcribed(),
            "recorded" => self.on_recording_ended(),
            _ => {}
        }

        if self.has_fallback_ended() {
            self.output.ends_fallback = true;
            self.command(json!({"hangup": {}}));
        }
        self.on_leg_event(self.event_text("leg"), kind);
    }

    /// Dispatches an event of one leg by its kind and the leg's activity.
    fn on_leg_event(&mut self, leg_name: &str, kind: &str) {
        let Some(activity) = self
            .session
            .legs
            .get(leg_name)
            .map(|leg| leg.activity.clone())
        else {
            return self.on_partner_event(leg_name, kind);
        };
        match (kind, activity) {
            ("left" | "failed", _) => self.on_ended(leg_name),
            // The leg answered while its `hangup` command was on the way, and that command was
            // skipped. It is therefore sent again.
            ("answered", Activity::Ending) => self.hang_up(leg_name),
            ("answered", _) => self.on_answered(leg_name),
            ("ringing", _) => self.update_status(leg_name, "ringing", "ringing", Vec::new()),
            ("detected", _) => self.on_detected(leg_name),
            ("streamed", _) => self.on_streamed(leg_name),
            ("queued", _) => self.on_queued(leg_name),
            ("dequeued", _) => self.on_dequeued(leg_name),
            ("conference_joined" | "conference_started" | "conference_left", _) => {
                self.on_room_event(leg_name, kind);
            }
            ("played", Activity::Prompts(verb, next_prompt)) if verb.name != "Gather" => {
                self.play_next_batch(leg_name, verb, next_prompt);
            }
            ("digits" | "speech", Activity::Prompts(verb, next_prompt))
                if verb.name == "Gather" =>
            {
                self.on_gathered(leg_name, verb, next_prompt);
            }
            // With `hangupOnStar`, a `collect` command follows the prompts of a conference
            // participant. Their end then arrives as `digits` instead of `played`.
            ("digits", Activity::Prompts(verb, next_prompt))
                if self.event_text("digits") != "*" =>
            {
                self.play_next_batch(leg_name, verb, next_prompt);
            }
            ("recorded", Activity::Record(verb, recording))
                if recording == self.event_text("name") =>
            {
                self.finish_record_verb(leg_name, &verb);
            }
            ("done", Activity::Await(verb)) if verb.name == "Refer" => {
                self.on_referred(leg_name, &verb);
            }
            ("played", Activity::Dial(dial)) if dial.bridged.is_none() => {
                self.play_ringback(leg_name);
            }
            ("digits", _) => self.on_dial_digit(leg_name),
            // The leg's activity is not waiting for this event.
            _ => {}
        }
    }

    fn on_timer(&mut self, name: &str) {
        match Timer::parse(name) {
            Timer::DialLimit(leg) => self.request_dial_end(leg),
            Timer::LegLimit(leg) => self.hang_up(leg),
            Timer::SequenceBackoff => self.read_sequence_record(),
            Timer::ConferenceEnding(record) => self.read_ending(record),
            Timer::Resume(leg) => self.resume(leg),
        }
    }

    /// Runs the step that the leg's activity has stored for its timer.
    fn resume(&mut self, leg_name: &str) {
        match self
            .session
            .legs
            .get(leg_name)
            .map(|leg| leg.activity.clone())
        {
            // A queued REST update will replace the leg's verbs or end the leg, so the `fallback`
            // commands do not start yet. The timer is set again, to fire after that update.
            Some(Activity::Failed(_)) if self.has_interrupting_update(leg_name) => {
                self.set_timer(leg_name, Some(0));
            }
            Some(Activity::Next) => self.run_next_verb(leg_name),
            Some(Activity::Fetch(fetch)) => self.fetch(leg_name, fetch),
            Some(Activity::Failed(reason)) => self.failure = Some(reason),
            Some(Activity::Ending) if self.local_pair(leg_name).is_some() => {
                self.on_ended(leg_name);
                self.on_partner_event(leg_name, "left");
            }
            // The leg is not waiting for its timer.
            _ => {}
        }
    }

    /// Makes the leg continue with `activity` after the events that are queued until then.
    pub(crate) fn defer(&mut self, leg_name: &str, activity: Activity) {
        self.leg(leg_name).activity = activity;
        self.set_timer(leg_name, Some(0));
    }

    pub(crate) fn hang_up(&mut self, leg_name: &str) {
        if let Some([caller, _]) = self.local_pair(leg_name) {
            return self.hang_up_local_callee(leg_name, &caller);
        }

        self.command_for(leg_name, "hangup", json!({}));
        self.leg(leg_name).activity = Activity::Ending;
    }

    /// Starts the leg's next verbs, up to the first that takes time.
    pub(crate) fn run_next_verb(&mut self, leg_name: &str) {
        if !self.has_dialog(leg_name) {
            self.leg(leg_name).activity = Activity::Ending;
            return;
        }
        if self.has_interrupting_update(leg_name) {
            return self.defer(leg_name, Activity::Next);
        }

        if self.must_wait_for_callbacks(leg_name) {
            return self.start_pause(leg_name, &Element::new("Pause", ""));
        }

        let leg = self.leg(leg_name);
        let document = DocumentKind::of(leg);
        let Some(mut verb) = leg.program.verbs.pop_front() else {
            return match document {
                DocumentKind::Main => self.hang_up(leg_name),
                DocumentKind::Side => self.on_side_document_ended(leg_name),
                DocumentKind::Screening => self.bridge(leg_name),
                DocumentKind::QueueWait | DocumentKind::QueueAnnouncement => {
                    self.on_queue_document_ended(leg_name);
                }
            };
        };

        // Line 0 marks a generated verb, such as the `Play` for `sendDigits`.
        if verb.line > 0 {
            self.add_note(leg_name, &format!("<{}> in line {}", verb.name, verb.line));
        }

        if let Err(warning) = document.check_verb(&verb) {
            self.warn(warning);
            return self.defer(leg_name, Activity::Next);
        }

        self.remove_invalid_nouns(leg_name, &mut verb);
        if let Err(reason) = self.start_verb(leg_name, verb.clone()) {
            self.fail_verb(leg_name, &verb, &reason);
        }
    }

    /// Returns whether the leg's next verb would lead to final callbacks for which the call's
    /// record has no room yet.
    fn must_wait_for_callbacks(&mut self, leg_name: &str) -> bool {
        let adds_callbacks =
            |verb: &Element| matches!(&*verb.name, "Dial" | "Record" | "Start" | "Connect");
        self.event["congested"] == true
            && (self.leg(leg_name).program.verbs.front()).is_some_and(adds_callbacks)
    }

    /// Removes the nouns whose text no command would accept, each with a warning.
    fn remove_invalid_nouns(&mut self, leg_name: &str, verb: &mut Element) {
        if matches!(&*verb.name, "Dial" | "Refer" | "Connect" | "Start") {
            verb.children
                .retain(|noun| match self.check_noun(leg_name, &verb.name, noun) {
                    Ok(()) => true,
                    Err(reason) => {
                        self.warn(noun.diagnostic(&format!("{reason}; skipping it")));
                        false
                    }
                });
        }
    }

    /// Checks a noun by validating the command that it would become.
    fn check_noun(&mut self, leg_name: &str, verb: &str, noun: &Element) -> Result<(), String> {
        let command = match &*noun.name {
            "Conference" => json!({"conference": {"name": room_name(&noun.text)}}),
            "Stream" => {
                json!({"stream": {"url": noun.get("url"), "parameters": noun.parameters()}})
            }
            CONVERSATION_RELAY => json!({"conversation": conversation::command_arguments(noun)}),
            "Recording" => return Ok(()),
            "Queue" => return self.queue_note(leg_name, noun).map(drop),
            _ => {
                self.target(leg_name, noun, "url", "method")?;
                let to = Destination::of(self.settings, noun)?;
                let command = if verb == "Refer" { "transfer" } else { "dial" };
                json!({command: {"to": to.target, "headers": to.headers}})
            }
        };

        // An error starts with the index and the name of the command. They are removed, because
        // they mean nothing to the author of the document.
        check_commands(&json!([command]).to_string())
            .map_err(|reason| reason.splitn(3, ": ").last().unwrap_or_default().to_owned())
    }

    /// Starts a verb. An error is the reason why it cannot run, which fails the document.
    fn start_verb(&mut self, leg_name: &str, verb: Element) -> Result<(), String> {
        match &*verb.name {
            "Dial" if verb.children.is_empty() => self.fail_dial(leg_name, &verb),
            "Refer" | "Connect" | "Start" if verb.children.is_empty() => {
                self.defer(leg_name, Activity::Next);
            }
            "Say" | "Play" | "Gather" => self.start_prompts(leg_name, verb)?,
            "Pause" => self.start_pause(leg_name, &verb),
            "Redirect" => {
                let is_get = verb.get("method") == Some("GET");
                let target = Target::resolve(&self.leg(leg_name).program.url, &verb.text, is_get)?;
                self.fetch(leg_name, Fetch::of(target));
            }
            "Reject" if self.leg(leg_name).answered_at.is_none() => self.reject(leg_name, &verb),
            "Record" => self.run_record_verb(leg_name, verb)?,
            "Dial" if verb.children[0].name == "Conference" => {
                self.start_conference(leg_name, verb)?;
            }
            "Dial" => self.start_dial(leg_name, verb)?,
            "Enqueue" => self.start_enqueue(leg_name, verb)?,
            "Leave" => self.leave_queue(leg_name, QueueResult::Leave),
            "Refer" => self.start_refer(leg_name, verb)?,
            "Connect" => self.connect_stream(leg_name, verb)?,
            "Start" | "Stop" => self.run_background_verb(leg_name, verb),
            // This is `Hangup`, or `Reject` after the answer.
            _ => self.hang_up(leg_name),
        }
        Ok(())
    }

    fn start_pause(&mut self, leg_name: &str, verb: &Element) {
        if self.leg(leg_name).answered_at.is_none() {
            self.command_for(leg_name, "ring", json!({}));
        }

        let seconds = verb.number("length").unwrap_or(1);
        let leg = self.leg(leg_name);
        leg.activity = Activity::Next;
        if seconds > 0 {
            leg.reset_loop_detection();
        }
        self.set_timer(leg_name, Some(seconds));
    }

    fn reject(&mut self, leg_name: &str, verb: &Element) {
        let is_busy = verb.get("reason") == Some("busy");
        if is_busy {
            "busy".clone_into(&mut self.leg(leg_name).status);
        }

        let status = if is_busy { 486 } else { 404 };
        self.command(json!({"reject": {"status": status}}));
        self.hang_up(leg_name);
    }

    /// Returns the `CallStatus` of a leg that has ended, with the SIP `code` if it has failed.
    fn final_status(&mut self, leg_name: &str, code: Option<u64>) -> &'static str {
        let cause = self.event_text("cause");
        let leg = self.leg(leg_name);
        match code {
            Some(486 | 600 | 603) => "busy",
            Some(408 | 480 | 487) => "no-answer",
            Some(_) => "failed",
            None if leg.answered_at.is_some() => "completed",
            None if leg.status == "busy" => "busy",
            None if matches!(cause, "cancelled" | "rejected") => "no-answer",
            None => "canceled",
        }
    }

    /// Returns when the event occurred. It may have waited for the response to an earlier request.
    pub(crate) fn event_time(&self) -> u64 {
        self.now
            .saturating_sub(self.event["ago_ms"].as_u64().unwrap_or(0))
    }

    /// Handles `left` and `failed`.
    fn on_ended(&mut self, leg_name: &str) {
        // `Connect` counts a leg as answered while it still waits for its bot.
        if self.event_text("cause") == "cancelled" {
            self.leg(leg_name).answered_at = None;
        }

        let code = self.event["status"].as_u64();
        let status = self.final_status(leg_name, code);

        match self.leg(leg_name).activity.clone() {
            // The leg is gone, so `fetch` turns a deferred `action` request into a callback.
            Activity::Fetch(fetch) => self.fetch(leg_name, fetch),
            Activity::Dial(_) => self.on_parent_ended(leg_name),
            _ => {}
        }
        self.end_enqueue(leg_name);

        // The timer without a prefix is the one that resumes the leg.
        let timers = ["", DIAL_LIMIT_TIMER, LEG_LIMIT_TIMER]
            .map(|kind| (format!("{kind}{leg_name}"), Value::Null));
        self.command(json!({"timer": Value::from_iter(timers)}));

        let ended_at = self.event_time();
        let leg = self.leg(leg_name);
        leg.ended_at = Some(ended_at);
        leg.activity = Activity::Ending;
        leg.program = Program::default();

        if let Some(answered_at) = leg.answered_at {
            self.report_detection(leg_name, "unknown", ended_at.saturating_sub(answered_at));
        }
        self.report_leg_end(leg_name, status, code);
        self.on_callee_ended(leg_name);

        // The ended leg stays in the session only for the REST API, which does not read these
        // fields.
        let leg = self.leg(leg_name);
        leg.callback = None;
        leg.fallback = None;
        leg.options_at_answer = None;
        leg.detection = None;
        self.forget_oldest_ended_leg();
    }

    /// Sends a leg's last status callback, and stores its REST resource if there is storage.
    fn report_leg_end(&mut self, leg_name: &str, status: &str, code: Option<u64>) {
        let now = self.now;
        let leg = self.leg(leg_name);
        let seconds = leg.duration(now);
        let mut extra_params = params([
            ("CallDuration", &seconds.to_string()),
            ("Duration", &seconds.div_ceil(60).to_string()),
        ]);
        extra_params.append(&mut leg.recording_params);
        extra_params.extend(code.map(|code| ("SipResponseCode".to_owned(), code.to_string())));
        self.update_status(leg_name, status, "completed", extra_params);

        if self.settings.has_storage && self.leg(leg_name).dialled_queue.is_none() {
            let account_sid = &self.settings.account_sid;
            let leg = &self.session.legs[leg_name];
            let resource = leg.resource(account_sid, self.event_text("call"), leg_name);
            self.queue_effect(Effect::Archive(resource));
        }
    }

    /// Removes the dialled leg that ended longest ago, if more than [`ENDED_LEGS_MAX`] have ended.
    fn forget_oldest_ended_leg(&mut self) {
        let ended = self
            .session
            .legs
            .iter()
            .filter(|(name, leg)| leg.ended_at.is_some() && *name != FIRST_LEG);
        if ended.clone().count() <= ENDED_LEGS_MAX {
            return;
        }

        if let Some((oldest, _)) = ended.min_by_key(|(_, leg)| leg.ended_at) {
            let oldest = oldest.clone();
            self.session.legs.remove(&oldest);
        }
    }
}
