//! Runs with two sites that are far apart, of which one is lost as a whole. Pure.

use std::time::Duration;

use callring_proto::base::rng::from_seed;
use callring_proto::cluster::policy::AckPolicy;
use rand::RngExt as _;

use super::plan::{Budget, Fault, Kind, Plan};

/// The run that `seed` stands for, with this policy.
#[must_use]
pub(super) fn plan(seed: u64, ack: AckPolicy) -> Plan {
    let mut bytes = [7; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    let mut rng = from_seed(bytes);
    // The site that is lost is never the larger one.
    let lost = rng.random_range(2..=3);
    let nodes = (lost + rng.random_range(0..=1)).min(6);
    let nodes = (lost + nodes).min(6);
    let west = (1 << lost) - 1;
    let east = (1 << nodes) - 1 - west;
    let at = Duration::from_millis(rng.random_range(1_000..7_000));
    // Without a majority nothing is adopted, and the books would not balance.
    let after = Duration::from_millis(rng.random_range(2_000..5_000));
    let back = (2 * lost >= nodes || rng.random()).then_some(after);
    let well_at = (at + after).max(Plan::CALLS_WITHIN);
    let far = |(from, to)| Fault::SlowLink {
        from,
        to,
        delay: Duration::from_millis(15),
        span: well_at,
    };
    let ways = [(west, east), (east, west)].map(|way| (Duration::ZERO, far(way)));
    // The line fails a little before, and what is on it never arrives. After `silence` the owner
    // would go on degraded (rule 32), and lose calls by either policy.
    let (from, to, span) = (west, east, Duration::from_secs(1));
    let before = Duration::from_millis(40);
    let line = (at - before, Fault::Cut { from, to, span });
    let deaths = (0..lost).map(|node| (at, Fault::Crash { node, back }));
    Plan {
        kind: Kind::TwoCrashes,
        budget: Budget::Within,
        nodes,
        west,
        copies: rng.random_range(2..=3),
        ack,
        calls: 250,
        faults: ways.into_iter().chain([line]).chain(deaths).collect(),
        trap: None,
        old_wire: 0,
        well_at,
        ..Plan::draw(seed)
    }
}
