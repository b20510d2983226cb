//! What a call and the host of its conference room exchange (SIP.md S15).
//!
//! The *host* is the member that mixes a room. Each participant belongs to a call of its own, whose
//! record has a [`Participant`] with the leg's options and a copy of the [`RoomState`]. The host's
//! entry for a participant is a [`Seat`], which it identifies by a numeric *token*. A host
//! replicates nothing: when it fails, the calls send their copies to the next host, which merges
//! them.

mod audience;
mod room;
mod rooms;

use callring_base::ids::{CallId, NodeId};
use serde::{Deserialize, Serialize};

pub use self::audience::{RoomAudience, RoomChannel};
pub use self::room::{Room, RoomEffects, Seat};
pub use self::rooms::{JoinError, RoomKey, Rooms};
use super::commands::{StreamPhase, StreamSpec};
use crate::common::is_default;

/// Orders the requests that a call sends to the host of a stream or a seat. The host ignores a
/// request with a lower version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "(u32, u32)", into = "(u32, u32)")]
pub struct StepVersion {
    /// The epoch of the call's owner, which increases with each change of owner.
    pub epoch: u32,
    /// The number of the call's media step.
    pub step: u32,
}

impl From<(u32, u32)> for StepVersion {
    fn from((epoch, step): (u32, u32)) -> Self {
        Self { epoch, step }
    }
}

impl From<StepVersion> for (u32, u32) {
    fn from(version: StepVersion) -> Self {
        (version.epoch, version.step)
    }
}

/// The task that announces an [`Exit`] to the room's host, and returns the room's IDs as a
/// `Vec<u64>` if it has ended with that exit. Both are in postcard.
pub const LEAVE_ROOM: &str = "media-leave";
/// The prefix of a room's name in place of a bot's URL.
pub const ROOM_SCHEME: &str = "conference:";
/// The reason with which a host rejects a participant for lack of space.
pub const ROOM_FULL: &str = "the room is full";
/// The low bits of a room's ID are random. The others are the time of its creation in ms.
#[doc(hidden)]
pub const ID_RANDOM_BITS: u32 = 20;
/// The maximum number of participants in one room.
pub(crate) const PARTICIPANTS_MAX: u16 = 250;

/// Returns a member's rank as a candidate host of a room (rendezvous hashing). The member with the
/// lowest rank is preferred. `name` has the names of the application and the room.
#[must_use]
pub fn host_rank(name: (&str, &str), member: NodeId) -> u64 {
    let (app, room) = name;
    NodeId::of(&format!("{app}/{room}/{}", member.0)).0
}

/// What applies to a whole room. Each participant's call has a copy, which the next host gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoomState {
    /// Distinguishes conferences with the same name. An older one has a lower ID. It is 0
    /// until a host has admitted the participant.
    pub id: u64,
    /// Whether the participants are mixed.
    pub has_started: bool,
    /// Whether its recording has ever been requested.
    pub is_recorded: bool,
    /// The state of that recording.
    #[serde(skip_serializing_if = "is_default")]
    pub recording: RoomRecording,
}

/// The state of a room's recording. Only a host changes it, and of two copies the greater wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct RoomRecording {
    /// The number of changes.
    pub version: u32,
    /// Whether it is running.
    pub phase: RecordingPhase,
    /// The number of recordings that have been stopped, which is also the index of the current one.
    pub finished: u32,
    /// The call and the [`Participant::number`] of the participant that uploads the stopped
    /// recordings.
    pub uploader: Option<(CallId, u32)>,
}

/// Whether a recorded room's audio is being written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordingPhase {
    /// The audio is being written.
    #[default]
    Running,
    /// No audio is written, and the same recording will continue.
    Paused,
    /// No audio is written, and a start begins another recording.
    Stopped,
}

/// A change of a room's recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordingChange {
    /// Starts a recording, unless one is running or paused.
    Start,
    /// Pauses a running one.
    Pause,
    /// Continues a paused one.
    Resume,
    /// Ends a running or paused one.
    Stop,
}

/// A change of the whole room that a participant requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoomChange {
    /// Changes the recording.
    Recording(RecordingChange),
    /// Removes the bots of all other participants.
    RemoveBots,
}

/// What the room gets from a dialled leg that has not answered yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ringing {
    /// Nothing.
    Silent,
    /// A ringback tone, which the host generates.
    Ringback,
    /// The audio that arrives at its seat.
    EarlyMedia,
}

impl RoomState {
    /// Returns the phase of the recording, which is `Stopped` if none was ever requested.
    #[must_use]
    pub const fn recording_phase(&self) -> RecordingPhase {
        if self.is_recorded {
            self.recording.phase
        } else {
            RecordingPhase::Stopped
        }
    }

    /// Combines two copies. The result does not depend on their order.
    pub fn merge(&mut self, other: Self) {
        self.id = [self.id, other.id]
            .into_iter()
            .filter(|id| *id != 0)
            .min()
            .unwrap_or(0);
        self.has_started |= other.has_started;
        self.is_recorded |= other.is_recorded;
        self.recording = self.recording.max(other.recording);
    }
}

/// A bot that is in a room for as long as a participant is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoomBot {
    /// Identifies it within the call.
    pub number: u32,
    /// Its URLs and parameters.
    pub spec: StreamSpec,
    /// Whether a host has connected to it.
    pub has_connected: bool,
}

/// One leg's membership of a room.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Participant {
    /// The room's name.
    pub room: String,
    /// The leg's name.
    pub leg: String,
    /// Identifies the membership within the call.
    pub number: u32,
    /// Whether its audio is discarded.
    pub is_muted: bool,
    /// Whether the application has put it on hold.
    pub is_held: bool,
    /// Set if it is a *coach*: the call and the name of the leg that receives its audio in place of
    /// the whole room.
    pub coaches: Option<(CallId, String)>,
    /// Whether a tone announces its entry and exit.
    pub has_tone: bool,
    /// Whether its presence starts the room.
    pub starts: bool,
    /// The limit of the room's size while it is present.
    pub max: u16,
    /// Prompts for the room that no host has accepted yet, with a number that is unique in the
    /// call.
    pub prompt: Option<(u32, Vec<String>)>,
    /// Its bot.
    pub bot: Option<RoomBot>,
    /// Its copy of the room's state.
    pub state: RoomState,
    /// The number of a bot that has followed it into the room. That bot keeps its own stream, whose
    /// RTP reaches the seat from the second source of the seat's route.
    #[serde(skip_serializing_if = "is_default")]
    pub following_bot: Option<u32>,
    /// Whether it exchanges DTMF digits with the other participants that have this option.
    #[serde(skip_serializing_if = "is_default")]
    pub passes_digits: bool,
    /// The changes that no host has confirmed, oldest first. Their numbers rise within the call.
    #[serde(skip_serializing_if = "is_default")]
    pub changes: Vec<(u32, RoomChange)>,
    /// Set while its leg is being dialled. It then only waits for the room, and is not counted.
    #[serde(skip_serializing_if = "is_default")]
    pub ringing: Option<Ringing>,
    /// The ID that the room had while its leg was ringing, or 0. If this participant's entry
    /// creates the room at a host, the room gets that ID, unless the host knows that the conference
    /// has ended.
    #[serde(skip_serializing_if = "is_default")]
    pub ringing_id: u64,
    /// Whether its leg leads to another call of the cluster, which may have no endpoint that could
    /// hang up. The room ends when only such participants are left.
    #[serde(skip_serializing_if = "is_default")]
    pub is_link: bool,
}

/// What a host reports to a participant's call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoomReport {
    /// The room's state.
    pub state: RoomState,
    /// The number of participants.
    pub participants: usize,
    /// The number of the participant's last prompt that the host has accepted.
    pub prompt: Option<u32>,
    /// The number and the phase of the participant's bot.
    pub bot: Option<(u32, StreamPhase)>,
    /// The number of the participant's last change that the host has applied.
    #[serde(skip_serializing_if = "is_default")]
    pub change: Option<u32>,
    /// The number of the participant's bot, if another participant has removed it.
    #[serde(skip_serializing_if = "is_default")]
    pub removed_bot: Option<u32>,
    /// The IDs of the conferences that have merged into the room, if the participant uploads its
    /// stopped recordings.
    #[serde(skip_serializing_if = "is_default")]
    pub ids: Vec<u64>,
}

/// The payload of [`LEAVE_ROOM`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    /// The application's name.
    pub app: String,
    /// The room's name.
    pub room: String,
    /// The [`Participant::number`].
    pub number: u32,
    /// The participant's copy of the room's state.
    pub state: RoomState,
    /// Whether the room ends for all.
    pub ends: bool,
}

/// What the API does to a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ParticipantAction {
    /// Discards its audio.
    Mute,
    /// Reverts `Mute`.
    Unmute,
    /// Plays the music to it in place of the room.
    Hold,
    /// Reverts `Hold`.
    Unhold,
    /// Takes it out of the room.
    Remove,
}

/// A JSON signal to a participant's call, which rejects it unless exactly one leg matches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ParticipantSignal {
    /// The names of the application and the room.
    pub media_room: (String, String),
    /// The leg's name.
    pub leg: Option<String>,
    /// The action.
    pub action: ParticipantAction,
}
