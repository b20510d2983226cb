//! Keeps a bot from ending its call because it has lost its stream's host (SIP.md S12).
//!
//! Some bots that were written for Twilio hang up through the REST API whenever their WebSocket
//! ends. That request can arrive before the call knows that the host has failed, so the call first
//! asks the host. The API repeats the request meanwhile.

use serde::{Deserialize, Serialize};

use crate::common::Ms;

/// For how long after a stream has moved to a new host a hang-up is refused.
const REFUSAL_TIME: Ms = 5_000;
/// For how long a host's response shows that it is alive.
const CONFIRMATION_TIME: Ms = 500;

/// What becomes of a request to hang up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    /// The stream's host is being asked, and the request must be repeated.
    Wait,
    Refuse,
}

/// What a call knows of the host of one stream, for as long as that matters to a hang-up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HangupGuard {
    #[default]
    Idle,
    /// A request waits for the host's response.
    Asking,
    /// The host has responded at this time.
    Confirmed(Ms),
    /// The stream has got a new host at this time.
    Moved(Ms),
}

impl HangupGuard {
    pub(super) fn on_request(&mut self, now: Ms) -> Verdict {
        match *self {
            Self::Moved(at) if now < at + REFUSAL_TIME => Verdict::Refuse,
            Self::Confirmed(at) if now < at + CONFIRMATION_TIME => Verdict::Accept,
            _ => {
                *self = Self::Asking;
                Verdict::Wait
            }
        }
    }

    /// Notes a response of the host to a step that has begun after the request.
    pub(super) fn on_response(&mut self, now: Ms) {
        if *self == Self::Asking {
            *self = Self::Confirmed(now);
        }
    }
}
