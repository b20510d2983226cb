//! The messages for speech recognition and transcription (SIP.md S12.1).
//!
//! To recognise live speech, a call opens a listen-only stream with [`SpeechOptions`]. The stream's
//! host finds an utterance, sends it to the recogniser and reports each [`SpeechStage`]. To
//! transcribe a recording, the call runs a task with a [`TranscriptionJob`] for each piece, and
//! gets a [`TranscribedPart`].

use serde::{Deserialize, Serialize};

use super::commands::RecordingDelivery;
use crate::common::is_default;

/// The task that takes a [`TranscriptionJob`] and returns a [`TranscribedPart`], both in JSON.
pub const TRANSCRIBE: &str = "media-transcribe";
/// The size limit of the text of one utterance, or of one part of a recording.
pub const TEXT_MAX: usize = 8 * 1024;
/// The size limit of [`SpeechOptions::hints`].
pub const HINTS_MAX: usize = 2 * 1024;
/// The error of an application without a recogniser.
pub const NO_RECOGNISER: &str = "the application has no `stt_url`";

/// Returns whether this has the form of a language tag (RFC 5646), or of a locale such as `en_US`.
#[must_use]
pub fn is_language(tag: &str) -> bool {
    tag.split(['-', '_']).enumerate().all(|(index, subtag)| {
        let mut bytes = subtag.bytes();
        match (index, subtag.len()) {
            (0, 2..=8) => bytes.all(|byte| byte.is_ascii_alphabetic()),
            (1..=3, 1..=8) => bytes.all(|byte| byte.is_ascii_alphanumeric()),
            _ => false,
        }
    })
}

/// How a host recognises the speech of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SpeechOptions {
    /// Identifies the application's `collect` command within its call. It is 0 while the stream is
    /// idle.
    pub number: u32,
    /// The language tag, unless the application's default applies.
    pub language: Option<String>,
    /// The expected phrases, with commas between them.
    pub hints: String,
    /// The pause that ends an utterance.
    pub pause_ms: u64,
    /// Whether this stream replaces an earlier one, which may have received the start of an
    /// utterance.
    pub is_renewed: bool,
    /// Whether a prompt is playing, whose echo must not count as speech.
    pub is_prompted: bool,
    /// Whether a prompt has ended just before the `collect`, so that its echo may still arrive.
    #[serde(skip_serializing_if = "is_default")]
    pub follows_prompt: bool,
}

/// A recogniser's result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Transcript {
    /// It is empty if there was no speech.
    pub text: String,
    /// From 0 to 1.
    pub confidence: Option<serde_json::Number>,
}

/// The progress of a stream's recognition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SpeechStage {
    /// Audio was lost, and the host discards speech until a pause.
    Settling,
    /// The host waits for speech.
    Waiting,
    /// An utterance is being spoken or recognised.
    Speaking,
    /// The `collect` has its result.
    Done(Transcript),
}

/// The transcription of one upload.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TranscriptionJob {
    /// The application's name.
    pub app: String,
    /// The recording's name.
    pub name: String,
    /// The upload's number.
    pub number: u32,
    /// The upload's location, which still has its audio. It is empty without audio.
    pub place: String,
    /// Whether the upload is the recording's last.
    pub(crate) is_last: bool,
    /// The language tag, unless the application's default applies.
    pub language: Option<String>,
    /// The first sample of the next part. With `None`, the task deletes the saved audio.
    pub offset: Option<u64>,
    /// The call's age from which the audio is transcribed although it is not uploaded. `None` if
    /// only the upload provides that audio.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) waits_until_ms: Option<u64>,
}

impl TranscriptionJob {
    /// Returns the job that transcribes this upload from its start.
    pub(crate) fn of_delivery(delivery: RecordingDelivery, language: Option<String>) -> Self {
        Self {
            app: delivery.app,
            name: delivery.name,
            number: delivery.number,
            place: delivery.place,
            is_last: delivery.is_last,
            language,
            offset: Some(0),
            waits_until_ms: None,
        }
    }
}

/// The result of a [`TranscriptionJob`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TranscribedPart {
    /// The text of the part.
    pub text: String,
    /// Why the rest of the upload has no text.
    pub error: Option<String>,
    /// The first sample of the next part, if there is one.
    pub next_offset: Option<u64>,
}
