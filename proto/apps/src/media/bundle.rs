//! BUNDLE groups (RFC 9143) for WebRTC clients, on an engine that needs a port for each stream.
//!
//! A page with the `max-bundle` policy rejects SDP without a group, and no answer may remove a
//! stream from an established group. An offer may do so (RFC 9143 7.5.2). Our offers therefore
//! bundle only the first stream. An answer that must accept a larger group makes the other streams
//! inactive. It then differs from the engine's SDP, so the relay follows it with an offer.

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

/// Adds the group to an offer, unless the client's `remote` and our `local` SDP work without one.
pub(crate) fn add_to_offer(offer: &mut Description, remote: &Description, local: &Description) {
    let is_unbundled = |sdp: &Description| sdp.enabled().next().is_some() && group(sdp).is_empty();
    if is_unbundled(remote) || is_unbundled(local) {
        return set_group(offer, &[]);
    }

    // The stream that our previous SDP has bundled stays in the group.
    let mids = offer.enabled().filter_map(Stream::mid);
    let established = group(local).first().copied();
    let first = mids
        .min_by_key(|mid| Some(*mid) != established)
        .map(str::to_owned);
    set_group(offer, first.as_deref().as_slice());
}

/// Returns the group of a client's `offer`, unless the client is known to work without one. `local`
/// is our previous SDP.
fn required_group<'a>(offer: &'a Description, local: &Description) -> Vec<&'a str> {
    let is_optional = match local.enabled().next() {
        Some(_) => group(local).is_empty(),
        None => has_separate_transports(offer),
    };
    if is_optional {
        Vec::new()
    } else {
        group(offer)
    }
}

/// Returns the offer with a placeholder fingerprint in the streams that our answer moves into the
/// group. The client discards their DTLS associations, and the changed fingerprint makes the engine
/// do the same (RFC 8842 3.1). It gets the real one back before our next offer.
pub(crate) fn without_associations(offer: &Description, local: &Description) -> Description {
    let mids = required_group(offer, local);

    let mut changed = offer.clone();
    for (stream, previous) in changed.streams.iter_mut().zip(&local.streams) {
        if previous.is_enabled() && mids.iter().skip(1).any(|mid| stream.mid() == Some(mid)) {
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
        if mids.iter().skip(1).any(|mid| stream.mid() == Some(mid)) {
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
