//! Outbound connections, their source address, and failover between SRV targets.

scenarios! {
    "c21-udp" => udp_trunk_sees_only_the_virtual_ip_across_failures,
    "c21-tcp" => tcp_trunk_sees_only_the_virtual_ip_across_failures,
    "c21-wildcard" => wildcard_listener_connects_from_the_virtual_ip,

    mod baresip {
        "phone-tls-trusted" => tls_target_with_a_trusted_certificate_is_called,
        "phone-tls-untrusted" => untrusted_certificate_is_rejected,
        "phone-tls-other-name" => certificate_for_another_name_is_rejected,
    }

    mod long {
        "c15-refuses" => next_srv_target_is_tried_after_a_refused_connection,
        "c15-dies" => next_srv_target_is_tried_after_a_target_dies,
        "c15-busy" => next_srv_target_is_tried_after_503,
        "c15-owner" => owner_failure_between_srv_targets_yields_one_call,
        "c16-script" => another_member_continues_options_over_mutual_tls,
    }
}
