//! The virtual IP moves away from a node that keeps running.

scenarios! {
    mod long {
        mod pjsip {
            "c20_moved-pjsip" => bye_is_delivered_after_the_address_moves,
        }

        mod linphone {
            "c20_moved-linphone" => bye_is_delivered_after_the_address_moves,

            mod firewall {
                "c20_cut-linphone" => call_survives_a_temporary_partition_of_its_node,
            }
        }

        mod chromium {
            "c20_moved-chromium" => bye_is_delivered_after_the_address_moves,
        }
    }
}
