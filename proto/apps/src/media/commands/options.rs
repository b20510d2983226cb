//! The further arguments and results of media requests and uploads. `stored::media` encodes them.

use serde::{Deserialize, Serialize};

use super::{LineId, SAY_PREFIX};
use crate::media::clauses::prompt_parts;
use crate::media::conference::{Participant, RoomReport};
use crate::media::conversation::{ConversationOptions, ConversationReport};
use crate::media::detection::{DetectionOptions, DetectionStage};
use crate::media::speech::{SpeechOptions, SpeechStage};

/// The task that waits until one of several prompts is loaded. It takes a [`PromptLoad`], and
/// returns that prompt's index and a `Result<(), String>`, both in postcard.
pub const LOAD_PROMPT: &str = "media-load";
/// The task that connects to a bot for a stream that is about to be opened. It takes the
/// application's name and the stream's URLs, and returns a `Result<(), String>`, both in postcard.
pub const CONNECT_BOT: &str = "media-connect";

/// The line in a [`StreamSignal`](super::StreamSignal) that concerns the members which record the
/// call. No leg has it.
pub const RECORDER_LINE: LineId = 0;
/// The longest recording, in ms: 24 hours.
pub const RECORDING_MAX_MS: u64 = 86_400_000;

/// The application's name, and the prompts.
pub type PromptLoad = (String, Vec<String>);

/// Separates the text of a spoken prompt from its voice and language. No text contains it.
const SPEECH_SEPARATOR: char = '\u{1f}';

/// A spoken prompt, as the speech server receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Speech<'a> {
    /// The text.
    pub text: &'a str,
    /// The voice, which may be empty.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub voice: &'a str,
    /// The language, which may be empty.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub language: &'a str,
}

impl<'a> Speech<'a> {
    /// Returns `None` for another kind of prompt.
    #[must_use]
    pub fn parse(prompt: &'a str) -> Option<Self> {
        let mut parts = prompt.strip_prefix(SAY_PREFIX)?.split(SPEECH_SEPARATOR);
        Some(Self {
            text: parts.next().unwrap_or_default(),
            voice: parts.next().unwrap_or_default(),
            language: parts.next().unwrap_or_default(),
        })
    }

    /// Adds a voice and a language to a spoken prompt.
    #[doc(hidden)]
    pub fn append(prompt: &mut String, voice: &str, language: &str) {
        for part in [voice, language] {
            prompt.push(SPEECH_SEPARATOR);
            prompt.push_str(part);
        }
    }

    /// Returns the prompt that speaks `text`, which has no control character but newline.
    #[doc(hidden)]
    #[must_use]
    pub fn prompt(text: &str, voice: &str, language: &str) -> String {
        let mut prompt = [SAY_PREFIX, text].concat();
        if !voice.is_empty() || !language.is_empty() {
            Self::append(&mut prompt, voice, language);
        }
        prompt
    }

    /// Returns a prompt for each of the parts in which the text is synthesised.
    #[doc(hidden)]
    pub fn parts(self) -> impl Iterator<Item = String> {
        let prompt = move |part: &str| Self::prompt(part.trim(), self.voice, self.language);
        prompt_parts(self.text).map(prompt)
    }

    /// Returns the spoken prompt with the number of its parts that have been played.
    pub(crate) fn with_parts_played(self, count: usize) -> String {
        let mut prompt = [SAY_PREFIX, self.text].concat();
        Self::append(&mut prompt, self.voice, self.language);
        format!("{prompt}{SPEECH_SEPARATOR}{count}")
    }

    /// Returns that number. A prompt without one is played whole.
    pub(crate) fn parts_played(prompt: &str) -> Option<usize> {
        prompt.split(SPEECH_SEPARATOR).nth(3)?.parse().ok()
    }

    /// Returns a prompt without its voice and language.
    pub(crate) fn strip(prompt: &str) -> &str {
        match prompt.split_once(SPEECH_SEPARATOR) {
            Some((name, _)) if name.starts_with(SAY_PREFIX) => name,
            _ => prompt,
        }
    }
}

/// The further arguments of a step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StepOptions {
    /// For `Offer`: whether the endpoint is reached over IPv6.
    pub to_ipv6: bool,
    /// For `Play`: the prompts that follow. If it is set, the step does not wait for a prompt that
    /// is slow to load. It returns `Nothing`, and the call runs [`LOAD_PROMPT`].
    pub upcoming: Option<Vec<String>>,
    /// For `Play`: where the prompt starts.
    pub offset_ms: u32,
    /// For `Silence`: the line whose recording is measured. `None` selects the recording of the
    /// whole call.
    pub line: Option<LineId>,
    /// For `Stream`: whether the bot has ended the stream, which is then not resumed.
    pub has_ended: bool,
    /// For `Stream`: the membership, if the stream goes to a conference room.
    pub participant: Option<Participant>,
    /// For `Attend`, the first step after a takeover: the prompts that are playing.
    pub playing: Vec<PlayingPrompt>,
    /// For `Stream`: how the stream is connected. `None` makes it the main stream of the line that
    /// has the same ID as the stream.
    pub attachment: Option<Attachment>,
    /// For `Play`: whether a recording includes the prompt.
    pub is_recorded: bool,
    /// For `Stream`: set if its host recognises speech, in place of connecting to a bot.
    pub speech: Option<SpeechOptions>,
    /// For `Record`: all recordings that members are to spool. It is `None` for a call that goes on
    /// with the files of its engine.
    pub recordings: Option<Vec<SpooledRecording>>,
    /// For `Hide`: whether recordings and listeners keep the line's audio, because the digits are
    /// no secret.
    pub stays_audible: bool,
    /// For `Stream`: set if its host exchanges text with the bot.
    pub conversation: Option<Box<ConversationOptions>>,
    /// For `Stream`: set if its host detects a machine, in place of connecting to a bot.
    pub detection: Option<DetectionOptions>,
}

/// A recording that members receive from the engine and write to their spools.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpooledRecording {
    /// Identifies it within its call.
    pub number: u32,
    /// The line that it records. `None` selects all lines.
    pub line: Option<LineId>,
    /// Whether it includes prompts.
    pub has_prompts: bool,
    /// Whether it is paused.
    pub activity: RecordingActivity,
    /// Its length so far, at which a member that does not have it yet continues it.
    pub length_ms: u64,
}

/// What becomes of the audio that arrives for a recording.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordingActivity {
    /// It is recorded.
    #[default]
    Running,
    /// Silence is recorded in its place.
    Paused,
    /// It is left out, and the recording does not grow.
    Skipping,
}

/// How a stream is connected to a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Attachment {
    /// The line.
    pub line: LineId,
    /// Which audio the stream exchanges with the line.
    pub role: StreamRole,
    /// Whether the stream may send DTMF digits to the line's endpoint.
    pub sends_digits: bool,
}

/// Which audio a stream exchanges with its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamRole {
    /// It exchanges RTP with the line, or only listens. A line has at most one such stream.
    Main,
    /// It gets a copy of the line's audio.
    Listener,
    /// It exchanges RTP with the line's main stream, which goes to a conference room.
    RoomBot,
    /// It gets no RTP. The line only tells which engine the call uses.
    Detached,
}

impl Attachment {
    /// Creates the attachment of a stream that sends no digits.
    #[must_use]
    pub const fn new(line: LineId, role: StreamRole) -> Self {
        Self {
            line,
            role,
            sends_digits: false,
        }
    }

    /// Returns the default attachment of the stream `id`, which applies if a step specifies none.
    #[must_use]
    pub const fn main(id: LineId) -> Self {
        Self::new(id, StreamRole::Main)
    }
}

/// A prompt that an earlier owner has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlayingPrompt {
    /// The line that receives it.
    pub line: LineId,
    /// Its name, as in `Play`.
    pub name: String,
    /// The time until its end.
    pub remaining_ms: u64,
}

/// What a stream's host reports besides the status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamReport {
    /// Whether the bot has ended the stream. Its last audio may still be playing.
    pub has_ended: bool,
    /// How often the endpoint has been found to send no RTP. Only an owner that runs 0.1.2 reads
    /// it, and then probes the endpoint.
    pub rtp_timeouts: u32,
    /// The state of its conference room.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room: Option<RoomReport>,
    /// The progress of its recognition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub speech: Option<SpeechStage>,
    /// The state of its conversation, once the bot has changed that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conversation: Option<ConversationReport>,
    /// The progress of its machine detection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detection: Option<DetectionStage>,
    /// For `Record`: the place of the recordings, if members spool them. No host sends this.
    #[serde(skip)]
    pub spool_place: Option<String>,
}

/// Selects what one leg sends and receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LegAudio {
    /// The leg's line.
    pub line: LineId,
    /// Whether each direction has its own channel.
    pub is_stereo: bool,
}

/// The audio of a [`RecordingDelivery`](super::RecordingDelivery). Recordings that run at the same
/// time share their files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordingSource {
    /// The locations of the files that precede the file at
    /// [`RecordingDelivery::place`](super::RecordingDelivery::place), oldest first.
    pub earlier: Vec<String>,
    /// The number of files, from the last, that later uploads need.
    pub kept: usize,
    /// `None` selects the whole call.
    pub leg: Option<LegAudio>,
    /// One bit for each file, from the oldest, that was written while the recording was paused.
    pub paused_files: u32,
    /// Whether it includes the prompts.
    pub has_prompts: bool,
    /// For a room that continues: the number of its recordings that have been stopped.
    pub finished: Option<u32>,
    /// The length of the pause before its first file.
    pub leading_pause_ms: u64,
    /// The length of the pause after its last file.
    pub trailing_pause_ms: u64,
    /// Whether the upload also saves its audio for a transcription.
    pub is_transcribed: bool,
    /// The length of a spooled recording, by the call's clock.
    pub length_ms: u64,
    /// Whether the call has given up the upload. The task then saves the file on its node.
    pub is_abandoned: bool,
}
