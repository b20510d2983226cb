//! Tracks per-source load in a fixed-size, set-associative table.
//!
//! A keyed hash selects the set, and a new source evicts the lightest entry. Spoofed sources
//! therefore cannot fill the table or displace a heavy source.
//!
//! A *source* is an IP address or, for IPv6, its network. Load is counted per *tick* of 50 ms, in
//! *work units* that estimate the cost of serving a message. No timer runs: an entry catches up
//! with the current tick whenever it is used.

use callring_base::map::{KeyedState, hash_untrusted};
use callring_base::quota::Net;

use super::reasons::is_overload;

/// The number of sets in the table.
const SETS: usize = 512;
/// The number of sources that one set holds.
const ENTRIES_PER_SET: usize = 4;
pub(super) const TICKS_PER_SECOND: u64 = 20;
/// Rejections per second that count as a flood, if few of the source's requests are served.
const REJECTED_MAX: u32 = 200;
/// Seconds for which a call's first messages occupy memory, whether or not it is answered.
const BYTES_DECAY_S: u64 = 32;

/// The class of a source, by address and certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum SourceClass {
    #[default]
    Unknown,
    Loopback,
    Peer(Box<str>),
}

impl SourceClass {
    pub(super) const fn is_peer(&self) -> bool {
        matches!(self, Self::Peer(_))
    }

    /// Returns the class's allowance, relative to that of an unknown source.
    pub(super) const fn weight(&self) -> u32 {
        match self {
            Self::Unknown => 1,
            Self::Loopback => 4,
            Self::Peer(_) => 16,
        }
    }
}

/// The work requested in the current and the previous tick.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    current: u32,
    previous: u32,
}

impl Load {
    pub(super) fn add(&mut self, work: u32) {
        self.current = self.current.saturating_add(work);
    }

    pub(super) fn per_tick(self) -> u32 {
        self.current.max(self.previous)
    }

    /// Decays the load gradually: a shard that did not run for some ticks has no evidence that the
    /// source stopped.
    fn decay(&mut self, ticks: u64) {
        let halvings = u32::try_from(ticks / 2).unwrap_or(u32::MAX);
        let peak = self.current.max(self.previous / 2);
        self.current = 0;
        self.previous = peak.checked_shr(halvings).unwrap_or(0);
    }
}

/// A source's counts for one second.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SecondCounts {
    pub(super) messages: u32,
    pub(super) out_of_dialog: u32,
    pub(super) rejected: u32,
    /// The part of `rejected` that is due to an overload.
    pub(super) shed: u32,
    pub(super) calls_started: u32,
    /// Whether one of its logins was accepted.
    pub(super) has_logged_in: bool,
    /// Rejections that were reported as trace events.
    pub(super) reported: u32,
}

impl SecondCounts {
    fn is_flood(self) -> bool {
        let accepted = self.out_of_dialog.saturating_sub(self.rejected);
        let served = accepted.max(self.calls_started);

        // A source that the node serves has only met its capacity, as in a rush of calls.
        let is_client = self.calls_started > 0 || self.has_logged_in;
        let excused = if is_client { self.shed } else { 0 };
        let rejected = self.rejected.saturating_sub(excused);
        rejected >= REJECTED_MAX && served <= rejected / 4
    }
}

/// The load and counts of one source.
#[derive(Clone, Debug, Default)]
pub(super) struct SourceEntry {
    pub(super) net: Net,
    pub(super) class: SourceClass,
    /// The tick up to which the loads and counts have been aged.
    tick: u64,
    pub(super) load: Load,
    /// The in-dialog part of `load`.
    pub(super) in_dialog: Load,
    /// The fractional throttling credit of each traffic class.
    pub(super) credit: [u32; 3],
    /// The counts of the running second.
    pub(super) current: SecondCounts,
    /// The counts of the second before it.
    pub(super) last: SecondCounts,
    /// Consecutive seconds of flooding.
    pub(super) flooding_seconds: u8,
    /// The estimated memory of its recent calls.
    pub(super) bytes: u64,
    /// The token bucket of its requests that a PBX's server authenticates, as a time in µs. Each
    /// request moves it forward by the interval that the allowed rate gives one request.
    pub(super) unverified_until_us: u64,
    /// The messages received since the entry was created.
    pub(super) messages: u64,
    /// The rejections since the entry was created.
    pub(super) rejected: u64,
}

impl SourceEntry {
    /// Counts a rejection with this counter label.
    pub(super) fn count_rejection(&mut self, label: &str) {
        if is_overload(label) {
            self.current.shed = self.current.shed.saturating_add(1);
        }
        self.current.rejected = self.current.rejected.saturating_add(1);
        self.rejected = self.rejected.saturating_add(1);
    }

    fn advance(&mut self, tick: u64) {
        if tick <= self.tick {
            return;
        }

        let ticks = tick - self.tick;
        let seconds = tick / TICKS_PER_SECOND - self.tick / TICKS_PER_SECOND;
        self.tick = tick;
        self.load.decay(ticks);
        self.in_dialog.decay(ticks);

        if seconds > 0 {
            let last = std::mem::take(&mut self.current);
            self.last = if seconds == 1 {
                last
            } else {
                SecondCounts::default()
            };
            self.flooding_seconds = if self.last.is_flood() {
                self.flooding_seconds.saturating_add(1)
            } else {
                0
            };
            // Each second releases one part in `BYTES_DECAY_S` of the memory estimate.
            self.bytes = self.bytes / BYTES_DECAY_S * BYTES_DECAY_S.saturating_sub(seconds);
        }
    }

    /// Returns the eviction weight. The lightest entry is evicted.
    pub(super) fn eviction_weight(&self) -> (u64, u64) {
        let recent = u64::from(self.current.messages) + u64::from(self.last.messages);
        let load = u64::from(self.load.per_tick());
        // 64 KiB of memory weigh as much as one message. The total only breaks ties.
        (recent + load + (self.bytes >> 16), self.messages)
    }
}

#[derive(Debug)]
pub(super) struct SourceTable {
    hasher: KeyedState,
    /// Allocated on first use.
    sets: Vec<Vec<SourceEntry>>,
}

impl SourceTable {
    pub(super) const fn new(hasher: KeyedState) -> Self {
        Self {
            hasher,
            sets: Vec::new(),
        }
    }

    fn set(&mut self, net: Net) -> &mut Vec<SourceEntry> {
        self.sets.resize_with(SETS, Vec::new);
        let hash = hash_untrusted(&net.bits(), &self.hasher) % SETS as u64;
        &mut self.sets[usize::try_from(hash).unwrap_or(0)]
    }

    /// Finds or inserts a source and advances it to `tick`. `classify` is evaluated once a second.
    pub(super) fn find_or_insert(
        &mut self,
        net: Net,
        tick: u64,
        classify: impl FnOnce() -> SourceClass,
    ) -> &mut SourceEntry {
        let set = self.set(net);
        let existing = set.iter().position(|entry| entry.net == net);
        if existing.is_none() {
            if set.len() == ENTRIES_PER_SET {
                for entry in set.iter_mut() {
                    entry.advance(tick);
                }
                let lightest = (0..ENTRIES_PER_SET).min_by_key(|at| set[*at].eviction_weight());
                set.swap_remove(lightest.unwrap_or(0));
            }
            set.push(SourceEntry {
                net,
                ..SourceEntry::default()
            });
        }

        let index = existing.unwrap_or(set.len() - 1);
        let entry = &mut set[index];
        entry.advance(tick);
        if entry.current.messages == 0 {
            entry.class = classify();
        }
        entry
    }

    /// Returns the source's entry, if it has one.
    pub(super) fn find(&mut self, net: Net) -> Option<&mut SourceEntry> {
        if self.sets.is_empty() {
            return None;
        }
        self.set(net).iter_mut().find(|entry| entry.net == net)
    }

    pub(super) fn all(&mut self, tick: u64) -> Vec<&SourceEntry> {
        for entry in self.sets.iter_mut().flatten() {
            entry.advance(tick);
        }
        self.sets.iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn forged_sources_neither_fill_the_table_nor_hide_a_heavy_one() {
        let mut table = SourceTable::new(KeyedState::new(1, 2));
        let net = |number| Net::source(Ipv4Addr::from_bits(number).into());
        let mut send = |number| {
            let entry = table.find_or_insert(net(number), 1, SourceClass::default);
            entry.current.messages += 1;
        };
        for number in 1..50_000 {
            send(number);
            if number % 100 == 1 {
                send(0);
            }
        }
        assert_eq!(table.all(1).len(), SETS * ENTRIES_PER_SET);
        assert_eq!(table.find(net(0)).unwrap().current.messages, 500);
    }
}
