//! One test for each scenario in `tests/site`. A scenario gives each node a network namespace of
//! its own, so that a host can vanish and a virtual IP can move.

use std::path::Path;
use std::process::Command;

use cluster_tests::binary;
use cluster_tests::util::lock_machine;

const SITE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/site");

fn play(scenario: &str) {
    let binary = binary::callring();
    let _lock = lock_machine();
    let played = Command::new("python3")
        .arg(Path::new(SITE).join("play.py"))
        .arg(&binary)
        .args(["--exact", scenario])
        .status();
    assert!(
        played.expect("python3 runs").success(),
        "scenario {scenario} failed; repeat it with: python3 {SITE}/play.py {} --exact {scenario}",
        binary.display()
    );
}

/// Defines a test for each `"scenario" => test_name,` and `scenarios()`, which lists the scenarios.
/// Modules of the same form may follow. The tests below a module `long` are in the long suite.
macro_rules! scenarios {
    (@module long $attribute:meta; $($body:tt)*) => {
        scenarios! { @tests ignore = "long suite: ./test.sh --long"; $($body)* }
    };
    (@module $name:ident $attribute:meta; $($body:tt)*) => {
        scenarios! { @tests $attribute; $($body)* }
    };
    (
        @tests $attribute:meta;
        $($scenario:literal => $test:ident,)*
        $(mod $module:ident { $($body:tt)* })*
    ) => {
        pub(super) fn scenarios() -> Vec<&'static str> {
            [vec![$($scenario),*], $($module::scenarios()),*].concat()
        }
        $(
            #[test]
            #[$attribute]
            fn $test() {
                crate::site::play($scenario);
            }
        )*
        $(mod $module { scenarios! { @module $module $attribute; $($body)* } })*
    };
    ($($body:tt)*) => {
        scenarios! { @tests cfg(test); $($body)* }
    };
}

mod applications;
mod asterisk;
mod audio_streams;
mod authentication;
mod browsers;
mod conferences;
mod dependencies;
mod deployment;
mod diagnostics;
mod examples;
mod failover;
mod leg_audio;
mod media;
mod membership;
mod monitoring;
mod placement;
mod queues;
mod recipes;
mod reconnection;
mod redial;
mod registrations;
mod reload;
mod softphones;
mod speech;
mod stores;
mod transports;
mod trunks;
mod twiml;
mod upgrades;
mod vip_service;
mod virtual_ip;

#[test]
fn every_scenario_has_a_test() {
    let mut list = Command::new("python3");
    list.arg(Path::new(SITE).join("play.py")).arg("--list");
    let listed = list.output().expect("python3 runs");
    let listed = String::from_utf8_lossy(&listed.stdout);
    let mut listed: Vec<&str> = listed.lines().collect();
    let mut tested = [
        applications::scenarios(),
        asterisk::scenarios(),
        audio_streams::scenarios(),
        authentication::scenarios(),
        browsers::scenarios(),
        conferences::scenarios(),
        dependencies::scenarios(),
        deployment::scenarios(),
        diagnostics::scenarios(),
        examples::scenarios(),
        failover::scenarios(),
        leg_audio::scenarios(),
        media::scenarios(),
        membership::scenarios(),
        monitoring::scenarios(),
        placement::scenarios(),
        queues::scenarios(),
        recipes::scenarios(),
        reconnection::scenarios(),
        redial::scenarios(),
        registrations::scenarios(),
        reload::scenarios(),
        softphones::scenarios(),
        speech::scenarios(),
        stores::scenarios(),
        transports::scenarios(),
        trunks::scenarios(),
        twiml::scenarios(),
        upgrades::scenarios(),
        vip_service::scenarios(),
        virtual_ip::scenarios(),
    ]
    .concat();
    listed.sort_unstable();
    tested.sort_unstable();
    assert_eq!(listed, tested);
}
