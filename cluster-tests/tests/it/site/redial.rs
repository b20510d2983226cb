//! Calls move to another server when theirs fails or is drained.

scenarios! {
    "redial-maintenance" => relayed_call_moves_on_drain_and_on_a_closed_port,

    mod long {
        mod load {
            "full-redial" => calls_of_a_killed_server_are_reconnected,
        }

        mod asterisk {
            "redial-asterisk-direct" => dialplan_resumes_with_direct_media,
            "redial-asterisk-relay" => dialplan_resumes_with_relayed_media,
        }
    }
}
