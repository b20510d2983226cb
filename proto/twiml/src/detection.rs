//! Detects a machine for `MachineDetection` in the REST API, and for `machineDetection` of `Number`
//! and `Sip`. Both become the argument `detect` of a `dial` command.
//!
//! A call that the REST API has created runs its document only after the result, unless it has
//! `AsyncAmd`. Every other detection runs beside the leg's verbs, and reports to a callback.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::document::Element;
use crate::form::{Form, INVALID_PARAMETER, Invalid};
use crate::interpreter::Interpreter;
use crate::session::Activity;
use crate::webhook::{Effect, Target, params};

/// The parameters of the REST API, separated by spaces.
pub(crate) const DETECTION_PARAMS: &str = "MachineDetection MachineDetectionTimeout \
    MachineDetectionSpeechThreshold MachineDetectionSpeechEndThreshold \
    MachineDetectionSilenceTimeout AsyncAmd AsyncAmdStatusCallback AsyncAmdStatusCallbackMethod \
    AmdStatusCallback AmdStatusCallbackMethod";
const MESSAGE_END: &str = "DetectMessageEnd";
/// Stands for the detection in the activity of a leg that waits for its result.
const AWAITED: &str = "MachineDetection";

/// A numeric option: its name after `MachineDetection`, the argument of `detect`, its range, and
/// its units per second.
type Threshold = (&'static str, &'static str, RangeInclusive<u64>, f64);
const THRESHOLDS: [Threshold; 4] = [
    ("Timeout", "max_s", 3..=59, 1.0),
    ("SpeechThreshold", "speech_s", 1_000..=6_000, 1e3),
    ("SpeechEndThreshold", "pause_s", 500..=5_000, 1e3),
    ("SilenceTimeout", "silence_s", 2_000..=10_000, 1e3),
];

/// A leg's detection that has no result yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Detection {
    /// Whether the leg's verbs wait for the result.
    delays_verbs: bool,
    callback: Option<Target>,
}

/// Returns the argument `detect`. `option` gives the value of each name after `MachineDetection`.
/// As at Twilio, a number outside its range is moved into it.
fn detect_argument(option: impl Fn(&str) -> Option<String>) -> Option<Value> {
    let mut argument = json!({"message_end": option("")?.eq_ignore_ascii_case(MESSAGE_END)});
    for (suffix, name, range, units) in THRESHOLDS {
        if let Some(number) = option(suffix).and_then(|text| text.parse::<u64>().ok()) {
            argument[name] = json!(number.clamp(*range.start(), *range.end()) as f64 / units);
        }
    }
    Some(argument)
}

impl Detection {
    /// Returns the detection that the form of a new call requests, and the argument `detect`.
    pub(crate) fn of_form(form: &Form) -> Result<Option<(Self, Value)>, Invalid> {
        let is_valid = |mode: &str| {
            ["Enable", MESSAGE_END]
                .iter()
                .any(|known| known.eq_ignore_ascii_case(mode))
        };
        if !form.get("MachineDetection").is_none_or(is_valid) {
            let reason = "MachineDetection must be Enable or DetectMessageEnd";
            return Err((INVALID_PARAMETER, reason.to_owned()));
        }
        for (suffix, ..) in THRESHOLDS {
            form.number(&format!("MachineDetection{suffix}"), u32::MAX.into())?;
        }

        let of_call = form.target("AsyncAmdStatusCallback", "AsyncAmdStatusCallbackMethod")?;
        let of_participant = form.target("AmdStatusCallback", "AmdStatusCallbackMethod")?;
        let detection = Self {
            delays_verbs: form.flag("AsyncAmd") != Some(true),
            callback: of_call.or(of_participant),
        };

        let option = |suffix: &str| {
            form.get(&format!("MachineDetection{suffix}"))
                .map(str::to_owned)
        };
        // At Twilio, `SendDigits` turns the detection off.
        let argument = detect_argument(option).filter(|_| form.get("SendDigits").is_none());
        Ok(argument.map(|argument| (detection, argument)))
    }
}

impl Interpreter<'_> {
    /// Returns the detection that a noun of this leg's `Dial` requests, and the argument `detect`.
    pub(crate) fn detection_of_noun(
        &mut self,
        leg_name: &str,
        noun: &Element,
    ) -> Option<(Detection, Value)> {
        let option = |suffix: &str| {
            noun.get(&format!("machineDetection{suffix}"))
                .map(str::to_owned)
        };
        let argument = detect_argument(option).filter(|_| noun.get("sendDigits").is_none())?;
        let detection = Detection {
            delays_verbs: false,
            callback: self.optional_target(
                leg_name,
                noun,
                "amdStatusCallback",
                "amdStatusCallbackMethod",
            ),
        };
        Some((detection, argument))
    }

    /// Starts the verbs of a leg that has answered, unless they wait for its detection.
    pub(crate) fn start_after_detection(&mut self, leg_name: &str) {
        let leg = self.leg(leg_name);
        match &leg.detection {
            Some(detection) if detection.delays_verbs => {
                leg.activity = Activity::Await(Element::new(AWAITED, ""));
            }
            _ => self.run_next_verb(leg_name),
        }
    }

    /// Stores and reports the result of the leg's detection, if that has none yet.
    pub(crate) fn report_detection(&mut self, leg_name: &str, answered_by: &str, ms: u64) {
        let leg = self.leg(leg_name);
        let Some(detection) = leg.detection.take() else {
            return;
        };

        leg.details.extend(params([("AnsweredBy", answered_by)]));
        self.add_note(leg_name, &format!("answered by {answered_by}"));
        if let Some(target) = &detection.callback {
            let duration = params([("MachineDetectionDuration", &ms.to_string())]);
            self.queue_effect(Effect::Callback(
                self.request_of(leg_name, target, duration),
            ));
        }
    }

    /// Handles `detected`.
    pub(crate) fn on_detected(&mut self, leg_name: &str) {
        let ms = self.event["ms"].as_u64().unwrap_or(0);
        self.report_detection(leg_name, self.event_text("answered_by"), ms);
        if matches!(&self.leg(leg_name).activity, Activity::Await(verb) if verb.name == AWAITED) {
            self.run_next_verb(leg_name);
        }
    }
}
