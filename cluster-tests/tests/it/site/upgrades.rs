//! Upgrades from each release to this build.

scenarios! {
    mod long {
        mod release_2c442610 {
            "full-join-upgrade-2c442610" => rolling_upgrade_under_load_fails_no_call,
            "full-outage-upgrade-2c442610" => each_version_loads_the_stores_of_the_other,
        }

        mod release_46a28dd8 {
            "full-join-upgrade-46a28dd8" => rolling_upgrade_under_load_fails_no_call,
            "full-outage-upgrade-46a28dd8" => each_version_loads_the_stores_of_the_other,
        }

        mod release_3bb3eee {
            "full-join-upgrade-3bb3eee" => rolling_upgrade_under_load_fails_no_call,
            "full-outage-upgrade-3bb3eee" => each_version_loads_the_stores_of_the_other,
        }
    }
}
