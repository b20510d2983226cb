//! Adds BUNDLE groups (RFC 9143) to the SDP for WebRTC clients.
//!
//! BUNDLE puts several streams on one port, but the media engine needs a port for each. The group
//! cannot simply be left out, because a client with the `max-bundle` policy rejects SDP without
//! one. So the group is given only one active stream:
//!
//! - Our offers bundle only one stream. An offer may remove streams from a group (RFC 9143 7.5.2).
//! - An answer may not remove a stream from an established group. If our answer must accept a
//!   larger group, it makes all streams but the first inactive. That answer differs from the
//!   engine's SDP, so the relay follows it with an offer.

use callring_sip::sdp::description::{DIRECTIONS, Description, STREAMS_MAX, Stream};

const GROUP: &str = "a=group:BUNDLE ";

/// Returns the identification tags in the first group.
fn group(sdp: &Description) -> Vec<&str> {
    let line = sdp.session.iter().find_map(|line| line.strip_prefix(GROUP));
    line.unwrap_or_default()
        .split_whitespace()
        .take(STREAMS_MAX)
        .collect()
}

/// Replaces all groups with one of these streams, or with none.
pub(crate) fn set_group(sdp: &mut Description, mids: &[&str]) {
    sdp.session.retain(|line| !line.starts_with(GROUP));
    if !mids.is_empty() {
        sdp.session.push(format!("{GROUP}{}", mids.join(" ")));
    }
}

/// Adds a group with one stream to an offer. It adds none if the client's last SDP, `remote`, or
/// our last, `local`, shows that the session works without one.
pub(crate) fn add_to_offer(offer: &mut Description, remote: &Description, local: &Description) {
    let is_unbundled = |sdp: &Description| sdp.enabled().next().is_some() && group(sdp).is_empty();
    if is_unbundled(remote) || is_unbundled(local) {
        return set_group(offer, &[]);
    }

    // The stream that our previous SDP has bundled stays in the group.
    let mids = || offer.enabled().filter_map(Stream::mid);
    let established = group(local).first().copied();
    let kept = mids().find(|mid| Some(*mid) == established);
    let bundled = kept.or_else(|| mids().next()).map(str::to_owned);
    set_group(offer, bundled.as_deref().as_slice());
}

/// Returns whether the stream is in the group `mids`, but not its first.
fn is_secondary(stream: &Stream, mids: &[&str]) -> bool {
    mids.iter().skip(1).any(|mid| stream.mid() == Some(mid))
}

/// Returns the group of a client's `offer`, unless the client is known to work without one. `local`
/// is our previous SDP.
fn required_group<'a>(offer: &'a Description, local: &Description) -> Vec<&'a str> {
    let has_session = local.enabled().next().is_some();
    let is_optional = if has_session {
        group(local).is_empty()
    } else {
        has_separate_transports(offer)
    };
    if is_optional {
        Vec::new()
    } else {
        group(offer)
    }
}

/// Returns the offer with a placeholder fingerprint in the streams that our answer moves into the
/// group. The client discards their DTLS associations, and the changed fingerprint makes the engine
/// do the same (RFC 8842 3.1). The engine gets the real fingerprint back before our next offer.
pub(crate) fn without_associations(offer: &Description, local: &Description) -> Description {
    let mids = required_group(offer, local);

    let mut changed = offer.clone();
    for (stream, previous) in changed.streams.iter_mut().zip(&local.streams) {
        if previous.is_enabled() && is_secondary(stream, &mids) {
            stream
                .lines
                .retain(|line| !line.starts_with("a=fingerprint:"));
            stream
                .lines
                .push(format!("a=fingerprint:sha-256 {}", ["00"; 32].join(":")));
        }
    }
    changed
}

/// Adds the required group to the answer to `offer`.
pub(crate) fn add_to_answer(answer: &mut Description, offer: &Description, local: &Description) {
    let mut mids = required_group(offer, local);
    mids.retain(|mid| answer.enabled().any(|stream| stream.mid() == Some(mid)));
    set_group(answer, &mids);

    for stream in &mut answer.streams {
        if is_secondary(stream, &mids) {
            stream
                .lines
                .retain(|line| !DIRECTIONS.contains(&line.as_str()));
            stream.lines.push("a=inactive".to_owned());
        }
    }
}

/// Returns whether a further stream has its own port, which rules out `max-bundle`. Port 9 means
/// that a stream has no candidates.
fn has_separate_transports(offer: &Description) -> bool {
    let mut ports = offer.enabled().map(|stream| &stream.port);
    let first = ports.next();
    ports.any(|port| port != "9" && Some(port) != first)
}
