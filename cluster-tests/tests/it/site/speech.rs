//! Speech recognition, transcription, conversations in text and machine detection.

scenarios! {
    "speech-transcription" => transcription_survives_a_kill_and_stays_out_of_logs,
    "speech-servers" => servers_get_their_models_voices_and_keys,
    "speech-development" => dev_command_runs_the_spoken_menu,
    "speech-conversation" => conversation_is_interrupted_and_survives_a_kill,
    "speech-long-greeting" => long_text_is_synthesised_by_sentence,

    mod collect {
        "speech-inputs" => speech_is_distinguished_from_digits_tones_and_noise,
        "speech-turns" => long_conversation_leaks_no_ports_or_tags,
        "speech-failures" => digits_work_while_the_recogniser_fails,
    }

    mod baresip {
        "speech-menu" => spoken_menu_survives_failures_in_an_utterance,
    }

    mod twilio {
        "speech-twiml" => gather_takes_speech_and_record_is_transcribed,
        "speech-twiml-absent" => transcription_fails_without_a_recogniser,
        "speech-twiml-relay" => relay_hands_over_and_a_bot_cannot_hang_up_at_a_takeover,
        "speech-twiml-detection" => people_mailboxes_and_faxes_are_detected_across_a_kill,
    }

    mod long {
        mod whisper {
            "full-speech-whisper" => whisper_server_recognises_a_choice_and_a_message,
            "full-speech-whisper-relay" => relay_converses_through_whisper_server_and_espeak,
        }
    }
}
