//! Property tests over seeded call histories: a snapshot always restores the same call, and
//! increasing CSeq numbers are never rejected as out of order.

mod headers;

use callring_proto::base::rng;
use rand::Rng as _;

use crate::bodies::history::{Choices, IncomingLegDriver};

/// Random input for about 80 steps.
fn choices(seed: u8) -> [u8; 400] {
    let mut bytes = [0; 400];
    rng::from_seed([seed; 32]).fill_bytes(&mut bytes);
    bytes
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn any_snapshot_restores_the_same_call() {
    for seed in 0..200 {
        let choices = choices(seed);
        let mut driver = IncomingLegDriver::new(Choices(&choices));
        while driver.has_input() {
            driver.step();
            driver.round_trip();
        }
        driver.finish();
    }
}

#[test]
fn increasing_cseq_is_never_out_of_order() {
    for seed in 0..200 {
        let choices = choices(seed);
        let mut driver = IncomingLegDriver::new(Choices(&choices));
        while driver.has_input() {
            driver.step(); // asserts the CSeq property
        }
    }
}
