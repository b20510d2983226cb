//! The stored form of a recording.
//!
//! A [`Recording`] is stored in two pieces. [`StoredRecording`] is part of the state's original
//! postcard layout, so the order and the types of its fields are frozen. The recording of a leg has
//! both pieces in the JSON extension, so the field names of both are JSON keys. A new field goes
//! into [`RecordingExtension`].

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::common::{Ms, is_default};
use crate::media::commands::LegAudio;
use crate::media::ivr::{Recording, SilenceLimit, TranscriptionOptions};

/// The fields of a [`Recording`] in the positional layout.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct StoredRecording<'a> {
    name: Cow<'a, str>,
    take: Option<u32>,
    party: u32,
    end: Cow<'a, str>,
    max: Ms,
    began: Option<Ms>,
}

impl<'a> StoredRecording<'a> {
    pub(super) fn of(recording: &'a Recording) -> Self {
        Self {
            name: Cow::Borrowed(&recording.name),
            take: recording.part,
            party: recording.party,
            end: Cow::Borrowed(&recording.end_digits),
            max: recording.max_length,
            began: recording.began_at,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) const fn has_begun(&self) -> bool {
        self.began.is_some()
    }

    pub(super) fn into_recording(self, extension: RecordingExtension<'_>) -> Recording {
        Recording {
            name: self.name.into_owned(),
            party: self.party,
            leg: extension.leg,
            has_prompts: extension.has_prompts,
            precedes_prompt: extension.precedes_prompt,
            transcription: extension.transcription.into_owned(),
            end_digits: self.end.into_owned(),
            max_length: self.max,
            silence: extension.silence.into_owned(),
            part: self.take,
            began_at: self.began,
            is_started: extension.is_started,
            is_paused: extension.is_paused,
            skips_pause: extension.skips_pause,
            was_resumed: extension.was_resumed,
        }
    }
}

/// The fields of a [`Recording`] that the positional layout lacks.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RecordingExtension<'a> {
    is_started: bool,
    silence: Cow<'a, Option<SilenceLimit>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    leg: Option<LegAudio>,
    #[serde(skip_serializing_if = "is_default")]
    is_paused: bool,
    #[serde(skip_serializing_if = "is_default")]
    skips_pause: bool,
    #[serde(skip_serializing_if = "is_default")]
    was_resumed: bool,
    #[serde(skip_serializing_if = "is_default")]
    has_prompts: bool,
    #[serde(skip_serializing_if = "is_default")]
    precedes_prompt: bool,
    #[serde(skip_serializing_if = "is_default")]
    transcription: Cow<'a, Option<TranscriptionOptions>>,
}

impl<'a> RecordingExtension<'a> {
    pub(super) fn of(recording: &'a Recording) -> Self {
        Self {
            is_started: recording.is_started,
            silence: Cow::Borrowed(&recording.silence),
            leg: recording.leg,
            is_paused: recording.is_paused,
            skips_pause: recording.skips_pause,
            was_resumed: recording.was_resumed,
            has_prompts: recording.has_prompts,
            precedes_prompt: recording.precedes_prompt,
            transcription: Cow::Borrowed(&recording.transcription),
        }
    }

    /// Returns the extension of a recording that is stored without one, and has begun.
    pub(super) fn started() -> Self {
        Self {
            is_started: true,
            ..Self::default()
        }
    }
}
