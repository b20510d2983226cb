//! Determines a leg's media profile: its RTP protocol and how it exchanges SRTP keys.
//!
//! A profile is never stored. It is derived from the SDP that a leg has sent and received, so a
//! member that takes the call over arrives at the same result. The relay uses it to keep each leg's
//! profile when the other leg has a different one.

use callring_app::{Event, Method};
use callring_base::flow::{Flow, Transport};
use callring_sip::Uri;
use callring_sip::dialog::Dialog;
use callring_sip::sdp::description::{Description, Stream};
use serde::{Deserialize, Serialize};

use super::commands::MediaProfile;

/// How a leg exchanges SRTP keys, from the weakest method to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeyExchange {
    /// The media is not encrypted.
    None,
    /// Keys in the SDP (RFC 4568), also under RTP/AVP (RFC 8643).
    Sdes,
    /// DTLS-SRTP (RFC 5763).
    Dtls,
}

impl KeyExchange {
    fn of(sdp: &Description, stream: &Stream) -> Self {
        if sdp.has(stream, "a=crypto:") && !stream.protocol.contains("TLS/") {
            Self::Sdes
        } else if sdp.has(stream, "a=fingerprint:") {
            Self::Dtls
        } else {
            Self::None
        }
    }
}

/// The media profile that a leg has negotiated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegProfile {
    /// The protocol of the `m=` line, such as `RTP/SAVP`.
    pub protocol: String,
    /// How the keys are exchanged.
    pub keys: KeyExchange,
    /// The crypto suite, with SDES.
    pub suite: Option<String>,
    /// Whether the UA sends no connectivity checks (RFC 8445 2.5).
    pub is_ice_lite: bool,
}

/// Returns the crypto suites that a stream lists for SDES.
fn suites(stream: &Stream) -> impl Iterator<Item = &str> {
    stream
        .lines
        .iter()
        .filter_map(|line| line.strip_prefix("a=crypto:")?.split(' ').nth(1))
}

/// What the configuration requires of the offers to a leg.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// Nothing: the leg keeps the profile that it has negotiated.
    None,
    /// Plain RTP.
    Rtp,
    /// SRTP with SDES keys.
    Srtp,
    /// SRTP if the offer would otherwise have no keys.
    AnyKeys,
    /// RTP if the offer would otherwise have no keys. It undoes [`Self::AnyKeys`].
    NoAddedKeys,
}

impl Requirement {
    /// Returns the profile that `offer` must get for a UA whose latest SDP is `own`. Returns `None`
    /// if nothing is required, or if the UA itself has chosen another way to exchange keys.
    pub(crate) fn profile(self, offer: &Description, own: &Description) -> Option<LegProfile> {
        let is_plain = |stream| KeyExchange::of(offer, stream) == KeyExchange::None;
        let lacks_keys = || is_webrtc(offer) || offer.enabled().all(is_plain);
        let (keys, protocol) = match self {
            Self::Srtp => (KeyExchange::Sdes, "RTP/SAVP"),
            Self::Rtp => (KeyExchange::None, "RTP/AVP"),
            Self::AnyKeys if lacks_keys() => (KeyExchange::Sdes, "RTP/SAVP"),
            Self::NoAddedKeys if lacks_keys() => {
                let has_feedback = offer.enabled().all(|stream| stream.protocol == "RTP/AVPF");
                let protocol = if has_feedback { "RTP/AVPF" } else { "RTP/AVP" };
                (KeyExchange::None, protocol)
            }
            _ => return None,
        };

        // A fax over UDPTL is not converted.
        offer.enabled().find(|stream| stream.is_rtp())?;
        // Passing `own` as both descriptions yields the profile that the UA uses by itself.
        match LegProfile::negotiated(own, own) {
            Some(current) => Some(current).filter(|current| current.keys == keys),
            None => Some(LegProfile {
                protocol: protocol.to_owned(),
                keys,
                suite: None,
                is_ice_lite: false,
            }),
        }
    }
}

impl LegProfile {
    /// Gives an offer this protocol, and removes the keys that RTP or SDES does not use.
    pub(crate) fn restrict(&self, offer: &mut Description) {
        let is_kept = |line: &String| {
            let is_dtls = ["a=fingerprint:", "a=setup:", "a=tls-id:"]
                .iter()
                .any(|name| line.starts_with(name));
            !is_dtls && (self.keys == KeyExchange::Sdes || !line.starts_with("a=crypto:"))
        };

        for stream in offer.streams.iter_mut().filter(|stream| stream.is_rtp()) {
            stream.protocol.clone_from(&self.protocol);
            stream.lines.retain(is_kept);
        }
    }

    /// Returns the profile of each RTP stream that both of a leg's descriptions enable. Either may
    /// be the offer.
    fn per_stream(remote: &Description, local: &Description) -> Vec<Option<Self>> {
        let profile = |theirs: &Stream, ours: &Stream| {
            if !theirs.is_rtp() || !theirs.is_enabled() || !ours.is_enabled() {
                return None;
            }

            let both_have = |prefix| remote.has(theirs, prefix) && local.has(ours, prefix);
            let keys = if both_have("a=fingerprint:") {
                KeyExchange::Dtls
            } else if both_have("a=crypto:") {
                KeyExchange::Sdes
            } else {
                KeyExchange::None
            };
            let suite = suites(theirs).find(|suite| suites(ours).any(|other| other == *suite));

            Some(Self {
                protocol: theirs.protocol.clone(),
                keys,
                suite: suite.map(str::to_owned),
                is_ice_lite: remote.has(theirs, "a=ice-lite"),
            })
        };

        let arranged = remote.arranged_like(local);
        arranged
            .streams
            .iter()
            .zip(&local.streams)
            .map(|(theirs, ours)| profile(theirs, ours))
            .collect()
    }

    /// Returns the strongest profile among a leg's streams.
    pub(crate) fn negotiated(remote: &Description, local: &Description) -> Option<Self> {
        // Among equally strong profiles, the first wins.
        let profiles = Self::per_stream(remote, local).into_iter().flatten();
        if let Some(strongest) = profiles.rev().max_by_key(|profile| profile.keys) {
            return Some(strongest);
        }

        // While all streams are disabled, only their protocol shows that they were encrypted.
        let stream = remote
            .streams
            .iter()
            .find(|stream| stream.protocol.contains("SAVP"))?;
        let keys = if stream.protocol.contains("TLS/") {
            KeyExchange::Dtls
        } else {
            KeyExchange::Sdes
        };
        Some(Self {
            protocol: stream.protocol.clone(),
            keys,
            suite: None,
            is_ice_lite: remote.has(stream, "a=ice-lite"),
        })
    }

    /// Returns the profile to which `offer` must be converted for a leg, or `None` if it fits.
    /// `remote` is the SDP that the leg's UA has last sent, and `local` is the SDP that we have
    /// last sent to it.
    pub(crate) fn required(
        offer: &Description,
        remote: &Description,
        local: &Description,
    ) -> Option<Self> {
        let per_stream = Self::per_stream(remote, local);
        let strongest = Self::negotiated(remote, local)?;

        let differs = |index: usize, stream: &Stream| {
            let keys = KeyExchange::of(offer, stream);
            let fits = match per_stream.get(index).and_then(Option::as_ref) {
                // A stream that the leg has negotiated must keep its profile.
                Some(own) => own.protocol == stream.protocol && own.keys == keys,
                // A new one must not be weaker than the others.
                None => keys >= strongest.keys,
            };
            stream.is_rtp() && stream.is_enabled() && !fits
        };
        let mut streams = offer.streams.iter().enumerate();
        let needs_conversion =
            is_webrtc(offer) || streams.any(|(index, stream)| differs(index, stream));

        needs_conversion.then_some(strongest)
    }
}

/// Returns whether the SDP uses DTLS-SRTP and ICE, under any protocol name (RFC 8829 5.1.3). A desk
/// phone that also offers SDES under RTP/SAVP does not count.
pub(crate) fn is_webrtc(sdp: &Description) -> bool {
    sdp.streams.iter().any(|stream| {
        let is_sdes = stream.protocol == "RTP/SAVP" && sdp.has(stream, "a=crypto:");
        let has_fingerprint = sdp.has(stream, "a=fingerprint:");
        let is_dtls = stream.protocol.contains("TLS/") || (has_fingerprint && !is_sdes);
        stream.protocol.contains("RTP/SAVP") && is_dtls && sdp.has(stream, "a=ice-ufrag:")
    })
}

/// Returns whether a UA is connected by WebSocket: to callring, or according to its Contact to a
/// proxy (RFC 7118 5.2).
pub(crate) fn is_websocket(flow: Option<&Flow>, contact: &str) -> bool {
    let is_direct =
        flow.is_some_and(|flow| matches!(flow.transport(), Transport::Ws | Transport::Wss));
    let transport = Uri::parse(contact)
        .ok()
        .and_then(|uri| uri.param("transport"));

    is_direct
        || transport
            .is_some_and(|name| name.eq_ignore_ascii_case("ws") || name.eq_ignore_ascii_case("wss"))
}

/// Returns the profile that a dialog's UA uses, or is expected to use if it has sent no SDP yet.
pub(crate) fn profile_of(dialog: &Dialog) -> MediaProfile {
    let remote = Description::parse(&dialog.session.remote);
    let is_browser = match remote.streams[..] {
        [] => is_websocket(Some(&dialog.flow), &dialog.remote_target),
        _ => is_webrtc(&remote),
    };

    if is_browser {
        MediaProfile::Webrtc
    } else if requires_srtp(&remote) {
        MediaProfile::Srtp
    } else {
        MediaProfile::Rtp
    }
}

/// Returns whether the SDP has RTP streams, and none of them permits plain RTP.
pub(crate) fn requires_srtp(sdp: &Description) -> bool {
    let mut streams = sdp.enabled().filter(|stream| stream.is_rtp()).peekable();
    streams.peek().is_some() && streams.all(|stream| stream.protocol.contains("SAVP"))
}

/// Returns whether one of two offers requires SRTP, and the other has no keys.
pub(crate) fn is_encryption_incompatible(one: &[u8], other: &[u8]) -> bool {
    let excludes = |strict: &[u8], plain: &[u8]| {
        let text = String::from_utf8_lossy(plain);
        let has_keys = text.contains("\na=crypto:") || text.contains("\na=fingerprint:");
        requires_srtp(&Description::parse(strict)) && permits_plain_rtp(plain) && !has_keys
    };
    excludes(one, other) || excludes(other, one)
}

/// Returns whether the SDP has a stream that permits plain RTP.
pub(crate) fn permits_plain_rtp(sdp: &[u8]) -> bool {
    Description::parse(sdp)
        .enabled()
        .any(|stream| stream.is_rtp() && !stream.protocol.contains("SAVP"))
}

/// Returns the offer or answer that the event carries.
pub(crate) fn negotiating_sdp(event: &Event) -> Option<&[u8]> {
    let (Event::Request { message, .. }
    | Event::Response {
        message: Some(message),
        ..
    }
    | Event::Progress { message, .. }
    | Event::Ack { message }
    | Event::SdpChanged { message }) = event
    else {
        return None;
    };

    // The SDP in OPTIONS or in a failure response only describes capabilities.
    let is_capabilities = *message.method() == Method::Options || message.status() >= Some(300);
    Some(message.sdp()).filter(|sdp| !sdp.is_empty() && !is_capabilities)
}

/// Returns whether the event carries SDP with which the dialog's UA turns its encryption off.
pub(crate) fn drops_encryption(dialog: &Dialog, event: &Event) -> bool {
    // `had_keys` is whether the UA is taken to have used encryption before this message.
    let (message, had_keys) = match event {
        Event::Request {
            message,
            initial: false,
            ..
        } => (message, has_keys(&dialog.session.remote)),
        Event::Response {
            message: Some(message),
            mark,
            ..
        } => {
            // A mark is a number that is attached to our request and returned with its response. It
            // is 0 for the initial INVITE, and another number for a re-INVITE.
            let is_in_dialog = *mark != 0;
            (message, is_in_dialog)
        }
        Event::Ack { message } | Event::SdpChanged { message } => (message, false),
        _ => return false,
    };

    // The SDP in OPTIONS or in a failure response only describes capabilities.
    let is_failure = message.status() >= Some(300);
    let sdp = message.sdp();
    if *message.method() == Method::Options || is_failure || sdp.is_empty() {
        return false;
    }

    let local = &dialog.session.local;
    if !has_keys(local) || has_keys(sdp) {
        return false;
    }
    // A UA that has never had keys may decline optional ones (RFC 8643).
    had_keys || requires_srtp(&Description::parse(local))
}

/// Returns false if the SDP has enabled streams and none of them is encrypted, or if it is empty.
fn has_keys(sdp: &[u8]) -> bool {
    let parsed = Description::parse(sdp);
    let keys = parsed
        .enabled()
        .map(|stream| KeyExchange::of(&parsed, stream));
    !sdp.is_empty() && keys.max() != Some(KeyExchange::None)
}
