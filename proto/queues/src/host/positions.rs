//! Tells callers their positions.
//!
//! One departure changes the position of every later caller, and each update changes a call's
//! record. Updates therefore follow the time and not the departures, so that the cost of a
//! departure does not grow with the queue.

use callring_base::time::{Duration, Instant};

use super::Host;
use crate::ticket::{Position, TicketId};

/// The callers up to this position are told of a change at the host's next tick.
const FRONT: u32 = 20;
/// The shortest interval between two updates of any other caller.
const INTERVAL: Duration = Duration::from_secs(10);
/// The most updates of other callers in one queue at one tick.
const UPDATES_MAX: usize = 128;

impl Host {
    pub(super) fn tell(&mut self, id: TicketId, position: Position, now: Instant) {
        let entry = self.tickets.entries.get_mut(&id);
        let entry = entry.expect("a queue has only known tickets");
        entry.told = Some((position, now));
        entry.is_position_due = true;
        self.tickets.due.insert(id);
    }

    pub(super) fn update_positions(&mut self, now: Instant) {
        for name in self.queues.occupied() {
            let queue = self.queues.entry(&name);
            if !std::mem::take(&mut queue.has_untold_changes) {
                continue;
            }

            let mut updates = Vec::new();
            let mut has_more = false;
            for (position, rank) in (1..).zip(queue.callers.keys()) {
                let entry = &self.tickets.entries[&rank.id];
                let is_current = |(told, _): (Position, _)| {
                    told.position == position && (told.size == queue.size() || position > FRONT)
                };
                if entry.told.is_some_and(is_current) {
                    continue;
                }

                let is_due = entry.told.is_none_or(|(_, at)| now.since(at) >= INTERVAL);
                if position <= FRONT || (is_due && updates.len() < UPDATES_MAX) {
                    let caller = entry.caller().expect("a queue has only callers");
                    updates.push((rank.id, queue.position(position, caller, now)));
                } else {
                    has_more = true;
                }
            }

            queue.has_untold_changes = has_more;
            for (id, position) in updates {
                self.tell(id, position, now);
            }
        }
    }
}
