//! Applies `media_profile = "srtp"` to an application's legs (docs/media.md): such a peer is
//! offered SRTP, and its own SDP must not permit plain RTP.

use callring_app::{Event, LegId, Reply};

use super::dialing::Fork;
use super::legs::Legs;
use super::party::PartyId;
use crate::media::commands::MediaProfile;
use crate::media::profile::Requirement;
use crate::routing::dialler::internal::is_internal_leg;
use crate::routing::peer_profiles::{is_plain_exchange, of_callee, of_peer};

/// Returns the profile to offer to an endpoint that would otherwise get `profile`.
pub(super) fn at_least(profile: MediaProfile, requires_srtp: bool) -> MediaProfile {
    match profile {
        MediaProfile::Rtp if requires_srtp => MediaProfile::Srtp,
        profile => profile,
    }
}

/// Returns whether a fork of the party goes to a peer that requires SRTP.
pub(super) fn fork_requires_srtp(legs: &Legs<'_>, party_id: PartyId, fork: &Fork) -> bool {
    let party = &legs.parties[party_id];
    let Some(dialing) = &party.dialing else {
        return false;
    };

    let flow = match (&fork.binding, fork.leg) {
        (Some(binding), _) => Some(&binding.flow),
        (None, leg) => {
            let leg = leg.and_then(|leg| legs.call.context().legs.leg(leg));
            leg.map(|leg| &leg.dialog().flow)
        }
    };
    party.current_internal_target().is_none()
        && of_callee(legs.router, &legs.call, &dialing.target, flow) == Requirement::Srtp
}

/// Returns whether the endpoint of an incoming or answered leg belongs to a peer that requires
/// SRTP.
pub(super) fn leg_requires_srtp(legs: &mut Legs<'_>, leg: LegId) -> bool {
    let router = legs.router;
    if router.media_profiles().is_none() || is_internal_leg(&legs.call, leg) {
        return false;
    }

    let call = legs.call.at(leg);
    let party = legs
        .parties
        .by_leg(leg)
        .map(|party_id| &legs.parties[party_id]);
    let recorded = party.and_then(|party| party.cdr.peer.as_deref());
    let requirement = match (party, call.open_invite()) {
        _ if recorded.is_some() => of_peer(router, recorded),
        (Some(party), _) if !party.cdr.incoming => {
            let user = router.user_at(&party.cdr.to);
            let target =
                user.map_or_else(|| party.cdr.to.clone(), |user| format!("registered:{user}"));
            of_callee(router, &call, &target, Some(&call.dialog().flow))
        }
        (None, Some((_, invite))) => of_peer(router, router.caller(&invite, call.source())),
        _ => Requirement::None,
    };
    requirement == Requirement::Srtp
}

/// Rejects a request with SDP that permits plain RTP if its sender requires SRTP, and ends the leg
/// after such a response or ACK. Returns whether it has consumed the event.
pub(super) fn refuse_plain_rtp(legs: &mut Legs<'_>, event: &Event) -> bool {
    if legs.router.media_profiles().is_none() || !is_plain_exchange(&legs.call, event) {
        return false;
    }

    let leg = legs.call.leg();
    let dialled = legs.call.dialled();
    let fork = legs.parties.find_fork(|fork| fork.leg == Some(dialled));
    let requires_srtp = match &fork {
        Some((party_id, fork)) => fork_requires_srtp(legs, *party_id, fork),
        None => leg_requires_srtp(legs, leg),
    };
    if !requires_srtp {
        return false;
    }

    legs.warn(
        "it permits unencrypted RTP",
        "SDP of a peer with media_profile = \"srtp\" was rejected",
    );
    if let Event::Request { id, .. } = event {
        legs.call.respond(*id, Reply::new(488));
    } else if let Some((_, fork)) = fork {
        legs.call.hang_up();
        legs.call.at(dialled).hang_up();
        legs.on_fork_failed(fork.line, Some(488));
    } else if let Some(party_id) = legs.parties.by_leg(leg) {
        legs.hang_up(party_id);
    }
    true
}
