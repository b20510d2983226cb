//! The list of problems, from which the status, `callring_problem` and its alerts derive.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use callring_proto::base::sort::DynSort as _;

use crate::admin::api::Verdict;

/// The number of findings that are listed for each kind of problem.
const LISTED_MAX: usize = 20;

/// One problem, or one piece of information if its verdict is `Ok`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) verdict: Verdict,
    /// The kind of problem. It is a label of the metric, so it must never be renamed.
    pub(crate) problem: &'static str,
    /// The member, peer or other thing that has the problem. It may be empty.
    pub(crate) subject: String,
    pub(crate) advice: String,
}

/// The findings so far.
#[derive(Default)]
pub(super) struct Report(Vec<Finding>);

impl Report {
    pub(super) fn add(
        &mut self,
        verdict: Verdict,
        problem: &'static str,
        subject: &str,
        advice: String,
    ) {
        self.0.push(Finding {
            verdict,
            problem,
            subject: subject.to_owned(),
            advice,
        });
    }

    pub(super) fn ok(&mut self, problem: &'static str, subject: &str, advice: String) {
        self.add(Verdict::Ok, problem, subject, advice);
    }

    pub(super) fn degraded(&mut self, problem: &'static str, subject: &str, advice: String) {
        self.add(Verdict::Degraded, problem, subject, advice);
    }

    pub(super) fn critical(&mut self, problem: &'static str, subject: &str, advice: String) {
        self.add(Verdict::Critical, problem, subject, advice);
    }

    /// Returns the findings, worst first. Those of equal severity stay in the order of the checks.
    pub(super) fn finish(mut self) -> Vec<Finding> {
        self.0.dyn_sort_by_key(|finding| Reverse(finding.verdict));

        let mut counts = BTreeMap::<_, usize>::new();
        self.0.retain(|finding| {
            let count = counts.entry(finding.problem).or_default();
            *count += 1;
            *count <= LISTED_MAX
        });

        for (problem, count) in counts.into_iter().filter(|(_, count)| *count > LISTED_MAX) {
            if let Some(last) = self
                .0
                .iter_mut()
                .rfind(|finding| finding.problem == problem)
            {
                last.advice += &format!(" (and {} more like this)", count - LISTED_MAX);
            }
        }
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_limited_and_keeps_its_worst() {
        let mut report = Report::default();
        (0..1_000).for_each(|_| report.degraded("many", "", "a".into()));
        report.critical("many", "worst", "b".into());
        report.ok("other", "", "c".into());
        let found = report.finish();
        assert_eq!((found.len(), &*found[0].subject), (21, "worst"));
        assert_eq!(found[19].advice, "a (and 981 more like this)");
    }
}
