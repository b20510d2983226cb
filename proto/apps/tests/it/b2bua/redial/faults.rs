//! A seeded simulation that kills the owner, the media engine and the next server at any step of a
//! redial. The caller must end up connected to exactly one server, or get a BYE.

use std::ops::Range;

use callring_proto::base::rng;
use callring_testkit::{MS, SECOND};
use rand::RngExt as _;

use super::farm::{Farm, Setup};
use crate::b2bua::endpoint::Health;
use crate::b2bua::relayed::LOST;

/// A relayed redial whose server answers at once takes fewer steps than this.
const STEPS: u32 = 40;

/// Returns whether the caller is still connected.
fn simulate(seed: u32) -> bool {
    let mut rng = rng::from_seed(std::array::from_fn(|at| seed.to_le_bytes()[at % 4]));
    let (relays, virtual_ip) = rng.random();
    let mut farm = Farm::with_call(Setup {
        relays,
        virtual_ip,
        ..Setup::default()
    });
    let (owner, key) = (farm.world.owners()[0], farm.world.key_of("c"));
    for server in &mut farm.servers {
        server.answer_delay = MS * [0, 0, 200, 2_000][rng.random_range(0..4)];
    }
    let [first, second] =
        [(); 2].map(|()| [Health::Up, Health::Killed, Health::Unreachable][rng.random_range(0..3)]);
    farm.servers[0].crash(first);
    // The faults follow the server's crash, or the start of the redial.
    let until = farm.world.now + SECOND * if rng.random_ratio(4, 5) { 10 } else { 0 };
    while farm.world.now < until && farm.world.summary(owner).outcomes.redials.is_empty() {
        farm.step();
    }
    let steps = [5, 10, 10].map(|span| rng.random_range(0..STEPS * span / 4));
    for step in 0..STEPS {
        if step == steps[0] {
            farm.world.kill(owner);
            if rng.random() {
                farm.world.lose(owner);
            }
        }
        if step == steps[1] && relays {
            farm.engines.live += 1;
            farm.world.signal_call((owner + 1) % 3, key, LOST);
        }
        if step == steps[2] {
            farm.servers[1].crash(second);
        }
        farm.step();
    }
    farm.run(MS * rng.random_range(0..6_000));
    if steps[0] < STEPS {
        farm.world.declare_down(owner);
    }
    farm.run(SECOND * 15);
    // A server may have to time out a 200 that it has sent to the dead owner.
    if seed.is_multiple_of(10) || farm.calls().iter().sum::<usize>() != 1 {
        farm.run(SECOND * 55);
    }
    farm.connected().is_some()
}

fn simulate_all(seeds: Range<u32>) {
    let results = seeds.map(|seed| (seed, std::panic::catch_unwind(|| simulate(seed)).ok()));
    // The third server is always healthy, so no call may end either.
    let failed: Vec<_> = results
        .filter(|(_, result)| *result != Some(true))
        .collect();
    assert_eq!(failed, []);
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn caller_stays_connected() {
    simulate_all(0..100);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long suite: ./test.sh --long"]
    fn caller_stays_connected_with_10000_seeds() {
        simulate_all(0..10_000);
    }
}
