//! `callring preflight`: checks for problems that would stop a node from starting or serving calls
//! on this machine. The checks leave nothing changed, and also work while the node runs.

mod advertised;
mod applications;
mod certificates;
mod host;
mod members;
mod ports;
mod recordings;
mod resolve;
pub(crate) mod virtual_ip;

use std::time::SystemTime;

use callring_proto::sip::locator::Sealer;
pub use callring_runtime::util::{Finding, Level};
use callring_runtime::{pki, store};

use crate::config::{Config, Env, first_of};
use crate::service::check_startup;

/// Runs all checks that `config` calls for, on this machine and on the hosts that it uses.
pub async fn run_checks(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for warning in first_of(config.warnings.clone()) {
        findings.push(Finding::warn("configuration", warning));
    }

    if let Some(reason) = &config.missing_address {
        findings.push(Finding::fail("own address", reason));
        return findings;
    }

    let is_node_running = ports::is_running(config).await;
    findings.extend(ports::check(config, is_node_running));
    findings.extend(advertised::check(config).await);
    findings.extend(virtual_ip::check(config));
    findings.extend(certificates::check(config, SystemTime::now()));

    let sealer = check_cluster(config, &mut findings).await;
    if let Some(store) = config.store.clone().filter(|_| config.has_records()) {
        findings.push(store::preflight::check(store, sealer.as_ref(), is_node_running).await);
    }

    findings.extend(check_callers(config));
    findings.extend(resolve::check(config).await);

    let app = &config.app;
    let records = app.remotes.iter().any(|remote| remote.settings.recordings);
    findings.extend(callring_media::preflight::check(&app.media, records).await);
    findings.extend(recordings::check(config));

    if let Err(reason) = config.api_access() {
        findings.push(Finding::fail("api", reason));
    }

    let exposed = config
        .sip
        .iter()
        .any(|listener| !listener.listen.ip().is_loopback());
    findings.extend(applications::check(&app.remotes, exposed && app.routing.open).await);
    findings.extend(host::check(config));

    // The startup check finds some of the same errors as the checks above, but gives no remedy. It
    // therefore runs only if they have found none.
    if findings.iter().all(|finding| finding.level != Level::Fail) {
        let errors = first_of(check_startup(config, &Env::default()).errors);
        findings.extend(
            errors
                .into_iter()
                .map(|error| Finding::fail("startup", error)),
        );
    }

    findings
}

/// Checks a cluster node's certificates and seeds. Returns the `Sealer` with the cluster's keys,
/// which the check of the store needs.
async fn check_cluster(config: &Config, findings: &mut Vec<Finding>) -> Option<Sealer> {
    let cluster = config.cluster.as_ref()?;
    let identity = match pki::load(&cluster.pki, &config.name, SystemTime::now()) {
        Ok(identity) => identity,
        Err(error) => {
            findings.push(Finding::fail("certificates", error.to_string()));
            return None;
        }
    };

    let dir = cluster.pki.display();
    let name = &config.name;
    let text = format!(
        "{dir}: {name}.pem is valid for node {name} of cluster {}",
        identity.secrets.cluster
    );
    findings.push(Finding::ok("certificates", text));
    for warning in &identity.warnings {
        findings.push(Finding::warn("certificates", warning));
    }

    findings.extend(members::check(config, cluster, &identity.pki).await);
    Sealer::new(identity.keys).ok()
}

/// Reports which callers can place calls through `b2bua`.
fn check_callers(config: &Config) -> Option<Finding> {
    if !config.app.has_b2bua_route() {
        return None;
    }

    let routes = &config.app.routing;
    let exposed = config
        .sip
        .iter()
        .find(|listener| !listener.listen.ip().is_loopback());

    Some(match exposed {
        Some(listener) if routes.open => Finding::warn(
            "callers",
            format!(
                "any host that can reach {} can place calls through b2bua (toll fraud risk): list \
                 the allowed sources in [[peer]] and remove `open`, or restrict access with a \
                 firewall",
                listener.listen
            ),
        ),
        _ if routes.open => Finding::ok("callers", "any endpoint on this machine"),
        _ => {
            let names = routes.peers.iter().map(|peer| peer.rules.name.clone());
            let mut callers = first_of(names.collect());
            if config.app.users.is_some() {
                callers.push("authenticated users".into());
            }
            Finding::ok("callers", format!("restricted to: {}", callers.join(", ")))
        }
    })
}

#[cfg(test)]
mod tests;
