//! The rtpengine commands that create, bridge and separate the lines of a call.
//!
//! A *line* is the audio connection to one UA. rtpengine names each party of a session by a *tag*,
//! and each line is a pair of tags: the UA, and an *inner end* that uses plain G.711 with
//! telephone-event, whatever the UA's codec. An inner end sends to the inner end of its partner,
//! the line that it is bridged to. Without a partner it sends to its [stream](crate::stream), or
//! else to itself, where the media is blocked. Bridging thus changes only where inner ends send,
//! and a recording contains every UA in G.711.
//!
//! The methods change the [`LineTable`], and then send the commands that make the engine match it.

use std::net::SocketAddr;

use callring_apps::media_commands::{LineId, MediaProfile};
use serde_json::{Value, json};

use super::dtmf_sender::{DigitStream, DtmfSender};
use super::hop::{DEFAULT_PAYLOAD_TYPE, HopUpdate};
use super::line_table::{AttachedStream, DigitSource, LineState, LineTable, OpenFilters};
use super::prompt_copy::{self, PromptCopy};
use super::recorder_taps::{self, TapPlan};
use crate::engine::dtmf::UA_TAG;
use crate::engine::sdp::{
    EndpointSdp, INNER_FLAGS, Law, OfferParams, SdpLayout, StreamMode, build_sdp,
    event_payload_type, inner_sdp, with_new_key,
};
use crate::engine::{DISCARD_ADDR, EngineSession, MediaError, hash, rollover};
use crate::prompt::player;

/// Without this flag an engine allocates new ports whenever an address changes.
const SAME_PORTS: &str = "port latching";
/// Packets, and thus digits, are accepted only from the source of the first ones.
const STRICT_SOURCE: &str = "strict source";
/// The parts of an SDP in which the engine must put its own address.
const OWN_ADDRESS: [&str; 2] = ["origin", "session-connection"];

pub(crate) fn ua_tag(line: LineId) -> String {
    format!("{UA_TAG}{line}")
}

pub(crate) fn inner_tag(line: LineId) -> String {
    format!("inner{line}")
}

/// Returns whether the UA uses [`DEFAULT_PAYLOAD_TYPE`] for its codec or for telephone-event. The
/// engine then cannot assign that number itself, so the UA's payload types are offered to the inner
/// end as well.
fn uses_default_payload_type(sdp: &EndpointSdp) -> bool {
    sdp.payload_types.contains(&DEFAULT_PAYLOAD_TYPE)
}

/// Operates on a call's lines during one step.
pub(crate) struct Lines<'a> {
    pub(crate) session: EngineSession<'a>,
    pub(crate) table: &'a mut LineTable,
}

impl Lines<'_> {
    fn line_mut(&mut self, line: LineId) -> Result<&mut LineState, MediaError> {
        self.table
            .lines
            .get_mut(&line)
            .ok_or_else(|| MediaError::Refused("the leg has no audio".into()))
    }

    /// Queries the address at which the engine receives from the line's inner end.
    async fn query_inner_address(&self, line: LineId) -> Result<SocketAddr, MediaError> {
        self.session.local_address(&inner_tag(line)).await
    }

    /// Returns whether the line exists on the engine.
    fn has_line(&self, line: LineId) -> bool {
        self.table.lines.contains_key(&line)
    }

    /// Opens or closes a *filter*: a switch of the engine that, while closed, blocks or silences
    /// what the engine receives from this tag.
    async fn set_filter(
        &mut self,
        filter: &str,
        tag: String,
        is_open: bool,
    ) -> Result<(), MediaError> {
        let command = format!("{}{filter}", if is_open { "un" } else { "" });
        // Without the flag, rtpengine 12.5 and later ignore the tag and filter the whole call.
        let fields = json!({"from-tag": tag, "flags": ["directional"]});
        self.session.request(&command, fields).await.map(drop)
    }

    /// Returns whether the engine has each line of the table, at the recorded address. The engine
    /// may instead have other lines under the same tags, if an owner failed while it was moving the
    /// call to that engine.
    pub(crate) async fn exist_on_engine(&self) -> bool {
        for (line, state) in &self.table.lines {
            if self.query_inner_address(*line).await != Ok(state.inner) {
                return false;
            }
        }
        true
    }

    /// Checks the lines after a takeover, and reconnects them. The other side of a partition
    /// may have rebuilt the session or connected a line elsewhere.
    pub(crate) async fn restore(&mut self) -> Result<(), MediaError> {
        if !self.exist_on_engine().await {
            return Err(MediaError::Lost);
        }

        for (line, state) in self.table.lines.clone() {
            // The other side may also have replaced the hop through which the line is recorded.
            if self.table.streams.is_empty()
                && self.table.tap_plan.includes(line)
                && self.table.hops.is_replaced(&self.session, line).await?
            {
                self.delete_hops([line; 2]).await?;
                self.update_hop_and_connect(line).await?;
                self.line_mut(line)?.open_filters = state.open_filters.inverted();
                continue;
            }

            let expected = self.table.destination(line);
            let is_unconnected = |to: SocketAddr| to == state.inner || to == DISCARD_ADDR;
            if is_unconnected(expected) {
                continue;
            }

            let actual = self.session.remote_address(&inner_tag(line)).await?;
            if actual == Some(expected) {
                continue;
            }

            // If the call has streams, an unexpected address may belong to a stream that another
            // owner has attached. That stream stays, or the two owners would keep taking the audio
            // from each other (SIP.md S12).
            let is_plain_bridge = state.partner.is_some() && self.table.streams.is_empty();
            if is_plain_bridge || actual.is_some_and(is_unconnected) {
                self.connect_inner(line).await?;
                // The state of the line's filters on the engine is unknown too. `set_filters` sends
                // only differences, so inverting the stored state makes it send every filter.
                self.line_mut(line)?.open_filters = state.open_filters.inverted();
            }
        }

        self.set_filters().await
    }

    /// Stores the SDP layout of a line for which the engine has received an offer. A new line is
    /// added to the table.
    async fn store_line(
        &mut self,
        line: LineId,
        layout: SdpLayout,
    ) -> Result<&mut LineState, MediaError> {
        if !self.table.lines.contains_key(&line) {
            let state = LineState {
                inner: self.query_inner_address(line).await?,
                layout: SdpLayout::default(),
                mode: None,
                key: None,
                partner: None,
                hides_digits: false,
                open_filters: OpenFilters::ALL,
            };
            self.table.lines.insert(line, state);
        }

        let state = self.line_mut(line)?;
        state.layout = layout;
        Ok(state)
    }

    /// Returns what may pass from the line's inner end to its UA.
    fn wanted_filters(&self, line: LineId, state: &LineState) -> OpenFilters {
        let receives = state.mode.is_some_and(|mode| mode.listens);

        if let Some(partner) = state
            .partner
            .and_then(|partner| self.table.lines.get(&partner))
        {
            // A partner whose digits are hidden may send them as in-band tones. Those cannot be
            // removed in time, so all its audio is silenced. Silenced audio is never blocked as
            // well: the digits would wait for the missing packets and be sent later.
            let has_events = partner.mode.is_some_and(|mode| mode.has_events);
            let is_silenced = partner.hides_digits && !has_events;
            return OpenFilters {
                audio: !is_silenced,
                digits: receives && !partner.hides_digits,
                packets: receives || is_silenced,
            };
        }

        let is_sending_digit = self
            .table
            .digit_source
            .is_some_and(|source| source.line == line);
        let stream = if receives {
            self.table.two_way_attachment(line)
        } else {
            None
        };
        OpenFilters {
            audio: true,
            digits: is_sending_digit || stream.is_some_and(|stream| stream.sends_digits),
            packets: is_sending_digit || stream.is_some(),
        }
    }

    /// Sets the filters so that each UA receives only what it should.
    async fn set_filters(&mut self) -> Result<(), MediaError> {
        let lines = self.table.lines.clone();
        for (line, state) in &lines {
            let wanted = self.wanted_filters(*line, state);
            let current = state.open_filters.by_command();
            for ((filter, is_open), (_, was_open)) in wanted.by_command().into_iter().zip(current) {
                if is_open != was_open {
                    self.set_filter(filter, inner_tag(*line), is_open).await?;
                }
            }
            self.line_mut(*line)?.open_filters = wanted;
        }

        Ok(())
    }

    /// Answers the UA's offer from the inner end, which sets where the inner end sends and the
    /// payload type of its events. It may be repeated.
    async fn answer_from_inner(
        &mut self,
        line: LineId,
        mode: StreamMode,
        dtmf_payload_type: u8,
    ) -> Result<Value, MediaError> {
        let to = self.table.destination(line);
        let law = self.table.law();
        let to = self
            .table
            .other_owner_destinations
            .get(&to)
            .copied()
            .unwrap_or(to);
        let answer = json!({
            "from-tag": ua_tag(line), "to-tag": inner_tag(line),
            "sdp": inner_sdp(to, law, &[dtmf_payload_type], mode.answer()),
            "flags": INNER_FLAGS, "replace": OWN_ADDRESS,
        });
        self.session.request("answer", answer).await
    }

    /// Makes the inner end send to its current destination, and returns the engine's response. If
    /// the UA has yet to answer, it sends no command and returns JSON null.
    async fn connect_inner(&mut self, line: LineId) -> Result<Value, MediaError> {
        let Some(mode) = self.line_mut(line)?.mode else {
            return Ok(Value::Null);
        };

        let dtmf_payload_type = self.table.hops.payload_type(line);
        self.answer_from_inner(line, mode, dtmf_payload_type).await
    }

    /// Submits the UA's offer, and returns the payload type that the engine offers to the inner end
    /// for events.
    async fn submit_offer(&mut self, line: LineId, sdp: &EndpointSdp) -> Result<u8, MediaError> {
        let mask = if uses_default_payload_type(sdp) {
            Vec::new()
        } else {
            vec!["full"]
        };
        let mut flags = vec![SAME_PORTS];
        if !sdp.params.has_ice {
            flags.push(STRICT_SOURCE);
        }

        let offer = json!({
            "from-tag": ua_tag(line), "to-tag": inner_tag(line), "sdp": sdp.text, "flags": flags,
            "codec": {"mask": mask, "transcode": [self.table.law().name(), "telephone-event"]},
            "transport-protocol": "RTP/AVP", "rtcp-mux": ["demux"], "address-family": "IP4",
            "ICE": "remove", "ICE-lite": "backward", "DTLS-reverse": "passive",
        });
        let offer = self.session.describe("offer", offer).await?;

        event_payload_type(&offer).ok_or_else(|| {
            let reason =
                "the media engine did not add telephone-event; it needs transcoding support";
            MediaError::Refused(reason.into())
        })
    }

    /// Submits the UA's offer, and returns the payload type that the inner end must use for events.
    async fn negotiate_events(
        &mut self,
        line: LineId,
        sdp: &EndpointSdp,
        is_reoffer: bool,
    ) -> Result<u8, MediaError> {
        let current = self.table.hops.payload_type(line);
        let mut offered = self.submit_offer(line, sdp).await?;
        if is_reoffer && offered != current {
            // rtpengine 12.5 alternates between two payload types from one offer to the next. A
            // second offer restores the current one, which avoids creating a new hop.
            offered = self.submit_offer(line, sdp).await?;
        }

        let may_use_default = sdp.mode.has_events && uses_default_payload_type(sdp);
        if may_use_default && offered != DEFAULT_PAYLOAD_TYPE && current == DEFAULT_PAYLOAD_TYPE {
            // Try to keep the default payload type, because a member that runs callring release
            // 3bb3eee uses no other after it takes the call over. rtpengine 10.5 accepts the
            // default even if it offered another number. Later engines drop telephone-event from
            // the answer, and then get the offer again.
            let response = self.answer_from_inner(line, sdp.mode, current).await?;
            let answer = response["sdp"].as_str().unwrap_or_default();
            if answer.contains("telephone-event") {
                return Ok(current);
            }
            offered = self.submit_offer(line, sdp).await?;
        }

        Ok(offered)
    }

    /// Creates, replaces or retires the line's hop, as the table requires. A new hop gets the
    /// recorders' taps before any inner end sends to it.
    async fn update_hop(&mut self, line: LineId) -> Result<HopUpdate, MediaError> {
        let lines = [line, self.line_mut(line)?.partner.unwrap_or(line)];
        let (law, wanted) = (self.table.law(), self.table.wanted_hop(line));
        let hops = &mut self.table.hops;
        let update = hops.update(&mut self.session, law, lines, wanted).await?;
        if update == HopUpdate::Changed {
            // A refused tap is left to `set_tap_plan`, which fails only the recording.
            let added = recorder_taps::add_missing(&mut self.session, self.table).await;
            added.or_else(MediaError::ignore_refusal)?;
        }
        Ok(update)
    }

    /// Deletes the hops that have been replaced, with the recorders' taps of them.
    pub(crate) async fn delete_retired_hops(&mut self) -> Result<(), MediaError> {
        let sides = self.table.hops.retired_sides();
        recorder_taps::detach(&mut self.session, self.table, &sides).await?;
        self.table.hops.delete_retired(&mut self.session).await
    }

    /// Deletes the hops of these lines.
    async fn delete_hops(&mut self, lines: [LineId; 2]) -> Result<(), MediaError> {
        self.table.hops.retire(lines);
        self.delete_retired_hops().await
    }

    /// Makes the engine send the audio of these recordings to their recorders. A hop that is no
    /// longer needed stays until its line changes, because deleting it would interrupt the audio.
    pub(crate) async fn set_tap_plan(&mut self, plan: TapPlan) -> Result<(), MediaError> {
        // A new owner that repeats this step may have other recorders. Its commands then need other
        // cookies, or the engine would replay its cached responses.
        for target in &plan.targets {
            self.session.vary_cookies(target);
        }
        self.table.tap_plan = plan;
        recorder_taps::forget_deleted(&self.session, self.table).await?;

        for (line, state) in self.table.lines.clone() {
            let lacks_hop = self.table.hops.addresses(line).is_none();
            if lacks_hop && state.mode.is_some() && self.table.tap_plan.includes(line) {
                self.update_hop_and_connect(line).await?;
            }
        }
        recorder_taps::update(&mut self.session, self.table).await
    }

    /// Returns the table's address of the line's inner end, without querying the engine.
    pub(crate) fn stored_inner_address(&mut self, line: LineId) -> Result<SocketAddr, MediaError> {
        Ok(self.line_mut(line)?.inner)
    }

    /// During a partition, a member on each side can own the call, and the other owner may attach
    /// its own stream to this line or to its partner. The engine then differs from this owner's
    /// table. In that case, returns the address to which the line's inner end really sends.
    async fn other_owner_destination(
        &self,
        line: LineId,
    ) -> Result<Option<SocketAddr>, MediaError> {
        let expected = self.table.destination(line);
        let partner = self.table.lines.get(&line).and_then(|state| state.partner);
        let has_stream = |line| self.table.streams_of(line).next().is_some();
        let has_any_stream = has_stream(line) || partner.is_some_and(has_stream);
        if !has_any_stream || expected == DISCARD_ADDR {
            return Ok(None);
        }

        let actual = self.session.remote_address(&inner_tag(line)).await?;
        Ok(actual.filter(|actual| *actual != expected))
    }

    /// Returns whether another owner of the call has attached its own stream in place of any of the
    /// line's.
    pub(crate) async fn has_other_owners_stream(&self, line: LineId) -> Result<bool, MediaError> {
        if self.other_owner_destination(line).await?.is_some() {
            return Ok(true);
        }
        match self.table.wanted_bot_hop(line) {
            Some(plan) => {
                self.table
                    .hops
                    .is_replaced(&self.session, plan.lines[0])
                    .await
            }
            None => Ok(false),
        }
    }

    /// Another owner may have attached its own stream in place of this owner's. This keeps the step
    /// from attaching this owner's stream again, which would take the audio away from the other one
    /// (SIP.md S12). It notes where the engine now sends, and [`Self::answer_from_inner`] uses that
    /// address in place of the table's.
    pub(crate) async fn keep_other_owners_streams(&mut self) {
        for line in Vec::from_iter(self.table.lines.keys().copied()) {
            // An error is ignored, because the step's own commands detect a failed engine.
            if let Ok(Some(actual)) = self.other_owner_destination(line).await {
                self.table
                    .other_owner_destinations
                    .insert(self.table.destination(line), actual);
            }
        }
    }

    /// Attaches the audio stream with this ID to a line, or detaches it.
    pub(crate) async fn set_stream(
        &mut self,
        id: LineId,
        stream: Option<AttachedStream>,
    ) -> Result<(), MediaError> {
        let bot_hop = self.table.wanted_bot_hop(self.table.attachment(id).line);
        let previous = self.table.set_stream(id, stream);
        if previous == stream {
            return Ok(());
        }

        let before = previous.map(|stream| stream.attachment);
        let after = stream.map(|stream| stream.attachment);
        // The line that loses this stream may now send to itself, so its filters are closed first.
        if before.is_some() && before != after {
            self.set_filters().await?;
        }

        // Delete the hop between a bot and a room if the change has removed one of its ends.
        if let Some(plan) = bot_hop {
            let wanted = self.table.wanted_bot_hop(self.table.attachment(id).line);
            if wanted.is_none_or(|wanted| wanted.lines != plan.lines) {
                self.delete_hops(plan.lines).await?;
            }
        }

        // The stream may have moved from one line to another.
        let mut lines = Vec::from_iter([before, after].iter().flatten().map(|to| to.line));
        lines.dedup();
        for line in lines {
            self.connect_streams(line).await?;
        }
        self.set_filters().await
    }

    /// Connects the line to its current streams.
    async fn connect_streams(&mut self, line: LineId) -> Result<(), MediaError> {
        if let Some(plan) = self.table.wanted_bot_hop(line) {
            let (law, lines) = (self.table.law(), plan.lines);
            let hops = &mut self.table.hops;
            hops.update(&mut self.session, law, lines, Some(plan))
                .await?;
        }
        self.update_hop_and_connect(line).await.map(drop)
    }

    /// Updates the line's hop and connects its inner end, and that of its partner if the hop has
    /// changed. Returns the response of [`Self::connect_inner`] for this line.
    async fn update_hop_and_connect(&mut self, line: LineId) -> Result<Value, MediaError> {
        if self.update_hop(line).await? == HopUpdate::Changed
            && let Some(partner) = self.line_mut(line)?.partner
        {
            self.connect_inner(partner).await?;
        }

        self.connect_inner(line).await
    }

    /// Submits the UA's offer, and returns the answer for it.
    pub(crate) async fn answer(
        &mut self,
        line: LineId,
        sdp: EndpointSdp,
    ) -> Result<String, MediaError> {
        // The first UA selects the variant of G.711 for all inner ends.
        if self.table.is_empty() {
            self.table.is_alaw = sdp.payload_types.contains(&(Law::Pcma as u8));
        }

        let is_reoffer = self.line_mut(line).is_ok_and(|state| state.mode.is_some());
        let dtmf_payload_type = self.negotiate_events(line, &sdp, is_reoffer).await?;
        if !self.has_line(line) {
            // The engine knows the inner end's tag only after an answer.
            self.answer_from_inner(line, sdp.mode, dtmf_payload_type)
                .await?;
        }

        let is_renumbered = !uses_default_payload_type(&sdp);
        let state = self.store_line(line, sdp.params.layout).await?;
        state.mode = Some(sdp.mode);
        // `hide_digits` may have run before the engine knew the UA's tag.
        if state.hides_digits && !is_reoffer {
            self.set_filter("block DTMF", ua_tag(line), false).await?;
        }

        self.table.hops.set_payload_type(line, dtmf_payload_type);
        self.set_filters().await?;

        let response = self.update_hop_and_connect(line).await?;
        let answer = response["sdp"].as_str().unwrap_or_default();

        // Choose the SRTP key that is offered if the call moves to another engine. That engine
        // restarts the rollover counter, so reusing the current key is safe only with new SSRCs
        // (RFC 3711 9.1). rtpengine 10.5 picks new SSRCs when it renumbers payload types.
        let crypto_line = answer.lines().find(|line| line.starts_with("a=crypto:"));
        let key = match crypto_line {
            // An endpoint that has needed a renewal once needs one at every move.
            Some(key) if rollover::is_renewal(key) => rollover::renewal(key),
            Some(key) if is_renumbered && self.replaces_ssrcs(line).await? => Some(key.to_owned()),
            Some(key) => with_new_key(key),
            None => None,
        };

        let state = self.line_mut(line)?;
        state.key = key;
        Ok(state.layout.answer(answer))
    }

    /// Returns whether the engine gives transcoded streams their own SSRCs, as 10.5 does and 12.5
    /// does not. Engines report no version, so this checks for the statistics `stats_out`, which
    /// only the later ones have.
    async fn replaces_ssrcs(&self, line: LineId) -> Result<bool, MediaError> {
        let stream = self.session.query_stream(&ua_tag(line)).await?;
        Ok(stream.get("stats").is_some() && stream.get("stats_out").is_none())
    }

    /// Returns an offer for the UA. For an existing line, it has the line's current parameters.
    pub(crate) async fn offer(
        &mut self,
        line: LineId,
        media_profile: MediaProfile,
        is_v6: bool,
    ) -> Result<String, MediaError> {
        if self.has_line(line)
            && let Some(current) = self.connect_inner(line).await?["sdp"].as_str()
        {
            return Ok(self.line_mut(line)?.layout.offer(current));
        }

        let profile = match media_profile {
            MediaProfile::Rtp => "RTP/AVP",
            MediaProfile::Srtp => "RTP/SAVP",
            MediaProfile::Webrtc => "UDP/TLS/RTP/SAVPF",
        };
        let params = OfferParams::default_for(profile, self.table.law() as u8);
        self.first_offer(line, OfferParams { is_v6, ..params })
            .await
    }

    /// Makes an offer from the inner end, and returns the engine's SDP for the UA.
    pub(crate) async fn first_offer(
        &mut self,
        line: LineId,
        params: OfferParams,
    ) -> Result<String, MediaError> {
        let mut offer = json!({
            "from-tag": inner_tag(line),
            "sdp": build_sdp(DISCARD_ADDR, "RTP/AVP", &params.formats),
            "flags": INNER_FLAGS, "replace": OWN_ADDRESS,
            "transport-protocol": params.profile,
            "address-family": if params.is_v6 && !params.has_ice { "IP6" } else { "IP4" },
            "rtcp-mux": [if params.is_muxed { "require" } else { "demux" }],
            "ICE": if params.has_ice { "force" } else { "remove" }, "ICE-lite": "forward",
        });

        // rtpengine 10.5 tags the UA at once. Later engines wait for its answer, and would start
        // another branch if a repeated offer named the UA's tag before they know it.
        if !self.has_line(line) {
            offer["to-tag"] = ua_tag(line).into();
        }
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
            let hash = ["sha-256", "sha-384"][usize::from(self.table.uses_sha384)];
            offer["DTLS-fingerprint"] = hash.into();
            offer["SDES"] = json!(["off"]);
        } else {
            offer["DTLS"] = "off".into();
        }

        let offer = self.session.describe("offer", offer).await?;

        // If a key must be kept, it is the only one that is offered.
        let is_kept = |attribute: &&str| match &params.key {
            Some(key) => !attribute.starts_with("a=crypto:") || attribute.trim_end() == key,
            None => true,
        };
        let offer: String = offer.split_inclusive('\n').filter(is_kept).collect();
        let offer = params.layout.offer(&offer);

        self.store_line(line, params.layout).await?.key = params.key;
        self.set_filters().await?;
        Ok(offer)
    }

    /// Applies the UA's answer, and then submits it as an offer too. Only then does the engine
    /// renumber events and detect in-band tones.
    pub(crate) async fn accept(
        &mut self,
        line: LineId,
        sdp: EndpointSdp,
    ) -> Result<(), MediaError> {
        if self.line_mut(line)?.mode.is_none() {
            let answer = json!({
                "from-tag": inner_tag(line), "to-tag": ua_tag(line), "sdp": sdp.text,
                "flags": [SAME_PORTS],
            });
            self.session.request("answer", answer).await?;
        }

        self.answer(line, sdp).await.map(drop)
    }

    /// Returns whether the line has moved to this engine with an SDES key that is no renewal, and
    /// waits for the UA's answer.
    pub(crate) fn may_need_renewal(&self, line: LineId) -> bool {
        self.table.lines.get(&line).is_some_and(|state| {
            let key = state.key.as_deref();
            state.mode.is_none() && key.is_some_and(|key| !rollover::is_renewal(key))
        })
    }

    /// Connects two lines, so that each UA receives the other's audio.
    pub(crate) async fn bridge(&mut self, first: LineId, second: LineId) -> Result<(), MediaError> {
        // Neither line changes unless both exist.
        self.line_mut(second)?;
        self.line_mut(first)?.partner = Some(second);
        self.line_mut(second)?.partner = Some(first);

        self.reconnect_pair(first, second).await
    }

    /// Ends the bridge between two lines.
    pub(crate) async fn separate(
        &mut self,
        first: LineId,
        second: LineId,
    ) -> Result<(), MediaError> {
        // Neither line changes unless both exist.
        self.line_mut(second)?;
        self.line_mut(first)?.partner = None;
        self.line_mut(second)?.partner = None;

        // Close the filters before an inner end sends to itself.
        self.set_filters().await?;
        self.reconnect_pair(first, second).await
    }

    /// Connects two lines to their new destinations, after they have been bridged or separated.
    async fn reconnect_pair(&mut self, first: LineId, second: LineId) -> Result<(), MediaError> {
        self.update_hop(first).await?;
        self.update_hop(second).await?;
        self.connect_inner(first).await?;
        self.connect_inner(second).await?;

        self.set_filters().await
    }

    /// Sets whether the UA's digits are kept from its partner and its streams.
    pub(crate) async fn hide_digits(
        &mut self,
        line: LineId,
        hides: bool,
    ) -> Result<(), MediaError> {
        let state = self.line_mut(line)?;
        state.hides_digits = hides;
        let is_answered = state.mode.is_some();

        match self.set_filter("block DTMF", ua_tag(line), !hides).await {
            // The engine may not know the tag yet. `answer` then blocks the digits.
            Err(MediaError::Refused(_)) if !is_answered => {}
            result => result?,
        }

        self.set_filters().await
    }

    /// Sends a digit to an unbridged line's UA. Meanwhile its inner end exchanges RTP with this
    /// node. `sequence` is the RTP sequence number of the line's digits.
    pub(crate) async fn send_digit(
        &mut self,
        line: LineId,
        digit: char,
        duration_ms: u16,
        sequence: &mut u16,
    ) -> Result<(), MediaError> {
        let failed = |error| MediaError::Refused(format!("cannot send RTP to the engine: {error}"));
        let inner = self.line_mut(line)?.inner;
        let (sender, source) = DtmfSender::connect(inner).await.map_err(failed)?;

        // A new owner that repeats this step sends from another address. Its commands need other
        // cookies, or the engine would replay its cached responses instead of executing them.
        self.session.vary_cookies(source);
        self.table.digit_source = Some(DigitSource {
            line,
            address: source,
        });
        self.connect_inner(line).await?;
        self.set_filters().await?;

        let stream = DigitStream {
            ssrc: hash(&[self.session.key.to_string().as_bytes(), &line.to_be_bytes()]) as u32,
            sequence,
            law: self.table.law(),
            event_payload_type: self.table.hops.payload_type(line),
        };
        let sent = sender.send(stream, digit, duration_ms).await;

        self.table.digit_source = None;
        self.set_filters().await?;
        self.connect_inner(line).await?;
        sent.map_err(failed)
    }

    /// Stops the line's prompt, and its copy for a recording.
    pub(crate) async fn stop(&mut self, line: LineId) -> Result<(), MediaError> {
        self.stop_playback(&ua_tag(line)).await?;
        self.set_prompt_copy(line, false).await
    }

    async fn stop_playback(&mut self, tag: &str) -> Result<(), MediaError> {
        match player::stop(&mut self.session, tag).await {
            Err(MediaError::Lost) => Err(MediaError::Lost),
            _ => Ok(()), // It returns an error if nothing has played.
        }
    }

    /// Sets whether the line's next prompt is also played to a second tag, so that a recording
    /// includes it (see [`prompt_copy`]). It creates that tag if needed, or stops the previous
    /// copy.
    pub(crate) async fn set_prompt_copy(
        &mut self,
        line: LineId,
        is_copied: bool,
    ) -> Result<(), MediaError> {
        let mut copy = match self.table.prompt_copies.get(&line) {
            Some(copy) => *copy,
            None if is_copied => {
                PromptCopy::create(&mut self.session, line, self.table.law()).await?
            }
            None => return Ok(()),
        };

        if copy.is_playing && !is_copied {
            self.stop_playback(&prompt_copy::tag(line)).await?;
        }

        copy.is_playing = is_copied;
        self.table.prompt_copies.insert(line, copy);
        // A refused tap is left to `set_tap_plan`, which fails only the recording.
        let updated = recorder_taps::update(&mut self.session, self.table).await;
        updated.or_else(MediaError::ignore_refusal)
    }

    /// Deletes the line from the engine, with its hops and its copy of prompts.
    pub(crate) async fn remove(&mut self, line: LineId) -> Result<(), MediaError> {
        // The line's streams are only detached here. One with an ID of its own outlasts the line,
        // and continues on the next line of the same party.
        if let Some(plan) = self.table.wanted_bot_hop(line) {
            self.delete_hops(plan.lines).await?;
        }
        for (id, _) in Vec::from_iter(self.table.streams_of(line)) {
            self.table.set_stream(id, None);
        }

        self.delete_hops([line; 2]).await?;
        if self.table.prompt_copies.remove(&line).is_some() {
            let copy = [prompt_copy::tag(line)];
            recorder_taps::detach(&mut self.session, self.table, &copy).await?;
            PromptCopy::delete(&mut self.session, line).await?;
        }

        if self.table.lines.remove(&line).is_some() {
            self.table.hops.set_payload_type(line, DEFAULT_PAYLOAD_TYPE);
            // The engine may not know the tag of a UA that has not answered.
            let tag = json!({"from-tag": inner_tag(line), "delete-delay": 0});
            self.session.request("delete", tag).await?;
        }
        Ok(())
    }

    /// Makes the engine write a pcap file, and returns its path.
    pub(crate) async fn record(&mut self) -> Result<String, MediaError> {
        self.session.request("start recording", json!({})).await?;
        self.table.is_recording = true;

        // The engine records only what it receives, so the audio for a stream must now pass a hop.
        for id in self.table.streams.clone().into_keys() {
            let line = self.table.attachment(id).line;
            if self.update_hop(line).await? == HopUpdate::Changed {
                self.connect_inner(line).await?;
            }
        }

        // Only the response to an SDP command includes the file name.
        for line in self.table.lines.clone().into_keys() {
            if let Some(path) = self.connect_inner(line).await?["recordings"][0].as_str() {
                return Ok(path.to_owned());
            }
        }

        self.session.request("stop recording", json!({})).await?;
        let reason = "while a member runs release 0.1, the media engine needs --recording-dir and \
                      --recording-method=pcap";
        Err(MediaError::Refused(reason.into()))
    }
}
