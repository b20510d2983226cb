//! Sends requests from a virtual IP, through the member that holds it (SIP.md S6.1).
//!
//! A UDP flow names only the listener, and each datagram is directed to the holder when it is sent.
//! An outbound connection names the holder and its source address, so that a record shows what
//! becomes of the connection when a member fails (FLOWS.md F6.9).

use std::net::SocketAddr;
use std::sync::Arc;

use callring_base::flow::{Flow, OutboundListener, host_of};
use callring_base::ids::{MemberId, NodeId};
use callring_cluster::view::MemberInfo;

use super::holders::Holder;
use super::layer::{ConnectTarget, TransportLayer, matches_family};
use super::select_flow::FlowSelector;
use crate::shard::config::{Listener, Reach, Scope, SharedAddress};

/// A listener of this node on an address of cluster scope.
#[derive(Clone, Copy)]
struct SharedListener<'a> {
    index: u16,
    listener: &'a Listener,
    address: &'a SharedAddress,
}

/// Whether a new flow may keep a virtual IP that no member is known to hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WithoutHolder {
    /// A request has just arrived at the address, so the reports are out of date.
    Keep,
    UseOwnAddress,
}

/// Borrows a [`FlowSelector`] to choose between a virtual IP and the node's own address.
pub(crate) struct VirtualIpSelector<'s, 'a>(pub(super) &'s FlowSelector<'a>);

impl<'a> VirtualIpSelector<'_, 'a> {
    fn transport(&self) -> &'a TransportLayer {
        self.0.transport
    }

    fn me(&self) -> NodeId {
        self.0.node.view.me.node
    }

    fn shared_listeners(&self) -> impl Iterator<Item = SharedListener<'a>> {
        let listeners = (0..).zip(&self.transport().listeners);
        listeners.filter_map(|(index, listener)| {
            Some(SharedListener {
                index,
                listener,
                address: listener.shared.as_ref()?,
            })
        })
    }

    /// Returns the shared listener that `flow` uses, on whichever member.
    fn listener_of(&self, flow: &Flow) -> Option<SharedListener<'a>> {
        // A higher number stands for another local address of a wildcard listener.
        let is_other_address = flow.ingress == self.me()
            && usize::from(flow.listener) >= self.transport().listeners.len();
        if self.transport().holders.is_empty() || is_other_address {
            return None;
        }

        self.shared_listeners().find(|shared| {
            shared.listener.transport == flow.transport()
                && shared.listener.advertise == flow.advertise
                && shared.address.ip.is_ipv4() == flow.remote.is_ipv4()
        })
    }

    /// Returns the holder of a listener's address, and the index of that listener there.
    fn holder_of(&self, shared: SharedListener<'_>) -> Option<(&'a MemberInfo, u16)> {
        let Holder::One(node) = self.transport().holders.of(shared.address.ip) else {
            return None;
        };
        let info = self.0.node.view.node(node)?;
        if node == self.me() {
            return Some((info, shared.index));
        }

        let listener = shared.listener;
        let wanted = Some((listener.transport.uri_name(), &*listener.advertise));
        let mut urls = info.meta.sip.iter();
        let index = urls.position(|url| url.split_once("://") == wanted)?;
        Some((info, index.try_into().ok()?))
    }

    /// Returns the holder of the virtual IP that `flow` uses.
    pub(crate) fn holder(&self, flow: &Flow) -> Option<NodeId> {
        let (holder, _) = self.holder_of(self.listener_of(flow)?)?;
        Some(holder.id.node)
    }

    /// Returns whether `flow` uses a virtual IP whose holder does not respond.
    pub(crate) fn has_silent_holder(&self, flow: &Flow) -> bool {
        self.holder(flow)
            .is_some_and(|holder| !self.0.is_reachable(holder))
    }

    /// Returns whether `flow` is an outbound connection whose source address is a virtual IP.
    pub(crate) fn is_source_of(&self, flow: &Flow) -> bool {
        let is_source = |shared: SharedListener<'_>| flow.source() == Some(shared.address.ip);
        self.shared_listeners().any(is_source)
    }

    /// Returns whether `flow` is an inbound connection to a virtual IP that has moved to another
    /// member, while its own member does not respond.
    pub(crate) fn has_left_silent_member(&self, flow: &Flow) -> bool {
        let Some(connection) = flow.connection.as_ref().filter(|_| !flow.is_ours()) else {
            return false;
        };

        let local = connection.local.ip().to_canonical();
        let holder = self.transport().holders.of(local);
        matches!(holder, Holder::One(node) if node != flow.ingress)
            && !self.0.is_reachable(flow.ingress)
    }

    // ---- new flows ----

    /// Returns the flow for a new request to the remote end of `default`: from a virtual IP if that
    /// has a holder and reaches the remote end, and otherwise from the node's own address. `origin`
    /// is the flow of the request that has caused it.
    #[inline]
    pub(crate) fn select_source(&self, default: Flow, origin: Option<&Flow>) -> Flow {
        if self.transport().holders.is_empty() {
            return default;
        }

        let has_arrived_there = |origin: &Flow| {
            !origin.is_ours()
                && !origin.remote.ip().is_unspecified()
                && host_of(&origin.advertise) == host_of(&default.advertise)
        };
        let without_holder = if origin.is_some_and(has_arrived_there) {
            WithoutHolder::Keep
        } else {
            WithoutHolder::UseOwnAddress
        };
        self.other_source(&default, without_holder)
            .unwrap_or(default)
    }

    fn other_source(&self, default: &Flow, without_holder: WithoutHolder) -> Option<Flow> {
        let remote = default.remote;
        let Some(shared) = self.listener_of(default) else {
            return self
                .shared_listeners()
                .filter(|shared| shared.listener.transport == default.transport())
                .filter(|shared| shared.address.reach(remote.ip()) == Reach::Direct)
                .find_map(|shared| self.leave_from(shared, default));
        };

        if shared.address.reach(remote.ip()) == Reach::None {
            return None;
        }
        match self.transport().holders.of(shared.address.ip) {
            Holder::One(_) => self.leave_from(shared, default),
            Holder::None if without_holder == WithoutHolder::UseOwnAddress => {
                self.leave_from_own_address(default)
            }
            Holder::None | Holder::Unknown => None,
        }
    }

    /// Returns the flow from a virtual IP to the remote end of `like`, if the address has a holder.
    fn leave_from(&self, shared: SharedListener<'_>, like: &Flow) -> Option<Flow> {
        let (holder, index) = self.holder_of(shared)?;
        if !like.is_stream() {
            return self.transport().flow_from(shared.index, like.remote);
        }

        let flow = connection_at(holder.id, index, shared.listener, like)?;
        Some(flow.with_source(shared.address.ip))
    }

    /// Returns the flow from this node's own address to the remote end of `like`, if a listener of
    /// node scope can reach it.
    fn leave_from_own_address(&self, like: &Flow) -> Option<Flow> {
        let fits = |listener: &Listener| {
            listener.scope == Scope::Node
                && listener.transport == like.transport()
                && matches_family(&listener.advertise, like.remote)
                && (is_loopback(like.remote) || !advertises_loopback(listener))
        };
        let mut listeners = (0..).zip(&self.transport().listeners);
        let (index, listener) = listeners.find(|(_, listener)| fits(listener))?;

        if !like.is_stream() {
            return self.transport().flow_from(index, like.remote);
        }
        // Another member may have been chosen as the only one that connects to this peer.
        let is_local = like.ingress == self.me();
        connection_at(self.0.node.view.me, index, listener, like).filter(|_| is_local)
    }

    // ---- existing flows ----

    /// Returns this node's flow from the virtual IP of another member's UDP flow.
    pub(super) fn local_equivalent(&self, like: &Flow) -> Option<Flow> {
        let shared = self.listener_of(like)?;
        self.transport().flow_from(shared.index, like.remote)
    }

    /// Returns the holder's connection that takes the place of the outbound connection `like`. One
    /// that had to be opened from a node's own address gives way to it too.
    pub(super) fn current_connection(&self, like: &Flow) -> Option<Flow> {
        let shared = self.listener_of(like)?;
        if shared.address.reach(like.remote.ip()) == Reach::None {
            return None;
        }
        self.leave_from(shared, like)
    }

    /// Returns the holder's connection, if the outbound connection `flow` has been lost because its
    /// member has failed or no longer has the virtual IP.
    pub(crate) fn replacement(&self, flow: &Flow) -> Option<Flow> {
        if !flow.is_ours() {
            return None;
        }

        let current = self.current_connection(flow)?;
        let is_lost = if self.is_source_of(flow) {
            let process = |flow: &Flow| {
                let member = flow.id()?.member;
                Some((member.node, member.incarnation.boot))
            };
            process(flow) != process(&current)
        } else {
            !self.0.is_reachable(flow.ingress)
        };
        is_lost.then_some(current)
    }

    /// Directs a message that leaves from a virtual IP to the holder. Returns `None` if the message
    /// must wait for its retransmission.
    #[inline]
    pub(super) fn through_holder(&self, flow: Flow, message: &[u8]) -> Option<Flow> {
        if self.transport().holders.is_empty() {
            return Some(flow);
        }

        // A request shows where the address is sooner than the gossip does.
        if message.starts_with(b"SIP/") && self.0.is_reachable(flow.ingress) {
            return Some(flow);
        }
        if !flow.is_stream() {
            return Some(self.datagram_at_holder(&flow).unwrap_or(flow));
        }
        if !self.is_source_of(&flow) {
            return Some(flow);
        }

        // The record of an INVITE must name the source address that it was really sent from.
        let current = if message.starts_with(b"INVITE ") {
            self.current_connection(&flow)
        } else {
            self.0.equivalent_connection(&flow)
        };
        current.filter(|current| self.0.is_reachable(current.ingress))
    }

    fn datagram_at_holder(&self, flow: &Flow) -> Option<Flow> {
        let shared = self.listener_of(flow)?;
        let (holder, listener) = self.holder_of(shared)?;
        let node = holder.id.node;
        let is_usable = node != flow.ingress
            && shared.address.reach(flow.remote.ip()) != Reach::None
            && self.0.is_reachable(node);
        is_usable.then(|| Flow {
            ingress: node,
            listener,
            ..flow.clone()
        })
    }
}

/// Returns the connection from a member's listener to the remote end of the connection `like`.
fn connection_at(member: MemberId, index: u16, listener: &Listener, like: &Flow) -> Option<Flow> {
    let to = ConnectTarget::of(like)?;
    let listener = OutboundListener {
        index,
        transport: listener.transport,
        advertise: Arc::clone(&listener.advertise),
    };
    Some(Flow::ours(member, listener, like.remote, to.name))
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

fn advertises_loopback(listener: &Listener) -> bool {
    let address = host_of(&listener.advertise).parse();
    address.is_ok_and(|address: std::net::IpAddr| address.is_loopback())
}
