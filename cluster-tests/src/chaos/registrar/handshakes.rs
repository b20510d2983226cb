//! Measures how TLS handshakes affect the latency of UDP calls at the same node. It uses a single
//! node, because three nodes and their callers saturate two cores even without handshakes.

use std::time::Duration;

use callring::tools::percentiles::Latencies;

use super::{Report, Scenario, Size};
use crate::load::{CallLoad, Pace};
use crate::register_load::{RegisterAction, RegisterBatch};
use crate::test_cluster::NodeSpec;

const CALLS_PER_S: u32 = 1_000;
/// Rounds alternate with and without handshakes, so that other load on the machine affects both.
const ROUNDS: usize = 5;

impl Scenario<'_> {
    /// Returns the call setup times at the first node while `work` runs.
    fn setup_times_during(&mut self, work: impl FnOnce(&mut Self)) -> Latencies {
        let load = CallLoad::new(2);
        let pace = Pace::lasting(Duration::from_millis(100), CALLS_PER_S, 0);
        load.set(pace, &self.cluster.sip_addrs(&[0]));
        work(self);
        load.pause();
        load.wait_ended();
        let stats = load.stats();
        let all_ok = stats.answered == stats.placed && stats.lost.is_empty();
        self.report.expect(all_ok, || stats.to_string());
        stats.setup.latencies
    }
}

/// Each round, a tenth of the user agents connect to the node with a full handshake and register.
/// As a control for plain CPU contention, another tenth do the same at an unrelated node on the
/// same machine.
pub fn handshakes(size: &Size) -> Report {
    let mut scenario = Scenario::with_nodes(1, size, 1);
    let neighbour = scenario.cluster.spawn(NodeSpec {
        no_seeds: true,
        ..scenario.spec.clone()
    });
    scenario.agents.set_idle_priority();
    let each = size.phones / ROUNDS / 2;
    let mut p99 = [Vec::new(), Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        let [here, there] = [0, neighbour].map(|target| {
            let first = (2 * round + target) * each;
            let phones = (first..first + each).map(|phone| (phone, target));
            RegisterBatch {
                fresh: true,
                ..scenario.batch_of(RegisterAction::Change, phones.collect())
            }
        });
        let alone = scenario.setup_times_during(|_| std::thread::sleep(here.period));
        let apart =
            scenario.setup_times_during(|scenario| drop(scenario.run("connected", &there, |_| {})));
        let beside =
            scenario.setup_times_during(|scenario| drop(scenario.run("connected", &here, |_| {})));
        scenario.report.note(format!(
            "calls alone: {alone}; handshakes at a neighbour: {apart}; at their node: {beside}"
        ));
        for (all, figures) in p99.iter_mut().zip([alone, apart, beside]) {
            all.push(figures.percentile(99));
        }
    }
    let median = |all: Vec<Duration>| all.into_iter().collect::<Latencies>().percentile(50);
    let [alone, apart, beside] = p99.map(median);
    let text = format!(
        "=> the middle round's p99: {alone:.2?} alone, {apart:.2?} beside handshakes at a \
         neighbour, {beside:.2?} at their node"
    );
    let report = &mut scenario.report;
    report.expect(!size.strict || beside < 2 * alone, || text.clone());
    report.note(text);
    scenario.finish()
}
