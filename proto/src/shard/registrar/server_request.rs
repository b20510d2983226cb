//! Finds the server and the endpoint that a PBX's request concerns (NAMES.md N25, N27).
//!
//! A server knows each endpoint by a Contact with a token of ours. The token names the endpoint's
//! entry in the user's record, and that entry lists the servers in order of preference.

use std::net::SocketAddr;

use callring_app::PeerTable;
use callring_base::flow::Flow;
use callring_sip::registrar::at_servers::EndpointAtServers;
use callring_sip::registrar::{Bindings, proxied};

use crate::shard::context::ShardContext;

/// A server's request to a Contact that it has got from us.
pub(super) struct ServerRequest<'a> {
    pub(super) server: SocketAddr,
    endpoint_id: &'a str,
}

impl<'a> ServerRequest<'a> {
    /// Returns `None` unless `flow` comes from a server and the callee's `instance` names an
    /// endpoint.
    pub(super) fn of(cx: &ShardContext, flow: &Flow, instance: Option<&'a str>) -> Option<Self> {
        Some(Self {
            endpoint_id: proxied::selected_id(instance?)?,
            server: cx.peers.server_at(cx.peer_of(flow)?, flow.remote)?,
        })
    }

    /// Returns the endpoint's entry in the record, and the index of the server in that entry.
    pub(super) fn find_entry<'b>(
        &self,
        peers: &PeerTable,
        bindings: &'b mut Bindings,
    ) -> Option<(&'b mut EndpointAtServers, usize)> {
        let mut endpoints = bindings.at_servers.endpoints.iter_mut();
        let endpoint = endpoints.find(|entry| entry.id == self.endpoint_id)?;

        let mut servers = endpoint.servers.iter();
        let index = servers.position(|server| peers.leads_to(&server.target, self.server))?;
        Some((endpoint, index))
    }

    /// Returns whether the request comes from a spare: a server after the active one, on a route
    /// that sends all calls to one server.
    pub(super) fn is_from_spare(&self, peers: &PeerTable, mut bindings: Bindings) -> bool {
        let Some((endpoint, index)) = self.find_entry(peers, &mut bindings) else {
            return false;
        };

        let active = peers.active_target(&endpoint.servers);
        endpoint.has_spares && active.is_some_and(|active| active < index)
    }
}
