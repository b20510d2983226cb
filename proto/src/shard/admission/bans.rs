//! The ban list. Every shard of every member has a full copy, and the higher version of an entry
//! wins.
//!
//! An entry bans a network until a deadline. Members exchange the remaining time instead of that
//! deadline, because their clocks differ. Lifting a ban writes a higher version of its entry, which
//! stays as a tombstone until the ban would have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use callring_base::quota::{Ban, BanStatus, Net, Quotas};
use callring_base::time::{Duration, Instant, millis};

/// The list size above which no flood ban is added. The source is still throttled.
const FLOOD_BANS_MAX: usize = 4_096;
/// The list size above which no operator ban is added.
const BANS_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    version: u32,
    kind: BanStatus,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct BanList {
    entries: BTreeMap<Net, Entry>,
    /// The entries by their expiry, earliest first.
    expiries: BTreeSet<(Instant, Net)>,
    /// The prefix lengths used since the list was last empty. A lookup tries the address under
    /// each.
    prefix_lengths: BTreeSet<u8>,
}

impl BanList {
    fn expire(&mut self, now: Instant) {
        while let Some(&(until, net)) = self.expiries.first().filter(|(until, _)| *until <= now) {
            self.expiries.remove(&(until, net));
            self.entries.remove(&net);
            if self.entries.is_empty() {
                self.prefix_lengths.clear();
            }
        }
    }

    /// Returns the strongest reason for which `address` is banned, if any.
    pub(super) fn lookup(&mut self, address: IpAddr, now: Instant) -> Option<BanStatus> {
        self.expire(now);
        let nets = self
            .prefix_lengths
            .iter()
            .map(|bits| Net::around(address, *bits));
        nets.filter_map(|net| Some(self.entries.get(&net)?.kind))
            .filter(|kind| *kind != BanStatus::Lifted)
            .max()
    }

    /// Adds a local ban or lifts one, and returns the update to distribute. Returns `None` if the
    /// list is full or there is nothing to lift.
    pub(super) fn issue(
        &mut self,
        net: Net,
        kind: BanStatus,
        duration: Duration,
        now: Instant,
    ) -> Option<Ban> {
        self.expire(now);
        let existing = self.entries.get(&net);
        let duration = match kind {
            // The tombstone lasts until the ban would have ended. Until then, a member that has
            // missed the lifting could restore the ban.
            BanStatus::Lifted => existing
                .filter(|entry| entry.kind != kind)?
                .until
                .since(now),
            BanStatus::Flood | BanStatus::Operator => duration,
        };

        let version = existing.map_or(1, |entry| entry.version.saturating_add(1));
        let ban = Ban {
            net,
            version,
            status: kind,
            left_ms: millis(duration),
        };
        self.merge(ban, now).then_some(ban)
    }

    /// Merges an update. Returns whether it was applied.
    pub(super) fn merge(&mut self, ban: Ban, now: Instant) -> bool {
        self.expire(now);
        let net = ban.net;
        let version = ban.version;
        let kind = ban.status;

        let applies = match self.entries.get(&net) {
            Some(existing) => (existing.version, existing.kind) < (version, kind),
            None if kind == BanStatus::Flood => self.entries.len() < FLOOD_BANS_MAX,
            None => self.entries.len() < BANS_MAX,
        };
        if !applies {
            return false;
        }

        let until = now + Duration::from_millis(ban.left_ms.into()).min(Quotas::BAN_MAX);
        let entry = Entry {
            version,
            kind,
            until,
        };
        if let Some(old) = self.entries.insert(net, entry) {
            self.expiries.remove(&(old.until, net));
        }
        self.expiries.insert((until, net));
        self.prefix_lengths.insert(net.length());
        true
    }

    /// Returns all entries, including lifted bans.
    pub(super) fn all(&mut self, now: Instant) -> Vec<Ban> {
        self.expire(now);
        let ban = |(net, entry): (&Net, &Entry)| Ban {
            net: *net,
            version: entry.version,
            status: entry.kind,
            left_ms: millis(entry.until.since(now)),
        };
        self.entries.iter().map(ban).collect()
    }
}
