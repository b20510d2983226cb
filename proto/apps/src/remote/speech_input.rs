//! The state of a `collect` command that takes speech. `recognition` changes it.
//!
//! A party has up to three pieces of this state. They live for different times:
//!
//! - [`SpeechInput`] has the options and the progress of one `collect`, and ends with it.
//! - [`SpeechListener`] is the listen-only stream to the member that runs the recogniser. The
//!   party's next `collect` reuses it.
//! - [`RepeatablePrompts`] has the party's latest prompts, which are played again if the caller's
//!   speech was missed.

use serde::{Deserialize, Serialize};

use super::arguments::PAUSE_DEFAULT;
use super::commands::Collect;
use super::party_stream::Stream;
use crate::common::Ms;
use crate::media::commands::{BEEP, DTMF_PREFIX, LineId};
use crate::media::speech::{SpeechOptions, Transcript};

/// Stands in place of a bot's URL in a stream to the recogniser.
const RECOGNISER_URL: &str = "speech:";
/// For how long a listener waits for the next `collect`.
const IDLE_MAX: Ms = 120_000;
/// A prompt that has ended this recently belongs to a new `collect`.
const REPEATABLE_AGE_MAX: Ms = 5_000;
const REPEATABLE_BYTES_MAX: usize = 6 * 1024;

/// The prompts of a party's latest `play`, which a `collect` repeats if it has missed speech.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RepeatablePrompts {
    prompts: Vec<String>,
    /// `None` until their playback is reported as ended.
    pub(super) ended_at: Option<Ms>,
}

impl RepeatablePrompts {
    /// Returns `None` if the prompts cannot be repeated. Digits never are.
    pub(super) fn of(prompts: &[String]) -> Option<Self> {
        let audio = prompts.iter().filter(|name| !name.starts_with(DTMF_PREFIX));
        let bytes: usize = audio.clone().map(String::len).sum();
        (1..=REPEATABLE_BYTES_MAX).contains(&bytes).then(|| Self {
            prompts: audio.cloned().collect(),
            ended_at: None,
        })
    }

    pub(super) fn has_just_ended(&self, now: Ms) -> bool {
        self.ended_at
            .is_some_and(|ended_at| now <= ended_at + REPEATABLE_AGE_MAX)
    }

    /// Returns the prompts that ask a caller to speak again.
    pub(super) fn repetition(last: Option<&Self>) -> Vec<String> {
        last.map_or_else(|| vec![BEEP.to_owned()], |last| last.prompts.clone())
    }
}

/// The stream whose host recognises a party's speech. The next `collect` reuses it, because the
/// media engine keeps the tags of every listen-only stream until the call ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpeechListener {
    pub(super) stream: Stream,
    /// When it is closed, unless a `collect` uses it.
    pub(super) idle_until: Option<Ms>,
}

impl SpeechListener {
    pub(super) fn new(leg: &str, number: u32, id: LineId) -> Self {
        Self {
            stream: Stream::internal_listener(RECOGNISER_URL, number, id, leg),
            idle_until: None,
        }
    }

    pub(super) fn set_idle(&mut self, now: Ms) {
        self.idle_until.get_or_insert(now + IDLE_MAX);
    }
}

/// The progress of the speech in a `collect`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Progress {
    /// No speech has been detected yet.
    Waiting,
    /// The caller is speaking, or the utterance is being recognised.
    Speaking,
    /// Like `Speaking`, and the speech has stopped the prompt.
    BargedIn,
    /// Audio was lost. The prompt is repeated at the caller's next pause.
    Settling,
    /// Another owner of the call has taken the leg's audio from this stream, so the stream's result
    /// may be incomplete.
    Replaced,
    Recognised(Transcript),
    Failed(String),
    /// No host has accepted the stream, for this reason. Digits are still collected.
    Unavailable(String),
}

/// The part of a `collect` that concerns speech.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpeechInput {
    pub(super) options: SpeechOptions,
    /// Whether the `collect` takes DTMF digits as well.
    pub(super) takes_digits: bool,
    /// Whether speech stops a prompt that is playing.
    pub(super) may_barge_in: bool,
    pub(super) progress: Progress,
}

impl SpeechInput {
    pub(super) fn new(command: &Collect, number: u32) -> Self {
        Self {
            options: SpeechOptions {
                number,
                language: command.language.as_ref().map(|tag| tag.0.clone()),
                hints: command.hints(),
                pause_ms: command.pause_s.map_or(PAUSE_DEFAULT, |pause| pause.0),
                ..SpeechOptions::default()
            },
            takes_digits: command.digits.unwrap_or(true),
            may_barge_in: command.barge_in.unwrap_or(true),
            progress: Progress::Waiting,
        }
    }

    /// Returns whether speech has begun, and has not turned out to be blank or lost.
    pub(super) const fn has_utterance(&self) -> bool {
        matches!(
            self.progress,
            Progress::Speaking | Progress::BargedIn | Progress::Recognised(_)
        )
    }

    /// Returns whether the timeout for the first input is suspended.
    pub(super) const fn suspends_timeout(&self) -> bool {
        self.has_utterance() || matches!(self.progress, Progress::Settling)
    }

    /// Returns whether the recognition has a result or has failed. Either ends a `collect` that has
    /// no digits yet.
    pub(super) const fn is_finished(&self) -> bool {
        matches!(self.progress, Progress::Recognised(_) | Progress::Failed(_))
    }
}
