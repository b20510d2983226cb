//! Reads and compares the SDP of UAs (RFC 3264), and answers an offer from known SDP.

pub(crate) const SDP: &str = "application/sdp";

/// Answers `offer` on behalf of a side that cannot be reached at the moment. `known` is that side's
/// last SDP, and is returned unchanged if it fits. Returns `None` if the streams differ or its
/// codec was not offered.
pub(crate) fn answer_for(known: &[u8], offer: &[u8]) -> Option<String> {
    let (known, offer) = (str::from_utf8(known).ok()?, str::from_utf8(offer).ok()?);
    let (head, ours) = split_sections(known);
    let (_, theirs) = split_sections(offer);
    if ours.is_empty() || ours.len() != theirs.len() {
        return None;
    }
    let mut out = head.to_owned();
    for (own, offered) in ours.iter().zip(&theirs) {
        if !own.fits(offered) {
            return None;
        }
        out.push_str("\nm=");
        let direction = answer_direction(offered.direction, own.direction);
        let rejected = offered.port() == "0" && own.port() != "0";
        if direction == own.direction && !rejected {
            out.push_str(own.text);
            continue;
        }
        let lines = own.text.lines().map(str::trim_end);
        let lines = lines.filter(|line| !DIRECTIONS.contains(line));
        let port = format!(" {} ", own.port());
        for (at, line) in lines.enumerate() {
            let line = match at {
                0 if rejected => line.replacen(&port, " 0 ", 1),
                _ => line.to_owned(),
            };
            out.push_str(&line);
            out.push_str("\r\n");
        }
        out.push_str(direction);
        out.push('\r');
    }
    if !out.ends_with('\n') {
        out.push('\n');
    }
    Some(out)
}

/// Returns whether the media engine's SDP that a side has `received` is equivalent to the `current`
/// one, so that no update is needed. One may be an offer and the other an answer, so they are never
/// identical.
pub(crate) fn is_equivalent(received: &[u8], current: &str) -> bool {
    let received = String::from_utf8_lossy(received);
    let ((_, old), (_, new)) = (split_sections(&received), split_sections(current));
    let same = |(old, new): (&MediaSection<'_>, &MediaSection<'_>)| {
        new.port() == "0"
            || (old.port(), old.direction) == (new.port(), new.direction) && new.fits(old)
    };
    let known = |start: &&str| {
        let lines = current.lines().filter(|line| line.starts_with(start));
        let mut lines = lines.peekable();
        lines.peek().is_none() || lines.any(|line| received.lines().any(|one| one == line))
    };
    let fields = ["c=", "a=ice-ufrag:", "a=fingerprint:", "a=crypto:"];
    old.len() == new.len() && old.iter().zip(&new).all(same) && fields.iter().all(known)
}

/// Returns whether the offer puts the call on hold (RFC 3264 8.4).
pub(crate) fn is_hold(offer: &[u8]) -> bool {
    let (_, all) = split_sections(str::from_utf8(offer).unwrap_or_default());
    let audio = all.iter().find(|one| one.text.starts_with("audio "));
    audio.is_some_and(|one| matches!(one.direction, "a=sendonly" | "a=inactive"))
}

/// Returns a UA's SDP with every stream in both directions, as it was before a hold.
pub(crate) fn without_hold(sdp: &[u8]) -> Vec<u8> {
    let line = |line: &[u8]| match DIRECTIONS
        .iter()
        .any(|one| line.starts_with(one.as_bytes()))
    {
        true => b"a=sendrecv\r\n".to_vec(),
        false => line.to_vec(),
    };
    sdp.split_inclusive(|byte| *byte == b'\n')
        .flat_map(line)
        .collect()
}

/// Returns whether the SDP's first media address is IPv6, or `None` if it has none.
pub(crate) fn is_ipv6(sdp: &[u8]) -> Option<bool> {
    let mut lines = sdp.split(|byte| *byte == b'\n');
    let family = lines.find_map(|line| line.strip_prefix(b"c=IN IP"))?;
    Some(family.starts_with(b"6"))
}

pub(super) const DIRECTIONS: [&str; 4] = ["a=sendrecv", "a=sendonly", "a=recvonly", "a=inactive"];

/// One media section of an SDP body.
struct MediaSection<'a> {
    /// The text from after `m=` up to the line feed before the next section.
    text: &'a str,
    direction: &'static str,
}

impl MediaSection<'_> {
    fn tokens(&self) -> impl Iterator<Item = &str> {
        self.text
            .lines()
            .next()
            .unwrap_or_default()
            .split_whitespace()
    }

    fn port(&self) -> &str {
        self.tokens().nth(1).unwrap_or_default()
    }

    /// Returns whether the media type matches the offer and the first codec was offered.
    fn fits(&self, offered: &Self) -> bool {
        let format = self.tokens().nth(3);
        let same = self.tokens().next() == offered.tokens().next();
        same && format.is_some_and(|format| offered.tokens().skip(3).any(|one| one == format))
    }
}

/// Splits SDP into its session section and its media sections.
fn split_sections(description: &str) -> (&str, Vec<MediaSection<'_>>) {
    let direction = |text: &str| {
        // The last line may lack its line feed.
        let mut lines = text.lines().map(str::trim_end);
        lines.find_map(|line| DIRECTIONS.iter().find(|one| **one == line).copied())
    };
    let mut parts = description.split("\nm=");
    let head = parts.next().unwrap_or_default();
    let session = direction(head).unwrap_or(DIRECTIONS[0]);
    let stream = |text| MediaSection {
        text,
        direction: direction(text).unwrap_or(session),
    };
    (head, parts.map(stream).collect())
}

/// Returns our direction attribute, restricted by the offer's direction `theirs` (RFC 3264 6.1).
fn answer_direction(theirs: &str, own: &str) -> &'static str {
    let [both, sends, receives, none] = DIRECTIONS;
    let we_send = (own == both || own == sends) && (theirs == both || theirs == receives);
    let we_receive = (own == both || own == receives) && (theirs == both || theirs == sends);
    match (we_send, we_receive) {
        (true, true) => both,
        (true, false) => sends,
        (false, true) => receives,
        (false, false) => none,
    }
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
