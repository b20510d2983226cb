//! The findings about each node's own files and addresses: certificates, reloads, passwords and
//! SIP addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use callring_proto::base::sort::DynSort as _;

use super::{Observations, Report, Verdict, pluralize};
use crate::admin::summaries::NodeSummary;

const DAY_S: i64 = 24 * 60 * 60;
/// A SIP certificate is reported once it expires within this time. The verdict is degraded only
/// after the expiry, because some CAs renew a certificate just days before it.
const SIP_NOTICE_S: i64 = 14 * DAY_S;
/// A node's or the CA's certificate is reported once it expires within this time.
const CLUSTER_NOTICE_S: i64 = 30 * DAY_S;
/// A node's or the CA's certificate degrades the verdict once it expires within this time.
const CLUSTER_DEGRADED_S: i64 = 14 * DAY_S;

pub(super) fn check_nodes(observed: &Observations<'_>, report: &mut Report) {
    // The host of a member that did not reply may have the address that seems to be unassigned.
    if observed.unreachable.is_empty() {
        check_addresses(observed.nodes, report);
    }
    check_virtual_ips(observed.nodes, report);

    for (name, node) in observed.nodes {
        if let Some(files) = &node.failed_reload {
            let text = format!(
                "{name} could not reload {files}, and may fail to restart; run `callring reload` \
                 there to see the error"
            );
            report.degraded("reload_failed", name, text);
        }

        if !node.restart_pending.is_empty() {
            let settings = node.restart_pending.join(", ");
            let text = format!("{name}: a restart is needed to apply the changes of {settings}");
            report.ok("restart_pending", name, text);
        }

        check_certificates(name, node, report);
    }
    check_passwords(observed.nodes, report);
}

/// Reports each SIP address that a member listens on, but that is assigned to no member's host. An
/// example is a virtual IP that keepalived has not assigned.
fn check_addresses(nodes: &[(String, &NodeSummary)], report: &mut Report) {
    let mut assigned_by_address = BTreeMap::<IpAddr, bool>::new();
    for (_, node) in nodes {
        let vip = node.vip.map(|vip| (vip.address, vip.is_held));
        for (address, is_assigned) in node.sip_addresses.iter().chain(&vip) {
            *assigned_by_address.entry(*address).or_default() |= is_assigned;
        }
    }

    let has_reachable_address = assigned_by_address
        .iter()
        .any(|(address, is_assigned)| *is_assigned && !address.is_loopback());
    let (verdict, effect) = match has_reachable_address {
        true => (Verdict::Degraded, "nothing arrives there"),
        false => (Verdict::Critical, "no call can arrive"),
    };

    for (address, _) in assigned_by_address
        .iter()
        .filter(|(_, is_assigned)| !**is_assigned)
    {
        let text = format!(
            "no member's host has the SIP address {address}, so {effect}; check \
             `systemctl status callring-vip`, or whatever else assigns it"
        );
        report.add(verdict, "address_unassigned", &address.to_string(), text);
    }
}

/// Reports a virtual IP with several holders, and a node that lacks `callring vip` although others
/// have it.
fn check_virtual_ips(nodes: &[(String, &NodeSummary)], report: &mut Report) {
    let mut by_address = BTreeMap::<IpAddr, Vec<_>>::new();
    for (name, node) in nodes {
        if let Some(vip) = node.vip {
            by_address.entry(vip.address).or_default().push((name, vip));
        }
    }

    for (address, hosts) in by_address {
        let holders = hosts.iter().filter(|(_, vip)| vip.is_held);
        let holders = Vec::from_iter(holders.map(|(name, _)| name.as_str()));
        // Every host has the loopback addresses.
        if holders.len() > 1 && !address.is_loopback() {
            let text = format!(
                "the virtual IP {address} is on several hosts ({}), which breaks connections; \
                 allow VRRP (IP protocol 112) between them, and let nothing else assign it",
                holders.join(", ")
            );
            report.degraded("address_duplicated", &address.to_string(), text);
        }

        if hosts.iter().any(|(_, vip)| vip.is_managed) {
            for (name, _) in hosts.iter().filter(|(_, vip)| !vip.is_managed) {
                let text = format!(
                    "{name} cannot take the virtual IP {address}; run `systemctl enable --now \
                     callring-vip` there"
                );
                report.ok("vip_not_running", name, text);
            }
        }
    }
}

fn describe_expiry(left_s: i64) -> String {
    match left_s {
        ..=0 => "has expired".to_owned(),
        1..DAY_S => "expires within a day".to_owned(),
        _ => format!("expires in {}", pluralize(left_s / DAY_S, "day", "days")),
    }
}

fn check_certificates(name: &str, node: &NodeSummary, report: &mut Report) {
    let expiring = node
        .sip_certificates
        .iter()
        .filter(|(_, left_s)| *left_s < SIP_NOTICE_S);
    for (file, left_s) in expiring {
        let verdict = if *left_s > 0 {
            Verdict::Ok
        } else {
            Verdict::Degraded
        };
        let expiry = describe_expiry(*left_s);
        let text = format!("{name}: the SIP certificate {file} {expiry}; replace its files");
        report.add(verdict, "sip_certificate_expires", name, text);
    }

    for (owner, left_s) in &node.cluster_certificates {
        let verdict = match *left_s {
            ..=0 => Verdict::Critical,
            1..CLUSTER_DEGRADED_S => Verdict::Degraded,
            CLUSTER_DEGRADED_S..CLUSTER_NOTICE_S => Verdict::Ok,
            _ => continue,
        };

        let (certificate, remedy) = match &**owner {
            "ca" => (
                "the CA's certificate",
                "replace the CA as docs/joining.md describes",
            ),
            _ => (
                "its cluster certificate",
                "install a new one from `callring pki issue`, and restart it",
            ),
        };

        let expiry = describe_expiry(*left_s);
        let text = format!(
            "{name}: {certificate} {expiry}, after which it can neither start nor reconnect; \
             {remedy}"
        );
        report.add(verdict, "cluster_certificate_expires", name, text);
    }
}

/// Reports the peers whose password is not the same on all nodes.
fn check_passwords(nodes: &[(String, &NodeSummary)], report: &mut Report) {
    // For each peer, the names of the nodes are grouped by the hash of their password.
    let mut by_peer = BTreeMap::<&str, BTreeMap<u64, BTreeSet<&str>>>::new();
    for (name, node) in nodes {
        for (peer, hash) in &node.passwords {
            by_peer
                .entry(peer)
                .or_default()
                .entry(*hash)
                .or_default()
                .insert(name);
        }
    }

    for (peer, groups) in by_peer.into_iter().filter(|(_, groups)| groups.len() > 1) {
        let mut groups = Vec::from_iter(
            groups
                .into_values()
                .map(|names| format!("({})", Vec::from_iter(names).join(", "))),
        );
        groups.dyn_sort();

        let text = format!(
            "the password of trunk {peer} differs between {}, so its calls depend on the node; \
             install the same `password_file` on all nodes, then run `callring reload --all`",
            groups.join(" and ")
        );
        report.degraded("password_differs", peer, text);
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Critical, Degraded};
    use super::*;

    /// Returns the findings for the nodes `a` and `b`, of which `change` alters the second.
    fn check(change: impl FnOnce(&mut NodeSummary)) -> Vec<(Verdict, &'static str, String)> {
        let mut both = [(); 2].map(|()| NodeSummary {
            passwords: [("t".to_owned(), 1)].into(),
            ..NodeSummary::default()
        });
        change(&mut both[1]);
        let observed = Observations {
            nodes: &[("a".into(), &both[0]), ("b".into(), &both[1])],
            ..Observations::default()
        };
        let mut report = Report::default();
        check_nodes(&observed, &mut report);
        let found = report.finish().into_iter();
        found
            .map(|finding| (finding.verdict, finding.problem, finding.subject))
            .collect()
    }

    #[test]
    fn missing_address_is_critical_if_no_other_is_reachable() {
        for (other, verdict) in [("192.0.2.2", Degraded), ("127.0.0.1", Critical)] {
            let addresses = [("192.0.2.1", false), (other, true)];
            let addresses = addresses.map(|(ip, is_assigned)| (ip.parse().unwrap(), is_assigned));
            let found = check(|node| node.sip_addresses = addresses.into());
            assert_eq!(found, [(verdict, "address_unassigned", "192.0.2.1".into())]);
        }
    }

    #[test]
    fn virtual_ip_needs_one_holder_and_its_service_on_every_host() {
        let problems = |held: [bool; 2], managed: [bool; 2]| {
            let [a, b] = [0, 1].map(|at| NodeSummary {
                vip: Some(crate::admin::summaries::VipSummary {
                    address: [192, 0, 2, 1].into(),
                    is_held: held[at],
                    is_managed: managed[at],
                }),
                ..NodeSummary::default()
            });
            let observed = Observations {
                nodes: &[("a".into(), &a), ("b".into(), &b)],
                ..Observations::default()
            };
            let mut report = Report::default();
            check_nodes(&observed, &mut report);
            Vec::from_iter(report.finish().into_iter().map(|finding| finding.problem))
        };

        assert!(problems([true, false], [true; 2]).is_empty());
        assert!(problems([true, false], [false; 2]).is_empty());
        assert_eq!(problems([false; 2], [true; 2]), ["address_unassigned"]);
        assert_eq!(problems([true; 2], [true; 2]), ["address_duplicated"]);
        assert_eq!(problems([true, false], [true, false]), ["vip_not_running"]);
    }

    #[test]
    fn expiry_gets_more_severe() {
        let verdict = |found: Vec<(Verdict, _, _)>| found.first().map(|(verdict, ..)| *verdict);
        let ok = Some(Verdict::Ok);
        for (days, sip, cluster) in [
            (30, None, None),
            (20, None, ok),
            (5, ok, Some(Degraded)),
            (-1, Some(Degraded), Some(Critical)),
        ] {
            let expiry = || vec![("node".to_owned(), days * DAY_S)];
            assert_eq!(verdict(check(|node| node.sip_certificates = expiry())), sip);
            assert_eq!(
                verdict(check(|node| node.cluster_certificates = expiry())),
                cluster
            );
        }
    }

    #[test]
    fn pending_restart_is_advice_but_another_password_degrades() {
        assert_eq!(check(|_| {}), []);
        let found = check(|node| node.restart_pending = vec!["[[media]]".into()]);
        assert_eq!(found, [(Verdict::Ok, "restart_pending", "b".into())]);
        let found = check(|node| node.passwords = [("t".to_owned(), 2)].into());
        assert_eq!(found, [(Degraded, "password_differs", "t".into())]);
        assert_eq!(check(|node| node.passwords.clear()), []);
    }
}
