//! Calls with JsSIP in a browser.

scenarios! {
    mod chromium {
        "phone-rings-again-chromium" => callee_rings_again_after_its_node_fails,

        mod rtpengine {
            "phone-late-answer-chromium" => answer_may_follow_the_dtls_handshake,
        }

        mod relay {
            "phone-relay-audio-chromium" => dtls_srtp_is_bridged_to_rtp_in_both_directions,
            "phone-relay-video-chromium" => bundled_video_is_relayed,
            "phone-relay-srtp-chromium" => srtp_caller_keeps_its_port_and_profile,
        }
    }
}
