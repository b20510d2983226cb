//! The programs of the manual, as they are printed.

scenarios! {
    "docs-voicemail" => voicemail_survives_simultaneous_failures,
    "docs-queue" => call_queue_survives_simultaneous_failures,

    mod dev_command {
        "development" => runs_a_menu_the_quick_start_and_a_bot,

        mod chromium {
            "dev-failover" => page_keeps_its_call_when_the_owner_is_killed,
            "dev-room" => two_tabs_hear_each_other_in_a_room,
            "dev-transfer" => three_tabs_make_the_documented_transfer,
            "dev-offline" => page_explains_a_missing_network,
            "dev-mistakes" => page_explains_a_denied_microphone_and_a_failed_handler,
        }
    }

    mod long {
        "full-docs-voicemail" => voicemail_survives_each_failure,
        "full-docs-warm-transfer" => warm_transfer_survives_each_failure,
        "full-docs-queue" => call_queue_survives_each_failure,
        "full-docs-reminder" => spoken_reminder_survives_each_failure,
    }
}
