//! Finds a new flow for an established leg: reconnects after a lost connection (FLOWS.md F4.3),
//! follows its UA's registrations, resolves a next hop that is a host name, fails over to another
//! server, and replaces a local address that has gone.
//!
//! A UA that has lost its connection can be found in four ways. We connect to it, if it has named
//! an address that we may use. It sends a request or response of this call over a new connection.
//! It is a peer, and sends any request over a new connection (F5.5). Or it registers again, which
//! the owner of its bindings reports to this call (F4.2). Until one of these happens, the leg's own
//! requests wait.

use callring_app::Binding;
use callring_base::flow::{Flow, FlowId};
use callring_base::ids::CallId;
use callring_base::sort::DynSort as _;
use callring_base::time::Instant;
use callring_cluster::wire::{ConnectionSearch, PeerConnection};
use callring_sip::call::SipCall;
use callring_sip::dialog::{DialogState, is_session_refresh};
use callring_sip::effect::LegId;
use callring_sip::header::NameAddr;
use callring_sip::leg::Leg;
use callring_sip::locator::owner_hint;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::registrar::{aor_among, aor_of, proxied};
use callring_sip::resolve::{Target, Targets};
use callring_sip::uri::Uri;

use super::in_dialog_auth::{has_same_tls_identity, is_same_source};
use crate::shard::context::ShardContext;
use crate::shard::registrar::{PushReason, push_task, request_bindings};
use crate::shard::transport::{AddressStatus, DnsResult, Reconnect, usable_first};

/// Why the next hop of an established leg has been resolved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LookupReason {
    /// The callee has just given a host name as its next hop.
    NewHop,
    /// The leg has lost its connection.
    Reconnect,
}

/// Borrows the part of a call that is needed to keep its UAs reachable.
pub(crate) struct FlowRepair<'a> {
    pub(super) key: CallId,
    pub(super) sip: &'a mut SipCall,
    /// The authenticated leg and its user.
    pub(super) user: Option<&'a (LegId, String)>,
    pub(super) cx: &'a mut ShardContext,
}

impl FlowRepair<'_> {
    /// Passes a request to the SIP layer, and counts a recovery if it arrived on a new connection.
    pub(crate) fn on_request(&mut self, request: Message, flow: &Flow, now: Instant) {
        if !flow.is_stream() {
            return self.sip.on_request(request, flow, now);
        }

        let id = self.sip.leg_of(&request);
        let has_other_connection =
            |leg: &&Leg| leg.dialog().flow.is_stream() && leg.dialog().flow != *flow;
        let Some(leg) = self.sip.leg(id).filter(has_other_connection) else {
            return self.sip.on_request(request, flow, now);
        };

        let downtime = leg.recovery().lost_for(now);
        let is_refresh = leg.dialog().matches(&request) && is_session_refresh(request.method());
        let is_repeated_invite =
            *request.method() == Method::Invite && self.sip.has_transaction(&request);
        let evidence = (is_refresh || is_repeated_invite).then(|| request.clone());
        self.sip.on_request(request, flow, now);

        let leg = self.sip.leg(id);
        let has_moved = leg.is_some_and(|leg| leg.dialog().flow == *flow);
        if has_moved {
            self.cx.stats.count_reconnect("request", downtime);
        } else if let Some(request) = evidence {
            // The leg has absorbed the request, or rejected it as in a glare, so the dialog has not
            // moved with it. The request still shows where the UA is connected now.
            self.adopt_connection(id, &request, flow, now);
        }
    }

    /// Prepares for a response on a connection, which its UA may have opened to send it (RFC 3261
    /// 18.2.2).
    pub(crate) fn on_stream_response(&mut self, response: &Message, flow: &Flow, now: Instant) {
        self.sip.adopt_response_flow(response, flow);

        if self.sip.find(|leg| leg.has_hung_up(response)).is_some() {
            self.cx.stats.missed_hangups += 1;
        }

        let has_other_flow =
            |leg: &Leg| leg.dialog().flow != *flow && leg.clients().matches(response);
        if let Some(id) = self.sip.find(has_other_flow) {
            self.adopt_connection(id, response, flow, now);
        }
    }

    /// Moves a leg without a usable connection to a new one from the same source (FLOWS.md F4.4).
    fn adopt_connection(&mut self, id: LegId, message: &Message, flow: &Flow, now: Instant) {
        if flow.is_ours() {
            return;
        }
        let Some(leg) = self.sip.leg_mut(id) else {
            return;
        };

        let flows = self.cx.flows(self.key);
        let dialog_flow = &leg.dialog().flow;
        let needs_connection = leg.is_disconnected() || flows.is_connection_unusable(dialog_flow);
        let is_same_ua = || {
            dialog_flow.transport() == flow.transport()
                && is_same_source(dialog_flow, flow)
                && has_same_tls_identity(dialog_flow, flow)
        };
        if needs_connection && dialog_flow.id() != flow.id() && is_same_ua() {
            self.cx
                .stats
                .count_reconnect("request", leg.recovery().lost_for(now));
            leg.adopt_connection(flow, message, now);
        }
    }

    /// Starts DNS lookups for alternatives to servers that do not respond.
    pub(super) fn resolve_alternatives(&mut self, now: Instant) {
        for (id, hop) in self.sip.take_unresponsive_hops() {
            self.cx.dns.begin_next_hop(self.key, id, &hop, now);
        }
    }

    /// In-dialog failover (RFC 3263 4.3): if the next hop resolves to the silent server and to
    /// others, tries the one that follows it in the order of their addresses.
    fn try_next_server(&mut self, id: LegId, silent: &Flow, targets: &Targets) {
        let mut addresses: Vec<_> = targets
            .found()
            .iter()
            .map(|found| found.target)
            .filter(|target| {
                target.transport == silent.transport() && !self.is_cluster_listener(id, *target)
            })
            .map(|target| target.address)
            .collect();
        if addresses.len() <= 1 {
            return;
        }
        addresses.dyn_sort();

        let host = silent.remote.ip().to_canonical();
        let current = addresses
            .iter()
            .position(|address| *address == silent.remote)
            .or_else(|| addresses.iter().position(|address| address.ip() == host));
        let Some(current) = current else {
            return;
        };

        let next = addresses[(current + 1) % addresses.len()];
        let out_flow = self.cx.flows(self.key).similar_flow_to(silent, next);
        if let (Some(out_flow), Some(leg)) = (out_flow, self.sip.leg_mut(id)) {
            leg.try_server(out_flow);
        }
    }

    /// Returns whether a leg's next hop has resolved to one of the cluster's own listeners.
    fn is_cluster_listener(&self, id: LegId, target: Target) -> bool {
        let flows = self.cx.flows(self.key);
        let leg = self.sip.leg(id);
        leg.is_some_and(|leg| flows.resolves_to_cluster(leg.dialog(), target.address))
    }

    /// Keeps the requests of each leg whose Contact names the cluster, or a trunk from which the
    /// leg has not come, on the leg's flow (SIP.md S6). An inbound connection is used in any case.
    fn ignore_unusable_contacts(&mut self) {
        let flows = self.cx.flows(self.key);
        for leg in self.sip.legs_mut() {
            let dialog = leg.dialog();
            let is_inbound = dialog.flow.is_stream() && !dialog.flow.is_ours();
            let names_cluster =
                || dialog.route_set.is_empty() && flows.contact_names_cluster(dialog);
            if !is_inbound && (names_cluster() || flows.next_hop_is_foreign_trunk(dialog)) {
                leg.keep_flow();
            }
        }
    }

    /// Finds a new flow for each leg that has just lost its connection, or whose Contact would lead
    /// back to the cluster.
    pub(super) fn reconnect_legs(&mut self, now: Instant) {
        self.ignore_unusable_contacts();
        let is_due = |leg: &Leg| leg.next_reconnect_at().is_some_and(|at| at <= now);
        while let Some(id) = self.sip.find(is_due) {
            let Some(leg) = self.sip.leg_mut(id) else {
                return;
            };

            let key = self.key;
            let reconnect = if leg.is_dialing() {
                Reconnect::None // a ringing UA must reconnect to respond
            } else {
                self.cx.flows(key).reconnect_to(leg.dialog())
            };

            let replacement = match reconnect {
                Reconnect::Over(flow) => Some(flow),
                Reconnect::Resolve(hop) => {
                    self.cx.dns.begin_next_hop(self.key, id, &hop, now);
                    None
                }
                Reconnect::None => {
                    self.cx.sender().reset_if_lost(&leg.dialog().flow, key);
                    None
                }
            };

            let response_flow = self.response_connection(id);
            let Some(leg) = self.sip.leg_mut(id) else {
                return;
            };
            if let Some(flow) = response_flow {
                leg.respond_over(&flow);
            }

            leg.set_replacement_flow(replacement, now);
            // A UA often does not listen at its Contact. Its next REGISTER is more reliable.
            self.watch_registration(id, now);
            self.search_peer_connection(id);
        }
    }

    /// Returns the search for a new connection of the leg's UA, if that is a peer with a live
    /// transaction (FLOWS.md F5.5). The address of any other UA may be that of a NAT.
    fn connection_search(&self, id: LegId) -> Option<ConnectionSearch> {
        let leg = self.sip.leg(id)?;
        let lost = &leg.dialog().flow;
        if self.is_user_leg(id) || lost.is_ours() || lost.transport().is_web() {
            return None;
        }

        self.cx.peer_of(lost)?;
        Some(ConnectionSearch {
            key: self.key,
            owner: self.cx.node.me(),
            lost: lost.clone(),
            sent_by: leg.peer_sent_by()?.to_owned(),
        })
    }

    /// Asks every member for a new connection of the leg's peer.
    fn search_peer_connection(&mut self, id: LegId) {
        let Some(search) = self.connection_search(id) else {
            return;
        };

        // The peer does not reconnect while its end of the old connection is open.
        if self.cx.flows(self.key).is_connection_unusable(&search.lost) {
            self.cx.sender().request_reset(&search.lost, Some(self.key));
        }
        for member in Vec::from_iter(self.cx.node.view.live().map(|info| info.id)) {
            let message = PeerConnection::Search(search.clone());
            self.cx.send_peer_connection(member, message);
        }
    }

    /// Moves the legs that have lost the connection `lost` to the peer's connection `flow`.
    pub(crate) fn follow_peer(&mut self, lost: FlowId, flow: &Flow, now: Instant) {
        for leg in self.sip.legs_mut() {
            if leg.is_disconnected() && leg.dialog().flow.id() == Some(lost) {
                let downtime = leg.recovery().lost_for(now);
                self.cx.stats.count_reconnect("request", downtime);
                leg.move_to_peer_connection(flow, now);
            }
        }
    }

    fn is_user_leg(&self, id: LegId) -> bool {
        self.user.is_some_and(|(user_leg, _)| *user_leg == id)
    }

    /// Returns the connection that we may open for a leg's pending responses (RFC 3261 18.2.2). The
    /// UA of an authenticated user gets none. It reconnects by itself, and may drop a ringing call
    /// when it does.
    fn response_connection(&self, id: LegId) -> Option<Flow> {
        if self.is_user_leg(id) {
            return None;
        }

        let leg = self.sip.leg(id)?;
        let flows = self.cx.flows(self.key);
        flows.response_connection(leg.dialog(), leg.peer_sent_by()?)
    }

    /// Resolves the next hops that callees have just given as host names.
    pub(super) fn resolve_next_hops(&mut self, now: Instant) {
        for (id, hop) in self.sip.take_hops_to_resolve() {
            self.cx.dns.begin_next_hop(self.key, id, &hop, now);
        }
    }

    /// Handles the DNS result for an established leg's next hop.
    pub(crate) fn on_next_hop_resolved(
        &mut self,
        id: LegId,
        hop: &str,
        found: DnsResult,
        now: Instant,
    ) {
        let key = self.key;
        let Some(leg) = self.sip.leg(id) else {
            return;
        };

        let current = leg.dialog().flow.clone();
        let reason = if leg.awaits_next_hop() {
            LookupReason::NewHop
        } else if leg.is_disconnected() {
            LookupReason::Reconnect
        } else {
            // Either a server on UDP does not respond, or the UA has reconnected by itself.
            if let Ok(targets) = found
                && !current.is_stream()
            {
                self.try_next_server(id, &current, &targets);
            }
            return;
        };

        let out_flow = match found {
            Ok(targets) => self.flow_to_usable_target(id, &current, hop, &targets, reason),
            Err(error) => {
                tracing::info!(?key, why = %error, "cannot resolve the next hop of a dialog");
                None
            }
        };

        if reason == LookupReason::Reconnect && out_flow.is_none() {
            self.cx.sender().reset_if_lost(&current, key);
        }

        if let Some(leg) = self.sip.leg_mut(id) {
            match reason {
                LookupReason::NewHop => leg.set_next_hop(out_flow),
                LookupReason::Reconnect => leg.set_replacement_flow(out_flow, now),
            }
        }
    }

    /// Returns a flow to the first target that is not known to be down. A reconnect must keep the
    /// transport that the leg's messages were built for, and only a trusted UA may name another
    /// address than its own (FLOWS.md F6.5). For a new hop, returns `None` if the current server is
    /// among the targets. It never returns a flow to the cluster itself.
    fn flow_to_usable_target(
        &self,
        id: LegId,
        current: &Flow,
        hop: &str,
        targets: &Targets,
        reason: LookupReason,
    ) -> Option<Flow> {
        let is_new_hop = reason == LookupReason::NewHop;
        let mut found = targets.found().iter().map(|found| found.target);
        let is_current_server =
            |target: Target| target.address.ip() == current.remote.ip().to_canonical();
        if is_new_hop && found.any(is_current_server) {
            return None;
        }

        let flows = self.cx.flows(self.key);
        let is_allowed = |target: &Target| is_new_hop || flows.may_connect_back(current, *target);
        let mut ordered = usable_first(targets.target_set(), &self.cx.peers);
        ordered.move_to_end(|target| !is_allowed(target));
        let target = ordered.target().filter(is_allowed)?;

        let changes_transport = !is_new_hop && target.transport != current.transport();
        if changes_transport || self.is_cluster_listener(id, target) {
            return None;
        }
        let name = Uri::parse(hop).ok()?.host;
        flows.flow_to_target(current, target, name.as_str())
    }

    /// Detects connections that were lost with their member, which nothing reports. If the member
    /// has only stopped responding, watches the UAs' registrations, because the UAs may reconnect
    /// elsewhere before that member is declared down.
    pub(crate) fn detect_lost_flows(&mut self, now: Instant) {
        self.presume_caller_lost(now);
        for leg in self.sip.legs_mut() {
            leg.presume_flows_lost(|flow| self.cx.node.is_connection_lost(flow), now);
            let flow = &leg.dialog().flow;
            if leg.is_disconnected() && !self.cx.flows(self.key).is_connection_unusable(flow) {
                leg.revoke_presumed_loss(now);
            }
        }

        if self.may_ring_on_other_side() {
            for leg in self.sip.legs_mut() {
                leg.recovery_mut().extend_wait(now);
            }
        }

        // For each leg on an inbound connection, whether the member that has it is silent.
        let mut connected = Vec::new();
        for (id, leg) in self.sip.legs() {
            let flow = &leg.dialog().flow;
            if flow.is_stream() && !flow.is_ours() && !leg.is_disconnected() {
                connected.push((id, self.cx.flows(self.key).is_connection_unusable(flow)));
            }
        }

        for (id, is_silent) in connected {
            if is_silent {
                self.watch_registration(id, now);
            } else if let Some(leg) = self.sip.leg_mut(id) {
                leg.clients_mut().clear_undelivered();
            }
        }
    }

    /// Gives up the connection of a caller that waits for its answer, if the virtual IP has left
    /// that connection's silent member and another connection may reach the caller (FLOWS.md F5.3).
    /// Such a caller sends nothing in this call, so its answer would otherwise wait until the
    /// member is declared down.
    fn presume_caller_lost(&mut self, now: Instant) {
        let id = self.sip.first_id();
        let leg = self.sip.first();
        let flows = self.cx.flows(self.key);
        let is_lost = (leg.is_waiting_caller() || leg.is_unacked())
            && !leg.is_disconnected()
            && flows
                .virtual_ip()
                .has_left_silent_member(&leg.dialog().flow)
            && (self.response_connection(id).is_some() || self.connection_search(id).is_some());

        if is_lost && let Some(leg) = self.sip.leg_mut(id) {
            let lost = leg.dialog().flow.id();
            leg.presume_flows_lost(|flow| flow.id() == lost, now);
        }
    }

    /// Returns whether the caller and all callees may be connected to the other side of a
    /// partition (FLOWS.md F5.3). A CANCEL could then only arrive once they are reachable again.
    fn may_ring_on_other_side(&self) -> bool {
        let is_cut_off = |leg: &Leg| {
            let hint = owner_hint(leg.dialog().flow.ingress);
            leg.is_disconnected()
                && self
                    .cx
                    .cluster
                    .connectivity()
                    .may_run_unseen(hint, self.key)
        };
        self.sip
            .legs()
            .map(|(_, leg)| leg)
            .all(|leg| leg.ended().is_some() || is_cut_off(leg))
            && self.sip.find(Leg::is_dialing).is_some()
    }

    // ---- registered UAs ----

    /// Determines the reachability of a user's bindings, which their record's owner has supplied
    /// (NAMES.md N15), and adds the pushes that wake their UAs.
    pub(super) fn assess_bindings(&mut self, user: &str, bindings: &mut [Binding], now: Instant) {
        let cx = &mut *self.cx;
        let key = self.key;
        for binding in bindings {
            // `is_there` is false once the binding's connection is known to be closed. A reset is
            // requested as soon as the connection's member stops responding. That is safe, because
            // the reset has no effect while that member is alive and has the address.
            if binding.is_there && cx.flows(key).is_connection_unusable(&binding.flow) {
                cx.sender().request_reset(&binding.flow, Some(key));
            }
            binding.is_there &= cx.flows(key).can_reach(binding);
            let from = &self.sip.first().dialog().remote_uri;
            binding.wake = push_task(cx, user, binding, PushReason::Call(key, from));
            // Probe the binding's member, which does not respond to the messages that it forwards.
            cx.cluster
                .connectivity_mut()
                .ping(binding.flow.ingress, key, now);
        }
    }

    /// Moves each leg whose UA has registered again over another flow to that flow. Returns the
    /// legs that have moved.
    pub(super) fn follow_bindings(&mut self, bindings: &[Binding], now: Instant) -> Vec<LegId> {
        let mut moved_legs = Vec::new();
        // `came_by` is true for the flows on which a binding was registered before its current one.
        let reachable = |binding: &&Binding| binding.is_there && !binding.came_by(&binding.flow);
        for binding in bindings.iter().filter(reachable) {
            // The flow of a leg through a UDP proxy does not identify its UA, because others share
            // the proxy's address.
            let has_own_flow = |leg: &Leg| leg.dialog().flow.is_stream() || leg.is_direct();

            // A binding that `succeeds` the leg's flow comes from a restarted UA, or from another
            // UA with the same instance ID. Either would respond with 481, so the original UA gets
            // time to return first (FLOWS.md F4.5).
            let wait = self.cx.apps.flow_wait_time();
            let has_wait_expired = |leg: &Leg| {
                leg.is_disconnected() && !leg.is_dialing() && leg.recovery().lost_for(now) >= wait
            };
            let matches = |leg: &Leg| {
                let flow = &leg.dialog().flow;
                // A leg never loses its encryption, because its SDP may have SRTP keys.
                let is_downgrade =
                    flow.transport().is_secure() && !binding.flow.transport().is_secure();
                has_own_flow(leg)
                    && !is_downgrade
                    && (binding.came_by(flow) || (has_wait_expired(leg) && binding.succeeds(flow)))
            };

            while let Some(id) = self.sip.find(matches) {
                let out_flow = self.cx.flows(self.key).binding_flow(&binding.flow);
                let leg = self.sip.leg_mut(id);
                let (Some(out_flow), Some(leg)) = (out_flow, leg) else {
                    break;
                };
                self.cx
                    .stats
                    .count_reconnect("register", leg.recovery().lost_for(now));
                leg.move_to_registered_flow(&out_flow, now);
                moved_legs.push(id);
            }
        }
        moved_legs
    }

    /// Returns the user as which a leg's endpoint would be registered at the call's server.
    fn proxied_user(&self, id: LegId) -> Option<String> {
        self.cx.apps.proxying(&Method::Register)?;
        let peer = self
            .sip
            .legs()
            .filter(|(other, _)| *other != id)
            .filter_map(|(_, leg)| self.cx.peer_of(&leg.dialog().flow))
            .last()?;
        let address = NameAddr::parse(&self.sip.leg(id)?.dialog().remote_uri).ok()?;
        Some(proxied::user_at(&aor_of(&address.uri)?, peer))
    }

    /// Subscribes to the bindings of an unreachable leg's user, to learn when it registers again
    /// (FLOWS.md F4.2).
    fn watch_registration(&mut self, id: LegId, now: Instant) {
        if let Some(user) = self.proxied_user(id) {
            request_bindings(self.cx, self.key, &user, now);
        }

        let Some(users) = &self.cx.auth.users else {
            return;
        };

        let authenticated = self
            .user
            .filter(|(leg, _)| *leg == id)
            .map(|(_, user)| user.clone());
        let user = authenticated.or_else(|| {
            let remote = NameAddr::parse(&self.sip.leg(id)?.dialog().remote_uri).ok()?;
            let aor = aor_among(&remote.uri, users.domains())?;
            Some(aor.trim_start_matches("sip:").to_owned())
        });
        if let Some(user) = user {
            request_bindings(self.cx, self.key, &user, now);
        }
    }

    /// Watches the registrations of unresponsive UAs. Over UDP, only silence and the next REGISTER
    /// reveal a change of network.
    pub(super) fn watch_unresponsive(&mut self, now: Instant) {
        let unresponsive = self
            .sip
            .legs()
            .filter(|(_, leg)| leg.is_retransmitting_directly());
        for id in unresponsive.map(|(id, _)| id).collect::<Vec<_>>() {
            self.watch_registration(id, now);
        }
    }

    // ---- local addresses that have gone ----

    /// Returns the legs whose UAs were given an address that has gone or is draining, or whose
    /// outbound connection has lost its source address.
    pub(crate) fn legs_with_lost_address(&self) -> Vec<LegId> {
        let flows = self.cx.flows(self.key);
        let has_lost_address = |leg: &Leg| {
            let status = flows
                .address_status(leg.dialog())
                .min(flows.response_address_status(leg));
            let flow = &leg.dialog().flow;
            (!leg.is_refreshing() && status < AddressStatus::Live)
                || (leg.is_dialing() && flows.has_lost_source(flow))
                || flows.virtual_ip().replacement(flow).is_some()
        };
        self.sip
            .legs()
            .filter(|(_, leg)| has_lost_address(leg))
            .map(|(id, _)| id)
            .collect()
    }

    /// Moves a leg whose outbound connection is lost to that of the virtual IP's holder (FLOWS.md
    /// F6.9). Returns whether it has done so.
    pub(crate) fn follow_virtual_ip(&mut self, id: LegId) -> bool {
        let flows = self.cx.flows(self.key);
        let Some(leg) = self.sip.leg_mut(id) else {
            return false;
        };
        let Some(flow) = flows.virtual_ip().replacement(&leg.dialog().flow) else {
            return false;
        };

        leg.replace_outbound_connection(&flow);
        true
    }

    /// Replaces a dead or draining local address in the leg's future messages.
    pub(crate) fn readdress(&mut self, id: LegId) {
        let flows = self.cx.flows(self.key);
        let Some(leg) = self.sip.leg_mut(id) else {
            return;
        };
        if leg.dialog().stage != DialogState::Early && !leg.is_unacked() {
            return;
        }

        let out_flow = flows.reply_path(&leg.dialog().flow);
        let is_lost = flows.address_status(leg.dialog()) < AddressStatus::Live;
        if is_lost && let Some(out_flow) = out_flow {
            leg.on_moved(&out_flow);
        }
    }

    /// Retransmits our BYE, which the UA may not have received.
    pub(crate) fn retransmit_bye(&mut self, id: LegId) {
        let flows = self.cx.flows(self.key);
        let Some(leg) = self.sip.leg_mut(id) else {
            return;
        };

        let flow = &leg.dialog().flow;
        if let Some(out_flow) = flows.proven_flow(flow).or_else(|| flows.reply_path(flow)) {
            leg.retransmit_bye(&out_flow);
        }
    }
}
