//! Audio streams to bots over WebSocket.

scenarios! {
    "stream-ends" => unreachable_or_closing_bot_ends_the_stream,
    "stream-protocol" => bot_exchanges_every_message_type_over_tls,
    "stream-full" => call_is_not_answered_without_stream_capacity,
    "stream-limits" => capacity_message_size_and_timeout_are_enforced,
    "stream-commands" => bot_transfers_the_caller_and_another_listens,

    mod firewall {
        "stream-slow-bot" => slow_bot_keeps_its_stream_and_dead_host_loses_it,
        "stream-failover" => stream_survives_bot_engine_owner_and_host_failure,
        "stream-partition-owner" => stream_survives_a_partition_of_the_owner,
        "stream-partition-host" => stream_survives_a_partition_of_its_host,
    }

    mod long {
        mod silent_failures {
            "stream-vanished" => idle_streams_move_when_their_host_fails,
            "stream-vanished-caller" => caller_without_rtp_is_probed_before_its_stream_ends,
        }

        mod planned_stops {
            "stop-stall" => short_stall_and_moved_address_resume_no_stream,
            "stop-default" => stop_waits_for_a_conversation_by_default,
            "stop-drained-room" => draining_host_keeps_its_room_until_it_ends,

            mod jq {
                "stop-rolling-stream" => rolling_restart_moves_a_stream_once,
                "stop-rolling-busy" => rolling_restart_of_busy_nodes_moves_no_stream_twice,
                "stop-rolling-room" => rolling_restart_moves_a_room_once,
            }
        }

        mod pipecat {
            mod chromium {
                "stream-pipecat-chromium" => bot_echoes_audio_after_each_failure,
            }

            mod baresip {
                "stream-pipecat-baresip" => bot_echoes_audio_after_each_failure,
            }
        }
    }
}
