//! Decides when a member that is cut off steps aside, so that endpoints move to the others
//! (PROTOCOL.md rule 39).
//!
//! It counts *rounds*, in each of which enough members must reply to this one by echoing a
//! timestamp. If a round is overdue, the member *steps aside*: it reports that it is not ready, and
//! stops serving SIP. It returns when the round completes or, unless `minority = "wait"`, when the
//! others have had time to reconnect.
//!
//! The failure detector is not enough for this: its timeouts grow with the latency, and it does not
//! watch the links of a shard without calls.
//!
//! A member's *port is closed* if its host has refused a connection, so that its process has
//! probably stopped.
//!
//! The table in `context/mod.rs` defines `is_in_minority` and the related predicates.
//!
//! `sabotage.reverts(..)` is fault injection by tests, and is always false in a release.

use super::{ClusterContext, ClusterTimer, MemberShard};
use crate::sabotage::Revert;
use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A round is overdue at this check, a second after its first pings. Checks are counted instead of
/// time, so that a stall of this member counts only once.
const OVERDUE_CHECKS: u32 = 5;

/// Whether this member serves endpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Serving,
    /// The member has stepped aside.
    Aside,
    /// The member has stepped aside, and serves again without the majority since this time.
    Returned(Instant),
}

/// Whether a shard serves endpoints, and the round that decides it.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    /// The setting `minority = "wait"`.
    pub(crate) needs_majority: bool,
    /// An endpoint has reached this shard since it last returned.
    pub(crate) is_reached_by_endpoint: bool,
    phase: Phase,
    /// The members whose echoes have arrived in this round.
    echoed: Vec<MemberId>,
    /// The number of checks at which this round was incomplete.
    checks: u32,
}

impl Readiness {
    pub(crate) fn is_aside(&self) -> bool {
        self.phase == Phase::Aside
    }

    /// Returns whether this member has stepped aside, and no endpoint has returned to it.
    pub(crate) fn may_have_lost_endpoints(&self) -> bool {
        self.is_aside() || (self.returned_at().is_some() && !self.is_reached_by_endpoint)
    }

    /// Returns whether closed ports count for nothing. A firewall can report them too, so they must
    /// not end a wait for the majority.
    pub(super) fn distrusts_closed_ports(&self) -> bool {
        self.needs_majority && self.is_aside()
    }

    /// Returns since when this member serves again without the majority.
    pub(crate) fn returned_at(&self) -> Option<Instant> {
        match self.phase {
            Phase::Returned(at) => Some(at),
            Phase::Serving | Phase::Aside => None,
        }
    }

    /// Notes an echo. Returns whether it is the first of that member in this round.
    pub(crate) fn on_echo(&mut self, member: MemberId) -> bool {
        let is_first = !self.echoed.contains(&member);
        if is_first {
            self.echoed.push(member);
        }
        is_first
    }
}

impl<HeldOutput> ClusterContext<HeldOutput> {
    /// Runs the periodic check. Returns whether this member has just stepped aside.
    pub(crate) fn check_readiness(&mut self, now: Instant) -> bool {
        self.timers
            .set_unless_pending(now + CHECK_INTERVAL, ClusterTimer::Readiness);
        if self.try_complete_readiness_round(now) {
            return false;
        }

        self.readiness.checks = self.readiness.checks.saturating_add(1);
        self.ping_unanswered(now);
        if self.readiness.checks < OVERDUE_CHECKS {
            return false;
        }

        // The round is overdue. This member stays aside for as long as the others may reconnect,
        // and then returns without them, unless it is configured to wait for the majority.
        let was_aside = self.readiness.is_aside();
        let must_wait = self.readiness.needs_majority
            || (self.readiness.returned_at().is_none() && self.awaits_links(now));
        if must_wait {
            self.readiness.phase = Phase::Aside;
            self.initiative.step_aside();
        } else if was_aside {
            self.readiness.phase = Phase::Returned(now);
            self.readiness.is_reached_by_endpoint = false;
            self.initiative.end_step_aside(now);
        }
        must_wait && !was_aside
    }

    /// Returns whether this member waits for a majority, and has met no other since its start. It
    /// may have restarted while it was cut off, and cannot know the size of the cluster.
    pub(super) fn awaits_first_member(&self) -> bool {
        self.readiness.needs_majority && self.has_started_alone()
    }

    /// Steps aside without a round, because none of the addresses configured for joining has
    /// responded.
    pub(crate) fn start_without_seeds(&mut self) {
        if self.awaits_first_member() {
            self.readiness.phase = Phase::Aside;
            self.initiative.step_aside();
        }
    }

    /// Starts the next round, unless too many members have yet to echo. Returns whether it did.
    pub(crate) fn try_complete_readiness_round(&mut self, now: Instant) -> bool {
        if self.may_be_replaced() || self.awaits_first_member() {
            return false;
        }

        let was_aside = self.readiness.is_aside();
        self.readiness.phase = Phase::Serving;
        if was_aside {
            self.initiative.end_step_aside(now);
        }
        self.readiness.echoed.clear();
        self.readiness.checks = 0;
        true
    }

    /// Returns whether `member` has echoed in this round, or responds through a third member.
    fn has_echoed(&self, member: MemberId) -> bool {
        self.readiness.echoed.contains(&member)
            || self
                .paths
                .witnessed(member, &self.detector)
                .next()
                .is_some()
    }

    /// Returns whether the members without an echo may be serving the calls instead of this one.
    fn may_be_replaced(&self) -> bool {
        let total = self.majority.total();
        let is_replaceable = self.policy.copies > 1 || self.readiness.needs_majority;

        // A member of a cluster of two never steps aside, because the other is not more than half.
        // Nor does one whose calls have no replicas, because no member could continue them, unless
        // `minority = "wait"` is set.
        if total <= 2 || !is_replaceable || self.sabotage.reverts(Revert::ActsWhileCutOff) {
            return false;
        }

        let has_echoed = |member| self.has_echoed(member);
        let headcount = self.majority.count(&self.topology, has_echoed);
        if self.readiness.needs_majority {
            return !headcount.is_majority;
        }

        // Members that reach each other still replicate, and serve their calls without a pause.
        // This member steps aside only if it reaches none, and those whose port is not closed are a
        // majority without it.
        let is_closed = |member| self.majority.port_closed.contains(&member);
        let closed_and_me = self.majority.count(&self.topology, is_closed).responding;
        let others_running = total - closed_and_me;
        headcount.responding <= 1 && others_running * 2 > total
    }

    /// Returns whether it is too early to continue without the others: their links may still return
    /// (rule 36), the failure detector's timeouts for them have not expired yet, or it still allows
    /// them time after a stall or isolation of this member (rule 26).
    fn awaits_links(&mut self, now: Instant) -> bool {
        self.must_await_majority(now)
            || !self.initiative.lacks_strict_majority()
            || self.detector.is_in_grace_period()
    }

    /// Pings one shard of each member without an echo. If all replies fail together, the failure
    /// detector concludes that this member is the one that is cut off.
    fn ping_unanswered(&mut self, now: Instant) {
        let is_due = |cx: &Self, shard: MemberShard| {
            cx.is_counterpart(shard) && !cx.has_echoed(shard.member)
        };
        self.ping_if(is_due, now);
    }

    /// Returns whether `other` is the one shard of its member that this shard pings.
    fn is_counterpart(&self, other: MemberShard) -> bool {
        let count = self.topology.shards.get(&other.member).copied();
        self.effects.address(other).from_shard % count.unwrap_or(1).max(1) == other.shard
    }
}
