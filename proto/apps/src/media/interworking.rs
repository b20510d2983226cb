//! Passes offers and answers through a relay session and adapts them to the leg that receives them.
//! Each leg keeps its profile, the order and identification of its streams, and its payload types.
//! All of that is derived from the legs' SDP, so it survives takeovers and engine failures.
//!
//! A *profile* is a leg's RTP protocol with its method of exchanging SRTP keys.
//!
//! [`offer`], [`exchange`] and [`answer`] have three phases. They normalise the SDP for the engine,
//! take the engine's result from the session, and restore what the recipient expects. If the
//! session has no result for that input, the error is the step that the engine must perform, after
//! which the call tries again.

use callring_sip::dialog::Session;
use callring_sip::sdp::description::{Description, Stream};

use super::profile::{KeyExchange, LegProfile, Requirement, is_webrtc, requires_srtp};
use super::relay_session::{CallSide, RelaySession, RelayStep, RelayedSdp, Rewrite};
use super::sdp::is_ipv6;
use super::{bundle, payload_types};

/// The UA that made an offer.
#[derive(Clone, Copy)]
pub(crate) struct Offerer<'a> {
    pub(crate) side: CallSide,
    pub(crate) offer: &'a [u8],
    /// The SDP that we last sent to it.
    pub(crate) local: &'a [u8],
    /// The media profile that the configuration requires of the other leg, which gets the offer.
    pub(crate) recipient: Requirement,
}

/// The UA that an offer is rewritten for.
#[derive(Clone, Copy)]
pub(crate) struct Recipient {
    /// Whether it needs DTLS-SRTP and ICE.
    pub(crate) is_browser: bool,
    /// Its address family, which applies until it has sent SDP.
    pub(crate) is_ipv6: Option<bool>,
}

/// Makes the engine convert an offer to the profile that its recipient requires, if there is one.
fn apply_required_profile(input: &mut Rewrite, required: Option<LegProfile>) {
    let Some(required) = required else {
        return;
    };
    // A browser always gets DTLS-SRTP.
    if input.sdp.to_browser {
        return;
    }

    input.sdp.required_protocol = Some(required.protocol.clone());
    // A negotiated profile with the same key exchange is kept, because it has the suite in use.
    let negotiated = input.profile.take();
    let negotiated = negotiated.filter(|profile| profile.keys == required.keys);
    input.profile = Some(negotiated.unwrap_or(required));
}

/// Returns the `c=` line of the session, or else the first of a stream, preferably an enabled one.
fn connection_line(sdp: &Description) -> Option<String> {
    let streams = sdp.enabled().chain(&sdp.streams);
    let stream_lines = streams.flat_map(|stream| &stream.lines);
    let mut lines = sdp.session.iter().chain(stream_lines);
    lines.find(|line| line.starts_with("c=")).cloned()
}

/// Prepares SDP from the side `by` for the engine. `to_browser` and `profile` describe its
/// recipient.
fn engine_input(
    by: CallSide,
    mut sdp: Description,
    to_browser: bool,
    profile: Option<LegProfile>,
) -> Rewrite {
    bundle::set_group(&mut sdp, &[]);

    let address = connection_line(&sdp);
    for stream in &mut sdp.streams {
        // The engine would remember the ICE and DTLS attributes of a disabled stream, and would
        // copy 0.0.0.0 from the first stream to the session.
        if !stream.is_enabled() {
            stream.formats.truncate(1);
            stream.lines = address.iter().cloned().collect();
        }

        // Each leg has its own `a=mid` values, so the engine must not match streams by them.
        stream.set_mid(None);

        // RFC 8829 5.1.3: these names are equivalent, and the engine knows only those for UDP.
        for name in ["TCP/DTLS/RTP/", "TCP/TLS/RTP/"] {
            stream.protocol = stream.protocol.replace(name, "UDP/TLS/RTP/");
        }
    }

    let sdp = RelayedSdp {
        by,
        description: sdp.to_string(),
        to_browser,
        required_protocol: None,
        to_ipv6: None,
    };
    Rewrite { sdp, profile }
}

/// Returns the offer with the streams of the `previous` SDP, in their order, because no stream may
/// be omitted (RFC 3264 8) and the engine identifies streams by position. An offer that has more
/// streams than `previous` stays as it is.
fn with_omitted_streams(offer: &Description, previous: &Description) -> Description {
    if offer.streams.len() > previous.streams.len() {
        offer.clone()
    } else {
        offer.arranged_like(previous)
    }
}

/// Returns the offer for a leg with this `session`, or the step that the engine must perform first.
pub(crate) fn offer(
    relay: &RelaySession,
    from: Offerer<'_>,
    session: &Session,
    to: Recipient,
) -> Result<String, RelayStep> {
    let [offer, remote, local] =
        [from.offer, &session.remote, &session.local].map(Description::parse);
    let offer = with_omitted_streams(&offer, &local);

    // If one UA of an unencrypted call turns SRTP on, the other is offered SRTP too.
    let is_upgrade = requires_srtp(&offer)
        && !is_webrtc(&offer)
        && !requires_srtp(&Description::parse(from.local));
    // The profile that the recipient's leg already uses, if the offer is WebRTC or does not fit it.
    let profile = LegProfile::required(&offer, &remote, &local);
    let profile = profile.filter(|profile| !is_upgrade || profile.keys != KeyExchange::None);

    let mut input = engine_input(from.side, offer.clone(), to.is_browser, profile);
    apply_required_profile(&mut input, from.recipient.profile(&offer, &remote));
    input
        .sdp
        .set_recipient_family(is_ipv6(&session.remote).or(to.is_ipv6));

    let rewritten = relay.offer(input)?;

    // Restore the `a=mid` values, which the engine has not seen.
    let mut rewritten = Description::parse(rewritten);
    for (stream, original) in rewritten.streams.iter_mut().zip(&offer.streams) {
        stream.set_mid(original.mid());
    }

    if to.is_browser {
        keep_mids_and_protocols(&mut rewritten, &remote);
        bundle::add_to_offer(&mut rewritten, &remote, &local);
    }

    Ok(rewritten.to_string())
}

/// Gives the streams the protocol names and `a=mid` values that a WebRTC client knows, and new
/// streams unique values (RFC 8829 5.2.2).
fn keep_mids_and_protocols(offer: &mut Description, remote: &Description) {
    let known = remote.streams.iter().filter_map(Stream::mid);
    let mut used: Vec<String> = known.map(str::to_owned).collect();
    let mut next = 0_usize;

    for (index, stream) in offer.streams.iter_mut().enumerate() {
        let mut mid = stream
            .mid()
            .map_or_else(|| index.to_string(), str::to_owned);
        if !stream.is_enabled() {
            *stream = stream.disabled();
        }

        // The client knows the stream, unless its kind has changed or it replaces a disabled one.
        if let Some(previous) = remote.streams.get(index)
            && previous.kind == stream.kind
            && (previous.is_enabled() || !stream.is_enabled())
        {
            stream.protocol.clone_from(&previous.protocol);
            stream.set_mid(previous.mid());
            continue;
        }

        while used.contains(&mid) {
            mid = next.to_string();
            next += 1;
        }
        stream.set_mid(Some(&mid));
        used.push(mid);
    }
}

/// Returns the engine's offer and its answer for the offerer, or the step that it must perform
/// first. `sent` is the SDP that we last sent to the answerer.
pub(crate) fn exchange(
    relay: &RelaySession,
    from: Offerer<'_>,
    sent: &[u8],
    answer: &[u8],
) -> Result<[String; 2], RelayStep> {
    // Give the offer and the answer the same streams, in the order that the engine knows.
    let to_ipv6 = is_ipv6(answer);
    let [original, sent_to_offerer, sent_to_answerer, answer] =
        [from.offer, from.local, sent, answer].map(Description::parse);
    let offer = with_omitted_streams(&original, &sent_to_answerer);
    let mut answer = answer.arranged_like(&offer);
    answer.streams.truncate(offer.streams.len());

    // The engine accepts only payload types that are in both the offer and the answer. If the
    // answer has renumbered a codec, both descriptions therefore get both numbers.
    let mut engine_offer = offer.clone();
    let mut engine_answer = answer.clone();
    for (offered, answered) in engine_offer
        .streams
        .iter_mut()
        .zip(&mut engine_answer.streams)
    {
        payload_types::unify(offered, answered);
    }

    // This is the profile of the answer, if the offer is WebRTC or does not fit it. The answer
    // stands for both the local and the remote SDP of the leg.
    let answerer_profile = LegProfile::required(&offer, &answer, &answer);
    let mut offer_input = engine_input(
        from.side,
        engine_offer,
        is_webrtc(&answer),
        answerer_profile,
    );
    apply_required_profile(&mut offer_input, from.recipient.profile(&offer, &answer));
    offer_input.sdp.set_recipient_family(to_ipv6);

    let offerer_profile = LegProfile::negotiated(&original, &sent_to_offerer);
    let answer_input = engine_input(
        from.side.opposite(),
        engine_answer,
        is_webrtc(&offer),
        offerer_profile,
    );

    let [rewritten_offer, rewritten_answer] = relay.offer_and_answer(offer_input, answer_input)?;

    let mut rewritten_answer = Description::parse(rewritten_answer);
    restore_streams(&mut rewritten_answer, &offer, &answer);
    restore_order(&mut rewritten_answer, &offer, &original);
    Ok([rewritten_offer, rewritten_answer.to_string()])
}

/// Gives the answer that the engine has `rewritten` the offerer's payload types, protocol names and
/// `a=mid` values. All three descriptions have their streams in the same order.
fn restore_streams(rewritten: &mut Description, offer: &Description, answer: &Description) {
    let inputs = offer.streams.iter().zip(&answer.streams);
    for (stream, (offered, answered)) in rewritten.streams.iter_mut().zip(inputs) {
        if offered.is_enabled() && answered.is_enabled() {
            payload_types::restore(offered, answered, stream);
        } else {
            *stream = offered.disabled();
        }
        if offered.protocol.starts_with("TCP/") && offered.is_rtp() {
            stream.protocol.clone_from(&offered.protocol);
        }
        stream.set_mid(offered.mid());
    }
}

/// Turns the answer to the `arranged` offer into one to the `original`, so that the offerer
/// receives exactly the streams that it has offered, in its own order.
fn restore_order(answer: &mut Description, arranged: &Description, original: &Description) {
    let answered_streams = std::mem::take(&mut answer.streams);
    let mut unmatched: Vec<_> = arranged.streams.iter().zip(answered_streams).collect();
    for stream in &original.streams {
        if let Some(index) = unmatched.iter().position(|(offered, _)| *offered == stream) {
            let (_, answered) = unmatched.remove(index);
            answer.streams.push(answered);
        }
    }
}

/// Like [`exchange`], but returns the answer that is to be sent to the offerer.
pub(crate) fn answer(
    relay: &RelaySession,
    to: Offerer<'_>,
    sent: &[u8],
    answer: &[u8],
) -> Result<String, RelayStep> {
    let [original, local] = [to.offer, to.local].map(Description::parse);
    if !is_webrtc(&original) {
        return exchange(relay, to, sent, answer).map(|[_, answer]| answer);
    }

    // A WebRTC client may require a BUNDLE group, which the engine does not support. The client
    // discards the DTLS associations of the streams that join the group, so the engine must too.
    let offer = bundle::without_associations(&original, &local).to_string();
    let offer = offer.as_bytes();
    let [_, answer] = exchange(relay, Offerer { offer, ..to }, sent, answer)?;

    let mut answer = Description::parse(answer);
    bundle::add_to_answer(&mut answer, &original, &local);
    Ok(answer.to_string())
}
