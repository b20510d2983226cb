//! Conference rooms.

scenarios! {
    "conference-failover" => recorded_room_survives_a_drain_and_each_failure,
    "conference-without-code" => dialled_user_selects_a_room_with_a_pin,
    "conference-wrong-pins" => wrong_pins_are_limited_across_calls_and_nodes,

    mod bot {
        "conference-options" => room_and_participant_options_take_effect,
    }

    mod long {
        "conference-example" => contact_centre_keeps_its_three_way_call_after_failures,
        "conference-two-nodes" => survivor_of_two_members_continues_the_room,

        mod firewall {
            "conference-partition" => room_survives_partition_and_failure_of_its_host,
        }

        mod chromium {
            "conference-phones" => softphones_and_browser_share_a_room_across_nodes,
        }
    }
}
