//! The event queue of a simulation in virtual time.

use std::collections::BTreeMap;

use callring_proto::base::time::Instant;

/// Events in the order of their times. Events with the same time keep the order of their insertion.
pub(crate) struct EventQueue<E> {
    events: BTreeMap<(Instant, u64), E>,
    /// The number of events inserted so far.
    serial: u64,
}

impl<E> EventQueue<E> {
    pub(crate) fn new() -> Self {
        let events = BTreeMap::new();
        Self { events, serial: 0 }
    }

    pub(crate) fn push(&mut self, at: Instant, event: E) {
        self.serial += 1;
        self.events.insert((at, self.serial), event);
    }

    /// Removes the next event, unless it is later than `end`.
    pub(crate) fn pop_until(&mut self, end: Instant) -> Option<(Instant, E)> {
        let next = self.events.first_entry()?;
        let (at, _) = *next.key();
        (at <= end).then(|| (at, next.remove()))
    }
}
