//! Sends a call's requests: its own, such as ACK, PRACK, NOTIFY, refreshes and BYE, and those of
//! its application. Each request waits until the CSeq lease covers it. The application's requests
//! also wait while an offer is outstanding.
//!
//! The *lease* is a block of CSeq numbers that is replicated in advance (PROTOCOL.md rule 23). A
//! successor continues above it, so it never reuses a number that this owner may have sent. A leg
//! *owes* a request if its SIP state requires one that has not been sent.
//! [`RequestSender::send_due`] sends one such request at a time, in a fixed order of priority.

use std::net::SocketAddr;

use callring_app::{InDialogRequest, PeerRules};
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_sip::call::{PendingLeg, SipCall};
use callring_sip::dialog::body::find_sdp;
use callring_sip::dialog::next_hop;
use callring_sip::effect::{EndCause, LegId, Outgoing};
use callring_sip::leg::{CallError, DialState, Egress, Leg, OwedRequest};
use callring_sip::method::Method;

use crate::io::Step;
use crate::shard::call_state::DeferredRequest;
use crate::shard::context::ShardContext;

/// The retry delay for a request whose CSeq number is not leased yet.
const LEASE_WAIT: Duration = Duration::from_millis(50);

/// How long a request may be deferred. Two legs can each wait on the other's offer, and the timeout
/// fails both.
pub(super) const DEFER_TIMEOUT: Duration = Duration::from_secs(4);

/// Borrows the part of a call that is needed to send its in-dialog requests.
pub(super) struct RequestSender<'a> {
    pub(super) key: CallId,
    pub(super) sip: &'a mut SipCall,
    /// The peer that each leg came from or was dialled to.
    pub(super) peers: &'a [(LegId, String)],
    pub(super) deferred: &'a mut Vec<DeferredRequest>,
    /// Local CSeq numbers start above this. It is 0 until the call is taken over.
    pub(super) cseq_floor: u32,
    pub(super) cx: &'a mut ShardContext,
}

impl RequestSender<'_> {
    /// Sends the next request that is due. Returns whether there was one.
    pub(super) fn send_due(&mut self, now: Instant) -> bool {
        if let Some(id) = self.sip.find(Leg::owes_ack)
            && let Some(leg) = self.sip.leg_mut(id)
        {
            let flows = self.cx.flows(self.key);
            let out_flow = flows
                .flow_for_other_transport(leg.dialog())
                .or_else(|| leg.resolved_flow().cloned());
            leg.send_acks(out_flow.as_ref());
            return true;
        }

        self.send_auth_retry(now)
            || self.send_prack(now)
            || self.send_notify(now)
            || self.send_deferred(now)
            || self.send_refresh(now)
            || self.send_invite(now)
    }

    /// Returns the oldest leg that owes this request, if the lease allows it. Otherwise postpones
    /// the request.
    #[inline]
    fn next_sendable(&mut self, request: OwedRequest, now: Instant) -> Option<LegId> {
        let id = self.sip.find(|leg| leg.owes(request, now))?;
        if self.lease_allows(id) {
            return Some(id);
        }

        if let Some(leg) = self.sip.leg_mut(id) {
            leg.delay_owed(request, now + LEASE_WAIT);
        }
        None
    }

    /// Resends a challenged request with credentials. It precedes other requests.
    fn send_auth_retry(&mut self, now: Instant) -> bool {
        let Some(id) = self.sip.find(|leg| leg.owes(OwedRequest::AuthRetry, now)) else {
            return false;
        };

        let ended = |leg: &Leg| leg.ended().is_some();
        // A BYE does not wait for the lease (PROTOCOL.md rule 23).
        let is_bye = self.sip.leg(id).is_some_and(ended);
        if !is_bye && !self.lease_allows(id) {
            if let Some(leg) = self.sip.leg_mut(id) {
                leg.delay_owed(OwedRequest::AuthRetry, now + LEASE_WAIT);
            }
            return false;
        }

        let Some(egress) = self.invite_egress(id) else {
            return false;
        };
        let sent = self
            .sip
            .leg_mut(id)
            .map(|leg| leg.send_owed(OwedRequest::AuthRetry, egress, now));
        if let Some(Err(error)) = sent {
            let key = self.key;
            tracing::warn!(?key, %error, "cannot resend a request with credentials");
        }
        true
    }

    fn send_prack(&mut self, now: Instant) -> bool {
        let next = self.next_sendable(OwedRequest::Prack, now);
        let Some((id, egress)) = next.and_then(|id| Some((id, self.egress(id)?))) else {
            return false;
        };

        let sent = self
            .sip
            .leg_mut(id)
            .map(|leg| leg.send_owed(OwedRequest::Prack, egress, now));
        if let Some(Err(error)) = sent {
            tracing::warn!(
                key = ?self.key,
                %error,
                "cannot send a PRACK; the endpoint will retransmit its response"
            );
        }
        true
    }

    fn send_notify(&mut self, now: Instant) -> bool {
        let next = self.next_sendable(OwedRequest::Notify, now);
        let Some((id, egress)) = next.and_then(|id| Some((id, self.egress(id)?))) else {
            return false;
        };

        let leg = self.sip.leg_mut(id);
        if let Some(Err(error)) = leg.map(|leg| leg.send_owed(OwedRequest::Notify, egress, now)) {
            let key = self.key;
            tracing::warn!(?key, %error, "cannot send a NOTIFY; the subscriber misses this update");
        }
        true
    }

    /// Retries deferred requests. Returns whether any left the queue.
    fn send_deferred(&mut self, now: Instant) -> bool {
        let before = self.deferred.len();
        if before == 0 {
            return false;
        }
        self.retry_deferred(now);
        self.deferred.len() < before
    }

    /// Sends a session or target refresh.
    fn send_refresh(&mut self, now: Instant) -> bool {
        let next = self.next_sendable(OwedRequest::Refresh, now);
        let Some((id, egress)) = next.and_then(|id| Some((id, self.invite_egress(id)?))) else {
            return false;
        };

        let Some(leg) = self.sip.leg_mut(id) else {
            return false;
        };
        let sent = leg.send_owed(OwedRequest::Refresh, egress, now);
        if let Err(error) = &sent {
            tracing::warn!(key = ?self.key, %error, "cannot send a session or target refresh");
        }
        sent.is_ok()
    }

    /// Sends an INVITE that waited for its target, or retries one after a recoverable failure.
    fn send_invite(&mut self, now: Instant) -> bool {
        // An INVITE that keeps its CSeq, as at the next DNS target, needs no lease.
        let has_cseq = |leg: &Leg| {
            leg.owes(OwedRequest::Invite, now)
                && !leg.dial_state().is_some_and(DialState::needs_new_cseq)
        };
        let next = self
            .sip
            .find(has_cseq)
            .or_else(|| self.next_sendable(OwedRequest::Invite, now));
        let Some(id) = next else {
            return false;
        };

        // A retry, as after a challenge, continues an attempt that the server has admitted.
        if let Some(leg) = self.sip.leg_mut(id)
            && let Some(dial) = leg.dial_state().filter(|dial| !dial.needs_new_cseq())
            && let Some(target) = dial.target()
            && self.cx.peers.is_overloaded(target.address)
            && !dial.is_emergency()
        {
            tracing::info!(key = ?self.key, %target, "skipping a target during its Retry-After");
            self.cx.trace_warning(
                self.key,
                format!("it skipped {target} during the Retry-After of its 503"),
            );
            leg.skip_target();
            return true;
        }

        let key = self.key;
        let egress = self.dial_egress(id);
        let Some(leg) = self.sip.leg_mut(id) else {
            return false;
        };

        let sent = match egress {
            Some(egress) => leg.send_owed(OwedRequest::Invite, egress, now),
            None => {
                leg.end_early_fork(EndCause::Rejected);
                Err(CallError::NoAddress(leg.dialog().remote_target.clone()))
            }
        };

        if let Err(error) = sent {
            tracing::warn!(?key, %error, "cannot send an INVITE; the leg ends");
            self.cx
                .trace_warning(key, format!("it cannot send an INVITE: {error}"));
        }
        true
    }

    pub(super) fn send_bye(&mut self) -> bool {
        let next = self.sip.find(Leg::owes_bye);
        let Some((id, egress)) = next.and_then(|id| Some((id, self.egress(id)?))) else {
            return false;
        };

        let Some(leg) = self.sip.leg_mut(id) else {
            return false;
        };
        if let Some(what) = leg.missed_message().map(str::to_owned) {
            let remote = leg.dialog().flow.remote;
            self.cx.trace_step(self.key, Step::Missed { remote, what });
        }

        match leg.bye(egress) {
            Ok(()) => true,
            Err(error) => {
                tracing::warn!(
                    key = ?self.key,
                    %error,
                    "cannot send a BYE; the call ends without notifying the endpoint"
                );
                // The call has still ended, and its record must show that.
                error != CallError::Ended
            }
        }
    }

    // ---- the application's requests ----

    /// Sends an application's request, or defers it until `until` at the latest. `mark` is the
    /// number by which the application recognises the response.
    pub(super) fn send_app_request(
        &mut self,
        id: LegId,
        mark: u32,
        request: InDialogRequest,
        until: Instant,
        now: Instant,
    ) -> Result<(), CallError> {
        let body = request.body.as_ref();
        let has_sdp = body.is_some_and(|(kind, body)| find_sdp(kind, body).is_some());
        let leg = self.sip.leg(id).ok_or(CallError::Ended)?;
        let is_busy = !leg.may_request(&request.method, has_sdp);

        // A request must not overtake one that has waited for the lease.
        let is_behind = self
            .deferred
            .iter()
            .any(|deferred| deferred.retry_at.is_some());
        if is_busy || is_behind || !self.lease_allows(id) {
            // An offer is outstanding, or the CSeq number is not leased yet (PROTOCOL.md rule 23).
            self.deferred.push(DeferredRequest {
                leg: id,
                mark,
                request,
                until,
                retry_at: (!is_busy).then(|| now + LEASE_WAIT),
            });
            return Ok(());
        }

        let egress = if request.method == Method::Invite {
            self.invite_egress(id)
        } else {
            self.egress(id)
        };
        let egress = egress.ok_or(CallError::Ended)?;

        let leg = self.sip.leg_mut(id).ok_or(CallError::Ended)?;
        let body = body.map(|(kind, body)| (kind.as_str(), body.as_ref()));
        let sent = leg.request(request.method, &request.headers, body, mark, egress);
        sent.map(drop)
    }

    /// Retries the requests that waited for the lease or for an SDP answer.
    pub(super) fn retry_deferred(&mut self, now: Instant) {
        for deferred in std::mem::take(self.deferred) {
            if let Err(error) = self.send_app_request(
                deferred.leg,
                deferred.mark,
                deferred.request,
                deferred.until,
                now,
            ) {
                tracing::debug!(key = ?self.key, %error, "cannot send a deferred request");
            }
        }
    }

    /// Resends the previous owner's requests, whose responses would go to its address.
    pub(super) fn resend_requests(&mut self, pending: &PendingLeg) {
        for request in &pending.sent_requests {
            let Some(egress) = self.egress(pending.id) else {
                continue;
            };

            // The previous owner's digest state is not replicated. If we have a login for the
            // recipient, the request is therefore sent without credentials, to be challenged again
            // (SIP.md S4).
            let leg = self.sip.leg(pending.id);
            let to = leg
                .and_then(|leg| next_hop(leg.dialog()).address())
                .unwrap_or(egress.flow.remote)
                .ip();
            let has_login = self.cx.apps.login(self.cx.peers.source(to)).is_some();
            let stripped = has_login.then(|| request.without_credentials());

            if let Some(leg) = self.sip.leg_mut(pending.id)
                && let Err(error) = leg.reissue(stripped.as_ref().unwrap_or(request), egress)
            {
                tracing::warn!(
                    key = ?self.key,
                    %error,
                    "cannot resend a request of the previous owner; its response is lost"
                );
            }
        }
    }

    // ---- flows, branches and CSeq numbers ----

    /// Returns whether the lease covers the leg's next CSeq number, and extends it if needed
    /// (PROTOCOL.md rule 23).
    fn lease_allows(&mut self, id: LegId) -> bool {
        let leg = self.sip.leg(id);
        let used = leg.map_or(0, |leg| leg.dialog().local_seq);
        let next = used.max(self.cseq_floor).saturating_add(1);
        let (lease, is_acknowledged) = self.cx.cluster.owned(self.key).lease();
        if next >= lease {
            self.cx.cluster.owned_mut(self.key).extend_lease();
        }
        is_acknowledged && next <= lease
    }

    /// Returns the flow, Via branch and CSeq floor for the leg's next request. The branch contains
    /// the encrypted call key, by which any member can route the response.
    fn egress(&mut self, id: LegId) -> Option<Egress> {
        let leg = self.sip.leg(id)?;
        let dialog = leg.dialog();
        let flows = self.cx.flows(self.key);
        let is_lost = leg.is_disconnected() || self.cx.node.is_connection_lost(&dialog.flow);
        let replacement = match leg.recovery().outbound() {
            None if is_lost => flows.reconnect_to(dialog).flow(),
            replacement => replacement.cloned(),
        };

        let flow = replacement.or_else(|| flows.dialog_flow(dialog))?;
        Some(Egress {
            flow,
            branch: self.cx.ids.seal_branch(self.key, &dialog.call_id),
            ack_branch: None,
            cseq_floor: self.cseq_floor,
        })
    }

    /// Like [`RequestSender::egress`], with a second branch for the INVITE's ACK.
    fn invite_egress(&mut self, id: LegId) -> Option<Egress> {
        let mut egress = self.egress(id)?;
        let dialog = self.sip.leg(id)?.dialog();
        egress.ack_branch = Some(self.cx.ids.seal_branch(self.key, &dialog.call_id));
        Some(egress)
    }

    /// Returns the egress for a leg's pending INVITE, to its current target. Every attempt is
    /// measured against the peer's UDP limit, because credentials make it larger.
    fn dial_egress(&mut self, id: LegId) -> Option<Egress> {
        let mut egress = self.invite_egress(id)?;
        let origin = self.sip.first().dialog().flow.clone();
        let leg = self.sip.leg_mut(id)?;
        let Some(target) = leg.dial_state().and_then(DialState::target) else {
            return Some(egress);
        };

        let flows = self.cx.flows(self.key);
        let name = leg
            .dial_state()
            .and_then(DialState::host)
            .unwrap_or_default();
        let target = flows.keep_transport(&origin, &leg.dialog().local_uri, &name, target);
        let peer = peer_of_leg(self.cx, self.peers, id, &name, target.address);
        let identity = peer.and_then(|peer| peer.identity.as_deref());
        egress.flow =
            flows.flow_with_identity(identity, Some(&leg.dialog().flow), target, &name)?;

        if let Some(peer) = peer.filter(|peer| peer.udp_max.is_some())
            && let Some(size) = leg.invite_size(&egress)
            && let Some(tcp) = flows.tcp_if_oversized(peer, &egress.flow, size)
            && leg.dial_state_mut().is_some_and(DialState::try_tcp_first)
        {
            egress.flow = tcp;
        }
        Some(egress)
    }

    /// Moves a queued in-dialog request to TCP if it exceeds its peer's UDP limit.
    pub(super) fn apply_udp_limit(&mut self, id: LegId, queued: &Outgoing) {
        if let Some(leg) = self.sip.leg_mut(id) {
            leg.clients_mut().move_to_tcp(queued, &|flow, size| {
                let peer = peer_of_leg(self.cx, self.peers, id, "", flow.remote)?;
                self.cx.flows(self.key).tcp_if_oversized(peer, flow, size)
            });
        }
    }
}

/// Returns the peer that `leg_peers` lists for the leg, or else the one at this host or address.
pub(super) fn peer_of_leg<'a>(
    cx: &'a ShardContext,
    leg_peers: &[(LegId, String)],
    id: LegId,
    host: &str,
    address: SocketAddr,
) -> Option<&'a PeerRules> {
    let entry = leg_peers.iter().find(|(leg, _)| *leg == id);
    let named = entry.and_then(|(_, name)| cx.peers.named(name));
    named.or_else(|| cx.flows(None).peer_at(host, address))
}
