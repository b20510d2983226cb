//! Translates SDP between a UA and its line on the media engine. The engine sees one audio stream
//! with one codec. The UA's other streams are restored, as rejected, in the SDP that it receives.
//!
//! [`EndpointSdp::parse`] reduces a UA's SDP for the engine, and keeps what it has removed in an
//! [`SdpLayout`]. That layout later converts the engine's SDP back.

use std::net::{IpAddr, SocketAddr};

use callring_proto::sip::sdp::description::{DIRECTIONS, Description, Stream, direction};
use data_encoding::BASE64_NOPAD;
use serde::{Deserialize, Serialize};

use super::MediaError;

/// The codecs that an engine can transcode, with their static payload types.
const CODECS: [(&str, Option<u8>); 9] = [
    ("PCMU/8000", Some(0)),
    ("PCMA/8000", Some(8)),
    ("G722/8000", Some(9)),
    ("opus/48000/2", None),
    ("G729/8000", Some(18)),
    ("GSM/8000", Some(3)),
    ("speex/8000", None),
    ("AMR/8000", None),
    ("AMR-WB/16000", None),
];
/// The formats offered after G.711 to a UA whose codecs are unknown.
const OFFERED: &str = "9 111 101 110\r\na=rtpmap:111 opus/48000/2\r\n\
                       a=rtpmap:101 telephone-event/8000\r\na=fmtp:101 0-15\r\n\
                       a=rtpmap:110 telephone-event/48000\r\na=fmtp:110 0-15\r\n";
/// The attributes that the engine needs. Candidates are omitted, because it uses ICE lite.
const KEPT_ATTRIBUTES: [&str; 8] = [
    "ptime",
    "rtcp",
    "rtcp-mux",
    "crypto",
    "fingerprint",
    "setup",
    "ice-ufrag",
    "ice-pwd",
];
/// The SRTP suites to offer. The engine lists a dozen, some without encryption.
const SUITES: [&str; 2] = [" AES_CM_128_HMAC_SHA1_80 ", " AES_CM_128_HMAC_SHA1_32 "];
const DEFAULT_EVENTS: &str = "telephone-event/8000";
/// The size limit for an [`SdpLayout`], which is stored in the call's record.
const LAYOUT_MAX: usize = 512;
/// Only this many streams of an SDP, and payload types of a stream, are examined.
const STREAMS_MAX: usize = 15;
const FORMATS_MAX: usize = 64;

/// The flags of an engine command with the SDP of an inner end, a hop or a prompt's copy. The
/// engine keeps its ports, sends only to the SDP's address and accepts packets only from it.
/// `asymmetric` cannot replace the last flag: with it, rtpengine 12.5 accepts only the first source
/// that it ever saw. 10.5 ignores `endpoint-learning` unless it is given as a flag.
pub(crate) const INNER_FLAGS: [&str; 3] =
    ["port latching", "strict source", "endpoint-learning-off"];

/// The variant of G.711 that inner ends use. The discriminant is its payload type.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Law {
    Pcmu = 0,
    Pcma = 8,
}

impl Law {
    /// Returns the variant that an SDP lists first for audio.
    pub(crate) fn first_in(sdp: &str) -> Option<Self> {
        let streams = Description::parse(sdp).streams;
        let audio = streams.iter().filter(|stream| stream.kind == "audio");
        let mut formats = audio.flat_map(|stream| &stream.formats);
        formats.find_map(|format| match &**format {
            "0" => Some(Self::Pcmu),
            "8" => Some(Self::Pcma),
            _ => None,
        })
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Pcmu => "PCMU",
            Self::Pcma => "PCMA",
        }
    }
}

/// The parts of a UA's SDP, other than the audio formats, that the SDP sent to that UA must mirror
/// (RFC 3264 6).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SdpLayout {
    /// The SDP that rejects the streams before the audio stream.
    before: String,
    /// The same for the streams after it.
    after: String,
    /// The audio stream's `a=mid`, and whether that is in a BUNDLE group.
    mid: Option<String>,
    is_bundled: bool,
    /// Many UAs offer telephone-event at 8 kHz beside a codec with another clock rate. The engine
    /// would drop that format. The SDP for the engine therefore has this encoding name instead,
    /// which has the codec's clock rate.
    events_as: Option<String>,
}

/// The direction and DTMF mode of a UA's audio stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamMode {
    sends: bool,
    /// Whether the UA receives audio, which it does not while it has the call on hold.
    pub(crate) listens: bool,
    /// Whether it sends DTMF as RFC 4733 events rather than in-band tones.
    pub(crate) has_events: bool,
}

impl StreamMode {
    /// Returns the direction attribute that answers this stream.
    pub(crate) fn answer(self) -> &'static str {
        direction(self.listens, self.sends)
    }
}

/// The parameters for making an offer to a UA.
#[derive(Clone, Debug, Default)]
pub(crate) struct OfferParams {
    /// The transport protocol of the `m=` line, such as `RTP/AVP`.
    pub(crate) profile: String,
    /// The payload types of the `m=` line, followed by their attributes.
    pub(crate) formats: String,
    pub(crate) layout: SdpLayout,
    pub(crate) has_ice: bool,
    pub(crate) has_dtls: bool,
    pub(crate) is_muxed: bool,
    pub(crate) is_v6: bool,
    /// The `a=crypto` attribute that the offer must use, when a line is rebuilt after its engine
    /// has failed or drained.
    pub(crate) key: Option<String>,
}

impl OfferParams {
    /// Returns the parameters for a UA whose codecs are unknown. `law` is the payload type of the
    /// preferred variant of G.711, and `law ^ 8` is that of the other.
    pub(crate) fn default_for(profile: &str, law: u8) -> Self {
        let is_web = profile.starts_with("UDP/TLS/");
        Self {
            profile: profile.to_owned(),
            formats: format!("{law} {} {OFFERED}", law ^ 8),
            layout: SdpLayout {
                mid: is_web.then(|| "0".to_owned()),
                is_bundled: is_web,
                ..SdpLayout::default()
            },
            has_ice: is_web,
            has_dtls: is_web,
            is_muxed: is_web,
            is_v6: false,
            key: None,
        }
    }
}

/// A UA's parsed SDP.
#[derive(Clone, Debug)]
pub(crate) struct EndpointSdp {
    /// The reduced SDP that the engine receives.
    pub(crate) text: String,
    /// The payload types of the codec and of its telephone-event.
    pub(crate) payload_types: Vec<u8>,
    /// The addresses to which the engine is to send RTP and RTCP.
    pub(crate) targets: [SocketAddr; 2],
    pub(crate) params: OfferParams,
    pub(crate) mode: StreamMode,
}

/// Builds SDP with one audio stream at this address.
pub(crate) fn build_sdp(address: SocketAddr, profile: &str, rest: &str) -> String {
    let host = format!(
        "IN IP{} {}",
        if address.is_ipv4() { 4 } else { 6 },
        address.ip()
    );
    let port = address.port();
    format!("v=0\r\no=- 1 1 {host}\r\ns=-\r\nc={host}\r\nt=0 0\r\nm=audio {port} {profile} {rest}")
}

/// Builds SDP for G.711 at this address, with telephone-event under each of `events`.
pub(crate) fn inner_sdp(address: SocketAddr, law: Law, events: &[u8], direction: &str) -> String {
    let mut formats = (law as u8).to_string();
    let mut attributes = String::new();
    for number in events {
        formats += &format!(" {number}");
        attributes += &format!("a=rtpmap:{number} {DEFAULT_EVENTS}\r\n");
    }

    let rest = format!("{formats}\r\n{attributes}{direction}\r\n");
    build_sdp(address, "RTP/AVP", &rest)
}

/// Returns the payload type of telephone-event at 8 kHz in the engine's SDP.
pub(crate) fn event_payload_type(sdp: &str) -> Option<u8> {
    sdp.lines().find_map(|line| {
        let (number, name) = line.strip_prefix("a=rtpmap:")?.split_once(' ')?;
        if name == DEFAULT_EVENTS {
            number.parse().ok()
        } else {
            None
        }
    })
}

/// Returns this `a=crypto` line with a random key and salt of the same length.
pub(crate) fn with_new_key(line: &str) -> Option<String> {
    let (start, rest) = line.split_once("inline:")?;
    let (key, end) = rest.split_at(rest.find(['=', '|', ' ']).unwrap_or(rest.len()));

    let mut bytes = vec![0; BASE64_NOPAD.decode_len(key.len()).ok()?];
    getrandom::fill(&mut bytes).ok()?;

    Some(format!(
        "{start}inline:{}{end}",
        BASE64_NOPAD.encode(&bytes)
    ))
}

/// Returns the rest of the first line that starts with `name`.
fn value_after<'a>(lines: &[&'a str], name: &str) -> Option<&'a str> {
    lines.iter().find_map(|line| line.strip_prefix(name))
}

/// The formats of a UA's stream that the engine is given.
struct SelectedFormats {
    /// The payload type of the codec, and that of its telephone-event if there is one.
    payload_types: Vec<u8>,
    /// See [`SdpLayout::events_as`].
    events_as: Option<String>,
}

/// Selects a codec and its telephone-event. Returns `None` if an engine supports none of the
/// codecs.
fn select_formats(stream: &Stream, preferred: &[u8]) -> Option<SelectedFormats> {
    let listed: Vec<u8> = stream
        .formats
        .iter()
        .take(FORMATS_MAX)
        .filter_map(|word| word.parse().ok())
        .collect();
    let maps_to = |number: u8, name: &str| {
        let mapped = stream.value(&format!("a=rtpmap:{number} "));
        mapped.is_some_and(|mapped| mapped.trim_end_matches("/1").eq_ignore_ascii_case(name))
    };

    let candidates = preferred
        .iter()
        .filter(|number| listed.contains(number))
        .chain(&listed);
    let supported = candidates.filter_map(|&number| {
        let (name, _) = CODECS
            .iter()
            .find(|(name, fixed)| *fixed == Some(number) || maps_to(number, name))?;
        Some((number, *name))
    });
    // AMR is the last resort, because Debian's engines can only decode it.
    let (codec, name) = supported.min_by_key(|(_, name)| name.starts_with("AMR"))?;

    // Prefer telephone-event at the codec's clock rate, and otherwise rename the one at 8 kHz.
    let clock_rate = name.split('/').nth(1)?;
    let events = format!("telephone-event/{clock_rate}");
    let named = |name: &str| listed.iter().copied().find(|number| maps_to(*number, name));
    let (payload_types, events_as) = if let Some(number) = named(&events) {
        (vec![codec, number], None)
    } else if let Some(number) = named(DEFAULT_EVENTS) {
        (vec![codec, number], Some(events))
    } else {
        (vec![codec], None)
    };

    Some(SelectedFormats {
        payload_types,
        events_as,
    })
}

/// Returns the payload types for an `m=` line, followed by their attributes in `stream`.
fn formats(stream: &[&str], payload_types: &[u8]) -> String {
    let numbers: Vec<String> = payload_types.iter().map(u8::to_string).collect();
    let mut text = numbers.join(" ") + "\r\n";

    for number in payload_types {
        for name in [format!("a=rtpmap:{number} "), format!("a=fmtp:{number} ")] {
            text.extend(value_after(stream, &name).map(|value| format!("{name}{value}\r\n")));
        }
    }
    text
}

/// Returns the SDP that rejects these streams (RFC 3264 6).
fn rejected_streams(streams: &[Stream]) -> String {
    let reject = |stream: &Stream| {
        let mut rejected = Stream {
            lines: Vec::new(),
            ..stream.disabled()
        };
        rejected.set_mid(stream.mid());
        rejected
    };

    let valid = streams.iter().filter(|stream| !stream.formats.is_empty());
    Description {
        session: Vec::new(),
        streams: valid.map(reject).collect(),
    }
    .to_string()
}

/// Returns the destination addresses for RTP and RTCP.
fn targets(lines: &[&str], port: u16) -> Option<[SocketAddr; 2]> {
    let last_address = |text: &str| text.rsplit(' ').next()?.parse::<IpAddr>().ok();
    let host = last_address(value_after(lines, "c=")?)?;

    let rtcp = match value_after(lines, "a=rtcp:") {
        Some(text) => (host, text.split(' ').next()?.parse().ok()?),
        None => (host, port.saturating_add(1)),
    };
    Some([(host, port).into(), rtcp.into()])
}

impl EndpointSdp {
    /// Parses the first audio stream that an engine can serve. It selects the first codec of
    /// `preferred` that the UA lists, or else the UA's own first choice.
    pub(crate) fn parse(text: &str, preferred: &[u8]) -> Result<Self, MediaError> {
        let sdp = Description::parse(text);
        let found = (0..sdp.streams.len().min(STREAMS_MAX))
            .find_map(|index| Self::parse_stream(&sdp, index, preferred));
        found.ok_or_else(|| {
            MediaError::Refused("the endpoint's SDP has no supported audio stream".into())
        })
    }

    /// Parses the stream with this index, if an engine can serve it.
    fn parse_stream(sdp: &Description, index: usize, preferred: &[u8]) -> Option<Self> {
        let stream = &sdp.streams[index];
        if stream.kind != "audio" || !stream.is_rtp() {
            return None;
        }
        let port: u16 = stream.port.parse().ok().filter(|port| *port > 0)?;

        let profile = &*stream.protocol;
        let SelectedFormats {
            payload_types,
            events_as,
        } = select_formats(stream, preferred)?;
        let events = events_as.as_deref().unwrap_or(DEFAULT_EVENTS);
        // The stream's lines come first, so that they override those of the session.
        let lines = Vec::from_iter(
            stream
                .lines
                .iter()
                .chain(&sdp.session)
                .map(|line| line.trim_end()),
        );
        let has = |name| value_after(&lines, name).is_some();

        let params = OfferParams {
            profile: profile.to_owned(),
            formats: formats(&lines, &payload_types).replace(DEFAULT_EVENTS, events),
            layout: SdpLayout::of(sdp, index, events_as)?,
            // Use ICE only with DTLS. Other UAs work without ICE, and then need no ICE restart when
            // the call moves to another engine.
            has_ice: has("a=ice-ufrag:") && has("a=fingerprint:") && !has("a=ice-lite"),
            has_dtls: has("a=fingerprint:") && profile.contains("SAVP"),
            is_muxed: has("a=rtcp-mux"),
            is_v6: has("c=IN IP6"),
            key: None,
        };

        // A browser's address may be a `.local` name, or 0.0.0.0 without meaning hold.
        let targets = if params.has_ice {
            [super::DISCARD_ADDR; 2]
        } else {
            targets(&lines, port)?
        };

        let stream_direction = sdp.direction_of(stream);
        let mode = StreamMode {
            sends: stream_direction.sends(),
            listens: stream_direction.receives() && !targets[0].ip().is_unspecified(),
            has_events: payload_types.len() > 1,
        };

        // Build the reduced SDP, with only the attributes of the features that are in use.
        let mut text = build_sdp(targets[0], profile, &params.formats);
        for line in lines.iter().filter_map(|line| line.strip_prefix("a=")) {
            let name = line
                .split(':')
                .next()
                .filter(|name| KEPT_ATTRIBUTES.contains(name));
            match name {
                Some("ice-ufrag" | "ice-pwd") if !params.has_ice => {}
                Some("crypto") if params.has_dtls || !profile.contains("SAVP") => {}
                Some("fingerprint" | "setup") if !params.has_dtls => {}
                Some("rtcp") => text += &format!("a=rtcp:{}\r\n", targets[1].port()),
                Some(_) => text += &format!("a={line}\r\n"),
                None => {}
            }
        }

        text += direction(mode.sends, mode.listens);
        text += "\r\n";

        Some(Self {
            text,
            payload_types,
            targets,
            params,
            mode,
        })
    }
}

impl SdpLayout {
    /// Returns the layout around the audio stream with this index, or `None` if it exceeds
    /// [`LAYOUT_MAX`].
    fn of(sdp: &Description, index: usize, events_as: Option<String>) -> Option<Self> {
        let before = rejected_streams(&sdp.streams[..index]);
        let after = rejected_streams(&sdp.streams[index + 1..]);
        let mid = sdp.streams[index].mid();
        let bundle = sdp
            .session
            .iter()
            .find_map(|line| line.strip_prefix("a=group:BUNDLE "))
            .unwrap_or_default();

        let size = before.len() + after.len() + mid.map_or(0, str::len);
        if size > LAYOUT_MAX {
            return None;
        }

        Some(Self {
            before,
            after,
            events_as,
            mid: mid.map(str::to_owned),
            is_bundled: bundle.split(' ').any(|member| Some(member) == mid),
        })
    }

    /// Converts the engine's SDP to an answer for the UA.
    pub(crate) fn answer(&self, engine: &str) -> String {
        let events = self.events_as.as_deref().unwrap_or(DEFAULT_EVENTS);
        let engine = engine.replace(events, DEFAULT_EVENTS);
        let (session, audio) = engine.split_at(engine.find("m=audio").unwrap_or_default());

        // rtpengine 26.0 has no session-level address, but the rejected streams need one too.
        let address = audio.lines().find(|line| line.starts_with("c="));
        let session = match address {
            Some(address) if !session.contains("\nc=") => {
                session.replacen("\nt=", &format!("\n{address}\r\nt="), 1)
            }
            _ => session.to_owned(),
        };

        let bundle = match &self.mid {
            Some(mid) if self.is_bundled => format!("a=group:BUNDLE {mid}\r\n"),
            _ => String::new(),
        };
        let mid = self
            .mid
            .as_ref()
            .map_or_else(String::new, |mid| format!("a=mid:{mid}\r\n"));

        [&*session, &bundle, &self.before, audio, &mid, &self.after].concat()
    }

    /// Converts the engine's SDP to an offer for the UA.
    pub(crate) fn offer(&self, engine: &str) -> String {
        let has_choice = engine.matches("a=crypto:").count() > 1;
        let is_offered =
            |line: &str| !has_choice || SUITES.iter().any(|suite| line.contains(suite));

        let lines = engine.split_inclusive('\n').map(|line| match line {
            _ if line.starts_with("a=setup:") => "a=setup:actpass\r\n", // RFC 8842 5.5
            _ if DIRECTIONS.contains(&line.trim_end()) => "a=sendrecv\r\n",
            _ if line.starts_with("a=crypto:") && !is_offered(line) => "",
            _ => line,
        });
        self.answer(&lines.collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROWSER: &str = "v=0\na=group:BUNDLE v a\nm=video 9 UDP/TLS/RTP/SAVPF 96 97\na=mid:v\n\
                           m=audio 9 UDP/TLS/RTP/SAVPF 63 111 0 110 126\nc=IN IP4 0.0.0.0\n\
                           a=mid:a\na=ice-ufrag:u\na=fingerprint:f\na=rtpmap:111 OPUS/48000/2\n\
                           a=candidate:1 1 udp 1 é.local 5 typ host\n\
                           a=rtpmap:110 telephone-event/48000\na=rtpmap:126 telephone-event/8000";

    #[test]
    fn webrtc_offer_without_address_receives_and_video_is_rejected() {
        let sdp = EndpointSdp::parse(BROWSER, &[8, 0]).unwrap();
        assert_eq!(sdp.payload_types, [0, 126]);
        assert_eq!(
            EndpointSdp::parse(BROWSER, &[]).unwrap().payload_types,
            [111, 110]
        );
        assert!(sdp.mode.listens && !sdp.text.contains("local"));
        assert_eq!(
            sdp.params
                .layout
                .answer("v=0\r\nm=audio 2\r\n")
                .replace("\r\n", "|"),
            "v=0|a=group:BUNDLE a|m=video 0 UDP/TLS/RTP/SAVPF 96|a=mid:v|m=audio 2|a=mid:a|"
        );
        let old_hold = EndpointSdp::parse(&BROWSER.replace("a=ice", "a=x"), &[]).unwrap();
        assert_eq!(old_hold.mode.answer(), "a=recvonly");
    }

    #[test]
    fn amr_is_selected_only_without_an_alternative() {
        for (formats, selected) in [("96 97 9", 9), ("96 97", 96)] {
            let offer = format!(
                "v=0\nc=IN IP4 10.0.0.1\nm=audio 4000 RTP/AVP {formats}\n\
                 a=rtpmap:96 AMR-WB/16000\na=rtpmap:97 AMR/8000"
            );
            let sdp = EndpointSdp::parse(&offer, &[0, 8]).unwrap();
            assert_eq!(sdp.payload_types, [selected]);
        }
    }

    #[test]
    fn new_key_keeps_the_tag_the_suite_and_the_length() {
        for (length, end) in [(40, ""), (59, "=|2^31"), (62, " UNENCRYPTED_SRTCP")] {
            let start = "a=crypto:4 SUITE inline:";
            let old = format!("{start}{}{end}", "A".repeat(length));
            let new = with_new_key(&old).unwrap();
            assert!(new != old && new.len() == old.len(), "{new}");
            assert!(new.starts_with(start) && new.ends_with(end), "{new}");
        }
    }

    #[test]
    fn rejected_streams_get_a_session_level_address() {
        let layout = EndpointSdp::parse(BROWSER, &[]).unwrap().params.layout;
        let answer = layout.answer("s=-\r\nt=0 0\r\nm=audio 2\r\nc=IN IP4 10.0.0.5\r\n");
        let expected = "s=-\r\nc=IN IP4 10.0.0.5\r\nt=0 0\r\n";
        assert!(answer.starts_with(expected), "{answer}");
    }

    #[test]
    fn truncated_or_oversized_sdp_is_rejected_without_panic() {
        for (cut, _) in BROWSER.char_indices() {
            let _ = (
                EndpointSdp::parse(&BROWSER[..cut], &[]),
                EndpointSdp::parse(&BROWSER[cut..], &[]),
            );
        }
        assert!(
            EndpointSdp::parse(&(BROWSER.to_owned() + &"\nm=a 1 b c".repeat(99)), &[]).is_err()
        );
    }
}
