//! Asterisk as a PBX and as a carrier.

scenarios! {
    mod long {
        "asterisk-pbx" => pbx_calls_in_both_directions_survive_owner_failure,
        "asterisk-carrier" => carrier_challenges_to_register_and_invite_are_answered,
        "asterisk-lost-bye" => refresh_detects_a_bye_sent_to_the_dead_owner,
        "asterisk-reinvite-vip" => reinvite_via_virtual_ip_survives_owner_failure,
        "asterisk-reinvite-edge" => reinvite_via_edge_survives_owner_failure,

        mod softphones {
            "asterisk-site" => pbx_features_survive_node_and_server_failure,
        }

        mod keepalived {
            "asterisk-transfers" => phones_transfer_forward_and_pick_up_carrier_calls,
        }
    }
}
