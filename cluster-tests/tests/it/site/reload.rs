//! Reloads of the configuration.

scenarios! {
    "reload-rules" => reload_is_atomic_and_keeps_call_counts_of_peers,
    "reload-trunks" => trunk_registers_again_only_if_its_account_changed,
}
