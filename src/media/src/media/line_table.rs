//! The state of a call's lines on its engine, and where the audio of each must go.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_apps::media_commands::{LineId, Tracks};
use callring_stream::Route;
use serde::{Deserialize, Serialize};

use super::hop::{HopPlan, Hops};
use super::sdp::{EndpointSdp, Law, SdpLayout, StreamMode};
use super::{DISCARD_ADDR, MediaError};

/// The RTP socket of a line's audio stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StreamEnd {
    pub(super) address: SocketAddr,
    /// The tracks of a listen-only stream.
    pub(super) listen: Option<Tracks>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LineState {
    pub(super) inner: SocketAddr,
    pub(super) frame: SdpLayout,
    /// `None` until the UA has answered our first offer.
    pub(super) manner: Option<StreamMode>,
    /// Our `a=crypto` line for the next engine. It has the current tag and suite and, where that is
    /// safe, the current key, because some UAs never accept a second one.
    pub(super) key: Option<String>,
    pub(super) partner: Option<LineId>,
    pub(super) hides: bool,
    /// For each of the three filters, whether it lets traffic through.
    pub(super) open: [bool; 3],
}

/// The lines that exist on the engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LineTable {
    pub(super) ends: BTreeMap<LineId, LineState>,
    /// Whether the inner ends use PCMA, following the first UA.
    pub(super) is_alaw: bool,
    /// Whether to use the alternative fingerprint hash. A browser repeats the DTLS handshake only
    /// for a new fingerprint, and an engine that has lost a call still has the same certificate.
    pub(super) has_other_digest: bool,
    /// Release 3bb3eee lacks this field and the next, so they are stored in the memo's extension.
    #[serde(skip)]
    pub(super) hops: Hops,
    #[serde(skip)]
    pub(super) streams: BTreeMap<LineId, StreamEnd>,
    #[serde(skip)]
    pub(super) is_recording: bool,
    /// The line to which this node is sending a digit, and the address from which it sends.
    #[serde(skip)]
    pub(super) digit_source: Option<(LineId, SocketAddr)>,
    /// The destinations that another owner has replaced, each with its replacement.
    #[serde(skip)]
    pub(super) replaced: BTreeMap<SocketAddr, SocketAddr>,
}

impl LineTable {
    pub(super) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns the addresses that send audio in G.711: the inner ends and the two-way streams.
    pub(super) fn audio_sources(&self) -> impl Iterator<Item = SocketAddr> {
        let streams = self.streams.values().filter(|one| one.listen.is_none());
        self.ends
            .values()
            .map(|end| end.inner)
            .chain(streams.map(|one| one.address))
    }

    /// Removes all lines, before they are rebuilt on the same engine or another.
    pub(super) fn clear(&mut self, is_same_engine: bool) {
        self.ends.clear();
        self.streams.clear();
        self.hops = Hops::default();
        self.has_other_digest = is_same_engine && !self.has_other_digest;
    }

    pub(super) fn key(&self, line: LineId) -> Option<String> {
        self.ends.get(&line)?.key.clone()
    }

    pub(super) const fn law(&self) -> Law {
        if self.is_alaw { Law::Pcma } else { Law::Pcmu }
    }

    /// Parses a UA's offer, preferring the codec that needs the least transcoding.
    pub(super) fn parse_offer(&self, offer: &str) -> Result<EndpointSdp, MediaError> {
        let law = self.law() as u8;
        EndpointSdp::parse(offer, &[law, law ^ 8])
    }

    /// Returns the address to which the line's inner end sends.
    pub(super) fn destination(&self, line: LineId) -> SocketAddr {
        if let Some((_, source)) = self.digit_source.filter(|(to, _)| *to == line) {
            return source;
        }
        let end = self.ends.get(&line).filter(|end| end.manner.is_some());
        let address = end.and_then(|end| match (self.hops.addresses(line), end.partner) {
            (Some([own, _]), _) => Some(own),
            (None, Some(partner)) => Some(self.ends.get(&partner)?.inner),
            (None, None) => Some(self.streams.get(&line).map_or(end.inner, |one| one.address)),
        });
        address.unwrap_or(DISCARD_ADDR)
    }

    /// Returns the hop that the line needs.
    pub(super) fn wanted_hop(&self, line: LineId) -> Option<HopPlan> {
        let end = self.ends.get(&line)?;
        let other = end.partner.unwrap_or(line);
        let lines = [line.min(other), line.max(other)];
        let (payload_types, mut taps) =
            (lines.map(|line| self.hops.payload_type(line)), Vec::new());
        let mut targets = [
            self.ends.get(&lines[0])?.inner,
            self.ends.get(&lines[1])?.inner,
        ];
        if end.partner.is_none() {
            targets[1] = self
                .streams
                .get(&line)
                .filter(|_| self.is_recording)?
                .address;
            return Some(HopPlan {
                lines,
                targets,
                payload_types,
                taps,
            });
        }
        for pair in [lines, [lines[1], lines[0]]] {
            if let Some(&StreamEnd {
                address,
                listen: Some(tracks),
            }) = self.streams.get(&pair[0])
            {
                let wanted = pair.into_iter().zip(tracks.flags());
                taps.extend(wanted.filter_map(|(line, has)| has.then_some((line, address))));
            }
        }
        let is_needed = payload_types[0] != payload_types[1] || !taps.is_empty();
        is_needed.then_some(HopPlan {
            lines,
            targets,
            payload_types,
            taps,
        })
    }

    /// Returns the route of the line's stream. It has no sources if the stream is not attached.
    pub(super) fn route(&self, line: LineId, is_paused: bool) -> Route {
        let mut route = Route {
            is_alaw: self.is_alaw,
            event_payload_type: self.hops.payload_type(line),
            is_paused,
            ..Route::default()
        };
        let Some((end, stream)) = self.ends.get(&line).zip(self.streams.get(&line)) else {
            return route;
        };
        route.sources = match end.partner {
            Some(partner) => [line, partner].map(|one| self.hops.tap_source((one, stream.address))),
            None => [
                Some(self.hops.addresses(line).map_or(end.inner, |both| both[1])),
                None,
            ],
        };
        let partner = end.partner.and_then(|one| self.ends.get(&one));
        let receives_nothing = !end.manner.is_some_and(|mode| mode.listens);
        route.muted = match stream.listen {
            Some(_) => [end.hides, partner.is_some_and(|one| one.hides)],
            None => [end.hides, receives_nothing],
        };
        route
    }
}
