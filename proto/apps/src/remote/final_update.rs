//! The last update that a party sends to a conference room which it has left.
//!
//! A party's changes of the room, such as pausing the recording, are sent in the media steps that
//! update its audio stream at the member that hosts the room. If the party leaves before that host
//! has confirmed the changes, one more step delivers them, without audio. Otherwise a response that
//! pauses the recording and then hangs up would leave the recording running.

use serde::{Deserialize, Serialize};

use super::party_stream::Stream;
use crate::media::commands::{StreamRequest, StreamSpec};
use crate::media::conference::Participant;

/// The part of a party's stream to a room that is kept until its changes have been sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FinalUpdate {
    /// The number of the party's stream to the room.
    pub(super) number: u32,
    spec: StreamSpec,
    pub(super) participant: Participant,
}

impl FinalUpdate {
    /// Returns the final updates for a stream that has ended. There are none unless it went to a
    /// room and has unconfirmed changes or prompts.
    pub(super) fn of(stream: &Stream) -> Vec<Self> {
        let Some(membership) = &stream.room else {
            return Vec::new();
        };
        if stream.began.is_none() || membership.first_request().is_none() {
            return Vec::new();
        }

        let participant = &membership.participant;
        let update = |prompt, changes| Self {
            number: stream.number,
            spec: stream.spec.clone(),
            participant: Participant {
                is_muted: true,
                starts: false,
                bot: None,
                prompt,
                changes,
                ..participant.clone()
            },
        };

        // An update has one list of prompts. The changes go into the last, whose result leads to
        // the upload of a recording that they have stopped.
        let mut updates = Vec::new();
        let mut prompt = participant.prompt.clone();
        for later in &membership.later_prompts {
            updates.push(update(prompt.replace(later.clone()), Vec::new()));
        }
        updates.push(update(prompt, participant.changes.clone()));
        updates
    }

    /// Returns the request of its step, which exchanges no audio.
    pub(super) fn request(&self) -> StreamRequest {
        StreamRequest {
            spec: self.spec.clone(),
            is_paused: true,
            reclaims: false,
            digits: String::new(),
        }
    }
}
