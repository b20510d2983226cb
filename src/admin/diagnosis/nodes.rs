//! The findings about each node's own load, files and addresses: overload, certificates, reloads,
//! passwords and SIP addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use callring_proto::base::sort::DynSort as _;

use super::{Observations, Report, Verdict, is_live, pluralize};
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
    let live = observed.members.iter().filter(|member| is_live(member));
    if observed.unreachable.is_empty() && observed.nodes.len() >= live.count() {
        check_addresses(observed.nodes, report);
    }
    check_virtual_ip_tables(observed, report);
    check_virtual_ips(observed.nodes, report);

    for (name, node) in observed.nodes {
        if node.summary.overloaded > 0 {
            let text = format!(
                "{name} is overloaded and rejects new requests; `callring sources` shows the \
                 busiest sources. Spread the load over more nodes, or give this one more CPU"
            );
            report.degraded("overloaded", name, text);
        }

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

/// Reports a virtual IP with several holders, a holder that has lost its `callring vip`, and a node
/// that lacks `callring vip` although others have it.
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

        let has_managed_host = hosts.iter().any(|(_, vip)| vip.is_managed);
        for (name, vip) in hosts.iter().filter(|(_, vip)| !vip.is_managed) {
            if vip.is_abandoned {
                let text = format!(
                    "{name} holds the virtual IP {address}, but its `callring vip` has gone, so \
                     nothing would release the address; run `systemctl restart callring-vip` there"
                );
                report.degraded("vip_abandoned", name, text);
            } else if has_managed_host {
                // During the switch from a hand-written keepalived, that program has the address.
                let state = match vip.is_held {
                    true => format!("holds the virtual IP {address} without `callring vip`"),
                    false => format!("cannot take the virtual IP {address}"),
                };
                let text = format!(
                    "{name} {state}; run `systemctl enable --now callring-vip` there, or \
                     `systemctl restart callring-vip` if it has run since before a change to \
                     [virtual_ip]"
                );
                report.ok("vip_not_running", name, text);
            }
        }
    }
}

/// Reports each node whose `[virtual_ip]` is missing, or has another address than most others have.
/// Only nodes of the same role and site are compared, because edges and each site can have their
/// own.
fn check_virtual_ip_tables(observed: &Observations<'_>, report: &mut Report) {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (name, node) in observed.nodes {
        if let Some(member) = observed.members.iter().find(|member| member.name == *name) {
            let group = groups.entry((&member.role, &member.site)).or_default();
            group.push((name.as_str(), *node));
        }
    }

    for group in groups.values() {
        let mut names_by_address = BTreeMap::<IpAddr, Vec<&str>>::new();
        for (name, node) in group {
            if let Some(vip) = node.vip {
                names_by_address.entry(vip.address).or_default().push(name);
            }
        }

        for (name, node) in group {
            let own = node.vip.map(|vip| vip.address);
            let others = names_by_address
                .iter()
                .filter(|(address, _)| Some(**address) != own);
            let Some((address, names)) = others.max_by_key(|(_, names)| names.len()) else {
                continue;
            };

            let difference = match own {
                Some(own) if names_by_address[&own].len() <= names.len() => {
                    format!("the virtual IP {own}")
                }
                // A listener with cluster scope replaces the table for a hand-written keepalived.
                None if node.lacks_cluster_scope => "no [virtual_ip]".to_owned(),
                _ => continue,
            };
            let text = format!(
                "{name} has {difference}, so it cannot take over {address} from {}; give these \
                 nodes the same [virtual_ip] `address`, then restart callring and callring-vip \
                 where it has changed",
                names.join(", ")
            );
            report.degraded("vip_differs", name, text);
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
                "replace the CA as docs/security.md describes",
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
    use crate::admin::api::Member;
    use crate::admin::diagnosis::Finding;
    use crate::admin::summaries::VipSummary;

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
                vip: Some(VipSummary {
                    address: [192, 0, 2, 1].into(),
                    is_held: held[at],
                    is_managed: managed[at],
                    is_abandoned: false,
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

    /// Returns a backup with `callring vip` for the address 192.0.2.`host`.
    fn with_table(host: u8) -> NodeSummary {
        NodeSummary {
            vip: Some(VipSummary {
                address: [192, 0, 2, host].into(),
                is_held: false,
                is_managed: true,
                is_abandoned: false,
            }),
            ..NodeSummary::default()
        }
    }

    /// Returns the findings about virtual IPs for the members `a` and `b`, which have 192.0.2.10,
    /// and for `c`.
    fn check_third(node: &NodeSummary, role: &str, site: &str) -> Vec<Finding> {
        let member = |name: &str, role: &str, site: &str| -> Member {
            let fields = serde_json::json!({
                "name": name, "role": role, "site": site, "state": "alive", "draining": false,
                "zone": "", "weight": 1, "incarnation": 1, "sip": [], "version": "",
                "config_hash": "",
            });
            serde_json::from_value(fields).unwrap()
        };
        let usual = with_table(10);
        let observed = Observations {
            nodes: &[
                ("a".into(), &usual),
                ("b".into(), &usual),
                ("c".into(), node),
            ],
            members: &[
                member("a", "member", ""),
                member("b", "member", ""),
                member("c", role, site),
            ],
            ..Observations::default()
        };

        let mut report = Report::default();
        check_nodes(&observed, &mut report);
        let mut findings = report.finish();
        findings.retain(|finding| finding.problem.starts_with("vip_"));
        findings
    }

    fn assert_only(findings: &[Finding], verdict: Verdict, text: &str) {
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert_eq!((findings[0].verdict, &*findings[0].subject), (verdict, "c"));
        assert!(findings[0].advice.contains(text), "{findings:?}");
    }

    #[test]
    fn other_or_missing_virtual_ip_degrades_within_a_role_and_site() {
        let without_table = NodeSummary {
            lacks_cluster_scope: true,
            ..NodeSummary::default()
        };
        for (node, text) in [
            (with_table(11), "c has the virtual IP 192.0.2.11"),
            (without_table, "c has no [virtual_ip]"),
        ] {
            assert_only(&check_third(&node, "member", ""), Degraded, text);
            assert_eq!(check_third(&node, "edge", ""), []);
            assert_eq!(check_third(&node, "member", "west"), []);
        }

        assert_eq!(check_third(&with_table(10), "member", ""), []);
        // This is a node of release 0.1.2, or one with a listener of cluster scope.
        assert_eq!(check_third(&NodeSummary::default(), "member", ""), []);
    }

    #[test]
    fn advice_for_a_node_without_its_service_depends_on_the_address() {
        let findings = |change: fn(&mut VipSummary)| {
            let mut node = with_table(10);
            let vip = node.vip.as_mut().unwrap();
            vip.is_managed = false;
            change(vip);
            check_third(&node, "member", "")
        };

        let backup = findings(|_| {});
        assert_only(&backup, Verdict::Ok, "c cannot take the virtual IP");
        assert_only(&backup, Verdict::Ok, "systemctl restart callring-vip");
        let hand_written = findings(|vip| vip.is_held = true);
        assert_only(&hand_written, Verdict::Ok, "c holds the virtual IP");
        let abandoned = findings(|vip| (vip.is_held, vip.is_abandoned) = (true, true));
        assert_only(&abandoned, Degraded, "nothing would release");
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
    fn overload_degrades() {
        let found = check(|node| node.summary.overloaded = 1);
        assert_eq!(found, [(Degraded, "overloaded", "b".into())]);
    }

    #[test]
    fn pending_restart_is_advice_but_another_password_degrades() {
        assert_eq!(check(|_| {}), []);
        let found = check(|node| node.restart_pending = vec!["[[sip.listener]]".into()]);
        assert_eq!(found, [(Verdict::Ok, "restart_pending", "b".into())]);
        let found = check(|node| node.passwords = [("t".to_owned(), 2)].into());
        assert_eq!(found, [(Degraded, "password_differs", "t".into())]);
        assert_eq!(check(|node| node.passwords.clear()), []);
    }
}
