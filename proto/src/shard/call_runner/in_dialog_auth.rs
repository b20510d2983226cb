//! Authenticates in-dialog requests that arrive from a new address (FLOWS.md F2.2).
//!
//! An attacker can sniff a dialog's tags, and could then redirect the call with a request of its
//! own. A request from a new address may therefore end the call, but changes nothing else until its
//! sender has authenticated as the original UA did: with a certificate for the same name, with the
//! same user's password, or from the same peer.
//!
//! A UA that did not authenticate may be *pinned* to its address. A request from elsewhere then
//! waits while [`PinProbes`] probes the old address, and is rejected if that address responds.
//!
//! In this file, `flow` is the flow on which the request has arrived.

use crate::shard::auth::{LookupStatus, OldAddress, PinProbes};
use crate::shard::call_state::ActiveCall;
use crate::shard::context::ShardContext;
use callring_base::flow::{Flow, Transport};
use callring_base::ids::CallId;
use callring_base::quota::SourcePinning;
use callring_base::time::Instant;
use callring_sip::dialog::next_hop_of;
use callring_sip::digest::AuthResult;
use callring_sip::message::Message;

/// What the check of its sender has done with an in-dialog request.
#[must_use]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SenderCheck {
    /// The request may be passed to the SIP layer. No response has been sent.
    Accepted,
    /// The request was rejected with 403, or with 503 if the user directory has failed.
    Rejected,
    /// The request was challenged with 401.
    Challenged,
    /// A user lookup or a probe of the old address must finish first. The request is redelivered
    /// then, or has to be retransmitted if there was no room to buffer it.
    Deferred,
    /// The request was discarded without a response, because its source is banned.
    Dropped,
}

/// Whether a UA that has not authenticated with a password may continue from a new address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressChange {
    /// The UA is not pinned, or has moved between the addresses of a peer without a pinning rule.
    Allowed,
    /// The UA is pinned, so its old address must have stopped responding.
    IfOldAddressSilent,
    /// The UA is a peer, and the new address is not one of that peer's.
    Forbidden,
}

/// Borrows what is needed to check the sender of a call's in-dialog requests.
pub(crate) struct InDialogAuth<'a> {
    pub(crate) key: CallId,
    pub(crate) call: &'a ActiveCall,
    pub(crate) pin_probes: &'a mut PinProbes,
    pub(crate) cx: &'a mut ShardContext,
}

impl InDialogAuth<'_> {
    /// Checks that a new in-dialog request comes from the leg's UA, and sends the rejection or
    /// challenge if one is due.
    pub(crate) fn verify_sender(
        &mut self,
        request: &Message,
        flow: &Flow,
        now: Instant,
    ) -> SenderCheck {
        // `leg_of` falls back to the call's first leg, so this lookup does not fail.
        let id = self.call.sip.leg_of(request);
        let Some(leg) = self.call.sip.leg(id) else {
            return SenderCheck::Accepted;
        };

        let dialog_flow = &leg.dialog().flow;
        if dialog_flow == flow {
            return SenderCheck::Accepted;
        }

        // A lingering call may outlive its legs. If the request's leg has gone, `leg` belongs to
        // another UA and must not be compared with the sender. The SIP layer responds with 481.
        if self.call.lingering.is_some() && !leg.dialog().matches(request) {
            return SenderCheck::Accepted;
        }

        if !has_same_tls_identity(dialog_flow, flow) {
            return reject_unproven(self.cx, request, flow);
        }
        if is_same_source(dialog_flow, flow) {
            return SenderCheck::Accepted;
        }

        // A banned source may continue its own calls, which the checks above have accepted.
        if self.cx.admission_state.is_banned(flow, now) {
            return SenderCheck::Dropped;
        }

        if let Some((user_leg, user)) = self.call.user.as_deref()
            && *user_leg == id
        {
            return require_user(self.cx, user, request, flow);
        }

        match address_change(self.cx, dialog_flow, flow) {
            AddressChange::Allowed => SenderCheck::Accepted,
            AddressChange::Forbidden => reject_unproven(self.cx, request, flow),
            AddressChange::IfOldAddressSilent => match self.check_old_address(request, flow, now) {
                OldAddress::Silent => SenderCheck::Accepted,
                OldAddress::Probing => SenderCheck::Deferred,
                OldAddress::Responsive => {
                    self.cx.reject(request, flow, 403, "pinned");
                    SenderCheck::Rejected
                }
            },
        }
    }

    /// Checks the sender of a request that cannot be rejected or challenged but can redirect
    /// traffic. A retransmission redirects responses, and an ACK with SDP redirects media.
    ///
    /// Returns whether the request may be passed to the SIP layer. No response is sent, but the
    /// request may start a probe of the old address and be buffered until that has finished.
    pub(crate) fn verify_redirect(&mut self, request: &Message, flow: &Flow, now: Instant) -> bool {
        // As in `verify_sender`, this lookup does not fail.
        let Some(leg) = self.call.sip.leg(self.call.sip.leg_of(request)) else {
            return true;
        };

        // Pinning is configured as part of the quotas.
        let dialog_flow = &leg.dialog().flow;
        if is_same_source(dialog_flow, flow) || self.cx.quotas().is_none() {
            return true;
        }

        match address_change(self.cx, dialog_flow, flow) {
            AddressChange::Allowed => true,
            AddressChange::IfOldAddressSilent | AddressChange::Forbidden => {
                self.check_old_address(request, flow, now) == OldAddress::Silent
            }
        }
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

        self.pin_probes.probe_old_address(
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
fn is_downgrade(dialog_flow: &Flow, flow: &Flow) -> bool {
    !flow.is_stream() && !matches!(dialog_flow.transport(), Transport::Udp | Transport::Tcp)
}

/// Returns whether both flows have the same remote IP address, and `flow` is not a downgrade.
pub(super) fn is_same_source(dialog_flow: &Flow, flow: &Flow) -> bool {
    dialog_flow.remote.ip().to_canonical() == flow.remote.ip().to_canonical()
        && !is_downgrade(dialog_flow, flow)
}

/// Returns the rule for a UA that moves from `dialog_flow` to `flow`. It is configured per peer
/// and, for other UAs, per listener.
fn address_change(cx: &ShardContext, dialog_flow: &Flow, flow: &Flow) -> AddressChange {
    let quotas = cx.quotas();
    let Some(peer) = cx.peer_of(dialog_flow) else {
        let listener = cx.transport.equivalent_listener(dialog_flow);
        let listener = cx.transport.position(listener).unwrap_or_default();
        let is_pinned = quotas.is_some_and(|quotas| !quotas.unpinned.contains(&listener));
        return if is_pinned {
            AddressChange::IfOldAddressSilent
        } else {
            AddressChange::Allowed
        };
    };

    let configured = quotas
        .iter()
        .flat_map(|quotas| &quotas.pins)
        .find(|(name, _)| name == peer)
        .map(|(_, pinning)| *pinning);
    let is_same_peer = cx.peer_of(flow) == Some(peer);
    match configured {
        // The operator has turned pinning off for this peer.
        Some(SourcePinning::None) => AddressChange::Allowed,
        _ if !is_same_peer => AddressChange::Forbidden,
        Some(SourcePinning::Source) => AddressChange::IfOldAddressSilent,
        None => AddressChange::Allowed,
    }
}

/// Responds with 403 to a sender that cannot prove that it is the leg's UA.
fn reject_unproven(cx: &mut ShardContext, request: &Message, flow: &Flow) -> SenderCheck {
    cx.reject(request, flow, 403, "not_proven");
    SenderCheck::Rejected
}

/// Accepts `request` if it is authenticated as `user`, and otherwise challenges or rejects it.
fn require_user(cx: &mut ShardContext, user: &str, request: &Message, flow: &Flow) -> SenderCheck {
    match cx.authenticator().look_up_user_or_reject(request, flow) {
        LookupStatus::Ready => {}
        LookupStatus::Pending => return SenderCheck::Deferred,
        LookupStatus::Failed | LookupStatus::Blocked => return SenderCheck::Rejected,
    }

    let (auth, name) = cx.authenticator().authenticate(request, flow);
    if name.as_deref() == Some(user) {
        return SenderCheck::Accepted;
    }

    // Another user's valid credentials count as wrong.
    let auth = match auth {
        AuthResult::Known { user, .. } => AuthResult::Wrong { user },
        auth => auth,
    };
    if cx.authenticator().challenge(request, flow, &auth) {
        SenderCheck::Challenged
    } else {
        // This member has no realm in which to challenge the request, as when it has taken the call
        // over from a member with another configuration. The sender cannot prove its identity here.
        reject_unproven(cx, request, flow)
    }
}

/// Returns whether the certificate on `flow` has a name in common with the certificate on
/// `dialog_flow`. This is not required if `dialog_flow` had no certificate, or if either is an
/// outbound connection (`is_ours`), which is already verified.
pub(super) fn has_same_tls_identity(dialog_flow: &Flow, flow: &Flow) -> bool {
    let names = |flow: &Flow| {
        let connection = flow.connection.clone();
        connection.map_or_else(Vec::new, |connection| connection.proven.tls_names.clone())
    };
    let dialog_names = names(dialog_flow);
    if dialog_names.is_empty() || dialog_flow.is_ours() || flow.is_ours() {
        return true;
    }

    let is_dialog_name = |name: &String| {
        dialog_names
            .iter()
            .any(|dialog_name| dialog_name.eq_ignore_ascii_case(name))
    };
    names(flow).iter().any(is_dialog_name)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use callring_testkit::{CALLER, MS, SECOND, USERS, World, authorization, request};

    const NEEDS_AUTH: &str = "X-Turned-Away: 401\nX-App: porter\n";
    /// An address in another network.
    const ELSEWHERE: &str = "198.51.100.7:5070";

    #[test]
    fn successor_that_cannot_challenge_rejects_a_new_address() {
        // Only the first member has a realm.
        let is_first = Cell::new(true);
        let mut world = World::with_apps(3, |apps| {
            if is_first.replace(false) {
                apps
            } else {
                apps.users(Arc::default())
            }
        });

        world.send(0, "INVITE", "a", 1, "i1", NEEDS_AUTH);
        assert_eq!(world.advance(20 * MS), "401 INVITE");
        let field = authorization(world.last(), "INVITE", USERS[0]);
        world.send(0, "INVITE", "a", 2, "i2", &format!("{NEEDS_AUTH}{field}"));
        assert_eq!(world.advance(100 * MS), "200 INVITE");
        let tag = world.tag_line();
        world.send(0, "ACK", "a", 2, "k", &tag);
        world.advance(SECOND);
        world.kill(0);
        world.advance(5 * SECOND);

        let mut info = |remote: &str, branch: &str, cseq| {
            let info = request("INFO", "a", cseq, branch, &tag);
            world.packet_from(remote, 1, info.sent_by(remote).bytes());
            world.advance(3 * SECOND)
        };
        assert_eq!(info(CALLER, "n1", 3), "200 INFO");
        assert_eq!(info(ELSEWHERE, "n2", 4), "403 INFO");
        assert_eq!(info(CALLER, "n3", 4), "200 INFO");
    }
}
