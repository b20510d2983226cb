//! `callring vip` with a real keepalived.

scenarios! {
    mod long {
        mod keepalived {
            "full-vip-moves" => address_moves_once_and_only_for_a_reason,
            "full-vip-two-nodes" => address_stays_with_the_survivor_of_two_on_ipv6,
            "full-vip-leftover" => restart_removes_the_address_of_a_killed_service,
            "full-vip-conflict" => foreign_host_with_the_address_is_reported,
            "full-vip-conflict-ipv6" => foreign_host_with_the_ipv6_address_is_reported,
            "full-vip-planned-move" => drain_keeps_the_address_while_a_call_rings,
            "full-vip-problems" => missing_requirements_are_reported_with_a_remedy,

            mod kamailio {
                "full-vip-hand-written" => hand_written_file_works_and_is_replaced_node_by_node,
            }

            mod rtpengine {
                mod bot {
                    "full-failover-times" => calls_survive_each_fault_of_the_holder,
                }
            }
        }
    }
}
