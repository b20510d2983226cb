//! Applies the REST API's updates to a running call.
//!
//! The API sends an [`Update`] to the call as a signal. An update hangs a leg up, replaces its
//! verbs, changes its options as a conference participant, or controls one of its recordings.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::document::Element;
use crate::form::{Form, Invalid};
use crate::interpreter::{Interpreter, LEG_LIMIT_TIMER};
use crate::session::Activity;
use crate::sid::digest;

/// The parameters that update a call, and those that update a participant.
const UPDATE_CALL: &str = "Url Method Twiml Status FallbackUrl FallbackMethod StatusCallback \
                           StatusCallbackMethod TimeLimit";
const UPDATE_PARTICIPANT: &str = "Muted Hold HoldUrl HoldMethod AnnounceUrl AnnounceMethod \
                                  Coaching CallSidToCoach EndConferenceOnExit";
/// The maximum `TimeLimit`, in seconds.
const TIME_LIMIT_MAX_S: u64 = 86_400;

/// An update of one leg. A signal has it in the field `twilio`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Update {
    /// The leg's name.
    #[serde(default)]
    pub leg: String,
    /// The parameters for the call or the participant.
    pub form: Form,
    /// The legs whose pending requests to the application this update aborts. The call's event
    /// queue reads this field as soon as the signal arrives, before the interpreter gets it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interrupts: Vec<String>,
    /// An update of a recording. It has a separate form, because a `Status` in `form` is a request
    /// to hang up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recording: Option<RecordingUpdate>,
    /// Whether it has come through a listener that other machines can reach. Its documents then
    /// dial only what `dial_to` lists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_from_network: bool,
    /// Whether the call rejects it if the leg's stream has just lost its host. It is set for a
    /// hang-up that the stream's bot may have sent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_guarded: bool,
    /// Whether the call rejects it unless the leg waits in a queue, from which no other update is
    /// about to take it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_queue_member: bool,
}

/// Starts a recording, or with `Status` changes it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RecordingUpdate {
    /// Its SID.
    pub sid: String,
    /// The parameters.
    pub form: Form,
}

impl Update {
    /// Returns the update in the body of a signal, if it has one.
    #[must_use]
    pub fn of_signal(body: &Value) -> Option<Self> {
        Self::deserialize(&body["twilio"]).ok()
    }

    /// Returns the body of its signal.
    #[must_use]
    pub fn to_signal(&self) -> Value {
        json!({"twilio": self})
    }

    /// Returns whether the update changes more than the options of a conference participant. Its
    /// sender then needs the right to place calls.
    #[must_use]
    pub fn changes_call(&self) -> bool {
        self.form.updates_call() || self.recording.is_some() || !self.interrupts.is_empty()
    }
}

impl Form {
    /// Returns whether this form has a parameter that updates the call itself, as opposed to a
    /// conference participant. Such an update can give the call a new document, which can dial.
    #[must_use]
    pub fn updates_call(&self) -> bool {
        UPDATE_CALL
            .split_whitespace()
            .any(|name| self.get(name).is_some())
    }

    /// Returns whether this update ends the leg's current verb, by hanging the leg up or by giving
    /// it a new document.
    #[must_use]
    pub fn interrupts(&self, is_answered: bool) -> bool {
        match self.get("Status") {
            Some(status) => status == "completed" || !is_answered,
            None => self.get("Url").or(self.get("Twiml")).is_some(),
        }
    }
}

/// Checks the form of an update of a call or a participant.
///
/// # Errors
/// Twilio's error code and a message.
pub fn check_update(form: &Form) -> Result<(), Invalid> {
    form.verbs(&mut Vec::new())?;
    form.callback()?;
    form.number("TimeLimit", TIME_LIMIT_MAX_S)?;
    for name in ["FallbackUrl", "HoldUrl", "AnnounceUrl"] {
        form.target(name, "")?;
    }
    form.choice("Status", &["completed", "canceled"]).map(drop)
}

impl Interpreter<'_> {
    /// Applies an update from the REST API.
    pub(crate) fn on_signal(&mut self, body: &Value) {
        let exists = |leg: &str| self.has_dialog(leg) && self.session.legs.contains_key(leg);
        let Some(update) = Update::of_signal(body).filter(|update| exists(&update.leg)) else {
            let warning = "a signal is not an update of a leg that exists, and is ignored";
            return self.warn(warning.to_owned());
        };

        let leg_name = &*update.leg;
        let form = &update.form;
        self.add_note(leg_name, "updated through the REST API");
        if let Some(recording) = &update.recording {
            return self.update_recording(leg_name, recording);
        }

        let mut warnings =
            form.unsupported_warnings(&format!("{UPDATE_CALL} {UPDATE_PARTICIPANT}"));
        // The REST API has rejected an invalid form, with `check_update`.
        let verbs = form.verbs(&mut warnings).unwrap_or_default();
        for warning in warnings {
            self.warn(warning);
        }
        self.update_leg_options(leg_name, form);

        let has_document = verbs.is_some() || form.get("FallbackUrl").is_some();
        self.leg(leg_name).has_client_document |= update.is_from_network && has_document;

        match (form.get("Status"), verbs) {
            (Some(status), _) => self.hang_up_for_status(leg_name, status),
            (None, Some(verbs)) => {
                self.reseed_tokens(leg_name);
                self.replace_verbs(leg_name, verbs);
            }
            (None, None) => self.update_participant(leg_name, form),
        }
    }

    /// Applies `TimeLimit`, `FallbackUrl` and `StatusCallback`. A missing or invalid parameter
    /// leaves its option unchanged.
    fn update_leg_options(&mut self, leg_name: &str, form: &Form) {
        if let Ok(Some(seconds)) = form.number("TimeLimit", TIME_LIMIT_MAX_S) {
            self.limit_time(leg_name, seconds);
        }

        let leg = self.leg(leg_name);
        if let Ok(Some(fallback)) = form.target("FallbackUrl", "FallbackMethod") {
            leg.fallback = Some(fallback);
        }
        if let Ok(Some(callback)) = form.callback() {
            leg.callback = Some(callback);
        }
    }

    /// Hangs a leg up for an update with this `Status`.
    fn hang_up_for_status(&mut self, leg_name: &str, status: &str) {
        let leg = self.leg(leg_name);
        let is_answered = leg.answered_at.is_some();
        let is_between_verbs = matches!(leg.activity, Activity::Next | Activity::Fetch(_));

        // `canceled` applies only to a leg that is still ringing.
        if status == "canceled" && is_answered {
            return;
        }

        if is_answered && !is_between_verbs {
            // Unlike `hang_up`, this keeps the activity, so that the running verb reports its end.
            self.command_for(leg_name, "hangup", json!({}));
        } else {
            self.hang_up(leg_name);
        }
    }

    /// Restarts the numbers in the leg's idempotency tokens from the update's ID.
    ///
    /// During a network partition, two nodes may run the same call, and may apply the update after
    /// different numbers of requests. Restarting the count gives both nodes the same tokens
    /// afterwards.
    fn reseed_tokens(&mut self, leg_name: &str) {
        if let Some(id) = self.event["signal_id"].as_str() {
            // Only 31 bits are used, so that later increments do not overflow the `u32`.
            self.leg(leg_name).token_number = (digest(id) >> 33) as u32;
        }
    }

    /// Ends a leg this many seconds after its answer.
    fn limit_time(&mut self, leg_name: &str, seconds: u64) {
        let now = self.now;
        let leg = self.leg(leg_name);
        if let Some(options) = &mut leg.options_at_answer {
            options
                .attributes
                .insert("timeLimit".to_owned(), seconds.to_string());
        } else {
            let remaining = seconds.saturating_sub(leg.duration(now));
            self.set_timer(&format!("{LEG_LIMIT_TIMER}{leg_name}"), Some(remaining));
        }
    }

    /// Stops the leg's current verb without requesting its `action`, and runs `verbs` instead.
    pub(crate) fn replace_verbs(&mut self, leg_name: &str, verbs: Vec<Element>) {
        // A dialled leg that is still ringing only stores the verbs. Its `answered` event, which
        // may already be queued behind this update, starts them.
        let leg = self.leg(leg_name);
        let is_ringing = leg.direction != "inbound" && leg.answered_at.is_none();
        if leg.is_callee && !is_ringing {
            // This ends the bridge, so that the caller's `Dial` can end without the callee.
            self.command_for(leg_name, "hold", json!({}));
            self.on_callee_ended(leg_name);
        }

        self.tear_down_dial(leg_name);
        self.abandon_enqueue(leg_name);
        if let Some(room) = self.leg(leg_name).room.take() {
            self.leave_room(leg_name, room);
            self.command_for(leg_name, "stop", json!({"what": "conference"}));
        }

        match self.leg(leg_name).activity.clone() {
            Activity::Record(_, recording) => {
                self.command_for(
                    leg_name,
                    "stop",
                    json!({"what": "record", "name": recording}),
                );
            }
            Activity::Await(verb) if verb.name == "Connect" => {
                self.command_for(leg_name, "stop", json!({"what": "stream"}));
            }
            _ => {}
        }

        let leg = self.leg(leg_name);
        leg.program.verbs = verbs.into();
        leg.reset_loop_detection();
        leg.is_redirected = is_ringing;
        if !is_ringing {
            self.command_for(leg_name, "stop", json!({"what": "collect"}));
            self.command_for(leg_name, "stop", json!({"what": "play"}));
            self.defer(leg_name, Activity::Next);
        }
    }
}
