//! The requests, results and signals of audio streams to bots (SIP.md S12).
//!
//! A *bot* is a WebSocket server that receives a leg's audio, and may send audio back. The member
//! that has the stream's sockets is its *host*, which need not own the call. The call requests a
//! stream in a media step for a line, and the host signals the call when the status changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::LineId;

/// The tracks of a listen-only stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Tracks {
    /// The audio that the leg's endpoint sends.
    Inbound,
    /// The audio of the leg that it is bridged to.
    Outbound,
    /// One track for each.
    Both,
}

impl Tracks {
    /// Returns whether it includes the inbound and the outbound track.
    #[must_use]
    pub fn flags(self) -> [bool; 2] {
        [self != Self::Outbound, self != Self::Inbound]
    }
}

/// The properties of a stream that never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamSpec {
    /// The bots' URLs. If there are none, the application's configured URLs are used.
    pub urls: Vec<String>,
    /// The tracks of a listen-only stream. `None` makes it two-way.
    pub listen: Option<Tracks>,
    /// The custom parameters of the `start` message.
    pub parameters: BTreeMap<String, String>,
}

/// The stream that a line must have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamRequest {
    /// The properties with which the stream is opened or resumed, if that is necessary.
    pub spec: StreamSpec,
    /// Whether its audio is interrupted for a prompt.
    pub is_paused: bool,
    /// Whether to replace the stream if the engine sends the line's audio elsewhere.
    pub reclaims: bool,
    /// Digits from SIP INFO requests, to be passed to the bot.
    pub digits: String,
}

/// The state of a stream's connection to its bot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamPhase {
    /// A connection is being opened.
    #[default]
    Connecting,
    /// The stream has been without a connection for so long that the leg gets the `hold` prompt.
    /// For a stream to a room, the conference has not started.
    Waiting,
    /// A bot is connected.
    Connected,
    /// The bot has closed the connection normally.
    Closed,
    /// The stream was given up for this reason.
    Failed(String),
}

/// A stream's state at its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamStatus {
    /// Identifies the stream at its host. It changes when another host resumes the stream.
    pub token: u64,
    /// The host's name.
    pub member: String,
    /// The URL of the latest connection, without its query.
    pub url: String,
    /// The number of connections that this host has made.
    pub connections: u32,
    /// The state of the connection.
    pub phase: StreamPhase,
}

/// A JSON signal about a stream. The call rejects it if it no longer uses that token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StreamSignal {
    /// The stream's line and [`StreamStatus::token`].
    pub media_stream: (LineId, u64),
    /// Whether the call must fetch the stream's status.
    pub has_changed: bool,
}
