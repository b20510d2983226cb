//! Runs a few combined seeds of the workloads with media, streams and redials.

use std::ops::Range;

use callring_proto::cluster::Sabotage;
use callring_sim::combined::{FaultKind, Selection, Topology, WorkloadKind};
use callring_sim::{Exercise, Scenario, run_scenario};

/// Runs seeds with three nodes that must have no violations. Returns the sum of their counters.
fn run_clean(workload: WorkloadKind, more: &[(FaultKind, Range<u64>)]) -> Exercise {
    let mut total = Exercise::default();
    let common = [(FaultKind::Kill, 0..4), (FaultKind::Unplug, 4..16)];
    for (fault, seeds) in [&common, more].concat() {
        let scenario = Scenario::Combined(Selection {
            workload: Some(workload),
            topology: Some(Topology::Three),
            fault: Some(fault),
            ..Selection::default()
        });
        for seed in seeds {
            let outcome = run_scenario(scenario, seed, Sabotage::default(), false);
            let violations = outcome.violations;
            assert!(violations.is_empty(), "{fault:?} {seed}: {violations:?}");
            total.add(&outcome.exercise);
        }
    }
    assert!(total.audio_paths > 60 && total.takeovers > 20, "{total}");
    total
}

#[test]
fn webhook_calls_keep_their_media() {
    let total = run_clean(WorkloadKind::Media, &[]);
    assert!(
        total.media_steps > 2_000 && total.media_moves > 20,
        "{total}"
    );
}

#[test]
fn bot_has_one_stream_of_each_call() {
    let total = run_clean(WorkloadKind::Streams, &[(FaultKind::Partition, 0..6)]);
    assert!(
        total.streams_resumed > 20 && total.replaced_ends > 0,
        "{total}"
    );
}

#[test]
fn caller_of_a_farm_stays_connected_to_one_server() {
    let total = run_clean(WorkloadKind::Redial, &[]);
    assert!(total.redials > 20 && total.media_steps > 100, "{total}");
}
