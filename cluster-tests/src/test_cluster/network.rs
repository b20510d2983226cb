//! Fixed addresses for the nodes of a test, and the relay or switch that can impair their links.
//!
//! Without a switch, each node has its own address in 127/8, so its fabric address survives a
//! restart and the relay can identify senders. Each incarnation gets a new SIP port, which
//! distinguishes its messages from those of a dead incarnation.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::host::Host;
use super::relay::{Impairment, LossyRelay};
use super::spec::NodeAddresses;
use super::switch::{Switch, Traffic};

/// The fabric port of every node, and of the relay in front of it.
pub(super) const FABRIC_PORT: u16 = 7060;
/// The SIP port of a node's first incarnation.
pub(crate) const SIP_PORT: u16 = 5060;
/// The admin port of a node that has a host of its own.
const ADMIN_PORT: u16 = 8060;

/// The links between nodes that have fixed addresses.
#[derive(Debug)]
pub struct Network {
    relay: Option<LossyRelay>,
    switch: Option<Switch>,
}

/// Returns the `n`th loopback address of this test process, derived from its process ID.
fn host(n: usize) -> IpAddr {
    let pid = std::process::id().to_be_bytes();
    let n = u8::try_from(n + 1).expect("few nodes");
    [127, 64 | (pid[2] & 0x3f), pid[3].max(1), n].into()
}

impl Network {
    /// Connects the nodes directly.
    #[must_use]
    pub const fn direct() -> Self {
        Self {
            relay: None,
            switch: None,
        }
    }

    /// Connects the nodes through a relay with this initial impairment and random seed.
    #[must_use]
    pub fn relayed(impairment: Impairment, seed: u64) -> Self {
        let relay = LossyRelay::start(seed).expect("a relay starts");
        relay.set_impairment(impairment);
        Self {
            relay: Some(relay),
            switch: None,
        }
    }

    /// Runs each node on its host of `switch`.
    #[must_use]
    pub const fn switched(switch: Switch) -> Self {
        Self {
            relay: None,
            switch: Some(switch),
        }
    }

    /// Returns the switch of a [switched](Network::switched) network.
    #[must_use]
    pub fn switch(&self) -> &Switch {
        self.switch.as_ref().expect("a network with a switch")
    }

    /// Returns the host of a node, if it has one of its own.
    pub(super) fn host(&self, at: usize) -> Option<&Arc<Host>> {
        Some(self.switch.as_ref()?.host(at))
    }

    /// Returns a SIP address that belongs to no node and can move between them, like a virtual IP.
    #[must_use]
    pub fn shared_sip(n: usize) -> SocketAddr {
        SocketAddr::new(host(n + 50), SIP_PORT)
    }

    /// Drops `percent` of the traffic on each link (from, to).
    pub(super) fn impair(&self, links: &[(usize, usize)], traffic: Traffic, percent: u8) {
        if let Some(switch) = &self.switch {
            return switch.impair(links, traffic, percent);
        }

        assert_eq!(traffic, Traffic::Fabric, "a relay carries nothing else");
        let links = links.iter().map(|(from, to)| (host(*from), host(*to)));
        self.relay().impair(links, percent);
    }

    /// Stops dropping traffic. A relay keeps its initial impairment.
    pub(super) fn heal(&self) {
        match &self.switch {
            Some(switch) => switch.heal(),
            None => self.relay().heal(),
        }
    }

    fn relay(&self) -> &LossyRelay {
        self.relay.as_ref().expect("a network with a relay")
    }

    /// Makes the relay, if there is one, forward to the new node `at`.
    pub(super) fn attach(&self, at: usize, site: &'static str) {
        if let Some(relay) = &self.relay {
            let node = SocketAddr::new(host(at), FABRIC_PORT);
            let added = relay.add(self.advertised(at), node);
            added.expect("the relay binds its port");
            relay.set_site(node.ip(), site);
        }
    }

    /// Returns the addresses of node `at` after this number of restarts.
    pub(super) fn addresses(&self, at: usize, restarts: u16) -> NodeAddresses {
        if self.switch.is_some() {
            return NodeAddresses {
                sip: SocketAddr::new(Switch::address(at).into(), SIP_PORT),
                fabric: SocketAddr::new(Switch::address(at).into(), FABRIC_PORT),
                admin_port: ADMIN_PORT,
                advertise: None,
            };
        }
        NodeAddresses {
            admin_port: 0,
            sip: SocketAddr::new(host(at), SIP_PORT + restarts),
            fabric: SocketAddr::new(host(at), FABRIC_PORT),
            advertise: Some(self.advertised(at)),
        }
    }

    /// Returns the fabric address that a node advertises: the relay's, if there is one.
    fn advertised(&self, at: usize) -> SocketAddr {
        let n = if self.relay.is_some() { at + 100 } else { at };
        SocketAddr::new(host(n), FABRIC_PORT)
    }
}
