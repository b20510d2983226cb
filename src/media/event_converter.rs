//! Converts the telephone-event payload type between two bridged lines.
//!
//! The engine chooses the payload type that an inner end uses. rtpengine 10.5 lets all inner ends
//! use the same one, but 26.0 keeps that of the UA. If two bridged lines differ, their inner ends
//! send through a converter: a further pair of tags whose two sides use the two payload types.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_apps::media_commands::LineId;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::sdp::{INNER_FLAGS, Law, inner_sdp};
use super::{EngineSession, MediaError};

/// The first payload type that an engine assigns, and the only one that release 3bb3eee uses.
pub(super) const DEFAULT_PAYLOAD_TYPE: u8 = 96;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Converter {
    /// The number in its tags.
    id: u32,
    lines: [LineId; 2],
    payload_types: [u8; 2],
    /// The address to which the inner end of each line sends.
    addresses: [SocketAddr; 2],
}

/// The telephone-event payload types of a call's inner ends, and the converters between them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct EventConverters {
    payload_types: BTreeMap<LineId, u8>,
    converters: Vec<Converter>,
    last_id: u32,
}

fn tags(id: u32) -> [String; 2] {
    ["a", "b"].map(|side| format!("converter{id}{side}"))
}

impl EventConverters {
    pub(super) fn payload_type(&self, line: LineId) -> u8 {
        let chosen = self.payload_types.get(&line).copied();
        chosen.unwrap_or(DEFAULT_PAYLOAD_TYPE)
    }

    pub(super) fn set_payload_type(&mut self, line: LineId, payload_type: u8) {
        if payload_type == DEFAULT_PAYLOAD_TYPE {
            self.payload_types.remove(&line);
        } else {
            self.payload_types.insert(line, payload_type);
        }
    }

    /// Returns the address to which the line's inner end must send, if it has a converter.
    pub(super) fn address(&self, line: LineId) -> Option<SocketAddr> {
        self.converters.iter().find_map(|one| {
            let side = one.lines.iter().position(|other| *other == line)?;
            Some(one.addresses[side])
        })
    }

    /// Creates, replaces or deletes the converter between two bridged lines with these inner ends.
    /// Returns true if the inner ends must now send elsewhere.
    pub(super) async fn update(
        &mut self,
        session: &mut EngineSession<'_>,
        law: Law,
        mut ends: [(LineId, SocketAddr); 2],
    ) -> Result<bool, MediaError> {
        ends.sort_unstable();
        let lines = ends.map(|(line, _)| line);
        let payload_types = lines.map(|line| self.payload_type(line));
        let wanted = (payload_types[0] != payload_types[1]).then_some(payload_types);
        let current = self.converters.iter().find(|one| one.lines == lines);
        if current.map(|one| one.payload_types) == wanted {
            return Ok(false);
        }
        self.remove(session, lines[0]).await?;
        if wanted.is_none() {
            return Ok(true);
        }
        self.last_id += 1;
        let [first, second] = tags(self.last_id);
        // The answer may only select from the offer, so the offer lists both payload types. With
        // `mask` and `transcode` the engine keeps the first one towards the offerer.
        let offer = json!({
            "from-tag": first, "flags": INNER_FLAGS,
            "sdp": inner_sdp(ends[0].1, law, &payload_types, "a=sendrecv"),
            "codec": {"mask": ["all"], "transcode": [law.name(), "telephone-event"]},
        });
        session.ask("offer", offer).await?;
        let answer = json!({
            "from-tag": first, "to-tag": second, "flags": INNER_FLAGS,
            "sdp": inner_sdp(ends[1].1, law, &payload_types[1..], "a=sendrecv"),
        });
        session.ask("answer", answer).await?;
        self.converters.push(Converter {
            id: self.last_id,
            lines,
            payload_types,
            addresses: [
                session.local_address(&first).await?,
                session.local_address(&second).await?,
            ],
        });
        Ok(true)
    }

    /// Deletes the line's converter, if it has one.
    pub(super) async fn remove(
        &mut self,
        session: &mut EngineSession<'_>,
        line: LineId,
    ) -> Result<(), MediaError> {
        let mut all = self.converters.iter();
        if let Some(at) = all.position(|one| one.lines.contains(&line)) {
            let [first, second] = tags(self.converters.remove(at).id);
            let tags = json!({"from-tag": first, "to-tag": second, "delete-delay": 0});
            session.ask("delete", tags).await?;
        }
        Ok(())
    }
}
