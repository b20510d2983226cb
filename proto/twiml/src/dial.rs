//! Creates the legs of a call: the incoming leg, the callees of `Dial`, and transfers by `Refer`.
//!
//! A `Dial` rings all its nouns (`Number`, `Sip`, `Client`) at once, or one after the other with
//! `sequential`. Each becomes a *callee* leg, whose parent is the leg that runs the `Dial`. The
//! first callee that is ready is bridged to the parent, and the others are hung up.
//!
//! Normally the `dial` command itself joins the two legs. A `Dial` is *screened* if a noun has
//! `url` or `sendDigits`: the callee then runs those verbs first, the parent gets ringback
//! meanwhile, and a separate `join` command follows.
//!
//! The `Dial` ends when its bridged callee ends, or when no callee is left. Its `action` is then
//! requested with `DialCallStatus`. Four methods take part in that:
//! - `request_dial_end` hangs the callees up, and the `Dial` continues until their events arrive.
//! - `tear_down_dial` stops what the `Dial` has started, and does not request the `action`.
//! - `finish_dial` calls `tear_down_dial`, and continues with the `action` or the next verb.
//! - `on_parent_ended` calls `finish_dial` when the parent itself has ended.

use serde_json::{Value, json};

use crate::destination::{Destination, caller_uri, is_custom_header, is_uri};
use crate::document::Element;
use crate::interpreter::{DIAL_LIMIT_TIMER, Interpreter, LEG_LIMIT_TIMER, Settings};
use crate::recording::OUTBOUND_API;
use crate::requests::WithoutAction;
use crate::session::{Activity, Callback, Dialling, Fetch, Leg, Program};
use crate::sid::{self, FIRST_LEG, RecordingName};
use crate::webhook::{Params, Target, params};

/// For how long `hangupOnStar` waits for a digit, in seconds.
const STAR_WAIT_S: u64 = 86_400;
/// The default `timeLimit` of a `Dial`, in seconds.
const TIME_LIMIT_DEFAULT_S: u64 = 14_400;
/// The number of dialled legs after which a `Dial` fails. The numbers that remain in a `u16`
/// suffice for the nouns of those that have started.
const LEGS_MAX: u16 = 65_000;

/// The result of dialling the next nouns of a `Dial`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DialProgress {
    /// At least one new callee is being dialled.
    Dialled,
    /// No noun is left, or the leg is not running a `Dial`.
    NothingToDial,
    /// A noun is invalid. Those before it have been dialled.
    InvalidNoun,
}

/// A leg that a noun is about to dial.
struct Callee {
    leg: Leg,
    /// The arguments of its `dial` command that follow from the noun and the verb.
    arguments: Value,
}

/// Returns how Twilio names the party with this URI: by its number, or else by the URI.
fn party_name(settings: &Settings, uri: &str) -> String {
    let has_user = uri.contains('@') || uri.starts_with("tel:");
    if has_user
        && let Some((_, rest)) = uri.split_once(':')
        && let Some(user) = rest.split(['@', ';']).next()
        && let Some(number) = settings.number(&user.replace("%2B", "+").replace("%2b", "+"))
    {
        return number;
    }

    uri.to_owned()
}

/// Returns for how many seconds the callees of this `Dial` ring.
pub(crate) fn ring_s(verb: &Element) -> u64 {
    verb.number("timeout").unwrap_or(30)
}

/// Returns a verb that sends these DTMF digits.
pub(crate) fn play_digits(digits: &str) -> Element {
    Element::new("Play", "").with_attribute("digits", digits)
}

/// Returns a verb that continues with the document at `target`.
pub(crate) fn redirect_to(target: &Target) -> Element {
    Element::new("Redirect", &target.url).with_attribute("method", target.method())
}

/// Returns a header's name as Twilio spells it, with a capital at the start of each word.
fn capitalise(name: &str) -> String {
    let mut capitalised = String::new();
    let mut starts_word = true;
    for character in name.chars() {
        capitalised.push(if starts_word {
            character.to_ascii_uppercase()
        } else {
            character
        });
        starts_word = character == '-';
    }

    capitalised.replace("-To-User", "-to-User")
}

/// Returns the parameters that only an incoming call has.
fn incoming_params(settings: &Settings, event: &Value) -> Params {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let diversion = event["headers"]["diversion"]
        .as_str()
        .and_then(|header| header.split(['<', '>']).nth(1));
    let optional = [
        ("CallerName", text(&event["from_name"])),
        (
            "ForwardedFrom",
            diversion.map(|uri| party_name(settings, uri)),
        ),
        ("SipCallId", text(&event["call_id"])),
    ];
    let mut all: Params = optional
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect();

    for (name, value) in event["headers"].as_object().into_iter().flatten() {
        if is_custom_header(name)
            && let Some(value) = text(value)
        {
            all.push((format!("SipHeader_{}", capitalise(name)), value));
        }
    }
    all
}

impl Interpreter<'_> {
    /// Creates the first leg of an incoming call, and schedules the request for its first document.
    pub(crate) fn on_incoming(&mut self) {
        let settings = self.settings;
        let [from, uri, to] =
            ["from", "uri", "to"].map(|field| party_name(settings, self.event_text(field)));

        // A trunk may put its account's name into the Request-URI, and the number into To. So one
        // of the application's numbers ranks first, any other number second, and the Request-URI
        // wins a tie.
        let rank = |text: &str| {
            (
                settings.own_number(text).is_some(),
                settings.number(text).is_some(),
            )
        };
        let to = if rank(&to) > rank(&uri) { to } else { uri };

        let (voice, fallback, status) = match settings.own_number(&to) {
            Some(own) => (&own.voice, &own.fallback, &own.status),
            None => (&settings.voice, &settings.fallback, &settings.status),
        };

        *self.leg(FIRST_LEG) = Leg {
            from,
            to: settings
                .own_number(&to)
                .map_or(to, |own| own.number.clone()),
            caller_id: self.event_text("from").to_owned(),
            direction: "inbound".to_owned(),
            status: "ringing".to_owned(),
            details: incoming_params(settings, self.event),
            created_at: self.now,
            fallback: fallback.clone(),
            callback: status.clone().map(|target| Callback {
                target,
                events: "completed".to_owned(),
            }),
            ..Leg::default()
        };

        // The request is deferred to the next event, so that the call's record has the leg by the
        // time the application looks the call up in the REST API.
        self.defer(FIRST_LEG, Activity::Fetch(Fetch::of(voice.clone())));
    }

    /// Returns the leg's `Dial`, if it is running one.
    fn dialling(&mut self, leg_name: &str) -> Option<&mut Dialling> {
        match &mut self.session.legs.get_mut(leg_name)?.activity {
            Activity::Dial(dialling) => Some(dialling),
            _ => None,
        }
    }

    /// Builds the callee for a noun of this leg's `Dial`.
    fn prepare_callee(
        &mut self,
        leg_name: &str,
        verb: &Element,
        noun: &Element,
    ) -> Result<Callee, String> {
        let destination = Destination::of(self.settings, noun)?;
        let caller_id = verb.get("callerId").filter(|id| !id.is_empty());
        let from = caller_id
            .map(|id| caller_uri(self.settings, id))
            .transpose()?;

        let url = self.target(leg_name, noun, "url", "method")?;
        let digits = noun.get("sendDigits").map(play_digits);
        let verbs = digits
            .into_iter()
            .chain(url.as_ref().map(redirect_to))
            .collect();
        let callback = self.callback(leg_name, noun, "statusCallback", "completed");

        let (detection, detect) = self.detection_of_noun(leg_name, noun).unzip();

        let created_at = self.now;
        let caller_id =
            caller_id.map(|id| self.settings.number(id).unwrap_or_else(|| id.to_owned()));

        let parent = self.leg(leg_name);
        let leg = Leg {
            from: caller_id.unwrap_or(parent.from.clone()),
            to: destination.name,
            caller_id: from.unwrap_or(parent.caller_id.clone()),
            direction: "outbound-dial".to_owned(),
            created_at,
            parent: Some(leg_name.to_owned()),
            is_callee: true,
            program: Program {
                url: parent.program.url.clone(),
                verbs,
            },
            callback,
            detection,
            ..Leg::default()
        };

        let ring_s = ring_s(verb);
        let mut arguments =
            json!({"to": destination.target, "headers": destination.headers, "ring_s": ring_s});
        if let Some(detect) = detect {
            arguments["detect"] = detect;
        }
        Ok(Callee { leg, arguments })
    }

    /// Runs a `Dial` whose nouns are numbers, SIP URIs or clients, or whose noun is a queue.
    pub(crate) fn start_dial(&mut self, leg_name: &str, verb: Element) -> Result<(), String> {
        // An invalid `action` fails the verb now, before anything is dialled.
        self.resolve_action(leg_name, &verb)?;

        if verb
            .get("record")
            .is_some_and(|mode| mode.starts_with("record") || mode == "true")
        {
            self.check_recording(leg_name, &verb)?;
        }

        let caller_id = verb.get("callerId").filter(|id| !id.is_empty());
        if let Some(Err(reason)) = caller_id.map(|id| caller_uri(self.settings, id)) {
            self.warn(verb.diagnostic(&reason));
            self.fail_dial(leg_name, &verb);
            return Ok(());
        }

        if self.session.last_leg_number >= LEGS_MAX {
            self.warn(verb.diagnostic(&format!("the call has dialled {LEGS_MAX} legs")));
            self.fail_dial(leg_name, &verb);
            return Ok(());
        }

        let has_verbs = |noun: &Element| {
            noun.get("sendDigits").is_some() || noun.get("url").is_some_and(|url| !url.is_empty())
        };
        // The `url` of a `Queue` runs in the call of the dequeued caller.
        let is_screened = verb.children[0].name != "Queue" && verb.children.iter().any(has_verbs);

        if !verb.flag("answerOnBridge", false) && self.leg(leg_name).answered_at.is_none() {
            self.command_for(leg_name, "answer", json!({}));
            self.mark_answered(leg_name);
        }

        self.leg(leg_name).activity = Activity::Dial(Dialling {
            verb,
            is_screened,
            bridged: None,
            recording: None,
        });

        if is_screened {
            self.play_ringback(leg_name);
        }
        self.dial_next(leg_name);
        Ok(())
    }

    /// Ends a `Dial` that has nothing to dial.
    pub(crate) fn fail_dial(&mut self, leg_name: &str, verb: &Element) {
        // The timer is not running. Cancelling it only adds a command to this event's response.
        // `finish_verb` then defers the `action` or the next verb to a separate event.
        self.set_timer(&format!("{DIAL_LIMIT_TIMER}{leg_name}"), None);
        let extra_params = params([("DialCallStatus", "failed"), ("DialBridged", "false")]);
        self.finish_verb(leg_name, verb, extra_params, WithoutAction::NextVerb);
    }

    /// Gives the parent of a screened `Dial` ringback: a tone if it is answered, and otherwise a
    /// provisional response. The tone is started again each time it ends, unless it has failed.
    pub(crate) fn play_ringback(&mut self, leg_name: &str) {
        let is_screened = self
            .dialling(leg_name)
            .is_some_and(|dialling| dialling.is_screened);
        let is_needed = is_screened && self.event_text("why") != "failed";
        let answered_at = self.leg(leg_name).answered_at;
        if !is_needed {
            return;
        }

        match answered_at {
            Some(_) => self.command_for(leg_name, "play", json!("tone:ringing")),
            None => self.command_for(leg_name, "ring", json!({})),
        }
    }

    /// Dials the remaining nouns, or with `sequential` the first of them.
    fn dial_next(&mut self, leg_name: &str) -> DialProgress {
        let Some(dialling) = self.dialling(leg_name) else {
            return DialProgress::NothingToDial;
        };

        let remaining = dialling.verb.children.len();
        let count = if dialling.verb.flag("sequential", false) {
            remaining.min(1)
        } else {
            remaining
        };
        let nouns = Vec::from_iter(dialling.verb.children.drain(..count));
        let verb = dialling.verb.clone();
        let is_screened = dialling.is_screened;

        for noun in &nouns {
            let dialled = if noun.name == "Queue" {
                self.dial_queue(leg_name, &verb, noun)
            } else {
                self.prepare_callee(leg_name, &verb, noun)
                    .map(|callee| self.dial_callee(leg_name, callee, is_screened))
            };
            if dialled.is_err() {
                return DialProgress::InvalidNoun;
            }
        }

        if nouns.is_empty() {
            DialProgress::NothingToDial
        } else {
            DialProgress::Dialled
        }
    }

    /// Names a callee, adds it to the session and emits its `dial` command.
    fn dial_callee(&mut self, parent_name: &str, callee: Callee, is_screened: bool) {
        let Callee { leg, mut arguments } = callee;
        self.session.last_leg_number += 1;
        let callee_name = sid::leg_name(self.session.last_leg_number);
        arguments["as"] = json!(callee_name);

        // If the `dial` command has no `from`, the callee gets the caller's From header, including
        // its display name and its privacy. That works only if the same command joins the callee to
        // the incoming leg.
        let parent = self.leg(parent_name);
        let inherits_from =
            !is_screened && parent.direction == "inbound" && leg.caller_id == parent.caller_id;
        if !inherits_from {
            let from = Some(&leg.caller_id).filter(|id| is_uri(id) && id.contains(':'));
            arguments["from"] = json!(from);
        }

        if !is_screened {
            arguments["join"] = json!(parent_name);
            // `keep` lets the parent outlive the callee, so that it can run its next verbs.
            arguments["keep"] = json!(parent_name);
            arguments["early_media"] = json!(parent.answered_at.is_none());
        }

        self.command(json!({"dial": arguments}));
        self.note_target_author(parent_name);
        self.add_note(parent_name, &format!("dialled {} as {callee_name}", leg.to));
        *self.leg(&callee_name) = leg;
        self.update_status(&callee_name, "initiated", "initiated", Vec::new());
    }

    /// Handles `answered` for a dialled leg: starts its time limit and recording, then its verbs.
    pub(crate) fn on_answered(&mut self, leg_name: &str) {
        self.mark_answered(leg_name);
        self.note_dequeued_caller(leg_name);
        if let Some(options) = self.leg(leg_name).options_at_answer.take() {
            self.set_timer(
                &format!("{LEG_LIMIT_TIMER}{leg_name}"),
                options.number("timeLimit"),
            );
            if let Err(reason) = self.start_dial_recording(leg_name, &options, OUTBOUND_API) {
                self.warn(reason);
            }
        }

        let leg = self.leg(leg_name);
        if leg.room.is_some() {
            self.start_participant_options(leg_name);
        } else if leg.is_redirected {
            let verbs = std::mem::take(&mut leg.program.verbs);
            self.replace_verbs(leg_name, verbs.into());
        } else if leg.is_callee && leg.program.verbs.is_empty() {
            // A callee without verbs counts as bridged, even if it has hung up since.
            self.bridge(leg_name);
        } else {
            self.start_after_detection(leg_name);
        }
    }

    /// Bridges a callee that has answered and has run its own verbs.
    pub(crate) fn bridge(&mut self, callee: &str) {
        let leg_name = &self.leg(callee).parent.clone().unwrap_or_default();
        let Some(dialling) = self
            .dialling(leg_name)
            .filter(|dialling| dialling.bridged.is_none())
        else {
            // The `Dial` has ended, or another callee was faster.
            return self.hang_up(callee);
        };

        dialling.bridged = Some(callee.to_owned());
        let Dialling {
            verb, is_screened, ..
        } = dialling.clone();

        if is_screened {
            self.command_for(leg_name, "stop", json!({"what": "play"}));
            self.command(json!({"join": [leg_name, callee], "keep": leg_name}));
        }
        for other in self.session.callees(leg_name) {
            if other != callee {
                self.hang_up(&other);
            }
        }

        self.leg(callee).activity = Activity::Passive;
        self.mark_answered(leg_name);
        self.leg(leg_name).reset_loop_detection();
        self.start_dial_limits(leg_name, &verb);

        let recording = self
            .start_dial_recording(leg_name, &verb, "DialVerb")
            .ok()
            .flatten();
        if let Some(dialling) = self.dialling(leg_name) {
            dialling.recording = recording;
        }
    }

    /// Starts `timeLimit` and `hangupOnStar`.
    pub(crate) fn start_dial_limits(&mut self, leg_name: &str, verb: &Element) {
        let limit = verb.number("timeLimit").unwrap_or(TIME_LIMIT_DEFAULT_S);
        self.set_timer(&format!("{DIAL_LIMIT_TIMER}{leg_name}"), Some(limit));
        self.await_star(leg_name, verb);
    }

    /// Collects the next digit, if the `Dial` has `hangupOnStar`.
    pub(crate) fn await_star(&mut self, leg_name: &str, verb: &Element) {
        if verb.flag("hangupOnStar", false) {
            self.collect_one_digit(leg_name);
        }
    }

    fn collect_one_digit(&mut self, leg_name: &str) {
        self.command_for(
            leg_name,
            "collect",
            json!({"max": 1, "first_s": STAR_WAIT_S}),
        );
    }

    /// Cancels the `timeLimit` timer and the digit collection of `hangupOnStar`.
    pub(crate) fn stop_dial_limits(&mut self, leg_name: &str, verb: &Element) {
        self.set_timer(&format!("{DIAL_LIMIT_TIMER}{leg_name}"), None);
        if verb.flag("hangupOnStar", false) {
            self.command_for(leg_name, "stop", json!({"what": "collect"}));
        }
    }

    /// Handles a digit that `hangupOnStar` has collected. A `*` ends the `Dial`.
    pub(crate) fn on_dial_digit(&mut self, leg_name: &str) {
        let is_in_dial = self.leg(leg_name).room.is_some() || self.dialling(leg_name).is_some();
        if !is_in_dial {
            return;
        }

        if self.event_text("digits") == "*" {
            self.request_dial_end(leg_name);
        } else {
            self.collect_one_digit(leg_name);
        }
    }

    /// Hangs up the callees, or makes the leg leave its conference. The `Dial` itself ends later,
    /// when the resulting events arrive.
    pub(crate) fn request_dial_end(&mut self, leg_name: &str) {
        if self.leg(leg_name).room.is_some() {
            self.command_for(leg_name, "stop", json!({"what": "conference"}));
        }
        for callee in self.session.callees(leg_name) {
            self.hang_up(&callee);
        }
    }

    /// Hangs up the callees of the leg's `Dial`, and stops its time limit, ringback and recording.
    /// Returns the state of the `Dial`, or `None` if the leg is not running one.
    pub(crate) fn tear_down_dial(&mut self, leg_name: &str) -> Option<Dialling> {
        let dialling = self.dialling(leg_name)?.clone();
        for callee in self.session.callees(leg_name) {
            self.leg(&callee).is_callee = false;
            self.hang_up(&callee);
        }

        self.stop_dial_limits(leg_name, &dialling.verb);
        if dialling.is_screened {
            self.command_for(leg_name, "stop", json!({"what": "play"}));
        }
        if let Some(recording) = &dialling.recording
            && self.has_dialog(leg_name)
        {
            self.command_for(
                leg_name,
                "stop",
                json!({"what": "record", "name": recording}),
            );
        }
        Some(dialling)
    }

    /// Ends the leg's `Dial` with the outcome of this callee.
    fn finish_dial(&mut self, leg_name: &str, callee: &str) {
        let Some(dialling) = self.tear_down_dial(leg_name) else {
            return;
        };

        let now = self.event_time();
        let is_bridged = dialling.bridged.as_deref() == Some(callee);
        let leg = &self.session.legs[callee];

        let status = match &*leg.status {
            _ if is_bridged => "completed",
            // The callee has answered, but has ended before the bridge, as when its screening
            // document hangs up.
            "completed" => "no-answer",
            status if leg.ended_at.is_some() => status,
            _ => "canceled",
        };
        let has_rung = status == "no-answer" && now >= leg.created_at + 1_000;

        let mut extra_params = self.callee_params(callee, status);
        extra_params.extend(params([
            ("DialCallStatus", status),
            ("DialBridged", &is_bridged.to_string()),
        ]));
        if is_bridged {
            extra_params.push(("DialCallDuration".into(), leg.duration(now).to_string()));
        }
        if let Some(recording) = dialling.recording.as_deref().and_then(RecordingName::parse) {
            extra_params.extend(self.recording_params(&recording.sid));
        }

        // The `Dial` has taken time, so a document that dials again is not a redirect loop.
        if has_rung {
            self.leg(leg_name).reset_loop_detection();
        }
        self.finish_verb(
            leg_name,
            &dialling.verb,
            extra_params,
            WithoutAction::NextVerb,
        );
    }

    /// Finishes the `Dial` of a leg that has itself ended, with the outcome of the bridged callee
    /// or else of any remaining callee.
    pub(crate) fn on_parent_ended(&mut self, leg_name: &str) {
        let bridged = self
            .dialling(leg_name)
            .and_then(|dialling| dialling.bridged.clone());
        if let Some(callee) = bridged.or(self.session.callees(leg_name).pop()) {
            self.finish_dial(leg_name, &callee);
        }
    }

    /// Removes a callee from its parent's `Dial`, because the callee has ended or the REST API has
    /// given it other verbs. The `Dial` then continues with other callees, or finishes.
    pub(crate) fn on_callee_ended(&mut self, callee: &str) {
        let leg = self.leg(callee);
        let Some(leg_name) = &leg.parent.clone() else {
            return;
        };
        if !leg.is_callee {
            return;
        }
        leg.is_callee = false;

        let Some(dialling) = self.dialling(leg_name) else {
            return;
        };
        let is_over = match dialling.bridged.clone() {
            Some(bridged) => bridged == callee,
            // Another callee may still answer.
            None if !self.session.callees(leg_name).is_empty() => false,
            // The parent has hung up, so no further noun is dialled.
            None if !self.has_dialog(leg_name) => true,
            // A sequential `Dial` continues with its next noun.
            None => self.dial_next(leg_name) != DialProgress::Dialled,
        };

        if is_over {
            self.finish_dial(leg_name, callee);
        }
    }

    /// Runs a `Refer`, which answers the leg and sends it a REFER.
    pub(crate) fn start_refer(&mut self, leg_name: &str, verb: Element) -> Result<(), String> {
        // An invalid `action` fails the verb now, before the REFER is sent.
        self.resolve_action(leg_name, &verb)?;
        let destination = Destination::of(self.settings, &verb.children[0])?;

        self.command_for(leg_name, "answer", json!({}));
        self.command_for(
            leg_name,
            "transfer",
            json!({"to": destination.target, "headers": destination.headers}),
        );
        self.note_target_author(leg_name);

        self.mark_answered(leg_name);
        self.leg(leg_name).activity = Activity::Await(verb);
        Ok(())
    }

    /// Ends a `Refer`, and maps the transfer's final SIP status to `ReferCallStatus`.
    pub(crate) fn on_referred(&mut self, leg_name: &str, verb: &Element) {
        let code = self.event["status"].as_u64();
        let status = match code {
            Some(200..300) => "in-progress",
            Some(486 | 600 | 603) => "busy",
            Some(408 | 480) => "no-answer",
            Some(487) => "canceled",
            _ => "failed",
        };

        let mut extra_params = params([("ReferCallStatus", status)]);
        extra_params
            .extend(code.map(|code| ("NotifySipResponseCode".to_owned(), code.to_string())));
        self.finish_verb(leg_name, verb, extra_params, WithoutAction::NextVerb);
    }
}
