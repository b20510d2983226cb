//! Bots, rooms, prompts, listeners and recordings on one leg.

scenarios! {
    "audio-listeners" => listeners_continue_while_the_source_changes,
    "audio-room-recording" => recording_of_a_room_is_paused_and_stopped,
    "audio-recording-edges" => early_recordings_have_their_audio_and_pauses,
    "audio-coaching" => nothing_of_a_coach_reaches_the_caller,
    "audio-dialling" => room_gets_early_media_sends_digits_and_cancels_ringing_legs,
    "audio-bot-pauses" => bot_has_no_delay_after_a_hold_and_repeats_unheard_audio,
    "audio-voicemail" => recorded_caller_keeps_getting_rtp,
    "audio-phone-hold" => held_caller_gets_the_music_of_the_phone_or_silence,
    "recording-bridge" => recorded_bridge_is_one_file_after_node_and_engine_failures,
    "recording-bot-and-room" => recordings_of_a_bot_and_a_room_survive_an_unplugged_host,
    "recording-changes" => recording_loses_nothing_while_the_call_is_connected_elsewhere,
    "recording-privacy" => paused_and_secret_audio_is_never_spooled,
    "recording-replaced-hosts" => recording_survives_the_replacement_of_every_host,
    "recording-late-upload" => upload_waits_for_the_only_copy_and_for_retry_after,
    "recording-full-disk" => full_spool_fails_the_recording_and_not_the_call,

    mod baresip {
        "audio-handover" => bot_hands_a_transcribed_and_recorded_call_to_a_person,
    }

    mod long {
        mod baresip {
            "audio-handover-kills" => handover_survives_the_death_of_each_host_at_each_step,
        }

        mod last_release {
            "audio-upgrade" => room_and_bot_continue_through_a_rolling_upgrade,
        }

        mod recordings {
            "recording-steps-killed" => survive_each_killed_node_at_each_step,
            "recording-steps-unplugged" => survive_each_unplugged_node_at_each_step,
            "recording-steps-engine" => survive_each_failed_engine_at_each_step,

            mod firewall {
                "recording-steps-partitioned" => survive_a_partition_at_each_step,
            }
        }
    }
}
