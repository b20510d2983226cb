//! Reloads of the configuration.

scenarios! {
    "reload-rules" => reload_is_atomic_and_keeps_call_counts_of_peers,
    "reload-trunks" => trunk_registers_again_only_if_its_account_changed,
    "reload-engines" => calls_outlive_the_removal_of_their_engine_and_application,
    "reload-digits" => missing_path_for_digits_is_reported_until_it_is_repaired,
}
