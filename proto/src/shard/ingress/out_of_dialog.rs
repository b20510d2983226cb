//! Handles requests without a To tag (SIP.md S3). Each starts a call, matches an INVITE transaction
//! on some member, is submitted to the member that should serve it, or gets a stateless response.
//!
//! Without a To tag, a request does not name its call. It is therefore handled by the shard that
//! the hash ring position of its Call-ID selects. That shard looks for its transaction in the call
//! table, then among the reservations of other members, and for a CANCEL or ACK at the other
//! members.
//!
//! A new call starts here unless this node is draining, does not fit the route, or is an edge. The
//! request is then *submitted*: forwarded to a member that starts the call itself.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use callring_app::internal_dialog::is_internal;
use callring_app::{PlacementHint, Source};
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};
use callring_cluster::PlacementConstraint;
use callring_cluster::wire::{self, Submit};
use callring_sip::leg::server_key;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::screening::{ScreenResult, screen, unsupported};
use callring_sip::transaction::key::TransactionKey;

use super::{IngressHandler, IngressRoute, Stage};
use crate::shard::forwarded_response;
use crate::shard::incoming_call::{InitialInvite, select_app};
use crate::shard::transport::InboundRequest;

/// The maximum number of times that a request is submitted onwards. Views can differ briefly.
const HOPS_MAX: u8 = 2;

/// How long after start-up a node may not have discovered all members.
const DISCOVERY_TIME: Duration = Duration::from_secs(2);

/// Where a new call should start.
struct PlacementDecision {
    /// Whether this member is the selected one.
    is_selected: bool,
    /// Whether the call may start here if it is not submitted to another member.
    may_serve: bool,
    /// The selected member, if any can take the call.
    member: Option<MemberId>,
    /// The label that the call's route requires of its member.
    label: Option<Box<str>>,
}

impl IngressHandler<'_> {
    /// Routes a request without a To tag to its INVITE transaction, or else handles it as new.
    pub(crate) fn on_out_of_dialog(
        &mut self,
        mut inbound: InboundRequest,
        mut stage: Stage,
        now: Instant,
    ) -> Option<IngressRoute> {
        if self.is_scanner(&inbound.request, &inbound.flow) {
            self.cx
                .admission()
                .charge_and_log_drop("scanner", &inbound.flow);
            return None;
        }

        // A REGISTER is proxied or served by the registrar. Without either, it is screened below.
        if *inbound.request.method() == Method::Register {
            inbound = self.admit(inbound, stage, now)?;
            stage = Stage::Due;

            let is_proxied = self
                .proxy()
                .on_request(&inbound.request, &inbound.flow, now);
            if is_proxied {
                return None;
            }
            let has_registrar = self.register_queue.on_register(self.cx, &inbound, now);
            if has_registrar {
                return None;
            }
        }

        let position = self.cx.ids.keyed_hash(inbound.request.call_id());
        if let Some(shard) = self.cx.node.other_shard(position) {
            self.cx.forward_out_of_dialog(shard, inbound);
            return None;
        }

        let is_from_endpoint = inbound.hops == 0 && !is_internal(&inbound.flow);
        if is_from_endpoint && inbound.request.method().may_begin() {
            self.cx.cluster.connectivity_mut().on_endpoint_contact(now);
        }

        let transaction = server_key(&inbound.request);
        let invite = transaction.cancelled_invite().unwrap_or(transaction);
        let behind_nat = || {
            if *inbound.request.method() != Method::Cancel {
                return None;
            }
            self.calls
                .of_invite_behind_nat(&invite, inbound.request.call_id(), inbound.flow.remote)
        };
        if let Some(key) = self.calls.of_invite(&invite).or_else(behind_nat) {
            return Some(IngressRoute::Call(key, inbound.request, inbound.flow));
        }

        match inbound.request.method() {
            Method::Ack | Method::Cancel => {
                self.route_to_invite(position, &invite, inbound, now);
                return None;
            }
            method if method.may_begin() => {
                let hash = self.cx.ids.transaction_hash(&invite);
                let cluster = &mut self.cx.cluster;
                if let Some((key, owner)) = cluster.setup().reservation_of(hash) {
                    let message = (inbound.flow, inbound.bytes);
                    cluster
                        .setup_mut()
                        .route_invite(hash, (key, owner), message, now);
                    return None;
                }
            }
            _ => {}
        }

        let inbound = self.admit(inbound, stage, now)?;
        self.on_new_transaction(position, invite, inbound, now)
    }

    /// Routes a CANCEL or ACK whose INVITE is queued, or which another member received.
    fn route_to_invite(
        &mut self,
        position: u64,
        invite: &TransactionKey,
        inbound: InboundRequest,
        now: Instant,
    ) {
        let hash = self.cx.ids.transaction_hash(invite);
        if *inbound.request.method() == Method::Cancel && self.backlog.contains(hash) {
            return self.backlog.add_cancel(hash, inbound);
        }

        let InboundRequest {
            flow, bytes, hops, ..
        } = inbound;

        let cluster = &mut self.cx.cluster;
        if let Some(member) = cluster.setup().submitted_to(hash, position) {
            cluster
                .setup_mut()
                .forward_submitted(position, member, Submit { hops, flow, bytes });
        } else if self.cx.admission_state.is_heavy(&flow)
            && cluster.setup_mut().is_lookup_limited(hash, now)
        {
            // Leave lookup capacity for the CANCELs of other sources.
            self.cx.admission().charge_and_log_drop("over_share", &flow);
        } else {
            self.cx.admission_state.charge_lookup(&flow);
            let message = wire::RelayPayload::Sip { flow, bytes };
            cluster
                .setup_mut()
                .route_by_transaction(position, hash, message, now);
        }
    }

    /// Handles a request whose transaction is not known.
    fn on_new_transaction(
        &mut self,
        position: u64,
        transaction: TransactionKey,
        inbound: InboundRequest,
        now: Instant,
    ) -> Option<IngressRoute> {
        let request = &inbound.request;
        let flow = &inbound.flow;
        if *request.method() != Method::Register && self.proxy().on_request(request, flow, now) {
            return None;
        }

        let mut events: &[&str] = &[];
        if *request.method() == Method::Subscribe {
            events = select_app(self.cx, request, flow)?.app.event_packages();
        }

        let is_forwarded = false;
        let mut screening = screen(request, events, is_forwarded);
        // The UA that the INVITE is forwarded to may support what we do not.
        if *request.method() == Method::Invite
            && let ScreenResult::Answer { status, .. } = screening
            && matches!(status, 406 | 415 | 420)
            && self.accepts_unsupported(request, flow)?
        {
            let is_forwarded = true;
            screening = screen(request, events, is_forwarded);
        }

        match screening {
            ScreenResult::Call => self.place_call(position, transaction, inbound, None, now),
            ScreenResult::Answer { status, headers } => {
                if status >= 300 {
                    self.cx
                        .admission()
                        .charge_and_log_rejection(request, flow, status, "screened");
                }

                self.cx
                    .sender()
                    .respond_with(request, flow, status, None, &headers);
                None
            }
        }
    }

    /// Returns whether to serve an INVITE with an unsupported extension or body. `None` means that
    /// the INVITE was already rejected, challenged or deferred.
    fn accepts_unsupported(&mut self, invite: &Message, flow: &Flow) -> Option<bool> {
        let selected = select_app(self.cx, invite, flow)?;
        let source = Source {
            user: selected.user.as_deref(),
            ..self.cx.peers.source_of(flow)
        };

        let all_accepted = |tags: &String| {
            tags.split(", ")
                .all(|tag| self.cx.apps.accepts(source, tag))
        };
        Some(
            selected.app.forwards_invites()
                || unsupported(invite).as_ref().is_some_and(all_accepted),
        )
    }

    /// Starts a call here, or submits it to a member that accepts calls.
    fn place_call(
        &mut self,
        position: u64,
        transaction: TransactionKey,
        inbound: InboundRequest,
        replaces: Option<CallId>,
        now: Instant,
    ) -> Option<IngressRoute> {
        let hash = self.cx.ids.transaction_hash(&transaction);
        let request = &inbound.request;
        let flow = &inbound.flow;

        if let Some(reason) = self.cx.admission().check_load(flow, now)
            && !self.is_answered_elsewhere(hash, position)
            && !self.may_be_emergency(&inbound)
        {
            self.cx.reject_unavailable(request, flow, reason);
            return None;
        }

        let placement = self.decide_placement(position, &inbound);
        let cluster = &mut self.cx.cluster;
        let may_submit = !placement.is_selected && inbound.hops < HOPS_MAX;
        let chosen = if may_submit {
            let submitted = cluster.setup().submitted_to(hash, position);
            submitted.or(placement.member)
        } else {
            None
        };

        match chosen {
            Some(member) => {
                let InboundRequest {
                    flow, bytes, hops, ..
                } = inbound;
                let submit = Submit { hops, flow, bytes };
                cluster
                    .setup_mut()
                    .submit(hash, (position, placement.label), member, submit, now);
                None
            }
            // A member to which the request was submitted earlier may yet respond to it.
            None if cluster.setup().may_still_answer(hash) => None,
            None if placement.may_serve => Some(IngressRoute::NewCall(InitialInvite {
                transaction,
                flow: inbound.flow,
                invite: inbound.request,
                replaces,
            })),
            // A node that has just joined lacks the others' metadata. The INVITE is retransmitted
            // within T1, whereas a 503 would reject a caller that they could serve.
            None if inbound.hops == 0 && self.awaits_members(now) => {
                self.cx.stats.rejected.count("members_unknown");
                None
            }
            None => {
                self.cx.reject_unavailable(request, flow, "nobody_serves");
                None
            }
        }
    }

    /// Selects the member for a new call. That is this one if it takes calls and fits the route,
    /// unless the route has an affinity or this member is on standby.
    fn decide_placement(&self, position: u64, inbound: &InboundRequest) -> PlacementDecision {
        let cx = &*self.cx;
        let me = self.cx.node.me();
        let get_hint = || {
            let source = cx.peers.source_of(&inbound.flow);
            cx.apps.placement_hint(&inbound.request, source)
        };
        // A panic here is reported when the application is selected.
        let PlacementHint { label, affinity } =
            catch_unwind(AssertUnwindSafe(get_hint)).unwrap_or_default();
        let affinity = affinity.map(|text| cx.ids.keyed_hash(&text));
        let constraint = PlacementConstraint { label, affinity };

        let own_info = cx.node.view.node(me.node);
        let fits = own_info.is_none_or(|own_info| constraint.fits(own_info));
        let takes_call = fits && cx.node.takes_calls();
        let is_standby = own_info.is_some_and(|own_info| own_info.meta.admission_weight == 0);
        // A request that was submitted here stays, even if this member's view would select another.
        let prefers_here = inbound.hops > 0 || (affinity.is_none() && !is_standby);

        let selected = if takes_call && prefers_here {
            Some(me)
        } else {
            cx.cluster.setup().place(position, constraint)
        };

        PlacementDecision {
            is_selected: selected == Some(me),
            may_serve: takes_call || (fits && cx.cluster.setup().must_serve()),
            member: selected,
            label: label.map(Box::from),
        }
    }

    /// Returns whether a request that is not from a peer has the User-Agent of a blocked scanner.
    fn is_scanner(&self, request: &Message, flow: &Flow) -> bool {
        let quotas = self.cx.apps.configured_quotas();
        let names = quotas.map_or(&[][..], |quotas| &quotas.scanners);
        if names.is_empty() {
            return false;
        }

        let agent = request
            .header_named("User-Agent")
            .unwrap_or_default()
            .to_ascii_lowercase();
        names.iter().any(|name| agent.contains(name)) && self.cx.peer_of(flow).is_none()
    }

    /// Returns whether a live member's metadata is missing, or this node may not have discovered
    /// all members yet.
    fn awaits_members(&self, now: Instant) -> bool {
        let me = self.cx.node.me();
        let lacks_metadata = self
            .cx
            .node
            .view
            .live()
            .any(|info| info.id != me && !info.known);
        lacks_metadata || now.since(Instant::from_nanos(0)) < DISCOVERY_TIME
    }

    /// Handles a request that another member submitted here (`hops` counts the submissions), or
    /// that is resubmitted with 0 hops because the selected member became silent (SIP.md S3.6).
    pub(crate) fn on_submitted(
        &mut self,
        flow: Flow,
        bytes: Bytes,
        hops: u8,
        now: Instant,
    ) -> Option<IngressRoute> {
        if let Some(response) = forwarded_response::parse(&bytes) {
            return self.on_forwarded_response(&flow, response, now);
        }

        let inbound = InboundRequest::parse(flow, bytes, hops)?;
        self.on_out_of_dialog(inbound, Stage::Arrived, now)
    }

    /// Starts a replacement for the call `key`, whose owner failed before it had a record.
    /// `request` may be that call's initial request.
    pub(crate) fn replace_lost_call(
        &mut self,
        key: CallId,
        flow: Flow,
        request: Message,
        now: Instant,
    ) -> Option<IngressRoute> {
        let transaction = server_key(&request);
        if let Some(running) = self.calls.of_invite(&transaction) {
            return Some(IngressRoute::Call(running, request, flow));
        }

        let inbound = InboundRequest {
            flow,
            bytes: request.bytes().clone(),
            request,
            hops: 0,
        };
        self.place_call(key.position, transaction, inbound, Some(key), now)
    }
}
