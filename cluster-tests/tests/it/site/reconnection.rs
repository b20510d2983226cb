//! A phone loses its TCP, TLS or WebSocket connection, because its node fails.

scenarios! {
    mod linphone {
        "c2-linphone" => bye_is_delivered_after_the_phone_reconnects,
    }

    mod long {
        mod pjsip {
            "c1-pjsip" => call_survives_node_failure_with_a_virtual_ip,
            "c1-pjsip-srv" => call_survives_node_failure_without_a_virtual_ip,
            "c2-pjsip" => bye_is_delivered_after_the_phone_reconnects,
            "c5-pjsip" => other_party_gets_bye_if_the_phones_bye_is_lost,
            "c7-pjsip" => ringing_call_connects_or_ends_if_callers_node_fails,
            "c8-pjsip" => ringing_call_connects_once_if_callees_node_fails,
            "c9-pjsip" => idle_unregistered_phone_learns_that_its_call_ended,

            mod firewall {
                "c3-pjsip" => call_behind_nat_survives_silent_host_failure,
                "c6-pjsip" => call_survives_node_failure_before_the_reinvite_ack,
            }
        }

        mod linphone {
            "c1-linphone" => call_survives_node_failure_with_a_virtual_ip,
            "c1-linphone-srv" => call_survives_node_failure_without_a_virtual_ip,
            "c3_idle-linphone" => idle_phone_is_reachable_after_silent_host_failure,
            "c3_edges-linphone" => call_survives_silent_failure_of_its_edge,
            "c3_late-linphone" => call_survives_a_late_move_of_the_virtual_ip,
            "c5-linphone" => other_party_gets_bye_if_the_phones_bye_is_lost,
            "c7-linphone" => ringing_call_connects_or_ends_if_callers_node_fails,
            "c8-linphone" => ringing_call_connects_once_if_callees_node_fails,

            mod firewall {
                "c3-linphone" => call_behind_nat_survives_silent_host_failure,
                "c6-linphone" => call_survives_node_failure_before_the_reinvite_ack,
            }
        }

        mod chromium {
            "c1-chromium" => call_survives_node_failure_with_a_virtual_ip,
            "c1-chromium-srv" => call_survives_node_failure_without_a_virtual_ip,
            "c2-chromium" => bye_is_delivered_after_the_phone_reconnects,
            "c4-chromium" => caller_survives_host_failure_before_session_refresh,
            "c4_called-chromium" => callee_survives_host_failure_before_session_refresh,
            "c4_unwoken-chromium" => call_survives_host_failure_without_a_tcp_tickle,
            "c5-chromium" => other_party_gets_bye_if_the_phones_bye_is_lost,
            "c7-chromium" => ringing_call_connects_or_ends_if_callers_node_fails,
            "c8-chromium" => ringing_call_connects_once_if_callees_node_fails,

            mod firewall {
                "c3-chromium" => call_behind_nat_survives_silent_host_failure,
                "c6-chromium" => call_survives_node_failure_before_the_reinvite_ack,
            }
        }

        mod sipjs {
            "c5-sipjs" => other_party_gets_bye_if_the_phones_bye_is_lost,

            mod firewall {
                "c6-sipjs" => call_survives_node_failure_before_the_reinvite_ack,
            }
        }

        mod baresip {
            "c5-baresip" => other_party_gets_bye_if_the_phones_bye_is_lost,
        }
    }
}
