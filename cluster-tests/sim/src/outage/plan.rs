//! Derives the cluster and its faults from a seed.

use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::membership::MembershipConfig;
use rand::RngExt as _;

use crate::cluster::store::STORE_WAIT;
use crate::plan::{CALLS_START, Fault, FaultBudget, Plan, StoreFault, StorePlan};
use crate::random::{random_ms, seeded};

/// The time from the last node's return until the callers check their calls.
pub(super) const SETTLE: Duration = Duration::from_secs(25);
/// The time in which the callers check their calls and registrations.
pub(super) const CHECK_TIME: Duration = Duration::from_secs(4);

/// A part of rule 31 that is disabled to show that the simulator detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A store is kept or dropped as a whole, as in release 3bb3eee.
    PerStore,
    /// No record is treated as outdated.
    TrustEveryRecord,
    /// Each node trusts its own clock for the downtime.
    TrustOwnClock,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Self; 3] = [Self::PerStore, Self::TrustEveryRecord, Self::TrustOwnClock];
}

/// A fault at one node around the power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeFault {
    /// The store is restored from a backup taken at this time.
    Stale(Instant),
    /// Writes fail from this time until shortly after the restart.
    Full(Instant),
    /// The store is lost.
    Unreadable,
    /// A third of the entries are damaged.
    Torn,
    /// The store cannot be read for this long after the restart.
    StoreLate(Duration),
    /// The node restarts this much later than the others.
    NodeLate(Duration),
    /// The node crashes at this time, and restarts with the others.
    CrashesEarly(Instant),
    /// The node keeps its power.
    Survives,
    /// The wall clock is off by so many seconds after the restart, or from the beginning.
    Clock { offset_s: i64, always: bool },
}

impl NodeFault {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Stale(_) => "fault: stale store",
            Self::Full(_) => "fault: full store",
            Self::Unreadable => "fault: unreadable store",
            Self::Torn => "fault: torn store",
            Self::StoreLate(_) => "fault: late store",
            Self::NodeLate(_) => "fault: late node",
            Self::CrashesEarly(_) => "fault: early crash",
            Self::Survives => "fault: survivor",
            Self::Clock { .. } => "fault: wrong clock",
        }
    }

    fn draw(cut: Instant, rng: &mut Rng) -> Self {
        let before = Instant::START + random_ms(rng, 4_000..as_millis(cut));
        match rng.random_range(0..11) {
            0..=2 => Self::Stale(before),
            3 => Self::Full(before),
            4 => Self::Unreadable,
            5 => Self::Torn,
            6 => Self::StoreLate(random_ms(rng, 1_000..30_000)),
            7 => Self::NodeLate(random_ms(rng, 1_000..30_000)),
            8 => Self::CrashesEarly(before),
            9 => Self::Survives,
            _ => Self::Clock {
                offset_s: [3 * 3_600, -3 * 3_600, 400 * 86_400][rng.random_range(0..3)],
                always: rng.random(),
            },
        }
    }
}

/// The power cuts of a run, and the faults around them.
#[derive(Clone, Debug)]
pub(super) struct Outage {
    /// The fault of each node.
    pub(super) faults: Vec<Option<NodeFault>>,
    /// When the power fails, and for how long. Later cuts interrupt the recovery.
    pub(super) cuts: Vec<(Instant, Duration)>,
}

/// The milliseconds since the start of a run.
pub(super) fn as_millis(at: Instant) -> u64 {
    u64::try_from(at.since(Instant::START).as_millis()).expect("a run takes minutes")
}

impl Outage {
    /// Draws the outage, and the plan that injects it.
    pub(super) fn draw(seed: u64, mutation: Option<Mutation>) -> (Self, Plan) {
        let rng = &mut seeded(seed, 31, 31);
        let nodes = [1, 2, 3, 3, 3, 4, 5][rng.random_range(0..7)];
        let mut at = Instant::START + random_ms(rng, 12_000..75_000);
        let mut faults = vec![None; nodes];
        for _ in 0..[0, 1, 1, 1, 1, 1, 2, 2, 3][rng.random_range(0..9)] {
            faults[rng.random_range(0..nodes)] = Some(NodeFault::draw(at, rng));
        }

        let mut cuts = Vec::new();
        for _ in 0..[1, 1, 2, 2, 3][rng.random_range(0..5)] {
            let downtime = random_ms(rng, 500..25_000);
            cuts.push((at, downtime));
            let uptime_max = [1_500, 4_000, 20_000][rng.random_range(0..3)];
            at = at + downtime + random_ms(rng, 100..uptime_max);
        }

        let outage = Self { faults, cuts };
        let mut plan = Plan {
            budget: FaultBudget::Beyond,
            nodes,
            shards: rng.random_range(1..=2),
            copies: rng.random_range(2..=3),
            // Pings are most of a run's work.
            silence: Duration::from_millis(400),
            membership: MembershipConfig::lan(),
            delay_us: 1_500,
            faults_end_at: outage.restored_at().since(CALLS_START),
            recovery_time: SETTLE + CHECK_TIME,
            ..Plan::calm(seed)
        };

        let mut stores = StorePlan {
            is_synchronous: rng.random(),
            mutation,
            ..StorePlan::default()
        };

        for node in 0..nodes {
            let faults = outage.schedule(node, rng).into_iter();
            plan.faults
                .extend(faults.map(|(at, fault)| (at.since(CALLS_START), fault)));
            if let Some(NodeFault::Clock {
                offset_s,
                always: true,
            }) = outage.faults[node]
            {
                stores.clock_offsets_s.insert(node, offset_s);
            }
        }
        plan.stores = Some(stores);

        (outage, plan)
    }

    /// Returns the faults to inject at one node.
    fn schedule(&self, node: usize, rng: &mut Rng) -> Vec<(Instant, Fault)> {
        let own = self.faults[node];
        if own == Some(NodeFault::Survives) {
            return Vec::new();
        }

        let mut faults = Vec::new();
        let store = |at, fault| (at, Fault::Store { node, fault });
        let power_cut = |at, restart_after| {
            (
                at,
                Fault::PowerCut {
                    node,
                    restart_after,
                },
            )
        };

        for (number, &(at, downtime)) in self.cuts.iter().enumerate() {
            let mut down = downtime + random_ms(rng, 0..1_500);
            let mut damage = None;
            match own {
                Some(NodeFault::NodeLate(delay)) => down += delay,
                Some(NodeFault::StoreLate(delay)) => {
                    damage = Some(StoreFault::Unreadable(down + delay));
                    // The runtime waits for its store before it joins.
                    down += delay.min(STORE_WAIT);
                }
                _ if number > 0 => {}
                Some(NodeFault::Stale(taken)) => {
                    faults.push(store(taken, StoreFault::Backup));
                    damage = Some(StoreFault::Restore);
                }
                Some(NodeFault::Unreadable) => damage = Some(StoreFault::Erase),
                Some(NodeFault::Torn) => damage = Some(StoreFault::Tear),
                Some(NodeFault::Clock { offset_s, .. }) => {
                    damage = Some(StoreFault::Clock(offset_s));
                }
                Some(NodeFault::Full(from)) => {
                    let span = at.since(from) + down + random_ms(rng, 0..10_000);
                    faults.push(store(from, StoreFault::Full(span)));
                }
                Some(NodeFault::CrashesEarly(early)) => faults.push(power_cut(early, None)),
                Some(NodeFault::Survives) | None => {}
            }
            faults.push(power_cut(at, Some(down)));
            faults.extend(damage.map(|fault| store(at, fault)));
        }

        faults
    }

    /// Whether an intact node is left that knows what the faulty one has missed.
    pub(super) fn has_evidence(&self) -> bool {
        let faults = self.faults.iter().flatten().count();
        faults <= 1 && faults < self.faults.len()
    }

    /// Whether a node with a correct clock is there when each store is read.
    pub(super) fn has_right_clock(&self) -> bool {
        use NodeFault::{Clock, CrashesEarly, NodeLate, StoreLate};
        let is_wrong = |fault| matches!(fault, Some(Clock { .. }));
        // No head lists a node that has died early, so the others do not wait for it.
        let is_late = |fault| matches!(fault, Some(NodeLate(_) | StoreLate(_) | CrashesEarly(_)));
        let mut faults = self.faults.iter().copied();
        !faults.clone().any(is_wrong) || faults.any(|fault| !is_wrong(fault) && !is_late(fault))
    }

    /// When the last node is back and has read its store.
    pub(super) fn restored_at(&self) -> Instant {
        let late = self.faults.iter().map(|fault| match fault {
            Some(NodeFault::NodeLate(delay) | NodeFault::StoreLate(delay)) => *delay,
            _ => Duration::ZERO,
        });
        let (at, downtime) = self.cuts[self.cuts.len() - 1];
        at + downtime + late.max().unwrap_or_default() + Duration::from_secs(2)
    }
}
