//! Checks the address advertised in Contact and Via: whether UAs can reach it, and whether it
//! outlives the node.

use std::net::IpAddr;
use std::time::Duration;

use callring_runtime::node::{Scope, SipListener};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::Finding;
use crate::config::Config;

/// The time limit for a DNS lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The subject of this module's findings.
const SUBJECT: &str = "SIP address";

pub(super) async fn check(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for listener in &config.sip {
        findings.push(match resolve(listener).await {
            Ok(addresses) => assess(listener, &addresses, config),
            Err(finding) => finding,
        });
    }
    findings
}

/// Resolves the advertised address.
async fn resolve(listener: &SipListener) -> Result<Vec<IpAddr>, Finding> {
    let Some(advertise) = &listener.advertise else {
        return Ok(vec![listener.listen.ip()]);
    };

    // Without a port, a UA queries SRV records (RFC 3263 4.2). The system resolver does not, so an
    // empty result is inconclusive.
    let has_port = advertise.rsplit_once(':').is_some_and(|(_, port)| {
        port.bytes().all(|byte| byte.is_ascii_digit()) && !advertise.ends_with(']')
    });
    let query = if has_port {
        advertise.clone()
    } else {
        format!("{advertise}:5060")
    };

    let looked_up = timeout(RESOLVE_TIMEOUT, lookup_host(query)).await;
    let found: Vec<IpAddr> = match looked_up {
        Ok(Ok(found)) => found.map(|address| address.ip()).collect(),
        _ => Vec::new(),
    };
    if !found.is_empty() {
        return Ok(found);
    }

    let text = format!("{advertise} has no address in DNS");
    Err(if has_port {
        Finding::fail(
            SUBJECT,
            format!(
                "{text}: endpoints cannot reach this node; correct `advertise` or the DNS record"
            ),
        )
    } else {
        Finding::warn(
            SUBJECT,
            format!(
                "{text}; ignore this if it has SRV records (`host -t SRV _sip._udp.{advertise}`)"
            ),
        )
    })
}

fn assess(listener: &SipListener, addresses: &[IpAddr], config: &Config) -> Finding {
    let shown = advertised_address(listener);
    let is_loopback = addresses.iter().all(IpAddr::is_loopback);

    if is_loopback && !listener.listen.ip().is_loopback() {
        let text = format!(
            "the advertised address {shown} is a loopback address; set `advertise` to an address \
             that endpoints can reach"
        );
        return Finding::fail(SUBJECT, text);
    }
    if is_loopback {
        return Finding::ok(
            SUBJECT,
            format!("{shown}: reachable from this machine only"),
        );
    }

    // `scope = "cluster"` declares that the address outlives this node, as a virtual IP does.
    match listener.scope {
        Scope::Cluster => Finding::ok(
            SUBJECT,
            format!("{shown} must stay reachable if this node fails (scope \"cluster\")"),
        ),
        Scope::Node if let Some(virtual_ip) = virtual_ip_instead_of(listener, config) => {
            Finding::ok(
                SUBJECT,
                format!(
                    "{shown} reaches only this node; give endpoints the virtual IP {virtual_ip}"
                ),
            )
        }
        Scope::Node if config.cluster.is_some() => Finding::warn(
            SUBJECT,
            format!(
                "{shown} is unreachable if this node fails: an endpoint that then sends an \
                 in-dialog request needs another route to the cluster; a virtual IP with scope = \
                 \"cluster\" avoids this"
            ),
        ),
        Scope::Node => Finding::ok(SUBJECT, shown),
    }
}

/// Returns the virtual IP, if endpoints can use it instead of `listener`. It stands in only for the
/// node's first own address, because further addresses are on other networks.
fn virtual_ip_instead_of(listener: &SipListener, config: &Config) -> Option<IpAddr> {
    let virtual_ip = config.virtual_ip.as_ref()?.address;
    let (shared, own): (Vec<_>, Vec<_>) = config
        .sip
        .iter()
        .partition(|other| other.virtual_ip.is_some());

    let first_own = own
        .iter()
        .map(|own| own.listen.ip())
        .find(|own| own.is_ipv4() == virtual_ip.is_ipv4() && !own.is_loopback());
    let has_transport = shared
        .iter()
        .any(|shared| shared.transport == listener.transport);
    (has_transport && first_own == Some(listener.listen.ip())).then_some(virtual_ip)
}

/// Returns the address that the listener advertises.
fn advertised_address(listener: &SipListener) -> String {
    listener
        .advertise
        .clone()
        .unwrap_or_else(|| listener.listen.to_string())
}
