//! Checks whether each listening address is free, used by this node itself, or used by another
//! process.
//!
//! An address is tested by binding it. If that fails because it is in use, the result depends on
//! whether the node itself is already running.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, SystemTime};

use callring_runtime::http::server::listeners::Loopback;
use callring_runtime::listeners::open_tcp;
use callring_runtime::node::SipListener;
use callring_runtime::pki;
use callring_runtime::quic::probe;
use callring_runtime::udp::{BindOptions, open};
use tokio::time::timeout;

use super::Finding;
use crate::admin::Client;
use crate::admin::api::Draining;
use crate::config::Config;

/// The time limit for a running node to report its name.
const NAME_TIMEOUT: Duration = Duration::from_secs(2);
/// The subject of the findings about SIP listeners.
const SIP_PORT: &str = "SIP port";

pub(super) fn check(config: &Config, is_node_running: bool) -> Vec<Finding> {
    let running_node = is_node_running.then_some(&*config.name);
    let mut findings = Vec::new();

    for listener in &config.sip {
        findings.push(sip_port(listener, running_node));
    }
    if let Some(cluster) = &config.cluster {
        findings.push(udp_port("cluster port", cluster.listen, running_node));
    }

    let api = config.api.iter().map(|api| ("api port", api.listen));
    for (subject, listen) in [("admin port", config.admin.listen)].into_iter().chain(api) {
        let bound = TcpListener::bind(listen).map(drop);
        findings.push(assess(
            subject,
            &format!("tcp {listen}"),
            bound,
            running_node,
        ));
    }

    if running_node.is_none()
        && let Some(Loopback { address, .. }) = &config.admin_loopback
        && let Err(error) = TcpListener::bind(address)
    {
        let text = format!(
            "tcp {address}: {error}; local commands and health checks will not reach the node there"
        );
        findings.push(Finding::warn("admin port", text));
    }

    findings
}

/// Whether this node is already running: its cluster address responds with its certificate, or its
/// admin address with its name.
pub(super) async fn is_running(config: &Config) -> bool {
    if let Some(cluster) = &config.cluster
        && open(cluster.listen, BindOptions::default()).is_err()
        && let Ok(identity) = pki::load(&cluster.pki, &config.name, SystemTime::now())
        && let Ok(reached) = probe(&identity.pki, &config.name, cluster.listen).await
    {
        return reached.name == config.name;
    }

    let Ok(client) = Client::new(&format!("http://{}", config.admin.listen)) else {
        return false;
    };
    let response = timeout(NAME_TIMEOUT, client.get_async::<Draining>("/v1/drain")).await;
    matches!(response, Ok(Ok(state)) if state.name == config.name)
}

fn sip_port(listener: &SipListener, running_node: Option<&str>) -> Finding {
    let listen = listener.listen;
    let (address, bound) = if listener.transport.is_stream() {
        // `false` disables `IP_FREEBIND`, so the bind fails if this host lacks the address.
        (format!("tcp {listen}"), open_tcp(listen, false).map(drop))
    } else {
        (
            format!("udp {listen}"),
            open(listen, BindOptions::default()).map(drop),
        )
    };

    let is_elsewhere = matches!(&bound, Err(error) if error.kind() == ErrorKind::AddrNotAvailable);
    if is_elsewhere && listener.virtual_ip == Some(listen.ip()) {
        let text = format!("{address} is served whenever this host holds the virtual IP");
        return Finding::ok(SIP_PORT, text);
    }
    assess(SIP_PORT, &address, bound, running_node)
}

fn udp_port(subject: &str, listen: SocketAddr, running_node: Option<&str>) -> Finding {
    let bound = open(listen, BindOptions::default()).map(drop);
    assess(subject, &format!("udp {listen}"), bound, running_node)
}

/// Describes the result of an attempt to bind `address`. `running_node` is the name of this node,
/// if it is running.
fn assess(
    subject: &str,
    address: &str,
    bound: io::Result<()>,
    running_node: Option<&str>,
) -> Finding {
    let Err(error) = bound else {
        return Finding::ok(subject, format!("{address} is free"));
    };

    let port = address.rsplit(':').next().unwrap_or_default();
    match error.kind() {
        ErrorKind::AddrInUse if let Some(name) = running_node => Finding::ok(
            subject,
            format!("{address} is in use by {name}, which is running"),
        ),
        ErrorKind::AddrInUse => Finding::fail(
            subject,
            format!(
                "{address} is in use: find the process with `ss -anp 'sport = :{port}'` and stop \
                 it, or choose another port"
            ),
        ),
        // A SIP listener may have a virtual IP, which another machine holds at present.
        ErrorKind::AddrNotAvailable if subject == SIP_PORT => Finding::warn(
            subject,
            format!(
                "{address} is not an address of this machine yet; the node serves it once it is \
                 assigned"
            ),
        ),
        ErrorKind::AddrNotAvailable => Finding::fail(
            subject,
            format!(
                "{address} is not an address of this machine; `ip address` lists its addresses"
            ),
        ),
        ErrorKind::PermissionDenied => Finding::fail(
            subject,
            format!(
                "no permission to bind {address}: use a port of 1024 or above, or grant \
                 CAP_NET_BIND_SERVICE"
            ),
        ),
        _ => Finding::fail(subject, format!("{address}: {error}")),
    }
}
