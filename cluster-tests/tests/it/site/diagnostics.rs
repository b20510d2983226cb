//! `callring status`, `why`, `trace`, `capture` and `test-call`.

scenarios! {
    "diagnosis-calls" => cause_of_a_failed_call_is_in_cdr_log_and_why,
    "diagnosis-status" => status_gives_verdict_and_advice_for_each_fault,
    "trace-why" => why_explains_a_call_that_dropped_after_failover,
    "trace-unacked" => why_explains_a_missing_ack,
    "trace-follow" => tracing_starts_with_follow_or_a_reload,
    "capture-dropped" => replay_reproduces_a_dropped_call,
    "capture-rolled" => capture_survives_member_stop_and_terminal_hangup,
    "capture-phones" => capture_covers_selected_phones_at_an_edge,
    "capture-application" => replay_needs_no_application_and_capture_omits_dtmf,
    "capture-bounded" => capture_stops_at_its_size_limit,
    "test-call" => test_call_logs_in_survives_failover_and_reports_failures,

    mod rtpengine {
        "history-timeline" => timeline_and_one_way_audio_outlast_a_restart_of_all_nodes,
        "history-engine" => timeline_has_an_engine_failure_and_the_packets_add_up,
        "history-takeover" => timeline_and_quality_continue_after_the_owner_is_unplugged,
        "history-full-disk" => full_disk_drops_history_and_no_call,
        "history-application" => webhook_call_has_its_events_and_quality_but_no_digits,
    }

    mod long {
        mod chromium {
            "history-page" => page_stays_truthful_over_tls_under_steady_traffic,
        }

        mod rtpengine {
            mod baresip {
                mod firewall {
                    "history-loss" => lossy_leg_and_direction_are_named_after_a_restart,
                }
            }
        }
    }

    mod sngrep {
        "trace-ladder" => trace_shows_both_legs_across_failover,
    }
}
