//! The commands that a call sends to a media engine, and the results and events that it receives.
//! Each leg has its own connection to the engine, called a *line*, so legs are bridged and
//! separated without any SIP signalling.
//!
//! A call changes its media in *steps*. Each is a numbered [`MediaRequest`] that a task executes,
//! one at a time. The response carries a *memo*, opaque session state that the call stores and
//! sends with the next step, so that any member can continue the session.

mod options;
mod stream;

use callring_app::Signal;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use self::options::{
    Attachment, CONNECT_BOT, LOAD_PROMPT, LegAudio, PlayingPrompt, PromptLoad, RECORDER_LINE,
    RECORDING_MAX_MS, RecordingActivity, RecordingSource, Speech, SpooledRecording, StepOptions,
    StreamReport, StreamRole,
};
pub use self::stream::{
    StreamPhase, StreamRequest, StreamSignal, StreamSpec, StreamStatus, Tracks,
};
#[doc(hidden)]
pub use super::stream_reporter::{Release, StreamReporter, signal_body};

/// The task that executes a [`MediaRequest`] and returns a [`MediaResponse`], both in postcard. A
/// call has at most one outstanding.
pub const MEDIA_STEP: &str = "media";

/// The number of step numbers that a call skips when it is reconciled after a partition. An engine
/// ignores a step whose number it has already executed, and the other owner may have used the next
/// few numbers.
pub(crate) const STEPS_SKIPPED: u32 = 1_000;
/// The task that uploads a recording. It takes a [`RecordingDelivery`] in postcard and returns the
/// length in ms as a `u32`. It is restarted after an error.
pub const DELIVER_RECORDING: &str = "media-deliver";

/// The built-in ringback tone, available on every member.
pub const RINGING: &str = "tone:ringing";
/// The built-in beep.
#[doc(hidden)]
pub const BEEP: &str = "tone:beep";
/// The built-in prompt that keeps RTP flowing to a leg that gets no other audio.
#[doc(hidden)]
pub const SILENCE: &str = "tone:silence:60";
/// The prefix of a prompt that is synthesised speech. The rest of the prompt is the text.
pub const SAY_PREFIX: &str = "say:";
/// The maximum length of that text, in bytes of UTF-8.
pub(crate) const SAY_TEXT_MAX: usize = 1_000;
/// The prefix of a prompt that is a sequence of DTMF digits. It becomes [`MediaStep::SendDigit`]
/// steps, and never reaches [`MediaStep::Play`].
pub(crate) const DTMF_PREFIX: &str = "dtmf:";

/// Identifies a line: one leg's media connection to the engine. It is never reused within a call.
pub type LineId = u16;

/// One step in a call's media session. Repeating it with the same number, on any member, has no
/// further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MediaRequest {
    /// The application whose prompts are used.
    pub app: String,
    /// The step's sequence number within the call.
    pub number: u32,
    /// The opaque session state from the previous response. Empty in the first request.
    pub memo: Vec<u8>,
    /// The operation.
    pub step: MediaStep,
}

/// The media profile that is offered to a dialled UA.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MediaProfile {
    /// RTP/AVP.
    #[default]
    Rtp,
    /// RTP/SAVP, with SDES keys in the SDP.
    Srtp,
    /// DTLS-SRTP and ICE.
    Webrtc,
}

/// An operation on a call's media session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MediaStep {
    /// Answers the UA's initial or later offer, with [`StepResult::Described`]. Bridges and prompts
    /// are unaffected.
    Answer(LineId, String),
    /// Creates an offer for the UA, returned in [`StepResult::Described`]. An existing line keeps
    /// its profile.
    Offer(LineId, MediaProfile),
    /// Applies the UA's answer to the last offer. The UA may answer more than once.
    Accept(LineId, String),
    /// Bridges the audio and DTMF of two lines. Neither may be bridged or playing a prompt.
    Join(LineId, LineId),
    /// Ends the bridge between two lines.
    Part(LineId, LineId),
    /// Plays a file, a URL or a text after [`SAY_PREFIX`] to an unbridged line, replacing any
    /// current prompt. Returns [`StepResult::Plays`].
    Play(LineId, String),
    /// Stops the line's prompt.
    Stop(LineId),
    /// Sets whether the line's DTMF digits are hidden from the line that it is bridged to.
    Hide(LineId, bool),
    /// Updates the recordings that members spool. While a member runs release 0.1, it starts a file
    /// on the engine instead, under a number that is unique within the call.
    Record(u32),
    /// Finishes the file that [`MediaStep::Record`] has started under this number. Returns
    /// [`StepResult::Recorded`].
    Recorded(u32),
    /// Removes an unbridged line.
    Drop(LineId),
    /// Removes all lines. A later step starts a new session.
    Free,
    /// Announces after a takeover that this member owns the call. Carries the mark of the last
    /// [`MediaEvent::Key`] that the call has received. Restores the bridges, or returns
    /// [`StepResult::Lost`] if another owner has replaced a line.
    Attend(Option<DigitMark>),
    /// Moves to another engine if the current one has failed, is draining or has lost the session.
    /// Carries each UA's latest SDP. Returns [`StepResult::Moved`], or [`StepResult::Nothing`] if
    /// the call can stay.
    Move(Vec<(LineId, String)>),
    /// Sends one of the digits `0123456789*#ABCD` for this many ms to the UA of an unbridged line
    /// on which no prompt plays. Returns [`StepResult::Plays`] with the time until the next is due.
    SendDigit(LineId, char, u16),
    /// Measures the silence at the end of the active recording, which has this number. Returns
    /// [`StepResult::Silent`].
    Silence(u32),
    /// Opens the line's audio stream to a bot or a room, or resumes it if the member that hosts it
    /// has failed, and connects it to the line. A line with a two-way stream must not be bridged. A
    /// further stream of a line has an ID of its own in place of the line's. Returns
    /// [`StepResult::Stream`].
    Stream(LineId, StreamRequest),
    /// Closes the line's stream.
    CloseStream(LineId),
}

/// The response to a [`MediaRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MediaResponse {
    /// Opaque session state, to be stored in the record and sent with the next step.
    pub memo: Vec<u8>,
    /// The result.
    pub result: StepResult,
}

/// The result of a [`MediaStep`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepResult {
    /// The step succeeded and returns no data. After [`MediaStep::Move`], the call stays on its
    /// engine. After [`MediaStep::Play`], the prompt is still loading and has not started.
    Nothing,
    /// SDP for the UA.
    Described(String),
    /// The prompt has started and lasts this many ms.
    Plays(u32),
    /// The location of the recording, for a [`RecordingDelivery`].
    Recorded(String),
    /// An offer for each UA, whose answer goes to [`MediaStep::Accept`]. The new engine has no
    /// bridges, hidden digits, prompts, streams or recording. Unlisted lines are removed.
    Moved(Vec<(LineId, String)>),
    /// The step failed, for this human-readable reason.
    Refused(String),
    /// The call's engine has failed and [`MediaStep::Move`] is needed, or no engine is available.
    Lost,
    /// The recording has been silent for this many ms, up to the present. Time without packets
    /// counts as silence, and a recording without any sound has been silent since it started.
    Silent(u32),
    /// The state of a stream.
    Stream(StreamStatus),
}

/// A recording to upload to its application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordingDelivery {
    /// The application's name.
    pub app: String,
    /// The name that the application gave the recording.
    pub name: String,
    /// The number from [`MediaStep::Record`].
    pub number: u32,
    /// The location from [`StepResult::Recorded`]. If it is empty, the part has no audio and only
    /// marks the end of a recording that could not continue after an engine failure.
    pub place: String,
    /// Whether this is the recording's last part. Only a recording in an engine's files has others.
    pub is_last: bool,
}

/// Identifies one DTMF event within a call. Every member computes the same value.
pub type DigitMark = u64;

/// An unsolicited event from the call's media engine, sent as a JSON signal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MediaEvent {
    /// A DTMF digit. Digits arrive in order but may be repeated, so a call remembers its last 64
    /// marks.
    #[serde(rename = "media_key")]
    Key(LineId, char, DigitMark),
    /// [`MediaStep::Move`] is needed.
    #[serde(rename = "media_lost")]
    Lost {},
}

impl MediaEvent {
    /// Returns the body of its signal. A member without a majority does not signal a loss: the
    /// member itself may be cut off from the engine. It would then rebuild the session of a call
    /// that has another owner by now.
    #[doc(hidden)]
    #[must_use]
    pub fn signal_body(&self) -> Vec<u8> {
        let prefix = match self {
            Self::Key(..) => &[],
            Self::Lost {} => Signal::WITH_MAJORITY,
        };
        let json = serde_json::to_vec(self).expect("all keys are strings");
        [prefix, &json].concat()
    }
}
