//! Tells callers their positions.
//!
//! One departure changes the position of every later caller, and each update changes a call's
//! record. Updates therefore follow the time and not the departures, and their rate is limited, so
//! that the cost of a departure does not grow with the queue.

use std::collections::BinaryHeap;

use callring_base::time::{Duration, Instant};

use super::Host;
use crate::ticket::{Position, TicketId};

/// The callers up to this position are told of a change at the host's next tick.
const FRONT: u32 = 20;
/// The shortest interval between two updates of any other caller.
const INTERVAL: Duration = Duration::from_secs(10);
/// The most updates of those callers in one queue at one tick. It suffices for about 500 callers.
const UPDATES_MAX: usize = 12;
/// The same for the callers whose last position is unknown, because the host or their owner is new.
const FIRST_UPDATES_MAX: usize = 128;

/// Returns how wrong the position is that a caller has been told, in millionths of its position.
fn relative_error(told: u32, position: u32) -> u64 {
    u64::from(told.abs_diff(position)) * 1_000_000 / u64::from(position)
}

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
            let mut outdated = Vec::new();
            let mut changed = 0;
            for (position, rank) in (1..).zip(queue.callers.keys()) {
                let entry = &self.tickets.entries[&rank.id];
                let is_current = |(told, _): (Position, _)| {
                    told.position == position && (told.size == queue.size() || position > FRONT)
                };
                if entry.told.is_some_and(is_current) {
                    continue;
                }

                changed += 1;
                match entry.told {
                    _ if position <= FRONT => updates.push((rank.id, position)),
                    None if updates.len() < FIRST_UPDATES_MAX => updates.push((rank.id, position)),
                    Some((told, at)) if now.since(at) >= INTERVAL => {
                        outdated.push((relative_error(told.position, position), position, rank.id));
                    }
                    _ => {}
                }
            }

            let mut outdated = BinaryHeap::from(outdated);
            let worst = std::iter::from_fn(|| outdated.pop()).take(UPDATES_MAX);
            updates.extend(worst.map(|(_, position, id)| (id, position)));
            queue.has_untold_changes = changed > updates.len();

            for (id, position) in updates {
                let caller = self.tickets.entries[&id].caller();
                let caller = caller.expect("a queue has only callers");
                let position = self.queues.entry(&name).position(position, caller, now);
                self.tell(id, position, now);
            }
        }
    }
}
