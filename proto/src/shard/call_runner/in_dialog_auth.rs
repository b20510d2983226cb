//! Authenticates in-dialog requests that arrive from a new address (FLOWS.md F2.2).
//!
//! Tags can be sniffed, and such a request would redirect the call. It may end the call, but
//! changes nothing else until its sender has authenticated as the original UA did. An
//! unauthenticated UA is pinned to its address for as long as that address responds.

use crate::shard::auth::{OldAddress, PinProbes};
use crate::shard::call_state::ActiveCall;
use crate::shard::context::ShardContext;
use callring_base::flow::{Flow, Transport};
use callring_base::ids::CallId;
use callring_base::quota::SourcePinning;
use callring_base::time::Instant;
use callring_sip::dialog::next_hop_of;
use callring_sip::digest::AuthResult;
use callring_sip::message::Message;

/// Borrows what is needed to check the sender of a call's in-dialog requests.
pub(crate) struct InDialogAuth<'a> {
    pub(crate) key: CallId,
    pub(crate) call: &'a ActiveCall,
    pub(crate) pins: &'a mut PinProbes,
    pub(crate) cx: &'a mut ShardContext,
}

impl InDialogAuth<'_> {
    /// Returns whether an in-dialog request comes from the leg's UA. If not, it has been rejected,
    /// challenged, dropped or buffered.
    pub(crate) fn verify_sender(&mut self, request: &Message, flow: &Flow, now: Instant) -> bool {
        let id = self.call.sip.leg_of(request);
        let Some(leg) = self.call.sip.leg(id) else {
            return true;
        };

        let known = &leg.dialog().flow;
        if known == flow {
            return true;
        }
        // It will get a 481. Its leg has gone, so it must not be compared with the remaining leg's
        // UA.
        if self.call.lingering.is_some() && !leg.dialog().matches(request) {
            return true;
        }

        if !has_same_tls_identity(known, flow) {
            return reject(self.cx, request, flow);
        }
        if is_same_source(known, flow) {
            return true;
        }
        if self.cx.sources.is_banned(flow, now) {
            return false; // a banned source may only continue its own calls
        }

        if let Some((_, user)) = self.call.user.as_deref().filter(|(leg, _)| *leg == id) {
            return authenticates_as(self.cx, user, request, flow);
        }

        match pin_of(self.cx, known, flow) {
            Some(SourcePinning::None) => true,
            None => reject(self.cx, request, flow),
            Some(SourcePinning::Source) => {
                let old = self.check_old_address(request, flow, now);
                if old == OldAddress::Responsive {
                    self.cx.reject(request, flow, 403, "pinned");
                }
                old == OldAddress::Silent
            }
        }
    }

    /// Like `verify_sender`, for messages that cannot be rejected or challenged but can redirect
    /// traffic. A retransmission redirects responses, and an ACK with SDP redirects media.
    pub(crate) fn may_redirect(&mut self, request: &Message, flow: &Flow, now: Instant) -> bool {
        let leg = self.call.sip.leg(self.call.sip.leg_of(request));
        let Some(known) = leg.map(|leg| &leg.dialog().flow) else {
            return true;
        };
        is_same_source(known, flow)
            || self.cx.apps.granted().is_none()
            || pin_of(self.cx, known, flow) == Some(SourcePinning::None)
            || self.check_old_address(request, flow, now) == OldAddress::Silent
    }

    /// Determines whether the leg's UA has left its old address for that of `flow`.
    fn check_old_address(&mut self, request: &Message, flow: &Flow, now: Instant) -> OldAddress {
        let id = self.call.sip.leg_of(request);
        let Some(leg) = self.call.sip.leg(id) else {
            return OldAddress::Silent;
        };

        // A proxy that did not record-route may have delivered the initial INVITE.
        let dialog = leg.dialog();
        let next_hop = next_hop_of(&dialog.remote_target, &dialog.route_set).address();
        let is_next_hop = next_hop
            .is_some_and(|address| address.ip().to_canonical() == flow.remote.ip().to_canonical());

        let is_gone = leg.is_disconnected()
            || leg.ended().is_some()
            || self.cx.node.is_connection_lost(&dialog.flow);
        if is_gone || (is_next_hop && !is_downgrade(&dialog.flow, flow)) {
            return OldAddress::Silent;
        }

        self.pins.probe_old_address(
            &mut self.cx.sender(),
            (self.key, id),
            dialog,
            request,
            flow,
            now,
        )
    }
}

/// Returns whether `flow` is a transport downgrade. UAs switch between UDP and TCP by message size,
/// but never from TLS to UDP.
fn is_downgrade(known: &Flow, flow: &Flow) -> bool {
    !flow.is_stream() && !matches!(known.transport(), Transport::Udp | Transport::Tcp)
}

pub(super) fn is_same_source(known: &Flow, flow: &Flow) -> bool {
    known.remote.ip().to_canonical() == flow.remote.ip().to_canonical()
        && !is_downgrade(known, flow)
}

/// Returns the pinning rule for a move from `known` to `flow`, or `None` if it leaves a peer's
/// addresses.
fn pin_of(cx: &ShardContext, known: &Flow, flow: &Flow) -> Option<SourcePinning> {
    let quotas = cx.apps.granted();
    let Some(peer) = cx.peer_of(known) else {
        let index = cx.transport.listener_like(known).unwrap_or_default();
        let pinned = quotas.is_some_and(|quotas| !quotas.unpinned.contains(&index));
        return Some(if pinned {
            SourcePinning::Source
        } else {
            SourcePinning::None
        });
    };

    let pin = quotas
        .iter()
        .flat_map(|quotas| &quotas.pins)
        .find(|(name, _)| name == peer)
        .map(|(_, pin)| *pin);
    if cx.peer_of(flow) == Some(peer) {
        pin.or(Some(SourcePinning::None))
    } else {
        pin.filter(|pin| *pin == SourcePinning::None)
    }
}

/// Rejects an unverified request with 403. Always returns false.
fn reject(cx: &mut ShardContext, request: &Message, flow: &Flow) -> bool {
    cx.reject(request, flow, 403, "not_proven");
    false
}

/// Returns whether `request` is authenticated as `user`. If not, it has been challenged or
/// deferred.
fn authenticates_as(cx: &mut ShardContext, user: &str, request: &Message, flow: &Flow) -> bool {
    if !cx.authenticator().ensure_credentials(request, flow) {
        return false;
    }

    let (auth, name) = cx.authenticator().authenticate(request, flow);
    if name.as_deref() == Some(user) {
        return true;
    }

    // Another user's valid credentials count as wrong.
    let auth = match auth {
        AuthResult::Known { user, .. } => AuthResult::Wrong { user },
        auth => auth,
    };
    !cx.authenticator().challenge(request, flow, &auth)
}

/// Returns whether the certificate on `flow` has a name in common with that on `known`, if `known`
/// had one. Outbound connections are already verified.
pub(super) fn has_same_tls_identity(known: &Flow, flow: &Flow) -> bool {
    let names = |flow: &Flow| {
        let connection = flow.connection.clone();
        connection.map_or_else(Vec::new, |connection| connection.proven.tls_names.clone())
    };
    let known_names = names(known);
    if known_names.is_empty() || known.is_ours() || flow.is_ours() {
        return true;
    }

    let is_known = |name: &String| {
        known_names
            .iter()
            .any(|known| known.eq_ignore_ascii_case(name))
    };
    names(flow).iter().any(is_known)
}
