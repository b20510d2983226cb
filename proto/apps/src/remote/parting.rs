//! The last request of a party that has left its room before the host had its changes of the room.
//! Without it, a response that pauses the recording and then hangs up would leave it running.

use serde::{Deserialize, Serialize};

use super::party_stream::Stream;
use crate::media::commands::{StreamRequest, StreamSpec};
use crate::media::conference::Participant;

/// What is left of a seat until its changes have been sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Parting {
    /// The number of the seat's stream.
    pub(super) number: u32,
    spec: StreamSpec,
    pub(super) participant: Participant,
}

impl Parting {
    /// Returns the parting of a stream that has ended, if it is a seat with unconfirmed changes or
    /// prompts.
    pub(super) fn of(stream: &Stream) -> Option<Self> {
        let participant = &stream.room.as_ref()?.participant;
        let has_requests = !participant.changes.is_empty() || participant.prompt.is_some();
        if stream.began.is_none() || !has_requests {
            return None;
        }

        Some(Self {
            number: stream.number,
            spec: stream.spec.clone(),
            participant: Participant {
                is_muted: true,
                starts: false,
                bot: None,
                ..participant.clone()
            },
        })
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
