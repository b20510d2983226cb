//! Applications that are written with Twilio's SDKs.

scenarios! {
    "twiml-documents" => requests_match_twilio_and_errors_lead_to_the_fallback,
    "twiml-account" => account_keeps_its_numbers_messages_pages_and_passwords,
    "twiml-conferences" => conference_has_one_sid_and_numbered_callbacks,
    "twiml-rights" => update_from_the_network_dials_nothing_without_dial_to,
    "twiml-hunt-group" => callbacks_and_records_of_71_legs_survive_owner_failure,
    "twiml-queues" => queue_keeps_its_members_in_order_across_a_kill,
    "lists-kill" => lists_omit_nothing_silently_after_a_kill_or_in_a_handover,
    "lists-many" => pages_have_each_running_call_once,

    mod firewall {
        "lists-cut-off" => node_that_is_cut_off_reports_its_lists_as_incomplete,
    }

    mod bot {
        "twiml-failover" => call_survives_owner_failure_in_each_verb,
    }

    mod nodejs {
        "twiml-rest" => sdks_control_calls_and_conferences_over_rest,
    }

    mod seaweedfs {
        "twiml-bucket" => bucket_has_recordings_and_lists_and_its_outage_stops_no_call,
    }

    mod long {
        "twiml-development" => dev_command_prints_the_verbs,
        "twiml-takeover" => successor_can_be_set_not_to_repeat_a_request,

        mod last_release {
            "twiml-upgrade" => calls_and_recordings_survive_a_rolling_upgrade,
        }
    }
}
