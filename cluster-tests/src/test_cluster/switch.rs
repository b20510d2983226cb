//! An Ethernet switch with a host for each node and one for the endpoints. It can drop frames.
//!
//! All hosts are network namespaces that are connected to nothing else. Frames are dropped inside
//! the switch, so a sender gets no error and its link stays up.

use std::net::Ipv4Addr;
use std::sync::Arc;

use super::host::Host;
use super::network::FABRIC_PORT;

/// Which frames a rule of the switch applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Only the packets of the cluster. VRRP keeps working.
    Fabric,
    /// All frames.
    All,
}

/// A bridge and its hosts.
#[derive(Debug)]
pub struct Switch {
    bridge: Host,
    nodes: Vec<Arc<Host>>,
    endpoints: Host,
}

impl Switch {
    /// The address of the endpoints' host.
    pub const ENDPOINTS: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 100);
    /// An address that no host has at first.
    pub const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 50);

    /// Creates a switch with hosts for up to 49 nodes.
    #[must_use]
    pub fn new(nodes: usize) -> Self {
        assert!(nodes < 50, "the virtual IP would belong to a node");
        let bridge = Host::new();
        bridge.run(
            "ip",
            &["link", "add", "name", "switch", "up", "type", "bridge"],
        );
        let table =
            "table bridge faults { chain forward { type filter hook forward priority 0; }; }";
        bridge.run("nft", &[table]);
        let node = |at| Arc::new(attach(&bridge, &port(at), Self::address(at)));
        Self {
            nodes: (0..nodes).map(node).collect(),
            endpoints: attach(&bridge, "endpoints", Self::ENDPOINTS),
            bridge,
        }
    }

    /// Returns the IP address of a node's host.
    #[must_use]
    pub fn address(at: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 9, 0, u8::try_from(at + 1).expect("few nodes"))
    }

    /// Returns the MAC address of the host with this IP address.
    #[must_use]
    pub const fn mac(address: Ipv4Addr) -> [u8; 6] {
        [2, 0, 0, 0, 0, address.octets()[3]]
    }

    /// Returns the host of a node.
    #[must_use]
    pub fn host(&self, at: usize) -> &Arc<Host> {
        &self.nodes[at]
    }

    /// Returns the host of the endpoints.
    #[must_use]
    pub const fn endpoints(&self) -> &Host {
        &self.endpoints
    }

    /// Drops `percent` of the traffic on each link, which is given as (from, to).
    pub(super) fn impair(&self, links: &[(usize, usize)], traffic: Traffic, percent: u8) {
        let mut action = match traffic {
            Traffic::Fabric => format!("udp dport {FABRIC_PORT}"),
            Traffic::All => String::new(),
        };
        if percent < 100 {
            action += &format!(" numgen random mod 100 < {percent}");
        }
        let rule = |(from, to): &(usize, usize)| {
            format!("iifname {} oifname {} {action}", port(*from), port(*to))
        };
        self.drop_if(links.iter().map(rule));
    }

    /// Separates these nodes from the other nodes and from the endpoints. They still reach each
    /// other.
    pub(super) fn unplug(&self, nodes: &[usize]) {
        let ports: Vec<String> = nodes.iter().copied().map(port).collect();
        let ports = format!("{{ {} }}", ports.join(", "));
        self.drop_if([
            format!("iifname {ports} oifname != {ports}"),
            format!("oifname {ports} iifname != {ports}"),
        ]);
    }

    /// Forwards all frames again.
    pub(super) fn heal(&self) {
        self.bridge
            .run("nft", &["flush chain bridge faults forward"]);
    }

    /// Adds the rules in one transaction.
    fn drop_if(&self, conditions: impl IntoIterator<Item = String>) {
        let rule = |condition| format!("add rule bridge faults forward {condition} drop");
        let rules: Vec<String> = conditions.into_iter().map(rule).collect();
        self.bridge.run("nft", &[&rules.join("; ")]);
    }
}

fn port(at: usize) -> String {
    format!("node{at}")
}

/// Creates a host whose `eth0` is connected to a new port of the bridge.
fn attach(bridge: &Host, port: &str, address: Ipv4Addr) -> Host {
    let host = Host::new();
    let mac = Switch::mac(address).map(|byte| format!("{byte:02x}"));
    let (pid, mac) = (host.pid(), mac.join(":"));
    let pair = format!(
        "link add name {port} master switch up type veth peer name eth0 address {mac} netns {pid}"
    );
    bridge.run("ip", &pair.split(' ').collect::<Vec<_>>());
    host.run(
        "ip",
        &["address", "add", &format!("{address}/24"), "dev", "eth0"],
    );
    host.run("ip", &["link", "set", "eth0", "up"]);
    host
}
