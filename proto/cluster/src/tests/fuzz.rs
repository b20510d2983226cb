//! Randomised tests over many seeds. Set `CALLRING_SEEDS` to `from..to`, or to a count, to choose
//! the seeds.

use super::script::{RunResult, run};
use crate::{Break, Sabotage};

pub(super) fn seeds(usual: u64) -> std::ops::Range<u64> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the environment selects the seeds"
    )]
    let asked = std::env::var("CALLRING_SEEDS").unwrap_or_default();
    let number = |text: &str| text.trim().parse::<u64>().ok();
    match asked.split_once("..") {
        Some((from, to)) => number(from).unwrap_or(0)..number(to).unwrap_or(usual),
        None => 0..number(&asked).unwrap_or(usual),
    }
}

/// Runs the seeds, and panics with the trace of the first that fails.
fn check(seeds: std::ops::Range<u64>) -> RunResult {
    let mut sum = RunResult::default();
    for seed in seeds {
        let outcome = run(seed, Sabotage::default(), false);
        if !outcome.violations.is_empty() {
            let again = run(seed, Sabotage::default(), true);
            assert_eq!(
                again.violations, outcome.violations,
                "seed {seed} does not replay"
            );
            panic!("{}seed {seed}: {:#?}", again.trace, again.violations);
        }
        sum.calls += outcome.calls;
        sum.released += outcome.released;
        sum.takeovers += outcome.takeovers;
        sum.faults += outcome.faults;
        sum.drains += outcome.drains;
        sum.handed_over += outcome.handed_over;
        sum.over_budget += outcome.over_budget;
        sum.events += outcome.events;
        sum.slowest = sum.slowest.max(outcome.slowest);
    }
    sum
}

/// Checks safety within the fault budget, and liveness afterwards.
#[test]
fn guarantees_hold_for_all_seeds() {
    let sum = check(seeds(300));
    assert!(
        sum.released > 0 && sum.takeovers > 0 && sum.handed_over > 0,
        "{sum:?}"
    );
    #[expect(clippy::print_stdout, reason = "shown with --nocapture")]
    {
        println!("{sum:?}");
    }
}

#[test]
fn runs_are_deterministic_per_seed() {
    for seed in 0..3 {
        let one = run(seed, Sabotage::default(), true);
        let other = run(seed, Sabotage::default(), true);
        assert!(one.trace == other.trace && !one.trace.is_empty());
        assert_eq!((one.events, one.released), (other.events, other.released));
    }
}

/// The checker must detect violations of rules 4, 6 and 8.
#[test]
fn broken_rules_are_noticed() {
    let caught = |sabotage: Sabotage| {
        let bad = (0..40).filter(|seed| !run(*seed, sabotage, false).violations.is_empty());
        bad.count()
    };
    let early = caught(Sabotage::breaking(Break::ReleaseBeforeAck));
    let unfenced = caught(Sabotage::breaking(Break::NoFencing));
    assert!(
        early > 0 && unfenced > 0,
        "{early} and {unfenced} of 40 seeds"
    );
}

/// Prints how many seeds fail in each way, as an aid to working on the protocol. It asserts
/// nothing.
#[test]
#[ignore = "manual: prints a report and asserts nothing"]
fn survey() {
    let mut kinds = std::collections::BTreeMap::<String, (u64, u64)>::new();
    let mut sum = RunResult::default();
    for seed in seeds(300) {
        let outcome = run(seed, Sabotage::default(), false);
        sum.calls += outcome.calls;
        sum.released += outcome.released;
        sum.takeovers += outcome.takeovers;
        sum.faults += outcome.faults;
        sum.over_budget += outcome.over_budget;
        sum.slowest = sum.slowest.max(outcome.slowest);
        if let Some((_, what)) = outcome.violations.first() {
            let kind: String = what.split(':').take(2).collect::<Vec<_>>().join(":");
            let kind = kind.chars().take(60).collect();
            let entry = kinds.entry(kind).or_insert((0, seed));
            entry.0 += 1;
        }
    }
    #[expect(clippy::print_stdout, reason = "a survey")]
    {
        println!("{kinds:#?}\n{sum:?}");
    }
}
