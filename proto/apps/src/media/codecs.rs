//! Remembers the audio codecs of a UA for a transfer. Its latest SDP may be the answer to a hold or
//! a refresh, which often has only the codec in use.

use callring_sip::dialog::{Dialog, DialogRole};
use callring_sip::sdp::description::{Description, Stream};
use serde::{Deserialize, Serialize};

use super::sdp::without_hold;
use crate::common::is_among;

/// The maximum number of codecs that are remembered for one UA.
const CODECS_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Codec {
    payload_type: String,
    rtpmap: Option<String>,
    fmtp: Option<String>,
}

impl Codec {
    /// Returns the codec's static payload type (RFC 3551 6), which is below 35, or else its name.
    /// Returns `None` for comfort noise and DTMF, which carry no speech.
    fn name(&self) -> Option<String> {
        let name = match self.payload_type.parse::<u8>().ok()? {
            ..35 => &self.payload_type,
            _ => self.rtpmap.as_ref()?.split('/').next()?,
        };

        let is_speech = !is_among(name, &["13", "CN", "telephone-event"]);
        is_speech.then(|| name.to_ascii_lowercase())
    }
}

/// The audio codecs in a UA's SDP, in its order of preference.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Codecs(Vec<Codec>);

fn audio_of(description: &mut Description) -> Option<&mut Stream> {
    description
        .streams
        .iter_mut()
        .find(|stream| stream.kind == "audio" && stream.is_enabled())
}

impl Codecs {
    pub(crate) fn of(sdp: &[u8]) -> Self {
        let mut description = Description::parse(sdp);
        let Some(audio) = audio_of(&mut description) else {
            return Self::default();
        };

        let codecs = audio.formats.iter().take(CODECS_MAX).map(|payload_type| {
            let value = |name| audio.value(&format!("a={name}:{payload_type} "));
            Codec {
                payload_type: payload_type.clone(),
                rtpmap: value("rtpmap").map(str::to_owned),
                fmtp: value("fmtp").map(str::to_owned),
            }
        });
        Self(codecs.collect())
    }

    /// Returns the codecs of a dialog's UA. A callee often answers with only its best codec. If
    /// that is not G.711, the callee is assumed to have the G.711 that it was offered as well.
    pub(crate) fn of_dialog(dialog: &Dialog) -> Self {
        let mut codecs = Self::of(&dialog.session.remote);
        let is_g711 = |codec: &Codec| matches!(&*codec.payload_type, "0" | "8");
        if dialog.orientation == DialogRole::Uac && !codecs.0.iter().any(is_g711) {
            let Self(offered) = Self::of(&dialog.session.local);
            codecs.0.extend(offered.into_iter().filter(is_g711));
        }
        codecs
    }

    /// Returns whether both UAs have codecs, and none in common.
    pub(crate) fn is_disjoint(&self, other: &Self) -> bool {
        let [own, other] =
            [self, other].map(|codecs| Vec::from_iter(codecs.0.iter().filter_map(Codec::name)));
        !own.is_empty() && !other.is_empty() && !own.iter().any(|name| other.contains(name))
    }

    /// Returns the offer for the target of a transfer: the UA's `latest` SDP, without a hold and
    /// with these codecs after its own.
    pub(crate) fn transfer_offer(&self, latest: &[u8]) -> Vec<u8> {
        let mut offer = Description::parse(without_hold(latest));
        let Some(audio) = audio_of(&mut offer) else {
            return without_hold(latest);
        };

        let Self(present) = Self::of(latest);
        let is_missing = |codec: &&Codec| {
            let is_same = |other: &Codec| codec.rtpmap.is_some() && other.rtpmap == codec.rtpmap;
            !present
                .iter()
                .any(|other| other.payload_type == codec.payload_type || is_same(other))
        };

        for codec in self.0.iter().filter(is_missing) {
            let number = &codec.payload_type;
            audio.formats.push(number.clone());
            for (name, value) in [("rtpmap", &codec.rtpmap), ("fmtp", &codec.fmtp)] {
                if let Some(value) = value {
                    audio.lines.push(format!("a={name}:{number} {value}"));
                }
            }
        }

        offer.to_string().into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_has_the_latest_address_and_each_codec_once() {
        let sdp = |text: &str| format!("v=0|{text}|").replace('|', "\r\n").into_bytes();
        let first = "m=audio 1 RTP/AVP 96 9 0 101|a=rtpmap:96 opus/48000/2|a=fmtp:96 stereo=1|\
                     a=rtpmap:101 telephone-event/8000";
        let held = "m=audio 2 RTP/AVP 9 100|a=rtpmap:100 telephone-event/8000|a=recvonly";
        let offer = "m=audio 2 RTP/AVP 9 100 96 0|a=rtpmap:100 telephone-event/8000|a=sendrecv|\
                     a=rtpmap:96 opus/48000/2|a=fmtp:96 stereo=1";
        assert_eq!(
            Codecs::of(&sdp(first)).transfer_offer(&sdp(held)),
            sdp(offer)
        );
    }
}
