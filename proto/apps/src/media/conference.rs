//! What a call and the host of its conference room exchange (SIP.md S15).

mod rooms;

use callring_base::ids::{CallId, NodeId};
use serde::{Deserialize, Serialize};

pub use self::rooms::{Room, RoomEffects, RoomKey, Rooms, Seat};
use super::commands::{StreamPhase, StreamSpec};

/// The task that announces an [`Exit`] to the room's host, and returns the room's IDs as a
/// `Vec<u64>` if it has ended with that exit. Both are in postcard.
pub const LEAVE_ROOM: &str = "media-leave";
/// The prefix of a room's name in place of a bot's URL. An earlier release fails such a stream.
pub const ROOM_SCHEME: &str = "conference:";
/// The reason with which a host rejects a participant for lack of space.
pub const ROOM_FULL: &str = "the room is full";
/// The most participants of one room.
pub const PARTICIPANTS_MAX: u16 = 250;

/// Returns a member's place among the hosts of a room. The lowest is preferred.
#[must_use]
pub fn host_rank((app, room): (&str, &str), member: NodeId) -> u64 {
    NodeId::of(&format!("{app}/{room}/{}", member.0)).0
}

/// What applies to a whole room. Each participant's call has a copy, which the next host gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoomState {
    /// Tells this conference from others with the same name. An older one has a lower ID. It is 0
    /// until a host has admitted the participant.
    pub id: u64,
    /// Whether the participants are mixed.
    pub has_started: bool,
    /// Whether the host records it.
    pub is_recorded: bool,
}

impl RoomState {
    /// Combines two copies. The result does not depend on their order.
    pub fn merge(&mut self, other: Self) {
        self.id = [self.id, other.id]
            .into_iter()
            .filter(|id| *id != 0)
            .min()
            .unwrap_or(0);
        self.has_started |= other.has_started;
        self.is_recorded |= other.is_recorded;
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
    /// The call and the leg that alone receive its audio.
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
}

/// The payload of [`LEAVE_ROOM`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
