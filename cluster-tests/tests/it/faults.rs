//! Fault schedules against real nodes, judged by what the endpoints and CDR files show.
//! `long.rs` has the longer ones.

use std::time::Duration;

use cluster_tests::faults::Outcome;
use cluster_tests::faults::random::{self, Options};
use cluster_tests::faults::scripted;
use cluster_tests::util::print_note;

#[track_caller]
fn assert_clean(outcome: &Outcome) {
    print_note(&outcome.to_string());
    assert!(
        outcome.is_clean(),
        "the run is not clean; see its report above"
    );
}

fn run_random(nodes: usize, seed: u64) {
    assert_clean(&random::run(&Options {
        nodes,
        seed,
        duration: Duration::from_secs(45),
        ..Options::default()
    }));
}

#[test]
fn unplugged_owner_changes_nothing_when_it_returns() {
    assert_clean(&scripted::unplugged_owner());
}

#[test]
fn unplugged_idle_node_of_two_leaves_calls_alone() {
    assert_clean(&scripted::idle_node_of_two());
}

#[test]
fn heal_leaves_healthy_members_alone() {
    assert_clean(&scripted::healthy_members());
}

mod keepalived {
    use super::*;

    #[test]
    fn guarantees_hold_under_random_faults_with_two_nodes() {
        run_random(2, 1);
    }

    #[test]
    fn guarantees_hold_under_random_faults_with_three_nodes() {
        run_random(3, 2);
    }
}
