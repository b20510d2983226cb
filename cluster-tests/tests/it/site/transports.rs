//! SIP transports with malformed input, slow links and thousands of connections.

scenarios! {
    "torture-tcp" => torture_messages_are_handled_over_tcp,
    "torture-tls" => torture_messages_are_handled_over_tls,
    "torture-wss" => torture_messages_are_handled_over_wss,
    "corner-choked" => congested_phone_keeps_its_connection_and_call,
    "corner-families" => ipv6_phone_is_reached_by_another_dual_stack_member,
    "corner-names" => ipv6_phone_is_reached_if_listeners_advertise_names,

    mod long {
        "c10-script" => pending_requests_at_an_edge_survive_owner_failure,
        "c11-script" => edges_keep_connections_and_calls_when_members_fail,
        "c12-script" => rolling_restart_moves_each_phone_once_and_keeps_calls,
        "c13-script" => bye_that_crosses_a_connection_close_is_delivered,
        "c17-script" => certificate_reloads_break_no_connection_or_handshake,
        "c19-script" => phones_reconnect_during_a_tls_flood_from_one_source,
        "c19_spread-script" => phones_reconnect_during_a_tls_flood_from_many_sources,
        "corrupt-script" => corrupt_tls_records_do_not_affect_another_call,
        "idle-script" => memory_per_idle_connection_is_bounded,

        mod nmap {
            "ciphers-script" => only_strong_cipher_suites_are_offered,
        }
    }
}
