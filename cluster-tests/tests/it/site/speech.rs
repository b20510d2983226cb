//! Speech recognition and transcription.

scenarios! {
    "speech-transcription" => transcription_survives_a_kill_and_stays_out_of_logs,
    "speech-servers" => servers_get_their_models_voices_and_keys,
    "speech-development" => dev_command_runs_the_spoken_menu,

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
    }

    mod long {
        mod whisper {
            "full-speech-whisper" => whisper_server_recognises_a_choice_and_a_message,
        }
    }
}
