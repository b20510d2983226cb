//! Checks that the SIP TLS certificates are valid, and cover the advertised hosts.

use std::time::SystemTime;

use callring_proto::base::sort::DynSort as _;
use callring_runtime::http::server::access::host_of;
use callring_runtime::pki::check_sip_certificate;

use super::Finding;
use crate::config::{Config, TlsFiles};

/// The subject of this module's findings.
const SUBJECT: &str = "SIP certificate";

pub(super) fn check(config: &Config, now: SystemTime) -> Vec<Finding> {
    let advertised: Vec<String> = config
        .sip
        .iter()
        .filter(|listener| listener.transport.is_secure())
        .map(|listener| {
            listener
                .advertise
                .clone()
                .unwrap_or_else(|| listener.listen.to_string())
        })
        .collect();
    let mut hosts: Vec<&str> = advertised.iter().map(|address| host_of(address)).collect();
    hosts.dyn_sort();
    hosts.dedup();

    let mut findings = Vec::new();
    let mut uncovered = hosts.clone();
    for TlsFiles { cert, key } in config.certificate_files() {
        let report = match check_sip_certificate(&cert, &key, &hosts, now) {
            Ok(report) => report,
            Err(error) => {
                findings.push(Finding::fail(SUBJECT, error.to_string()));
                continue;
            }
        };
        uncovered.retain(|host| !report.covered_hosts.contains(host));

        let file = cert.display();
        let text = match report.covered_hosts.as_slice() {
            [] => format!("{file} is valid; clients select it by SNI"),
            names => format!("{file} is valid for {}", names.join(", ")),
        };
        findings.push(Finding::ok(SUBJECT, text));
        for warning in report.warnings {
            findings.push(Finding::warn(SUBJECT, warning));
        }
    }

    findings.extend(uncovered.into_iter().map(|host| {
        let text = format!(
            "no certificate covers the advertised host {host}, so endpoints that verify it will \
             disconnect; correct `advertise`, or add a certificate for that host"
        );
        Finding::warn(SUBJECT, text)
    }));
    findings
}
