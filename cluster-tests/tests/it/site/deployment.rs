//! The files in `deploy/`, and the commands of the guides that install them.

scenarios! {
    "deploy-ca-certificates" => package_and_image_install_ca_certificates,

    mod containers {
        "deploy-kubernetes" => manifest_starts_a_node_on_ipv4_and_ipv6,
        "deploy-kubernetes-keys" => pod_has_only_its_own_key,
        "deploy-compose-keys" => compose_node_has_only_its_own_key,
    }

    mod systemd {
        "deploy-unit" => unit_is_valid_binds_port_443_and_reloads,
        "deploy-dns-search" => short_target_names_resolve_through_the_search_list,

        mod rtpengine {
            "deploy-recordings" => node_under_the_unit_spools_recordings_in_its_state_directory,
            "deploy-engine-digits" => packaged_engine_with_the_shipped_file_delivers_digits,
        }
    }

    mod keepalived {
        "deploy-cluster-commands" => create_and_join_overwrite_nothing_and_can_be_repeated,

        mod jq {
            "deploy-rolling-restart" => rolling_restart_script_keeps_calls_and_detects_failures,
        }

        mod load {
            "example-site" => example_site_loses_no_call_when_each_node_fails,
        }
    }

    mod long {
        mod keepalived {
            "full-billing" => cdr_durations_are_accurate_across_node_failures,

            mod prometheus {
                "full-production" => production_guide_loses_no_call_when_each_host_fails,
            }
        }
    }
}
