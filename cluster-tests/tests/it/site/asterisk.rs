//! Asterisk as a PBX and as a carrier.

scenarios! {
    mod long {
        "asterisk-pbx" => pbx_calls_in_both_directions_survive_owner_failure,
        "asterisk-carrier" => carrier_challenges_to_register_and_invite_are_answered,
        "asterisk-lost-bye" => refresh_detects_a_bye_sent_to_the_dead_owner,
        "asterisk-reinvite-vip" => reinvite_via_virtual_ip_survives_owner_failure,
        "asterisk-reinvite-edge" => reinvite_via_edge_survives_owner_failure,
        "asterisk-day-direct" => office_day_passes_without_callring,
        "asterisk-day-one-pbx" => office_day_is_the_same_with_one_pbx,
        "asterisk-day-spare" => office_day_is_the_same_with_a_spare,
        "asterisk-day-node-killed" => office_day_survives_node_failure,
        "asterisk-day-pbx-killed" => office_day_survives_failure_and_return_of_the_pbx,
        "asterisk-day-trunk" => trunk_follows_the_office_between_servers,
        "asterisk-maintenance" => office_survives_a_drained_pbx_and_a_power_cut,
        "asterisk-features-direct" => pbx_features_work_without_callring,
        "asterisk-features-trunk" => pbx_features_are_the_same_behind_callring,
        "asterisk-phone-settings" => pbx_settings_for_addresses_and_transports_apply,
        "asterisk-phone-failover" => reconnecting_and_sleeping_phones_get_calls_after_failover,
        "asterisk-phone-spare" => sleeping_app_and_tls_extension_follow_the_spare,
        "asterisk-phone-reminder" => sleeping_app_is_reminded_after_takeover,

        mod softphones {
            "asterisk-site" => pbx_features_survive_node_and_server_failure,
        }

        mod keepalived {
            "asterisk-transfers" => phones_transfer_forward_and_pick_up_carrier_calls,
        }
    }
}
