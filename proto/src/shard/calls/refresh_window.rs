//! Paces target refreshes by their responses (SIP.md S1.2). A target refresh is the re-INVITE or
//! UPDATE that gives a UA our new Contact.
//!
//! After a takeover, thousands of legs may need a refresh at once, many of them at the same trunk.
//! The number of unfinished refreshes is therefore limited per destination and per shard. A *slot*
//! is the permission for one of them. A refresh needs a slot of each kind, and keeps both until it
//! has finished, so a destination receives refreshes as fast as it responds.
//!
//! A refresh moves from `delayed` to its destination's `waiting` queue when its time has come, to
//! `admitted` when it has the destination's slot, and to `running` when it has the shard's too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use crate::shard::common::earliest;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_sip::effect::LegId;

/// The slots of one destination. The refreshes of two shards fit in a default socket buffer.
const DESTINATION_SLOTS: usize = 32;
/// The slots of a shard. They bound the delay that refreshes cause for other messages.
const SHARD_SLOTS: usize = 256;
/// While more than this many legs are queued and further ones are still becoming due, only an
/// eighth of the slots is used. A takeover is then in progress, and needs the processor more: its
/// remaining calls lack an owner or a replica.
const LONG_QUEUE_LEGS: usize = 4_096;
/// An unfinished refresh gives up its slots after this time, so that the queues always advance.
const SLOT_TIMEOUT: Duration = Duration::from_millis(250);

type CallLeg = (CallId, LegId);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuedRefresh {
    not_before: Instant,
    leg: CallLeg,
    destination: SocketAddr,
}

#[derive(Debug, Default)]
struct DestinationWindow {
    /// The slots that admitted and running refreshes hold.
    used: usize,
    waiting: VecDeque<QueuedRefresh>,
}

/// The target refreshes of one shard. `push` a leg, send its refresh when `pop_due` returns it, and
/// then call `release_finished` whenever its call has run.
#[derive(Debug, Default)]
pub(super) struct RefreshWindow {
    /// The `not_before` of each leg's latest entry. Its other entries are skipped.
    latest: BTreeMap<CallLeg, Instant>,
    /// The refreshes whose `not_before` has not been processed, earliest first.
    delayed: BTreeSet<QueuedRefresh>,
    destinations: BTreeMap<SocketAddr, DestinationWindow>,
    /// The refreshes that have a destination's slot, each with the time at which it was granted.
    admitted: VecDeque<(Instant, QueuedRefresh)>,
    /// The refreshes that have both slots, each with the time at which they expire.
    running: BTreeMap<CallLeg, (Instant, SocketAddr)>,
    /// The entries of `running` by their expiry.
    expiries: BTreeSet<(Instant, CallLeg)>,
    /// When a running refresh last freed its slots.
    last_release: Option<Instant>,
}

impl RefreshWindow {
    /// Queues a leg, in place of its earlier entry.
    pub(super) fn push(&mut self, leg: CallLeg, destination: SocketAddr, not_before: Instant) {
        self.latest.insert(leg, not_before);
        self.delayed.insert(QueuedRefresh {
            not_before,
            leg,
            destination,
        });
    }

    /// Returns whether the leg is waiting for its slots.
    pub(super) fn contains(&self, leg: CallLeg) -> bool {
        self.latest.contains_key(&leg)
    }

    /// Returns how many of `slots` may be used now.
    fn usable(&self, slots: usize) -> usize {
        let is_growing = self.latest.len() > LONG_QUEUE_LEGS && !self.delayed.is_empty();
        if is_growing { slots / 8 } else { slots }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        if self.delayed.is_empty() && self.destinations.is_empty() {
            return None;
        }

        let has_slot = self.running.len() < self.usable(SHARD_SLOTS);
        let admitted = if has_slot {
            self.admitted.front()
        } else {
            None
        };
        earliest([
            // The refresh is due only since a slot became free. The runtime would mistake an older
            // deadline for a stall of this process.
            admitted.and_then(|(at, _)| self.last_release.max(Some(*at))),
            self.delayed.first().map(|refresh| refresh.not_before),
            self.expiries.first().map(|(at, _)| *at),
        ])
    }

    /// Returns the next leg that may send its refresh.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<CallLeg> {
        while let Some(&(_, leg)) = self.expiries.first().filter(|(at, _)| *at <= now) {
            self.release(leg, now);
        }

        while let Some(&refresh) = self
            .delayed
            .first()
            .filter(|refresh| refresh.not_before <= now)
        {
            self.delayed.pop_first();
            let window = self.destinations.entry(refresh.destination).or_default();
            window.waiting.push_back(refresh);
            self.admit(refresh.destination, now);
        }

        while self.running.len() < self.usable(SHARD_SLOTS) {
            let (_, refresh) = self.admitted.pop_front()?;
            let leg = refresh.leg;
            let expiry = now + SLOT_TIMEOUT;
            // The leg has been queued again since, so this entry is outdated.
            if self.latest.get(&leg) != Some(&refresh.not_before) {
                self.release_destination(refresh.destination, now);
                continue;
            }

            self.latest.remove(&leg);
            self.release(leg, now);
            self.running.insert(leg, (expiry, refresh.destination));
            self.expiries.insert((expiry, leg));
            return Some(leg);
        }
        None
    }

    /// Releases the slots of those legs of a call whose refresh `is_finished`.
    pub(super) fn release_finished(
        &mut self,
        key: CallId,
        is_finished: impl Fn(LegId) -> bool,
        now: Instant,
    ) {
        while !self.running.is_empty() {
            let finished = self
                .running
                .range((key, LegId::default())..)
                .map(|(leg, _)| *leg)
                .take_while(|(call, _)| *call == key)
                .find(|(_, id)| is_finished(*id));
            let Some(leg) = finished else {
                return;
            };
            self.release(leg, now);
        }
    }

    /// Releases the leg's slots, if it has any.
    pub(super) fn release(&mut self, leg: CallLeg, now: Instant) {
        if let Some((expiry, destination)) = self.running.remove(&leg) {
            self.expiries.remove(&(expiry, leg));
            self.last_release = Some(now);
            self.release_destination(destination, now);
        }
    }

    fn release_destination(&mut self, destination: SocketAddr, now: Instant) {
        if let Some(window) = self.destinations.get_mut(&destination) {
            window.used -= 1;
        }
        self.admit(destination, now);
    }

    /// Gives the free slots of a destination to its waiting refreshes.
    fn admit(&mut self, destination: SocketAddr, now: Instant) {
        let slots = self.usable(DESTINATION_SLOTS);
        let Some(window) = self.destinations.get_mut(&destination) else {
            return;
        };

        while window.used < slots
            && let Some(next) = window.waiting.pop_front()
        {
            window.used += 1;
            self.admitted.push_back((now, next));
        }

        if window.used == 0 {
            self.destinations.remove(&destination);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::START;

    fn leg(nonce: u64) -> CallLeg {
        (CallId { position: 0, nonce }, LegId::default())
    }

    /// Queues one leg for each of these destination ports.
    fn window(ports: impl Iterator<Item = u16>) -> RefreshWindow {
        let mut window = RefreshWindow::default();
        for (port, nonce) in ports.zip(0..) {
            window.push(leg(nonce), ([192, 0, 2, 1], port).into(), START);
        }
        window
    }

    fn due(window: &mut RefreshWindow, now: Instant) -> Vec<CallLeg> {
        std::iter::from_fn(|| window.pop_due(now)).collect()
    }

    #[test]
    fn unresponsive_destination_delays_only_its_own_refreshes() {
        let mut window = window([1; 1_000].into_iter().chain([2]));
        assert_eq!(due(&mut window, START)[DESTINATION_SLOTS..], [leg(1_000)]);
        assert_eq!(window.next_deadline(), Some(START + SLOT_TIMEOUT));
        let mut sent = DESTINATION_SLOTS;
        while let Some(at) = window.next_deadline() {
            let count = due(&mut window, at).len();
            assert!(count <= DESTINATION_SLOTS);
            sent += count;
        }
        assert_eq!(sent, 1_000);
        assert!(window.latest.is_empty() && window.running.is_empty());
    }

    #[test]
    fn response_frees_a_slot_of_the_shard() {
        let mut window = window(1..1_000);
        assert_eq!(due(&mut window, START).len(), SHARD_SLOTS);
        let now = START + SLOT_TIMEOUT / 2;
        window.release_finished(leg(3).0, |_| false, now);
        window.release_finished(leg(4).0, |_| true, now);
        assert_eq!(window.next_deadline(), Some(now));
        assert_eq!(due(&mut window, now), [leg(256)]);
    }

    #[test]
    fn long_queue_gets_fewer_slots_until_it_stops_growing() {
        let (mut window, later) = (window([1; 5_000].into_iter()), START + SLOT_TIMEOUT);
        window.push(leg(5_000), ([192, 0, 2, 1], 1).into(), later);
        assert_eq!(due(&mut window, START).len(), DESTINATION_SLOTS / 8);
        assert_eq!(due(&mut window, later).len(), DESTINATION_SLOTS);
    }

    #[test]
    fn later_entry_replaces_the_earlier_one() {
        let (mut window, later) = (window(1..2), START + SLOT_TIMEOUT);
        window.push(leg(0), ([192, 0, 2, 1], 1).into(), later);
        assert_eq!(due(&mut window, START), []);
        assert_eq!(due(&mut window, later), [leg(0)]);
    }
}
