//! Why a leg's audio stream to a bot or a conference room ends, and how events and `callring why`
//! report that.

use super::events::truncate;
use crate::media::conference::ROOM_FULL;

pub(super) const NO_ENGINE: &str = "no [[media]] engine is configured";

/// Why a stream ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamEnd<'a> {
    /// The application has stopped or replaced it.
    Stopped,
    /// Its bot has closed it.
    Closed,
    /// It has failed with this error.
    Failed(&'a str),
    RoomEnded,
    RoomFull,
    /// Its party was removed from the room through the API.
    Removed,
    /// Its party was bridged.
    Joined,
    /// Its party has ended.
    Left,
}

impl<'a> StreamEnd<'a> {
    /// Returns the value of the event's field `why`.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Closed => "closed",
            Self::Failed(_) => "failed",
            Self::RoomEnded => "ended",
            Self::RoomFull => "full",
            Self::Removed => "removed",
            Self::Joined => "joined",
            Self::Left => "left",
        }
    }

    /// Returns the value of the event's field `error`.
    pub(super) fn error(self) -> Option<&'a str> {
        match self {
            Self::Failed(error) => Some(truncate(error)),
            _ => None,
        }
    }

    /// Returns the cause as `callring why` shows it.
    pub(super) fn description(self) -> &'a str {
        match self {
            Self::Stopped => "the application has stopped it",
            Self::Closed => "the bot has closed it",
            Self::Failed(error) => truncate(error),
            Self::RoomEnded => "the room has ended",
            Self::RoomFull => ROOM_FULL,
            Self::Removed => "the leg was removed from the room",
            Self::Joined => "the leg was bridged",
            Self::Left => "the leg has ended",
        }
    }
}
