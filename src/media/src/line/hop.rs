//! Creates and deletes *hops*: extra pairs of tags on the engine, through which a line's inner end
//! exchanges its media.
//!
//! A line gets such a hop in these cases:
//! - It is bridged to a line with another payload type for telephone-event, which the hop converts.
//!   rtpengine 10.5 lets all inner ends use the same one, but 26.0 keeps the UA's payload type.
//! - It has a listen-only stream beside another destination. That stream subscribes to the hop,
//!   which unlike a UA's tag always has plain G.711 and is never renegotiated.
//! - It is recorded. The members that record it subscribe to the hop too.
//!
//! A hop is also used when a line that has a bot enters a conference room. It connects the bot's
//! stream to the line's stream at the member that mixes the room. The two streams may be at
//! different members, which then need no RTP between them.
//!
//! A hop is never modified. If its plan changes, [`Hops::update`] creates another and *retires* it.
//! It carries the audio until the inner ends send to the new one, and the step deletes it last.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_apps::media_commands::LineId;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::engine::sdp::{INNER_FLAGS, Law, inner_sdp};
use crate::engine::{EngineSession, MediaError};

/// The first dynamic payload type that an engine assigns. callring release 3bb3eee uses no other
/// for the telephone-event of inner ends.
pub(crate) const DEFAULT_PAYLOAD_TYPE: u8 = 96;

/// A copy of the audio that one line sends into a hop, for a listen-only stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tap {
    pub(crate) sender: LineId,
    /// The address of the stream that gets the copy.
    pub(crate) target: SocketAddr,
}

/// A tag that gets a copy of what the engine receives from another.
pub(super) struct Subscription<'a> {
    pub(super) source_tag: &'a str,
    pub(super) tag: &'a str,
}

impl Subscription<'_> {
    /// Creates the tag, which sends to `target`. The source may have telephone-event with these
    /// payload types.
    pub(super) async fn create(
        &self,
        session: &mut EngineSession<'_>,
        law: Law,
        event_payload_types: [u8; 2],
        target: SocketAddr,
    ) -> Result<(), MediaError> {
        let tags = json!({"from-tag": self.source_tag, "to-tag": self.tag});
        let mut answer = tags.clone();

        // The answer accepts every payload type, so that nothing is transcoded.
        let offer = session.describe("subscribe request", tags).await?;
        let mut events = event_payload_types.to_vec();
        events.retain(|number| offer.contains(&format!("a=rtpmap:{number} ")));
        events.dedup();

        answer["sdp"] = inner_sdp(target, law, &events, "a=recvonly").into();
        answer["flags"] = json!(INNER_FLAGS);
        session.request("subscribe answer", answer).await.map(drop)
    }

    pub(super) async fn delete(&self, session: &mut EngineSession<'_>) -> Result<(), MediaError> {
        let tags = json!({"from-tag": self.source_tag, "to-tag": self.tag});
        session.request("unsubscribe", tags).await?;
        let tag = json!({"from-tag": self.tag, "delete-delay": 0});
        session.request("delete", tag).await.map(drop)
    }
}

/// The number of a hop's sides. Their tags have the indexes 0 and 1, and the tags of its taps
/// follow.
const SIDES: usize = 2;

/// The value of [`Tap::sender`] for the audio that a line receives from its stream, which no other
/// line has sent.
pub(crate) const STREAM_SIDE: LineId = 0;

/// What a hop connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HopPlan {
    /// The two lines, the lower first. A hop to a stream has the same line twice. A hop between a
    /// bot and a room has twice the ID of the line's seat.
    pub(crate) lines: [LineId; 2],
    /// The address to which each side sends.
    pub(crate) targets: [SocketAddr; 2],
    /// The payload type of telephone-event on each side.
    pub(crate) payload_types: [u8; 2],
    pub(crate) taps: Vec<Tap>,
}

/// The engine's addresses on the two sides of a hop, as seen from one of its lines.
#[derive(Clone, Copy)]
pub(crate) struct HopAddresses {
    /// The address to which that line's inner end sends.
    pub(crate) near: SocketAddr,
    /// The address on the other side, which faces the bridged line or the stream.
    pub(crate) far: SocketAddr,
}

/// The effect of [`Hops::update`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HopUpdate {
    Unchanged,
    /// A hop was created or retired, so the inner ends of its lines must send elsewhere.
    Changed,
}

/// A hop that exists on the engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Hop {
    /// The prefix of its tags.
    name: String,
    plan: HopPlan,
    /// The engine's address on each side, followed by its address for each tap.
    addresses: Vec<SocketAddr>,
}

impl Hop {
    /// Returns the tag that belongs to this index of `addresses`.
    fn tag(&self, index: usize) -> String {
        format!("{}-{index}", self.name)
    }

    fn involves(&self, lines: [LineId; 2]) -> bool {
        lines.iter().any(|line| self.plan.lines.contains(line))
    }

    /// Returns the side that a tap subscribes to.
    fn side_of(&self, tap: &Tap) -> usize {
        usize::from(tap.sender != self.plan.lines[0])
    }

    /// Creates the hop's tags on the engine, and records their addresses.
    async fn create(
        &mut self,
        session: &mut EngineSession<'_>,
        law: Law,
    ) -> Result<(), MediaError> {
        self.connect_sides(session, law).await?;
        self.subscribe_taps(session, law).await?;

        for index in 0..SIDES + self.plan.taps.len() {
            let address = session.local_address(&self.tag(index)).await?;
            self.addresses.push(address);
        }
        Ok(())
    }

    /// Creates the two sides, by an offer from the first and an answer from the second.
    async fn connect_sides(
        &self,
        session: &mut EngineSession<'_>,
        law: Law,
    ) -> Result<(), MediaError> {
        let HopPlan {
            targets,
            payload_types,
            ..
        } = self.plan;

        let mut offer = json!({
            "from-tag": self.tag(0), "flags": INNER_FLAGS,
            "sdp": inner_sdp(targets[0], law, &payload_types[..1], "a=sendrecv"),
        });
        if payload_types[0] != payload_types[1] {
            // The answer may only select from the offer, so the offer lists both payload types.
            // With `mask` and `transcode` the engine keeps the first one towards the offerer.
            offer["sdp"] = inner_sdp(targets[0], law, &payload_types, "a=sendrecv").into();
            offer["codec"] = json!({"mask": ["all"], "transcode": [law.name(), "telephone-event"]});
        }
        session.request("offer", offer).await?;

        let answer = json!({
            "from-tag": self.tag(0), "to-tag": self.tag(1), "flags": INNER_FLAGS,
            "sdp": inner_sdp(targets[1], law, &payload_types[1..], "a=sendrecv"),
        });
        session.request("answer", answer).await.map(drop)
    }

    /// Creates a tag for each tap, which receives a copy of what its side sends.
    async fn subscribe_taps(
        &self,
        session: &mut EngineSession<'_>,
        law: Law,
    ) -> Result<(), MediaError> {
        for (tap, index) in self.plan.taps.iter().zip(SIDES..) {
            let subscription = Subscription {
                source_tag: &self.tag(self.side_of(tap)),
                tag: &self.tag(index),
            };
            subscription
                .create(session, law, self.plan.payload_types, tap.target)
                .await?;
        }

        Ok(())
    }

    async fn delete(self, session: &mut EngineSession<'_>) -> Result<(), MediaError> {
        for (tap, index) in self.plan.taps.iter().zip(SIDES..) {
            let subscription = Subscription {
                source_tag: &self.tag(self.side_of(tap)),
                tag: &self.tag(index),
            };
            subscription.delete(session).await?;
        }

        let tags = json!({"from-tag": self.tag(0), "to-tag": self.tag(1), "delete-delay": 0});
        session.request("delete", tags).await.map(drop)
    }
}

/// The telephone-event payload types of a call's inner ends, and their hops.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Hops {
    /// It has only the lines that do not use [`DEFAULT_PAYLOAD_TYPE`].
    payload_types: BTreeMap<LineId, u8>,
    hops: Vec<Hop>,
    /// The hops that the current step has yet to delete.
    #[serde(skip)]
    retired: Vec<Hop>,
}

impl Hops {
    pub(crate) fn payload_type(&self, line: LineId) -> u8 {
        self.payload_types
            .get(&line)
            .copied()
            .unwrap_or(DEFAULT_PAYLOAD_TYPE)
    }

    pub(crate) fn set_payload_type(&mut self, line: LineId, payload_type: u8) {
        if payload_type == DEFAULT_PAYLOAD_TYPE {
            self.payload_types.remove(&line);
        } else {
            self.payload_types.insert(line, payload_type);
        }
    }

    /// Returns the addresses of the line's hop, if it has one.
    pub(crate) fn addresses(&self, line: LineId) -> Option<HopAddresses> {
        self.hops.iter().find_map(|hop| {
            let side = hop.plan.lines.iter().position(|other| *other == line)?;
            Some(HopAddresses {
                near: *hop.addresses.get(side)?,
                far: *hop.addresses.get(1 - side)?,
            })
        })
    }

    /// Returns the tags of the near and the far side of the line's hop, and its payload types of
    /// telephone-event.
    pub(super) fn sides(&self, line: LineId) -> Option<([String; SIDES], [u8; SIDES])> {
        self.hops.iter().find_map(|hop| {
            let side = hop.plan.lines.iter().position(|other| *other == line)?;
            Some(([hop.tag(side), hop.tag(1 - side)], hop.plan.payload_types))
        })
    }

    /// Returns whether another owner of the call, as during a partition, has replaced the hop of
    /// this line or seat. The engine then lacks the hop's tag, or sends from it to another address.
    pub(crate) async fn is_replaced(
        &self,
        session: &EngineSession<'_>,
        id: LineId,
    ) -> Result<bool, MediaError> {
        let Some(hop) = self.hops.iter().find(|hop| hop.plan.lines.contains(&id)) else {
            return Ok(false);
        };

        match session.remote_address(&hop.tag(0)).await {
            Ok(actual) => Ok(actual != Some(hop.plan.targets[0])),
            Err(MediaError::Refused(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Returns the address from which a tap is sent.
    pub(crate) fn tap_source(&self, tap: Tap) -> Option<SocketAddr> {
        self.hops.iter().find_map(|hop| {
            let at = hop.plan.taps.iter().position(|other| *other == tap)?;
            hop.addresses.get(SIDES + at).copied()
        })
    }

    /// Makes `wanted` the only hop of these lines, and retires their others.
    pub(crate) async fn update(
        &mut self,
        session: &mut EngineSession<'_>,
        law: Law,
        lines: [LineId; 2],
        wanted: Option<HopPlan>,
    ) -> Result<HopUpdate, MediaError> {
        let current = self.hops.iter().filter(|hop| hop.involves(lines));
        if current.map(|hop| &hop.plan).eq(&wanted) {
            return Ok(HopUpdate::Unchanged);
        }

        self.retire(lines);
        if self.has_retired() {
            // A member of release 0.1.2 deletes a hop first. If it runs this step too, the engine
            // must not take the commands of one member for those of the other.
            session.vary_cookies("next");
        }

        if let Some(plan) = wanted {
            let mut hop = Hop {
                name: format!("hop{:x}", session.unique_number()),
                plan,
                addresses: Vec::new(),
            };
            hop.create(session, law).await?;
            self.hops.push(hop);
        }
        Ok(HopUpdate::Changed)
    }

    /// Retires the hops of these lines.
    pub(super) fn retire(&mut self, lines: [LineId; 2]) {
        let outdated = self.hops.extract_if(.., |hop| hop.involves(lines));
        self.retired.extend(outdated);
    }

    pub(crate) const fn has_retired(&self) -> bool {
        !self.retired.is_empty()
    }

    /// Returns the tags of the sides of the retired hops.
    pub(super) fn retired_sides(&self) -> Vec<String> {
        let hops = self.retired.iter();
        hops.flat_map(|hop| [hop.tag(0), hop.tag(1)]).collect()
    }

    pub(super) async fn delete_retired(
        &mut self,
        session: &mut EngineSession<'_>,
    ) -> Result<(), MediaError> {
        for hop in std::mem::take(&mut self.retired) {
            // A previous owner may have deleted it under other cookies.
            let deleted = hop.delete(session).await;
            deleted.or_else(MediaError::ignore_refusal)?;
        }
        Ok(())
    }
}
