//! The receivers of one source of audio in a room.

/// A sender and receiver of audio in a room. The number is the token of a participant's seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoomChannel {
    /// The seat's leg.
    Leg(u64),
    /// The seat's bot.
    Bot(u64),
}

/// The channels to which audio is addressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoomAudience {
    /// All except its sender, and the recording.
    Room,
    /// Only this one.
    One(RoomChannel),
    /// Only these.
    Two(RoomChannel, RoomChannel),
    /// None.
    Nobody,
}

impl RoomAudience {
    pub(super) fn only(first: Option<RoomChannel>, second: Option<RoomChannel>) -> Self {
        match (first, second) {
            (Some(first), Some(second)) => Self::Two(first, second),
            _ => first.or(second).map_or(Self::Nobody, Self::One),
        }
    }

    /// Returns whether it includes a channel other than the sender.
    #[must_use]
    pub fn includes(self, channel: RoomChannel) -> bool {
        match self {
            Self::Room => true,
            Self::One(only) => only == channel,
            Self::Two(first, second) => first == channel || second == channel,
            Self::Nobody => false,
        }
    }
}
