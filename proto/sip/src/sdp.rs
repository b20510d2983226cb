//! SDP offer/answer for one audio stream, for applications without a media server (RFC 8866, RFC
//! 3264).
//!
//! A [`Media`] describes the local side. It builds an offer, answers the peer's offer, and computes
//! the stream that both have agreed on. It keeps no state, and leaves the `o=` version to the
//! [`Leg`](super::leg::Leg) that sends the SDP.
//!
//! SDP that is relayed between user agents or to a media server is edited with `description`.

use std::fmt::Write as _;
use std::hash::Hasher as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub use codec::Codec;
use parse::{MediaSection, SessionDescription};
use siphasher::sip::SipHasher24;

use super::dialog::body::find_sdp;
use super::leg::Reply;
use super::message::Message;
use super::method::Method;

mod codec;
#[doc(hidden)]
pub mod description;
mod parse;
#[cfg(test)]
mod tests;

/// Why an SDP body cannot be accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SdpError {
    /// The body is not SDP.
    #[error("this is no session description: the first line of one is v=0")]
    NotSdp,
    /// The `m=` line with this line number is malformed.
    #[error("line {0} of the session description is not m=KIND PORT PROTOCOL FORMATS")]
    BadStream(usize),
    /// There is no enabled, unencrypted audio stream.
    #[error("the session description has no open audio stream over RTP/AVP")]
    NoAudio,
    /// No audio stream has a codec in common with this side.
    #[error("the audio in the session description has no codec that is known here")]
    NoCodec,
}

impl SdpError {
    /// The warn-code for the `Warning` header (RFC 3261 20.43).
    const fn warning(self) -> u16 {
        match self {
            Self::NotSdp | Self::BadStream(_) => 399,
            Self::NoAudio => 304,
            Self::NoCodec => 305,
        }
    }
}

/// The direction of a media stream, from this side's point of view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Direction {
    /// Send and receive.
    #[default]
    SendRecv,
    /// Send only.
    SendOnly,
    /// Receive only.
    RecvOnly,
    /// Neither send nor receive.
    Inactive,
}

impl Direction {
    const fn of(sends: bool, receives: bool) -> Self {
        match (sends, receives) {
            (true, true) => Self::SendRecv,
            (true, false) => Self::SendOnly,
            (false, true) => Self::RecvOnly,
            (false, false) => Self::Inactive,
        }
    }

    /// Whether this side sends.
    #[must_use]
    pub const fn sends(self) -> bool {
        matches!(self, Self::SendRecv | Self::SendOnly)
    }

    /// Whether this side receives.
    #[must_use]
    pub const fn receives(self) -> bool {
        matches!(self, Self::SendRecv | Self::RecvOnly)
    }

    /// The SDP attribute name.
    const fn as_str(self) -> &'static str {
        match self {
            Self::SendRecv => "sendrecv",
            Self::SendOnly => "sendonly",
            Self::RecvOnly => "recvonly",
            Self::Inactive => "inactive",
        }
    }
}

/// The negotiated audio stream, from this side's point of view.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NegotiatedStream {
    /// The peer's RTP address. `None` if it is `0.0.0.0` (on hold) or a host name.
    pub remote: Option<SocketAddr>,
    /// The common codecs, in the peer's order and with its payload types. Empty for
    /// [`Media::silent`].
    pub codecs: Vec<Codec>,
    /// The negotiated direction.
    pub direction: Direction,
}

/// The local media capabilities of a call: one audio stream over RTP.
///
/// ```
/// use callring_sip::sdp::{Codec, Media};
///
/// let media = Media::at(([192, 0, 2, 1], 4000)).codecs([Codec::PCMA, Codec::TELEPHONE_EVENT]);
/// let offer = "v=0\r\no=- 1 1 IN IP4 192.0.2.9\r\ns=-\r\nc=IN IP4 192.0.2.9\r\nt=0 0\r\n\
///              m=audio 7000 RTP/AVP 0 8 96\r\na=rtpmap:96 telephone-event/8000\r\n\
///              m=video 7002 RTP/AVP 31\r\n";
///
/// let answer = media.answer(offer.as_bytes())?;
/// assert!(answer.contains("m=audio 4000 RTP/AVP 8 96\r\n"));
/// assert!(answer.contains("m=video 0 RTP/AVP 31\r\n"));
///
/// let stream = media.agreed(offer.as_bytes())?;
/// assert_eq!(stream.remote, Some(([192, 0, 2, 9], 7000).into()));
/// # Ok::<(), callring_sip::sdp::SdpError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Media {
    address: SocketAddr,
    codecs: Vec<Codec>,
    direction: Direction,
}

/// The discard port, advertised when no media is expected.
const DISCARD: u16 = 9;

impl Media {
    /// No media: negotiates an inactive stream so that the call can be established.
    #[must_use]
    pub const fn silent() -> Self {
        Self {
            address: SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), DISCARD),
            codecs: Vec::new(),
            direction: Direction::Inactive,
        }
    }

    /// Receives RTP at `address`, which the peer must be able to reach, with G.711 and DTMF events
    /// (RFC 4733).
    #[must_use]
    pub fn at(address: impl Into<SocketAddr>) -> Self {
        Self {
            address: address.into(),
            codecs: vec![Codec::PCMA, Codec::PCMU, Codec::TELEPHONE_EVENT],
            direction: Direction::SendRecv,
        }
    }

    /// Replaces the codecs. With an empty list, the peer's first codec is accepted for an inactive
    /// stream.
    #[must_use]
    pub fn codecs(mut self, codecs: impl IntoIterator<Item = Codec>) -> Self {
        self.codecs = codecs.into_iter().collect();
        self
    }

    /// Sets the local direction, which the peer may restrict further. To put a call on hold, send a
    /// re-INVITE whose offer has [`Direction::SendOnly`] or [`Direction::Inactive`].
    #[must_use]
    pub const fn direction(mut self, direction: Direction) -> Self {
        self.direction = direction;
        self
    }

    /// Builds an offer, for a [`Dial`](super::leg::Dial), a re-INVITE, or the response to an INVITE
    /// without SDP.
    #[must_use]
    pub fn offer(&self) -> String {
        let mut text = self.session_lines(&[], "0 0");
        // An `m=` line needs at least one format, even for an inactive stream.
        let default_codecs = [Codec::PCMU, Codec::PCMA];
        let codecs = match &self.codecs[..] {
            [] => &default_codecs,
            codecs => codecs,
        };

        self.write_audio(&mut text, "RTP/AVP", codecs, self.direction);
        text
    }

    /// Builds the answer to an offer (RFC 3264 6), with the same streams in the same order. The
    /// first audio stream with a common codec is accepted, using the offer's payload types. The
    /// others are rejected with port 0.
    ///
    /// # Errors
    /// [`SdpError`] if the offer is malformed or has no acceptable stream.
    pub fn answer(&self, offer: &[u8]) -> Result<String, SdpError> {
        let offer = SessionDescription::parse(offer)?;
        let (selected, _) = self.select_audio(&offer)?;

        let mut text = self.session_lines(offer.origin.as_bytes(), offer.time());
        for (index, section) in offer.sections.iter().enumerate() {
            if index != selected {
                let MediaSection {
                    kind,
                    protocol,
                    formats,
                    ..
                } = section;
                let _ = write!(text, "m={kind} 0 {protocol} {formats}\r\n");
                continue;
            }

            let direction = self.negotiate_direction(&offer, section);
            let codecs = self.common_codecs(section);
            if codecs.is_empty() {
                self.write_inactive(&mut text, section);
            } else {
                self.write_audio(&mut text, section.protocol, &codecs, direction);
            }
        }
        Ok(text)
    }

    /// The stream negotiated with the peer's SDP: its offer after [`Media::answer`], or its answer
    /// after [`Media::offer`].
    ///
    /// # Errors
    /// [`SdpError`] if the SDP is malformed or has no acceptable stream.
    pub fn agreed(&self, peer: &[u8]) -> Result<NegotiatedStream, SdpError> {
        let peer = SessionDescription::parse(peer)?;
        let (_, section) = self.select_audio(&peer)?;
        let address = peer.address(section);
        Ok(NegotiatedStream {
            remote: address
                .filter(|address| !address.is_unspecified())
                .map(|address| SocketAddr::new(address, section.port)),
            codecs: self.common_codecs(section),
            direction: self.negotiate_direction(&peer, section),
        })
    }

    /// Selects the audio stream to accept, and returns it with its index.
    fn select_audio<'a, 'o>(
        &self,
        offer: &'a SessionDescription<'o>,
    ) -> Result<(usize, &'a MediaSection<'o>), SdpError> {
        let mut audio = offer
            .sections
            .iter()
            .enumerate()
            .filter(|(_, section)| section.is_usable_audio())
            .peekable();
        if audio.peek().is_none() {
            return Err(SdpError::NoAudio);
        }

        let is_acceptable = |section: &MediaSection<'_>| match &self.codecs[..] {
            [] => section.formats().next().is_some(),
            _ => self.common_codecs(section).iter().any(Codec::is_audio),
        };
        audio
            .find(|(_, section)| is_acceptable(section))
            .ok_or(SdpError::NoCodec)
    }

    /// The common codecs, with the peer's payload types.
    fn common_codecs(&self, section: &MediaSection<'_>) -> Vec<Codec> {
        let mut common: Vec<Codec> = Vec::new();
        for (payload, map) in section.formats() {
            let supported = self.codecs.iter().find(|codec| codec.matches_rtpmap(map));
            if let Some(codec) = supported
                && common.iter().all(|listed| !listed.matches_rtpmap(map))
            {
                common.push(Codec { payload, ..*codec });
            }
        }
        common
    }

    /// The intersection of the local and remote directions (RFC 3264 6.1).
    fn negotiate_direction(
        &self,
        peer: &SessionDescription<'_>,
        section: &MediaSection<'_>,
    ) -> Direction {
        let theirs = peer.direction(section);
        // An unspecified address is the legacy way to signal hold (RFC 3264 8.4).
        let on_hold = peer
            .address(section)
            .is_some_and(|address| address.is_unspecified());

        Direction::of(
            self.direction.sends() && theirs.receives() && !on_hold,
            self.direction.receives() && theirs.sends(),
        )
    }

    /// The session-level lines. The session ID is a hash of the offerer's origin and the local RTP
    /// address, a combination that no two calls share.
    fn session_lines(&self, offerer: &[u8], time: &str) -> String {
        let mut hasher = SipHasher24::new();
        hasher.write(offerer);
        let _ = write!(HashText(&mut hasher), "{}", self.address);
        // Keep the ID to 48 bits: endpoints parse it as a signed integer or a double.
        let id = hasher.finish() >> 16;

        let ip = self.address.ip();
        let family = if ip.is_ipv4() { "IP4" } else { "IP6" };
        format!(
            "v=0\r\no=callring {id} 1 IN {family} {ip}\r\ns=-\r\nc=IN {family} {ip}\r\nt={time}\r\n"
        )
    }

    /// Writes an audio `m=` line with the attributes of its codecs and its direction.
    fn write_audio(
        &self,
        text: &mut String,
        protocol: &str,
        codecs: &[Codec],
        direction: Direction,
    ) {
        let _ = write!(text, "m=audio {} {protocol}", self.address.port());
        for codec in codecs {
            let _ = write!(text, " {}", codec.payload);
        }
        text.push_str("\r\n");

        for codec in codecs {
            codec.write(text);
        }
        let _ = write!(text, "a={}\r\n", direction.as_str());
    }

    /// Writes an inactive stream with the offer's first codec.
    fn write_inactive(&self, text: &mut String, section: &MediaSection<'_>) {
        let port = self.address.port();
        let protocol = section.protocol;
        let (payload, map) = section.formats().next().unwrap_or_default();

        let _ = write!(text, "m=audio {port} {protocol} {payload}\r\n");
        if !map.is_empty() {
            let _ = write!(text, "a=rtpmap:{payload} {map}\r\n");
        }
        let _ = write!(text, "a={}\r\n", Direction::Inactive.as_str());
    }
}

/// Hashes formatted text without allocating it.
struct HashText<'a>(&'a mut SipHasher24);

impl std::fmt::Write for HashText<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        self.0.write(text.as_bytes());
        Ok(())
    }
}

impl Message {
    /// The SDP in the body or in one part of a multipart body, or an empty slice if there is none.
    #[must_use]
    pub fn sdp(&self) -> &[u8] {
        let content_type = self.content_type().unwrap_or_default();
        find_sdp(content_type, self.body())
            .and_then(|range| self.body().get(range))
            .unwrap_or_default()
    }
}

impl Reply {
    /// A 200 with the answer to the request's offer, or with an offer if it is an INVITE without
    /// one. An unacceptable offer gets 488 with a Warning.
    ///
    /// REFER and MESSAGE are rejected, because accepting them implies placing a call or handling
    /// the content. An application that supports them must respond itself.
    ///
    /// ```
    /// # use callring_sip::{Message, leg::Reply};
    /// # use callring_sip::sdp::Media;
    /// # fn answer(invite: &Message) {
    /// let reply = Reply::accept(invite, &Media::silent()).header("Subject", "Welcome");
    /// # }
    /// ```
    #[must_use]
    pub fn accept(request: &Message, media: &Media) -> Self {
        let sdp = match (request.sdp(), request.method()) {
            (_, Method::Refer) => return Self::new(603), // RFC 3515 2.4.2
            (_, Method::Message) => {
                return Self::new(415).header("Accept", "application/sdp"); // RFC 3428 7
            }
            ([], Method::Invite) => Ok(media.offer()),
            ([], _) => return Self::new(200),
            (offer, _) => media.answer(offer),
        };

        match sdp {
            Ok(description) => Self::new(200).body("application/sdp", description),
            Err(error) => {
                let warning = format!("{} callring \"{error}\"", error.warning());
                Self::new(488).header("Warning", &warning)
            }
        }
    }
}
