//! Rebalances ownership: overloaded members hand calls over to a new or returning member once it
//! has their replicas (PROTOCOL.md rule 16).
//!
//! How many calls move follows from the loads that the members advertise, once per change of the
//! ring. Small differences are ignored, so that calls do not keep moving.
//!
//! The job waits for the replicas to move, counts the calls that can be handed over, and derives a
//! quota for each member that lacks calls. It then requests handovers in rounds until it has tried
//! every such call.
//!
//! `sabotage.breaks(..)` is fault injection by tests, and is always false in a release.

use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

use super::MaintenanceHandler;
use super::ring_cursor::{RingCursor, STEP_INTERVAL};
use crate::context::ClusterTimer;
use crate::owner::OwnedCall;
use crate::sabotage::Break;
use crate::view::{AppSupport, MemberInfo, View};

/// The delay after replicas were rebalanced, so that they have arrived and the loads are current.
const START_DELAY: Duration = Duration::from_secs(2);
/// The handovers requested per round. With `ROUND_INTERVAL` that is 1,600 a second.
const HANDOVERS_PER_ROUND: usize = 16;
const ROUND_INTERVAL: Duration = Duration::from_millis(10);
/// A member with fewer calls than this above its fair share keeps them.
const SURPLUS_MIN: u64 = 16;

/// The progress of rebalancing ownership.
#[derive(Debug, Default)]
pub(super) struct OwnerRebalance {
    /// How many of the calls owned here each member is to get.
    quotas: Vec<(MemberId, u64)>,
    cursor: RingCursor,
    /// The movable calls are still being counted.
    counting: bool,
    /// The earliest start.
    not_before: Option<Instant>,
}

/// The fraction `calls / total` of a member's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fraction {
    calls: u64,
    total: u64,
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Schedules ownership to be rebalanced, after the replicas have been.
    pub(super) fn plan_owner_rebalance(&mut self, now: Instant) {
        self.jobs.owner_rebalance.not_before = Some(now + START_DELAY);
        self.jobs.owner_rebalance.cursor.stop();
        self.cx
            .timers
            .set_unless_pending(now + START_DELAY, ClusterTimer::RebalanceOwners);
    }

    /// Cancels the plan because the ring has changed again.
    pub(super) fn cancel_owner_rebalance(&mut self) {
        self.jobs.owner_rebalance.not_before = None;
        self.jobs.owner_rebalance.cursor.stop();
    }

    /// Hands a bounded number of calls over to members that own less than their share.
    pub(crate) fn rebalance_owners_some(&mut self, now: Instant) {
        if let Some(not_before) = self.jobs.owner_rebalance.not_before {
            if now < not_before {
                return self
                    .cx
                    .timers
                    .set_unless_pending(not_before, ClusterTimer::RebalanceOwners);
            }
            self.jobs.owner_rebalance.not_before = None;
            if handover_shares(self.cx.view(), self.cx.me()).is_empty() {
                return;
            }
            self.jobs.owner_rebalance.cursor.begin();
            self.jobs.owner_rebalance.counting = true;
        }

        if self.jobs.owner_rebalance.counting {
            self.count_movable();
        }
        // The count takes several steps if the shard has many records.
        if self.jobs.owner_rebalance.counting {
            self.cx
                .timers
                .set_unless_pending(now + STEP_INTERVAL, ClusterTimer::RebalanceOwners);
            return;
        }

        let mut requested = 0;
        while requested < HANDOVERS_PER_ROUND
            && let Some(key) = self.jobs.owner_rebalance.cursor.pop()
        {
            requested += usize::from(self.try_hand_over(key, now));
        }

        if !self.jobs.owner_rebalance.cursor.is_over() {
            self.cx
                .timers
                .set_unless_pending(now + ROUND_INTERVAL, ClusterTimer::RebalanceOwners);
        }
    }

    /// Continues to count the movable calls. Once all are counted, sets each member's quota and
    /// clears `counting`.
    fn count_movable(&mut self) {
        let is_movable = |owned: &OwnedCall<HeldOutput>| {
            let record = owned.record();
            owned.is_quiescent() && !record.has_ended() && !record.key.is_name()
        };
        let cursor = &mut self.jobs.owner_rebalance.cursor;
        cursor.scan_owned(self.records, usize::MAX, is_movable);
        if !cursor.has_seen_all() {
            return;
        }

        // The load is that of the whole node, and this is one of its shards.
        let movable = cursor.found() as u64;
        let parts = handover_shares(self.cx.view(), self.cx.me());
        let share = |part: Fraction| movable.saturating_mul(part.calls) / part.total.max(1);
        self.jobs.owner_rebalance.quotas = parts
            .into_iter()
            .map(|(to, part)| (to, share(part)))
            .collect();
        self.jobs.owner_rebalance.counting = false;
    }

    /// Requests a handover if one of the call's replicas has quota left. Returns whether it did.
    fn try_hand_over(&mut self, key: CallId, now: Instant) -> bool {
        let may_act = self.cx.may_act(key, now) || self.cx.breaks(Break::ActsWhileCutOff);
        let Some(owned) = self.records.owned_mut(key) else {
            return false;
        };
        if !may_act || !owned.is_quiescent() || owned.is_busy() {
            return false;
        }

        let may_take = |member: MemberId| {
            // The call need not move, so it goes only to a member that is known to read it.
            let is_reader = !owned.is_selective(self.cx)
                || owned.support(self.cx, member) == AppSupport::Supported;
            owned.record().members.contains(&member) && !self.cx.is_absent(member, key) && is_reader
        };
        let successor = self
            .jobs
            .owner_rebalance
            .quotas
            .iter_mut()
            .find(|(member, quota)| *quota > 0 && may_take(*member));
        let Some((member, quota)) = successor else {
            return false;
        };

        *quota -= 1;
        owned.request_handover(self.cx, *member, now);
        true
    }
}

/// Returns the fraction of its calls that `me` should hand to each member, to make shares follow
/// weights. Only a member that lacks over a quarter of its share gets any, because loads are not
/// advertised more precisely.
fn handover_shares(view: &View, me: MemberId) -> Vec<(MemberId, Fraction)> {
    // A member whose admission weight is 0 is a standby.
    let members: Vec<&MemberInfo> = view
        .live()
        .filter(|info| info.takes_calls() && info.meta.weight > 0 && info.meta.admission_weight > 0)
        .collect();

    let load = |info: &MemberInfo| u64::from(info.meta.load);
    let total_weight: u64 = members.iter().map(|info| u64::from(info.meta.weight)).sum();
    let total_load: u64 = members.iter().map(|info| load(info)).sum();
    let fair_share =
        |info: &MemberInfo| total_load * u64::from(info.meta.weight) / total_weight.max(1);
    let surplus = |info: &MemberInfo| {
        let surplus = load(info).saturating_sub(fair_share(info));
        if surplus >= SURPLUS_MIN { surplus } else { 0 }
    };
    let deficit = |info: &MemberInfo| {
        let deficit = fair_share(info).saturating_sub(load(info));
        if deficit * 4 > fair_share(info) {
            deficit
        } else {
            0
        }
    };

    let Some(own) = members.iter().find(|info| info.id == me) else {
        return Vec::new();
    };
    let total_surplus: u64 = members.iter().map(|info| surplus(info)).sum();
    let total_deficit: u64 = members.iter().map(|info| deficit(info)).sum();
    if surplus(own) == 0 || total_deficit == 0 {
        return Vec::new();
    }

    // Give the whole surplus if that much is lacking, and otherwise a proportional part.
    let given = surplus(own) * total_deficit.min(total_surplus) / total_surplus;
    members
        .iter()
        .filter(|info| deficit(info) > 0)
        .map(|info| {
            let part = Fraction {
                calls: given * deficit(info) / total_deficit,
                total: load(own),
            };
            (info.id, part)
        })
        .collect()
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::test_fixtures::{alive, member_id};
    use crate::view::{Metadata, Role};

    /// Returns what the first member hands to the others, given each one's load, weight, role and
    /// drain state.
    fn given(members: &[(u32, u16, Role, bool)]) -> Vec<(u64, u64)> {
        let info = |(&(load, weight, role, draining), node)| {
            let meta = Metadata {
                load,
                weight,
                role,
                draining,
                ..Metadata::default()
            };
            alive(member_id(node), meta)
        };
        let infos = members.iter().zip(1..).map(info);
        let view = View::new(1, member_id(1), infos.collect());
        let parts = handover_shares(&view, view.me).into_iter();
        parts.map(|(to, part)| (to.node.0, part.calls)).collect()
    }

    /// Shares follow weights, and small differences are ignored.
    #[test]
    fn shares_are_evened_out() {
        let member = |load| (load, 100, Role::Member, false);
        type Members<'a> = &'a [(u32, u16, Role, bool)];
        let cases: &[(Members<'_>, &[(u64, u64)])] = &[
            (&[member(300), member(300), member(0)], &[(3, 100)]),
            (&[member(600), member(0), member(0)], &[(2, 200), (3, 200)]),
            // Another member gives too, and the total surplus matches the deficit.
            (&[member(900), member(500), member(100)], &[(3, 400)]),
            // A member below its share gives nothing.
            (&[member(0), member(600), member(600)], &[]),
            // Too small to act on: a few calls, or within a quarter.
            (&[member(20), member(0)], &[]),
            (&[member(1_200), member(1_000), member(800)], &[]),
            // A heavier member's share is larger.
            (&[member(300), (300, 400, Role::Member, false)], &[(2, 180)]),
            // Edges and draining members take no calls.
            (
                &[
                    member(300),
                    (0, 100, Role::Edge, false),
                    (0, 100, Role::Member, true),
                ],
                &[],
            ),
        ];
        for (members, expected) in cases {
            assert_eq!(given(members), *expected, "{members:?}");
        }
    }
}
