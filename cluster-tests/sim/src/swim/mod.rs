//! Simulates SWIM membership at scale, in virtual time, and measures its traffic, detection time
//! and false positives. `cargo tools swim` runs it.
//!
//! In a real node, traffic on the fabric delays a Down verdict. That is not simulated, so false
//! positives are overcounted. Metadata gossip is a separate protocol and is only estimated.

mod net;

use callring_proto::base::ids::MemberId;
use callring_proto::base::time::Duration;
use callring_proto::cluster::membership::MembershipConfig;

pub use self::net::{Delay, SwimNetwork, Traffic};

/// A membership preset, with the network that it is meant for.
#[derive(Clone, Copy, Debug)]
pub struct Preset {
    /// The name used in the configuration.
    pub name: &'static str,
    /// The protocol's timing.
    pub config: MembershipConfig,
    /// The network's datagram delay.
    pub delay: Delay,
}

/// Returns all presets.
#[must_use]
pub fn presets() -> [Preset; 3] {
    let micros = Duration::from_micros;
    [
        Preset {
            name: "local",
            config: MembershipConfig::local(),
            delay: (micros(20), micros(500)),
        },
        Preset {
            name: "lan",
            config: MembershipConfig::lan(),
            delay: (micros(100), micros(3_000)),
        },
        Preset {
            name: "wan",
            config: MembershipConfig::wan(),
            delay: (micros(10_000), micros(120_000)),
        },
    ]
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct SwimPlan {
    /// The number of nodes.
    pub members: usize,
    /// The datagram loss in per cent, after the cluster has formed.
    pub loss_percent: u32,
    /// The membership preset.
    pub preset: Preset,
    /// The number of probe periods with no faults other than loss.
    pub quiet_periods: u32,
    /// The number of nodes that crash in turn, limited to half of the cluster.
    pub crashes: usize,
    /// The random seed.
    pub seed: u64,
}

/// The measurements of a run.
#[derive(Clone, Debug)]
pub struct SwimOutcome {
    /// Whether the cluster formed at the start.
    pub formed: bool,
    /// The bytes per second that a node sends in the quiet period.
    pub bytes_per_second: f64,
    /// The datagrams per second that a node sends in the quiet period.
    pub datagrams_per_second: f64,
    /// The time from a crash to its detection: the minimum for the first member, the median for the
    /// middle one and the maximum for the last, over all crashes. `None` if a member never detected
    /// one.
    pub detection: Option<(Duration, Duration, Duration)>,
    /// How often a live member was declared down in the quiet period.
    pub false_downs: usize,
    /// How often a node had to take a new incarnation as a result.
    pub rejoins: u32,
    /// The length of the quiet period.
    pub quiet: Duration,
}

/// The time allowed for the cluster to form, in probe periods.
const FORMATION_PERIODS: u32 = 300;
/// The probe periods after which gossip about the start has died down.
const SETTLE_PERIODS: u32 = 30;
/// The probe periods within which all members must detect a crash.
const DETECTION_PERIODS: u32 = 60;
/// The offsets of the crashes within a probe period, in per cent.
const CRASH_SHIFTS: [u32; 5] = [13, 57, 91, 34, 78];

/// Runs a plan.
#[must_use]
pub fn run(plan: SwimPlan) -> SwimOutcome {
    let config = plan.preset.config;
    let period = config.probe_period;
    let mut net = SwimNetwork::new(plan.members, config, plan.preset.delay, plan.seed);
    let formed = net.converge(period * FORMATION_PERIODS);
    net.run_for(period * SETTLE_PERIODS);

    net.set_loss(plan.loss_percent);
    net.run_for(period * SETTLE_PERIODS);
    let began = net.now();
    let before = net.traffic();
    let quiet = period * plan.quiet_periods;
    net.run_for(quiet);

    let after = net.traffic();
    let each = |sent: u64| sent as f64 / plan.members as f64 / quiet.as_secs_f64();
    let false_downs = net.false_downs(began, &[]);
    let rejoins = net.rejoins();
    SwimOutcome {
        formed,
        bytes_per_second: each(after.bytes - before.bytes),
        datagrams_per_second: each(after.datagrams - before.datagrams),
        detection: measure_detection(&mut net, plan),
        false_downs,
        rejoins,
        quiet,
    }
}

/// Estimates the bytes per second of metadata gossip that a node sends, from chitchat's message
/// format and the runtime's gossip interval. Metadata seldom changes, so nearly all of it is
/// digests, in which both sides list each member's name, incarnation, address and three counters.
/// The total is capped by the gossip budget.
#[must_use]
pub fn metadata_bytes_per_second(members: usize) -> f64 {
    const ROUNDS_PER_SECOND: f64 = 5.0;
    const PARTNERS: f64 = 3.0;
    const NAME: usize = 2 + 8;
    const MEMBER: usize = NAME + 8 + 7 + 3 * 8;
    const REST: f64 = 40.0;
    const SHARE: f64 = 256.0 * 1024.0;
    let digest = (2 + members * MEMBER) as f64;
    // A node answers as many exchanges as it starts, which makes two digests and a final ack.
    SHARE.min(ROUNDS_PER_SECOND * PARTNERS * (2.0 * (digest + REST) + REST))
}

/// Crashes nodes in turn and measures the detection times.
fn measure_detection(
    net: &mut SwimNetwork,
    plan: SwimPlan,
) -> Option<(Duration, Duration, Duration)> {
    let period = plan.preset.config.probe_period;
    let mut found: Vec<(Duration, Duration, Duration)> = Vec::new();
    let mut dead: Vec<MemberId> = Vec::new();
    // Crash the last nodes, since the first are seeds.
    let crashes = plan.crashes.min(plan.members / 2);

    for (turn, nth) in (0..plan.members).rev().take(crashes).enumerate() {
        // Vary the offset within the probe period.
        net.run_for(period * CRASH_SHIFTS[turn % CRASH_SHIFTS.len()] / 100);
        let member = net.member(nth)?;
        dead.push(member);

        let at = net.now();
        net.crash(nth);
        let others = plan.members - dead.len();
        for _ in 0..DETECTION_PERIODS {
            net.run_for(period);
            if net.detection_times(member, at).len() == others {
                break;
            }
        }

        let detected = net.detection_times(member, at);
        if detected.len() < others {
            return None;
        }
        found.push((detected[0], detected[others / 2], detected[others - 1]));
    }

    let earliest = found.iter().map(|(first, ..)| *first).min()?;
    let latest = found.iter().map(|(.., last)| *last).max()?;
    let mut medians: Vec<Duration> = found.iter().map(|(_, median, _)| *median).collect();
    medians.sort_unstable();
    Some((earliest, medians[medians.len() / 2], latest))
}
