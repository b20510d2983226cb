//! Outbound registration with peers that require it (NAMES.md N21 to N24).
//!
//! One shard registers for the whole cluster. The hash of the peer's name is a position on the hash
//! ring, and the first member at that position is responsible. If its member fails or drains, the
//! next one registers and removes the old Contacts, which it learns from the registrar's responses.
//!
//! A registration from a virtual IP follows that address (SIP.md S6.1). The holder has the
//! connection to the registrar, and *stands in* for the responsible member, by registering once,
//! if that member cannot know that the connection is new.

use std::net::SocketAddr;

use callring_app::Source;
use callring_base::error::SignalError;
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::limits::T1_X64;
use callring_base::sort::DynSort as _;
use callring_base::time::{Duration, Instant};
use callring_base::tls_failure::TlsFailure;
use callring_cluster::view::MemberState;
use callring_sip::locator::Sealer;
use callring_sip::message::Message;
use callring_sip::register_client::{
    RECONNECT_DELAY, RegisterAction, RegisterClient, RegistrationState,
};

use super::request::{PeerRequest, RESPONSE_TIMEOUT, peer_flow};
use crate::io::{ControlRequest, DutyKind, DutyState, DutySummary, FlowEnd};
use crate::shard::common::{is_position_key, position_key};
use crate::shard::context::ShardContext;

/// How long our Contact stays registered beside the next member's.
const HANDOVER_OVERLAP: Duration = Duration::from_secs(3);

/// The shortest time between two registrations that a 403 or a failed ping has caused. A 403 may
/// also mean a barred number.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

/// The body of the control signal that restarts a registration. Its key has only the position of
/// the peer's name, so it cannot be that of a call.
const REGISTER_NOW: &[u8] = b"register";

/// Builds the control request that makes a node register with `peer` at once, if it is responsible
/// for that. Otherwise the result is [`SignalError::NoCall`].
#[doc(hidden)]
#[must_use]
pub fn register_now(sealer: &Sealer, peer: &str) -> ControlRequest {
    let position = sealer.position(peer.as_bytes());
    ControlRequest::Signal {
        key: position_key(position),
        body: REGISTER_NOW.into(),
    }
}

/// The registration with one peer.
#[derive(Debug)]
struct Trunk {
    /// The peer's index in the peer table.
    peer: usize,
    /// The ring position of the peer's name.
    position: u64,
    /// Set while this shard is responsible for the registration.
    registrant: Option<RegisterClient>,
    /// The members' addresses that were known when `registrant` was created.
    known_addresses: Vec<String>,
    /// The key that is encrypted into the Via branches of its requests, and routes their responses
    /// here.
    key: CallId,
    pending: Option<PeerRequest>,
    /// The flow of the latest request.
    flow: Option<Flow>,
    /// Why the handshake of that flow has failed, if it has.
    tls_failure: Option<TlsFailure>,
    /// When that request was sent.
    last_sent: Option<Instant>,
    /// The server that has accepted the registration.
    server: Option<SocketAddr>,
    /// Whether DNS preferred no other server then. That is false after a failover.
    was_preferred: bool,
    /// When a 403 to a call or a failed ping last caused a registration.
    renewed_at: Option<Instant>,
    /// The index of the peer address in use.
    address_index: usize,
    /// The addresses that have failed in the current attempt.
    failures: usize,
    /// Whether `registrant` registers only once, in place of the responsible member.
    is_stand_in: bool,
    /// How often a virtual IP had changed its holder at the last reassignment.
    holder_changes: u64,
}

/// The outbound registrations of one shard, ordered by peer.
#[derive(Debug)]
pub(crate) struct Trunks(Vec<Trunk>);

/// Returns the advertised `host:port` of the members in the selected states, with a URI transport
/// parameter if not UDP.
fn advertised_addresses(
    cx: &ShardContext,
    is_selected: impl Fn(MemberState) -> bool,
) -> Vec<String> {
    let addresses = cx
        .node
        .view
        .members()
        .iter()
        .filter(|info| is_selected(info.state))
        .flat_map(|info| &info.meta.sip)
        .filter_map(|url| url.split_once("://"));
    let mut addresses: Vec<String> = addresses
        .map(|(transport, address)| match transport {
            "udp" => address.to_owned(),
            other => format!("{address};transport={other}"),
        })
        .collect();
    addresses.dyn_sort();
    addresses.dedup();
    addresses
}

impl Trunks {
    pub(crate) fn new(cx: &ShardContext) -> Self {
        let trunks = cx
            .peers
            .all()
            .enumerate()
            .filter(|(_, status)| status.rules.register.is_some())
            .map(|(peer, status)| Trunk {
                peer,
                position: cx.ids.keyed_hash(&status.rules.name),
                registrant: None,
                known_addresses: Vec::new(),
                key: CallId::default(),
                pending: None,
                flow: None,
                tls_failure: None,
                last_sent: None,
                server: None,
                was_preferred: false,
                renewed_at: None,
                address_index: 0,
                failures: 0,
                is_stand_in: false,
                holder_changes: cx.transport.holders.changes(),
            });
        Self(trunks.collect())
    }

    /// Applies a reloaded peer table. `new_index` maps the index of a peer whose registration is
    /// unchanged. Other peers are registered again, or their registration expires.
    pub(crate) fn reload(&mut self, cx: &ShardContext, new_index: impl Fn(usize) -> Option<usize>) {
        for before in std::mem::replace(self, Self::new(cx)).0 {
            if let Some(at) = new_index(before.peer).and_then(|peer| self.index_of(peer)) {
                let peer = self.0[at].peer;
                self.0[at] = Trunk { peer, ..before };
            }
        }
    }

    fn index_of(&self, peer: usize) -> Option<usize> {
        self.0.binary_search_by_key(&peer, |trunk| trunk.peer).ok()
    }

    /// Handles a control signal if it comes from [`register_now`], and returns its result.
    pub(crate) fn on_signal(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        body: &[u8],
        now: Instant,
    ) -> Option<Result<(), SignalError>> {
        if !is_position_key(key) || body != REGISTER_NOW {
            return None;
        }

        let is_requested = |trunk: &&mut Trunk| {
            let registrant = trunk.registrant.as_ref();
            trunk.position == key.position && registrant.is_some_and(|client| !client.is_leaving())
        };

        let Some(trunk) = self.0.iter_mut().find(is_requested) else {
            return Some(Err(SignalError::NoCall));
        };
        trunk.begin(cx, now);
        Some(Ok(()))
    }

    /// Determines which peers this shard registers with.
    pub(crate) fn reassign(&mut self, cx: &mut ShardContext, now: Instant) {
        for trunk in &mut self.0 {
            let changes = cx.transport.holders.changes();
            let has_moved = std::mem::replace(&mut trunk.holder_changes, changes) != changes;

            if !cx.node.runs_singleton_at(trunk.position) {
                if has_moved && trunk.has_failed_with_holder(cx) && trunk.may_stand_in(cx) {
                    trunk.stand_in(cx, now);
                } else if !trunk.is_stand_in || !trunk.may_stand_in(cx) {
                    trunk.leave(cx, now);
                    trunk.set_server(cx, None, now);
                }
                continue;
            }

            trunk.is_stand_in = false;
            let is_inactive = trunk
                .registrant
                .as_ref()
                .is_none_or(RegisterClient::is_leaving);
            let must_follow = has_moved && trunk.must_follow_virtual_ip(cx);
            if is_inactive || must_follow || trunk.may_have_collided(cx) {
                trunk.begin(cx, now);
            }
        }
    }

    /// Handles the close of an outbound connection.
    pub(crate) fn on_lost(
        &mut self,
        cx: &mut ShardContext,
        flow: &Flow,
        cause: FlowEnd,
        now: Instant,
    ) {
        let was_open_at_holder =
            flow.source().is_some() && !cause.is_connect_failure() && cause != FlowEnd::Moved;

        for trunk in &mut self.0 {
            if let Some(registrant) = &mut trunk.registrant {
                if trunk.flow.as_ref().map(Flow::id) == Some(flow.id()) {
                    registrant.on_lost(now);
                    trunk.tls_failure = cause.tls_failure();
                }
            } else if was_open_at_holder
                && trunk.flows(cx).any(|own| own.id() == flow.id())
                && !cx.node.runs_singleton_at(trunk.position)
                && trunk.may_stand_in(cx)
            {
                trunk.stand_in(cx, now + RECONNECT_DELAY);
            }
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.0.iter().filter_map(Trunk::next_deadline).min()
    }

    /// Sends the requests that are due, and times out unanswered ones.
    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        for trunk in &mut self.0 {
            trunk.on_timeout(cx, now);
        }
    }

    /// Handles a registrar's response.
    pub(crate) fn on_response(
        &mut self,
        cx: &mut ShardContext,
        position: u64,
        response: &Message,
        now: Instant,
    ) {
        let is_pending = |trunk: &&mut Trunk| {
            let pending = trunk.pending.as_ref();
            pending.is_some_and(|pending| pending.position == position)
        };
        if let Some(trunk) = self.0.iter_mut().find(is_pending) {
            trunk.on_response(cx, response, now);
            if trunk.may_have_collided(cx) {
                trunk.begin(cx, now);
            }
        }
    }

    /// Registers again with each peer that has rejected a call with 403, or whose server with the
    /// registration has failed while it has others.
    pub(crate) fn on_peers_changed(&mut self, cx: &ShardContext, now: Instant) {
        for trunk in &mut self.0 {
            let may_renew = trunk.pending.is_none()
                && trunk
                    .renewed_at
                    .is_none_or(|at| now.since(at) >= RENEWAL_INTERVAL);
            if let Some(server) = trunk.server.filter(|_| may_renew)
                && let Some(registrant) = &mut trunk.registrant
                && let Some(status) = cx.peers.at(trunk.peer)
            {
                let mut addresses = status.addresses.iter();
                let usable = addresses.position(|to| !cx.peers.fails_pings(to.target.address));
                let is_in_doubt = cx.peers.registration(&status.rules.name).has_rejected_call
                    || cx.peers.fails_pings(server);
                if let Some(index) = usable.filter(|_| is_in_doubt) {
                    registrant.renew(now);
                    trunk.renewed_at = Some(now);
                    trunk.address_index = index;
                    trunk.server = None;
                }
            }
        }
    }

    /// Handles a peer that responds to OPTIONS again.
    pub(crate) fn on_peer_recovered(&mut self, peer: usize, now: Instant) {
        let trunk = self.index_of(peer).map(|at| &mut self.0[at]);
        if let Some(registrant) = trunk.and_then(|trunk| trunk.registrant.as_mut()) {
            registrant.on_reachable(now);
        }
    }

    /// Fills in the duty status of a peer's registration.
    pub(crate) fn describe(&self, peer: usize, summary: DutySummary, now: Instant) -> DutySummary {
        let trunk = self.index_of(peer).map(|at| &self.0[at]);
        let Some(registrant) = trunk.and_then(|trunk| trunk.registrant.as_ref()) else {
            return summary;
        };

        let tls_failure = trunk.and_then(|trunk| trunk.tls_failure);
        let (left_s, error) = match registrant.state() {
            RegistrationState::Tried | RegistrationState::Refused(0, _)
                if let Some(failure) = tls_failure =>
            {
                (None, Some(format!("TLS handshake failed: {failure}")))
            }
            // No attempt has had an outcome yet.
            RegistrationState::Tried => (None, None),
            RegistrationState::Registered(until) => (Some(until.since(now).as_secs()), None),
            // Status 0 means that there was no response.
            RegistrationState::Refused(0, reason) => (None, Some(reason.clone())),
            RegistrationState::Refused(status, reason) => {
                (None, Some(format!("{status} {reason}")))
            }
        };
        DutySummary {
            state: DutyState::of(left_s.is_some(), error.is_some()),
            last_s: trunk.and_then(|trunk| Some(now.since(trunk.last_sent?).as_secs())),
            next_s: Some(registrant.due().since(now).as_secs()),
            left_s,
            error,
            ..summary
        }
    }
}

impl Trunk {
    fn next_deadline(&self) -> Option<Instant> {
        let due = self.registrant.as_ref()?.due();
        let pending = self.pending.as_ref();
        Some(pending.map_or(due, PeerRequest::next_deadline))
    }

    /// Returns whether a 403 may be due to the Contact of a member that this one did not know when
    /// it began to register. Nodes that start together each register alone, and many registrars
    /// accept only one Contact.
    fn may_have_collided(&self, cx: &ShardContext) -> bool {
        let state = self
            .registrant
            .as_ref()
            .filter(|client| !client.is_leaving())
            .map(RegisterClient::state);
        let is_new = |address: &String| !self.known_addresses.contains(address);
        matches!(state, Some(RegistrationState::Refused(403, _)))
            && advertised_addresses(cx, |_| true).iter().any(is_new)
    }

    /// Returns the flows on which the peer's addresses would be sent a REGISTER now.
    fn flows(&self, cx: &ShardContext) -> impl Iterator<Item = Flow> {
        cx.peers.at(self.peer).into_iter().flat_map(move |status| {
            let rules = status.rules;
            let addresses = status.addresses.into_iter();
            addresses.filter_map(move |destination| peer_flow(cx, rules, &destination))
        })
    }

    /// Returns whether the registration must be repeated because a virtual IP has a new holder: it
    /// has another Contact or connection now, or it may have failed for lack of a holder.
    fn must_follow_virtual_ip(&self, cx: &ShardContext) -> bool {
        let (Some(registrant), Some(latest)) = (&self.registrant, &self.flow) else {
            return false;
        };
        let current = self.flows(cx).find(|flow| flow.remote == latest.remote);
        let has_holder = |flow: &Flow| cx.flows(None).virtual_ip().holder(flow).is_some();
        let Some(current) = current.filter(has_holder) else {
            return false;
        };

        let is_unanswered = matches!(registrant.state(), RegistrationState::Refused(0, _));
        current.advertise != latest.advertise || current.id() != latest.id() || is_unanswered
    }

    /// Returns whether the responsible member has lost the virtual IP without reporting that.
    fn has_failed_with_holder(&self, cx: &ShardContext) -> bool {
        let responsible = cx.node.view.holders(self.position, 1);
        let is_displaced = |member: &MemberId| cx.transport.holders.is_displaced(member.node);
        responsible.first().is_some_and(is_displaced)
    }

    /// Returns whether this is the peer's shard of the member that connects to it from a virtual
    /// IP.
    fn may_stand_in(&self, cx: &ShardContext) -> bool {
        let is_at_holder =
            |flow: Flow| flow.source().is_some() && flow.ingress == cx.node.me().node;
        cx.node.other_shard(self.position).is_none() && self.flows(cx).any(is_at_holder)
    }

    /// Registers once, at the time `at`.
    fn stand_in(&mut self, cx: &mut ShardContext, at: Instant) {
        self.begin(cx, at);
        self.is_stand_in = true;
    }

    /// Starts registering, and removes the Contacts of all other members.
    fn begin(&mut self, cx: &mut ShardContext, now: Instant) {
        let Some(status) = cx.peers.at(self.peer) else {
            return;
        };
        let Some(registration) = &status.rules.register else {
            return;
        };
        let Some(destination) = status.addresses.first() else {
            return; // its host name is still being resolved
        };

        let login = cx.apps.login(Source {
            peer: Some(&status.rules.name),
            ..Source::from(destination.target.address.ip())
        });

        // A failed member cannot unregister. A live member's Contact must be removed in the same
        // request, since many registrars accept only one.
        let mut contacts_to_remove = advertised_addresses(cx, |state| !state.is_live());
        contacts_to_remove.extend(advertised_addresses(cx, MemberState::is_live));
        // A request removes only the first few of these Contacts, so those with the trunk's
        // transport come first.
        contacts_to_remove.dyn_sort_by_key(|address| {
            let transport = address.split_once(";transport=").map(|(_, name)| name);
            transport.unwrap_or("udp") != destination.target.transport.uri_name()
        });

        self.pending = None;
        let (key, call_id) = cx.ids.new_call_key(&cx.node);
        self.key = position_key(key.position);
        let registrant =
            RegisterClient::new(registration, (login, call_id), &contacts_to_remove, now);
        self.registrant = Some(registrant);
        self.known_addresses = contacts_to_remove;
        self.address_index = 0;
        self.failures = 0;
    }

    fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        if let Some(pending) = &mut self.pending {
            if !pending.on_timeout(cx, now) {
                return;
            }
            self.pending = None;
            cx.stats.duty_timed_out(DutyKind::Register);
            let action = self
                .registrant
                .as_mut()
                .map(|client| client.on_no_response(now));
            self.apply_action(cx, action, now);
        } else if self
            .registrant
            .as_ref()
            .is_some_and(|client| client.due() <= now)
        {
            self.failures = 0;
            self.keep_server(cx);
            self.send_register(cx, None, now);
        }
    }

    /// Directs a refresh to the server that has the registration, unless DNS now prefers another.
    /// Each lookup may reorder servers of equal priority.
    fn keep_server(&mut self, cx: &ShardContext) {
        let preferred = self
            .server
            .filter(|server| cx.peers.is_preferred_server(self.peer, *server));
        let index = cx.peers.at(self.peer).and_then(|status| {
            let mut addresses = status.addresses.iter();
            addresses.position(|to| Some(to.target.address) == preferred)
        });
        if let Some(index) = index {
            self.address_index = index;
        } else if self.server.is_some() && self.was_preferred {
            self.address_index = 0;
        }
    }

    /// Sets the server that has the registration, and reports it to the other shards.
    fn set_server(&mut self, cx: &mut ShardContext, server: Option<SocketAddr>, now: Instant) {
        self.server = server;
        self.was_preferred =
            server.is_some_and(|server| cx.peers.is_preferred_server(self.peer, server));
        cx.peers.set_registered_server(self.peer, server, now);
    }

    /// Stops registering, because another member has become responsible.
    fn leave(&mut self, cx: &ShardContext, now: Instant) {
        let view = &cx.node.view;
        let next = view.holders(self.position, 1);
        let next = next.first().and_then(|next| view.member(*next));

        // If the next member registers the same Contact, unregistering would remove its binding.
        let is_shared = |out_flow: &Flow| {
            let mut addresses = next
                .iter()
                .flat_map(|info| &info.meta.sip)
                .filter_map(|url| url.split_once("://"));
            addresses.any(|(_, address)| *address == *out_flow.advertise)
        };

        let was_stand_in = std::mem::take(&mut self.is_stand_in);
        match (&mut self.registrant, &self.flow) {
            (Some(registrant), Some(out_flow)) if !was_stand_in && !is_shared(out_flow) => {
                // The next member may be unable to connect until our connection is closed.
                let is_single = cx.transport.is_single_peer_connection(out_flow);
                registrant.leave(if is_single {
                    now
                } else {
                    now + HANDOVER_OVERLAP
                });
                self.drop_if_unregistered();
            }
            _ => {
                self.registrant = None;
                self.pending = None;
            }
        }
    }

    /// Drops the registration once our Contact has been removed.
    fn drop_if_unregistered(&mut self) {
        if self.pending.is_none()
            && self
                .registrant
                .as_ref()
                .is_some_and(RegisterClient::has_left)
        {
            self.registrant = None;
        }
    }

    /// Executes what the client requires after a response or a timeout: another request to the same
    /// server, a failover to the peer's next address, or nothing until it is due.
    fn apply_action(
        &mut self,
        cx: &mut ShardContext,
        action: Option<RegisterAction>,
        now: Instant,
    ) {
        match action {
            // A nonce is valid only at its server, and DNS may have reordered the addresses.
            Some(RegisterAction::Again) => self.send_register(cx, self.flow.clone(), now),
            Some(RegisterAction::Elsewhere) => {
                self.address_index = self.address_index.wrapping_add(1);
                self.failures = self.failures.saturating_add(1);
                let peer = cx.peers.at(self.peer);
                if peer.is_some_and(|peer| self.failures < peer.addresses.len()) {
                    self.send_register(cx, None, now);
                }
            }
            Some(RegisterAction::Rest) | None => {}
        }

        self.drop_if_unregistered();
        self.log_failure(cx);

        // Only a registrar that does not respond gets further attempts from a stand-in.
        let state = self.registrant.as_ref().map(RegisterClient::state);
        let is_unanswered = matches!(state, Some(RegistrationState::Refused(0, _)));
        let has_failed = matches!(state, Some(RegistrationState::Refused(..)));
        if self.is_stand_in && self.pending.is_none() && !is_unanswered {
            self.leave(cx, now);
        }
        if has_failed || self.registrant.is_none() {
            self.set_server(cx, None, now);
        }
    }

    /// Logs a failed registration.
    fn log_failure(&self, cx: &ShardContext) {
        let status = cx.peers.at(self.peer);
        let name = status.map_or("", |status| status.rules.name.as_str());
        match self.registrant.as_ref().map(RegisterClient::state) {
            Some(RegistrationState::Refused(0, _)) if self.pending.is_none() => {
                tracing::warn!(peer = name, "trunk registration got no response; retrying");
            }
            Some(RegistrationState::Refused(status, reason)) if self.pending.is_none() => {
                tracing::warn!(
                    peer = name,
                    status,
                    why = reason,
                    "trunk registration rejected; check `register`, `login` and `password_file`"
                );
            }
            _ => {}
        }
    }

    /// Sends a REGISTER on `flow`, or else to the peer's current address.
    fn send_register(&mut self, cx: &mut ShardContext, flow: Option<Flow>, now: Instant) {
        let Some(registrant) = &mut self.registrant else {
            return;
        };

        let status = cx.peers.at(self.peer);
        let peer = status.as_ref().map(|status| status.rules);
        let route = peer.and_then(|peer| peer.route_to(""));
        let addresses = status.map_or_else(Vec::new, |status| status.addresses);
        let index = self.address_index.checked_rem(addresses.len());
        let destination = index.and_then(|at| addresses.get(at));

        // Unregister over the flow whose Contact was registered.
        let flow = match flow {
            None if registrant.is_leaving() => self.flow.clone(),
            flow => flow,
        };
        let flow = flow.or_else(|| peer_flow(cx, peer?, destination?));
        // With no other address to try, wait the full Timer F (RFC 3261 17.1.2.2).
        let wait = if addresses.len() > 1 {
            RESPONSE_TIMEOUT
        } else {
            T1_X64
        };

        let Some(flow) = flow else {
            registrant.on_no_response(now);
            return;
        };

        let branch = cx.ids.seal_branch(self.key, registrant.call_id());
        let tag = cx.ids.random();
        let request = registrant.request_through(route.as_deref(), &flow, &branch, tag);
        let Some(request) = request else {
            registrant.on_no_response(now);
            return;
        };

        self.flow = Some(flow.clone());
        self.tls_failure = None;
        self.last_sent = Some(now);
        let position = self.key.position;
        self.pending = Some(PeerRequest::start(cx, position, flow, request, wait, now));
    }

    fn on_response(&mut self, cx: &mut ShardContext, response: &Message, now: Instant) {
        let status = response.status().unwrap_or_default();
        let is_late = |client: &RegisterClient| client.cseq() != response.cseq_number();
        if self.registrant.as_ref().is_none_or(is_late) {
            return; // a response to an earlier request
        }
        if status < 200
            && let Some(pending) = &mut self.pending
        {
            return pending.on_provisional(status, now);
        }

        let (Some(pending), Some(registrant)) = (self.pending.take(), &mut self.registrant) else {
            return;
        };

        let member_addresses = advertised_addresses(cx, |_| true);
        let is_member_address = |address: &str| {
            member_addresses
                .iter()
                .any(|advertised| advertised.split(';').next() == Some(address))
        };
        let random = cx.ids.random();
        let action =
            registrant.on_response(response, &pending.flow, is_member_address, random, now);
        if status < 300 && !registrant.is_leaving() {
            self.set_server(cx, Some(pending.flow.remote), now);
        }
        if action != RegisterAction::Again {
            cx.stats.count_duty(DutyKind::Register, status < 300);
        }
        self.apply_action(cx, Some(action), now);
    }
}
