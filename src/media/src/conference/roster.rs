//! A snapshot of a conference room for the task that mixes it. With the snapshot, the task need not
//! hold the lock on the member's table of rooms while it mixes.
//!
//! Each seat has a channel in the mixer, and a second one if its leg has a bot. A channel's
//! *audience* is the set of channels that receive its audio.

use std::collections::BTreeMap;

use callring_apps::conference::{
    RecordingPhase, Ringing, Room, RoomAudience, RoomBot, RoomChannel, Seat,
};
use callring_stream::Audience;

use super::recording::RecordingId;

/// Returns the ID of a bot's channel in the mixer from the token of its seat, and the reverse. A
/// leg's channel has the token as its ID.
pub(super) const fn bot_channel_id(token: u64) -> u64 {
    !token
}

pub(super) fn mixer_audience(audience: RoomAudience) -> Audience {
    let id = |channel| match channel {
        RoomChannel::Leg(token) => token,
        RoomChannel::Bot(token) => bot_channel_id(token),
    };
    match audience {
        RoomAudience::Room => Audience::Room,
        RoomAudience::One(only) => Audience::One(id(only)),
        RoomAudience::Two(first, second) => Audience::Two(id(first), id(second)),
        RoomAudience::Nobody => Audience::Nobody,
    }
}

/// How one seat is mixed.
#[derive(Clone)]
pub(super) struct SeatMix {
    pub(super) audience: Audience,
    pub(super) ringing: Option<Ringing>,
    /// The bot to which the member that mixes the room connects itself.
    pub(super) hosted_bot: Option<RoomBot>,
    /// Whether the leg had a bot before it entered the room. The engine sends that bot's RTP to the
    /// seat's socket, from the second source address of the seat's route.
    pub(super) has_following_bot: bool,
    pub(super) bot_audience: Audience,
}

impl SeatMix {
    pub(super) const SILENT: Self = Self {
        audience: Audience::Nobody,
        ringing: None,
        hosted_bot: None,
        has_following_bot: false,
        bot_audience: Audience::Nobody,
    };

    fn of(room: &Room, token: u64, seat: &Seat) -> Self {
        let has_bot = room.has_bot(token);
        Self {
            audience: mixer_audience(room.audience(token)),
            ringing: seat.participant.ringing,
            hosted_bot: if has_bot {
                seat.participant.bot.clone()
            } else {
                None
            },
            has_following_bot: has_bot && seat.participant.bot.is_none(),
            bot_audience: mixer_audience(room.bot_audience(token)),
        }
    }
}

/// The state of a room as its task needs it.
pub(super) struct Roster {
    /// The seats, by token.
    pub(super) seats: BTreeMap<u64, SeatMix>,
    /// Whether the participants' audio is mixed.
    pub(super) is_mixed: bool,
    /// The recording that is running or paused.
    pub(super) recording: Option<RecordingId>,
    /// The recording that begins when the room starts.
    pub(super) waiting_recording: Option<RecordingId>,
    /// Whether the recording gets the room's audio. A paused one gets silence.
    pub(super) is_recording: bool,
}

impl Roster {
    pub(super) fn of(room: &Room) -> Self {
        let has_recording = room.state.recording_phase() != RecordingPhase::Stopped;
        let first_participant = room.participants().next().filter(|_| has_recording);
        let recording = first_participant.map(|(_, seat)| RecordingId {
            room: room.state.id,
            index: room.state.recording.finished,
            call: seat.call,
        });

        Self {
            seats: room
                .seats
                .iter()
                .map(|(token, seat)| (*token, SeatMix::of(room, *token, seat)))
                .collect(),
            is_mixed: room.is_mixed(),
            is_recording: room.is_recording(),
            recording: recording.filter(|_| room.is_mixed()),
            waiting_recording: recording.filter(|_| !room.state.has_started),
        }
    }

    /// Returns whether a ringing leg has audio for other seats.
    pub(super) fn has_ringing(&self) -> bool {
        self.seats
            .values()
            .any(|seat| seat.ringing.is_some() && seat.audience != Audience::Nobody)
    }
}
