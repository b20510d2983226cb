//! Established calls continue after their owner fails.

scenarios! {
    mod baresip {
        "phone-held-call" => held_call_is_resumed_at_the_successor,
        "phone-bye-baresip" => successor_refreshes_the_target_and_sends_bye,
        "phone-lost-response" => ok_sent_to_the_dead_owner_is_acknowledged,
        "phone-bridged-call" => either_party_ends_a_bridged_call,
        "phone-authenticates-once" => successor_does_not_challenge_again,

        mod kamailio {
            "phone-dispatcher-bye" => bye_via_dispatcher_succeeds_before_failure_detection,
            "phone-dispatcher-refresh" => target_refresh_follows_the_route_set,
        }
    }

    mod linphone {
        "phone-bye-linphone" => successor_refreshes_the_target_and_sends_bye,
    }

    mod pjsip {
        "phone-update-pjsip" => successor_refreshes_the_target_with_update,
        "phone-session-refresh-pjsip" => session_refresh_keeps_session_expires,
    }

    mod long {
        "full-recovery-killed" => thousands_of_calls_recover_from_a_killed_node,
        "full-recovery-vanished" => thousands_of_calls_recover_from_a_silent_host_failure,
        "full-recovery-stopped" => thousands_of_calls_recover_from_a_stopped_node,
        "full-recovery-paused" => thousands_of_calls_recover_from_a_paused_node,
    }
}
