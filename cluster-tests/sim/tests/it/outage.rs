//! Power cuts with store faults. `cargo sim --stores --seeds N` runs more seeds.

use std::collections::BTreeMap;

use callring_sim::outage::{Mutation, run};

#[test]
fn store_faults_lose_no_call_and_repeat_no_effect() {
    let mut counts = BTreeMap::<_, u64>::new();
    for seed in 0..200 {
        let outcome = run(seed, None, false);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}");
        for (what, count) in outcome.counts {
            *counts.entry(what).or_default() += count;
        }
    }
    let faults = counts.keys().filter(|what| what.starts_with("fault"));
    assert_eq!(faults.count(), 9, "{counts:?}");
    assert!(
        counts["calls confirmed"] > 1_000 && counts["probes"] > 10,
        "{counts:?}"
    );
}

#[test]
fn each_mutation_is_detected_within_100_seeds() {
    for mutation in Mutation::ALL {
        let fails = |seed| !run(seed, Some(mutation), false).violations.is_empty();
        assert!((0..100).any(fails), "{mutation:?}");
    }
}

/// The takeover is only in the store of a late node, or in none, when the power fails.
#[test]
fn call_whose_takeover_is_forgotten_repeats_no_cseq() {
    for seed in [467, 776, 3_969, 7_639] {
        assert_eq!(run(seed, None, false).violations, [""; 0], "seed {seed}");
    }
}
