//! Runs a few seeds of the combined mode. `cargo sim --combined --seeds N` runs more.

use callring_proto::cluster::{Break, Sabotage};
use callring_sim::combined::{Dimension, FaultKind, Selection, Topology, WorkloadKind};
use callring_sim::{self as sim, Exercise, Invariant, Outcome, Scenario};

fn run(fixed: Selection, seed: u64) -> Outcome {
    sim::run_scenario(Scenario::Combined(fixed), seed, Sabotage::default(), false)
}

/// Runs three seeds for each value of a dimension.
fn assert_clean<D: Dimension>(first_seed: u64, fix: impl Fn(Option<D>) -> Selection) {
    let mut total = Exercise::default();
    let values = D::VALUES.iter().flat_map(|(value, ..)| [*value; 3]);
    for (seed, value) in (first_seed..).zip(values) {
        let outcome = run(fix(Some(value)), seed);
        let (violations, combination) = (outcome.violations, outcome.combination);
        assert!(
            violations.is_empty(),
            "{seed} {combination:?}: {violations:?}"
        );
        total.add(&outcome.exercise);
    }
    assert!(total.answered * 2 > total.calls, "{total}");
    assert!(
        total.cdrs * 2 > total.calls && total.takeovers > 0,
        "{total}"
    );
}

/// Runs seeds with one fault, each of which has the situation that it names.
fn assert_seeds_clean(workload: Option<WorkloadKind>, seeds: &[(u64, &str)]) {
    let selection = Selection {
        workload,
        is_one_fault: true,
        ..Selection::default()
    };
    for (seed, situation) in seeds {
        let violations = run(selection, *seed).violations;
        assert!(violations.is_empty(), "{situation}: {violations:?}");
    }
}

#[test]
fn each_fault_is_clean() {
    assert_clean(0, |fault| Selection {
        fault,
        ..Selection::default()
    });
}

#[test]
fn each_workload_is_clean() {
    assert_clean(100, |workload| Selection {
        workload,
        ..Selection::default()
    });
}

#[test]
fn each_topology_is_clean() {
    assert_clean(200, |topology| Selection {
        topology,
        ..Selection::default()
    });
}

#[test]
fn one_fault_among_three_needs_no_exemption_for_partitions() {
    assert_clean(300, |workload| Selection {
        workload,
        is_one_fault: true,
        ..Selection::default()
    });
}

#[test]
fn queues_keep_their_order_under_each_single_fault() {
    let mut total = Exercise::default();
    let faults = [
        FaultKind::Kill,
        FaultKind::Pause,
        FaultKind::Unplug,
        FaultKind::Partition,
    ];
    for (seed, fault) in (0..8).zip(faults.into_iter().cycle()) {
        let selection = Selection {
            workload: Some(WorkloadKind::Queues),
            fault: Some(fault),
            is_one_fault: true,
            ..Selection::default()
        };
        let outcome = run(selection, seed);
        let violations = outcome.violations;
        assert!(violations.is_empty(), "{fault:?}: {violations:?}");
        total.add(&outcome.exercise);
    }

    assert!(
        total.queued_callers > 120 && total.taken_callers > 0,
        "{total}"
    );
    assert!(
        total.ranks_compared > 200 && total.full_trunks > 16,
        "{total}"
    );
}

#[test]
fn host_of_the_queues_misses_no_call() {
    let seeds = [
        (81, "a restarted node has not met the others"),
        (395, "a round trip outlasts the retry interval"),
        (301, "a call that was taken over is not active yet"),
        (63, "a bucket's owner lacks its value after a partition"),
        (126, "a call with the trunk is between two owners"),
        (967, "an agent logs in during a call whose owner then fails"),
    ];
    assert_seeds_clean(Some(WorkloadKind::Queues), &seeds);
}

#[test]
fn mixed_versions_lose_no_call_when_a_node_is_killed_or_unplugged() {
    let mut total = Exercise::default();
    for (fault, seeds) in [(FaultKind::Kill, 0..12), (FaultKind::Unplug, 12..24)] {
        let selection = Selection {
            fault: Some(fault),
            has_mixed_versions: true,
            ..Selection::default()
        };
        for seed in seeds {
            let outcome = run(selection, seed);
            let violations = outcome.violations;
            assert!(violations.is_empty(), "{fault:?} {seed}: {violations:?}");
            total.add(&outcome.exercise);
        }
    }
    assert!(
        total.answered * 2 > total.calls && total.takeovers > 24,
        "{total}"
    );
}

#[test]
fn returning_node_sends_nothing_that_it_has_held() {
    let seeds = [
        (189, "the 487 of a call that the others have rejected"),
        (463, "the fallback response of a replaced call"),
        (544, "a retransmission"),
        (802, "a REGISTER from before a long pause"),
    ];
    assert_seeds_clean(None, &seeds);
}

#[test]
fn endpoints_notice_a_node_that_does_not_step_aside() {
    let scenario = Scenario::Combined(Selection {
        workload: Some(WorkloadKind::B2bua),
        fault: Some(FaultKind::Partition),
        is_one_fault: true,
        ..Selection::default()
    });
    let sabotage = Sabotage::breaking(Break::ActsWhileCutOff);
    let runs = (0..30).map(|seed| sim::run_scenario(scenario, seed, sabotage, false));
    let mut violations = runs.flat_map(|run| run.violations);
    assert!(violations.any(|violation| matches!(violation.invariant, Invariant::Observed(_))));
}

#[test]
fn a_seed_replays_exactly() {
    let [one, again, other] = [1, 1, 2].map(|seed| run(Selection::default(), seed).trace);
    assert_eq!(one, again);
    assert_ne!(one, other);
}

#[test]
fn endpoints_notice_a_state_that_the_ballot_has_decided() {
    let scenario = Scenario::Combined(Selection {
        workload: Some(WorkloadKind::B2bua),
        topology: Some(Topology::Two),
        fault: Some(FaultKind::Partition),
        ..Selection::default()
    });
    let sabotage = Sabotage::breaking(Break::BallotDecidesState);
    let runs = (0..30).map(|seed| sim::run_scenario(scenario, seed, sabotage, false));
    let mut violations = runs.flat_map(|run| run.violations);
    assert!(violations.any(|violation| matches!(violation.invariant, Invariant::Observed(_))));
}
