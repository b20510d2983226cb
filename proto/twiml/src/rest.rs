//! The forms and resources of the REST API's calls.

use quick_xml::escape::escape;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use url::form_urlencoded;

use crate::dial::{Destination, caller_uri, first_verbs};
use crate::document::{Element, parse};
use crate::interpreter::{Interpreter, Settings};
use crate::session::{Activity, Callback, Leg, Program, Room, Session};
use crate::sid::{FIRST_LEG, call_sid, leg_number};
use crate::webhook::{API_VERSION, Params, Target, date};

/// The parameters of a new call that have an effect.
const CREATE: &str = "To From Url Method Twiml ApplicationSid FallbackUrl FallbackMethod StatusCallback \
                      StatusCallbackMethod StatusCallbackEvent Timeout TimeLimit SendDigits CallerId Record \
                      RecordingChannels RecordingStatusCallback RecordingStatusCallbackMethod RecordingStatusCallbackEvent";
/// Those that update a call, and those that update a participant.
const UPDATE_CALL: &str = "Url Method Twiml Status FallbackUrl FallbackMethod StatusCallback \
                           StatusCallbackMethod TimeLimit";
const UPDATE_PARTICIPANT: &str = "Muted Hold HoldUrl HoldMethod AnnounceUrl AnnounceMethod \
                                  Coaching CallSidToCoach EndConferenceOnExit";
/// The parameters of a new participant, each with the attribute of `Conference` that it sets.
const PARTICIPANT: [(&str, &str); 16] = [
    ("Muted", "muted"),
    ("Beep", "beep"),
    ("Label", "participantLabel"),
    ("StartConferenceOnEnter", "startConferenceOnEnter"),
    ("EndConferenceOnExit", "endConferenceOnExit"),
    ("WaitUrl", "waitUrl"),
    ("WaitMethod", "waitMethod"),
    ("MaxParticipants", "maxParticipants"),
    ("CallSidToCoach", "coach"),
    ("ConferenceRecord", "record"),
    ("ConferenceStatusCallback", "statusCallback"),
    ("ConferenceStatusCallbackMethod", "statusCallbackMethod"),
    ("ConferenceStatusCallbackEvent", "statusCallbackEvent"),
    (
        "ConferenceRecordingStatusCallback",
        "recordingStatusCallback",
    ),
    (
        "ConferenceRecordingStatusCallbackMethod",
        "recordingStatusCallbackMethod",
    ),
    (
        "ConferenceRecordingStatusCallbackEvent",
        "recordingStatusCallbackEvent",
    ),
];

/// Twilio's error code and a message.
type Invalid = (u32, String);

/// The parameters of a request to the REST API.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Form(pub Params);

impl Form {
    /// Decodes a body or a query.
    #[must_use]
    pub fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    /// Returns the update in the body of a signal, if it has one.
    #[must_use]
    pub fn of_signal(body: &Value) -> Option<Self> {
        Self::deserialize(&body["twilio"]["form"]).ok()
    }

    /// Returns whether this update changes more than a participant. It can then give the call a
    /// document, which can dial.
    #[must_use]
    pub fn updates_call(&self) -> bool {
        UPDATE_CALL
            .split_whitespace()
            .any(|name| self.get(name).is_some())
    }

    /// Returns the first value of a parameter, unless it is empty.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(own, value)| own == name && !value.is_empty())
            .map(|(_, value)| &**value)
    }

    /// Returns a boolean parameter.
    #[must_use]
    pub fn flag(&self, name: &str) -> Option<bool> {
        self.get(name)
            .map(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Returns all values of a parameter, separated by spaces.
    fn joined(&self, name: &str) -> Option<String> {
        let values = Vec::from_iter(
            self.0
                .iter()
                .filter(|(own, _)| own == name)
                .map(|(_, value)| &**value),
        );
        (!values.is_empty()).then(|| values.join(" "))
    }

    fn number(&self, name: &str, max: u64) -> Result<Option<u64>, Invalid> {
        let parse = |text: &str| text.parse().ok().filter(|one| (1..=max).contains(one));
        let invalid = || (20_001, format!("{name} must be a number from 1 to {max}"));
        self.get(name)
            .map(|text| parse(text).ok_or_else(invalid))
            .transpose()
    }

    fn target(&self, url: &str, method: &str) -> Result<Option<Target>, Invalid> {
        let is_get = self
            .get(method)
            .is_some_and(|one| one.eq_ignore_ascii_case("GET"));
        let target = self
            .get(url)
            .map(|one| Target::resolve("", one, is_get))
            .transpose();
        target.map_err(|reason| (21_205, format!("{url}: {reason}")))
    }

    fn callback(&self) -> Result<Option<Callback>, Invalid> {
        let events = self
            .joined("StatusCallbackEvent")
            .unwrap_or("completed".into());
        Ok(self
            .target("StatusCallback", "StatusCallbackMethod")?
            .map(|target| Callback { target, events }))
    }

    /// Returns the verbs that `Url` or `Twiml` gives, and adds their warnings.
    fn verbs(&self, warnings: &mut Vec<String>) -> Result<Option<Vec<Element>>, Invalid> {
        if let Some(Target { url, is_get }) = self.target("Url", "Method")? {
            return Ok(Some(first_verbs(None, Some(&url), is_get)));
        }
        let document = self
            .get("Twiml")
            .map(|text| parse(text.as_bytes()))
            .transpose();
        let document = document.map_err(|reason| (12_100, format!("Twiml: {reason}")))?;
        Ok(document.map(|one| {
            warnings.extend(one.warnings);
            one.verbs
        }))
    }

    fn ignored(&self, known: &str) -> Vec<String> {
        let unknown = self
            .0
            .iter()
            .filter(|(name, _)| known.split_whitespace().all(|one| one != name));
        unknown
            .take(8)
            .map(|(name, _)| format!("the parameter {name:.64} is not supported, and is ignored"))
            .collect()
    }

    /// Returns the attributes of a `Dial` that have the meaning of this form's recording and limit.
    fn call_options(&self) -> Result<Element, Invalid> {
        let is_dual = self.get("RecordingChannels") == Some("dual");
        let mode = if is_dual {
            "record-from-answer-dual"
        } else {
            "true"
        };
        let callback = self.target("RecordingStatusCallback", "RecordingStatusCallbackMethod")?;
        let attributes = [
            (
                "timeLimit",
                self.number("TimeLimit", 86_400)?.map(|one| one.to_string()),
            ),
            (
                "record",
                self.flag("Record")
                    .filter(|one| *one)
                    .map(|_| mode.to_owned()),
            ),
            (
                "recordingStatusCallbackMethod",
                callback
                    .as_ref()
                    .filter(|one| one.is_get)
                    .map(|_| "GET".to_owned()),
            ),
            ("recordingStatusCallback", callback.map(|one| one.url)),
            (
                "recordingStatusCallbackEvent",
                self.joined("RecordingStatusCallbackEvent"),
            ),
        ];
        let attributes = attributes
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value?)));
        Ok(Element {
            attributes: attributes.collect(),
            ..Element::default()
        })
    }
}

/// Returns the body of `POST /v1/calls` that starts the call of this form at `now`.
///
/// # Errors
/// Twilio's error code and a message.
pub fn new_call(settings: &Settings, form: &Form, now: u64) -> Result<Value, Invalid> {
    let to = form
        .get("To")
        .ok_or((21_201, "No 'To' number is specified".to_owned()))?;
    let from = form
        .get("From")
        .ok_or((21_213, "No 'From' number is specified".to_owned()))?;
    let destination =
        Destination::parse(settings, to).map_err(|reason| (21_211, format!("To: {reason}")))?;
    let caller_id = caller_uri(settings, form.get("CallerId").unwrap_or(from));
    let caller_id = caller_id.map_err(|reason| (21_212, format!("From: {reason}")))?;
    let (mut warnings, voice) = (form.ignored(CREATE), &settings.voice);
    let default = form
        .get("ApplicationSid")
        .map(|_| first_verbs(None, Some(&voice.url), voice.is_get));
    let verbs = form
        .verbs(&mut warnings)?
        .or(default)
        .ok_or((21_205, "Url or Twiml is required".to_owned()))?;
    let digits = form.get("SendDigits");
    if !digits
        .unwrap_or_default()
        .chars()
        .all(|one| "0123456789*#ABCDwW".contains(one))
    {
        return Err((
            21_206,
            "SendDigits may have only 0 to 9, *, #, A to D, w and W".to_owned(),
        ));
    }
    if form.flag("Record") == Some(true) && !settings.has_storage {
        return Err((20_001, "Record needs `storage` in [app.NAME]".to_owned()));
    }
    let leg = Leg {
        from: from.to_owned(),
        to: destination.name,
        caller_id: caller_id.clone(),
        direction: "outbound-api".to_owned(),
        status: "queued".to_owned(),
        details: Vec::from_iter(
            form.get("MachineDetection")
                .map(|_| ("AnsweredBy".into(), "unknown".into())),
        ),
        created_at: now,
        program: Program {
            url: String::new(),
            verbs: first_verbs(digits, None, false)
                .into_iter()
                .chain(verbs)
                .collect(),
        },
        fallback: form.target("FallbackUrl", "FallbackMethod")?,
        callback: form.callback()?,
        on_answer: Some(form.call_options()?),
        ..Leg::default()
    };
    let session = Session {
        legs: [(FIRST_LEG.to_owned(), leg)].into(),
        warnings,
        ..Session::default()
    };
    let ring_s = form.number("Timeout", 600)?.unwrap_or(60);
    Ok(json!({
        "to": destination.target, "as": FIRST_LEG, "from": caller_id, "headers": destination.headers,
        "ring_s": ring_s, "state": session,
    }))
}

/// Turns the form of a new participant into that of a call that enters the room.
#[must_use]
pub fn participant_form(room: &str, mut form: Form) -> Form {
    let attribute =
        |(field, name): &(&str, &str)| Some(format!(" {name}=\"{}\"", escape(form.joined(field)?)));
    let attributes = String::from_iter(PARTICIPANT.iter().filter_map(attribute));
    form.0.retain(|(name, _)| {
        PARTICIPANT.iter().all(|(field, _)| field != name)
            && !["Coaching", "Url", "Twiml"].contains(&&**name)
    });
    let twiml = format!(
        "<Response><Dial><Conference{attributes}>{}</Conference></Dial></Response>",
        escape(room)
    );
    form.0.push(("Twiml".to_owned(), twiml));
    form
}

/// Checks the form of an update, which a call gets as `{"twilio": {"leg": …, "form": …}}`.
///
/// # Errors
/// Twilio's error code and a message.
pub fn check_update(form: &Form) -> Result<(), Invalid> {
    form.verbs(&mut Vec::new())?;
    form.callback()?;
    form.number("TimeLimit", 86_400)?;
    for name in ["FallbackUrl", "HoldUrl", "AnnounceUrl"] {
        form.target(name, "")?;
    }
    match form.get("Status") {
        None | Some("completed" | "canceled") => Ok(()),
        Some(_) => Err((20_001, "Status must be completed or canceled".to_owned())),
    }
}

pub(crate) fn resource(account_sid: &str, key: &str, (name, leg): (&str, &Leg)) -> Value {
    let sid = call_sid(key, leg_number(name));
    let path = format!("/{API_VERSION}/Accounts/{account_sid}/Calls/{sid}");
    let detail = |wanted: &str| {
        leg.details
            .iter()
            .find(|(name, _)| name == wanted)
            .map(|(_, value)| value)
    };
    let status = if leg.status == "initiated" {
        "queued"
    } else {
        &leg.status
    };
    json!({
        "sid": sid, "account_sid": account_sid, "api_version": API_VERSION, "parent_call_sid": leg.parent_sid(key),
        "from": leg.from, "from_formatted": leg.from, "to": leg.to, "to_formatted": leg.to,
        "direction": leg.direction, "status": status,
        "date_created": date(leg.created_at),
        "date_updated": date(leg.ended_at.or(leg.answered_at).unwrap_or(leg.created_at)),
        "start_time": leg.answered_at.map(date), "end_time": leg.ended_at.map(date),
        "duration": leg.ended_at.map(|at| leg.duration(at).to_string()),
        "answered_by": detail("AnsweredBy"), "caller_name": detail("CallerName"), "forwarded_from": detail("ForwardedFrom"),
        "phone_number_sid": null, "group_sid": null, "trunk_sid": null, "queue_time": "0",
        "stir_verstat": null, "price": null, "price_unit": "USD",
        "uri": format!("{path}.json"), "subresource_uris": {"recordings": format!("{path}/Recordings.json")},
    })
}

/// Returns the resource of each leg in the state of the call with this key.
#[must_use]
pub fn call_resources(account_sid: &str, key: &str, state: &Value) -> Vec<Value> {
    let session = Session::deserialize(state).unwrap_or_default();
    session
        .legs
        .iter()
        .map(|(name, leg)| resource(account_sid, key, (name, leg)))
        .collect()
}

/// Returns the resource of a leg in that state as the participant of a conference, if it is one.
#[must_use]
pub fn participant_resource(
    account_sid: &str,
    (key, name): (&str, &str),
    state: &Value,
) -> Option<Value> {
    let session = Session::deserialize(state).ok()?;
    let leg = session.legs.get(name)?;
    let dialled = || {
        leg.program
            .verbs
            .iter()
            .flat_map(|verb| &verb.children)
            .find(|one| one.name == "Conference")
    };
    let (room, sid) = (leg.room.as_ref(), call_sid(key, leg_number(name)));
    let noun = room.and_then(Room::noun).or_else(dialled)?;
    let conference = room.map(Room::sid);
    let path = format!(
        "/{API_VERSION}/Accounts/{account_sid}/Conferences/{}",
        conference.as_ref().unwrap_or(&noun.text)
    );
    Some(json!({
        "account_sid": account_sid, "call_sid": sid, "conference_sid": conference, "label": noun.get("participantLabel"),
        "muted": noun.flag("muted", false), "hold": room.is_some_and(|one| one.is_held),
        "coaching": noun.get("coach").is_some(), "call_sid_to_coach": noun.get("coach"),
        "start_conference_on_enter": noun.flag("startConferenceOnEnter", true),
        "end_conference_on_exit": noun.flag("endConferenceOnExit", false),
        "status": room.map_or("queued", |_| "connected"), "queue_time": "0",
        "date_created": date(leg.created_at), "date_updated": date(leg.answered_at.unwrap_or(leg.created_at)),
        "uri": format!("{path}/Participants/{sid}.json"),
    }))
}

impl Interpreter<'_> {
    /// Applies an update from the REST API.
    pub(crate) fn on_signal(&mut self, body: &Value) {
        let name = body["twilio"]["leg"].as_str().unwrap_or_default();
        let Some(form) = Form::of_signal(body)
            .filter(|_| self.is_present(name) && self.session.legs.contains_key(name))
        else {
            return self
                .warn("a signal is not an update of a leg that exists, and is ignored".to_owned());
        };
        self.note(name, "updated through the REST API");
        let mut warnings = form.ignored(&format!("{UPDATE_CALL} {UPDATE_PARTICIPANT}"));
        let verbs = form.verbs(&mut warnings).unwrap_or_default();
        warnings.into_iter().for_each(|one| self.warn(one));
        if let Ok(Some(seconds)) = form.number("TimeLimit", 86_400) {
            let (now, leg) = (self.now, self.leg(name));
            let left = seconds.saturating_sub(leg.duration(now));
            self.set_timer(&format!("end {name}"), Some(left));
        }
        let leg = self.leg(name);
        leg.fallback = form
            .target("FallbackUrl", "FallbackMethod")
            .unwrap_or_default()
            .or(leg.fallback.take());
        leg.callback = form.callback().unwrap_or_default().or(leg.callback.take());
        match (form.get("Status"), verbs) {
            (Some("canceled"), _) if leg.answered_at.is_some() => {}
            // The leg's verb still reports its end.
            (Some(_), _) if leg.answered_at.is_some() => {
                self.command_for(name, "hangup", json!({}));
            }
            (Some(_), _) => self.hang_up(name),
            (None, Some(verbs)) => self.replace_verbs(name, verbs),
            (None, None) => _ = self.update_participant(name, &form),
        }
    }

    /// Interrupts a leg's verb, whose action is not requested, and runs these instead.
    fn replace_verbs(&mut self, name: &str, verbs: Vec<Element>) {
        let is_dialled = self.event["legs"][name] == "dialing";
        if self.leg(name).is_callee && !is_dialled {
            // This ends the bridge, so that the caller's `Dial` can end without the callee.
            self.command_for(name, "hold", json!({}));
            self.on_callee_ended(name);
        }
        self.stop_dial(name);
        if let Some(room) = self.leg(name).room.take() {
            self.leave_room(name, room);
            self.command_for(name, "stop", json!({"what": "conference"}));
        }
        match self.leg(name).activity.clone() {
            Activity::Record(_, recording) => {
                self.command_for(name, "stop", json!({"what": "record", "name": recording}));
            }
            Activity::Await(verb) if verb.name == "Connect" => {
                self.command_for(name, "stop", json!({"what": "stream"}));
            }
            _ => {}
        }
        let leg = self.leg(name);
        (leg.program.verbs, leg.requests) = (verbs.into(), 0);
        if !is_dialled {
            self.command_for(name, "stop", json!({"what": "collect"}));
            self.command_for(name, "stop", json!({"what": "play"}));
            self.defer(name, Activity::Next);
        }
    }
}
