//! Simulator runs with many seeds, soak tests and fault schedules, each through the `tools` binary.

use std::process::Command;

use cluster_tests::util::lock_machine;

macro_rules! long_runs {
    ($($test:ident: $arguments:literal,)*) => {
        $(
            #[test]
            #[ignore = "long suite: ./test.sh --long"]
            fn $test() {
                run($arguments);
            }
        )*
    };
}

fn run(arguments: &str) {
    let _lock = lock_machine();
    let mut tools = Command::new(env!("CARGO_BIN_EXE_tools"));
    let status = tools.args(arguments.split(' ')).status();
    assert!(status.expect("tools runs").success(), "tools {arguments}");
}

long_runs! {
    simulated_answered_calls: "sim --seeds 300",
    simulated_b2bua_calls: "sim --joined --seeds 100",
    simulated_media_changes: "sim --talks --seeds 200",
    simulated_webhook_application: "sim --remote --seeds 100",
    simulated_registrations: "sim --registered --seeds 200",
    simulated_site_loss: "sim --sites --seeds 200",
    simulated_store_faults_1: "sim --stores --from 0 --seeds 2000",
    simulated_store_faults_2: "sim --stores --from 2000 --seeds 2000",
    simulated_store_faults_3: "sim --stores --from 4000 --seeds 2000",
    simulated_store_faults_4: "sim --stores --from 6000 --seeds 2000",
    simulated_store_faults_5: "sim --stores --from 8000 --seeds 2000",
    simulated_virtual_ip_answered_calls: "sim --virtual-ip --seeds 300",
    simulated_virtual_ip_b2bua_calls: "sim --virtual-ip --joined --seeds 300",
    simulated_virtual_ip_media_changes: "sim --virtual-ip --talks --seeds 200",
    simulated_virtual_ip_webhook_application: "sim --virtual-ip --remote --seeds 100",
    simulated_virtual_ip_registrations: "sim --virtual-ip --registered --seeds 200",
    simulated_virtual_ip_site_loss: "sim --virtual-ip --sites --seeds 200",
    simulated_virtual_ip_store_faults: "sim --virtual-ip --stores --seeds 300",
    simulated_virtual_ip_trunk: "sim --virtual-ip --trunk --seeds 300",
    simulated_combined_1: "sim --combined --from 0 --seeds 2500",
    simulated_combined_2: "sim --combined --from 2500 --seeds 2500",
    simulated_combined_3: "sim --combined --from 5000 --seeds 2500",
    simulated_combined_4: "sim --combined --from 7500 --seeds 2500",
    simulated_combined_reverts: "sim --combined --mutations --seeds 200",
    soak_with_attackers_and_kills: "fire soak --lenient",
    strict_rolling_restart: "fire rolling --rate 50",
    strict_kills_under_held_calls: "fire hold --calls 1000 --rate 50 --repeats 3",
    scripted_restarts_before_heal: "faults restarts-before-heal",
    scripted_minority_of_five: "faults minority-of-five",
    scripted_link_between_sites: "faults link-between-sites",
    scripted_held_invite: "faults held-invite",
    scripted_flapping_link: "faults flapping-link",
    scripted_invite_at_kill: "faults invite-at-kill",
    scripted_paused_replica: "faults paused-replica",
    two_nodes_1_with_keepalived: "faults --nodes 2 --seed 11 --seconds 1800",
    two_nodes_2_with_keepalived: "faults --nodes 2 --seed 12 --seconds 1800",
    five_nodes_1_with_keepalived: "faults --nodes 5 --seed 13 --seconds 1800",
    five_nodes_2_with_keepalived: "faults --nodes 5 --seed 14 --seconds 1800",
}
