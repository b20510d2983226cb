//! What a leg can be. Two things say it: what began it, which holds for good, and whether it lives,
//! with all that is under way in it and ends with it. How far its dialog has come is the
//! [dialog's](crate::dialog::Stage) to say, as in every record.
//!
//! ```text
//!                 Origin                             Life
//!   INVITE of the peer's   Called        +----+  BYE, CANCEL, refusal   +-------+
//!   INVITE of ours         Dialled   --> | Up | ----------------------> | Ended |
//!   SUBSCRIBE              Subscribed    +----+  nobody answers, ...    +-------+
//! ```
//!
//! What began a leg is asked for after its end too: another phone may answer the same INVITE still.
//! Plain data. [`Leg::end`](super::Leg) alone makes an end.

use super::dialing::Dialing;
use super::notifier::Notifier;
use super::notify::Pace;
use super::parting::Parting;
use super::prack::Pracks;
use super::referral::Referrals;
use super::refresh::Upkeep;
use super::unacked::Unacked;
use crate::effect::Cause;
use callring_base::time::Instant;

/// What began a leg.
#[derive(Clone, Debug)]
pub(super) enum Origin {
    /// An INVITE of the peer's.
    Called,
    /// An INVITE of ours: what may still become of it.
    Dialled(Dialing),
    /// A SUBSCRIBE outside any call: the leg is a subscription of its own.
    Subscribed(Notifier),
}

/// Whether a leg lives.
#[expect(
    clippy::large_enum_variant,
    reason = "a leg at rest is its image, and one that moves is spared a box"
)]
#[derive(Clone, Debug)]
pub(super) enum Life {
    /// It does.
    Up(Underway),
    /// It is over; what is left are transactions that may repeat.
    Ended(End),
}

/// What is under way in a leg, and ends with it.
#[derive(Clone, Debug, Default)]
pub(super) struct Underway {
    /// Our 2xx until its ACK.
    pub(super) unacked: Unacked,
    /// Words to the peer that are due at some time: that the session lives, or where it is.
    pub(super) upkeep: Upkeep,
    /// PRACKs that we owe.
    pub(super) pracks: Pracks,
    /// What REFERs have begun.
    pub(super) referrals: Referrals,
    /// When the next NOTIFY may go.
    pub(super) pace: Pace,
    /// Our BYE.
    pub(super) parting: Parting,
}

/// How a leg has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct End {
    pub(super) cause: Cause,
    /// The peer has said that it is over, or has answered our saying so. In no record: the record
    /// itself says so.
    pub(super) shared: bool,
}

impl Origin {
    /// What may become of the INVITE of ours that began it.
    pub(super) fn dialing(&self) -> Option<&Dialing> {
        match self {
            Self::Dialled(dialing) => Some(dialing),
            Self::Called | Self::Subscribed(_) => None,
        }
    }

    pub(super) fn dialing_mut(&mut self) -> Option<&mut Dialing> {
        match self {
            Self::Dialled(dialing) => Some(dialing),
            Self::Called | Self::Subscribed(_) => None,
        }
    }

    /// The subscription that it is.
    pub(super) fn notifier(&self) -> Option<&Notifier> {
        match self {
            Self::Subscribed(notifier) => Some(notifier),
            Self::Called | Self::Dialled(_) => None,
        }
    }
}

impl Underway {
    /// Whether a record says all there is to say of it.
    pub(super) fn is_idle(&self) -> bool {
        self.unacked.is_idle()
            && self.upkeep.is_as_planned()
            && self.pracks.is_empty()
            && self.referrals.is_empty()
            && self.pace.at.is_none()
            && !self.parting.is_wanted()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let upkeep = self.upkeep.next_deadline(self.parting.is_wanted());
        let all = [
            self.unacked.next_deadline(),
            upkeep,
            self.pracks.next_deadline(),
            self.referrals.next_deadline(),
            self.pace.at,
        ];
        all.into_iter().fold(None, sooner)
    }
}

/// The earlier of two deadlines.
pub(super) fn sooner(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}
