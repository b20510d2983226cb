//! The combined mode, in which the seed picks a workload, a topology, an addressing and a kind of
//! fault. The endpoint checker of `callring-observer` judges every run.

mod faults;
pub(crate) mod observation;
pub(crate) mod phone;
pub(crate) mod phones;
pub(crate) mod script;
mod versions;

use callring_proto::app::MinorityPolicy;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::Duration;
use callring_proto::cluster::membership::MembershipConfig;
use callring_proto::cluster::policy::{AckPolicy, ReplicateFrom};
use rand::RngExt as _;

pub use self::versions::MixedVersions;
use crate::plan::{FaultBudget, Plan, StorePlan};
use crate::random::seeded;
use crate::virtual_ip::Addressing;

/// The time from the last heal to the audit. Both legs of a call must agree after 40 s.
const RECOVERY_TIME: Duration = Duration::from_secs(42);

/// These workloads have the seeds with this remainder of 12. A frequency would change the plans of
/// the others.
const BY_REMAINDER: [(u64, WorkloadKind); 3] = [
    (10, WorkloadKind::Pbx),
    (6, WorkloadKind::Rooms),
    (11, WorkloadKind::Twiml),
];
/// The modulus and the remainder of the other seeds that speech has. With a remainder of 12, the
/// seeds of the long suite would miss a combination.
const SPEECH_MODULUS: u64 = 11;
const SPEECH_REMAINDER: u64 = 9;

/// The ways in which one of three nodes fails. A partition cuts it off from the cluster alone.
const ONE_FAULT: [FaultKind; 4] = [
    FaultKind::Kill,
    FaultKind::Pause,
    FaultKind::Unplug,
    FaultKind::Partition,
];

/// The workloads that can run with two versions of their application.
const VERSIONED: [WorkloadKind; 3] = [
    WorkloadKind::Answer,
    WorkloadKind::B2bua,
    WorkloadKind::Registrar,
];

/// One dimension of a [`Combination`].
pub trait Dimension: Copy + PartialEq + 'static {
    /// Each value, with its name on the command line and its relative frequency.
    const VALUES: &'static [(Self, &'static str, u32)];

    /// Returns the value's name on the command line.
    fn name(self) -> &'static str {
        let found = Self::VALUES.iter().find(|(value, ..)| *value == self);
        found.expect("every value is listed").1
    }

    /// Parses a name.
    ///
    /// # Errors
    /// If no value has this name. The message lists the names.
    fn parse(name: &str) -> Result<Self, String> {
        let found = Self::VALUES.iter().find(|(_, known, _)| *known == name);
        found.map(|(value, ..)| *value).ok_or_else(|| {
            let names = Vec::from_iter(Self::VALUES.iter().map(|(_, name, _)| *name));
            format!("{name:?} is not one of {}", names.join(", "))
        })
    }
}

/// Draws one of the values that `is_possible` accepts.
fn draw<D: Dimension>(rng: &mut Rng, is_possible: impl Fn(D) -> bool) -> D {
    let values = || D::VALUES.iter().filter(|(value, ..)| is_possible(*value));
    let total: u32 = values().map(|(.., weight)| weight).sum();
    // One draw of a fixed size, so that fixing one dimension does not change the others.
    let roll = rng.random::<u32>() % total;
    let mut sum = 0;
    let drawn = values().find(|(.., weight)| {
        sum += weight;
        roll < sum
    });
    drawn.expect("the roll is below the total").0
}

/// The application and its endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkloadKind {
    /// Calls to the `answer` application.
    Answer,
    /// Calls through `b2bua` to a callee with a fixed address.
    B2bua,
    /// Calls through `b2bua` to a callee that registers shortly or long before.
    Registrar,
    /// Calls to a webhook application that plays prompts and bridges callees on a media engine.
    Media,
    /// Calls to a webhook application that streams their audio to a bot.
    Streams,
    /// Calls through `b2bua` to a farm whose servers fail.
    Redial,
    /// Registrations and subscriptions at two servers, of which one fails.
    Pbx,
    /// Calls to a webhook application that puts them into conference rooms.
    Rooms,
    /// Calls to a TwiML application with menus, dialled legs and status callbacks.
    Twiml,
    /// Calls to a webhook application that collects speech and transcribes a recording.
    Speech,
    /// Calls that wait in queues for agents, and originated calls that wait for their trunk.
    Queues,
}

impl Dimension for WorkloadKind {
    const VALUES: &'static [(Self, &'static str, u32)] = &[
        (Self::Answer, "answer", 1),
        (Self::B2bua, "b2bua", 4),
        (Self::Registrar, "registrar", 2),
        (Self::Media, "media", 2),
        (Self::Streams, "streams", 1),
        (Self::Redial, "redial", 1),
        // These have the seeds that `BY_REMAINDER` selects.
        (Self::Pbx, "pbx", 0),
        (Self::Rooms, "rooms", 0),
        (Self::Twiml, "twiml", 0),
        (Self::Speech, "speech", 0),
        // This one runs only if it is fixed.
        (Self::Queues, "queues", 0),
    ];
}

/// The nodes and their sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// Two members.
    Two,
    /// Three members.
    Three,
    /// Five members.
    Five,
    /// Two sites of two members each, with `ack = "site"`.
    Sites,
    /// The same, with an edge in a third location.
    SitesWithEdge,
}

impl Dimension for Topology {
    const VALUES: &'static [(Self, &'static str, u32)] = &[
        (Self::Two, "2", 3),
        (Self::Three, "3", 4),
        (Self::Five, "5", 2),
        (Self::Sites, "sites", 1),
        (Self::SitesWithEdge, "sites-edge", 2),
    ];
}

impl Dimension for Addressing {
    const VALUES: &'static [(Self, &'static str, u32)] = &[
        (Self::PerNode, "own", 1),
        (Self::Anycast, "anycast", 1),
        (Self::VirtualIp, "virtual-ip", 1),
        (Self::Edge, "edge", 3),
    ];
}

/// The faults of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// A member or a whole site is killed, and restarts.
    Kill,
    /// A member stalls.
    Pause,
    /// A member is cut off from the other nodes and from the endpoints.
    Unplug,
    /// The members are split into two groups. Endpoints and the edge reach both.
    Partition,
    /// Links fail in one direction.
    OneWay,
    /// Two groups of members are cut off from each other, and another member reaches both.
    Bridged,
    /// An unplugging or a partition heals and returns several times.
    Flapping,
    /// Packets between nodes are lost.
    Loss,
    /// Members restart one at a time during an unplugging or a partition.
    Restart,
    /// A member's store is damaged or fails while the member restarts, also during an unplugging.
    Store,
    /// All members lose their power, with `ack = "disk"`. One store may be damaged or fail.
    PowerCut,
    /// Two of the other kinds, one after the other.
    Sequence,
}

impl Dimension for FaultKind {
    const VALUES: &'static [(Self, &'static str, u32)] = &[
        (Self::Kill, "kill", 2),
        (Self::Pause, "pause", 2),
        (Self::Unplug, "unplug", 4),
        (Self::Partition, "partition", 3),
        (Self::OneWay, "one-way", 2),
        (Self::Bridged, "bridged", 2),
        (Self::Flapping, "flapping", 2),
        (Self::Loss, "loss", 1),
        (Self::Restart, "restart", 2),
        (Self::Sequence, "sequence", 1),
        (Self::Store, "store", 1),
        (Self::PowerCut, "power-cut", 1),
    ];
}

/// The dimensions that are fixed. The seed picks the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The workload.
    pub workload: Option<WorkloadKind>,
    /// The topology.
    pub topology: Option<Topology>,
    /// The addressing.
    pub addressing: Option<Addressing>,
    /// The kind of fault.
    pub fault: Option<FaultKind>,
    /// Whether one of three nodes fails, and no exemption for partitions applies.
    pub is_one_fault: bool,
    /// Whether the nodes run two versions of the application.
    pub has_mixed_versions: bool,
}

impl Selection {
    /// Whether the fixed dimensions can be combined with this topology.
    fn fits(self, topology: Topology) -> bool {
        (self.addressing != Some(Addressing::Edge) || topology == Topology::SitesWithEdge)
            && (self.fault != Some(FaultKind::Bridged) || topology != Topology::Two)
    }

    /// Fixes the dimensions that a run with one fault among three nodes implies.
    fn with_one_fault(self, rng: &mut Rng) -> Self {
        let fault = ONE_FAULT[rng.random_range(0..ONE_FAULT.len())];
        Self {
            topology: Some(Topology::Three),
            addressing: self.addressing.or(Some(Addressing::VirtualIp)),
            fault: self.fault.or(Some(fault)),
            ..self
        }
    }

    /// Fixes the open dimensions of a run with mixed versions, in which one node fails.
    fn with_mixed_versions(self, rng: &mut Rng) -> Self {
        let workload = VERSIONED[rng.random_range(0..VERSIONED.len())];
        let topology = [Topology::Three, Topology::Five][rng.random_range(0..2)];
        let fault = [FaultKind::Kill, FaultKind::Unplug][rng.random_range(0..2)];
        Self {
            workload: self.workload.or(Some(workload)),
            topology: self.topology.or(Some(topology)),
            fault: self.fault.or(Some(fault)),
            ..self
        }
    }

    /// Checks that the fixed dimensions can be combined.
    ///
    /// # Errors
    /// If the topology lacks the edge or the third member that another dimension needs.
    pub fn check(self) -> Result<(), &'static str> {
        let is_shared =
            |addressing| matches!(addressing, Addressing::VirtualIp | Addressing::Anycast);
        if self.is_one_fault && (self.topology.is_some() || !self.addressing.is_none_or(is_shared))
        {
            return Err("--one-fault has three nodes, with a virtual IP or anycast");
        }

        let is_versioned = self.workload.is_none_or(|kind| VERSIONED.contains(&kind));
        let has_one_site = matches!(self.topology, None | Some(Topology::Three | Topology::Five))
            && self.addressing != Some(Addressing::Edge);
        if self.has_mixed_versions && (self.is_one_fault || !is_versioned || !has_one_site) {
            return Err("--mixed-versions has 3 or 5 members, with answer, b2bua or registrar");
        }

        match self.topology.is_none_or(|topology| self.fits(topology)) {
            true => Ok(()),
            false => Err("edge addressing needs sites-edge, and a bridge needs three nodes"),
        }
    }
}

/// What a seed has picked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Combination {
    /// The workload.
    pub workload: WorkloadKind,
    /// The topology.
    pub topology: Topology,
    /// The addressing.
    pub addressing: Addressing,
    /// The kind of fault.
    pub fault: FaultKind,
}

impl Combination {
    fn draw(fixed: Selection, rng: &mut Rng) -> Self {
        let workload = draw(rng, |_| true);
        let topology = draw(rng, |topology| fixed.fits(topology));
        let topology = fixed.topology.unwrap_or(topology);
        let addressing = draw(rng, |addressing| {
            let addressing = Some(addressing);
            Selection {
                addressing,
                ..fixed
            }
            .fits(topology)
        });

        let fault = draw(rng, |fault| {
            let fault = Some(fault);
            Selection { fault, ..fixed }.fits(topology)
        });
        Self {
            workload: fixed.workload.unwrap_or(workload),
            topology,
            addressing: fixed.addressing.unwrap_or(addressing),
            fault: fixed.fault.unwrap_or(fault),
        }
    }

    /// Returns the name of each dimension's value.
    #[must_use]
    pub fn names(self) -> [&'static str; 4] {
        [
            self.workload.name(),
            self.topology.name(),
            self.addressing.name(),
            self.fault.name(),
        ]
    }
}

/// Derives the plan from `seed`. The nodes have the product's default settings, except for
/// `minority` and that some runs detect failures faster.
pub(crate) fn plan(seed: u64, fixed: Selection) -> Plan {
    if fixed.has_mixed_versions {
        let rng = &mut seeded(seed, 40, 40);
        let mut plan = draw_plan(seed, fixed.with_mixed_versions(rng));
        plan.versions = Some(MixedVersions::draw(plan.nodes, rng));
        return plan;
    }
    if !fixed.is_one_fault {
        return draw_plan(seed, fixed);
    }

    let rng = &mut seeded(seed, 69, 69);
    let mut plan = draw_plan(seed, fixed.with_one_fault(rng));
    plan.is_one_fault = true;
    plan.is_address_restless = false;

    plan.minority = if rng.random_ratio(1, 4) {
        MinorityPolicy::Wait
    } else {
        MinorityPolicy::Auto
    };
    if rng.random() {
        plan.delay_us = rng.random_range(2_000..=150_000);
    }
    plan
}

fn draw_plan(seed: u64, fixed: Selection) -> Plan {
    let rng = &mut seeded(seed, 68, 68);
    let mut combination = Combination::draw(fixed, rng);
    let selected = BY_REMAINDER
        .iter()
        .find(|(remainder, _)| seed % 12 == *remainder);

    if fixed.workload.is_none()
        && let Some((_, workload)) = selected
    {
        combination.workload = *workload;
    } else if fixed.workload.is_none() && seed % SPEECH_MODULUS == SPEECH_REMAINDER {
        combination.workload = WorkloadKind::Speech;
    }

    let (nodes, west, edges) = match combination.topology {
        Topology::Two => (2, 0, 0),
        Topology::Three => (3, 0, 0),
        Topology::Five => (5, 0, 0),
        Topology::Sites => (4, 0b11, 0),
        Topology::SitesWithEdge => (5, 0b11, 0b1_0000),
    };
    let is_lossy = rng.random_range(0..4) == 0;
    let mut plan = Plan {
        combination: Some(combination),
        addressing: combination.addressing,
        is_address_restless: rng.random_range(0..3) == 0,
        budget: FaultBudget::Within,
        nodes,
        west,
        edges,
        shards: if rng.random_range(0..5) == 0 { 2 } else { 1 },
        ack: match west {
            0 => AckPolicy::One,
            _ => AckPolicy::Site,
        },
        when: ReplicateFrom::Early,
        membership: match rng.random_range(0..4) {
            0 => MembershipConfig::local(),
            _ => MembershipConfig::lan(),
        },
        calls: 16,
        loss: rng.random_range(0..30) * u32::from(is_lossy),
        duplication: rng.random_range(0..30) * u32::from(is_lossy),
        delay_us: rng.random_range(50..2_000),
        frame_loss: rng.random_range(0..10),
        frame_duplication: rng.random_range(0..20),
        skew_ppm: 100,
        recovery_time: RECOVERY_TIME,
        // Registrations and logins outlast the run.
        check_residue: rng.random_range(0..25) == 0
            && !matches!(
                combination.workload,
                WorkloadKind::Registrar | WorkloadKind::Pbx | WorkloadKind::Queues
            ),
        ..Plan::calm(seed)
    };

    match combination.workload {
        WorkloadKind::Answer => plan.when = ReplicateFrom::Confirmed,
        WorkloadKind::B2bua | WorkloadKind::Registrar => plan.b2bua = true,
        WorkloadKind::Media
        | WorkloadKind::Streams
        | WorkloadKind::Redial
        | WorkloadKind::Pbx
        | WorkloadKind::Queues
        | WorkloadKind::Rooms
        | WorkloadKind::Speech
        | WorkloadKind::Twiml => {}
    }

    let needs_stores = matches!(combination.fault, FaultKind::Store | FaultKind::PowerCut);
    plan.stores = (rng.random_range(0..5) == 0 || needs_stores).then(|| StorePlan {
        is_synchronous: rng.random::<bool>() || combination.fault == FaultKind::PowerCut,
        ..StorePlan::default()
    });
    faults::draw(&mut plan, combination.fault, rng);
    plan
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn combination(seed: u64, fixed: Selection) -> Combination {
        plan(seed, fixed).combination.expect("a combined plan")
    }

    #[test]
    fn each_workload_meets_each_fault_in_each_topology() {
        let queues = Selection {
            workload: Some(WorkloadKind::Queues),
            ..Selection::default()
        };
        let drawn = (0..10_000).map(|seed| combination(seed, Selection::default()));
        let fixed = (0..2_000).map(|seed| combination(seed, queues));
        let names = drawn.chain(fixed).map(Combination::names);
        let met = names.map(|[workload, topology, _, fault]| (workload, topology, fault));
        // A bridge needs a third node.
        let pairs = Topology::VALUES.len() * FaultKind::VALUES.len() - 1;
        assert_eq!(
            BTreeSet::from_iter(met).len(),
            WorkloadKind::VALUES.len() * pairs
        );
    }

    #[test]
    fn edge_addressing_selects_the_topology_with_an_edge() {
        let mut fixed = Selection {
            addressing: Some(Addressing::Edge),
            ..Selection::default()
        };
        assert!((0..50).all(|seed| combination(seed, fixed).topology == Topology::SitesWithEdge));
        fixed.topology = Some(Topology::Three);
        assert!(fixed.check().is_err());
    }
}
