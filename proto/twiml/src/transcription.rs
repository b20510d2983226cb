//! Assembles the transcription of a `Record`, stores it and sends its callback.
//!
//! The text arrives in parts, each in a `transcribed` event. The session accumulates the parts
//! until an event is marked as the last.

use callring_apps::speech::TEXT_MAX;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::document::Element;
use crate::interpreter::Interpreter;
use crate::resource::complete_resource;
use crate::sid::{RecordingName, leg_name, transcription_sid};
use crate::webhook::{API_VERSION, Effect, Target, date, params};

/// A transcription whose last part has not arrived.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Transcription {
    callback: Option<Target>,
    /// The `RecordingDuration`.
    pub(crate) duration: String,
    text: String,
    has_failed: bool,
}

/// Returns whether a `Record` requests a transcription.
pub(crate) fn is_requested(verb: &Element) -> bool {
    verb.flag("transcribe", verb.get("transcribeCallback").is_some())
}

impl Interpreter<'_> {
    /// Adds an empty transcription for the recording with this name, to which later `transcribed`
    /// events append their text.
    pub(crate) fn await_transcription(&mut self, leg: &str, verb: &Element, recording: &str) {
        let transcription = Transcription {
            callback: self.optional_target(leg, verb, "transcribeCallback", ""),
            ..Transcription::default()
        };
        self.session
            .transcriptions
            .insert(recording.to_owned(), transcription);
    }

    pub(crate) fn on_transcribed(&mut self) {
        let name = self.event_text("name");
        let Some(mut transcription) = self.session.transcriptions.remove(name) else {
            return;
        };

        let joined = format!("{} {}", transcription.text, self.event_text("text"));
        let joined = joined.trim();
        if joined.len() > TEXT_MAX {
            self.warn("a transcription is cut at 8 KiB".to_owned());
        }
        transcription.text = joined[..joined.floor_char_boundary(TEXT_MAX)].to_owned();
        transcription.has_failed |= self.event["error"].is_string();

        if self.event["last"] == true
            && let Some(recording) = RecordingName::parse(name)
        {
            self.report_transcription(&recording, &transcription);
        } else {
            self.session
                .transcriptions
                .insert(name.to_owned(), transcription);
        }
    }

    fn report_transcription(&mut self, recording: &RecordingName, transcription: &Transcription) {
        let base = &self.settings.api_url;
        let account = &self.settings.account_sid;
        let sid = transcription_sid(&recording.sid);
        let status = if transcription.has_failed {
            "failed"
        } else {
            "completed"
        };

        let base_fields = json!({
            "sid": sid,
            "recording_sid": recording.sid,
            "status": status,
            "duration": transcription.duration,
            "transcription_text": transcription.text,
            "date_created": date(self.now),
        });
        self.queue_effect(Effect::Archive(complete_resource(account, base_fields)));

        let Some(target) = &transcription.callback else {
            return;
        };

        let url = format!("{base}/{API_VERSION}/Accounts/{account}/Transcriptions/{sid}");
        let leg = leg_name(recording.leg);
        let mut extra_params = self.recording_params(&recording.sid);
        extra_params.extend(params([
            ("CallSid", &self.sid(&leg)),
            ("TranscriptionSid", &sid),
            ("TranscriptionStatus", status),
            ("TranscriptionText", &transcription.text),
            ("TranscriptionType", "fast"),
            ("TranscriptionUrl", &url),
        ]));
        self.queue_effect(Effect::Callback(self.request_of(
            &leg,
            target,
            extra_params,
        )));
    }
}
