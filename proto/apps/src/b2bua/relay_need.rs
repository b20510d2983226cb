//! Decides whether a party needs a media relay, from its addresses, its SDP and its peer.
//!
//! A wrong "yes" costs a detour through an engine, and a wrong "no" a call without audio. In doubt,
//! the answer is therefore yes.

use std::fmt;

use callring_app::internal_dialog::is_internal;
use callring_app::{Binding, Call, Event, Leg, LegId};
use callring_sip::sdp::description::Description;

use super::nat::{has_hidden_host, has_hidden_media, is_behind_nat};
use super::peer_profiles;
use super::relay_queue::{CalleeKind, Relayed};
use super::state::State;
use crate::media::commands::MediaProfile;
use crate::media::profile::{Requirement, is_webrtc, negotiating_sdp, profile_of, requires_srtp};
use crate::routing::Router;

/// Why a call needs the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    Nat,
    Browser,
    Profile,
    AddressFamily,
    HoldPrompt,
    Digits,
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nat => "a party is behind NAT",
            Self::Browser => "a party uses WebRTC",
            Self::Profile => "a party requires another media profile",
            Self::AddressFamily => "the parties have different address families",
            Self::HoldPrompt => "the route has a `hold` prompt",
            Self::Digits => "a party sends digits by INFO, which the other does not accept",
        })
    }
}

/// Returns the legs of the caller and of the callees that are ringing or have answered.
pub(super) fn parties<'a, S>(call: &Call<'a, S>, state: &State) -> Vec<(LegId, &'a Leg)> {
    let legs = call.context().legs;
    let redialled = state.redial.as_ref().and_then(|redial| redial.leg);
    let is_party = |id: LegId| {
        let dialled = legs.root(id).unwrap_or(id);
        id == state.caller
            || state.is_callee(id)
            || state.is_callee(dialled)
            || redialled == Some(dialled)
    };

    legs.legs()
        .filter(|(id, leg)| is_party(*id) && leg.ended().is_none())
        .collect()
}

/// Returns whether one of the [`parties`] belongs to a peer with this requirement.
pub(super) fn is_required(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    requirement: Requirement,
) -> bool {
    let state = &call.state.b2bua;
    router.media_profiles().is_some()
        && parties(call, state)
            .into_iter()
            .any(|(id, _)| peer_profiles::of_leg(router, call, state, id) == requirement)
}

/// Returns what the caller needs with any callee.
pub(super) fn of_caller(router: &dyn Router, call: &Call<'_, Relayed>) -> Option<Need> {
    let state = &call.state.b2bua;
    let dialog = call.context().legs.leg(state.caller)?.dialog();

    if peer_profiles::of_leg(router, call, state, state.caller) == Requirement::Srtp {
        Some(Need::Profile)
    } else if profile_of(dialog) == MediaProfile::Webrtc {
        Some(Need::Browser)
    } else {
        is_behind_nat(dialog).then_some(Need::Nat)
    }
}

/// Returns what the server at `target` needs in order to accept `offer`.
pub(super) fn of_server(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    target: &str,
    offer: &[u8],
) -> Option<Need> {
    let requirement = peer_profiles::of_callee(router, call, target, None);
    of_callee(CalleeKind::of(None, target), requirement, offer)
}

/// Returns what a binding of the current target needs in order to accept `offer`.
pub(super) fn of_binding(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    binding: &Binding,
    offer: &[u8],
) -> Option<Need> {
    let target = &call.state.b2bua.current_target;
    let requirement = peer_profiles::of_callee(router, call, target, Some(&binding.flow));
    let kind = CalleeKind::of(Some(&binding.flow), &binding.uri);

    of_callee(kind, requirement, offer)
        .or_else(|| has_hidden_host(&binding.uri, &binding.flow).then_some(Need::Nat))
}

fn of_callee(kind: CalleeKind, requirement: Requirement, offer: &[u8]) -> Option<Need> {
    match requirement {
        _ if kind.is_browser => Some(Need::Browser),
        Requirement::Srtp => Some(Need::Profile),
        Requirement::Rtp if requires_srtp(&Description::parse(offer)) => Some(Need::Profile),
        _ => kind.differs_from(offer).then_some(Need::AddressFamily),
    }
}

/// Returns the need that the offer or answer in an event reveals. The caller's first offer is
/// examined only when a target is dialled, so that a rejected call never reaches an engine.
pub(super) fn of_event(
    router: &dyn Router,
    call: &Call<'_, Relayed>,
    event: &Event,
) -> Option<Need> {
    let dialog = call.context().legs.leg(call.leg())?.dialog();
    // An SRTP stream cannot change its path, because the engine lacks its rollover counter.
    if super::relay_tones::undeliverable_digit(call, event).is_some() {
        return (profile_of(dialog) == MediaProfile::Rtp).then_some(Need::Digits);
    }

    let sdp = negotiating_sdp(event)?;
    let parties = parties(call, &call.state.b2bua);

    if matches!(event, Event::Request { initial: true, .. }) {
        // Over an internal dialog, a party of another call takes the place of one of ours.
        let differs = |(_, leg): &(LegId, &Leg)| {
            !leg.dialog().session.remote.is_empty()
                && profile_of(leg.dialog()) != profile_of(dialog)
        };
        return (is_internal(&dialog.flow) && parties.iter().any(differs)).then_some(Need::Profile);
    }
    if parties.iter().all(|(id, _)| *id != call.leg()) {
        return None;
    }

    let description = Description::parse(sdp);
    if is_webrtc(&description) {
        Some(Need::Browser)
    } else if is_required(router, call, Requirement::Srtp)
        || (requires_srtp(&description) && is_required(router, call, Requirement::Rtp))
    {
        Some(Need::Profile)
    } else {
        has_hidden_media(sdp, &dialog.flow).then_some(Need::Nat)
    }
}
