//! Runs a few seeds of each scenario, the regression seeds and some mutations, and checks
//! determinism. `cargo sim --seeds N` runs more seeds, and `cargo sim --mutations` disables each
//! rule in turn.

use std::ops::Range;

use callring_proto::cluster::policy::AckPolicy;
use callring_proto::cluster::{Break, Sabotage};
use callring_sim::{self as sim, Exercise, Invariant, Scenario};

/// Runs seeds that must have no violations. Returns the sum of their counters.
fn run_clean(scenario: Scenario, seeds: Range<u64>) -> Exercise {
    let mut total = Exercise::default();
    for seed in seeds {
        let outcome = sim::run_scenario(scenario, seed, Sabotage::default(), false);
        let violations = outcome.violations;
        assert!(violations.is_empty(), "{scenario:?} {seed}: {violations:?}");
        total.add(&outcome.exercise);
    }
    total
}

#[test]
fn thirty_seeds_are_clean() {
    let answered = run_clean(Scenario::Answered, 0..30).answered;
    assert!(answered > 2_000, "too few calls: {answered}");
}

/// With `b2bua` between two UAs, no leg is left ringing or orphaned.
#[test]
fn ten_seeds_of_calls_with_two_legs_are_clean() {
    let answered = run_clean(Scenario::Joined, 0..10).answered;
    assert!(answered > 600, "too few calls: {answered}");
}

/// UAs with differing capabilities renegotiate media while the owner crashes. Each must end with
/// the other's latest SDP.
#[test]
fn sixty_seeds_of_offer_answer_are_clean() {
    let total = run_clean(Scenario::Talks, 0..60);
    let (answered, calls) = (total.answered, total.calls);
    assert!(answered * 100 >= calls * 98, "{answered} of {calls} calls");
}

/// Under crashes, stalls and partitions, every member lists each acknowledged binding and no
/// removed one.
#[test]
fn sixty_seeds_of_registrations_are_clean() {
    let responses = run_clean(Scenario::Registered, 0..60).registered;
    assert!(responses > 30_000, "too few registrations: {responses}");

    let mutated = Sabotage::breaking(Break::ReleaseBeforeAck);
    // Few seeds have their fault between a 200 and its replication. Seed 172 does.
    let runs = (172..600).map(|seed| sim::run_scenario(Scenario::Registered, seed, mutated, false));
    let mut violated = runs
        .flat_map(|run| run.violations)
        .map(|violation| violation.invariant);
    let is_detected = violated.any(|invariant| invariant == Invariant::BindingsKept);
    assert!(is_detected, "a lost binding is not detected");
}

#[test]
fn trunk_stays_registered_and_monitored() {
    let granted = run_clean(Scenario::Trunk, 0..10).registered;
    assert!(granted > 50, "too few registrations: {granted}");
}

#[test]
fn regression_seeds_are_clean() {
    for (scenario, seed, found) in sim::regressions() {
        let outcome = sim::run_scenario(scenario, seed, Sabotage::default(), false);
        let violations = outcome.violations;
        assert!(
            violations.is_empty(),
            "{scenario:?} {seed} found: {found}: {violations:?}"
        );
    }
}

#[test]
fn a_seed_replays_exactly() {
    for seed in [3, 11] {
        let [one, other] = [(); 2].map(|()| sim::run(seed, Sabotage::default(), false));
        assert_eq!(one.trace, other.trace, "seed {seed}");
    }
    let [one, other] = [5, 6].map(|seed| sim::run(seed, Sabotage::default(), false).trace);
    assert_ne!(one, other);
}

/// Covers the mutations that a few seeds detect.
#[test]
fn mutations_are_detected() {
    let quick = [
        Break::ReleaseBeforeAck,
        Break::NoFencing,
        Break::YieldKeepsHeld,
        Break::PurgeEarly,
        Break::TimersRestart,
    ];
    for rule in quick {
        let caught = sim::test_mutation(Scenario::Answered, Sabotage::breaking(rule), 0..100);
        assert!(caught.is_some(), "{rule:?} is not detected");
    }
}

/// `ack = "site"` survives the loss of a whole site, and `"one"` does not.
#[test]
fn site_ack_survives_loss_of_a_site() {
    run_clean(Scenario::Sites(AckPolicy::Site), 0..12);
    let scenario = Scenario::Sites(AckPolicy::One);
    let mut runs =
        (0..60).map(|seed| sim::run_scenario(scenario, seed, Sabotage::default(), false));
    assert!(runs.any(|run| !run.violations.is_empty()));
}
