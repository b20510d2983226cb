//! Creates the calls and the conference participants that the REST API requests.
//!
//! A request becomes the body of callring's own `POST /v1/calls`, with a prepared [`Session`] as
//! the call's state. A participant is such a call, with a generated `<Dial><Conference>` document.

use quick_xml::escape::escape;
use serde_json::{Value, json};

use crate::destination::{Destination, caller_uri};
use crate::detection::{DETECTION_PARAMS, Detection};
use crate::dial::{play_digits, redirect_to};
use crate::form::{Form, INVALID_PARAMETER, INVALID_URL, Invalid};
use crate::interpreter::{Interpreter, Settings};
use crate::session::{Leg, Program, Session};
use crate::sid::FIRST_LEG;
use crate::vocabulary::{ROOM_CHARS_MAX, is_dtmf};

/// The name of the timer event that reports the end of a call's wait for its trunk.
const DIALLED_TIMER: &str = "dialled";

/// Twilio's error codes.
const NO_TO: u32 = 21_201;
const INVALID_DIGITS: u32 = 21_206;
const INVALID_TO: u32 = 21_211;
const INVALID_FROM: u32 = 21_212;
const NO_FROM: u32 = 21_213;

/// The parameters of a new call that have an effect.
const CALL_PARAMS: &str = "To From Url Method Twiml ApplicationSid FallbackUrl \
                      FallbackMethod StatusCallback StatusCallbackMethod StatusCallbackEvent \
                      Timeout TimeLimit SendDigits CallerId Record \
                      RecordingChannels RecordingTrack RecordingStatusCallback \
                      RecordingStatusCallbackMethod RecordingStatusCallbackEvent";
/// The parameters of a new participant, each with the attribute of `Conference` that it sets.
const PARTICIPANT_PARAMS: [(&str, &str); 16] = [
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

/// Returns the body of `POST /v1/calls` that starts the call of this form at `now`.
///
/// # Errors
/// Twilio's error code and a message.
pub fn new_call(settings: &Settings, form: &Form, now: u64) -> Result<Value, Invalid> {
    let to = form
        .get("To")
        .ok_or((NO_TO, "No 'To' number is specified".to_owned()))?;
    let from = form
        .get("From")
        .ok_or((NO_FROM, "No 'From' number is specified".to_owned()))?;
    let destination =
        Destination::parse(settings, to).map_err(|reason| (INVALID_TO, format!("To: {reason}")))?;
    let caller_id = caller_uri(settings, form.get("CallerId").unwrap_or(from))
        .map_err(|reason| (INVALID_FROM, format!("From: {reason}")))?;

    let mut warnings = form.unsupported_warnings(&format!("{CALL_PARAMS} {DETECTION_PARAMS}"));
    let application_verbs = form
        .get("ApplicationSid")
        .map(|_| vec![redirect_to(&settings.voice)]);
    let verbs = form
        .verbs(&mut warnings)?
        .or(application_verbs)
        .ok_or((INVALID_URL, "Url or Twiml is required".to_owned()))?;

    let digits = form.get("SendDigits");
    if !is_dtmf(digits.unwrap_or_default()) {
        return Err((
            INVALID_DIGITS,
            "SendDigits may have only 0 to 9, *, #, A to D, w and W".to_owned(),
        ));
    }
    if form.flag("Record") == Some(true) && !settings.has_storage {
        return Err((
            INVALID_PARAMETER,
            "Record needs `storage` in [app.NAME]".to_owned(),
        ));
    }

    let (detection, detect) = Detection::of_form(form)?.unzip();
    let leg = Leg {
        from: settings.number(from).unwrap_or_else(|| from.to_owned()),
        to: destination.name,
        caller_id: caller_id.clone(),
        direction: "outbound-api".to_owned(),
        status: "queued".to_owned(),
        detection,
        created_at: now,
        program: Program {
            url: String::new(),
            verbs: digits.map(play_digits).into_iter().chain(verbs).collect(),
        },
        fallback: form.target("FallbackUrl", "FallbackMethod")?,
        callback: form.callback()?,
        options_at_answer: Some(form.call_options()?),
        ..Leg::default()
    };

    let session = Session {
        legs: [(FIRST_LEG.to_owned(), leg)].into(),
        warnings,
        ..Session::default()
    };

    let ring_s = form.number("Timeout", 600)?.unwrap_or(60);
    let mut order = json!({
        "to": destination.target, "as": FIRST_LEG, "from": caller_id,
        "headers": destination.headers, "ring_s": ring_s, "state": session,
    });
    if let Some(detect) = detect {
        order["detect"] = detect;
    }
    Ok(order)
}

/// Like [`new_call`], for the form of a new participant of the room with this name.
///
/// # Errors
/// Twilio's error code and a message.
pub fn new_participant(
    settings: &Settings,
    room: &str,
    form: &Form,
    now: u64,
) -> Result<Value, Invalid> {
    if room.chars().count() > ROOM_CHARS_MAX || room.trim().is_empty() {
        return Err((
            INVALID_PARAMETER,
            "a conference needs a name of at most 128 characters".to_owned(),
        ));
    }

    let mut attributes = String::new();
    for (field, name) in PARTICIPANT_PARAMS {
        if let Some(value) = form.joined(field) {
            attributes += &format!(" {name}=\"{}\"", escape(value));
        }
    }
    let room = escape(room);
    let twiml =
        format!("<Response><Dial><Conference{attributes}>{room}</Conference></Dial></Response>");

    let mut call_form = form.clone();
    call_form.0.retain(|(name, _)| {
        PARTICIPANT_PARAMS.iter().all(|(field, _)| field != name)
            && !["Coaching", "EarlyMedia", "SendDigits", "Url", "Twiml"].contains(&&**name)
    });
    call_form.0.push(("Twiml".to_owned(), twiml));

    let mut request = new_call(settings, &call_form, now)?;
    request["state"]["early_media"] = json!(form.flag("EarlyMedia") != Some(false));
    Ok(request)
}

impl Interpreter<'_> {
    /// Handles an event of a call that the REST API has created, and whose status is still
    /// `queued`. It stays so while the call waits for its trunk. A new conference participant runs
    /// its `<Dial><Conference>` at once, so that it waits in the room while its endpoint rings.
    pub(crate) fn on_created(&mut self) {
        // The wait also ends when the call is cancelled or expires, and then no INVITE is sent.
        let is_granted =
            self.event_text("event") == "timer" && self.event_text("name") == DIALLED_TIMER;
        let awaits_trunk = self.session.awaits_trunk || self.event["is_queued"] == true;
        self.session.awaits_trunk = awaits_trunk && !is_granted;
        if !self.session.awaits_trunk {
            self.update_status(FIRST_LEG, "initiated", "initiated", Vec::new());
        }

        if let Some(has_early_media) = self.session.early_media.take() {
            self.output.early_media = has_early_media.then(|| FIRST_LEG.to_owned());
            self.run_next_verb(FIRST_LEG);
        }
    }
}
