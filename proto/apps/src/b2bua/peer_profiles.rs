//! Applies the `media_profile` of peers to the legs of a call (docs/media.md).
//!
//! A profile requires either RTP or SRTP. The media engine writes the first offer before all
//! callees are known. If any peer requires SRTP, that offer has keys, and they are removed for each
//! callee that does not need them. The engine is set to a callee's profile when that callee sends
//! SDP.

use callring_app::{Call, Dial, LegId, Source};
use callring_sip::dialog::DialogState;
use callring_sip::sdp::description::Description;

use super::state::State;
use crate::common::peer_table;
use crate::media::profile::{KeyExchange, Requirement, is_webrtc};
use crate::routing::Router;
use crate::routing::dialler::internal::is_internal_leg;
use crate::routing::peer_profiles::of_peer;
pub(super) use crate::routing::peer_profiles::{is_plain_exchange, of_callee};

/// Returns the SRTP requirement of the first offer, from which the offers to all callees are
/// derived.
pub(super) fn of_first_offer(router: &dyn Router) -> Requirement {
    // A UA without a profile gets `NoAddedKeys` exactly if some peer requires SRTP.
    match of_peer(router, None) {
        Requirement::NoAddedKeys => Requirement::AnyKeys,
        _ => Requirement::None,
    }
}

/// Returns the SRTP requirement of the UA at the end of a leg.
pub(super) fn of_leg<S>(
    router: &dyn Router,
    call: &Call<'_, S>,
    state: &State,
    id: LegId,
) -> Requirement {
    if router.media_profiles().is_none() {
        return Requirement::None;
    }
    let context = call.context();
    let Some(leg) = context.legs.leg(id) else {
        return Requirement::None;
    };
    if is_internal_leg(call, id) {
        return of_peer(router, None);
    }

    // `current_target` describes only the leg that is being dialled or is the callee now. An
    // outgoing leg from before a transfer had another target, and is identified by its source.
    let is_being_dialled = || {
        !state.answered
            && context
                .legs
                .root(id)
                .is_some_and(|root| state.is_callee(root))
    };
    let is_current = || {
        state.callee == Some(id) || leg.dialog().stage == DialogState::Early || is_being_dialled()
    };
    let flow = &leg.dialog().flow;
    if leg.is_outgoing() && is_current() {
        return of_callee(router, call, &state.current_target, Some(flow));
    }

    let user = context
        .user
        .filter(|(authenticated, _)| *authenticated == id);
    let source = Source {
        user: user.map(|(_, user)| user.as_str()),
        ..peer_table(call).source_of(flow)
    };
    of_peer(router, router.peer_from(source))
}

/// Adapts the engine's first offer to the callee of `dial`. `original` is the caller's SDP.
pub(super) fn adapt_offer<S>(
    router: &dyn Router,
    call: &Call<'_, S>,
    state: &State,
    dial: &Dial,
    original: &[u8],
    offer: String,
) -> String {
    if router.media_profiles().is_none() {
        return offer;
    }

    let requirement = of_callee(router, call, &state.current_target, dial.flow.as_deref());
    let mut sdp = Description::parse(&offer);
    let profile = requirement.profile(&Description::parse(original), &Description::parse(""));

    match profile {
        Some(profile) if !is_webrtc(&sdp) => {
            profile.restrict(&mut sdp);
            if profile.keys == KeyExchange::Sdes {
                add_missing_keys(call, &mut sdp);
            }
            sdp.to_string()
        }
        _ => offer,
    }
}

/// Adds a key to each stream without one. A redial needs that after a server with plain RTP,
/// because it repeats the SDP that this server was sent. The engine's own key follows in a new
/// offer once the call is answered.
fn add_missing_keys<S>(call: &Call<'_, S>, offer: &mut Description) {
    for (salt, stream) in (0..).step_by(3).zip(&mut offer.streams) {
        if stream.is_rtp() && stream.is_enabled() && stream.value("a=crypto:").is_none() {
            // Hexadecimal digits are valid base64, and 40 of them encode a key with its salt.
            let [first, second, third] = [0, 1, 2].map(|part| call.random(salt + part));
            let key = format!("{first:016x}{second:016x}{:08x}", third >> 32);
            let attribute = format!("a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:{key}");
            stream.lines.push(attribute);
        }
    }
}
