//! The stream that the application has requested for a party, and its membership of a room.

use serde::{Deserialize, Serialize};

use super::arguments::DIGITS_MAX;
use crate::common::{Ms, is_default};
use crate::media::commands::StreamSpec;
use crate::media::conference::Participant;

/// The stream that the application has requested for a party.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stream {
    pub(super) number: u32,
    pub(super) spec: StreamSpec,
    pub(super) began: Option<Ms>,
    /// Whether it has been without a bot for long enough to play the `hold` prompt.
    pub(super) is_waiting: bool,
    /// The digits from INFO requests that have not been passed on.
    pub(super) digits: String,
    /// Whether the call is answered when the task that connects to the bot succeeds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_connecting: bool,
    /// Whether the bot has ended it, and only its last audio is left to play.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) has_ended: bool,
    /// Set if it goes to a conference room.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) room: Option<Box<Membership>>,
}

impl Stream {
    pub(super) const fn is_two_way(&self) -> bool {
        self.spec.listen.is_none()
    }

    pub(super) fn push_digit(&mut self, digit: char) {
        if self.is_two_way() && self.room.is_none() && self.digits.len() < DIGITS_MAX.into() {
            self.digits.push(digit);
        }
    }
}

/// The part of a party's stream that concerns its room.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Membership {
    pub(super) participant: Participant,
    /// Replaces the `hold` prompt. It is empty for silence.
    pub(super) music: Option<String>,
    pub(super) ends: bool,
    pub(super) bot_began: Ms,
    /// Whether the host has yet to be sent a change.
    pub(super) has_changed: bool,
}

impl Membership {
    /// Returns the prompt that plays on hold and before the start.
    pub(super) fn music(&self, default: Option<&String>) -> Option<String> {
        self.music
            .as_ref()
            .or(default)
            .filter(|one| !one.is_empty())
            .cloned()
    }
}
