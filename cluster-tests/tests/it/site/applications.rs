//! Webhook applications, workers and the call API.

scenarios! {
    "app-killed-owner" => successor_repeats_the_unanswered_incoming_event,
    "app-gone" => outage_leads_to_ringing_and_then_fallback_or_503,
    "app-callback" => timer_of_a_call_without_legs_survives_owner_failure,
    "app-orders" => call_requested_at_three_members_is_placed_once,
    "app-signals" => signals_reach_the_application_and_the_event_stream,
    "app-shared-records" => shared_record_has_each_write_once_and_survives_a_member,
    "app-strangers" => api_enforces_token_scopes_and_request_limits,
    "app-pages" => api_without_tokens_rejects_requests_from_browsers,
    "app-responses" => http_status_decides_between_retry_and_fallback,
    "app-probes" => failing_application_is_probed_and_affects_no_other,
    "app-workers-ten" => calls_continue_when_workers_hang_or_die,
    "app-workers-manners" => worker_slots_versions_and_draining_are_respected,
    "app-slow" => slow_application_does_not_affect_another,

    mod nodejs {
        "app-examples" => menu_and_callback_examples_run_without_an_engine,
        "app-killed" => no_dtmf_is_lost_when_application_and_member_are_killed,
        "app-rolled-urls" => rolling_deployment_of_webhooks_loses_no_event,
        "app-rolled-workers" => rolling_deployment_of_workers_loses_no_event,
        "app-call-status" => api_and_client_libraries_return_the_call_status,
        "app-trust" => signatures_and_server_certificates_are_verified,
    }

    mod long {
        "full-app-gone" => calls_survive_an_outage_of_ten_seconds,
        "full-app-callback" => timers_of_200_calls_survive_owner_failure,
        "full-app-orders" => calls_requested_at_three_members_are_placed_once,
        "full-app-lasting" => workers_and_event_streams_outlast_the_idle_timeout,
        "full-app-workers" => latency_stays_low_when_workers_hang_or_die,
        "full-app-slow" => slow_application_does_not_affect_another,

        mod nodejs {
            "full-app-client-failover" => client_libraries_leave_a_member_that_hangs,
            "full-app-killed" => no_dtmf_is_lost_when_the_application_is_killed,
            "full-app-killed-members" => no_dtmf_is_lost_when_members_are_killed_too,
            "full-app-rolled-urls" => rolling_deployment_of_webhooks_loses_no_event,
            "full-app-rolled-workers" => rolling_deployment_of_workers_loses_no_event,
            "full-app-speed-relay-3" => event_rate_is_measured_with_workers_at_other_members,
            "full-app-speed-http-1" => event_rate_is_measured_over_http_with_one_member,
            "full-app-speed-http-3" => event_rate_is_measured_over_http_with_three_members,
            "full-app-speed-worker-1" => event_rate_is_measured_with_workers_at_one_member,
            "full-app-speed-worker-3" => event_rate_is_measured_with_workers_at_three_members,
        }
    }
}
