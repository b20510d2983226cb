//! Applies the `media_profile` of peers to the legs of a relayed call (docs/media.md).
//!
//! A profile requires either RTP or SRTP. The media engine writes the first offer before all
//! callees are known. If any peer requires SRTP, that offer has keys, and they are removed for each
//! callee that does not need them. The engine is set to a callee's profile when that callee sends
//! SDP.

use callring_app::{Call, Callee, Dial, Event, LegId, Method, Source};
use callring_base::flow::Flow;
use callring_sip::dialog::DialogState;
use callring_sip::sdp::description::Description;

use super::state::State;
use crate::common::peer_table;
use crate::dialler::internal::is_internal_leg;
use crate::dialler::router::Router;
use crate::media::commands::MediaProfile;
use crate::media::profile::{Requirement, is_webrtc};

/// Returns the SRTP requirement of a UA that belongs to this peer, or to none.
pub(super) fn of_peer(router: &dyn Router, peer: Option<&str>) -> Requirement {
    let Some(profiles) = router.media_profiles() else {
        return Requirement::None;
    };

    let is_srtp = |profile: &MediaProfile| *profile == MediaProfile::Srtp;
    match peer.and_then(|peer| profiles.get(peer)) {
        Some(MediaProfile::Rtp) => Requirement::Rtp,
        Some(MediaProfile::Srtp) => Requirement::Srtp,
        _ if profiles.values().any(is_srtp) => Requirement::NoAddedKeys,
        _ => Requirement::None,
    }
}

/// Returns the SRTP requirement of the first offer, from which the offers to all callees are
/// derived.
pub(super) fn of_first_offer(router: &dyn Router) -> Requirement {
    // A UA without a profile gets `NoAddedKeys` exactly if some peer requires SRTP.
    match of_peer(router, None) {
        Requirement::NoAddedKeys => Requirement::AnyKeys,
        _ => Requirement::None,
    }
}

/// Returns the SRTP requirement of the callee at `target`. A registered phone is identified by its
/// `flow`.
fn of_callee<S>(
    router: &dyn Router,
    call: &Call<'_, S>,
    target: &str,
    flow: Option<&Flow>,
) -> Requirement {
    let user = Callee::of(target).map(|callee| callee.user);
    let by_flow = || {
        router.peer_from(Source {
            user,
            ..peer_table(call).source_of(flow?)
        })
    };
    of_peer(router, router.peer_of(target).or_else(by_flow))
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

    let requirement = of_callee(router, call, &state.current_target, dial.way.as_deref());
    let mut sdp = Description::parse(&offer);
    let profile = requirement.profile(&Description::parse(original), &Description::parse(""));

    match profile {
        Some(profile) if !is_webrtc(&sdp) => {
            profile.restrict(&mut sdp);
            sdp.to_string()
        }
        _ => offer,
    }
}

/// Returns whether the event carries an offer or answer that permits unencrypted RTP.
pub(super) fn permits_plain_rtp(event: &Event) -> bool {
    let (Event::Request { message, .. }
    | Event::Response {
        message: Some(message),
        ..
    }
    | Event::Progress { message, .. }
    | Event::Ack { message }
    | Event::Redescribed { message }) = event
    else {
        return false;
    };

    let sdp = Description::parse(message.sdp());
    let is_plain = sdp
        .enabled()
        .any(|stream| stream.is_rtp() && !stream.protocol.contains("SAVP"));
    // The SDP in OPTIONS or in a failure response is neither an offer nor an answer.
    let is_failure = message.status().is_some_and(|status| status >= 300);
    is_plain && *message.method() != Method::Options && !is_failure
}
