//! Pings idle links, so that silence is detected before a request needs to know (PROTOCOL.md rule
//! 38).
//!
//! While nothing is overdue, any frame from a shard postpones its ping. One end of an idle link
//! therefore pings, and the other only replies. From the first overdue reply, every link is pinged.

use super::{ClusterContext, ClusterTimer, MemberShard};
use callring_base::time::{Duration, Instant};

/// The maximum number of background pings that one shard sends per second.
pub(super) const PINGS_PER_SECOND: u32 = 40;
/// A shard whose frames keep arriving is still pinged at this interval, because only an echo keeps
/// acks valid (NAMES.md N9) and measures the round trip.
const ECHO_INTERVAL: Duration = Duration::from_secs(1);

const fn greatest_common_divisor(one: u16, other: u16) -> u16 {
    match other {
        0 => one,
        _ => greatest_common_divisor(other, one % other),
    }
}

impl<H> ClusterContext<H> {
    /// Sends the pings that are due. A shard that `is_empty` and has no release pending sends none.
    /// The timer runs in any case, because its lateness reveals a stall.
    pub(crate) fn send_heartbeats(&mut self, is_empty: bool, now: Instant) {
        let interval = self.heartbeat_interval();
        self.sends_heartbeats = !is_empty || self.streams.releases.due(self.view()) > 0;
        if !self.sends_heartbeats {
            if self.streams.clocks.take_idle_turn(now) {
                self.links().send_stamps(now);
            }
        } else if self.detector.is_calm() && self.paths.is_empty() {
            self.ping_quiet(interval, now);
        } else {
            self.links().ping_idle(interval / 2, now);
        }
        self.settle_view();
        self.update_initiative(now);
        self.timers.arm(now + interval, ClusterTimer::Pings);
    }

    /// The rate of pings is capped, so their interval grows with the number of links.
    fn heartbeat_interval(&self) -> Duration {
        let count = u32::try_from(self.streams.linked().count()).unwrap_or(u32::MAX);
        let capped = Duration::from_secs(1) * count / PINGS_PER_SECOND;
        self.policy.silence.max(capped)
    }

    /// Pings the shards that can have calls in common with this one, and have sent nothing lately.
    fn ping_quiet(&mut self, interval: Duration, now: Instant) {
        let quiet = interval * 3 / 2;
        let is_due = |shard: &MemberShard| {
            let is_old = |at: Option<Instant>, age| at.is_none_or(|at| now.since(at) >= age);
            let pinged = self.detector.pinged(*shard);
            is_old(pinged, interval / 2)
                && (is_old(self.detector.received(*shard), quiet) || is_old(pinged, ECHO_INTERVAL))
                && self.shares_calls_with(*shard)
        };
        let linked = self.streams.linked().map(|(shard, _)| shard);
        for shard in Vec::from_iter(linked.filter(is_due)) {
            self.links().ping(shard, now);
        }
    }

    /// Returns whether some ring position maps both to this shard and to `other`.
    fn shares_calls_with(&self, other: MemberShard) -> bool {
        let ours = self.topology.own_info().map_or(1, |info| info.meta.shards);
        let theirs = self.topology.shards.get(&other.member).copied();
        let divisor = greatest_common_divisor(ours.max(1), theirs.unwrap_or(1).max(1));
        self.effects.address(other).from_shard % divisor == other.shard % divisor
    }

    /// Pings every linked shard, within the capped rate. If all replies fail at once, this member
    /// is the one that is cut off (rule 26).
    pub(super) fn ping_linked(&mut self, now: Instant) {
        if self.sends_heartbeats {
            let period = self.heartbeat_interval();
            self.links().ping_idle(period, now);
        }
    }

    /// Pings a shard whose reply to another member is overdue, because a takeover would need this
    /// member's own evidence (rule 11). The cap applies, because under load many are overdue.
    pub(super) fn ping_suspect(&mut self, shard: MemberShard, now: Instant) {
        let is_within = |at: Option<Instant>, span| at.is_some_and(|at| now.since(at) < span);
        if self.sends_heartbeats
            && !is_within(self.detector.received(shard), self.policy.silence / 4)
            && !is_within(self.detector.pinged(shard), self.heartbeat_interval())
        {
            self.links().ping(shard, now);
        }
    }
}
