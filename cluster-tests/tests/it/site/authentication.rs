//! Digest authentication across node failures and changes of a phone's address.

scenarios! {
    "c18-script" => replayed_credentials_are_rejected_by_every_member,

    mod baresip {
        "c18_repeated-baresipudp" => another_member_accepts_retransmitted_credentials,
    }

    mod long {
        mod pjsip {
            "c18_asked-pjsip" => phone_registers_after_the_challenging_node_fails,
        }

        mod linphone {
            "c18_asked-linphone" => phone_registers_after_the_challenging_node_fails,
        }

        mod chromium {
            "c18_asked-chromium" => phone_registers_after_the_challenging_node_fails,
        }

        mod sipjs {
            "c18_asked-sipjs" => phone_registers_after_the_challenging_node_fails,
        }

        mod baresip {
            "c18_asked-baresip" => phone_registers_after_the_challenging_node_fails,
            "pin-baresipudp" => caller_keeps_its_call_after_nat_rebinding,
            "pin_called-baresipudp" => callee_keeps_its_call_after_nat_rebinding,
        }
    }
}
