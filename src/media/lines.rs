//! The rtpengine commands that create, bridge and separate the lines of a call.
//!
//! Each line is a pair of tags: the UA, and an inner end that uses plain G.711 with
//! telephone-event, whatever the UA's codec. An inner end sends to the inner end of the line that
//! it is bridged to, or else to itself, where the media is blocked. A recording therefore contains
//! every UA in G.711.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_apps::media_commands::{LineId, MediaProfile};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::dtmf::UA_TAG;
use super::sdp::{EndpointSdp, OfferParams, SdpLayout, StreamMode, build_sdp};
use super::{DISCARD_ADDR, EngineSession, MediaError};

/// The telephone-event payload type at inner ends: the first that an engine assigns.
const EVENT_PAYLOAD_TYPE: u8 = 96;
/// Without this flag an engine allocates new ports whenever an address changes.
const SAME_PORTS: &str = "port latching";
/// Packets, and thus digits, are accepted only from the source of the first ones.
const STRICT: &str = "strict source";
/// The filters that can be set between an inner end and its UA.
const FILTERS: [&str; 3] = ["silence media", "block DTMF", "block media"];
const OWN_ADDRESS: [&str; 2] = ["origin", "session-connection"];

#[derive(Clone, Debug, Serialize, Deserialize)]
struct LineState {
    inner: SocketAddr,
    frame: SdpLayout,
    /// `None` until the UA has answered our first offer.
    manner: Option<StreamMode>,
    /// Our `a=crypto` line. It moves with the call, because some UAs never accept a second key.
    key: Option<String>,
    partner: Option<LineId>,
    hides: bool,
    /// For each of [`FILTERS`], whether it lets traffic through.
    open: [bool; 3],
}

/// The lines that exist on the engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LineTable {
    ends: BTreeMap<LineId, LineState>,
    /// Whether the inner ends use PCMA, following the first UA.
    is_alaw: bool,
    /// Whether to use the alternative fingerprint hash. A browser repeats the DTLS handshake only
    /// for a new fingerprint, and an engine that has lost a call still has the same certificate.
    has_other_digest: bool,
}

impl LineTable {
    pub(super) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub(super) fn inner_ends(&self) -> impl Iterator<Item = SocketAddr> {
        self.ends.values().map(|end| end.inner)
    }

    /// Removes all lines, before they are rebuilt on the same engine or another.
    pub(super) fn clear(&mut self, is_same_engine: bool) {
        self.ends.clear();
        self.has_other_digest = is_same_engine && !self.has_other_digest;
    }

    pub(super) fn key(&self, line: LineId) -> Option<String> {
        self.ends.get(&line)?.key.clone()
    }

    const fn law(&self) -> u8 {
        if self.is_alaw { 8 } else { 0 }
    }

    /// Parses a UA's offer, preferring the codec that needs the least transcoding.
    pub(super) fn parse_offer(&self, offer: &str) -> Result<EndpointSdp, MediaError> {
        EndpointSdp::parse(offer, &[self.law(), self.law() ^ 8])
    }
}

pub(super) fn ua_tag(line: LineId) -> String {
    format!("{UA_TAG}{line}")
}

fn inner_tag(line: LineId) -> String {
    format!("inner{line}")
}

fn filter_command(filter: &str, is_open: bool) -> String {
    format!("{}{filter}", if is_open { "un" } else { "" })
}

/// Operates on a call's lines during one step.
pub(super) struct Lines<'a> {
    pub(super) session: EngineSession<'a>,
    pub(super) table: &'a mut LineTable,
}

impl Lines<'_> {
    fn line_mut(&mut self, line: LineId) -> Result<&mut LineState, MediaError> {
        let end = self.table.ends.get_mut(&line);
        end.ok_or_else(|| MediaError::Refused("the leg has no audio".into()))
    }

    /// Queries an inner end's local address. The engine's SDP has its public NAT address, which it
    /// may be unable to reach itself.
    async fn inner_end(&self, line: LineId) -> Result<SocketAddr, MediaError> {
        let query = json!({"command": "query", "from-tag": inner_tag(line)});
        let response = self
            .session
            .engine
            .request_uncached(self.session.key, query)
            .await?;
        let stream = &response["tags"][inner_tag(line)]["medias"][0]["streams"][0];
        let host = stream["local address"]
            .as_str()
            .and_then(|host| host.parse().ok());
        let port = stream["local port"]
            .as_u64()
            .and_then(|port| port.try_into().ok());
        let found = host
            .zip(port)
            .map(|(host, port)| SocketAddr::new(host, port));
        found.ok_or_else(|| {
            MediaError::Refused("the media engine returned no address and port".into())
        })
    }

    /// Returns whether the engine has these lines, rather than leftovers of a move whose owner
    /// failed.
    pub(super) async fn exist(&self) -> bool {
        for (line, end) in &self.table.ends {
            if self.inner_end(*line).await != Ok(end.inner) {
                return false;
            }
        }
        true
    }

    /// Records a line for which the engine has received an offer.
    async fn record_line(
        &mut self,
        line: LineId,
        layout: SdpLayout,
    ) -> Result<&mut LineState, MediaError> {
        if !self.table.ends.contains_key(&line) {
            let end = LineState {
                inner: self.inner_end(line).await?,
                frame: SdpLayout::default(),
                manner: None,
                key: None,
                partner: None,
                hides: false,
                open: [true; 3],
            };
            self.table.ends.insert(line, end);
        }
        let end = self.line_mut(line)?;
        end.frame = layout;
        Ok(end)
    }

    /// Sets the filters so that each UA receives only what it should.
    async fn set_filters(&mut self) -> Result<(), MediaError> {
        let ends = self.table.ends.clone();
        for (line, end) in &ends {
            let receives = end.manner.is_some_and(|mode| mode.listens);
            let other = end.partner.and_then(|other| ends.get(&other));
            let open = other.map_or([true, false, false], |other| {
                // In-band tones cannot be removed in time, so the audio is silenced. It is never
                // blocked: the digits would wait for the missing packets and be sent later.
                let is_mute = other.hides && !other.manner.is_some_and(|one| one.has_events);
                [!is_mute, receives && !other.hides, receives || is_mute]
            });
            for (at, filter) in FILTERS.into_iter().enumerate() {
                if open[at] != end.open[at] {
                    let tag = json!({"from-tag": inner_tag(*line)});
                    self.session
                        .ask(&filter_command(filter, open[at]), tag)
                        .await?;
                }
            }
            self.line_mut(*line)?.open = open;
        }
        Ok(())
    }

    /// Answers the UA's offer from the inner end, which sets where the inner end sends. It may be
    /// repeated.
    async fn connect_inner(&mut self, line: LineId) -> Result<Value, MediaError> {
        let LineState {
            manner: Some(mode),
            partner,
            ..
        } = *self.line_mut(line)?
        else {
            return Ok(Value::Null);
        };
        let (law, direction) = (self.table.law(), mode.answer());
        let rest = format!(
            "{law} {EVENT_PAYLOAD_TYPE}\r\na=rtpmap:{EVENT_PAYLOAD_TYPE} telephone-event/8000\r\n"
        );
        let to = self.line_mut(partner.unwrap_or(line))?.inner;
        let answer = json!({
            "from-tag": ua_tag(line), "to-tag": inner_tag(line),
            "sdp": build_sdp(to, "RTP/AVP", &format!("{rest}{direction}\r\n")),
            "flags": [SAME_PORTS, STRICT, "asymmetric"], "replace": OWN_ADDRESS,
        });
        self.session.ask("answer", answer).await
    }

    pub(super) async fn answer(
        &mut self,
        line: LineId,
        sdp: EndpointSdp,
    ) -> Result<String, MediaError> {
        if self.table.is_empty() {
            self.table.is_alaw = sdp.payload_types.contains(&8);
        }
        // An answer may use only the offer's payload types: the UA's own, or those generated in
        // their place.
        let mask =
            Vec::from_iter((!sdp.payload_types.contains(&EVENT_PAYLOAD_TYPE)).then_some("full"));
        let law = if self.table.is_alaw { "PCMA" } else { "PCMU" };
        let mut flags = vec![SAME_PORTS];
        flags.extend((!sdp.params.has_ice).then_some(STRICT));
        let offer = json!({
            "from-tag": ua_tag(line), "to-tag": inner_tag(line), "sdp": sdp.text, "flags": flags,
            "codec": {"mask": mask, "transcode": [law, "telephone-event"]},
            "transport-protocol": "RTP/AVP", "rtcp-mux": ["demux"], "address-family": "IP4",
            "ICE": "remove", "ICE-lite": "backward", "DTLS-reverse": "passive",
        });
        self.session.ask("offer", offer).await?;
        self.record_line(line, sdp.params.layout).await?.manner = Some(sdp.mode);
        self.set_filters().await?;
        let response = self.connect_inner(line).await?;
        let (end, answer) = (
            self.line_mut(line)?,
            response["sdp"].as_str().unwrap_or_default(),
        );
        // The engine picks new SSRCs only when it renumbers payload types, and without them a key
        // must not be reused (RFC 3711 9.1).
        let key = answer.lines().find(|line| line.starts_with("a=crypto:"));
        end.key = key.filter(|_| !mask.is_empty()).map(str::to_owned);
        Ok(end.frame.answer(answer))
    }

    pub(super) async fn offer(
        &mut self,
        line: LineId,
        media_profile: MediaProfile,
    ) -> Result<String, MediaError> {
        if self.line_mut(line).is_ok()
            && let Some(current) = self.connect_inner(line).await?["sdp"].as_str()
        {
            return Ok(self.line_mut(line)?.frame.offer(current));
        }
        let profile = match media_profile {
            MediaProfile::Rtp => "RTP/AVP",
            MediaProfile::Srtp => "RTP/SAVP",
            MediaProfile::Webrtc => "UDP/TLS/RTP/SAVPF",
        };
        self.first_offer(line, OfferParams::default_for(profile, self.table.law()))
            .await
    }

    pub(super) async fn first_offer(
        &mut self,
        line: LineId,
        params: OfferParams,
    ) -> Result<String, MediaError> {
        let mut offer = json!({
            "from-tag": inner_tag(line), "to-tag": ua_tag(line),
            "sdp": build_sdp(DISCARD_ADDR, "RTP/AVP", &params.formats),
            "flags": [SAME_PORTS, "asymmetric"], "replace": OWN_ADDRESS,
            "transport-protocol": params.profile,
            "address-family": if params.is_v6 && !params.has_ice { "IP6" } else { "IP4" },
            "rtcp-mux": [if params.is_muxed { "require" } else { "demux" }],
            "ICE": if params.has_ice { "force" } else { "remove" }, "ICE-lite": "forward",
        });
        if let Some(key) = &params.key {
            // The engine passes the key on.
            offer["sdp"] = build_sdp(
                DISCARD_ADDR,
                &params.profile,
                &format!("{}{key}\r\n", params.formats),
            )
            .into();
        }
        if params.has_dtls {
            let hash = ["sha-256", "sha-384"][usize::from(self.table.has_other_digest)];
            offer["DTLS-fingerprint"] = hash.into();
            offer["SDES"] = json!(["off"]);
        } else {
            offer["DTLS"] = "off".into();
        }
        let offer = self.session.describe("offer", offer).await?;
        let is_other = |line: &str, key| line.starts_with("a=crypto:") && line.trim_end() != key;
        let stays = |line: &&str| !params.key.as_deref().is_some_and(|key| is_other(line, key));
        let offer: String = offer.split_inclusive('\n').filter(stays).collect();
        let offer = params.layout.offer(&offer);
        self.record_line(line, params.layout).await?.key = params.key;
        self.set_filters().await?;
        Ok(offer)
    }

    /// Applies the UA's answer, and then submits it as an offer too. Only then does the engine
    /// renumber events and detect in-band tones.
    pub(super) async fn accept(
        &mut self,
        line: LineId,
        sdp: EndpointSdp,
    ) -> Result<(), MediaError> {
        if self.line_mut(line)?.manner.is_none() {
            let answer = json!({
                "from-tag": inner_tag(line), "to-tag": ua_tag(line), "sdp": sdp.text,
                "flags": [SAME_PORTS],
            });
            self.session.ask("answer", answer).await?;
        }
        self.answer(line, sdp).await.map(drop)
    }

    pub(super) async fn join(
        &mut self,
        [a, b]: [LineId; 2],
        joins: bool,
    ) -> Result<(), MediaError> {
        self.line_mut(b)?;
        self.line_mut(a)?.partner = joins.then_some(b);
        self.line_mut(b)?.partner = joins.then_some(a);
        // Close the filters before an inner end sends to itself.
        if !joins {
            self.set_filters().await?;
        }
        self.connect_inner(a).await?;
        self.connect_inner(b).await?;
        self.set_filters().await
    }

    pub(super) async fn hide(&mut self, line: LineId, hides: bool) -> Result<(), MediaError> {
        self.line_mut(line)?.hides = hides;
        let tag = json!({"from-tag": ua_tag(line)});
        self.session
            .ask(&filter_command("block DTMF", !hides), tag)
            .await?;
        self.set_filters().await
    }

    pub(super) async fn stop(&mut self, line: LineId) -> Result<(), MediaError> {
        match self
            .session
            .ask("stop media", json!({"from-tag": ua_tag(line)}))
            .await
        {
            Err(MediaError::Lost) => Err(MediaError::Lost),
            _ => Ok(()), // It returns an error if nothing has played.
        }
    }

    pub(super) async fn remove(&mut self, line: LineId) -> Result<(), MediaError> {
        if self.table.ends.remove(&line).is_some() {
            let tags =
                json!({"from-tag": ua_tag(line), "to-tag": inner_tag(line), "delete-delay": 0});
            self.session.ask("delete", tags).await?;
        }
        Ok(())
    }

    /// Starts a recording and returns the path of its file.
    pub(super) async fn record(&mut self) -> Result<String, MediaError> {
        self.session.ask("start recording", json!({})).await?;
        // Only the response to an SDP command includes the file name.
        for line in self.table.ends.clone().into_keys() {
            if let Some(path) = self.connect_inner(line).await?["recordings"][0].as_str() {
                return Ok(path.to_owned());
            }
        }
        self.session.ask("stop recording", json!({})).await?;
        let reason = "the media engine needs --recording-dir and --recording-method=pcap";
        Err(MediaError::Refused(reason.into()))
    }
}
