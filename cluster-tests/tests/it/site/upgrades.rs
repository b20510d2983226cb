//! Upgrades from the last release to this build.

scenarios! {
    mod last_release {
        "upgrade-settings" => changed_defaults_do_not_count_as_different_settings,
    }

    mod long {
        mod last_release {
            "full-join-upgrade" => rolling_upgrade_under_load_fails_no_call,
            "full-join-upgrade-kills" => rolling_upgrade_under_load_survives_kills,
            "full-outage-upgrade" => each_version_loads_the_stores_of_the_other,
        }
    }
}
