//! Prompts, DTMF and recordings of webhook applications, with rtpengine.

scenarios! {
    "sound-errors" => bad_prompt_and_rejected_upload_are_reported,
    "sound-profile-to-srtp" => relay_converts_a_call_to_a_peer_that_requires_srtp,
    "sound-profile-to-rtp" => relay_converts_a_call_to_a_peer_that_requires_rtp,
    "sound-profile-plain" => keys_for_another_peer_do_not_reach_a_plain_call,
    "sound-profile-relayed" => route_that_always_relays_converts_to_srtp,
    "sound-nat-caller" => caller_behind_nat_is_relayed_by_default,
    "sound-nat-callee" => callee_behind_nat_is_relayed_by_default,
    "sound-nat-application" => caller_behind_nat_leaves_a_draining_engine_before_its_offer,
    "sound-dead-agent" => dead_agent_is_lost_and_muted_agent_stays,
    "sound-rollover" => srtp_endpoint_of_a_long_call_gets_new_keys_on_another_engine,
    "sound-srtp" => srtp_audio_continues_on_another_engine,
    "sound-moves" => recorded_call_survives_engine_drain_and_failure,
    "sound-waits" => application_outage_leads_to_hold_music_and_fallback,
    "sound-consultation" => consultation_call_has_speech_music_and_recordings,
    "sound-segments-failover" => long_prompt_continues_after_its_host_vanishes,
    "sound-segments-cut-off" => cut_off_owner_does_not_play_over_its_successor,
    "sound-segments-no-fragments" => prompts_play_without_ip_fragments,

    mod baresip {
        "sound-prompts" => prompts_and_dtmf_reach_the_phone,
        "sound-phones" => phones_get_prompts_and_bridged_audio,

        mod chromium {
            "sound-examples" => examples_survive_node_application_and_engine_failure,
        }
    }

    mod load {
        "sound-crowd" => calls_keep_audio_and_dtmf_after_engine_and_node_failure,
    }

    mod long {
        "full-sound-crowd" => calls_keep_audio_and_dtmf_after_repeated_failures,
        "full-sound-dead-callee" => relayed_call_ends_after_its_callee_dies,
        "full-sound-waits" => long_application_outage_leads_to_hold_music_and_fallback,

        mod baresip {
            "full-sound-pacing" => rtp_packet_spacing_of_prompts_is_measured,
        }
    }
}
