//! The multi-site scenario: two distant sites, one of which fails completely.

use std::time::Duration;

use callring_proto::cluster::policy::AckPolicy;
use rand::RngExt as _;

use super::{Fault, FaultBudget, Kind, Plan};
use crate::random::{random_ms, seeded};

/// Derives the scenario's plan from `seed`, with this ack policy.
pub(crate) fn plan(seed: u64, ack: AckPolicy) -> Plan {
    let mut rng = seeded(seed, 7, 7);
    // The site that is lost is never the larger one.
    let lost = rng.random_range(2..=3);
    let nodes = (lost + rng.random_range(0..=1)).min(6);
    let nodes = (lost + nodes).min(6);
    let west = (1 << lost) - 1;
    let east = (1 << nodes) - 1 - west;
    let at = random_ms(&mut rng, 1_000..7_000);

    // Without a majority nothing is taken over and the audit would fail, so the site must return.
    let after = random_ms(&mut rng, 2_000..5_000);
    let restart_after = (2 * lost >= nodes || rng.random()).then_some(after);
    let faults_end_at = (at + after).max(Plan::CALLS_WITHIN);
    let far = |(from, to)| Fault::SlowLink {
        from,
        to,
        delay: Duration::from_millis(15),
        span: faults_end_at,
    };
    let slow_links = [(west, east), (east, west)].map(|direction| (Duration::ZERO, far(direction)));

    // The link between the sites fails just before the crash, losing the frames in flight. If that
    // took longer than `silence`, the owner would continue degraded (rule 32) and lose calls under
    // either policy.
    let cut = Fault::Cut {
        from: west,
        to: east,
        span: Duration::from_secs(1),
    };
    let before = Duration::from_millis(40);
    let link_cut = (at - before, cut);
    let crashes = (0..lost).map(|node| (at, Fault::crash(node, restart_after)));
    let faults = slow_links.into_iter().chain([link_cut]).chain(crashes);

    Plan {
        kind: Kind::TwoCrashes,
        budget: FaultBudget::Within,
        nodes,
        west,
        copies: rng.random_range(2..=3),
        ack,
        calls: 250,
        faults: faults.collect(),
        trigger: None,
        faults_end_at,
        ..Plan::draw(seed)
    }
}
