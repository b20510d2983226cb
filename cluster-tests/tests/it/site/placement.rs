//! The choice of the member that owns a new call.

scenarios! {
    "place-routes" => routes_place_calls_by_label_and_key,

    mod alone {
        "place-members" => edge_accounts_for_standby_new_and_failing_members,
    }
}
