//! Lets a recording include the prompts of a line.
//!
//! An engine copies only the packets that it receives, and a prompt is only sent. A prompt that
//! must be recorded is therefore also played to a further tag. That tag's address is the engine's
//! own port, where the packets are copied for the recording and then discarded.

use std::net::SocketAddr;

use callring_apps::media_commands::LineId;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::hop::DEFAULT_PAYLOAD_TYPE;
use crate::engine::sdp::{INNER_FLAGS, Law, inner_sdp};
use crate::engine::{DISCARD_ADDR, EngineSession, MediaError};

/// The tag to which a line's prompts are copied.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PromptCopy {
    /// The source and the destination of its packets.
    pub(crate) address: SocketAddr,
    /// Whether the line's latest prompt was copied.
    pub(crate) is_playing: bool,
}

pub(crate) fn tag(line: LineId) -> String {
    format!("copy{line}")
}

/// Returns the tag that makes the offer which the copy's tag answers. It exists only because the
/// engine requires a second party.
fn peer_tag(line: LineId) -> String {
    format!("sink{line}")
}

impl PromptCopy {
    pub(crate) async fn create(
        session: &mut EngineSession<'_>,
        line: LineId,
        law: Law,
    ) -> Result<Self, MediaError> {
        let sdp = |address| inner_sdp(address, law, &[DEFAULT_PAYLOAD_TYPE], "a=sendrecv");
        let mut fields = json!({
            "from-tag": peer_tag(line), "sdp": sdp(DISCARD_ADDR), "flags": INNER_FLAGS,
        });
        session.request("offer", fields.clone()).await?;
        fields["to-tag"] = tag(line).into();
        session.request("answer", fields.clone()).await?;

        let block = json!({"from-tag": tag(line), "flags": ["directional"]});
        session.request("block media", block).await?;

        let address = session.local_address(&tag(line)).await?;
        fields["sdp"] = sdp(address).into();
        session.request("answer", fields).await?;

        Ok(Self {
            address,
            is_playing: false,
        })
    }

    pub(crate) async fn delete(
        session: &mut EngineSession<'_>,
        line: LineId,
    ) -> Result<(), MediaError> {
        let tags = json!({"from-tag": peer_tag(line), "to-tag": tag(line), "delete-delay": 0});
        session.request("delete", tags).await.map(drop)
    }
}
