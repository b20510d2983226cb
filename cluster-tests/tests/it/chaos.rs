//! Runs each chaos experiment once with few calls. Timings are only printed; a lost call fails the
//! test.

use std::time::Duration;

use cluster_tests::chaos::{self, Options};
use cluster_tests::test_cluster::Impairment;

const SMALL: Options = Options {
    calls: 200,
    rate: 200,
    repeats: 1,
    fault: Duration::from_secs(10),
    impairment: None,
    seed: 1,
    strict: false,
};

const fn sized(calls: u32, rate: u32) -> Options {
    Options {
        calls,
        rate,
        ..SMALL
    }
}

#[test]
fn next_request_triggers_takeover() {
    chaos::takeover(&SMALL).expect_clean();
}

#[test]
fn next_request_triggers_takeover_on_lossy_links() {
    let mut options = SMALL;
    options.impairment = Some(Impairment::new(20, 5));
    chaos::takeover(&options).expect_clean();
}

#[test]
fn calls_survive_zone_failure() {
    chaos::zones(&SMALL).expect_clean();
}

#[test]
fn calls_survive_site_loss_during_setup() {
    chaos::sites(&SMALL).expect_clean();
}

#[test]
fn hangup_timers_fire_on_time_after_node_failure() {
    // 100 calls per second, each hung up after six seconds.
    chaos::hold(&sized(600, 100)).expect_clean();
}

#[test]
fn call_counts_agree_after_kills() {
    let mut options = sized(200, 20);
    options.repeats = 3;
    chaos::count(&options).expect_clean();
}

#[test]
fn rolling_restart_fails_no_call() {
    chaos::rolling(&sized(200, 50)).expect_clean();
}

#[test]
fn joining_member_gets_its_share() {
    chaos::join(&sized(400, 100)).expect_clean();
}

#[test]
fn a_partition_heals_to_one_owner_per_call() {
    chaos::partition(&sized(500, 50)).expect_clean();
}

#[test]
fn flood_loses_no_legitimate_call_and_memory_stays_bounded() {
    let mut options = sized(200, 20);
    options.fault = Duration::from_secs(2);
    chaos::siege(&options).expect_clean();
}
