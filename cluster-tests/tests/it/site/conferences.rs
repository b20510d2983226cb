//! Conference rooms.

scenarios! {
    "conference-failover" => recorded_room_survives_a_restart_and_each_failure,
    "conference-recording-actions" => room_recording_is_paused_resumed_and_stopped,
    "conference-without-code" => dialled_user_selects_a_room_with_a_pin,
    "conference-wrong-pins" => wrong_pins_are_limited_across_calls_and_nodes,

    mod bot {
        "conference-options" => room_and_participant_options_take_effect,
    }

    mod chromium {
        "conference-page" => web_page_shows_the_recording_and_the_participants,
    }

    mod firewall {
        "conference-broken-link" => room_stays_whole_if_one_link_fails,

        mod bot {
            "conference-cut-off-host" => cut_off_node_drops_its_room_and_stops_its_webhooks,
        }
    }

    mod long {
        "conference-example" => contact_centre_keeps_its_three_way_call_after_failures,
        "conference-two-nodes" => survivor_of_two_members_continues_the_room,

        mod firewall {
            "conference-partition" => room_survives_partition_and_failure_of_its_host,
            "conference-one-way-link" => room_stays_whole_if_a_link_fails_in_one_direction,
            "conference-rejected-link" => room_stays_whole_if_a_firewall_rejects_one_link,
        }

        mod chromium {
            "conference-phones" => softphones_and_browser_share_a_room_across_nodes,
        }
    }
}
