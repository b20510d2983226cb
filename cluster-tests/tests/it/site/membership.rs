//! Members join, rotate their keys, fail and are partitioned.

scenarios! {
    "join-tokens" => node_joins_with_a_token_and_restarts_without_the_issuer,
    "join-rotation" => key_rotation_waits_for_a_down_member_and_an_old_call,
    "address-swap" => nodes_restart_with_each_others_addresses,
    "outage-issuer-backup" => issuer_recovers_from_a_backup_older_than_a_key_rotation,
    "outage-blocked-log" => blocked_stderr_does_not_stall_a_member,
    "outage-closed-ports" => last_member_refreshes_targets_once_other_ports_are_closed,
    "outage-forget" => last_member_refreshes_targets_once_others_are_forgotten,
    "outage-long-partition" => ended_calls_stay_ended_after_a_long_partition,

    mod readiness {
        "readiness-two-killed" => last_member_stays_ready_when_the_others_are_killed,
        "readiness-one-of-two" => member_of_two_stays_ready_when_the_other_vanishes,
        "readiness-virtual-ip" => last_survivor_with_a_virtual_ip_returns,
        "readiness-anycast" => last_survivor_with_an_anycast_address_waits,

        mod firewall {
            "readiness-idle" => idle_node_steps_aside_and_returns_alone,
            "readiness-restart" => waiting_node_stays_out_after_a_restart,
            "readiness-default-restart" => restarted_node_remembers_its_members,
            "readiness-held-requests" => cut_off_node_does_not_replay_held_requests,
            "readiness-connections" => cut_off_node_closes_its_connections,
            "readiness-former-holder-tcp" => former_holder_sends_nothing_to_a_tcp_trunk,
            "readiness-address-returns" => last_survivor_keeps_the_ringing_call_of_a_tcp_phone,
            "readiness-wait-heal" => waiting_minority_returns_with_the_heal,
            "readiness-wait-forget" => waiting_minority_returns_once_the_others_are_forgotten,
        }
    }

    mod long {
        "full-join-rotation" => key_rotation_under_load_fails_no_call,

        mod firewall {
            "readiness-former-holder-udp" => former_holder_sends_nothing_to_a_udp_trunk,

            mod pjsip {
                "readiness-srv-pjsip" => phone_leaves_a_cut_off_srv_target,
            }

            mod linphone {
                "readiness-srv-linphone" => phone_leaves_a_cut_off_srv_target,
            }
        }
    }
}
