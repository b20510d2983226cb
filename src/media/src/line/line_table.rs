//! The state of a call's lines on its engine, and where the audio of each must go.
//!
//! This file sends no commands. It derives the wanted destinations, hops and routes from the table,
//! and [`lines`](super::lines) applies them to the engine.
//!
//! The table is stored in the call's replicated record.
//!
//! A line has at most one main stream, and can have listen-only ones beside it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use callring_apps::media_commands::{Attachment, LineId, StreamRole, Tracks};
use callring_stream::Route;
use serde::{Deserialize, Serialize};

use super::hop::{DEFAULT_PAYLOAD_TYPE, HopPlan, Hops, STREAM_SIDE, Tap};
use super::prompt_copy::PromptCopy;
use super::recorder_taps::{RecorderTap, TapPlan};
use crate::engine::sdp::{EndpointSdp, Law, SdpLayout, StreamMode};
use crate::engine::{DISCARD_ADDR, MediaError};

/// The RTP socket of a line's audio stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamEnd {
    pub(crate) address: SocketAddr,
    /// The tracks of a listen-only stream.
    pub(crate) listen: Option<Tracks>,
}

/// A stream, and how it is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AttachedStream {
    pub(crate) end: StreamEnd,
    pub(crate) attachment: Attachment,
}

/// One line on the engine. Its fields are stored in the call's record in this order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LineState {
    /// The address at which the engine receives from the line's inner end.
    pub(crate) inner: SocketAddr,
    pub(crate) layout: SdpLayout,
    /// `None` until the UA has answered our first offer.
    pub(crate) mode: Option<StreamMode>,
    /// The `a=crypto` attribute to offer if the call moves to another engine. It has the current
    /// crypto tag and suite. Where that is safe it has the current key too, because some UAs never
    /// accept a second key.
    pub(crate) key: Option<String>,
    /// The line to which it is bridged.
    pub(crate) partner: Option<LineId>,
    /// Whether the UA's digits are kept from its partner and its streams.
    pub(crate) hides_digits: bool,
    pub(crate) open_filters: OpenFilters,
}

/// What the engine lets pass from a line's inner end to its UA. Its fields are stored in the memo
/// in this order.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct OpenFilters {
    /// If false, the audio is replaced with silence.
    pub(crate) audio: bool,
    /// If false, DTMF events are dropped.
    pub(crate) digits: bool,
    /// If false, media packets are dropped.
    pub(crate) packets: bool,
}

impl OpenFilters {
    /// The state of a new line.
    pub(crate) const ALL: Self = Self {
        audio: true,
        digits: true,
        packets: true,
    };

    pub(crate) const fn inverted(self) -> Self {
        Self {
            audio: !self.audio,
            digits: !self.digits,
            packets: !self.packets,
        }
    }

    /// Returns the rtpengine command that closes each filter, and whether that filter is open.
    pub(crate) const fn by_command(self) -> [(&'static str, bool); 3] {
        [
            ("silence media", self.audio),
            ("block DTMF", self.digits),
            ("block media", self.packets),
        ]
    }
}

/// The line to which this node is sending a DTMF digit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DigitSource {
    pub(crate) line: LineId,
    /// The address from which this node sends.
    pub(crate) address: SocketAddr,
}

/// The lines that exist on the engine.
#[derive(Clone, Debug, Default)]
pub(crate) struct LineTable {
    pub(crate) lines: BTreeMap<LineId, LineState>,
    /// Whether the inner ends use PCMA, following the first UA.
    pub(crate) is_alaw: bool,
    /// Whether DTLS fingerprints use SHA-384 in place of SHA-256. It is toggled when the lines are
    /// rebuilt on the same engine. That engine still has the same certificate, and a browser
    /// repeats the DTLS handshake only for a new fingerprint.
    pub(crate) uses_sha384: bool,
    pub(crate) hops: Hops,
    /// The attached streams, by ID. That is a [`LineId`] too: by default, that of the line to which
    /// the stream belongs.
    pub(crate) streams: BTreeMap<LineId, StreamEnd>,
    /// How each stream is connected, unless it is the main stream of the line with its ID.
    pub(crate) attachments: BTreeMap<LineId, Attachment>,
    pub(crate) prompt_copies: BTreeMap<LineId, PromptCopy>,
    /// The lines whose digits are hidden although they are no secret.
    pub(crate) audible_lines: BTreeSet<LineId>,
    pub(crate) recorder_taps: Vec<RecorderTap>,
    /// The wanted `recorder_taps`. Each step derives it from the call's recorders.
    pub(crate) tap_plan: TapPlan,
    /// Whether the engine writes a pcap file.
    pub(crate) is_recording: bool,
    /// Set while this node sends a digit. The line's inner end then exchanges RTP with this node.
    pub(crate) digit_source: Option<DigitSource>,
    /// Maps a destination in this table to the address at which the engine really sends. They
    /// differ if another owner of the call has attached its own stream during a partition.
    pub(crate) other_owner_destinations: BTreeMap<SocketAddr, SocketAddr>,
}

impl LineTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(crate) fn set_audible(&mut self, line: LineId, is_audible: bool) {
        if is_audible {
            self.audible_lines.insert(line);
        } else {
            self.audible_lines.remove(&line);
        }
    }

    /// Returns whether the line's UA is entering a secret, which no recording or listener may get.
    pub(crate) fn has_secret(&self, line: LineId) -> bool {
        let hides_digits = self
            .lines
            .get(&line)
            .is_some_and(|state| state.hides_digits);
        hides_digits && !self.audible_lines.contains(&line)
    }

    /// Returns the addresses that send audio in G.711: the inner ends and the two-way streams.
    pub(crate) fn audio_sources(&self) -> impl Iterator<Item = SocketAddr> {
        let streams = self
            .streams
            .values()
            .filter(|stream| stream.listen.is_none());
        self.lines
            .values()
            .map(|state| state.inner)
            .chain(streams.map(|stream| stream.address))
    }

    /// Removes all lines, before they are rebuilt on the same engine or another.
    pub(crate) fn clear(&mut self, is_same_engine: bool) {
        self.lines.clear();
        self.streams.clear();
        self.attachments.clear();
        self.prompt_copies.clear();
        self.recorder_taps.clear();
        self.hops = Hops::default();
        self.uses_sha384 = is_same_engine && !self.uses_sha384;
    }

    /// Returns the `a=crypto` attribute to offer for this line after a move to another engine.
    pub(crate) fn crypto_attribute(&self, line: LineId) -> Option<String> {
        self.lines.get(&line)?.key.clone()
    }

    /// Makes the next move offer this line a new key under a new tag.
    pub(crate) fn renew_key(&mut self, line: LineId) {
        if let Some(state) = self.lines.get_mut(&line) {
            state.key = state
                .key
                .as_deref()
                .and_then(crate::engine::rollover::renewal);
        }
    }

    pub(crate) const fn law(&self) -> Law {
        if self.is_alaw { Law::Pcma } else { Law::Pcmu }
    }

    /// Parses a UA's offer, preferring the codec that needs the least transcoding.
    pub(crate) fn parse_offer(&self, offer: &str) -> Result<EndpointSdp, MediaError> {
        // The first UA selects the variant of G.711.
        let first = self.is_empty().then(|| Law::first_in(offer)).flatten();
        let law = first.unwrap_or(self.law()) as u8;
        // The payload types of PCMU and PCMA are 0 and 8, so `law ^ 8` is the other one.
        EndpointSdp::parse(offer, &[law, law ^ 8])
    }

    /// Returns the address to which the line's inner end sends.
    pub(crate) fn destination(&self, line: LineId) -> SocketAddr {
        if let Some(source) = self.digit_source
            && source.line == line
        {
            return source.address;
        }
        let Some(state) = self.lines.get(&line).filter(|state| state.mode.is_some()) else {
            return DISCARD_ADDR;
        };

        if let Some(hop) = self.hops.addresses(line) {
            return hop.near;
        }
        if let Some(partner) = state.partner {
            let partner = self.lines.get(&partner);
            return partner.map_or(DISCARD_ADDR, |partner| partner.inner);
        }

        // An inner end without a destination sends to itself, where a filter blocks the media.
        self.main_stream(line)
            .map_or(state.inner, |stream| stream.address)
    }

    /// Returns how the stream with this ID is connected. See [`Self::attachments`] for the default.
    pub(crate) fn attachment(&self, id: LineId) -> Attachment {
        self.attachments
            .get(&id)
            .copied()
            .unwrap_or(Attachment::main(id))
    }

    /// Attaches or detaches the stream with this ID. Returns how it was attached before.
    pub(crate) fn set_stream(
        &mut self,
        id: LineId,
        stream: Option<AttachedStream>,
    ) -> Option<AttachedStream> {
        let attachment = self.attachments.remove(&id).unwrap_or(Attachment::main(id));
        let previous = self.streams.remove(&id);

        if let Some(AttachedStream { end, attachment }) = stream {
            self.streams.insert(id, end);
            if attachment != Attachment::main(id) {
                self.attachments.insert(id, attachment);
            }
        }
        previous.map(|end| AttachedStream { end, attachment })
    }

    /// Returns the line's streams, by ID.
    pub(crate) fn streams_of(
        &self,
        line: LineId,
    ) -> impl Iterator<Item = (LineId, AttachedStream)> {
        self.streams.iter().filter_map(move |(&id, &end)| {
            let attachment = self.attachment(id);
            (attachment.line == line).then_some((id, AttachedStream { end, attachment }))
        })
    }

    fn stream_with_role(&self, line: LineId, role: StreamRole) -> Option<(LineId, AttachedStream)> {
        self.streams_of(line)
            .find(|(_, stream)| stream.attachment.role == role)
    }

    fn main_stream(&self, line: LineId) -> Option<StreamEnd> {
        let (_, stream) = self.stream_with_role(line, StreamRole::Main)?;
        Some(stream.end)
    }

    /// Returns how the line's main stream is attached, if it is two-way, as to a bot or a room.
    pub(crate) fn two_way_attachment(&self, line: LineId) -> Option<Attachment> {
        let (_, stream) = self.stream_with_role(line, StreamRole::Main)?;
        stream.end.listen.is_none().then_some(stream.attachment)
    }

    /// Returns the taps of the line's listen-only streams. A *tap* copies one direction of a hop's
    /// audio to such a stream. `far_side` is the sender of the audio that the UA receives: the
    /// line's partner, or [`STREAM_SIDE`] if it has none.
    fn taps(&self, line: LineId, far_side: LineId) -> Vec<Tap> {
        let mut taps = Vec::new();
        for (_, AttachedStream { end, attachment }) in self.streams_of(line) {
            // The main stream of an unbridged line is the hop's own destination, and needs no tap.
            let is_target = attachment.role == StreamRole::Main && far_side == STREAM_SIDE;
            if !is_target && let Some(tracks) = end.listen {
                for (sender, has_track) in [line, far_side].into_iter().zip(tracks.flags()) {
                    if has_track {
                        taps.push(Tap {
                            sender,
                            target: end.address,
                        });
                    }
                }
            }
        }
        taps
    }

    /// Returns the hop that the line needs, for one of the reasons in [`hop`](super::hop).
    pub(crate) fn wanted_hop(&self, line: LineId) -> Option<HopPlan> {
        let state = self.lines.get(&line)?;
        match state.partner {
            Some(partner) => self.wanted_bridge_hop(line, partner),
            None => self.wanted_stream_hop(line, state),
        }
    }

    /// Returns the hop between an unbridged line and its main stream, if it needs one.
    fn wanted_stream_hop(&self, line: LineId, state: &LineState) -> Option<HopPlan> {
        let main = self.main_stream(line);
        let taps = self.taps(line, STREAM_SIDE);
        // An engine's pcap file has only what the engine receives.
        let is_recorded = self.tap_plan.includes(line) || (main.is_some() && self.is_recording);
        if taps.is_empty() && !is_recorded {
            return None;
        }

        Some(HopPlan {
            lines: [line; 2],
            targets: [state.inner, main.map_or(DISCARD_ADDR, |main| main.address)],
            payload_types: [self.hops.payload_type(line); 2],
            taps,
        })
    }

    /// Returns the hop between two bridged lines, if they need one.
    fn wanted_bridge_hop(&self, line: LineId, partner: LineId) -> Option<HopPlan> {
        let lines @ [lower, higher] = [line.min(partner), line.max(partner)];
        let targets = [
            self.lines.get(&lower)?.inner,
            self.lines.get(&higher)?.inner,
        ];
        let payload_types = lines.map(|line| self.hops.payload_type(line));
        let taps = [self.taps(lower, higher), self.taps(higher, lower)].concat();

        let is_recorded = lines.iter().any(|line| self.tap_plan.includes(*line));
        let is_needed = payload_types[0] != payload_types[1] || !taps.is_empty() || is_recorded;
        is_needed.then_some(HopPlan {
            lines,
            targets,
            payload_types,
            taps,
        })
    }

    /// Returns the hop that lets a line's bot take part in the line's conference room. It connects
    /// the bot's stream to the line's seat. The hop is stored under the seat's ID.
    pub(crate) fn wanted_bot_hop(&self, line: LineId) -> Option<HopPlan> {
        let (_, bot) = self.stream_with_role(line, StreamRole::RoomBot)?;
        let (seat_id, seat) = self.stream_with_role(line, StreamRole::Main)?;
        (seat_id != line).then(|| HopPlan {
            lines: [seat_id; 2],
            targets: [bot.end.address, seat.end.address],
            payload_types: [DEFAULT_PAYLOAD_TYPE; 2],
            taps: Vec::new(),
        })
    }

    /// Returns the addresses of the hop in [`Self::wanted_bot_hop`]: towards the bot, and towards
    /// the seat.
    pub(crate) fn bot_hop_addresses(&self, line: LineId) -> Option<[SocketAddr; 2]> {
        let seat = self.wanted_bot_hop(line)?.lines[0];
        let hop = self.hops.addresses(seat)?;
        Some([hop.near, hop.far])
    }

    /// Returns the route of the stream with this ID, which gives the stream's member the addresses
    /// from which the engine sends to its socket. The route has no sources if the stream is not
    /// attached.
    pub(crate) fn route(&self, id: LineId, is_paused: bool) -> Route {
        let Attachment { line, role, .. } = self.attachment(id);
        let mut route = Route {
            is_alaw: self.is_alaw,
            event_payload_type: self.hops.payload_type(line),
            is_paused,
            ..Route::default()
        };
        let Some((state, stream)) = self.lines.get(&line).zip(self.streams.get(&id)) else {
            return route;
        };

        let bot_hop = self.bot_hop_addresses(line);
        route.sources = match (role, state.partner) {
            // A bot in a room exchanges RTP only with its hop.
            (StreamRole::RoomBot, _) => {
                route.sources[0] = bot_hop.map(|[towards_bot, _]| towards_bot);
                return route;
            }
            // The main stream of an unbridged line receives from the inner end, or from its hop.
            (StreamRole::Main, None) => {
                let from_line = self.hops.addresses(line).map_or(state.inner, |hop| hop.far);
                let from_bot = bot_hop.map(|[_, towards_seat]| towards_seat);
                [Some(from_line), from_bot]
            }
            // Any other stream gets a tap of each direction.
            (_, partner) => [line, partner.unwrap_or(STREAM_SIDE)].map(|sender| {
                self.hops.tap_source(Tap {
                    sender,
                    target: stream.address,
                })
            }),
        };

        let receives_nothing = !state.mode.is_some_and(|mode| mode.listens);
        // A listen-only stream gets no audio from a UA that enters a secret. For a two-way
        // stream, the second flag means that the UA receives nothing, as on hold.
        route.muted = match stream.listen {
            Some(_) => [
                self.has_secret(line),
                state
                    .partner
                    .is_some_and(|partner| self.has_secret(partner)),
            ],
            None => [state.hides_digits, receives_nothing],
        };
        route
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::sdp::build_sdp;

    #[test]
    fn first_ua_gets_the_variant_of_g711_that_it_prefers() {
        for (formats, expected) in [("9 8 0", 8), ("0 8", 0), ("9", 9)] {
            let offer = build_sdp(DISCARD_ADDR, "RTP/AVP", formats);
            let sdp = LineTable::default().parse_offer(&offer).unwrap();
            assert_eq!(sdp.payload_types, [expected]);
        }
    }
}
