//! Simulator runs with many seeds, soak tests and fault schedules, each through the `tools` binary.

use std::process::Command;

use cluster_tests::util::lock_machine;

/// Defines a test for each `"arguments" => test_name,`. Modules of the same form may follow.
macro_rules! long_runs {
    ($($arguments:literal => $test:ident,)* $(mod $module:ident { $($body:tt)* })*) => {
        $(
            #[test]
            #[ignore = "long suite: ./test.sh --long"]
            fn $test() {
                crate::long::run($arguments);
            }
        )*
        $(mod $module { long_runs! { $($body)* } })*
    };
}

fn run(arguments: &str) {
    let _lock = lock_machine();
    let mut tools = Command::new(env!("CARGO_BIN_EXE_tools"));
    let status = tools.args(arguments.split(' ')).status();
    assert!(
        status.expect("tools runs").success(),
        "the run failed; repeat it with: cargo tools {arguments}"
    );
}

long_runs! {
    mod simulated {
        mod workloads {
            "sim --seeds 300" => answered_calls_survive_faults,
            "sim --joined --seeds 100" => b2bua_calls_survive_faults,
            "sim --talks --seeds 200" => offer_answer_stays_consistent_under_faults,
            "sim --remote --seeds 100" => webhook_events_stay_consistent_under_faults,
            "sim --registered --seeds 200" => registrations_survive_faults,
            "sim --sites --seeds 200" => calls_survive_site_loss,
        }

        mod store_faults_1 {
            "sim --stores --from 0 --seeds 2000" => calls_are_restored_despite_store_faults,
        }

        mod store_faults_2 {
            "sim --stores --from 2000 --seeds 2000" => calls_are_restored_despite_store_faults,
        }

        mod store_faults_3 {
            "sim --stores --from 4000 --seeds 2000" => calls_are_restored_despite_store_faults,
        }

        mod store_faults_4 {
            "sim --stores --from 6000 --seeds 2000" => calls_are_restored_despite_store_faults,
        }

        mod store_faults_5 {
            "sim --stores --from 8000 --seeds 2000" => calls_are_restored_despite_store_faults,
        }

        mod virtual_ip {
            "sim --virtual-ip --seeds 300" => answered_calls_survive_faults,
            "sim --virtual-ip --joined --seeds 300" => b2bua_calls_survive_faults,
            "sim --virtual-ip --talks --seeds 200" => offer_answer_stays_consistent_under_faults,
            "sim --virtual-ip --remote --seeds 100" => webhook_events_stay_consistent_under_faults,
            "sim --virtual-ip --registered --seeds 200" => registrations_survive_faults,
            "sim --virtual-ip --sites --seeds 200" => calls_survive_site_loss,
            "sim --virtual-ip --stores --seeds 300" => calls_are_restored_despite_store_faults,
            "sim --virtual-ip --trunk --seeds 300" => trunk_calls_survive_faults,
        }

        mod combined_1 {
            "sim --combined --from 0 --seeds 2500"
                => guarantees_hold_for_random_workloads_and_faults,
        }

        mod combined_2 {
            "sim --combined --from 2500 --seeds 2500"
                => guarantees_hold_for_random_workloads_and_faults,
        }

        mod combined_3 {
            "sim --combined --from 5000 --seeds 2500"
                => guarantees_hold_for_random_workloads_and_faults,
        }

        mod combined_4 {
            "sim --combined --from 7500 --seeds 2500"
                => guarantees_hold_for_random_workloads_and_faults,
        }

        mod queues {
            "sim --one-fault --workload queues --seeds 1000" => queues_survive_one_fault,
        }

        mod reverts {
            "sim --combined --mutations --seeds 200" => each_reverted_partition_rule_is_detected,
        }
    }

    mod soak {
        "fire soak --lenient" => calls_survive_floods_and_node_failures,
    }

    mod strict {
        "fire rolling --rate 50" => rolling_restart_fails_no_call,
        "fire hold --calls 1000 --rate 50 --repeats 3"
            => established_calls_survive_repeated_node_failures,
    }

    mod scripted {
        "faults restarts-before-heal" => guarantees_hold_when_nodes_restart_during_a_partition,
        "faults minority-of-five" => guarantees_hold_when_a_minority_of_five_is_partitioned,
        "faults link-between-sites" => guarantees_hold_when_the_link_between_sites_fails,
        "faults held-invite" => guarantees_hold_when_an_invite_is_held,
        "faults flapping-link" => guarantees_hold_when_a_link_flaps,
        "faults invite-at-kill" => guarantees_hold_when_a_node_fails_during_an_invite,
        "faults paused-replica" => guarantees_hold_when_a_replica_is_paused,
    }

    mod keepalived {
        mod three_nodes {
            "faults --one-fault --seed 15 --seconds 1200"
                => one_fault_needs_no_exemption_for_partitions,
        }

        mod two_nodes_1 {
            "faults --nodes 2 --seed 11 --seconds 1800" => guarantees_hold_under_random_faults,
        }

        mod two_nodes_2 {
            "faults --nodes 2 --seed 12 --seconds 1800" => guarantees_hold_under_random_faults,
        }

        mod five_nodes_1 {
            "faults --nodes 5 --seed 13 --seconds 1800" => guarantees_hold_under_random_faults,
        }

        mod five_nodes_2 {
            "faults --nodes 5 --seed 14 --seconds 1800" => guarantees_hold_under_random_faults,
        }
    }
}
