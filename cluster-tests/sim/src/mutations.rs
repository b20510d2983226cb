//! Mutation testing, which disables a protocol rule and runs seeds until an invariant fails, and
//! the list of regression seeds.

use callring_proto::cluster::Sabotage;

use crate::invariants::Invariant;
use crate::scenario::{Scenario, run_scenario};

/// A protocol rule that can be disabled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rule {
    /// Its numbers in PROTOCOL.md.
    pub(crate) numbers: &'static str,
    /// Its name on the command line.
    pub(crate) name: &'static str,
    pub(crate) sabotage: Sabotage,
    /// Whether only the combined mode detects its absence.
    pub(crate) needs_combined: bool,
}

/// Fails, because this build cannot disable a rule.
#[cfg(not(any(debug_assertions, feature = "sabotage")))]
pub(crate) fn rules() -> Result<Vec<Rule>, String> {
    Err("this build cannot break a rule: add --features sabotage to cargo's arguments".to_owned())
}

/// Returns all rules that can be disabled.
#[cfg(any(debug_assertions, feature = "sabotage"))]
pub(crate) fn rules() -> Result<Vec<Rule>, String> {
    use callring_proto::cluster::Break;

    let breaks = Break::ALL.into_iter().map(|rule| {
        let (numbers, name) = rule.label();
        Rule {
            numbers,
            name,
            sabotage: Sabotage::breaking(rule),
            needs_combined: rule.needs_observer(),
        }
    });
    Ok(breaks.collect())
}

/// Runs seeds with a rule disabled, until one violates an invariant that holds with the rule
/// enabled. Returns that seed and the invariant.
#[must_use]
pub fn test_mutation(
    scenario: Scenario,
    sabotage: Sabotage,
    seeds: impl IntoIterator<Item = u64>,
) -> Option<(u64, Invariant)> {
    seeds.into_iter().find_map(|seed| {
        let mutated = run_scenario(scenario, seed, sabotage, false);
        if mutated.violations.is_empty() {
            return None;
        }

        let baseline = run_scenario(scenario, seed, Sabotage::default(), false);
        let violated = mutated
            .violations
            .iter()
            .map(|violation| violation.invariant);
        let known = |invariant: &Invariant| {
            baseline
                .violations
                .iter()
                .any(|violation| violation.invariant == *invariant)
        };
        Some((seed, violated.filter(|invariant| !known(invariant)).min()?))
    })
}

/// Returns the seeds that once failed, each with its scenario and a description of the bug.
pub fn regressions() -> impl Iterator<Item = (Scenario, u64, &'static str)> {
    let lines = include_str!("regress.txt").lines();
    let lines = lines.filter(|line| !line.starts_with('#') && !line.trim().is_empty());
    lines.map(|line| {
        let (scenario, line) = match line.split_once(' ') {
            Some(("joined", rest)) => (Scenario::Joined, rest),
            Some(("remote", rest)) => (Scenario::Remote, rest),
            Some(("talks", rest)) => (Scenario::Talks, rest),
            Some(("registered", rest)) => (Scenario::Registered, rest),
            _ => (Scenario::Answered, line),
        };
        let (seed, found) = line.split_once(' ').unwrap_or((line, ""));
        let seed = seed.parse().expect("a line begins with a seed");
        (scenario, seed, found)
    })
}
