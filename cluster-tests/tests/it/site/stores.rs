//! Calls are restored from disk or Redis after all nodes were down.

scenarios! {
    "dark-cut" => calls_survive_a_power_cut,
    "dark-waits" => synchronously_stored_calls_survive_a_power_cut,
    "dark-past" => stale_or_damaged_store_restores_no_ended_call,
    "dark-alone" => call_without_a_replica_is_restored,
    "outage-stop-one" => calls_survive_sigterm_to_the_only_node,
    "outage-stop-all" => calls_survive_sigterm_to_all_nodes,
    "outage-stale-store" => recovery_survives_an_old_backup_and_a_second_power_cut,
    "outage-survivor" => calls_are_restored_if_one_node_kept_running,
    "outage-full-disk" => full_disk_is_reported_and_the_store_recovers,
    "outage-health" => node_that_waits_for_a_member_is_healthy_but_not_ready,

    mod faketime {
        "outage-wrong-clock" => calls_are_restored_despite_a_wrong_clock,
    }

    mod redis {
        "dark-redis" => emptied_server_is_filled_again,
        "outage-late-redis" => calls_are_restored_from_a_server_that_starts_late,
        "outage-restricted-redis" => store_works_with_a_restricted_acl,
        "outage-hung-redis" => requests_stop_waiting_for_a_hung_server,
        "outage-hung-stop" => stopping_node_warns_of_an_unwritten_change,
        "outage-sentinel" => store_follows_a_sentinel_failover_over_tls,

        mod firewall {
            "outage-hung-redis-cluster" => unreachable_server_causes_no_takeover,
        }
    }

    mod long {
        mod power_cuts {
            "full-dark-cut" => ten_thousand_calls_survive_twenty_power_cuts,
        }

        mod setup_latency {
            "full-dark-price-none" => is_measured_without_a_store,
            "full-dark-price-disk" => is_measured_with_asynchronous_disk_writes,
            "full-dark-price-synced" => is_measured_with_synchronous_disk_writes,

            mod redis {
                "full-dark-price-redis" => is_measured_with_asynchronous_writes,
                "full-dark-price-asked" => is_measured_with_synchronous_writes,
            }
        }
    }
}
