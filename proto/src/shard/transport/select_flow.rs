//! Selects the member, socket or connection through which a message is sent (SIP.md S6).
//!
//! An outbound connection (FLOWS.md F6) is tied to a listener with the same transport, so that the
//! remote end can reconnect. Only its flow is built here; the runtime connects on the first write.
//!
//! The address that a UA was given can fail with its node while the call continues elsewhere
//! (SIP.md S1.2). Advertised addresses are compared as text and never resolved.
//!
//! Many methods take an existing flow, `like`, and return a usable one that is as close to it as
//! possible.
//!
//! Messages to a UA that uses an edge leave through it.

use std::net::SocketAddr;
use std::sync::Arc;

use callring_app::internal_dialog::{self, is_internal};
use callring_app::pbx_rules::PbxRules;
use callring_app::{Apps, PeerRules, PeerTable};
use callring_base::flow::{Flow, OutboundListener, Transport, host_of};
use callring_base::ids::{CallId, MemberId, NodeId};
use callring_cluster::view::{MemberInfo, Role};
use callring_sip::dialog::{Dialog, dialog_target, next_hop_uri};
use callring_sip::header::NameAddr;
use callring_sip::leg::Leg;
use callring_sip::registrar::Binding;
use callring_sip::resolve::{Target, target_of, transport_of};
use callring_sip::uri::{Scheme, Uri};

use super::layer::{ConnectTarget, TransportLayer, UNSPECIFIED, has_host, matches_family};
use super::own_addresses::host_in;
use super::virtual_ip::VirtualIpSelector;
use crate::shard::common::{GatedCluster, Identifiers, LocalNode};
use crate::shard::config::Scope;

/// The status of an advertised address, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressStatus {
    /// No live member has the address.
    Gone,
    /// Its member is draining, but still forwards messages.
    Draining,
    /// Its member is alive and not draining.
    Live,
}

impl AddressStatus {
    /// Returns the status of a member's addresses.
    pub(crate) const fn of_member(info: &MemberInfo) -> Self {
        match (info.state.is_live(), info.meta.draining) {
            (false, _) => Self::Gone,
            (true, true) => Self::Draining,
            (true, false) => Self::Live,
        }
    }
}

/// How to reach a UA whose inbound connection was lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reconnect {
    /// It cannot be reached, and must reconnect itself.
    None,
    /// Through this outbound connection.
    Over(Flow),
    /// By resolving this URI first.
    Resolve(String),
}

impl Reconnect {
    /// Returns the connection, if one can be opened without a DNS lookup.
    pub(crate) fn flow(self) -> Option<Flow> {
        match self {
            Self::Over(flow) => Some(flow),
            Self::Resolve(_) | Self::None => None,
        }
    }
}

/// Selects flows for one call or other record, such as a user's bindings, or for messages that
/// belong to none.
pub(crate) struct FlowSelector<'a> {
    /// The call or record that the message belongs to. Another member counts as reachable only if
    /// its shard for this key responds.
    pub(crate) key: Option<CallId>,
    pub(crate) transport: &'a TransportLayer,
    pub(crate) node: &'a LocalNode,
    pub(crate) cluster: &'a GatedCluster,
    pub(crate) peers: &'a PeerTable,
    pub(crate) apps: &'a Apps,
    pub(crate) ids: &'a Identifiers,
}

impl<'a> FlowSelector<'a> {
    pub(crate) fn virtual_ip(&self) -> VirtualIpSelector<'_, 'a> {
        VirtualIpSelector(self)
    }

    /// Returns whether `node` is this node or a member that responds.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        node == self.node.view.me.node
            || self
                .cluster
                .connectivity()
                .reachable(node, self.key)
                .is_some()
    }

    /// Returns whether a UA's connection is currently unusable, because its process has gone or is
    /// silent.
    pub(crate) fn is_connection_unusable(&self, flow: &Flow) -> bool {
        let is_inbound = flow.is_stream() && !flow.is_ours();
        is_inbound && (self.node.is_connection_lost(flow) || !self.is_reachable(flow.ingress))
    }

    /// Returns the flow for a new message to the remote end of `like`: its connection, or the edge
    /// that it arrived at, or else our own socket.
    pub(crate) fn reply_path(&self, like: &Flow) -> Option<Flow> {
        if is_internal(like) {
            return Some(internal_dialog::flow(self.node.view.me.node));
        }
        if like.is_ours() {
            return self.equivalent_connection(like);
        }
        if like.is_stream() {
            return Some(like.clone());
        }

        let is_edge = |info: &MemberInfo| info.meta.role == Role::Edge;
        let ingress = self.node.view.node(like.ingress);
        if like.ingress == self.node.view.me.node || !ingress.is_some_and(is_edge) {
            return self.local_equivalent(like);
        }
        self.udp_flow_at_ingress(like)
            .or_else(|| self.flow_with_same_address(like))
    }

    /// Returns a UDP flow if its member is reachable and still has its address. The member may have
    /// restarted with other listeners.
    fn udp_flow_at_ingress(&self, like: &Flow) -> Option<Flow> {
        let info = self.node.view.node(like.ingress);
        if !self.is_reachable(like.ingress) {
            return None;
        }

        let urls = &info?.meta.sip;
        let is_same = |url: &Arc<str>| url.strip_prefix("udp://") == Some(&like.advertise);

        let mut flow = like.clone();
        if !urls.get(usize::from(like.listener)).is_some_and(is_same) {
            flow.listener = urls.iter().position(is_same)?.try_into().ok()?;
        }
        Some(flow)
    }

    /// Returns a flow to `remote` for a call that arrived on `like`. It uses the same socket if the
    /// address family matches, but never the same connection.
    pub(crate) fn similar_flow_to(&self, like: &Flow, remote: SocketAddr) -> Option<Flow> {
        let own_flow = || self.transport.flow_to(remote);
        let like = if like.is_stream() {
            // If the connection is at an edge, the UDP socket should be there too.
            let edge = |info: &&MemberInfo| info.meta.role == Role::Edge;
            let at_edge = self
                .node
                .view
                .node(like.ingress)
                .filter(edge)
                .and_then(|edge| udp_flow_at(edge, remote, None));
            at_edge.or_else(own_flow)?
        } else if like.remote.is_ipv4() != remote.is_ipv4() || is_internal(like) {
            own_flow()?
        } else {
            let mut like = like.clone();
            like.remote = remote;
            like
        };
        self.reply_path(&like)
    }

    /// Returns the flow for a new in-dialog message. A NAT admits only packets from the socket that
    /// the UA has sent to.
    pub(crate) fn dialog_flow(&self, dialog: &Dialog) -> Option<Flow> {
        let flow = &dialog.flow;
        if dialog.is_behind_nat() && self.is_reachable(flow.ingress) && !flow.is_ours() {
            return Some(flow.clone());
        }

        if let Some(other) = self.flow_for_other_transport(dialog) {
            return Some(other);
        }

        // A NAT or a firewall is invisible if the UA's Contact has its public address.
        if !flow.is_stream()
            && dialog_target(dialog).address == flow.remote
            && let Some(proven) = self.proven_flow(flow)
        {
            return Some(proven);
        }

        let path = self.reply_path(flow)?;
        if dialog.is_behind_nat() && !flow.is_stream() && path.advertise != flow.advertise {
            return self.flow_with_same_address(flow); // a virtual IP outlives its holder
        }
        Some(path)
    }

    /// Returns another member's UDP flow, if this member would send from another address, and that
    /// member is reachable and not draining. A member that has just restarted may have other
    /// addresses than its last known ones.
    pub(crate) fn proven_flow(&self, flow: &Flow) -> Option<Flow> {
        if flow.is_stream() || is_internal(flow) || flow.ingress == self.node.view.me.node {
            return None;
        }

        let ingress = self.node.view.node(flow.ingress).filter(|info| info.known);
        let status = AddressStatus::of_member(ingress?);
        let has_address = |own: Flow| own.advertise == flow.advertise;
        if status != AddressStatus::Live || self.local_equivalent(flow).is_some_and(has_address) {
            return None;
        }
        self.udp_flow_at_ingress(flow)
    }

    /// Returns the flow to a UA that registered over `flow`, or `None` if its connection was lost
    /// with its member.
    pub(crate) fn binding_flow(&self, flow: &Flow) -> Option<Flow> {
        let is_reachable = self.is_reachable(flow.ingress);
        let is_connection = flow.id().is_some();
        if is_connection {
            (is_reachable && !self.node.is_connection_lost(flow)).then(|| flow.clone())
        } else if is_reachable {
            Some(flow.clone())
        } else {
            self.flow_with_same_address(flow)
        }
    }

    /// Returns whether a binding is currently reachable, as far as this member knows.
    pub(crate) fn can_reach(&self, binding: &Binding) -> bool {
        !binding.routes.is_empty() || self.binding_flow(&binding.flow).is_some()
    }

    /// Returns the same advertised address on another live member, or else a flow from a local
    /// listener.
    pub(super) fn flow_with_same_address(&self, like: &Flow) -> Option<Flow> {
        if is_internal(like) {
            return self.reply_path(like);
        }

        let url = format!("{}://{}", like.transport().uri_name(), like.advertise);
        let other = self.node.view.live().find_map(|info| {
            let node = info.id.node;
            let listener = info
                .meta
                .sip
                .iter()
                .position(|advertised| **advertised == *url)?;
            (self.is_reachable(node) && node != like.ingress).then_some(Flow {
                ingress: node,
                listener: u16::try_from(listener).ok()?,
                ..like.clone()
            })
        });
        other.or_else(|| self.local_equivalent(like))
    }

    /// Returns the local equivalent of a UDP flow. If it was another member's, the listener is
    /// selected by our *identity*: the host name by which the peer knows us.
    fn local_equivalent(&self, like: &Flow) -> Option<Flow> {
        if like.ingress != self.node.view.me.node
            && let Some(flow) = self.virtual_ip().local_equivalent(like)
        {
            return Some(flow);
        }

        if like.ingress != self.node.view.me.node
            && let Some(identity) = self.identity_at("", like.remote)
        {
            // Accounts at one address may have different identities, so the previous one is kept.
            let hosts = [host_of(&like.advertise), identity];
            let flow = hosts
                .iter()
                .find_map(|host| self.transport.flow_with_identity(host, like.remote));
            return flow.or_else(|| self.transport.local_equivalent(like));
        }
        self.transport.local_equivalent(like)
    }

    // ---- peers ----

    /// Returns the peer that is called at this host or address, or whose sources include it.
    pub(crate) fn peer_at(&self, host: &str, address: SocketAddr) -> Option<&'a PeerRules> {
        if let Some(peer) = self.peers.called(host, address) {
            return Some(peer);
        }
        if address == UNSPECIFIED {
            return None;
        }

        let source = self.peers.source(address.ip());
        self.peers.named(self.apps.peer(source).or(source.peer)?)
    }

    /// Returns the peer whose rules apply to a request for the URI `target`: the `named` one, or
    /// else the one at that host. Returns `None` if no peer has such rules.
    pub(crate) fn egress_rules(&self, named: Option<&str>, target: &str) -> Option<&'a PeerRules> {
        if !self.peers.has_egress_rules() {
            return None;
        }

        named.and_then(|name| self.peers.named(name)).or_else(|| {
            let uri = Uri::parse(target).ok()?;
            let address = target_of(&uri).map_or(UNSPECIFIED, |target| target.address);
            self.peer_at(uri.host.as_str(), address)
        })
    }

    /// Returns whether a UA that is not at a peer has named a trunk as its dialog's next hop. A
    /// trunk may take a re-INVITE for a new call to the number in that Contact.
    pub(crate) fn next_hop_is_foreign_trunk(&self, dialog: &Dialog) -> bool {
        if self.peers.all().next().is_none() || !dialog.is_established() || dialog.is_behind_nat() {
            return false;
        }

        let hop = next_hop_uri(&dialog.remote_target, &dialog.route_set);
        let host = host_in(&hop).trim_matches(['[', ']']);
        let address = host.parse().ok();
        if address == Some(dialog.flow.remote.ip().to_canonical()) {
            return false;
        }

        let source = self.peers.source_of(&dialog.flow);
        let address = address.map_or(UNSPECIFIED, |ip| SocketAddr::new(ip, 5060));
        let is_trunk = |peer: &PeerRules| {
            // The legs of a peer with an outbound proxy have the proxy as their source.
            (!peer.addresses.is_empty() || !peer.names.is_empty()) && peer.route_to(&hop).is_none()
        };
        let is_from_peer = self.apps.peer(source).or(source.peer).is_some();
        !is_from_peer && self.peer_at(host, address).is_some_and(is_trunk)
    }

    fn pbx_rules_at(&self, host: &str, address: SocketAddr) -> Option<&'a PbxRules> {
        let rules = self.apps.pbx_rules();
        if rules.is_empty() {
            return None;
        }
        rules.get(&self.peers.called(host, address)?.name)
    }

    /// Applies a PBX's `keep_transport` setting to a request that has arrived on `origin`. If the
    /// setting lists the user in `from`, a UDP `target` gets the TCP or TLS transport of `origin`.
    /// Any other target is returned unchanged.
    pub(crate) fn keep_transport(
        &self,
        origin: &Flow,
        from: &str,
        host: &str,
        target: Target,
    ) -> Target {
        let transport = origin.transport();
        let is_kept = |rules: &PbxRules| {
            let user = NameAddr::parse(from)
                .ok()
                .and_then(|from| from.uri.user_text());
            let is_supported = transport == Transport::Tcp
                || (transport == Transport::Tls && rules.tls_server.is_some());
            is_supported && user.is_some_and(|user| rules.keeps_transport_of(&user))
        };

        let rules = self.pbx_rules_at(host, target.address);
        if target.transport == Transport::Udp && rules.is_some_and(is_kept) {
            Target {
                transport,
                ..target
            }
        } else {
            target
        }
    }

    /// Returns whether `server` gets connections because of `keep_transport`. It may treat their
    /// source port as our address, and then cannot reach us in a dialog whose connection is lost.
    pub(crate) fn keeps_transport_to(&self, server: SocketAddr) -> bool {
        self.apps.pbx_rules().iter().any(|(peer, rules)| {
            !rules.keep_transport.is_empty() && self.peers.server_at(peer, server).is_some()
        })
    }

    fn identity_at(&self, host: &str, address: SocketAddr) -> Option<&'a str> {
        if !self.peers.has_egress_rules() {
            return None;
        }
        self.peer_at(host, address)?.identity.as_deref()
    }

    /// Returns the flow to a target from the listener that advertises `identity`, the host name by
    /// which the target knows us (FLOWS.md F8.2), or from the default listener if there is none for
    /// that transport. Without an identity, a virtual IP is preferred.
    pub(crate) fn flow_with_identity(
        &self,
        identity: Option<&str>,
        like: Option<&Flow>,
        target: Target,
        name: &str,
    ) -> Option<Flow> {
        if target.transport.is_stream() {
            let to = ConnectTarget {
                target,
                name,
                identity,
            };
            if identity.is_some()
                && let Some(flow) = self.connect_to(like, to)
            {
                return Some(flow);
            }
            return self.connect_named(like, target, name);
        }

        let remote = target.address;
        let default = match like {
            Some(like) => self.similar_flow_to(like, remote),
            None => self.transport.flow_to(remote),
        };

        let Some(identity) = identity else {
            return Some(self.virtual_ip().select_source(default?, like));
        };
        let has_identity = |flow: &Flow| has_host(&flow.advertise, identity);
        if default.as_ref().is_some_and(has_identity) {
            return default;
        }

        let edge = like.and_then(|like| self.edge(like.ingress));
        let at_edge = edge.and_then(|edge| udp_flow_at(edge, remote, Some(identity)));
        at_edge
            .or_else(|| self.transport.flow_with_identity(identity, remote))
            .or(default)
    }

    /// Returns the TCP connection for a request of `size` bytes, if `udp` is a UDP flow and the
    /// request exceeds the peer's limit (RFC 3261 18.1.1).
    pub(crate) fn tcp_if_oversized(
        &self,
        peer: &PeerRules,
        udp: &Flow,
        size: usize,
    ) -> Option<Flow> {
        if udp.is_stream() || size <= usize::try_from(peer.udp_max?).ok()? {
            return None;
        }

        let target = Target {
            transport: Transport::Tcp,
            address: udp.remote,
        };
        let tcp = self.flow_with_identity(Some(host_of(&udp.advertise)), Some(udp), target, "");
        if tcp.is_none() {
            tracing::warn!(
                peer = peer.name,
                size,
                "a request exceeds `udp_max` but is sent over UDP; add a TCP listener for this peer"
            );
        }
        tcp
    }

    // ---- the cluster's own addresses ----

    /// Returns whether the dialog's next hop is a Contact that names the cluster: a URI of one of
    /// its domains, such as a GRUU, or one of its listeners. It does not locate the UA.
    pub(crate) fn contact_names_cluster(&self, dialog: &Dialog) -> bool {
        let own = &self.transport.own_addresses;
        let host = host_in(&dialog.remote_target);

        let is_listener = || {
            Uri::parse(&dialog.remote_target).is_ok_and(|uri| {
                let address = target_of(&uri).map_or(UNSPECIFIED, |target| target.address);
                own.has_uri(&uri) && !self.is_peer_address(host, address)
            })
        };
        let names_cluster =
            self.peers.local_domain(host).is_some() || (own.may_have_host(host) && is_listener());
        names_cluster && !self.is_routed(dialog)
    }

    /// Returns whether `address`, which the dialog's next hop resolved to, is a listener of the
    /// cluster that no route leads to.
    pub(crate) fn resolves_to_cluster(&self, dialog: &Dialog, address: SocketAddr) -> bool {
        // A listener that advertises a name is also known by the address that the UA connected to.
        let is_local = dialog
            .flow
            .connection
            .as_ref()
            .filter(|connection| !connection.is_ours())
            .is_some_and(|connection| connection.local == address);
        (is_local || self.is_own_listener(address)) && !self.is_routed(dialog)
    }

    /// Returns whether a member advertises `address`.
    pub(crate) fn is_own_listener(&self, address: SocketAddr) -> bool {
        self.transport.own_addresses.has_address(address) && !self.is_peer_address("", address)
    }

    /// Returns whether this host or address is a configured peer's. A listener may advertise the
    /// address of a proxy in front of it, and that address then leads to the proxy.
    fn is_peer_address(&self, host: &str, address: SocketAddr) -> bool {
        self.peers.all().any(|peer| {
            peer.addresses
                .iter()
                .any(|peer_target| peer_target.target.address == address)
                || peer.rules.names.iter().any(|name| name.is_of(host))
        })
    }

    /// Returns whether a route, and not the remote UA, has determined the dialog's next hop: it has
    /// a route set, its INVITE has no response yet, or the cluster has called itself.
    fn is_routed(&self, dialog: &Dialog) -> bool {
        let call_id = dialog.call_id.as_bytes();
        let tag = &dialog.remote_tag;
        (!dialog.route_set.is_empty() && !dialog.is_behind_nat())
            || !dialog.is_established()
            || self.ids.sealer.open_tag(call_id, tag).is_some()
    }

    // ---- outbound connections ----

    /// Returns the flow to a resolved target, for a call that arrived on `like`. `name` is the
    /// domain that was resolved.
    pub(crate) fn flow_to_target(&self, like: &Flow, target: Target, name: &str) -> Option<Flow> {
        self.flow_with_identity(
            self.identity_at(name, target.address),
            Some(like),
            target,
            name,
        )
    }

    /// Selects a connection to the server `name`, under the identity configured for it.
    fn connect_named(&self, like: Option<&Flow>, target: Target, name: &str) -> Option<Flow> {
        let identity = self.peers.identity(name, target.address);
        let to = ConnectTarget {
            target,
            name,
            identity,
        };
        self.connect_to(like, to)
    }

    /// Selects a connection to an address, without a server name or an identity.
    pub(crate) fn connect_unnamed(&self, like: &Flow, target: Target) -> Option<Flow> {
        let to = ConnectTarget {
            target,
            name: "",
            identity: None,
        };
        self.connect_to(Some(like), to)
    }

    /// Selects the connection to `to` for a call that arrived on `like`. Prefers that of the holder
    /// of a virtual IP, unless the identity is another address.
    fn connect_to(&self, like: Option<&Flow>, to: ConnectTarget<'_>) -> Option<Flow> {
        let default = self.connect_directly(like, to)?;
        let virtual_ip = self.virtual_ip();
        Some(match to.identity {
            Some(_) => virtual_ip.current_connection(&default).unwrap_or(default),
            None => virtual_ip.select_source(default, like),
        })
    }

    /// Selects the connection to `to` without regard to a virtual IP. Prefers the edge that
    /// received the call, then this member, then any edge with that transport.
    fn connect_directly(&self, like: Option<&Flow>, to: ConnectTarget<'_>) -> Option<Flow> {
        // The rest of the shard knows a PBX's server by the address at which it is pinged. Its TLS
        // port and certificate name are substituted only here.
        let mut to = to;
        if to.target.transport == Transport::Tls
            && let Some(rules) = self.pbx_rules_at(to.name, to.target.address)
            && let Some(server) = &rules.tls_server
        {
            to.target.address.set_port(server.port);
            to.name = &server.name;
        }

        if let Some(peer) = self.transport.single_peer(to) {
            return outbound_flow_at(self.connecting_member(peer, to)?, to);
        }

        like.and_then(|like| self.edge(like.ingress))
            .and_then(|info| outbound_flow_at(info, to))
            .or_else(|| self.local_connection(to))
            .or_else(|| {
                self.node
                    .view
                    .live()
                    .filter(|info| self.is_edge(info))
                    .find_map(|info| outbound_flow_at(info, to))
            })
    }

    /// A *single-connection* peer accepts only one connection from the whole cluster. Returns the
    /// member that connects to it on behalf of all: the first on the hash ring at the position of
    /// the peer's name that responds and has a suitable listener. That is normally the member that
    /// pings the peer.
    fn connecting_member(&self, peer: &PeerRules, to: ConnectTarget<'_>) -> Option<&MemberInfo> {
        let position = self.ids.keyed_hash(&peer.name);
        let view = &self.node.view;
        let holders = view.holders(position, view.live().count());
        let can_connect = |info: &&MemberInfo| {
            self.is_reachable(info.id.node) && outbound_flow_at(info, to).is_some()
        };
        holders
            .iter()
            .filter_map(|member| view.member(*member))
            .find(can_connect)
    }

    /// Returns `node` if it is a reachable edge.
    fn edge(&self, node: NodeId) -> Option<&MemberInfo> {
        self.node.view.node(node).filter(|info| self.is_edge(info))
    }

    fn is_edge(&self, info: &MemberInfo) -> bool {
        info.meta.role == Role::Edge
            && self
                .cluster
                .connectivity()
                .reachable(info.id.node, self.key)
                .is_some()
    }

    fn local_connection(&self, to: ConnectTarget<'_>) -> Option<Flow> {
        let supported = self
            .transport
            .listeners
            .iter()
            .map(|listener| (listener.transport, listener.advertise.clone()));
        outbound_flow(self.node.view.me, supported, to)
    }

    /// Returns an equivalent of the outbound connection `like` that is usable now. If its member
    /// has gone or lost the call, the connection is made from here.
    pub(super) fn equivalent_connection(&self, like: &Flow) -> Option<Flow> {
        if let Some(assigned) = self.assigned_connection(like) {
            return Some(assigned);
        }

        let is_usable = like.ingress == self.node.view.me.node || self.edge(like.ingress).is_some();
        // It may be a peer's single connection, under a host name that the flow does not carry.
        let may_be_assigned = || {
            !self.transport.single_peers.is_empty()
                && self
                    .cluster
                    .connectivity()
                    .reachable(like.ingress, self.key)
                    .is_some()
        };
        if (is_usable || may_be_assigned()) && !self.virtual_ip().is_source_of(like) {
            return Some(like.clone());
        }

        let to = ConnectTarget::of(like)?;
        let previous_identity = Some(host_of(&like.advertise));
        let configured_identity = self.identity_at(to.name, like.remote);
        let connect_as = |identity| self.connect_directly(None, ConnectTarget { identity, ..to });
        connect_as(previous_identity)
            .or_else(|| connect_as(configured_identity))
            .or_else(|| connect_as(None))
    }

    /// Returns the same connection on the member that is currently responsible for it, if there is
    /// one: the holder of its virtual IP, or the member that connects to a single-connection peer.
    pub(crate) fn assigned_connection(&self, like: &Flow) -> Option<Flow> {
        if let Some(at_holder) = self.virtual_ip().current_connection(like) {
            return Some(at_holder);
        }

        let mut to = ConnectTarget::of(like)?;
        to.identity = self.transport.single_peer(to)?.identity.as_deref();
        self.connect_to(None, to)
    }

    /// Determines how to reconnect to a UA whose connection was lost (FLOWS.md F4.3). That needs a
    /// next hop that matches its source address, or a `[[peer]]`. A UA behind a NAT has neither,
    /// and over TLS an address alone is not enough.
    pub(crate) fn reconnect_to(&self, dialog: &Dialog) -> Reconnect {
        let flow = &dialog.flow;
        let transport = flow.transport();
        let is_stream = matches!(transport, Transport::Tcp | Transport::Tls);
        if !is_stream || flow.is_ours() {
            return Reconnect::None;
        }

        let hop = next_hop_uri(&dialog.remote_target, &dialog.route_set);
        let Some(hop) = with_transport(&hop, transport) else {
            return Reconnect::None;
        };

        if self.contact_names_cluster(dialog) {
            return Reconnect::None; // the UA's next REGISTER provides its flow
        }
        let Some(target) = Uri::parse(&hop).ok().as_ref().and_then(target_of) else {
            return Reconnect::Resolve(hop);
        };

        let Some(name) = self.server_name(flow, target) else {
            return Reconnect::None;
        };
        if !self.may_connect_back(flow, target) {
            return Reconnect::None;
        }

        self.flow_to_target(flow, target, name)
            .map_or(Reconnect::None, Reconnect::Over)
    }

    /// Returns whether `target` may replace the inbound connection `lost` (FLOWS.md F6.5). Only a
    /// peer, or a sender that has presented a certificate, may name another address than its own.
    pub(crate) fn may_connect_back(&self, lost: &Flow, target: Target) -> bool {
        let source = lost.remote.ip();
        let is_own_address = target.address.ip().to_canonical() == source.to_canonical();
        let has_certificate = || !self.peers.source_of(lost).names.is_empty();
        is_own_address || has_certificate() || self.peers.is_peer(source)
    }

    /// Returns the name that `target` must have in its certificate to replace the inbound
    /// connection `lost`: the previous client's, or a peer's. It is empty for TCP.
    fn server_name<'f>(&'f self, lost: &'f Flow, target: Target) -> Option<&'f str> {
        if !target.transport.is_secure() {
            return Some("");
        }
        let name = self
            .peers
            .source_of(lost)
            .names
            .iter()
            .find(|name| !name.starts_with('*'));
        name.map(String::as_str)
            .or_else(|| self.peers.name_at(target))
    }

    /// Returns the connection for responses to a request whose own connection is lost. It leads
    /// to the source address and the port in `sent_by` (RFC 3261 18.2.2). The sender must be a
    /// peer, or have named its source address, which a UA behind a NAT has not.
    pub(crate) fn response_connection(&self, dialog: &Dialog, sent_by: &str) -> Option<Flow> {
        let hop = next_hop_uri(&dialog.remote_target, &dialog.route_set);
        if Uri::parse(&hop).is_ok_and(|uri| uri.param("ob").is_some()) {
            return None; // only the UA's own flows reach it (RFC 5626 4.3)
        }

        let lost = &dialog.flow;
        let transport = lost.transport();
        let source = lost.remote.ip().to_canonical();
        let default_port = match transport {
            Transport::Tcp => 5060,
            Transport::Tls => 5061,
            Transport::Udp | Transport::Ws | Transport::Wss => return None,
        };

        let is_peer = self.apps.peer(self.peers.source_of(lost)).is_some();
        if !is_peer && host_of(sent_by).parse() != Ok(source) {
            return None;
        }

        let port = sent_by
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok());
        let address = SocketAddr::new(source, port.unwrap_or(default_port));
        let target = Target { transport, address };
        let identity = self
            .identity_at("", address)
            .unwrap_or(host_of(&lost.advertise));
        self.flow_with_identity(
            Some(identity),
            Some(lost),
            target,
            self.server_name(lost, target)?,
        )
    }

    /// Returns the flow to a UA whose next hop requires another transport than its current flow.
    pub(crate) fn flow_for_other_transport(&self, dialog: &Dialog) -> Option<Flow> {
        let flow = &dialog.flow;
        let target = dialog_target(dialog);
        if target.transport == flow.transport() {
            return None;
        }

        let as_peer = self.flow_to_target(flow, target, "");
        if !target.transport.is_stream() {
            return as_peer;
        }
        as_peer.or_else(|| self.connect_unnamed(flow, target))
    }

    // ---- advertised addresses ----

    /// Returns the status of the address that the UA was given.
    pub(crate) fn address_status(&self, dialog: &Dialog) -> AddressStatus {
        if is_internal(&dialog.flow) {
            return AddressStatus::Live;
        }
        self.best_address_status(|transport, advertise| dialog.names(transport, advertise))
    }

    /// Returns the status of the address that the UA sends responses to. While our INVITE is
    /// pending that is its sent-by, even if the UA has been given another address since.
    pub(crate) fn response_address_status(&self, leg: &Leg) -> AddressStatus {
        match leg.clients().response_address() {
            _ if is_internal(&leg.dialog().flow) => AddressStatus::Live,
            Some((leg_transport, leg_address)) => {
                self.best_address_status(|transport, advertise| {
                    (leg_transport.as_str(), leg_address.as_str()) == (transport, advertise)
                })
            }
            None => self.address_status(leg.dialog()),
        }
    }

    /// Returns the best status among the members that have a matching address.
    fn best_address_status(&self, matches: impl Fn(&str, &str) -> bool) -> AddressStatus {
        let me = self.node.view.me.node;
        let has_address = |info: &&MemberInfo| {
            let mut urls = info.meta.sip.iter().filter_map(|url| url.split_once("://"));
            self.is_reachable(info.id.node)
                && urls.any(|(transport, advertise)| matches(transport, advertise))
        };

        let status = |info: &MemberInfo| {
            if info.id.node == me {
                AddressStatus::Live // this member hands over its calls before it stops
            } else {
                AddressStatus::of_member(info)
            }
        };
        let matching = self.node.view.live().filter(has_address).map(status);
        matching.max().unwrap_or(AddressStatus::Gone)
    }

    /// Returns the flow to the UA, if it uses a node-scoped address of this member.
    pub(crate) fn node_scoped_flow(&self, dialog: &Dialog) -> Option<Flow> {
        let flow = self
            .reply_path(&dialog.flow)
            .filter(|flow| !is_internal(flow))?;
        let scope = self.transport.listener(flow.listener)?.scope;
        (flow.ingress == self.node.view.me.node && scope == Scope::Node).then_some(flow)
    }

    /// Returns whether responses on the outbound connection `flow` can no longer arrive, because
    /// its member has failed and no other takes over its source address (FLOWS.md F6.9).
    pub(crate) fn has_lost_source(&self, flow: &Flow) -> bool {
        flow.is_ours() && !self.is_reachable(flow.ingress) && !self.virtual_ip().is_source_of(flow)
    }

    /// Returns a replacement flow for a leg whose responses go to a dead address. A UA on an
    /// inbound connection needs none: it responds on its current connection.
    pub(crate) fn replacement_flow(&self, leg: &Leg) -> Option<Flow> {
        let flow = &leg.dialog().flow;
        if !leg.is_outgoing() || (flow.is_stream() && !flow.is_ours()) {
            return None;
        }

        if self.has_lost_source(flow) {
            return self.equivalent_connection(flow);
        }

        let out_flow = self.node_scoped_flow(leg.dialog())?;
        (self.response_address_status(leg) == AddressStatus::Gone).then_some(out_flow)
    }
}

/// Returns a flow to `remote` from a member's first UDP listener with a matching address family
/// and, if one is given, with the host `identity`.
fn udp_flow_at(info: &MemberInfo, remote: SocketAddr, identity: Option<&str>) -> Option<Flow> {
    let mut all = info
        .meta
        .sip
        .iter()
        .zip(0..)
        .filter_map(|(url, index)| Some((url.strip_prefix("udp://")?, index)));
    let (advertise, listener) = all.find(|(advertise, _)| {
        matches_family(advertise, remote) && identity.is_none_or(|host| has_host(advertise, host))
    })?;
    Some(Flow {
        connection: None,
        ingress: info.id.node,
        listener,
        remote,
        advertise: advertise.into(),
    })
}

/// Returns a member's flow to `to`, given its advertised listeners.
fn outbound_flow_at(info: &MemberInfo, to: ConnectTarget<'_>) -> Option<Flow> {
    let urls = info.meta.sip.iter().map(|url| {
        let (scheme, advertise) = url.split_once("://").unwrap_or_default();
        let supported = Transport::named(scheme).unwrap_or(Transport::Udp);
        (supported, Arc::from(advertise))
    });
    outbound_flow(info.id, urls, to)
}

/// Builds a member's flow to `to`, tied to the first listener that matches the transport, the
/// address family and our identity there.
fn outbound_flow(
    member: MemberId,
    listeners: impl Iterator<Item = (Transport, Arc<str>)>,
    to: ConnectTarget<'_>,
) -> Option<Flow> {
    let Target { transport, address } = to.target;
    let mut fitting = (0..).zip(listeners).filter(|(_, (supported, advertise))| {
        let has_identity = to.identity.is_none_or(|name| has_host(advertise, name));
        *supported == transport && matches_family(advertise, address) && has_identity
    });

    let (index, (_, advertise)) = fitting.next()?;
    let listener = OutboundListener {
        index,
        transport,
        advertise,
    };
    Some(Flow::ours(member, listener, address, to.name))
}

/// Returns the URI if it can be connected to with `transport`, which is added if the URI specifies
/// none.
fn with_transport(hop: &str, transport: Transport) -> Option<String> {
    let uri = Uri::parse(hop).ok()?;
    let is_outbound = uri.param("ob").is_some(); // RFC 5626 4.3
    let is_unroutable = uri.host.as_str().ends_with(".invalid"); // RFC 7118 5
    if is_outbound || is_unroutable {
        return None;
    }

    let hop = if uri.scheme == Scheme::Sip && uri.param("transport").is_none() {
        format!("{hop};transport={}", transport.uri_name())
    } else {
        hop.to_owned()
    };
    let effective = Uri::parse(&hop).ok().as_ref().and_then(transport_of);
    (effective == Some(transport)).then_some(hop)
}
