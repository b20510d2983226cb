//! The fields that follow the frozen layouts of media requests, responses and uploads. An earlier
//! release ignores them.
//!
//! Each payload is its original postcard struct, followed by optional fields with numeric tags. A
//! tag is permanent, and must be the same in `encode` and `decode`. A field that has its default is
//! left out.
//!
//! A *step* is one request to the media engine, and a *line* is a leg's connection to the engine. A
//! *stream* carries a line's audio to a bot (a WebSocket server) or a conference room.

use callring_base::extension::{ExtensionError, Extensions, Suffix, Tag};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use super::{LineId, MediaRequest, MediaResponse, RecordingDelivery, SAY_PREFIX};
use crate::media::conference::{Participant, RoomReport};
use crate::media::speech::{SpeechOptions, SpeechStage};

/// The task that waits until one of several prompts is loaded. It takes a [`PromptLoad`], and
/// returns that prompt's index and a `Result<(), String>`, both in postcard.
pub const LOAD_PROMPT: &str = "media-load";
/// The task that connects to a bot for a stream that is about to be opened. It takes the
/// application's name and the stream's URLs, and returns a `Result<(), String>`, both in postcard.
pub const CONNECT_BOT: &str = "media-connect";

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

    /// Returns a prompt without its voice and language.
    pub(crate) fn strip(prompt: &str) -> &str {
        match prompt.split_once(SPEECH_SEPARATOR) {
            Some((name, _)) if name.starts_with(SAY_PREFIX) => name,
            _ => prompt,
        }
    }
}

/// A value that is encoded as JSON text, so that it can gain fields.
#[derive(PartialEq)]
struct Json<T>(T);

impl<T: Serialize> Serialize for Json<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&serde_json::to_string(&self.0).map_err(ser::Error::custom)?)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        serde_json::from_str(&String::deserialize(from)?)
            .map(Self)
            .map_err(de::Error::custom)
    }
}

/// Stores a field unless it has its default, which [`get`] returns for a missing one.
fn set<T: Serialize + Default + PartialEq>(fields: &mut Extensions, tag: Tag, value: &T) {
    if *value != T::default() {
        fields.set(tag, value);
    }
}

fn get<T: DeserializeOwned + Default>(fields: &Extensions, tag: Tag) -> Result<T, ExtensionError> {
    Ok(fields.get(tag)?.unwrap_or_default())
}

/// Encodes a frozen layout, followed by the further fields.
fn encode(layout: &impl Serialize, fields: &Extensions) -> Vec<u8> {
    let layout = postcard::to_stdvec(layout).unwrap_or_default(); // Cannot fail.
    [layout, fields.encode()].concat()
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
    /// For `Stream`: set if its host (the member that has its sockets) recognises speech, in place
    /// of connecting to a bot.
    pub speech: Option<SpeechOptions>,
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

impl MediaRequest {
    pub(crate) fn encode(&self, options: &StepOptions) -> Vec<u8> {
        let mut fields = Extensions::default();
        set(&mut fields, 1, &options.to_ipv6);
        set(&mut fields, 2, &options.upcoming);
        set(&mut fields, 3, &options.offset_ms);
        set(&mut fields, 4, &options.line);
        set(&mut fields, 5, &options.has_ended);
        set(&mut fields, 6, &options.participant.clone().map(Json));
        set(&mut fields, 7, &options.playing);
        set(&mut fields, 8, &options.attachment);
        set(&mut fields, 9, &options.is_recorded);
        set(&mut fields, 10, &options.speech.clone().map(Json));
        encode(self, &fields)
    }

    /// Decodes a task's payload.
    #[doc(hidden)]
    pub fn decode(payload: &[u8]) -> Result<(Self, StepOptions), ExtensionError> {
        let (request, suffix) = Suffix::split(payload)?;
        let fields = suffix.finish()?;

        let options = StepOptions {
            to_ipv6: get(&fields, 1)?,
            upcoming: get(&fields, 2)?,
            offset_ms: get(&fields, 3)?,
            line: get(&fields, 4)?,
            has_ended: get(&fields, 5)?,
            participant: get::<Option<Json<_>>>(&fields, 6)?.map(|Json(participant)| participant),
            playing: get(&fields, 7)?,
            attachment: get(&fields, 8)?,
            is_recorded: get(&fields, 9)?,
            speech: get::<Option<Json<_>>>(&fields, 10)?.map(|Json(speech)| speech),
        };
        Ok((request, options))
    }
}

/// What a stream's host reports besides the status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamReport {
    /// Whether the bot has ended the stream. Its last audio may still be playing.
    pub has_ended: bool,
    /// How often the endpoint has been found to send no RTP.
    pub rtp_timeouts: u32,
    /// The state of its conference room.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room: Option<RoomReport>,
    /// The progress of its recognition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub speech: Option<SpeechStage>,
}

impl MediaResponse {
    /// Encodes a task's result.
    #[doc(hidden)]
    #[must_use]
    pub fn encode(&self, report: StreamReport) -> Vec<u8> {
        let mut fields = Extensions::default();
        set(&mut fields, 1, &report.has_ended);
        set(&mut fields, 2, &report.rtp_timeouts);
        set(&mut fields, 3, &report.room.map(Json));
        set(&mut fields, 4, &report.speech.map(Json));
        encode(self, &fields)
    }

    /// Decodes a task's result.
    #[doc(hidden)]
    pub fn decode(result: &[u8]) -> Result<(Self, StreamReport), ExtensionError> {
        let (response, suffix) = Suffix::split(result)?;
        let fields = suffix.finish()?;

        let report = StreamReport {
            has_ended: get(&fields, 1)?,
            rtp_timeouts: get(&fields, 2)?,
            room: get::<Option<Json<_>>>(&fields, 3)?.map(|Json(room)| room),
            speech: get::<Option<Json<_>>>(&fields, 4)?.map(|Json(speech)| speech),
        };
        Ok((response, report))
    }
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

/// The audio of a [`RecordingDelivery`]. Recordings that run at the same time share their files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordingSource {
    /// The locations of the files that precede the file at [`RecordingDelivery::place`], oldest
    /// first.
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
}

impl RecordingDelivery {
    pub(crate) fn encode(&self, source: &RecordingSource) -> Vec<u8> {
        let mut fields = Extensions::default();
        set(&mut fields, 1, &source.earlier);
        set(&mut fields, 2, &source.kept);
        set(&mut fields, 3, &source.leg);
        set(&mut fields, 4, &source.paused_files);
        set(&mut fields, 5, &source.has_prompts);
        set(&mut fields, 6, &source.finished);
        set(&mut fields, 7, &source.leading_pause_ms);
        set(&mut fields, 8, &source.trailing_pause_ms);
        set(&mut fields, 9, &source.is_transcribed);
        encode(self, &fields)
    }

    /// Like [`RecordingDelivery::decode`], and also returns the source.
    #[doc(hidden)]
    pub fn decode_with_source(payload: &[u8]) -> Result<(Self, RecordingSource), ExtensionError> {
        let ((app, name, number, place), mut suffix) = Suffix::split(payload)?;
        let delivery = Self {
            app,
            name,
            number,
            place,
            is_last: suffix.section()?.unwrap_or(true),
        };

        let fields = suffix.finish()?;
        let source = RecordingSource {
            earlier: get(&fields, 1)?,
            kept: get(&fields, 2)?,
            leg: get(&fields, 3)?,
            paused_files: get(&fields, 4)?,
            has_prompts: get(&fields, 5)?,
            finished: get(&fields, 6)?,
            leading_pause_ms: get(&fields, 7)?,
            trailing_pause_ms: get(&fields, 8)?,
            is_transcribed: get(&fields, 9)?,
        };
        Ok((delivery, source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_delivery_is_read_unless_it_is_damaged() {
        let golden = include_bytes!("../../../../tests/golden/46a28dd8/recording-delivery.bin");
        let delivery = RecordingDelivery {
            app: "app".into(),
            name: "message".into(),
            number: 3,
            place: "there".into(),
            is_last: false,
        };
        assert_eq!(delivery.encode(&RecordingSource::default()), golden);
        assert_eq!(RecordingDelivery::decode(golden), Ok(delivery.clone()));

        let original = &golden[..golden.len() - 1];
        let last_part = RecordingDelivery {
            is_last: true,
            ..delivery
        };
        assert_eq!(RecordingDelivery::decode(original), Ok(last_part));
        for damaged in [&[2][..], &[0, 1]] {
            assert!(RecordingDelivery::decode(&[original, damaged].concat()).is_err());
        }
    }
}
