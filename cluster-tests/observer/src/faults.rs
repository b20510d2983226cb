//! The timeline of injected faults, with queries by time.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use crate::event::Fault;

/// The time without a fault after which endpoints, the list of calls and the status must agree.
pub const RECOVERY_TIME: Duration = Duration::from_secs(40);
/// The time after the end of a fault in which members reconnect and merge their calls.
pub const MERGE_TIME: Duration = Duration::from_secs(10);
/// The time after the end of a partition in which its sides reconnect.
pub(crate) const RECONNECT_TIME: Duration = Duration::from_secs(2);
/// The time after which the status must report a fault.
pub const DETECTION_TIME: Duration = Duration::from_secs(20);
/// A request can be overtaken for this long on its way through another node. Then it is
/// retransmitted.
pub(crate) const FABRIC_DELAY: Duration = Duration::from_millis(500);
/// The default number of copies of a call.
const COPIES: usize = 3;

/// One fault and its duration.
#[derive(Debug)]
pub(crate) struct Period {
    pub(crate) fault: Fault,
    pub(crate) began: Duration,
    /// `Duration::MAX` while the fault is active.
    pub(crate) ended: Duration,
    /// The nodes that exchanged a message with some endpoint meanwhile.
    pub(crate) reached: BTreeSet<usize>,
    /// The index of the oldest fault that was active when this one began, which may be itself.
    oldest_active: usize,
}

impl Period {
    /// The time by which the nodes have reconnected. Until then, they cannot know of the heal.
    pub(crate) const fn reconnected(&self) -> Duration {
        self.ended.saturating_add(RECONNECT_TIME)
    }

    /// The side of a partition that `node` is on.
    pub(crate) fn side_of(&self, node: usize) -> Option<usize> {
        let Fault::Split(sides) = &self.fault else {
            return None;
        };
        sides.iter().position(|side| side.contains(&node))
    }

    /// Whether `node` is on a side of a partition with half of the nodes or fewer.
    pub(crate) fn cuts_off(&self, node: usize) -> bool {
        let (Fault::Split(sides), Some(side)) = (&self.fault, self.side_of(node)) else {
            return false;
        };
        2 * sides[side].len() <= sides.iter().map(Vec::len).sum()
    }

    /// Whether `node` is separated from enough nodes to hold all copies of a call.
    pub(crate) fn may_separate_from_all_copies(&self, node: usize) -> bool {
        let Fault::Split(sides) = &self.fault else {
            return false;
        };
        let others = sides.iter().filter(|side| !side.contains(&node));
        others.map(Vec::len).sum::<usize>() >= COPIES
    }
}

/// All faults in the order in which they began.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    periods: Vec<Period>,
    /// The index in `periods` of each active fault, by its ID.
    active: HashMap<u64, usize>,
}

impl Faults {
    pub(crate) fn begin(&mut self, at: Duration, id: u64, fault: Fault) {
        self.end(at, id);

        let index = self.periods.len();
        self.active.insert(id, index);
        self.periods.push(Period {
            fault,
            began: at,
            ended: Duration::MAX,
            reached: BTreeSet::new(),
            oldest_active: self.active.values().copied().min().unwrap_or(index),
        });
    }

    pub(crate) fn end(&mut self, at: Duration, id: u64) {
        if let Some(index) = self.active.remove(&id) {
            self.periods[index].ended = at;
        }
    }

    /// Notes that `node` has exchanged a message with an endpoint.
    pub(crate) fn on_contact(&mut self, node: usize) {
        for index in self.active.values() {
            self.periods[*index].reached.insert(node);
        }
    }

    /// The faults that were active at any time from `from` to `to`.
    pub(crate) fn during(&self, from: Duration, to: Duration) -> impl Iterator<Item = &Period> {
        let earlier = self.periods.partition_point(|period| period.began < from);
        let last = earlier.checked_sub(1).map(|index| &self.periods[index]);
        let first = last.map_or(0, |period| period.oldest_active);

        self.periods[first..]
            .iter()
            .take_while(move |period| period.began <= to)
            .filter(move |period| period.ended >= from)
    }

    /// Like [`Faults::during`], but a fault lasts until [`MERGE_TIME`] after its end.
    pub(crate) fn affecting(&self, from: Duration, to: Duration) -> impl Iterator<Item = &Period> {
        self.during(from.saturating_sub(MERGE_TIME), to)
    }

    /// Whether [`RECOVERY_TIME`] passed without a fault between `from` and `to`.
    pub(crate) fn recovered_between(&self, from: Duration, to: Duration) -> bool {
        let mut calm_since = from;
        for period in self.during(from, to) {
            if period.began.saturating_sub(calm_since) >= RECOVERY_TIME {
                return true;
            }
            calm_since = calm_since.max(period.ended);
        }
        to.saturating_sub(calm_since) >= RECOVERY_TIME
    }

    /// Whether no fault was active in the [`RECOVERY_TIME`] before `at`.
    pub(crate) fn is_calm(&self, at: Duration) -> bool {
        self.during(at.saturating_sub(RECOVERY_TIME), at)
            .all(|period| at.saturating_sub(period.ended) >= RECOVERY_TIME)
    }
}
