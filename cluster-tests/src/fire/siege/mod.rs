//! Good callers beside attackers from other addresses. Nobody is banned on loopback, so it is the
//! shares alone that hold.
//!
//! | file | what |
//! |---|---|
//! | here | `siege`: one attack after the other, at growing rates; `soak`: all at once, and kills |
//! | `attacker` | who attacks |

mod attacker;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use callring_proto::sip::locator::Sealer;

use self::attacker::{Attack, Attacker, Doors};
use super::{Options, Report, wait_whole};
use crate::arena::{PATIENCE, wait_until};
use crate::fleet::{Common, Fleet, Spec};
use crate::load::{Load, Pace, Tally};

/// Requests a second; the last is more than a thread sends.
const RATES: [u32; 4] = [1_000, 5_000, 25_000, 1_000_000];
/// What a node may keep after an attack, MiB: tables that stay as large as they have been.
const KEPT_MB: u64 = 48;

struct Scene {
    fleet: Fleet,
    doors: Doors,
    sealer: Arc<Sealer>,
    budget_mb: u64,
}

impl Scene {
    fn start(specs: &[Spec], budget_mb: u64, limits: &str) -> Self {
        let app = format!("kind = \"answer\"\n[limits]\nmemory_mb = {budget_mb}\n{limits}");
        let binary = std::env::var_os("CALLRING_BINARY").map(Into::into);
        let fleet = Fleet::start(
            Common {
                app: Some(app),
                binary,
                tcp: true,
                ..Common::default()
            },
            specs,
        );
        let identity = callring::pki::load(fleet.pki(), "n1", SystemTime::now());
        let sealer = Sealer::new(identity.expect("it runs with them").keys);
        Self {
            doors: Arc::new(Mutex::new(fleet.sips(&[0]))),
            sealer: sealer.expect("it runs with them").into(),
            fleet,
            budget_mb,
        }
    }

    /// Of the largest node, MiB: `VmRSS` now, `VmHWM` at its peak.
    fn memory(&self, field: &str) -> u64 {
        let each = self.fleet.running().into_iter().filter_map(|at| {
            let status =
                std::fs::read_to_string(format!("/proc/{}/status", self.fleet.node(at).pid()))
                    .ok()?;
            status
                .split_once(field)?
                .1
                .split_whitespace()
                .nth(1)?
                .parse::<u64>()
                .ok()
        });
        each.max().expect("a node runs") / 1_024
    }

    /// That the first node has sent and got.
    fn frames(&self) -> u64 {
        let text = self.fleet.client(0).text("/metrics").unwrap_or_default();
        let lines = text
            .lines()
            .filter(|line| line.starts_with("callring_fabric_frames_total"));
        lines
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .sum()
    }

    fn good_callers(&self, rate: u32, talk: Duration) -> Load {
        let load = Load::new(2);
        let pace = Pace {
            calls_per_s: rate,
            infos_per_s: 0,
            bye_after: Some(talk),
        };
        load.set(pace, &self.doors.lock().expect("nobody panics with it"));
        load
    }

    /// Lets the good calls end, and judges what became of them.
    fn finish(&self, load: &Load, strict: bool, report: &mut Report) -> String {
        load.quiet();
        let over = |tally: &Tally| tally.pending + tally.held == 0;
        let tally = wait_until(2 * PATIENCE, || Some(load.tally()).filter(over))
            .unwrap_or_else(|| load.tally());
        report.expect(
            over(&tally) && tally.lost.is_empty() && tally.odd.is_empty(),
            || tally.to_string(),
        );
        report.expect(!strict || tally.answered * 100 >= tally.placed * 99, || {
            tally.to_string()
        });
        let peak = self.memory("VmHWM");
        report.expect(peak <= self.budget_mb, || {
            format!("{peak} MiB of {}", self.budget_mb)
        });
        let (answered, placed, p99) = (
            tally.answered,
            tally.placed,
            tally.setup.figures.percentile(99),
        );
        format!(
            "good {answered} of {placed}, {} lost, p99 {p99:.0?}; peak {peak} MiB",
            tally.lost.len()
        )
    }

    fn step(&self, (attack, rate): (Attack, u32), options: &Options, report: &mut Report) {
        let (frames, seconds) = (self.frames(), options.fault.as_secs().max(1));
        let load = self.good_callers(options.rate, Duration::from_secs(1));
        let attacker = Attacker::start(attack, rate, &self.doors, &self.sealer);
        std::thread::sleep(options.fault);
        load.quiet();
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
        report.tell(format!(
            "{attack:?} {sent}/s, {served}/s served, {} % of its bytes back: {good}; \
             {frames} frames/s",
            back * 100 / out.max(1)
        ));
    }
}

/// Three nodes, of which the first gets the attack and the good calls. Each rate lasts for `fault`;
/// `repeats` says how many of them are tried. `CALLRING_ATTACK` chooses attacks by a part of their
/// name, and `CALLRING_BINARY` the nodes' program.
pub fn siege(options: &Options) -> Report {
    let mut report = Report::default();
    // Whole calls are to run into the processor, and not into the budget.
    let all = [
        (Attack::Calls, "member", 4_096),
        (Attack::Calls, "edge", 4_096),
        (Attack::OldTags, "member", 192),
        (Attack::Hoard, "member", 192),
        (Attack::Deaf, "member", 192),
    ];
    let only = std::env::var("CALLRING_ATTACK").unwrap_or_default();
    for (attack, role, budget_mb) in all {
        let name = format!("{attack:?} at {role}");
        if !name.contains(&only) {
            continue;
        }
        report.tell(format!("{name}, memory_mb = {budget_mb}"));
        let mut specs = vec![Spec::default(); 3];
        specs[0].role = role;
        let mut scene = Scene::start(&specs, budget_mb, "");
        let before = scene.memory("VmRSS");
        for rate in RATES.into_iter().take(options.repeats as usize) {
            scene.step((attack, rate), options, &mut report);
        }
        if options.strict {
            let began = Instant::now();
            // A call that nobody acknowledges lasts for 64*T1.
            let patience = Duration::from_secs(if attack == Attack::Deaf { 92 } else { 60 });
            let back = wait_until(patience, || {
                (scene.memory("VmRSS") <= before + KEPT_MB).then_some(())
            });
            let text = format!(
                "{before} MiB before, {} after {:.0?}",
                scene.memory("VmRSS"),
                began.elapsed()
            );
            report.expect(back.is_some(), || {
                format!("memory is not given back: {text}")
            });
            report.tell(text);
        }
        report.judge_nodes(&mut scene.fleet);
    }
    report
}

/// Five nodes under all attacks, `calls` requests a second in all. In the middle of each `fault`
/// one is killed and comes back, `repeats` times.
pub fn soak(options: &Options) -> Report {
    let mut report = Report::default();
    let mut scene = Scene::start(&vec![Spec::default(); 5], 256, "calls_per_source = 400\n");
    let open_all = |scene: &Scene| {
        let doors = scene.fleet.sips(&scene.fleet.running());
        scene
            .doors
            .lock()
            .expect("nobody panics with it")
            .clone_from(&doors);
        doors
    };
    open_all(&scene);
    let mix = [
        (Attack::Deaf, 40),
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
            &scene.doors,
            &scene.sealer,
        )
    });
    let mut first = None;
    for round in 0..options.repeats as usize {
        let load = scene.good_callers(options.rate, Duration::from_secs(5).min(options.fault / 4));
        std::thread::sleep(options.fault / 2);
        // The last one lives throughout, so that a leak shows.
        let (at, dead) = (round % 4, scene.fleet.sip(round % 4));
        scene.fleet.kill(at);
        load.leave_out(dead);
        scene.fleet.restart(at);
        scene.fleet.meet();
        load.set_doors(&open_all(&scene));
        std::thread::sleep(options.fault / 2);
        let good = scene.finish(&load, options.strict, &mut report);
        report.expect(
            wait_whole(&scene.fleet, at, &load, PATIENCE).is_some(),
            || "calls lack copies".into(),
        );
        let now = scene.memory("VmRSS");
        let first = *first.get_or_insert(now);
        report.expect(now <= first * 3 / 2, || {
            format!("memory grows: {first} to {now} MiB")
        });
        report.tell(format!(
            "{} killed: {good}, now {now}",
            scene.fleet.name(at)
        ));
    }
    report.judge_nodes(&mut scene.fleet);
    report
}
