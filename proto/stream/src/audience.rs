//! Selects the channels of a conference room that receive some audio.

/// The channels that receive a prompt or a channel's audio. A channel never receives its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// All channels other than the sender, and the room's recording.
    Room,
    /// Only the channel with this ID.
    One(u64),
    /// Only the channels with these IDs.
    Two(u64, u64),
    /// No channel.
    Nobody,
}

impl Audience {
    /// Returns the channel IDs of `One` or `Two`, each once and in ascending order. The other
    /// audiences have none.
    pub(crate) fn targets(self) -> impl Iterator<Item = u64> {
        let targets = match self {
            Self::One(id) => [Some(id), None],
            Self::Two(a, b) => [Some(a.min(b)), (a != b).then_some(a.max(b))],
            Self::Room | Self::Nobody => [None; 2],
        };
        targets.into_iter().flatten()
    }

    /// Returns the canonical form of this set of channels.
    pub(crate) fn normalised(self) -> Self {
        match self {
            Self::Two(a, b) if a == b => Self::One(a),
            Self::Two(a, b) => Self::Two(a.min(b), a.max(b)),
            other => other,
        }
    }
}
