//! A member that drains closes the connections of phones, which find the others then (FLOWS.md F7):
//! at a pace that those bear, and each when nothing is open on it, for there are phones that end a
//! call whose request breaks off. Who has no call goes first.
//!
//! [`Parting`] says how many, and when. May touch the list of connections and what is open on them.

use std::collections::BTreeSet;

use super::{Stay, Streams, Unsaid, told};
use callring_base::flow::Flow;
use callring_base::time::{Duration, Instant};

/// A connection that is closed, and the calls whose owners are to know.
pub(in crate::shard) type Parted = (Flow, Vec<Unsaid>);

/// Whoever leads phones to members, a balancer or a virtual address, has noticed by then that this
/// one takes no more. Before that they would come back here.
const NOTICED: Duration = Duration::from_secs(5);
/// So often at most some are closed: to find those that are quiet goes through all.
const STEP: Duration = Duration::from_millis(100);

/// Whether connections are being closed, and how fast.
#[derive(Debug)]
pub(super) struct Parting {
    /// In a second.
    rate: u32,
    /// When the next ones are; none: they stay.
    due: Option<Instant>,
}

impl Parting {
    pub(super) fn new(rate: u32) -> Self {
        let rate = rate.max(1);
        Self { rate, due: None }
    }

    pub(super) fn is_begun(&self) -> bool {
        self.due.is_some()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn begin(&mut self, now: Instant) {
        self.due.get_or_insert(now + NOTICED);
    }

    pub(super) fn stop(&mut self) {
        self.due = None;
    }

    /// How many may go now.
    pub(super) fn take_due(&mut self, now: Instant) -> usize {
        if self.due.is_none_or(|due| due > now) {
            return 0;
        }
        let step = STEP.max(Duration::from_secs(1) / self.rate);
        self.due = Some(now + step);
        let count = step.as_millis() * u128::from(self.rate) / 1_000;
        usize::try_from(count).unwrap_or(usize::MAX).max(1)
    }
}

impl Streams {
    /// Phones are to find the other members, or not any more.
    pub(in crate::shard) fn part(&mut self, leaves: bool, now: Instant) {
        if leaves == self.parting.is_begun() {
            return;
        }
        let (before, after) = if leaves {
            self.parting.begin(now);
            (Stay::Stays, Stay::Leaves)
        } else {
            self.parting.stop();
            (Stay::Leaves, Stay::Stays)
        };
        let phones = self.open.values_mut().filter(|line| line.flow.is_some());
        for line in phones.filter(|line| line.stay == before) {
            line.stay = after;
        }
    }

    /// Connections of phones that are to go and have not ended yet, for a BYE may cross our
    /// closing; while the member does not drain, all.
    pub(in crate::shard) fn left(&self) -> usize {
        let drains = self.parting.is_begun();
        let phones = self.open.values().filter(|line| line.flow.is_some());
        phones
            .filter(|line| (line.stay != Stay::Stays) == drains)
            .count()
    }

    /// Those whose time has come.
    pub(in crate::shard) fn take_parted(&mut self, now: Instant) -> Vec<Parted> {
        let count = self.parting.take_due(now);
        if count == 0 {
            return Vec::new();
        }
        let open = self.exchanges.values().filter(|one| one.is_open());
        let busy: BTreeSet<u64> = open.filter_map(|one| Some(one.flow.id()?.number)).collect();
        let leave = self
            .open
            .iter()
            .filter(|(number, line)| line.stay == Stay::Leaves && !busy.contains(number));
        let mut quiet: Vec<(bool, u64)> = leave
            .map(|(number, line)| (!line.calls.is_empty(), *number))
            .collect();
        quiet.sort_unstable();
        let first = quiet.into_iter().take(count);
        first.filter_map(|(_, number)| self.close(number)).collect()
    }

    /// A phone that had registered by this connection has done so by another. It is closed if
    /// nobody is left there (F3.2).
    pub(in crate::shard) fn take_left(&mut self, flow: &Flow) -> Option<Parted> {
        let number = flow.id()?.number;
        let left = self.open.get_mut(&number)?.is_left();
        left.then(|| self.close(number))?
    }

    fn close(&mut self, number: u64) -> Option<Parted> {
        let line = self.open.get_mut(&number)?;
        let flow = line.flow.clone()?;
        line.stay = Stay::Closed;
        Some((flow, told(std::mem::take(&mut line.calls))))
    }
}
