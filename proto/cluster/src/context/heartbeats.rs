//! Pings idle links, so that silence is detected before a request needs to know (PROTOCOL.md rule
//! 38).
//!
//! While nothing is overdue, any frame from a shard postpones its ping. One end of an idle link
//! therefore pings, and the other only replies. From the first overdue reply, every link is pinged.

use callring_base::time::{Duration, Instant};

use super::{ClusterContext, ClusterTimer, MemberShard};

/// The maximum number of background pings that one shard sends per second.
const PINGS_PER_SECOND: u32 = 40;
/// A shard whose frames keep arriving is still pinged at this interval, because only an echo keeps
/// acks valid (NAMES.md N9) and measures the round trip.
const ECHO_INTERVAL: Duration = Duration::from_secs(1);

const fn greatest_common_divisor(dividend: u16, divisor: u16) -> u16 {
    match divisor {
        0 => dividend,
        _ => greatest_common_divisor(divisor, dividend % divisor),
    }
}

/// Returns whether `at` is set, and less than `span` ago.
pub(crate) fn is_within(at: Option<Instant>, span: Duration, now: Instant) -> bool {
    at.is_some_and(|at| now.since(at) < span)
}

impl<HeldOutput> ClusterContext<HeldOutput> {
    /// Sends the pings that are due. A shard that has no calls (`is_empty`) and no unconfirmed
    /// release (a permission to drop a replica) depends on no other member, and sends none. The
    /// timer runs in any case, because its lateness reveals a stall.
    pub(crate) fn send_heartbeats(&mut self, is_empty: bool, now: Instant) {
        let interval = self.heartbeat_interval();
        self.sends_heartbeats = !is_empty || self.streams.releases.due(self.view()) > 0;

        if !self.sends_heartbeats {
            // Stamps still keep the clock estimates of the other members current. They need those
            // to add a record's time in transit to its age (rule 24).
            if self.streams.clocks.poll_idle_stamps(now) {
                self.links().send_stamps(now);
            }
        } else if self.detector.suspects_no_shard() && self.paths.is_empty() {
            // No shard is suspected, and none is being reached or sought through a third member.
            self.ping_quiet_links(interval, now);
        } else {
            self.ping_all_due(interval / 2, now);
        }

        self.settle_view();
        self.recount_majority(now);
        self.timers
            .set_unless_pending(now + interval, ClusterTimer::Heartbeats);
    }

    /// Returns the interval at which each of `count` shards can be pinged within the capped rate.
    pub(super) fn ping_interval(&self, count: usize) -> Duration {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let capped = Duration::from_secs(1) * count / PINGS_PER_SECOND;
        self.policy.silence.max(capped)
    }

    fn heartbeat_interval(&self) -> Duration {
        self.ping_interval(self.streams.linked().count())
    }

    /// Pings each linked shard for which `is_due` holds.
    pub(super) fn ping_if(&mut self, is_due: impl Fn(&Self, MemberShard) -> bool, now: Instant) {
        let due: Vec<MemberShard> = self
            .streams
            .linked()
            .map(|(shard, _)| shard)
            .filter(|shard| is_due(self, *shard))
            .collect();
        for shard in due {
            self.links().ping(shard, now);
        }
    }

    /// Pings each linked shard that has not been pinged within `period`.
    fn ping_all_due(&mut self, period: Duration, now: Instant) {
        let is_due = |cx: &Self, shard| !is_within(cx.detector.pinged_at(shard), period, now);
        self.ping_if(is_due, now);
    }

    /// Pings the shards that can have calls in common with this one, and have sent nothing lately.
    fn ping_quiet_links(&mut self, interval: Duration, now: Instant) {
        let is_due = |cx: &Self, shard| {
            let pinged = cx.detector.pinged_at(shard);
            let received = cx.detector.received_at(shard);
            let is_in_contact =
                is_within(received, interval * 3 / 2, now) && is_within(pinged, ECHO_INTERVAL, now);
            !is_within(pinged, interval / 2, now) && !is_in_contact && cx.shares_calls_with(shard)
        };
        self.ping_if(is_due, now);
    }

    /// Returns whether some call can belong both to this shard and to `other`. A call's position on
    /// the hash ring selects a shard modulo the member's number of shards, so the two indexes must
    /// be equal modulo the greatest common divisor of those numbers.
    pub(crate) fn shares_calls_with(&self, other: MemberShard) -> bool {
        let ours = self.topology.own_info().map_or(1, |info| info.meta.shards);
        let theirs = self.topology.shards.get(&other.member).copied();
        let divisor = greatest_common_divisor(ours.max(1), theirs.unwrap_or(1).max(1));
        self.effects.address(other).from_shard % divisor == other.shard % divisor
    }

    /// Pings every linked shard, within the capped rate. If all replies fail at once, this member
    /// is the one that is cut off (rule 26).
    pub(super) fn ping_linked(&mut self, now: Instant) {
        if self.sends_heartbeats {
            self.ping_all_due(self.heartbeat_interval(), now);
        }
    }

    /// Pings a shard whose reply to another member is overdue, because a takeover would need this
    /// member's own evidence (rule 11). The cap applies, because under load many are overdue.
    pub(super) fn ping_suspect(&mut self, shard: MemberShard, now: Instant) {
        let received_at = self.detector.received_at(shard);
        let has_just_responded = is_within(received_at, self.policy.silence / 4, now);
        if !self.sends_heartbeats || has_just_responded {
            return;
        }

        let pinged_at = self.detector.pinged_at(shard);
        if !is_within(pinged_at, self.heartbeat_interval(), now) {
            self.links().ping(shard, now);
        }
    }
}
