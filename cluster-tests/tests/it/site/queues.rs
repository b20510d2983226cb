//! Queues with real phones, and paced outbound calls.

scenarios! {
    "campaign-failover" => campaign_leaves_channels_free_and_survives_a_node,
    "queue-reload" => waiting_callers_are_served_after_a_reload,
    "queue-recorded" => recorded_caller_is_served_parked_and_taken_back,

    mod baresip {
        "queue-transfer" => agent_holds_and_transfers_its_caller,
        "queue-agents" => callers_are_served_in_order_after_a_node_is_killed,
    }

    mod chromium {
        "queue-without-code" => configured_queue_announces_overflows_and_transfers,
    }

    mod long {
        "full-campaign-steady" => campaign_of_200_calls_refuses_no_incoming_call,
        "full-campaign-failover" => campaign_of_200_calls_survives_a_node,

        mod baresip {
            "full-queue-agents" => ten_callers_are_served_in_order_while_each_node_is_killed,
        }
    }
}
