//! Runs a few seeds of each scenario behind a virtual IP that moves. `cargo sim --virtual-ip` runs
//! more.

use callring_proto::cluster::Sabotage;
use callring_proto::cluster::policy::AckPolicy;
use callring_sim::{self as sim, Addressing, Exercise, Scenario, outage};

/// Runs seeds that must have no violations. Returns the sum of their counters.
fn run_clean(scenario: Scenario, seeds: u64) -> Exercise {
    let mut total = Exercise::default();
    for seed in 0..seeds {
        let setup = (scenario, Addressing::VirtualIp);
        let outcome = sim::run_with(setup, seed, Sabotage::default(), false);
        let violations = outcome.violations;
        assert!(violations.is_empty(), "{scenario:?} {seed}: {violations:?}");
        total.add(&outcome.exercise);
    }
    assert!(total.address_moves > 3 * seeds, "{total}");
    total
}

#[track_caller]
fn assert_most_calls_answered(total: &Exercise) {
    assert!(total.answered * 10 > total.calls * 8, "{total}");
}

#[test]
fn answered_calls() {
    assert_most_calls_answered(&run_clean(Scenario::Answered, 6));
}

#[test]
fn calls_with_two_legs() {
    assert_most_calls_answered(&run_clean(Scenario::Joined, 12));
}

#[test]
fn cancelled_leg_whose_answer_has_reached_a_paused_owner_gets_one_bye() {
    let setup = (Scenario::Joined, Addressing::VirtualIp);
    let violations = sim::run_with(setup, 151, Sabotage::default(), false).violations;
    assert!(violations.is_empty(), "{violations:?}");
}

#[test]
fn offer_answer() {
    assert_most_calls_answered(&run_clean(Scenario::Talks, 10));
}

#[test]
fn remote_application() {
    assert_most_calls_answered(&run_clean(Scenario::Remote, 4));
}

#[test]
fn loss_of_a_site() {
    assert_most_calls_answered(&run_clean(Scenario::Sites(AckPolicy::Site), 2));
}

#[test]
fn registrations() {
    let responses = run_clean(Scenario::Registered, 6).registered;
    assert!(responses > 2_000, "too few registrations: {responses}");
}

#[test]
fn trunk_registration_and_options() {
    let granted = run_clean(Scenario::Trunk, 10).registered;
    assert!(granted > 50, "too few registrations: {granted}");
}

#[test]
fn power_cuts_with_store_faults() {
    let (mut moves, mut probes) = (0, 0);
    for seed in 0..60 {
        let outcome = outage::run_with(Addressing::VirtualIp, seed, None, false);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}");
        moves += outcome.counts["moves of the virtual IP"];
        probes += outcome.counts["probes"];
    }
    assert!(moves > 100 && probes > 0, "{moves} moves, {probes} probes");
}
