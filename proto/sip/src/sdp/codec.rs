//! Audio codecs as named in SDP (RFC 3551 6, RFC 4733 3).

use std::fmt::Write as _;

/// An audio codec or other RTP payload format.
///
/// Construct one that has no constant directly: `Codec { payload: 97, name: "iLBC", clock_hz: 8000,
/// channels: 1, format: "mode=20" }`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Codec {
    /// The RTP payload type. Offers use this value; answers use the peer's.
    pub payload: u8,
    /// The encoding name, which is case-insensitive.
    pub name: &'static str,
    /// The RTP clock rate in Hz.
    pub clock_hz: u32,
    /// The number of channels: 1, or 2 for stereo.
    pub channels: u8,
    /// The local `a=fmtp` parameters, or an empty string.
    pub format: &'static str,
}

/// Static payload types, which need no `a=rtpmap` (RFC 3551 6).
const STATIC: [(u8, &str); 8] = [
    (0, "PCMU/8000"),
    (3, "GSM/8000"),
    (4, "G723/8000"),
    (8, "PCMA/8000"),
    (9, "G722/8000"),
    (13, "CN/8000"),
    (15, "G728/8000"),
    (18, "G729/8000"),
];

/// The rtpmap value of a static payload type, or an empty string.
pub(super) fn static_rtpmap(payload: u8) -> &'static str {
    STATIC
        .iter()
        .find(|(number, _)| *number == payload)
        .map_or("", |(_, map)| map)
}

impl Codec {
    /// G.711 mu-law.
    pub const PCMU: Self = Self::plain(0, "PCMU");
    /// G.711 A-law.
    pub const PCMA: Self = Self::plain(8, "PCMA");
    /// G.722. Its RTP clock rate is 8000 Hz although it samples at 16000 (RFC 3551 4.5.2).
    pub const G722: Self = Self::plain(9, "G722");
    /// Opus (RFC 7587).
    pub const OPUS: Self = Self {
        clock_hz: 48_000,
        channels: 2,
        ..Self::plain(96, "opus")
    };
    /// DTMF events, used alongside a codec with the same clock rate (RFC 4733).
    pub const TELEPHONE_EVENT: Self = Self {
        format: "0-15",
        ..Self::plain(101, "telephone-event")
    };

    const fn plain(payload: u8, name: &'static str) -> Self {
        Self {
            payload,
            name,
            clock_hz: 8_000,
            channels: 1,
            format: "",
        }
    }

    /// Whether this is a real audio codec rather than DTMF or comfort noise.
    pub(super) const fn is_audio(&self) -> bool {
        !self.name.eq_ignore_ascii_case("telephone-event") && !self.name.eq_ignore_ascii_case("CN")
    }

    /// Whether it matches an `a=rtpmap` value: `NAME/CLOCK[/CHANNELS]`.
    pub(super) fn matches_rtpmap(&self, map: &str) -> bool {
        let mut parts = map.split('/');
        let name = parts.next().unwrap_or_default();
        let clock = parts.next().and_then(|clock| clock.parse().ok());
        let channels = parts.next().map_or(Some(1), |number| number.parse().ok());

        name.eq_ignore_ascii_case(self.name)
            && clock == Some(self.clock_hz)
            && channels == Some(self.channels)
    }

    /// Writes its `a=rtpmap` and `a=fmtp` lines.
    pub(super) fn write(&self, text: &mut String) {
        let Self {
            payload,
            name,
            clock_hz,
            ..
        } = self;
        let _ = write!(text, "a=rtpmap:{payload} {name}/{clock_hz}");
        if self.channels > 1 {
            let _ = write!(text, "/{}", self.channels);
        }
        text.push_str("\r\n");

        if !self.format.is_empty() {
            let _ = write!(text, "a=fmtp:{payload} {}\r\n", self.format);
        }
    }
}
