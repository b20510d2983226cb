//! Reports the webhooks, prompts, uploads, exports and tasks whose last attempt failed, and the
//! directories and host names that do not respond.

use callring_proto::base::sort::DynSort as _;
use callring_runtime::service_errors::{FailingService, ServiceKind};
use callring_runtime::util::Stall;

use super::{Observations, Report, Verdict, pluralize};

/// The number of services that are listed for each member.
const LISTED_MAX: usize = 5;
/// A service degrades the verdict if it has failed this often in a row, and this recently.
const DEGRADED_ERRORS: u64 = 3;
const DEGRADED_FOR_S: u64 = 60;

fn verdict(service: &FailingService) -> Verdict {
    match service.errors >= DEGRADED_ERRORS && service.ago_s < DEGRADED_FOR_S {
        true => Verdict::Degraded,
        false => Verdict::Ok,
    }
}

pub(super) fn check_services(observed: &Observations<'_>, report: &mut Report) {
    // The success of another call's request clears a service's error, but not this finding.
    for (member, node) in observed.nodes {
        if let tasks @ 1.. = node.summary.outcomes.tasks_retrying {
            let tasks = pluralize(tasks, "task of an ended call", "tasks of ended calls");
            let text = format!(
                "{member} is retrying {tasks}, and gives up after an hour; its log has the errors"
            );
            report.degraded("tasks_retrying", member, text);
        }

        for Stall { name, seconds } in node.hanging_directories.iter().take(LISTED_MAX) {
            let text = format!(
                "{member}: the directory {name} has not responded for {seconds} s; check its disk \
                 or mount"
            );
            report.degraded("directory_hangs", &format!("{name} on {member}"), text);
        }
        for Stall { name, seconds } in node.unanswered_hosts.iter().take(LISTED_MAX) {
            let text = format!(
                "{member}: DNS has not answered for {name} in {seconds} s; its last known \
                 addresses are used, if there are any"
            );
            report.degraded("dns_failing", &format!("{name} on {member}"), text);
        }
    }

    // A CDR sink has its own finding, with the length of its queue.
    let is_listed = |service: &&FailingService| service.service != ServiceKind::Cdr.name();

    for (member, services) in observed.services {
        let mut services = Vec::from_iter(services.iter().filter(is_listed));
        services.dyn_sort_by_key(|service| std::cmp::Reverse(verdict(service)));

        for service in services.iter().take(LISTED_MAX) {
            let errors = pluralize(service.errors, "error", "errors");
            let FailingService { text, ago_s, .. } = service;
            let text = format!("{member}: {text} ({errors}, the last {ago_s} s ago)");
            let subject = format!("{} on {member}", service.service);
            report.add(verdict(service), "service_failing", &subject, text);
        }

        if let Some(more @ 1..) = services.len().checked_sub(LISTED_MAX) {
            let more = pluralize(more, "more service has", "more services have");
            report.ok(
                "service_failing",
                member,
                format!("{member}: {more} failed; see its log"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::summaries::NodeSummary;

    #[test]
    fn retried_task_degrades_the_verdict_while_its_service_works() {
        let mut node = NodeSummary::default();
        node.summary.outcomes.tasks_retrying = 3;
        let observed = Observations {
            nodes: &[("n1".to_owned(), &node)],
            ..Observations::default()
        };
        let mut report = Report::default();
        check_services(&observed, &mut report);

        let finding = report.finish().remove(0);
        assert_eq!(finding.verdict, Verdict::Degraded);
        assert!(finding.advice.starts_with("n1 is retrying 3 tasks"));
    }

    fn check(failing: &[(&str, u64, u64)]) -> Vec<(Verdict, String)> {
        let service = |&(service, errors, ago_s): &(&str, u64, u64)| FailingService {
            service: service.to_owned(),
            text: "it failed".to_owned(),
            errors,
            ago_s,
        };
        let observed = Observations {
            services: &[("n1".to_owned(), failing.iter().map(service).collect())],
            ..Observations::default()
        };
        let mut report = Report::default();
        check_services(&observed, &mut report);
        let found = report.finish().into_iter();
        found
            .map(|finding| (finding.verdict, finding.advice))
            .collect()
    }

    #[test]
    fn only_repeated_and_recent_errors_degrade_the_verdict() {
        let found = check(&[
            ("push", 9, 60),
            ("push", 1, 0),
            ("push", 3, 59),
            ("cdr", 9, 0),
        ]);
        let finding = |verdict, errors| (verdict, format!("n1: it failed ({errors} s ago)"));
        let expected = [
            finding(Verdict::Degraded, "3 errors, the last 59"),
            finding(Verdict::Ok, "9 errors, the last 60"),
            finding(Verdict::Ok, "1 error, the last 0"),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn long_list_is_truncated() {
        let found = check(&[("prompt", 1, 0); LISTED_MAX + 2]);
        let rest = "n1: 2 more services have failed; see its log";
        assert_eq!(found[LISTED_MAX..], [(Verdict::Ok, rest.to_owned())]);
    }
}
