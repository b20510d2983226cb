//! Registered phones stay reachable after their node fails.

scenarios! {
    mod baresip {
        "phone-all-bindings-ring" => invite_forks_to_all_bindings,
        "phone-waits-member" => call_waits_for_register_after_node_failure,
        "phone-waits-ringing" => ringing_call_waits_for_register_after_node_failure,
        "phone-waits-endpoint" => call_waits_for_register_after_endpoint_restart,
        "phone-second-flow" => second_outbound_flow_gets_invite_and_message,
        "phone-node-connects" => surviving_node_connects_to_the_contact,

        mod kamailio {
            "phone-path" => invite_and_message_follow_the_path_header,
        }

        mod linphone {
            "phone-reconnects-linphone" => callee_is_reached_after_it_reconnects,
            "phone-rings-again-linphone" => ringing_callee_is_cancelled_and_rings_again,
            "phone-push" => push_notification_wakes_the_callee,
        }

        mod pjsip {
            "phone-reconnects-pjsip" => callee_is_reached_after_it_reconnects,
            "phone-rings-again-pjsip" => ringing_callee_is_cancelled_and_rings_again,
        }
    }

    mod linphone {
        mod pjsip {
            "phone-continues-linphone-pjsip" => call_from_linphone_survives_loss_of_both_flows,
            "phone-continues-pjsip-linphone" => call_from_pjsip_survives_loss_of_both_flows,
        }
    }

    mod long {
        "ring-second-script" => phones_ring_over_their_second_flow,
        "ring-moved-script" => tls_phones_ring_after_the_virtual_ip_moves,
        "ring-moved_udp-script" => udp_phones_ring_after_the_virtual_ip_moves,
        "ring-back-script" => waiting_calls_ring_when_phones_register_again,

        mod pjsip {
            "c14-pjsip-srv" => two_phones_of_one_account_keep_their_own_calls,
        }
    }
}
