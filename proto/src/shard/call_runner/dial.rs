//! Starts outgoing legs: generates their identifiers, resolves the next hop and selects the
//! INVITE's flow (SIP.md S6).
//!
//! A leg to a registered binding or to a UDP address sends its INVITE at once. Any other leg is
//! created without an INVITE, and sends it once its next hop is resolved. The
//! INVITE is deferred in the same way if a peer's rules may select another listener or transport.

use std::net::SocketAddr;

use callring_app::Event;
use callring_base::flow::{Flow, Transport};
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_sip::call::SipCall;
use callring_sip::dialog::{next_hop_uri, udp_destination};
use callring_sip::effect::{EndCause, LegId};
use callring_sip::leg::{CallError, Dial, DialState};
use callring_sip::message::Message;
use callring_sip::resolve::{Target, TargetSet, retry_after};

use super::requests::peer_of_leg;
use crate::io::Step;
use crate::shard::call_state::ActiveCall;
use crate::shard::context::ShardContext;
use crate::shard::transport::{DnsRequester, DnsResult, order_targets};

/// When the flow for an outgoing INVITE is selected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlowSelection {
    /// When the leg is created.
    Immediate,
    /// When the INVITE is built, because a peer's rules may select another listener or transport.
    Deferred,
}

/// What a DNS result has done to the leg that requested it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Resolution {
    /// The leg has its targets and can send its INVITE.
    Resolved,
    /// The lookup failed, and the leg has ended.
    Failed,
    /// The leg no longer waits for a result, for example because it was cancelled.
    Obsolete,
}

/// Borrows the part of a call that is needed to start its outgoing legs.
pub(crate) struct Dialer<'a> {
    pub(super) key: CallId,
    pub(super) sip: &'a mut SipCall,
    /// See `ActiveCall::inherited_targets`.
    pub(super) inherited_targets: &'a mut Vec<(String, TargetSet)>,
    /// The peer of each leg that has one.
    pub(super) peers: &'a [(LegId, String)],
    pub(super) cx: &'a mut ShardContext,
}

impl Dialer<'_> {
    /// Starts a leg, which counts as a call of `peer` if that is given. If it cannot be started,
    /// returns the `Ended` event to deliver for it.
    pub(super) fn dial(
        &mut self,
        id: LegId,
        dial: &mut Dial,
        peer: Option<&str>,
        now: Instant,
    ) -> Option<Event> {
        let has_pbx_rules = peer.is_some_and(|peer| self.cx.apps.pbx_rules().contains_key(peer));
        let mut selection = apply_peer_rules(self.cx, dial, peer);
        if has_pbx_rules {
            selection = FlowSelection::Deferred;
        }

        let started = match udp_destination(&dial.target, &dial.routes) {
            _ if dial.flow.is_some() => self.begin_to_binding(id, dial),
            Some(remote) => self.begin_leg(id, dial, remote, selection),
            None => self.begin_unresolved(id, dial, now),
        };

        let error = started.err()?;
        let key = self.key;
        tracing::info!(?key, target = %dial.target, %error, "cannot start an outgoing leg");
        self.cx
            .trace_warning(key, format!("it cannot call {}: {error}", dial.target));
        Some(Event::Ended {
            cause: EndCause::Rejected,
            message: None,
        })
    }

    /// Starts a leg to an IP address. If that address is overloaded, the selection of the flow is
    /// deferred regardless of `selection`.
    fn begin_leg(
        &mut self,
        id: LegId,
        dial: &Dial,
        remote: SocketAddr,
        selection: FlowSelection,
    ) -> Result<(), CallError> {
        let first_flow = &self.sip.first().dialog().flow;
        let flows = self.cx.flows(self.key);
        let flow = flows
            .similar_flow_to(first_flow, remote)
            .ok_or_else(|| CallError::NoAddress(dial.target.clone()))?;

        let is_admitted = dial.is_emergency || !self.cx.peers.is_overloaded(remote);
        if selection == FlowSelection::Immediate && is_admitted {
            let flow = flows.virtual_ip().select_source(flow, Some(first_flow));
            return self.begin_on(id, dial, flow);
        }

        let (call_id, tag) = self.new_leg_ids();
        self.sip
            .dial_unresolved(id, dial, [&call_id, &tag], &flow)?;
        if let Some(leg) = self.sip.leg_mut(id) {
            leg.set_targets(TargetSet::to(Target {
                transport: Transport::Udp,
                address: remote,
            }));
        }
        Ok(())
    }

    /// Starts a leg to a binding, over the flow that it registered on (NAMES.md N15).
    fn begin_to_binding(&mut self, id: LegId, dial: &Dial) -> Result<(), CallError> {
        let out_flow = dial.flow.as_deref();
        let flow = out_flow
            .and_then(|out_flow| self.cx.flows(self.key).binding_flow(out_flow))
            .ok_or_else(|| CallError::NoAddress(dial.target.clone()))?;
        self.begin_on(id, dial, flow)
    }

    /// Starts a leg whose INVITE is sent on `flow`.
    fn begin_on(&mut self, id: LegId, dial: &Dial, flow: Flow) -> Result<(), CallError> {
        let (call_id, tag) = self.new_leg_ids();
        let egress = self.cx.ids.first_egress(self.key, &call_id, flow);
        self.sip.dial(id, dial, [&call_id, &tag], egress)
    }

    /// Generates a Call-ID and tag that an observer cannot correlate with the call's other legs
    /// (SIP.md S2.2).
    fn new_leg_ids(&mut self) -> (String, Box<str>) {
        let call_id = self.cx.ids.random_call_id();
        let tag = self.cx.ids.seal_tag(self.key, &call_id);
        if self.cx.tracer.is_fully_traced(self.key) {
            let call_ids = [self.sip.first().dialog().call_id.clone(), call_id.clone()];
            self.cx.trace_step(self.key, Step::Dialled { call_ids });
        }
        (call_id, tag)
    }

    // ---- next hops that need DNS ----

    /// Creates a leg whose INVITE waits for a DNS lookup.
    fn begin_unresolved(&mut self, id: LegId, dial: &Dial, now: Instant) -> Result<(), CallError> {
        let hop = next_hop_uri(&dial.target, &dial.routes);
        self.cx.dns.may_reach(&hop)?;
        let (call_id, tag) = self.new_leg_ids();

        // A placeholder flow until the target is known. It is never the caller's connection.
        let first_flow = &self.sip.first().dialog().flow;
        let flow = self
            .cx
            .flows(self.key)
            .similar_flow_to(first_flow, first_flow.remote)
            .or_else(|| self.cx.transport.placeholder_flow())
            .ok_or(CallError::NoAddress(hop))?;

        let names = [call_id.as_str(), &tag];
        self.sip.dial_unresolved(id, dial, names, &flow)?;
        self.resolve_target(id, now);
        Ok(())
    }

    /// Resolves a leg's target if it is waiting for that. Reuses the previous owner's target set
    /// for the same URI.
    fn resolve_target(&mut self, id: LegId, now: Instant) {
        let Some(leg) = self.sip.leg_mut(id) else {
            return;
        };
        let Some(hop) = leg.uri_to_resolve() else {
            return;
        };

        let inherited = &mut *self.inherited_targets;
        match inherited.iter().position(|(other, _)| *other == hop) {
            Some(index) => {
                let (_, targets) = inherited.remove(index);
                leg.set_targets(targets);
            }
            None => {
                let requester = DnsRequester::Leg(self.key, id);
                self.cx.dns.begin(&hop, requester, None, now);
            }
        }
    }

    /// Handles the DNS result for a leg's INVITE. Addresses that are down are tried last.
    pub(super) fn on_target_resolved(&mut self, id: LegId, found: DnsResult) -> Resolution {
        let key = self.key;
        let leg = self.sip.leg_mut(id);
        let Some(leg) = leg.filter(|leg| leg.uri_to_resolve().is_some()) else {
            return Resolution::Obsolete;
        };

        match found {
            Ok(targets) => {
                let peer = self.peers.iter().find(|(leg, _)| *leg == id);
                let peer = peer.map(|(_, name)| name.as_str());
                let hop = leg.uri_to_resolve().unwrap_or_default();
                leg.set_targets(order_targets(&targets, &self.cx.peers, peer, &hop));
                Resolution::Resolved
            }
            Err(error) => {
                tracing::info!(
                    ?key,
                    why = %error,
                    "cannot resolve the target of an outgoing leg; the leg ends"
                );
                let hop = leg.uri_to_resolve().unwrap_or_default();
                self.cx
                    .trace_warning(key, format!("it cannot resolve {hop}: {error}"));
                leg.end_early_fork(EndCause::Rejected);
                Resolution::Failed
            }
        }
    }

    /// Records the servers that have not responded to an INVITE, before the INVITE moves on.
    pub(crate) fn note_timeouts(&mut self, now: Instant) {
        for (_, leg) in self.sip.legs() {
            if let Some((target, hop, resolved)) = leg.unresponsive_target(now) {
                self.cx.peers.set_timed_out(target, &hop, resolved, now);
            }
        }
    }

    // ---- pending INVITEs after a change of address ----

    /// Handles our pending INVITEs after a takeover. Cancels those whose responses would go to a
    /// dead address, and keeps waiting for the others.
    pub(crate) fn adopt_dials(&mut self, now: Instant) {
        let flows = self.cx.flows(self.key);
        self.sip.adopt_dials(|leg| flows.replacement_flow(leg));
        self.save_targets();
        for id in self.sip.leg_ids() {
            self.resolve_target(id, now);
        }
    }

    /// Like `adopt_dials`, for a call that this member already owned.
    pub(crate) fn cancel_unreachable_dials(&mut self) {
        let flows = self.cx.flows(self.key);
        self.sip
            .cancel_unreachable_dials(|leg| flows.replacement_flow(leg));
        self.save_targets();
    }

    /// Saves the target sets of lost legs, in case the application dials the same URIs again.
    fn save_targets(&mut self) {
        let inherited = self
            .sip
            .legs()
            .filter_map(|(_, leg)| leg.resolved_targets());
        *self.inherited_targets = inherited.collect();
    }
}

/// Routes an INVITE without a route set through its peer's outbound proxy, and returns when the
/// peer's rules allow its flow to be selected.
pub(crate) fn apply_peer_rules(
    cx: &ShardContext,
    dial: &mut Dial,
    peer_name: Option<&str>,
) -> FlowSelection {
    let Some(peer) = cx.flows(None).egress_rules(peer_name, &dial.target) else {
        return FlowSelection::Immediate;
    };

    if dial.routes.is_empty() && dial.flow.is_none() {
        dial.routes.extend(peer.route_to(&dial.target));
    }

    if peer.identity.is_some() || peer.udp_max.is_some() {
        FlowSelection::Deferred
    } else {
        FlowSelection::Immediate
    }
}

/// Reports a 403 to an initial INVITE, so that the registration with the leg's peer is renewed.
pub(crate) fn note_forbidden(
    cx: &mut ShardContext,
    call: &ActiveCall,
    response: &Message,
    now: Instant,
) {
    let peer = call.sip.legs().find_map(|(id, leg)| {
        let address = leg.clients().initial_invite_flow_of(response)?.remote;
        let host = leg
            .dial_state()
            .and_then(DialState::host)
            .unwrap_or_default();
        peer_of_leg(cx, &call.peers, id, &host, address)
    });
    if let Some(name) = peer.map(|peer| peer.name.clone()) {
        cx.peers.on_call_forbidden(&name, now);
    }
}

/// Applies the Retry-After of a 503 to the peer address that the initial INVITE was sent to (RFC
/// 3261 21.5.4).
pub(crate) fn note_overload(
    cx: &mut ShardContext,
    sip: &SipCall,
    response: &Message,
    now: Instant,
) {
    let address = sip.legs().find_map(|(_, leg)| {
        let address = leg.clients().initial_invite_flow_of(response)?.remote;
        let peer = cx.flows(None).peer_at(&leg.dial_state()?.host()?, address);
        peer.map(|_| address)
    });
    if let (Some(address), Some(wait)) = (address, retry_after(response)) {
        cx.peers.set_overloaded(address, wait, now);
    }
}
