//! Checks the seeds. Each must respond as a member of this cluster, and the path to it must carry
//! the largest packets that nodes exchange.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use callring_proto::base::sort::DynSort as _;
use callring_runtime::node::Pki;
use callring_runtime::quic::{MTU_BYTES, ProbeError, probe};
use nix::sys::socket::{getsockopt, sockopt};
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Finding, Level};
use crate::config::{Cluster, Config};

/// The time limit for a DNS lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of the IPv4 and UDP headers.
const HEADERS_BYTES: u16 = 28;
/// The subject of this module's findings.
const SUBJECT: &str = "member";

pub(super) async fn check(config: &Config, cluster: &Cluster, pki: &Pki) -> Vec<Finding> {
    if cluster.seeds.is_empty() {
        let text = "no seeds: this node starts a new cluster, and other nodes must list it as a \
                    seed";
        return vec![Finding::ok(SUBJECT, text)];
    }

    let own_addresses = [Some(cluster.listen), cluster.advertise];
    let mut probes = JoinSet::new();
    for (index, seed) in cluster.seeds.iter().enumerate() {
        let seed = seed.clone();
        let name = config.name.clone();
        let pki = pki.clone();
        probes.spawn(async move { (index, check_seed(&seed, &name, &pki, own_addresses).await) });
    }

    let mut results = probes.join_all().await;
    results.dyn_sort_by_key(|(index, _)| *index);
    let mut findings: Vec<Finding> = results.into_iter().filter_map(|(_, found)| found).collect();

    // One responding seed is enough to join, so the failures of the others become warnings.
    if findings.iter().any(|finding| finding.level == Level::Ok) {
        for finding in &mut findings {
            finding.level = finding.level.min(Level::Warn);
        }
    }
    findings
}

/// Probes a seed. Returns `None` if the seed is this node.
async fn check_seed(
    seed: &str,
    name: &str,
    pki: &Pki,
    own_addresses: [Option<SocketAddr>; 2],
) -> Option<Finding> {
    let addresses: Vec<SocketAddr> = match timeout(RESOLVE_TIMEOUT, lookup_host(seed)).await {
        Ok(Ok(addresses)) => addresses.collect(),
        _ => {
            let text = format!("cannot resolve {seed}: correct the seed or its DNS record");
            return Some(Finding::fail(SUBJECT, text));
        }
    };

    // The addresses are tried in turn, until one gives a result other than no response.
    let mut last_failure = None;
    for address in addresses {
        if own_addresses.contains(&Some(address)) {
            return None;
        }
        if let Some(mtu) = insufficient_mtu(address) {
            let text = format!(
                "the route to {seed} has an MTU of {mtu} bytes, but members need {}: raise the MTU \
                 of that interface",
                MTU_BYTES + HEADERS_BYTES
            );
            return Some(Finding::fail(SUBJECT, text));
        }

        last_failure = match probe(pki, name, address).await {
            Ok(reached) if reached.name == name => return None,
            Ok(reached) => {
                let name = reached.name;
                let ms = reached.rtt.as_secs_f64() * 1e3;
                let text = format!(
                    "{name} responds at {seed} in {ms:.1} ms; {}-byte packets get through",
                    MTU_BYTES + HEADERS_BYTES
                );
                return Some(Finding::ok(SUBJECT, text));
            }
            Err(ProbeError::TlsAuth(reason)) => {
                let text = format!(
                    "{seed} responds, but authentication failed ({reason}): all members need \
                     certificates from the same `callring pki init`"
                );
                return Some(Finding::fail(SUBJECT, text));
            }
            Err(ProbeError::NoResponse(reason)) => Some(reason),
        };
    }

    let port = seed.rsplit(':').next().unwrap_or_default();
    let reason = last_failure.unwrap_or_else(|| "the name has no address".into());
    // The node starts anyway, and joins once a seed responds.
    let text = format!(
        "no response from {seed} ({reason}): expected if this is the first node; otherwise check \
         that callring is running there and that UDP {port} is open in both directions"
    );
    Some(Finding::warn(SUBJECT, text))
}

/// Returns the MTU of the route to `address` if it is too small. The IPv6 minimum is always enough
/// (RFC 8200 5).
fn insufficient_mtu(address: SocketAddr) -> Option<u16> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    if !address.is_ipv4() {
        return None;
    }

    socket.connect(address).ok()?;
    let mtu = u16::try_from(getsockopt(&socket, sockopt::IpMtu).ok()?).ok()?;
    (mtu < MTU_BYTES + HEADERS_BYTES).then_some(mtu)
}
