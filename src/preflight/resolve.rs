//! Checks that the host names of peers and route targets resolve (RFC 3263).

use std::collections::BTreeSet;

use callring_apps::routing::REGISTERED;
use callring_proto::base::flow::Transport;
use callring_proto::sip::dialog::next_hop_uri;
use callring_proto::sip::resolve::SupportedTransports;
use callring_proto::sip::uri::Uri;
use callring_runtime::dns::{self, Dns};

use super::Finding;
use crate::config::Config;

/// The subject of this module's findings.
const SUBJECT: &str = "DNS";

pub(super) async fn check(config: &Config) -> Vec<Finding> {
    let dns = Dns::of_machine();
    let supported = SupportedTransports {
        transports: usable_transports(config),
        ipv4: config.sip.iter().any(|listener| listener.listen.is_ipv4()),
        ipv6: config.sip.iter().any(|listener| listener.listen.is_ipv6()),
    };

    let mut findings = Vec::new();
    for uri in uris_to_resolve(config) {
        let Ok(parsed) = Uri::parse(&uri) else {
            continue; // The configuration is already validated.
        };

        findings.push(match dns::resolve_uri(&dns, &parsed, &supported).await {
            Ok(Ok(targets)) => {
                let addresses: Vec<String> = targets
                    .found()
                    .iter()
                    .map(|found| found.target.address.to_string())
                    .collect();
                Finding::ok(SUBJECT, format!("{uri}: {}", addresses.join(", ")))
            }
            Ok(Err(reason)) => Finding::warn(
                SUBJECT,
                format!("{uri}: {reason}; see `callring resolve '{uri}'`"),
            ),
            Err(error) => Finding::warn(
                SUBJECT,
                format!("the random number generator failed: {error}"),
            ),
        });
    }

    findings
}

/// Returns the transports for outgoing requests. Each needs a listener. In a cluster, all count as
/// usable, because the listener may be on an edge node, which forwards SIP for the members.
fn usable_transports(config: &Config) -> Vec<Transport> {
    let has_listener = |transport: &Transport| {
        config
            .sip
            .iter()
            .any(|listener| listener.transport == *transport)
    };

    [Transport::Udp, Transport::Tcp, Transport::Tls]
        .into_iter()
        .filter(|transport| config.cluster.is_some() || has_listener(transport))
        .collect()
}

/// Returns the URIs of peers and routes that have a host name or a transport. Hosts that contain a
/// placeholder are skipped.
fn uris_to_resolve(config: &Config) -> BTreeSet<String> {
    let routes = &config.app.routing;
    let peers = routes
        .peers
        .iter()
        .flat_map(|peer| &peer.rules.names)
        .map(|name| name.uri.clone());
    let targets = routes
        .routes
        .iter()
        .flat_map(|route| &route.targets)
        .filter(|target| !target.starts_with(REGISTERED))
        .map(|target| without_user(target));

    let should_resolve = |uri: &String| {
        let parsed = Uri::parse(uri);
        let needs_lookup =
            |uri: Uri<'_>| uri.host.ip().is_none() || uri.param("transport").is_some();
        !uri.contains('$') && parsed.is_ok_and(needs_lookup)
    };
    peers.chain(targets).filter(should_resolve).collect()
}

/// Returns the URI of a target's next hop. The user is removed, because it may be a placeholder.
fn without_user(target: &str) -> String {
    let (scheme, rest) = target.split_once(':').unwrap_or(("sip", target));
    let host_port = rest
        .rsplit_once('@')
        .map_or(rest, |(_, host_port)| host_port);
    next_hop_uri(&format!("{scheme}:{host_port}"), &[])
}
