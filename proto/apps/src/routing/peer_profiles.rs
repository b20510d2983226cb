//! Finds out whether the `media_profile` of a UA's peer requires RTP or SRTP (docs/media.md).

use callring_app::{Call, Callee, Event, Source};
use callring_base::flow::Flow;
use callring_sip::dialog::next_hop_of;

use super::router::Router;
use crate::common::peer_table;
use crate::media::commands::MediaProfile;
use crate::media::profile::{Requirement, negotiating_sdp, permits_plain_rtp};

/// Returns the SRTP requirement of a UA that belongs to this peer, or to none.
pub(crate) fn of_peer(router: &dyn Router, peer: Option<&str>) -> Requirement {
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

/// Returns the SRTP requirement of the callee at `target`. A registered phone is identified by its
/// `flow`.
pub(crate) fn of_callee<S>(
    router: &dyn Router,
    call: &Call<'_, S>,
    target: &str,
    flow: Option<&Flow>,
) -> Requirement {
    if router.media_profiles().is_none() {
        return Requirement::None;
    }

    let peers = peer_table(call);
    let by_address = || {
        let source = match flow {
            Some(flow) => peers.source_of(flow),
            None => peers.source(next_hop_of(target, &[]).address()?.ip()),
        };
        let user = Callee::of(target).map(|callee| callee.user);
        router.peer_from(Source { user, ..source })
    };
    of_peer(router, router.peer_of(target).or_else(by_address))
}

/// Returns whether the event carries an offer or answer that permits unencrypted RTP, on a leg that
/// is still in use.
pub(crate) fn is_plain_exchange<S>(call: &Call<'_, S>, event: &Event) -> bool {
    let leg = call.context().legs.leg(call.leg());
    let is_used = leg.is_some_and(|leg| !leg.is_ending() && !leg.is_cancelled());
    is_used && negotiating_sdp(event).is_some_and(permits_plain_rtp)
}
