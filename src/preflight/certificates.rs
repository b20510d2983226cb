//! Checks that the SIP TLS certificates are valid, and cover the advertised hosts.

use std::time::SystemTime;

use callring_proto::base::sort::DynSort as _;

use super::Finding;
use crate::config::{Config, TlsFiles};
use crate::http::server::access::host_of;
use crate::pki::check_sip_certificate;

/// The subject of this module's findings.
const SUBJECT: &str = "SIP certificate";

pub(super) fn check(config: &Config, now: SystemTime) -> Vec<Finding> {
    let secure = config.sip.iter().filter(|one| one.transport.is_secure());
    let advertised = secure.map(|one| {
        one.advertise
            .clone()
            .unwrap_or_else(|| one.listen.to_string())
    });
    let advertised: Vec<String> = advertised.collect();
    let mut hosts: Vec<&str> = advertised.iter().map(|one| host_of(one)).collect();
    hosts.dyn_sort();
    hosts.dedup();
    let mut findings = Vec::new();
    let mut uncovered = hosts.clone();
    for TlsFiles { cert, key } in config.certificate_files() {
        let file = cert.display().to_string();
        match check_sip_certificate([cert, key], &hosts, now) {
            Ok((names, warnings)) => {
                uncovered.retain(|host| !names.contains(host));
                let text = match names.as_slice() {
                    [] => format!("{file} is valid; clients select it by SNI"),
                    names => format!("{file} is valid for {}", names.join(", ")),
                };
                findings.push(Finding::ok(SUBJECT, text));
                findings.extend(
                    warnings
                        .into_iter()
                        .map(|text| Finding::warn(SUBJECT, text)),
                );
            }
            Err(error) => findings.push(Finding::fail(SUBJECT, error.to_string())),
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
