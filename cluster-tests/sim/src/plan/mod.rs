//! Derives a run from a seed: cluster size, ack policy, network conditions, calls and faults.

mod faults;
pub(crate) mod sites;

use std::collections::BTreeMap;

use callring_proto::app::MinorityPolicy;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::cluster::membership::MembershipConfig;
use callring_proto::cluster::policy::{AckPolicy, ReplicateFrom};
use callring_proto::cluster::wire::Frame;
use rand::RngExt as _;

use crate::clock::NOMINAL_PPM;
use crate::combined::{Combination, MixedVersions};
use crate::outage::Mutation;
use crate::random::seeded;
use crate::virtual_ip::Addressing;

/// The time at which the calls start. The cluster gets four seconds to form.
pub(crate) const CALLS_START: Instant =
    Instant::from_nanos(Instant::START.as_nanos() + 4_000_000_000);

/// The time that a plan allows for its crash trigger to fire.
const TRIGGER_WINDOW: Duration = Duration::from_secs(4);

/// An injected fault or operator action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The node crashes and loses its memory. It may restart as a new incarnation.
    Crash {
        /// The node's index.
        node: usize,
        /// The delay before it restarts, if it does.
        restart_after: Option<Duration>,
    },
    /// The node's host loses its power, so no closed port is reported. A pending restart is
    /// cancelled.
    PowerCut {
        /// The node's index.
        node: usize,
        /// The delay before it restarts, if it does.
        restart_after: Option<Duration>,
    },
    /// Something happens to the node's store.
    Store {
        /// The node's index.
        node: usize,
        /// What happens.
        fault: StoreFault,
    },
    /// The node stalls while its clock keeps running.
    Pause {
        /// The node's index.
        node: usize,
        /// The duration.
        span: Duration,
    },
    /// All traffic from one set of nodes to another is blocked. UAs still reach all nodes.
    Cut {
        /// The senders. Bit i stands for node i.
        from: u32,
        /// The receivers.
        to: u32,
        /// The duration.
        span: Duration,
    },
    /// Two sets of nodes are cut off from each other. UAs and the remaining nodes reach both.
    Partition {
        /// One set. Bit i stands for node i.
        one: u32,
        /// The other set.
        other: u32,
        /// The duration.
        span: Duration,
    },
    /// The node is cut off from all other nodes, from the UAs and from all services.
    Unplug {
        /// The node's index.
        node: usize,
        /// The duration.
        span: Duration,
    },
    /// The links of a set of nodes lose packets in both directions.
    Loss {
        /// The nodes. Bit i stands for node i.
        nodes: u32,
        /// The share of packets that are lost.
        permille: u32,
        /// The duration.
        span: Duration,
    },
    /// The node receives nothing from other nodes. It can still send, and UAs still reach it.
    Isolate {
        /// The node's index.
        node: usize,
        /// The duration.
        span: Duration,
    },
    /// Traffic from one set of nodes to another is delayed.
    SlowLink {
        /// The senders. Bit i stands for node i.
        from: u32,
        /// The receivers.
        to: u32,
        /// The maximum extra delay.
        delay: Duration,
        /// The duration.
        span: Duration,
    },
    /// The node processes every input late.
    SlowNode {
        /// The node's index.
        node: usize,
        /// The delay.
        delay: Duration,
        /// The duration.
        span: Duration,
    },
    /// The node advertises that it is draining.
    Drain {
        /// The node's index.
        node: usize,
        /// The time after which the drain is cancelled.
        span: Duration,
    },
}

/// A fault of a store, or a step towards one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFault {
    /// A backup is taken.
    Backup,
    /// The store is restored from the backup.
    Restore,
    /// All entries are lost.
    Erase,
    /// A third of the entries are lost.
    Tear,
    /// Writes fail for this long.
    Full(Duration),
    /// The store cannot be read for this long.
    Unreadable(Duration),
    /// The node's wall clock is off by so many seconds from now on.
    Clock(i64),
}

/// The stores of the members.
#[derive(Clone, Debug, Default)]
pub struct StorePlan {
    /// Whether a node writes its changes before its outputs leave, as with `ack = "disk"`.
    pub is_synchronous: bool,
    /// The nodes whose wall clock is wrong from the beginning, and its error in seconds.
    pub clock_offsets_s: BTreeMap<usize, i64>,
    /// The part of rule 31 that is disabled, if any.
    pub mutation: Option<Mutation>,
}

impl Fault {
    pub(crate) const fn crash(node: usize, restart_after: Option<Duration>) -> Self {
        Self::Crash {
            node,
            restart_after,
        }
    }

    /// Returns the duration of a fault, including the delay before a restart.
    pub(crate) fn span(self) -> Duration {
        match self {
            Self::Crash { restart_after, .. } | Self::PowerCut { restart_after, .. } => {
                restart_after.unwrap_or_default()
            }
            Self::Store { fault, .. } => match fault {
                StoreFault::Full(span) | StoreFault::Unreadable(span) => span,
                _ => Duration::ZERO,
            },
            Self::Pause { span, .. }
            | Self::Cut { span, .. }
            | Self::Partition { span, .. }
            | Self::Unplug { span, .. }
            | Self::Loss { span, .. }
            | Self::Isolate { span, .. }
            | Self::SlowLink { span, .. }
            | Self::SlowNode { span, .. }
            | Self::Drain { span, .. } => span,
        }
    }
}

/// A kind of frame right after which a crash is most dangerous.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TriggerFrame {
    /// Any record.
    Batch,
    /// A tombstone.
    End,
    /// A record during a replica set change.
    Change,
    /// The first records of a new owner, which still list the old members.
    Activation,
    /// An acknowledgement.
    Ack,
    /// A claim.
    Claim,
    /// A promise.
    Promise,
    /// A release.
    Release,
    /// A message relayed to the owner.
    Relay,
    /// A message sent through another node.
    Egress,
}

impl TriggerFrame {
    pub(crate) fn matches(self, frame: &Frame) -> bool {
        match (frame, self) {
            (Frame::Batch(_), Self::Batch)
            | (Frame::Ack(_), Self::Ack)
            | (Frame::Claim(_), Self::Claim)
            | (Frame::Promise(_), Self::Promise)
            | (Frame::Release(_), Self::Release)
            | (Frame::Relay(_) | Frame::LateRelay(_), Self::Relay)
            | (Frame::Egress(_), Self::Egress) => true,
            (Frame::Batch(batch), _) => batch.records.iter().any(|record| match self {
                Self::End => record.has_ended(),
                Self::Change => !record.old.is_empty(),
                Self::Activation => record.ballot.epoch > 1 && !record.old.is_empty(),
                _ => false,
            }),
            _ => false,
        }
    }
}

/// A crash that is triggered by a frame.
#[derive(Clone, Copy, Debug)]
pub struct CrashTrigger {
    /// The time, from the start of the calls, at which the trigger is armed.
    pub from: Duration,
    /// The kind of frame.
    pub frame: TriggerFrame,
    /// The number of the matching frame that fires the trigger.
    pub nth: u32,
    /// Whether the frame's sender crashes, rather than its receiver.
    pub sender: bool,
    /// The delay from the frame to the crash.
    pub after: Duration,
    /// The delay before the node restarts, if it does.
    pub restart_after: Option<Duration>,
}

/// The fault pattern of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// No faults other than the network's loss and delay.
    Calm,
    /// One node crashes.
    Crash,
    /// Two nodes crash together or in quick succession, with `copies = 3, ack = all`.
    TwoCrashes,
    /// A rolling restart, with time for repair between the nodes.
    Rolling,
    /// A node stalls.
    Pause,
    /// A node stalls. Once its replicas have been replaced, another node crashes.
    PauseThenCrash,
    /// A node stalls for longer than tombstones are kept.
    Slumber,
    /// One link is cut in one direction.
    OneWay,
    /// One node receives from no other, but can send.
    NoInbound,
    /// One link is cut in both directions, with `copies = 3, ack = all`.
    Pair,
    /// A node is slightly slow.
    SlowNode,
    /// Links are slightly slow.
    SlowLink,
    /// A node starts to drain and then returns to service.
    Drain,
    /// A partition splits the members into two groups.
    Partition,
    /// A node and some links are so slow that live members are suspected.
    Sluggish,
    /// Two nodes crash, such as the owner and the replica that acked. That is more than `ack = one`
    /// tolerates.
    TooMany,
    /// A random mix of faults.
    Storm,
}

/// How a run's faults compare with what its policy tolerates (PROTOCOL.md section 1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultBudget {
    /// The faults are tolerated, so G1 to G4 hold.
    Within,
    /// More crashes than are tolerated, so released outputs may be lost.
    Beyond,
    /// Live members consider each other silent, so both sides may serve (PROTOCOL.md section 4).
    Split,
}

/// The parameters of the offer/answer scenario.
#[derive(Clone, Copy, Debug)]
pub struct OfferAnswerPlan {
    /// The number of UA pairs.
    pub pairs: usize,
    /// The crash, if any: the number of the message to a UA whose call's owner crashes, whether
    /// that message is still sent, and the delay before the restart.
    pub crash: Option<(u32, bool, Option<Duration>)>,
}

/// The parameters of a run. Its times count from the start of the calls.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// Whether calls go through `b2bua` to a callee, instead of to `answer`.
    pub b2bua: bool,
    /// The parameters of the offer/answer scenario, which replaces the ordinary calls.
    pub offer_answer: Option<OfferAnswerPlan>,
    /// The number of users in the registration scenario.
    pub users: usize,
    /// The number of customers in the remote application scenario.
    pub customers: usize,
    /// Whether the trunk scenario replaces the ordinary calls.
    pub trunk: bool,
    /// The addresses at which the nodes receive SIP.
    pub addressing: Addressing,
    /// Whether a virtual IP also moves every few seconds without a failure.
    pub is_address_restless: bool,
    /// What the seed has picked in the combined mode.
    pub combination: Option<Combination>,
    /// The fault pattern outside the combined mode.
    pub kind: Kind,
    /// The fault budget, which selects the invariants that must hold.
    pub budget: FaultBudget,
    /// The number of nodes.
    pub nodes: usize,
    /// The nodes in the second site. Bit i stands for node i.
    pub west: u32,
    /// The edge nodes. Bit i stands for node i.
    pub edges: u32,
    /// Shards per node.
    pub shards: u16,
    /// The replication factor.
    pub copies: usize,
    /// The ack policy.
    pub ack: AckPolicy,
    /// The point from which a call is replicated.
    pub when: ReplicateFrom,
    /// The least time after which an unresponsive member is silent.
    pub silence: Duration,
    /// The members' stores, if they have any.
    pub stores: Option<StorePlan>,
    /// Whether the run replays a capture, in which case no invariant is checked.
    pub is_replay: bool,
    /// The timing of membership.
    pub membership: MembershipConfig,
    /// The number of calls, which start within [`Plan::CALLS_WITHIN`].
    pub calls: usize,
    /// Loss of SIP datagrams, per mille.
    pub loss: u32,
    /// Duplication of SIP datagrams, per mille.
    pub duplication: u32,
    /// Mean one-way delay between members, microseconds.
    pub delay_us: u64,
    /// Whether the exemptions for partitions do not apply.
    pub is_one_fault: bool,
    /// The versions of the application, if the nodes differ.
    pub versions: Option<MixedVersions>,
    /// The nodes' `minority`. Most plans have `Serve`, so that both sides of a partition serve.
    pub minority: MinorityPolicy,
    /// Frames between members that need a retransmission, per mille.
    pub frame_loss: u32,
    /// Unordered frames that arrive twice, per mille.
    pub frame_duplication: u32,
    /// The maximum clock drift, in parts per million.
    pub skew_ppm: u64,
    /// The faults and their start times.
    pub faults: Vec<(Duration, Fault)>,
    /// A crash that is triggered by a frame.
    pub trigger: Option<CrashTrigger>,
    /// The time at which all faults end.
    pub faults_end_at: Duration,
    /// The time from the end of the faults to the audit.
    pub recovery_time: Duration,
    /// Whether the run continues until all call state must be gone, and checks that it is.
    pub check_residue: bool,
}

impl Plan {
    /// The period after cluster formation in which calls start.
    pub const CALLS_WITHIN: Duration = Duration::from_secs(8);
    /// The margin by which the application's hang-up timer exceeds the time of the audit.
    const TIMER_AFTER: Duration = Duration::from_secs(4);

    /// Returns a plan with three nodes, a perfect network and neither calls nor faults.
    pub(crate) fn calm(seed: u64) -> Self {
        Self {
            seed,
            b2bua: false,
            offer_answer: None,
            users: 0,
            customers: 0,
            trunk: false,
            addressing: Addressing::PerNode,
            is_address_restless: true,
            combination: None,
            kind: Kind::Calm,
            budget: FaultBudget::Within,
            nodes: 3,
            west: 0,
            edges: 0,
            shards: 1,
            copies: 3,
            ack: AckPolicy::One,
            when: ReplicateFrom::Confirmed,
            silence: Duration::from_millis(50),
            stores: None,
            is_replay: false,
            membership: MembershipConfig::local(),
            calls: 0,
            loss: 0,
            duplication: 0,
            delay_us: 200,
            is_one_fault: false,
            versions: None,
            minority: MinorityPolicy::Serve,
            frame_loss: 0,
            frame_duplication: 0,
            skew_ppm: 0,
            faults: Vec::new(),
            trigger: None,
            faults_end_at: Duration::ZERO,
            recovery_time: Duration::from_secs(6),
            check_residue: false,
        }
    }

    /// Derives the plan from `seed`.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut rng = seeded(seed, 1, 0);
        let kind = draw_kind(&mut rng);
        let (copies, ack) = match (kind, rng.random_range(0..4)) {
            (Kind::TwoCrashes | Kind::Pair, _) => (3, AckPolicy::All),
            (Kind::TooMany, _) => (3, AckPolicy::One),
            (_, 0) => (2, AckPolicy::One),
            (_, 1) => (3, AckPolicy::One),
            (_, 2) => (3, AckPolicy::All),
            _ => (2, AckPolicy::All),
        };

        // Two of four nodes are not a majority and would take nothing over.
        let fewest = if kind == Kind::TwoCrashes { 5 } else { 3 };
        let lossy = rng.random_range(0..3) == 0;
        let skewed = rng.random_range(0..2) == 0;
        let mut plan = Self {
            kind,
            nodes: rng.random_range(fewest..=6),
            shards: rng.random_range(1..=2),
            copies,
            ack,
            calls: rng.random_range(70..=170),
            loss: if lossy { rng.random_range(0..150) } else { 0 },
            duplication: if lossy { rng.random_range(0..100) } else { 0 },
            delay_us: rng.random_range(50..2_000),
            frame_loss: rng.random_range(0..20),
            frame_duplication: rng.random_range(0..50),
            skew_ppm: if skewed { NOMINAL_PPM / 10 } else { 0 },
            check_residue: rng.random_range(0..12) == 0,
            ..Self::calm(seed)
        };

        // These draws are unused. The seeds in `regress.txt` select their faults only after them.
        if rng.random_range(0..5) == 0 {
            rng.random_range(1..=plan.all_nodes());
        }
        plan.draw_faults(&mut rng);

        let ends = plan.faults.iter().map(|(at, fault)| *at + fault.span());
        let trigger_end = plan.trigger.map_or(Duration::ZERO, |trigger| {
            (trigger.from + TRIGGER_WINDOW).max(Duration::from_secs(10))
        });
        plan.faults_end_at = ends
            .chain([Plan::CALLS_WITHIN, trigger_end])
            .max()
            .expect("not empty");

        plan
    }

    /// Returns the time of the audit.
    #[must_use]
    pub fn audit_at(&self) -> Duration {
        self.faults_end_at + self.recovery_time
    }

    /// Returns the time from the answer to the application's BYE.
    #[must_use]
    pub fn hang_up_after(&self) -> Duration {
        self.audit_at() + Self::TIMER_AFTER
    }

    /// Returns the simulation time of the audit.
    pub(crate) fn audit_time(&self) -> Instant {
        CALLS_START + self.audit_at()
    }

    pub(crate) fn all_nodes(&self) -> u32 {
        (1 << self.nodes) - 1
    }

    /// Returns the nodes that are not edges.
    pub(crate) fn members(&self) -> u32 {
        self.all_nodes() & !self.edges
    }

    pub(crate) fn is_edge(&self, node: usize) -> bool {
        self.edges >> node & 1 == 1
    }

    /// Whether a live node may be declared down and rejoin as a new incarnation.
    #[must_use]
    pub fn may_rejoin(&self) -> bool {
        let long = Duration::from_secs(1);
        self.faults.iter().any(|(_, fault)| {
            matches!(fault, Fault::Pause { span, .. } | Fault::Isolate { span, .. } if *span > long)
        })
    }

    /// Returns the latest time after the audit at which the application's timer fires on the
    /// slowest clock.
    #[must_use]
    pub fn skewed_timer(&self) -> Duration {
        let after = self.hang_up_after() + Self::CALLS_WITHIN - self.audit_at();
        after + self.hang_up_after() / 8
    }

    /// Returns the longest time for which an owner may be inactive.
    #[must_use]
    pub fn longest_stall(&self) -> Duration {
        let faults = self.faults.iter().map(|(_, fault)| match fault {
            Fault::Pause { span, .. } | Fault::Isolate { span, .. } => *span,
            Fault::SlowNode { delay, .. } => *delay,
            _ => Duration::ZERO,
        });
        faults.max().unwrap_or_default()
    }

    /// Whether more nodes may fail or be misjudged at once than `ack` tolerates.
    pub(crate) fn exceeds_ack(&self) -> bool {
        let affects_several = |(_, fault): &(Duration, Fault)| match *fault {
            Fault::Partition { one, other, .. } => one.count_ones().min(other.count_ones()) > 1,
            Fault::Loss { .. } => true,
            _ => false,
        };

        match self.budget {
            FaultBudget::Within => false,
            FaultBudget::Beyond => true,
            FaultBudget::Split => {
                matches!(self.kind, Kind::Storm | Kind::Sluggish)
                    || self.faults.iter().any(affects_several)
            }
        }
    }

    /// Whether any node crashes.
    #[must_use]
    pub fn has_crashes(&self) -> bool {
        self.trigger.is_some()
            || self
                .faults
                .iter()
                .any(|(_, fault)| matches!(fault, Fault::Crash { .. } | Fault::PowerCut { .. }))
    }
}

fn draw_kind(rng: &mut Rng) -> Kind {
    match rng.random_range(0..100) {
        0..4 => Kind::Calm,
        4..26 => Kind::Crash,
        26..38 => Kind::TwoCrashes,
        38..44 => Kind::Rolling,
        44..53 => Kind::Pause,
        53..56 => Kind::NoInbound,
        56..63 => Kind::PauseThenCrash,
        63..65 => Kind::Slumber,
        65..72 => Kind::OneWay,
        72..75 => Kind::Pair,
        75..78 => Kind::SlowNode,
        78..81 => Kind::SlowLink,
        81..87 => Kind::Drain,
        87..91 => Kind::Partition,
        91..93 => Kind::Sluggish,
        93..96 => Kind::TooMany,
        _ => Kind::Storm,
    }
}
