//! A random fault schedule, drawn from a seed.
//!
//! One fault follows another, each once the status is ok again. A fault affects no more nodes than
//! `ack` tolerates, so every guarantee applies throughout. The seed fixes the faults, but not the
//! timing of the processes.

use std::time::{Duration, Instant};

use callring_observer::Fault;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::run::{Outcome, Routing, Run};
use crate::test_cluster::{NodeSpec, Traffic, links_between};

/// The parameters of a random run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of nodes, from 2. With five or more, `ack` is `"all"` and a fault can affect two.
    pub nodes: usize,
    /// The seed of the faults and the calls.
    pub seed: u64,
    /// No fault begins after this time.
    pub duration: Duration,
    /// New calls per second.
    pub rate: f64,
    /// The kinds of fault to draw from. Without any, the run checks that the virtual IP stays.
    pub kinds: Vec<FaultKind>,
    /// Whether the observer grants no exemption for partitions. A partition then leaves VRRP
    /// working, and every second fault affects the holder of the virtual IP. This needs three
    /// nodes, and kinds from [`FaultKind::ONE_FAULT`].
    pub is_one_fault: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            nodes: 3,
            seed: 1,
            duration: Duration::from_secs(120),
            rate: 2.0,
            kinds: FaultKind::ALL.to_vec(),
            is_one_fault: false,
        }
    }
}

/// A kind of fault. Each is applied to a group of one or two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The processes are killed, and restart later.
    Kill,
    /// The processes are killed and their hosts stop responding.
    PowerCut,
    /// The processes are paused.
    Pause,
    /// The group reaches neither the other nodes nor the endpoints.
    Unplug,
    /// The group does not reach the other nodes, but the endpoints reach all nodes.
    Partition,
    /// The group's packets to the other nodes are lost, or theirs to the group.
    OneWay,
    /// The group does not reach some of the other nodes. A cluster of two gets a partition.
    Bridged,
    /// A partition that comes and goes about every second.
    Flap,
    /// The links of the group lose 3 % or 25 % of their packets.
    Loss,
    /// The group is unplugged, and meanwhile it is killed or another node restarts in order.
    RestartInPartition,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: [Self; 10] = [
        Self::Kill,
        Self::PowerCut,
        Self::Pause,
        Self::Unplug,
        Self::Partition,
        Self::OneWay,
        Self::Bridged,
        Self::Flap,
        Self::Loss,
        Self::RestartInPartition,
    ];

    /// The kinds that count as one fault among three nodes.
    pub const ONE_FAULT: [Self; 5] = [
        Self::Kill,
        Self::PowerCut,
        Self::Pause,
        Self::Unplug,
        Self::Partition,
    ];
}

/// Runs a random schedule with `callring vip`.
pub fn run(options: &Options) -> Outcome {
    let tolerated = if options.nodes >= 5 { 2 } else { 1 };
    let spec = NodeSpec {
        copies: if options.nodes == 2 { 2 } else { 3 },
        ack: if tolerated == 2 { "all" } else { "one" },
        ..NodeSpec::default()
    };
    let specs = spec.times(options.nodes);
    let mut run = if options.is_one_fault {
        Run::start_one_fault(specs, options.seed)
    } else {
        Run::start(specs, Routing::VirtualIp, options.seed)
    };

    run.start_traffic(options.rate, Duration::from_secs(60));
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let until = Instant::now() + options.duration;
    if options.kinds.is_empty() {
        return run_without_faults(run, options.duration);
    }
    run.hold(Duration::from_secs(5));

    let mut targets_holder = true;
    while Instant::now() < until {
        let kind = *options.kinds.choose(&mut rng).expect("a kind of fault");
        let mut group = run.others(&[]);
        group.shuffle(&mut rng);
        let holder = run.address_holder();
        let acquisitions = run.address_acquisitions();
        if options.is_one_fault {
            run.note(&format!("the holder of the virtual IP is {holder:?}"));
            group.sort_by_key(|at| (Some(*at) == holder) != targets_holder);
            targets_holder = !targets_holder;
        }
        group.truncate(rng.random_range(1..=tolerated));

        // The ranges end before a member is declared down, soon after, and after SIP timeouts.
        let (shortest, longest) =
            [(0.2, 5.0), (5.0, 20.0), (5.0, 20.0), (20.0, 45.0)][rng.random_range(0..4)];
        let time = Duration::from_secs_f64(rng.random_range(shortest..longest));
        let time = time.min(options.duration / 3);
        run.note(&format!("{kind:?} of {group:?} for {time:.1?}"));

        // A fault draws a varying amount of randomness, so it has a generator of its own.
        let fault_rng = &mut ChaCha8Rng::seed_from_u64(rng.random());
        // Without VRRP, both sides hold the virtual IP.
        let traffic = if fault_rng.random_ratio(1, 3) && !options.is_one_fault {
            Traffic::All
        } else {
            Traffic::Fabric
        };
        inject(&mut run, kind, &group, traffic, time, fault_rng);

        run.wait_recovered();
        run.hold(Duration::from_secs_f64(rng.random_range(1.0..12.0)));

        if options.is_one_fault {
            // This includes an unplugged host that takes the address alone.
            let count = run.address_acquisitions() - acquisitions;
            run.note(&format!("hosts that have taken the virtual IP: {count}"));
            if holder != Some(group[0]) {
                let has_stayed = run.address_holder() == holder;
                let problem = format!("the virtual IP moved for {kind:?} of the backup {group:?}");
                run.expect(has_stayed, problem);
            }
        }
    }
    run.finish()
}

/// Serves calls for `time`. Each move of the virtual IP is a problem.
fn run_without_faults(mut run: Run, time: Duration) -> Outcome {
    let acquisitions = run.address_acquisitions();
    run.hold(time);

    let moves = run.address_acquisitions() - acquisitions;
    run.note(&format!("moves of the virtual IP: {moves}"));
    run.expect(moves == 0, "the virtual IP moved without a fault");
    run.finish()
}

/// Applies a fault for `time` and removes it. A partition drops `traffic`.
fn inject(
    run: &mut Run,
    kind: FaultKind,
    group: &[usize],
    traffic: Traffic,
    time: Duration,
    rng: &mut ChaCha8Rng,
) {
    let others = run.others(group);
    let mut links = links_between(group, &others);
    match kind {
        FaultKind::Kill => group.iter().for_each(|at| run.kill(*at)),
        FaultKind::PowerCut => {
            run.unplug(group);
            group.iter().for_each(|at| run.kill(*at));
        }
        FaultKind::Pause => group.iter().for_each(|at| run.pause(*at)),
        FaultKind::Unplug => run.unplug(group),
        FaultKind::Bridged if others.len() > 1 => {
            let unreachable = &others[..rng.random_range(1..others.len())];
            run.impair(
                Fault::Other,
                &links_between(group, unreachable),
                Traffic::Fabric,
                100,
            );
        }
        FaultKind::Partition | FaultKind::Bridged => run.partition(group, traffic),
        FaultKind::OneWay => {
            let outbound: bool = rng.random();
            links.retain(|(from, _)| group.contains(from) == outbound);
            run.impair(run.cluster().split(group), &links, Traffic::Fabric, 100);
        }
        FaultKind::Flap => return flap(run, group, time, rng),
        FaultKind::Loss if rng.random() => run.impair(Fault::Other, &links, Traffic::Fabric, 3),
        FaultKind::Loss => run.impair(Fault::HeavyLoss, &links, Traffic::Fabric, 25),
        FaultKind::RestartInPartition => return restart_in_partition(run, group, time, rng),
    }

    run.hold(time);
    if !matches!(kind, FaultKind::Kill | FaultKind::Pause) {
        run.heal();
    }
    match kind {
        FaultKind::Kill | FaultKind::PowerCut => group.iter().for_each(|at| run.restart(*at)),
        FaultKind::Pause => group.iter().for_each(|at| run.resume(*at)),
        _ => {}
    }
}

/// Cuts and restores the links of `group` every 0.1 to 1.2 s.
pub(super) fn flap(run: &mut Run, group: &[usize], time: Duration, rng: &mut ChaCha8Rng) {
    let until = Instant::now() + time;
    while Instant::now() < until {
        run.partition(group, Traffic::Fabric);
        run.hold(Duration::from_millis(rng.random_range(100..1_200)));
        run.heal();
        run.hold(Duration::from_millis(rng.random_range(100..1_200)));
    }
}

fn restart_in_partition(run: &mut Run, group: &[usize], time: Duration, rng: &mut ChaCha8Rng) {
    let others = run.others(group);
    run.unplug(group);
    run.hold(time / 2);

    // An orderly restart needs another node to take the calls.
    let at = if others.len() > 1 && rng.random() {
        let at = *others.choose(rng).expect("another node");
        run.stop(at);
        at
    } else {
        run.kill(group[0]);
        group[0]
    };

    run.restart(at);
    run.hold(time / 2);
    run.heal();
}
