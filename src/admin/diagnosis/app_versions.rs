//! Reports the members whose applications differ, and the calls that other members cannot read.

use super::{Observations, Report, Verdict, is_live, pluralize};

/// Calls that were hung up degrade the verdict for this long.
const DEGRADED_FOR_S: u64 = 10 * 60;

pub(super) fn check_app_versions(observed: &Observations<'_>, report: &mut Report) {
    check_differences(observed, report);

    for (name, node) in observed.nodes {
        if let calls @ 1.. = node.summary.without_reader {
            let calls = pluralize(calls, "call", "calls");
            let text = format!(
                "{calls} on {name} cannot fail over, because no other member can read the \
                 application's state; before you stop {name}, run its build on another member. If \
                 the others have a newer build, check its STATE_VERSION and its upgrade function"
            );
            report.degraded("calls_without_reader", name, text);
        }

        if let Some(unreadable) = &node.summary.unreadable {
            let verdict = match unreadable.ago_s < DEGRADED_FOR_S {
                true => Verdict::Degraded,
                false => Verdict::Ok,
            };
            let text = format!(
                "{name} hung up {} that no member could read, the last {} s ago: {}",
                pluralize(unreadable.count, "call", "calls"),
                unreadable.ago_s,
                unreadable.problem
            );
            report.add(verdict, "calls_unreadable", name, text);
        }
    }
}

fn check_differences(observed: &Observations<'_>, report: &mut Report) {
    let advertising = observed
        .members
        .iter()
        .filter(|member| is_live(member) && member.role == "member" && member.apps.is_some());
    let Some(me) = advertising
        .clone()
        .find(|member| member.name == observed.me)
    else {
        return;
    };

    // A member still advertises the applications that a reload has removed. With equal settings,
    // only the versions of the common applications therefore count.
    let others = advertising.filter(|member| {
        let mut apps = member.apps.iter().flatten();
        let has_other_version = apps.any(|(name, version)| {
            let own = me.apps.as_ref().and_then(|own| own.get(name));
            own.is_some_and(|own| own != version)
        });
        has_other_version || (member.apps != me.apps && member.config_hash != me.config_hash)
    });
    let names = Vec::from_iter(others.map(|member| member.name.as_str())).join(", ");
    if !names.is_empty() {
        let text = format!(
            "{names}: applications or their state versions differ from {}; `callring members` \
             lists them",
            me.name
        );
        report.ok("apps_differ", "", text);
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::io::UnreadableCalls;

    use super::*;
    use crate::admin::summaries::NodeSummary;

    fn check(node: &NodeSummary) -> Vec<(Verdict, String)> {
        let observed = Observations {
            nodes: &[("n1".to_owned(), node)],
            ..Observations::default()
        };
        let mut report = Report::default();
        check_app_versions(&observed, &mut report);
        let findings = report.finish().into_iter();
        findings
            .map(|finding| (finding.verdict, finding.advice))
            .collect()
    }

    #[test]
    fn calls_without_a_reader_degrade_the_verdict() {
        let mut node = NodeSummary::default();
        assert_eq!(check(&node), []);

        node.summary.without_reader = 2;
        let (verdict, advice) = check(&node).remove(0);
        assert_eq!(verdict, Verdict::Degraded);
        assert!(advice.starts_with("2 calls on n1 cannot fail over"));
    }

    #[test]
    fn hung_up_calls_degrade_the_verdict_for_ten_minutes() {
        for (ago_s, verdict) in [(599, Verdict::Degraded), (600, Verdict::Ok)] {
            let mut node = NodeSummary::default();
            node.summary.unreadable = Some(UnreadableCalls {
                count: 1,
                ago_s,
                problem: "why".into(),
            });
            let advice =
                format!("n1 hung up 1 call that no member could read, the last {ago_s} s ago: why");
            assert_eq!(check(&node), [(verdict, advice)]);
        }
    }
}
