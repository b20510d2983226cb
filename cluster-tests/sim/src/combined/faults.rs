//! Draws the faults of a combined run.

use std::ops::Range;

use callring_proto::base::rng::Rng;
use callring_proto::base::time::Duration;
use rand::RngExt as _;

use super::FaultKind;
use crate::plan::{Fault, FaultBudget, Plan, StoreFault};
use crate::random::random_ms;

/// The time in which the cluster replaces the replicas of a member that has failed or restarted, in
/// milliseconds. A fault that comes earlier would be a second simultaneous one.
const REPAIR_MS: Range<u64> = 12_000..15_000;

/// Adds the faults to `plan`, and sets their end and the fault budget.
pub(super) fn draw(plan: &mut Plan, kind: FaultKind, rng: &mut Rng) {
    let at = random_ms(rng, 4_000..10_000);
    plan.faults_end_at = Schedule { plan, rng }.add(kind, at);
}

struct Schedule<'a> {
    plan: &'a mut Plan,
    rng: &'a mut Rng,
}

impl Schedule<'_> {
    /// Adds faults that begin at `at`. Returns when the last of them ends.
    fn add(&mut self, kind: FaultKind, at: Duration) -> Duration {
        let node = self.member_of(self.plan.members());
        let span = self.span();
        if !matches!(
            kind,
            FaultKind::Kill | FaultKind::Sequence | FaultKind::PowerCut
        ) {
            self.plan.budget = FaultBudget::Split;
        }

        let fault = match kind {
            FaultKind::Kill => return self.add_kill(node, at, span / 2),
            FaultKind::Flapping => return self.add_flapping(node, at),
            FaultKind::Restart => return self.add_restarts(node, at),
            FaultKind::Sequence => return self.add_sequence(at),
            FaultKind::Store => return self.add_store_fault(node, at),
            FaultKind::PowerCut => return self.add_power_cut(node, at),
            FaultKind::Pause => Fault::Pause { node, span },
            FaultKind::Unplug => Fault::Unplug { node, span },
            FaultKind::Partition => self.partition(node, span),
            FaultKind::OneWay => self.one_way(node, span),
            FaultKind::Bridged => self.bridged(node, span),
            FaultKind::Loss => Fault::Loss {
                nodes: [1 << node, self.plan.all_nodes()][self.rng.random_range(0..2)],
                permille: self.rng.random_range(20..400),
                span,
            },
        };
        self.plan.faults.push((at, fault));

        at + span
    }

    /// Draws a duration of 1 to 60 s. Most are near the timeouts of links and membership.
    fn span(&mut self) -> Duration {
        let range = match self.rng.random_range(0..6) {
            0 => 1_000..5_000,
            1..=4 => 5_000..25_000,
            _ => 25_000..60_000,
        };
        random_ms(self.rng, range)
    }

    fn member_of(&mut self, nodes: u32) -> usize {
        let all = Vec::from_iter(indexes(nodes));
        all[self.rng.random_range(0..all.len())]
    }

    /// Draws one side of a partition, which contains `node` and at most half of the members.
    fn side(&mut self, node: usize) -> u32 {
        let members = self.plan.members();
        let west = self.plan.west;
        let is_larger = self.rng.random_range(0..4) > 0;
        match (is_larger, west) {
            (true, 0) if members.count_ones() > 3 => {
                1 << node | 1 << self.member_of(members & !(1 << node))
            }
            (false, _) | (_, 0) => 1 << node,
            _ if west >> node & 1 == 1 => west,
            _ => members & !west,
        }
    }

    fn partition(&mut self, node: usize, span: Duration) -> Fault {
        let one = self.side(node);
        let other = self.plan.members() & !one;
        Fault::Partition { one, other, span }
    }

    fn bridged(&mut self, node: usize, span: Duration) -> Fault {
        let one = self.side(node);
        let rest = self.plan.members() & !one;
        let other = rest & !(1 << self.member_of(rest));
        Fault::Partition { one, other, span }
    }

    fn one_way(&mut self, node: usize, span: Duration) -> Fault {
        let side = self.side(node);
        let rest = self.plan.members() & !side;
        let others = [rest, 1 << self.member_of(rest)][self.rng.random_range(0..2)];
        let (from, to) = match self.rng.random() {
            true => (side, others),
            false => (others, side),
        };
        Fault::Cut { from, to, span }
    }

    fn add_kill(&mut self, node: usize, at: Duration, span: Duration) -> Duration {
        let nodes = match self.plan.west {
            0 => 1 << node,
            _ => self.side(node),
        };
        let crashes = indexes(nodes).map(|node| (at, Fault::crash(node, Some(span))));
        self.plan.faults.extend(crashes);
        at + span
    }

    fn add_flapping(&mut self, node: usize, mut at: Duration) -> Duration {
        let is_unplugged = self.rng.random();
        let one = self.side(node);
        let other = self.plan.members() & !one;
        let longest = [400, 2_000, 9_000][self.rng.random_range(0..3)];
        let until = at + random_ms(self.rng, 8_000..30_000);

        loop {
            let span = random_ms(self.rng, longest / 8..longest);
            let fault = match is_unplugged {
                true => Fault::Unplug { node, span },
                false => Fault::Partition { one, other, span },
            };
            self.plan.faults.push((at, fault));

            if at + span >= until {
                return at + span;
            }
            at += span + random_ms(self.rng, 50..longest.min(3_000));
        }
    }

    /// Restarts the members of the larger side in turn. The only member of a side is restarted only
    /// if it is unplugged or has `ack = "disk"`, because its calls have no other copy.
    fn add_restarts(&mut self, node: usize, at: Duration) -> Duration {
        let is_pair = self.plan.members().count_ones() == 2;
        let is_unplugged = is_pair || self.rng.random_range(0..3) > 0;
        let one = if is_unplugged {
            1 << node
        } else {
            self.side(node)
        };
        let other = self.plan.members() & !one;
        let is_durable = self.plan.stores.iter().any(|stores| stores.is_synchronous);
        let restarts_absent =
            (is_pair && !is_durable) || (is_unplugged && self.rng.random_range(0..5) == 0);
        let mut end = at;

        for node in indexes(if restarts_absent { one } else { other }) {
            let down = random_ms(self.rng, 100..2_000);
            end += random_ms(self.rng, REPAIR_MS);
            self.plan.faults.push((end, Fault::crash(node, Some(down))));
            end += down;
        }

        let span = end - at + random_ms(self.rng, 2_000..10_000);
        let fault = match is_unplugged {
            true => Fault::Unplug { node, span },
            false => Fault::Partition { one, other, span },
        };
        self.plan.faults.push((at, fault));
        at + span
    }

    /// Adds a fault of the store of a member that is down from `at` for `down`. Returns its end.
    fn damage_store(&mut self, node: usize, at: Duration, down: Duration) -> Duration {
        let earlier = at.mul_f64(self.rng.random());
        let longer = down + random_ms(self.rng, 0..12_000);
        let faults = match self.rng.random_range(0..5) {
            0 => vec![(earlier, StoreFault::Backup), (at, StoreFault::Restore)],
            1 => vec![(at, StoreFault::Erase)],
            2 => vec![(at, StoreFault::Tear)],
            3 => vec![(earlier, StoreFault::Full(at - earlier + longer))],
            _ => vec![(at, StoreFault::Unreadable(longer))],
        };
        let faults = faults.into_iter();
        let faults = faults.map(|(at, fault)| (at, Fault::Store { node, fault }));
        self.plan.faults.extend(faults);

        at + longer
    }

    fn add_store_fault(&mut self, node: usize, start: Duration) -> Duration {
        let at = start + random_ms(self.rng, REPAIR_MS);
        let down = random_ms(self.rng, 100..8_000);
        self.plan.faults.push((at, Fault::crash(node, Some(down))));
        let end = self.damage_store(node, at, down);
        let others = self.plan.members() & !(1 << node);

        if self.rng.random() {
            // In a pair, the other member has the only intact copies and must stay reachable.
            let other = self.member_of(others | 1 << node);
            let node = if others.count_ones() > 1 { other } else { node };
            let span = end - start;
            self.plan.faults.push((start, Fault::Unplug { node, span }));
        }

        end
    }

    fn add_power_cut(&mut self, damaged: usize, at: Duration) -> Duration {
        let down = random_ms(self.rng, 500..20_000);
        let spread = Duration::from_millis(1_500);
        for node in indexes(self.plan.members()) {
            let restart_after = Some(down + spread.mul_f64(self.rng.random()));
            self.plan.faults.push((
                at,
                Fault::PowerCut {
                    node,
                    restart_after,
                },
            ));
        }

        match self.rng.random() {
            true => {
                self.plan.budget = FaultBudget::Beyond;
                self.damage_store(damaged, at, down + spread)
            }
            false => at + down + spread,
        }
    }

    fn add_sequence(&mut self, at: Duration) -> Duration {
        let has_bridge = self.plan.members().count_ones() > 2;
        let is_possible = |kind| match kind {
            FaultKind::Sequence | FaultKind::Restart | FaultKind::Store | FaultKind::PowerCut => {
                false
            }
            FaultKind::Bridged => has_bridge,
            _ => true,
        };
        let [first, second] = [(); 2].map(|()| super::draw(self.rng, is_possible));
        let next = self.add(first, at) + random_ms(self.rng, REPAIR_MS);
        self.add(second, next)
    }
}

/// Returns the nodes in a mask.
pub(super) fn indexes(nodes: u32) -> impl Iterator<Item = usize> {
    (0..32).filter(move |node| nodes >> node & 1 == 1)
}
