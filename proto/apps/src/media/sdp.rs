//! Reads and compares the SDP of UAs (RFC 3264), and answers an offer from known SDP.
//!
//! These functions cover the moments in which the party that should supply SDP is not available: an
//! offer in an early dialog or during a transfer, or a leg that has no partner yet. The result is
//! provisional, and an offer with the real SDP follows.

use std::net::Ipv4Addr;

use callring_app::Call;
use callring_sip::sdp::Media;
use callring_sip::sdp::description::{DIRECTIONS, Description, Stream, direction};

pub(crate) const SDP: &str = "application/sdp";

/// Returns whether both streams have the same media type, and the first codec of `own` is among the
/// `offered` ones.
fn matches_kind_and_codec(own: &Stream, offered: &Stream) -> bool {
    let codec = own.formats.first();
    own.kind == offered.kind && codec.is_some_and(|codec| offered.formats.contains(codec))
}

/// Answers `offer` on behalf of a side that cannot be reached at the moment. `last_sdp` is that
/// side's last SDP, and is returned unchanged if it fits. Returns `None` if the streams differ or
/// its codec was not offered.
pub(crate) fn answer_for(last_sdp: &[u8], offer: &[u8]) -> Option<String> {
    let ours = Description::parse(last_sdp);
    let theirs = Description::parse(offer);
    if ours.streams.is_empty() || ours.streams.len() != theirs.streams.len() {
        return None;
    }

    let mut answer = ours.clone();
    for (own, offered) in answer.streams.iter_mut().zip(&theirs.streams) {
        if !matches_kind_and_codec(own, offered) {
            return None;
        }

        // RFC 3264 6.1
        let (ours, theirs) = (ours.direction_of(own), theirs.direction_of(offered));
        let will_send = ours.sends() && theirs.receives();
        let will_receive = ours.receives() && theirs.sends();
        let is_newly_disabled = own.is_enabled() && !offered.is_enabled();
        if will_send != ours.sends() || will_receive != ours.receives() || is_newly_disabled {
            own.lines
                .retain(|line| !DIRECTIONS.contains(&line.as_str()));
            own.lines
                .push(direction(will_send, will_receive).to_owned());
        }
        if !offered.is_enabled() {
            own.port.clone_from(&offered.port);
        }
    }

    let last_sdp = str::from_utf8(last_sdp).ok()?;
    let is_unchanged = answer == ours && last_sdp.ends_with('\n');
    Some(if is_unchanged {
        last_sdp.to_owned()
    } else {
        answer.to_string()
    })
}

/// Returns whether the media engine's SDP that a side has `received` is equivalent to the `current`
/// one, so that no update is needed. One may be an offer and the other an answer, so they are never
/// identical.
pub(crate) fn is_equivalent(received: &[u8], current: &str) -> bool {
    let received = String::from_utf8_lossy(received);
    let old = Description::parse(&*received);
    let new = Description::parse(current);

    let is_same_stream = |before: &Stream, after: &Stream| {
        !after.is_enabled()
            || (before.port == after.port
                && old.direction_of(before) == new.direction_of(after)
                && matches_kind_and_codec(after, before))
    };
    // Of the current lines with a prefix, the side must have received at least one.
    let was_received = |prefix: &str| {
        let mut lines = current
            .lines()
            .filter(|line| line.starts_with(prefix))
            .peekable();
        lines.peek().is_none() || lines.any(|line| received.lines().any(|other| other == line))
    };

    old.streams.len() == new.streams.len()
        && old
            .streams
            .iter()
            .zip(&new.streams)
            .all(|(before, after)| is_same_stream(before, after))
        && ["c=", "a=ice-ufrag:", "a=fingerprint:", "a=crypto:"]
            .into_iter()
            .all(was_received)
}

/// Returns whether the offer puts the call on hold (RFC 3264 8.4).
pub(crate) fn is_hold(offer: &[u8]) -> bool {
    let offer = Description::parse(offer);
    let Some(audio) = offer.streams.iter().find(|stream| stream.kind == "audio") else {
        return false;
    };

    !offer.direction_of(audio).receives()
}

/// Returns a UA's SDP with every stream in both directions, as it was before a hold.
pub(crate) fn without_hold(sdp: &[u8]) -> Vec<u8> {
    let mut result = Vec::with_capacity(sdp.len());
    for line in sdp.split_inclusive(|byte| *byte == b'\n') {
        let is_direction = DIRECTIONS
            .iter()
            .any(|direction| line.starts_with(direction.as_bytes()));
        result.extend_from_slice(if is_direction {
            b"a=sendrecv\r\n"
        } else {
            line
        });
    }
    result
}

/// Returns media at the discard port. It is not marked inactive, because the UA's answer is later
/// offered to its partner.
pub(crate) fn discard_media() -> Media {
    Media::at((Ipv4Addr::LOCALHOST, 9))
}

/// Answers `offer` with its own formats and the discard port, until a re-INVITE follows.
pub(crate) fn placeholder_answer<S>(call: &Call<'_, S>, offer: &[u8]) -> String {
    let mut salts = 0..;
    let mut random_byte = || call.random(salts.next().unwrap_or_default()).to_le_bytes()[0];

    let mut answer = Description::parse(without_hold(offer));
    for line in answer
        .session
        .iter_mut()
        .filter(|line| line.starts_with("o="))
    {
        "o=- 1 1 IN IP4 127.0.0.1".clone_into(line);
    }

    for stream in answer
        .streams
        .iter_mut()
        .filter(|stream| stream.is_enabled())
    {
        // An answer has one SDES key and a definite DTLS role. The offerer's addresses are removed.
        let key = stream
            .value("a=crypto:")
            .and_then(|offered| with_new_key(offered, &mut random_byte));
        let role = stream
            .value("a=setup:")
            .map(|_| "a=setup:passive".to_owned());
        let dropped = ["a=candidate:", "a=crypto:", "a=rtcp:", "a=setup:", "a=ssrc"];
        stream
            .lines
            .retain(|line| !dropped.iter().any(|start| line.starts_with(start)));
        stream.lines.extend(key.into_iter().chain(role));
        "9".clone_into(&mut stream.port);
    }

    answer.to_string()
}

/// Returns the `a=crypto` line that answers the `offered` value. It must not repeat the offerer's
/// key (RFC 4568 7.1.2).
fn with_new_key(offered: &str, random_byte: impl FnMut() -> u8) -> Option<String> {
    let (tag_and_suite, parameters) = offered.split_once("inline:")?;
    let old = parameters.split(['|', ';', ' ']).next()?;
    let length = old.trim_end_matches('=').len() * 3 / 4;

    let key = Vec::from_iter(std::iter::repeat_with(random_byte).take(length));
    let key = data_encoding::BASE64.encode(&key);
    Some(format!("a=crypto:{tag_and_suite}inline:{key}"))
}

/// Returns whether the SDP has RFC 4733 events among its formats.
pub(crate) fn has_telephone_events(sdp: &[u8]) -> bool {
    let text = String::from_utf8_lossy(sdp).to_ascii_lowercase();
    text.contains("telephone-event/")
}

/// Returns whether the SDP's first media address is IPv6, or `None` if it has none.
pub(crate) fn is_ipv6(sdp: &[u8]) -> Option<bool> {
    let family = sdp
        .split(|byte| *byte == b'\n')
        .find_map(|line| line.strip_prefix(b"c=IN IP"))?;
    Some(family.starts_with(b"6"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_is_answered_from_last_known_sdp() {
        let sdp = |text: &str| format!("v=0|o=- 7 1 IN IP4 h|s=-|{text}").replace('|', "\r\n");
        let audio = "m=audio 4000 RTP/AVP 0 8|a=ptime:20|";
        let held = &*format!("{audio}a=recvonly|");
        let inactive = &*format!("{audio}a=inactive|");
        let rejected = "m=audio 0 RTP/AVP 0 8|a=ptime:20|a=sendrecv|";
        for (known, offer, expected) in [
            (audio, "m=audio 9 RTP/AVP 8 0|", Some(audio)),
            (audio, "m=audio 9 RTP/AVP 0|a=sendonly|", Some(held)),
            (audio, "a=sendonly|m=audio 9 RTP/AVP 0|", Some(held)),
            (held, "m=audio 9 RTP/AVP 0|a=recvonly|", Some(inactive)),
            (audio, "m=audio 0 RTP/AVP 0|", Some(rejected)),
            (audio, "m=audio 9 RTP/AVP 18|", None),
            (audio, "m=image 9 udptl t38|", None),
            (audio, "m=audio 9 RTP/AVP 0|m=video 9 RTP/AVP 96|", None),
            (audio, "", None),
            ("", "m=audio 9 RTP/AVP 0|", None),
        ] {
            let answer = answer_for(sdp(known).as_bytes(), sdp(offer).as_bytes());
            assert_eq!(answer, expected.map(sdp), "{offer}");
        }
    }
}
