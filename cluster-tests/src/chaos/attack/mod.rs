//! Runs legitimate calls alongside attack traffic from other addresses. Loopback sources are never
//! banned, so only the per-source quotas protect the cluster.

mod attacker;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use callring_proto::sip::locator::Sealer;

use self::attacker::{Attack, Attacker, Targets};
use super::{Options, Report, wait_recovered};
use crate::load::{CallLoad, LoadStats, Pace};
use crate::test_cluster::{Network, NodeSpec, TestCluster};
use crate::util::{TIMEOUT, eventually, memory_kib, wait_until};

/// Attack rates in requests per second. The last is more than one thread can send.
const RATES: [u32; 4] = [1_000, 5_000, 25_000, 1_000_000];
/// The memory in MiB that a node may retain after an attack, because its tables do not shrink.
const RETAINED_MB: u64 = 48;

struct Scenario {
    cluster: TestCluster,
    targets: Targets,
    sealer: Arc<Sealer>,
    budget_mb: u64,
}

impl Scenario {
    /// Starts `count` nodes, of which the first has this `role`.
    fn start(count: usize, role: &'static str, budget_mb: u64, limits: &str) -> Self {
        let app = format!("kind = \"answer\"\n[limits]\nmemory_mb = {budget_mb}\n{limits}");
        let binary = std::env::var_os("CALLRING_BINARY").map(Into::into);
        let spec = NodeSpec {
            app,
            binary,
            tcp: true,
            ..NodeSpec::default()
        };
        let mut specs = spec.times(count);
        specs[0].role = role;
        let cluster = TestCluster::start_on(Network::direct(), specs);
        let identity = callring_runtime::pki::load(cluster.pki(), "n1", SystemTime::now());
        let sealer = Sealer::new(identity.expect("valid cluster keys").keys);
        Self {
            targets: Arc::new(Mutex::new(cluster.sip_addrs(&[0]))),
            sealer: sealer.expect("valid cluster keys").into(),
            cluster,
            budget_mb,
        }
    }

    /// Returns the largest value of a `/proc` memory field among the nodes, in MiB: `VmRSS`
    /// (current) or `VmHWM` (peak).
    fn memory(&self, field: &str) -> u64 {
        let running = self.cluster.running().into_iter();
        let each = running.filter_map(|at| memory_kib(self.cluster.node(at).pid(), field));
        each.max().expect("a node runs") / 1_024
    }

    /// Returns the number of fabric frames that the first node has sent and received.
    fn frames(&self) -> u64 {
        let text = self.cluster.admin(0).metrics().unwrap_or_default();
        let lines = text
            .lines()
            .filter(|line| line.starts_with("callring_fabric_frames_total"));
        lines
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    }

    fn good_callers(&self, rate: u32, talk: Duration) -> CallLoad {
        let load = CallLoad::new(2);
        let pace = Pace::lasting(talk, rate, 0);
        load.set(pace, &self.targets.lock().expect("not poisoned"));
        load
    }

    /// Waits for the legitimate calls to end, checks their results and returns a summary.
    fn finish(&self, load: &CallLoad, strict: bool, report: &mut Report) -> String {
        load.pause();
        let over = |stats: &LoadStats| stats.pending + stats.held == 0;
        let stats = wait_until(2 * TIMEOUT, || Some(load.stats()).filter(over))
            .unwrap_or_else(|| load.stats());
        report.expect(
            over(&stats) && stats.lost.is_empty() && stats.unexpected.is_empty(),
            || stats.to_string(),
        );
        report.expect(!strict || stats.answered * 100 >= stats.placed * 99, || {
            stats.to_string()
        });
        let peak = self.memory("VmHWM");
        report.expect(peak <= self.budget_mb, || {
            format!("{peak} MiB of {}", self.budget_mb)
        });
        let (answered, placed, p99) = (
            stats.answered,
            stats.placed,
            stats.setup.latencies.percentile(99),
        );
        format!(
            "good {answered} of {placed}, {} lost, p99 {p99:.0?}; peak {peak} MiB",
            stats.lost.len()
        )
    }

    fn step(&self, attack: Attack, rate: u32, options: &Options, report: &mut Report) {
        let (frames, seconds) = (self.frames(), options.fault.as_secs().max(1));
        let load = self.good_callers(options.rate, Duration::from_secs(1));
        let attacker = Attacker::start(attack, rate, &self.targets, &self.sealer);
        std::thread::sleep(options.fault);
        load.pause();
        let counts = &attacker.counts;
        let [sent, served, out, back] = [
            &counts.sent,
            &counts.served,
            &counts.bytes_sent,
            &counts.bytes_back,
        ]
        .map(|count| count.load(Relaxed) / seconds);
        let frames = self.frames().saturating_sub(frames) / seconds;
        drop(attacker);
        let good = self.finish(&load, options.strict, report);
        report.expect(back <= 2 * out, || format!("{back} bytes back for {out}"));
        report.note(format!(
            "{attack:?} {sent}/s, {served}/s served, {} % of its bytes back: {good}; \
             {frames} frames/s",
            back * 100 / out.max(1)
        ));
    }
}

/// Runs each attack at increasing rates against the first of three nodes, which also serves the
/// legitimate calls. Each rate lasts for `fault`, and `repeats` is the number of rates.
/// `CALLRING_ATTACK` selects attacks by a substring of their name, and `CALLRING_BINARY` overrides
/// the node binary.
pub fn siege(options: &Options) -> Report {
    let mut report = Report::default();
    // The call floods get a large memory budget, so that CPU is their limit.
    let all = [
        (Attack::Calls, "member", 4_096),
        (Attack::Calls, "edge", 4_096),
        (Attack::OldTags, "member", 192),
        (Attack::Hoard, "member", 192),
        (Attack::NeverReads, "member", 192),
    ];
    let only = std::env::var("CALLRING_ATTACK").unwrap_or_default();
    for (attack, role, budget_mb) in all {
        let name = format!("{attack:?} at {role}");
        if !name.contains(&only) {
            continue;
        }
        report.note(format!("{name}, memory_mb = {budget_mb}"));
        let mut scenario = Scenario::start(3, role, budget_mb, "");
        let before = scenario.memory("VmRSS");
        for rate in RATES.into_iter().take(options.repeats as usize) {
            scenario.step(attack, rate, options, &mut report);
        }
        if options.strict {
            let started = Instant::now();
            // An unacknowledged call lasts for 64*T1.
            let timeout = Duration::from_secs(if attack == Attack::NeverReads { 92 } else { 60 });
            let back = eventually(timeout, || scenario.memory("VmRSS") <= before + RETAINED_MB);
            let text = format!(
                "{before} MiB before, {} after {:.0?}",
                scenario.memory("VmRSS"),
                started.elapsed()
            );
            report.expect(back, || format!("memory is not given back: {text}"));
            report.note(text);
        }
        report.check_nodes(&mut scenario.cluster);
    }
    report
}

/// Runs all attacks at once against five nodes, with `calls` requests per second in total. There
/// are `repeats` rounds of length `fault`, and a node is killed and restarted in the middle of
/// each.
pub fn soak(options: &Options) -> Report {
    let mut report = Report::default();
    let mut scenario = Scenario::start(5, "member", 256, "calls_per_source = 400\n");
    let target_all = |scenario: &Scenario| {
        let targets = scenario.cluster.running_addrs();
        *scenario.targets.lock().expect("not poisoned") = targets.clone();
        targets
    };
    target_all(&scenario);
    let mix = [
        (Attack::NeverReads, 40),
        (Attack::OldTags, 25),
        (Attack::Mutated, 20),
        (Attack::Replays, 10),
        (Attack::Calls, 2),
        (Attack::Hoard, 2),
        (Attack::HalfOpen, 1),
    ];
    let _attackers = mix.map(|(attack, percent)| {
        Attacker::start(
            attack,
            options.calls * percent / 100,
            &scenario.targets,
            &scenario.sealer,
        )
    });
    let mut first = None;
    for round in 0..options.repeats as usize {
        let load =
            scenario.good_callers(options.rate, Duration::from_secs(5).min(options.fault / 4));
        std::thread::sleep(options.fault / 2);
        // The last node is never killed, so that a memory leak shows.
        let (at, dead) = (round % 4, scenario.cluster.sip(round % 4));
        scenario.cluster.kill(at);
        load.remove_target(dead);
        scenario.cluster.rejoin(at);
        load.set_targets(&target_all(&scenario));
        std::thread::sleep(options.fault / 2);
        let good = scenario.finish(&load, options.strict, &mut report);
        report.expect(
            wait_recovered(&scenario.cluster, at, &load, TIMEOUT).is_some(),
            || "calls lack copies".into(),
        );
        let now = scenario.memory("VmRSS");
        let first = *first.get_or_insert(now);
        report.expect(now <= first * 3 / 2, || {
            format!("memory grows: {first} to {now} MiB")
        });
        report.note(format!(
            "{} killed: {good}, now {now}",
            scenario.cluster.name(at)
        ));
    }
    report.check_nodes(&mut scenario.cluster);
    report
}
