//! Chaos tests: experiments that inject faults into real node processes under thousands of calls
//! and return a verdict. `cargo tools fire` runs them at full size, and the process tests at
//! reduced size. They inject faults through [`TestCluster`], as the fault schedules do, and the
//! same observer judges them. Unlike those, they measure latencies at high call rates.
//!
//! Latency targets count as violations only with [`Options::strict`].

mod attack;
mod count;
mod hold;
mod join;
mod partition;
pub mod registrar;
mod rolling;
mod sites;
mod takeover;

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

pub use attack::{siege, soak};
use callring::admin::api::{Status, StatusResponse};
use callring::tools::percentiles::Latencies;
use callring_observer::Check;
pub use count::count;
pub use hold::hold;
pub use join::join;
pub use partition::partition;
pub use rolling::rolling;
pub use sites::{sites, sites_with};
pub use takeover::{takeover, zones};

use crate::load::{CallLoad, LoadStats};
use crate::test_cluster::{Impairment, Network, TestCluster};
use crate::util::print_note;

/// The wire rules that may be broken on an overloaded machine. There, a member without CPU for tens
/// of milliseconds counts as silent, and other members send on its behalf from their own addresses.
pub const BUSY_MACHINE: [Check; 2] = [Check::ResponsePathWrong, Check::ContactWrong];

/// The size and conditions of an experiment.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The number of calls to hold, or to place per repetition.
    pub calls: u32,
    /// Calls or requests per second.
    pub rate: u32,
    /// The number of repetitions.
    pub repeats: u32,
    /// The duration of the fault, for experiments with a lasting fault.
    pub fault: Duration,
    /// Delay and loss between nodes. `None` connects them without a relay, unless the experiment
    /// needs one.
    pub impairment: Option<Impairment>,
    /// The random seed.
    pub seed: u64,
    /// If true, missed latency targets are violations too.
    pub strict: bool,
}

impl Options {
    /// Returns the wire rules that may be broken: none in a strict run.
    #[must_use]
    pub const fn tolerated(&self) -> &'static [Check] {
        if self.strict { &[] } else { &BUSY_MACHINE }
    }

    /// Returns a network with the chosen impairment, or else with `default`. Without either, it has
    /// no relay.
    fn network(&self, default: Option<Impairment>) -> Network {
        let relayed = |impairment| Network::relayed(impairment, self.seed);
        let impairment = self.impairment.or(default);
        impairment.map_or(Network::direct(), relayed)
    }
}

/// The result of an experiment.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Report {
    /// The checks that failed.
    pub violations: Vec<String>,
    /// Measurements and notes.
    pub lines: Vec<String>,
}

impl Report {
    /// Prints a measurement and adds it to the report.
    pub fn note(&mut self, text: impl Into<String>) {
        let text = text.into();
        print_note(&text);
        self.lines.push(text);
    }

    /// Records a violation unless `ok` is true.
    pub fn expect(&mut self, ok: bool, otherwise: impl FnOnce() -> String) {
        if !ok {
            let text = otherwise();
            print_note(&format!("VIOLATION: {text}"));
            self.violations.push(text);
        }
    }

    /// Asserts that the experiment passed.
    ///
    /// # Panics
    /// If there was a violation.
    pub fn expect_clean(&self) {
        assert!(self.violations.is_empty(), "{self}");
    }

    /// Runs the checks common to all experiments: no lost call, no unexpected response, no failed
    /// check of the observer and no ERROR in a log. Checks in `expected` are only counted.
    pub fn check_run(
        &mut self,
        cluster: &mut TestCluster,
        load: &CallLoad,
        expected: &[Check],
    ) -> LoadStats {
        let stats = load.stats();
        self.note(stats.to_string());
        self.expect(stats.lost.is_empty(), || {
            let some: Vec<_> = stats.lost.iter().take(5).collect();
            format!("{} answered calls lost: {some:?}", stats.lost.len())
        });
        self.expect(stats.unexpected.is_empty(), || {
            format!("answers in dialogs: {:?}", stats.unexpected)
        });

        let mut failed = BTreeMap::<Check, usize>::new();
        for phone in load.phones() {
            let mut report = cluster.observe(&phone.capture());
            for (check, count) in report.counts() {
                *failed.entry(check).or_default() += count;
            }

            let violations = &mut report.violations;
            violations.retain(|violation| !expected.contains(&violation.check));
            self.expect(report.is_clean(), || report.to_string());
        }
        self.note(format!("calls by failed check: {failed:?}"));

        self.check_nodes(cluster);
        stats
    }

    /// Checks that no node has exited unexpectedly or logged an ERROR. Keeps the logs if there is
    /// any violation.
    fn check_nodes(&mut self, cluster: &mut TestCluster) {
        let faults = cluster.faults();
        self.expect(faults.is_empty(), || faults.join("\n"));
        if !self.violations.is_empty() {
            let path = cluster.keep();
            self.note(format!("logs and configuration are in {}", path.display()));
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.lines {
            writeln!(f, "{line}")?;
        }
        for violation in &self.violations {
            writeln!(f, "VIOLATION: {violation}")?;
        }
        match self.violations.len() {
            0 => write!(f, "verdict: passed"),
            count => write!(f, "verdict: FAILED, {count} violations"),
        }
    }
}

/// The number of calls that may end while the status is being queried.
const SLACK: usize = 20;

/// Returns whether every held call has an owner and all its replicas.
fn is_recovered(status: &Status, held: usize) -> bool {
    let owned = usize::try_from(status.calls_owned).unwrap_or(usize::MAX);
    status.under_replicated == 0 && owned + SLACK >= held
}

/// Waits until node `at` reports all members reachable and all calls fully replicated. Returns how
/// long that took, or `None` on timeout.
fn wait_recovered(
    cluster: &TestCluster,
    at: usize,
    load: &CallLoad,
    timeout: Duration,
) -> Option<Duration> {
    let started = Instant::now();
    while started.elapsed() < timeout {
        let held = load.held_count();
        if let Some(answer) = cluster.admin(at).get::<StatusResponse>("/v1/status")
            && answer.unreachable.is_empty()
            && is_recovered(&answer.status, held)
        {
            return Some(started.elapsed());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    None
}

/// Checks p50, p99 and the maximum against the latency targets.
fn check_latency(report: &mut Report, what: &str, figures: &Latencies, limits_ms: [u64; 3]) {
    for (percent, limit) in [50, 99, 100].into_iter().zip(limits_ms) {
        let (got, limit) = (figures.percentile(percent), Duration::from_millis(limit));
        report.expect(got <= limit, || {
            format!("{what}: p{percent} is {got:.1?}, the target {limit:?}")
        });
    }
}
