//! Decides when a member that is cut off steps aside, so that endpoints move to the others
//! (PROTOCOL.md rule 39).
//!
//! It counts *rounds*, in each of which enough members must reply to this one by echoing a
//! timestamp. If a round is overdue, the member *steps aside*: it reports that it is not ready, and
//! stops serving SIP. It returns when the round completes. A member that does not need the majority
//! ([`MinorityPolicy`]) also returns when the others have had time to reconnect.
//!
//! The failure detector is not enough for this: its timeouts grow with the latency, and it does not
//! watch the links of a shard without calls.
//!
//! A member's *port is closed* if its host has refused a connection, so that its process has
//! probably stopped.
//!
//! The table in `context/mod.rs` defines `is_in_minority` and the related predicates.
//!
//! `sabotage.breaks(..)` is fault injection by tests, and is always false in a release.

use callring_base::ids::MemberId;
use callring_base::minority::MinorityPolicy;
use callring_base::time::{Duration, Instant};

use super::virtual_ip::{AddressReport, has_virtual_ip};
use super::{ClusterContext, ClusterTimer, MemberShard};
use crate::sabotage::Break;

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
    pub(crate) policy: MinorityPolicy,
    /// The last verdict of [`has_virtual_ip`].
    has_virtual_ip: bool,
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

    /// Returns whether this member serves only with the majority. A virtual IP needs none, because
    /// it does not return to a member that is cut off while the others can hold it.
    fn needs_majority(&self) -> bool {
        match self.policy {
            MinorityPolicy::Auto => !self.has_virtual_ip,
            MinorityPolicy::Serve => false,
            MinorityPolicy::Wait => true,
        }
    }

    /// Returns whether this member has stepped aside, and no endpoint has returned to it.
    pub(crate) fn may_have_lost_endpoints(&self) -> bool {
        self.is_aside() || (self.returned_at().is_some() && !self.is_reached_by_endpoint)
    }

    /// Returns whether closed ports count for nothing. A firewall can report them too, so they do
    /// not end the wait of `minority = "wait"`.
    pub(super) fn distrusts_closed_ports(&self) -> bool {
        self.policy == MinorityPolicy::Wait && self.is_aside()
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
        self.detect_virtual_ip();
        if self.try_complete_readiness_round(now) {
            return false;
        }

        self.readiness.checks = self.readiness.checks.saturating_add(1);
        self.ping_unanswered(now);
        if self.readiness.checks < OVERDUE_CHECKS && !self.awaits_former_members() {
            return false;
        }

        // The round is overdue. This member stays aside for as long as the others may reconnect,
        // and then returns without them, unless it needs the majority.
        let was_aside = self.readiness.is_aside();
        let must_wait = self.readiness.needs_majority()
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

    /// Updates whether this member is bound to a virtual IP.
    fn detect_virtual_ip(&mut self) {
        let view = self.view();
        let Some(me) = view.member(view.me) else {
            return;
        };

        let members = view
            .members()
            .iter()
            .filter(|info| info.id == me.id || self.majority.includes(info.id.node))
            .map(|info| AddressReport {
                shared_ips: &info.meta.shared_ips,
                is_current: info.id == me.id || self.readiness.echoed.contains(&info.id),
            });
        let awaited = view.awaited().iter().map(|member| AddressReport {
            shared_ips: &member.shared_ips,
            is_current: false,
        });

        let verdict = has_virtual_ip(&me.meta.shared_ips, &members.chain(awaited));
        if let Some(verdict) = verdict {
            self.readiness.has_virtual_ip = verdict;
        }
    }

    /// Returns whether this member has restarted, and needs members that it has not met since.
    fn awaits_former_members(&self) -> bool {
        self.readiness.needs_majority() && !self.view().awaited().is_empty()
    }

    /// Returns whether this member has `minority = "wait"`, and has met no other since its start.
    /// It may have restarted while it was cut off, and cannot know the size of the cluster.
    pub(super) fn awaits_first_member(&self) -> bool {
        self.readiness.policy == MinorityPolicy::Wait && self.has_started_alone()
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
        if self.may_be_replaced() || self.awaits_first_member() || self.awaits_former_members() {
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
        let is_replaceable = self.policy.copies > 1 || self.readiness.needs_majority();

        // A member of a cluster of two never steps aside, because the other is not more than half.
        // Nor does one whose calls have no replicas, because no member could continue them, unless
        // it needs the majority.
        if total <= 2 || !is_replaceable || self.sabotage.breaks(Break::ActsWhileCutOff) {
            return false;
        }

        let has_echoed = |member| self.has_echoed(member);
        let headcount = self.majority.count(&self.topology, has_echoed);
        if self.readiness.policy == MinorityPolicy::Wait {
            return !headcount.is_majority;
        }

        let is_closed = |member| self.majority.port_closed.contains(&member);
        let closed_and_me = self.majority.count(&self.topology, is_closed).responding;
        let others_running = total - closed_and_me;
        if self.readiness.needs_majority() {
            // The members that may be running decide, and two of them are a cluster of two.
            let running = others_running + 1;
            return running > 2 && headcount.responding * 2 <= running;
        }

        // Members that reach each other still replicate, and serve their calls without a pause.
        // This member steps aside only if it reaches none, and those whose port is not closed are a
        // majority without it.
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
