//! Calls and transfers between softphones, with RTP.

scenarios! {
    mod all_pairs {
        "phone-pairs-call" => call_keeps_its_audio_after_owner_failure,
        "phone-pairs-blind-transfer" => blind_transfer_connects_the_target,
        "phone-pairs-attended-transfer" => attended_transfer_replaces_a_call_at_another_node,
        "phone-joined-calls" => transfer_and_pickup_need_no_replaces,

        mod rtpengine {
            "phone-joined-calls-relayed" => transfer_and_pickup_need_no_replaces,
        }

        mod kamailio {
            "phone-pairs-early-media" => calls_connect_after_early_media_and_redirect,
        }
    }

    mod pjsip {
        "phone-attended-transfer-pjsip" => attended_transfer_replaces_a_call_at_another_node,
    }

    mod long {
        mod rtpengine {
            "phone-transfer-table-pjsip" => pjsip_transfers_every_call_to_every_target,

            mod baresip {
                "phone-transfer-table-baresip" => transfers_every_call_to_every_target,
            }
        }
    }
}
