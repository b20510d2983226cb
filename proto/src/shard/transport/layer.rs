//! The state of the transport layer: this node's listeners, and the peers that accept only one
//! connection.
//!
//! A flow names its listener by an index. That index is taken modulo the number of listeners,
//! because the runtime uses the quotient to distinguish a listener's local addresses. An address is
//! *shared* if it outlives the node, as a virtual IP does.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use callring_app::{PeerRules, PeerTable};
use callring_base::flow::{Flow, Transport, host_of};
use callring_base::ids::NodeId;
use callring_base::time::Instant;
use callring_cluster::view::{Role, View};
use callring_sip::dialog::Dialog;
use callring_sip::resolve::Target;

use super::holders::Holders;
use super::own_addresses::OwnAddresses;
use crate::shard::config::{Listener, Scope};

/// The remote address of a flow whose destination is not known yet.
pub(crate) const UNSPECIFIED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The destination of an outbound connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectTarget<'a> {
    pub(super) target: Target,
    /// The domain that was resolved. The server's certificate must match it.
    pub(super) name: &'a str,
    /// The host name by which the remote end knows us, if configured.
    pub(super) identity: Option<&'a str>,
}

impl<'a> ConnectTarget<'a> {
    /// Returns the destination of an existing connection.
    pub(super) fn of(flow: &'a Flow) -> Option<Self> {
        let connection = flow.connection.as_ref()?;
        let names = &connection.proven.tls_names;
        Some(Self {
            target: Target {
                transport: connection.transport,
                address: flow.remote,
            },
            name: names.first().map_or("", String::as_str),
            identity: None,
        })
    }
}

fn is_shared(listener: &Listener) -> bool {
    listener.scope == Scope::Cluster
}

/// Builds the flows that leave from this node's own sockets.
pub(crate) struct TransportLayer {
    node: NodeId,
    pub(super) listeners: Vec<Listener>,
    /// The peers to which only one member connects.
    pub(super) single_peers: Vec<PeerRules>,
    pub(super) own_addresses: OwnAddresses,
    pub(crate) holders: Holders,
}

impl TransportLayer {
    pub(crate) fn new(node: NodeId, listeners: Vec<Listener>, mut peers: Vec<PeerRules>) -> Self {
        peers.retain(|peer| peer.single);
        Self {
            node,
            holders: Holders::new(&listeners),
            listeners,
            single_peers: peers,
            own_addresses: OwnAddresses::default(),
        }
    }

    /// Updates the cluster's own addresses, and their holders, from a membership view.
    pub(crate) fn on_view(&mut self, view: &View, now: Instant) {
        self.own_addresses = OwnAddresses::new(&self.listeners, view);
        self.holders.on_view(view, now);
    }

    /// Returns whether the address of some listener outlives this node.
    pub(crate) fn has_shared_address(&self) -> bool {
        self.listeners.iter().any(is_shared)
    }

    /// Returns whether this node has a shared address that `flow` does not use: the flow is an
    /// outbound connection, or its listener has an address of this node only.
    pub(crate) fn bypasses_shared_address(&self, flow: &Flow) -> bool {
        self.has_shared_address()
            && (flow.is_ours() || !self.listener(flow.listener).is_some_and(is_shared))
    }

    /// Returns the listener that a flow of this node refers to.
    pub(crate) fn listener(&self, index: u16) -> Option<&Listener> {
        self.listeners.get(self.position(index)?)
    }

    /// Returns the number of the local listener that corresponds to a flow's. The number in the
    /// flow may be another member's, or from before a restart with other listeners. It is returned
    /// unchanged if it still fits, or if no listener has the transport.
    pub(crate) fn equivalent_listener(&self, flow: &Flow) -> u16 {
        let has_transport = |listener: &Listener| listener.transport == flow.transport();
        let is_same =
            |listener: &Listener| has_transport(listener) && listener.advertise == flow.advertise;
        let stored = self.listener(flow.listener);
        if stored.is_some_and(is_same) {
            return flow.listener;
        }

        let find = |fits: &dyn Fn(&Listener) -> bool| {
            u16::try_from(self.listeners.iter().position(fits)?).ok()
        };
        find(&is_same)
            .or_else(|| stored.is_some_and(has_transport).then_some(flow.listener))
            .or_else(|| find(&has_transport))
            .unwrap_or(flow.listener)
    }

    /// Returns the position of a numbered listener in the configuration.
    pub(crate) fn position(&self, number: u16) -> Option<usize> {
        usize::from(number).checked_rem(self.listeners.len())
    }

    /// Returns a UDP flow to `remote` from the listener at `index`.
    pub(super) fn flow_from(&self, index: u16, remote: SocketAddr) -> Option<Flow> {
        Some(Flow {
            connection: None,
            ingress: self.node,
            listener: index,
            remote,
            advertise: Arc::clone(&self.listener(index)?.advertise),
        })
    }

    /// Returns a placeholder flow for a destination that is not known yet.
    pub(crate) fn placeholder_flow(&self) -> Option<Flow> {
        self.flow_from(0, UNSPECIFIED)
    }

    /// Returns a flow to `remote` from the first UDP listener with a matching address family.
    pub(crate) fn flow_to(&self, remote: SocketAddr) -> Option<Flow> {
        let fits = |listener: &Listener| {
            listener.transport == Transport::Udp && matches_family(&listener.advertise, remote)
        };
        let index = self.listeners.iter().position(fits)?;
        self.flow_from(u16::try_from(index).ok()?, remote)
    }

    /// Returns a flow to `remote` from the UDP listener that advertises the host `identity`.
    pub(super) fn flow_with_identity(&self, identity: &str, remote: SocketAddr) -> Option<Flow> {
        let fits = |listener: &Listener| {
            listener.transport == Transport::Udp
                && has_host(&listener.advertise, identity)
                && matches_family(&listener.advertise, remote)
        };
        let index = self.listeners.iter().position(fits)?;
        self.flow_from(u16::try_from(index).ok()?, remote)
    }

    /// Returns a flow to the remote end of `like` from a local listener with the same transport, if
    /// there is one.
    pub(super) fn local_equivalent(&self, like: &Flow) -> Option<Flow> {
        let equivalent = self.equivalent_listener(like);
        let own_index = (like.ingress == self.node).then_some(equivalent);
        let fits = |listener: &Listener| matches_family(&listener.advertise, like.remote);
        if let Some(index) = own_index
            && self.listener(index).is_some_and(fits)
        {
            return self.flow_from(index, like.remote);
        }

        let mut candidates = (0_u16..)
            .zip(&self.listeners)
            .filter(|(_, listener)| listener.transport == like.transport());
        // Members list their networks in the same order, so the same index is on the same network.
        let same_index = self.position(equivalent);
        let counterpart = candidates.clone().find(|(index, listener)| {
            Some(usize::from(*index)) == same_index
                && listener.scope == Scope::Node
                && fits(listener)
        });
        let fitting =
            counterpart.or_else(|| candidates.clone().find(|(_, listener)| fits(listener)));

        // A listener of the other address family may advertise the address of a proxy in front of
        // it.
        let first = candidates.next().map(|(index, _)| index);
        let index = fitting.map(|(index, _)| index).or(own_index).or(first)?;
        self.flow_from(index, like.remote)
    }

    /// Returns whether the UA was given one of this member's addresses and has no connection to
    /// another member. A virtual address belongs to all of them, but a connection that was opened
    /// from it is lost when it moves.
    pub(crate) fn is_local_dialog(&self, dialog: &Dialog) -> bool {
        let is_elsewhere = dialog.flow.is_stream() && dialog.flow.ingress != self.node;
        !is_elsewhere
            && dialog.flow.source().is_none()
            && self
                .listeners
                .iter()
                .any(|listener| dialog.names(listener.transport.uri_name(), &listener.advertise))
    }

    /// Returns the transports on which this node or an edge can send requests.
    pub(crate) fn supported_transports(&self, view: &View) -> Vec<Transport> {
        let theirs = view
            .live()
            .filter(|info| info.meta.role == Role::Edge)
            .flat_map(|info| info.meta.sip.iter())
            .filter_map(|url| Transport::named(url.split_once("://")?.0));
        let ours = self.listeners.iter().map(|listener| listener.transport);
        let all: Vec<Transport> = ours.chain(theirs).collect();

        // In the order of RFC 3263 4.1, as far as it defines one.
        let order = [Transport::Udp, Transport::Tcp, Transport::Tls];
        order
            .into_iter()
            .filter(|transport| all.contains(transport))
            .collect()
    }

    /// Returns the peer at `to`, if only one member may connect to it (FLOWS.md F6.1).
    pub(super) fn single_peer(&self, to: ConnectTarget<'_>) -> Option<&PeerRules> {
        self.single_peers
            .iter()
            .find(|peer| peer.is_called(to.name, to.target.address))
    }

    /// Returns whether `flow` is an outbound connection to a peer that allows only one.
    pub(crate) fn is_single_peer_connection(&self, flow: &Flow) -> bool {
        flow.is_ours() && ConnectTarget::of(flow).is_some_and(|to| self.single_peer(to).is_some())
    }

    /// Updates the addresses of single-connection peers with their DNS results.
    pub(crate) fn update_single_peers(&mut self, peers: &PeerTable) {
        let found = peers
            .all()
            .filter(|peer| peer.rules.single)
            .map(|peer| PeerRules {
                addresses: Vec::from_iter(
                    peer.addresses
                        .iter()
                        .map(|peer_target| peer_target.target.address),
                ),
                ..peer.rules.clone()
            });
        self.single_peers = found.collect();
    }
}

/// Returns whether the advertised address has this host.
pub(super) fn has_host(advertise: &str, host: &str) -> bool {
    host_of(advertise).eq_ignore_ascii_case(host.trim_matches(['[', ']']))
}

/// Returns whether the advertised address has the same family as `remote`. A host name matches any.
pub(super) fn matches_family(advertise: &str, remote: SocketAddr) -> bool {
    let address = host_of(advertise).parse::<IpAddr>();
    address.map_or(true, |ip| ip.is_ipv4() == remote.is_ipv4())
}
