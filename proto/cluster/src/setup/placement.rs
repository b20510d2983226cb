//! Placement of new calls, and resubmission of requests whose member fails (SIP.md S3.6).
//!
//! A call is placed if it arrives at a node that accepts none (an edge, or a draining or standby
//! member) or if it has a placement constraint. Placement is weighted rendezvous hashing with
//! bounded load. It depends only on the position and the view, so two edges agree without
//! coordination, and a retransmission or CANCEL reaches the same member through either.
//! Reservations resolve temporary disagreement.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;

use bytes::Bytes;
use siphasher::sip::SipHasher13;

use super::SetupHandler;
use super::transaction_lookup::key_at;
use crate::context::{ClusterContext, MemberShard};
use crate::effect::Effect;
use crate::message_queue::RoutedMessage;
use crate::view::MemberInfo;
use crate::wire::{Frame, RelayPayload, Submit};
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId, NodeId};
use callring_base::limits::RESUBMITTABLE_MAX;
use callring_base::map::{KeyedState, Map};
use callring_base::time::{Duration, Instant};

/// The percentage by which a member may exceed its share of all calls.
const SLACK_PERCENT: u64 = 25;
/// Additional slack in calls, because advertised loads are slightly out of date.
const SLACK_CALLS: u64 = 32;
/// How long a request is kept: longer than an INVITE may ring (Timer C, RFC 3261 16.6).
const KEEP: Duration = Duration::from_mins(4);
/// How long an unanswered request may be resubmitted. It may have been answered through another
/// ingress, and its reservation shows that only for 64*T1 from its first arrival anywhere. A caller
/// that rings for longer gets the fallback response from the arbiters (SIP.md S3.3).
const RESUBMIT_WITHIN: Duration = Duration::from_secs(24);
/// The maximum number of requests resubmitted per tick.
const RESUBMITS_PER_TICK: usize = 256;

/// A forwarded request that has no final response yet.
#[derive(Debug)]
pub(crate) struct KeptRequest {
    pub(super) to: MemberShard,
    /// The call that it was routed to, or `None` if it was submitted to start a new call.
    key: Option<CallId>,
    position: u64,
    /// The label that the serving member must have.
    label: Option<Box<str>>,
    flow: Flow,
    bytes: Bytes,
    pub(super) since: Instant,
    number: u64,
}

/// Requests that were forwarded to other members, by transaction.
#[derive(Debug)]
pub(crate) struct KeptRequests {
    all: Map<u128, KeptRequest>,
    members: BTreeMap<MemberShard, BTreeSet<u128>>,
    /// Oldest first.
    order: BTreeMap<u64, u128>,
    next: u64,
    to_resubmit: BTreeSet<u128>,
}

impl KeptRequests {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            all: Map::with_hasher(hasher),
            members: BTreeMap::new(),
            order: BTreeMap::new(),
            next: 0,
            to_resubmit: BTreeSet::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.to_resubmit.is_empty()
    }

    fn insert(&mut self, transaction: u128, kept: KeptRequest) {
        self.remove(transaction);
        if self.all.len() >= RESUBMITTABLE_MAX
            && let Some((_, oldest)) = self.order.first_key_value()
        {
            self.remove(*oldest);
        }
        let number = self.next;
        self.next = self.next.wrapping_add(1);
        self.order.insert(number, transaction);
        let of_member = self.members.entry(kept.to).or_default();
        of_member.insert(transaction);
        self.all.insert(transaction, KeptRequest { number, ..kept });
    }

    /// Returns the call that a request was routed to, and its owner at that time.
    pub(super) fn call(&self, transaction: u128) -> Option<(CallId, MemberId)> {
        let kept = self.all.get(&transaction)?;
        Some((kept.key?, kept.to.member))
    }

    /// Returns the member that this transaction was submitted to, if it is still present.
    pub(crate) fn submitted_to<H>(
        &self,
        transaction: u128,
        position: u64,
        cx: &ClusterContext<H>,
    ) -> Option<MemberId> {
        let kept = self.all.get(&transaction)?;
        let member = kept.to.member;
        (kept.key.is_none() && cx.is_present(member, key_at(position))).then_some(member)
    }

    /// Returns whether a new call was submitted to a member that is not gone, and no other member
    /// accepts it. A 503 is unsafe then: the member may recover and send a second final response.
    pub(crate) fn may_still_answer<H>(&self, transaction: u128, cx: &ClusterContext<H>) -> bool {
        self.all.get(&transaction).is_some_and(|kept| {
            let is_live = !cx.view().is_gone(kept.to.member);
            let constraint = PlacementConstraint {
                label: kept.label.as_deref(),
                affinity: None,
            };
            kept.key.is_none() && is_live && place(cx, kept.position, constraint).is_none()
        })
    }

    pub(crate) fn remove(&mut self, transaction: u128) -> Option<KeptRequest> {
        let kept = self.all.remove(&transaction)?;
        self.order.remove(&kept.number);
        self.to_resubmit.remove(&transaction);
        if let Some(of_member) = self.members.get_mut(&kept.to) {
            of_member.remove(&transaction);
            if of_member.is_empty() {
                self.members.remove(&kept.to);
            }
        }
        Some(kept)
    }
}

impl<H> SetupHandler<'_, H> {
    /// Submits a request to the member that is to serve it, and keeps it for resubmission.
    pub(crate) fn submit(
        &mut self,
        transaction: u128,
        (position, label): (u64, Option<Box<str>>),
        to: MemberId,
        submit: Submit,
        now: Instant,
    ) {
        let (flow, bytes) = (submit.flow.clone(), submit.bytes.clone());
        let at = key_at(position);
        self.keep(transaction, (at, None, label), to, (flow, bytes), now);
        self.cx.stats.submitted += 1;
        self.cx.send(to, at, Frame::Submit(submit));
    }

    /// Routes an INVITE to the owner of its transaction, and keeps it for resubmission.
    pub(crate) fn route_invite(
        &mut self,
        transaction: u128,
        (key, owner): (CallId, MemberId),
        (flow, bytes): (Flow, Bytes),
        now: Instant,
    ) {
        if owner != self.cx.me() && !self.cx.is_unreachable(owner, key) {
            let message = (flow.clone(), bytes.clone());
            self.keep(transaction, (key, Some(key), None), owner, message, now);
        }
        self.route_to_owner(key, owner, RelayPayload::Sip { flow, bytes }, now);
    }

    fn keep(
        &mut self,
        transaction: u128,
        (at, key, label): (CallId, Option<CallId>, Option<Box<str>>),
        to: MemberId,
        (flow, bytes): (Flow, Bytes),
        now: Instant,
    ) {
        let kept = KeptRequest {
            to: self.cx.topology.shard_of(to, at),
            key,
            position: at.position,
            label,
            flow,
            bytes,
            since: now,
            number: 0,
        };
        self.setup.kept.insert(transaction, kept);
        self.start_ticking(now);
    }

    /// Resubmits requests whose member is silent or gone (SIP.md S3.6), and drops expired ones.
    pub(crate) fn resubmit_requests(&mut self, now: Instant) {
        let kept = &self.setup.kept;
        let absent = |shard: &MemberShard| {
            self.cx.view().is_gone(shard.member) || self.cx.detector.is_silent(*shard)
        };
        let lost = kept.members.iter().filter(|(shard, _)| absent(shard));
        let lost: Vec<u128> = lost.flat_map(|(_, all)| all.iter().copied()).collect();
        self.setup.kept.to_resubmit.extend(lost);
        let again = self.setup.kept.to_resubmit.iter().take(RESUBMITS_PER_TICK);
        for transaction in again.copied().collect::<Vec<_>>() {
            if self.setup.kept.may_still_answer(transaction, self.cx) {
                self.setup.kept.to_resubmit.remove(&transaction);
                continue;
            }
            let Some(kept) = self.setup.kept.remove(transaction) else {
                continue;
            };
            if now.since(kept.since) >= RESUBMIT_WITHIN {
                continue;
            }
            if self.is_kept_in_isolation(&kept) {
                self.cx.stats.dropped += 1;
                let (flow, bytes) = (kept.flow, kept.bytes);
                let message = RelayPayload::Sip { flow, bytes };
                self.cx.effects.push(Effect::Nowhere { message });
                continue;
            }
            self.cx.stats.resubmitted += 1;
            let (flow, bytes) = (kept.flow, kept.bytes);
            match kept.key {
                // The lookup finds the successor if there is a record, and reports failure
                // otherwise.
                Some(key) => {
                    let message = RelayPayload::Sip { flow, bytes };
                    let routed = RoutedMessage::local(message, false, kept.since);
                    self.cx.work.route_all(key, vec![routed]);
                }
                None => self.cx.effects.push(Effect::Again { flow, bytes }),
            }
        }
        let old = |kept: &KeptRequest| now.since(kept.since) >= KEEP;
        while let Some((_, oldest)) = self.setup.kept.order.first_key_value()
            && self.setup.kept.all.get(oldest).is_some_and(old)
        {
            let oldest = *oldest;
            self.setup.kept.remove(oldest);
        }
    }
}

/// Restricts which member may serve a new call. The default allows any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlacementConstraint<'a> {
    /// The member must have this label.
    pub label: Option<&'a str>,
    /// All calls with this value go to the same member, regardless of its load.
    pub affinity: Option<u64>,
}

impl PlacementConstraint<'_> {
    /// Returns whether the member has the required label.
    #[must_use]
    pub fn fits(&self, info: &MemberInfo) -> bool {
        let has = |label: &str| info.meta.labels.iter().any(|own| **own == *label);
        self.label.is_none_or(has)
    }
}

/// Chooses the member that serves a new call at `position`. Returns `None` if no member accepts it.
pub(crate) fn place<H>(
    cx: &ClusterContext<H>,
    position: u64,
    constraint: PlacementConstraint<'_>,
) -> Option<MemberId> {
    let takes = |member| member == cx.me() || cx.is_present(member, key_at(position));
    // A member that waits for stores does not know the calls and bindings in them yet (rule 31).
    let members = cx.view().live().filter(|info| !info.meta.night.waits());
    let candidates = members.filter(|info| {
        info.meta.weight > 0 && info.takes_calls() && constraint.fits(info) && takes(info.id)
    });
    choose(candidates.collect(), position, constraint.affinity)
}

fn choose(mut all: Vec<&MemberInfo>, position: u64, affinity: Option<u64>) -> Option<MemberId> {
    if all.iter().any(|info| info.meta.intake > 0) {
        all.retain(|info| info.meta.intake > 0);
    }
    let weights: u64 = all.iter().map(|info| u64::from(info.meta.weight)).sum();
    let calls: u64 = all.iter().map(|info| u64::from(info.meta.load)).sum();
    let has_room = |info: &MemberInfo| {
        let share = calls.saturating_mul(u64::from(info.meta.weight)) / weights.max(1);
        u64::from(info.meta.load) < share.saturating_mul(100 + SLACK_PERCENT) / 100 + SLACK_CALLS
    };
    // Bound the load only if admission weights are equal. A throttled member has few calls and
    // would receive all the overflow.
    let is_even = all
        .iter()
        .all(|info| info.meta.intake == all[0].meta.intake);
    let score = |info: &MemberInfo| match affinity {
        // Ignore the admission weight, so that related calls do not move while it ramps up.
        Some(number) => rank(number, info.id.node, info.meta.weight),
        None if is_even && !has_room(info) => 0.0,
        None => rank(position, info.id.node, info.meta.weight) * f64::from(info.meta.intake.max(1)),
    };
    let scored = all.iter().map(|info| (score(info), info.id));
    let best = scored.max_by(|(one, _), (other, _)| one.total_cmp(other));
    best.map(|(_, member)| member)
}

/// Returns the weighted rendezvous hash. The highest wins, and each node wins in proportion to its
/// weight.
fn rank(position: u64, node: NodeId, weight: u16) -> f64 {
    let mut hash = SipHasher13::new_with_keys(0x706c_6163_6520_6120, 0x6e65_7720_6361_6c6c);
    hash.write_u64(position);
    hash.write_u64(node.0);
    // Use few enough bits for an exact `f64`. The result is never 0 or 1.
    let high = u32::try_from(hash.finish() >> 32).unwrap_or(u32::MAX);
    let unit = (f64::from(high) + 0.5) / 4_294_967_296.0;
    f64::from(weight) / -unit.ln()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{alive, member_id};
    use crate::view::Metadata;

    /// Returns how many of 1,000 calls each member gets, given its admission weight and load.
    fn shares<const N: usize>(members: [(u8, u32); N], affinity: Option<u64>) -> [usize; N] {
        let info = |(node, (intake, load))| {
            let meta = Metadata {
                intake,
                load,
                ..Metadata::default()
            };
            alive(member_id(node), meta)
        };
        let all: Vec<MemberInfo> = (0..).zip(members).map(info).collect();
        let mut won = [0; N];
        for position in 0..1_000 {
            let winner = choose(all.iter().collect(), position, affinity).unwrap();
            won[usize::try_from(winner.node.0).unwrap()] += 1;
        }
        won
    }

    #[test]
    fn placement_follows_admission_weight_and_load() {
        let [_, young] = shares([(100, 5_000), (10, 0)], None);
        assert!((60..130).contains(&young), "{young}");
        assert_eq!(shares([(100, 5_000), (0, 0)], None), [1_000, 0]);
        assert!(shares([(0, 0), (0, 0)], None).iter().all(|won| *won > 400));
        assert_eq!(shares([(100, 5_000), (100, 0)], None), [0, 1_000]);
    }

    #[test]
    fn affinity_ignores_load() {
        let calm = shares([(100, 0), (100, 0)], Some(7));
        assert!(calm.contains(&1_000));
        assert_eq!(shares([(100, 5_000), (10, 0)], Some(7)), calm);
        assert_eq!(shares([(10, 0), (100, 5_000)], Some(7)), calm);
    }

    // With weights 1:1:2, each member wins in proportion. Removing one moves only its own share.
    #[test]
    fn calls_are_placed_in_proportion_to_weight() {
        let winner = |position: u64, among: &[(u64, u16)]| {
            let rank = |(node, weight): &(u64, u16)| rank(position, NodeId(*node), *weight);
            let best = among
                .iter()
                .max_by(|one, other| rank(one).total_cmp(&rank(other)));
            best.map(|(node, _)| *node).unwrap()
        };
        let (all, two) = ([(1, 100), (2, 100), (3, 200)], [(1, 100), (3, 200)]);
        let mut won = [0_u32; 4];
        for n in 0..20_000_u64 {
            let position = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let first = winner(position, &all);
            won[usize::try_from(first).unwrap()] += 1;
            if first != 2 {
                assert_eq!(winner(position, &two), first);
            }
        }
        assert!(
            won[1].abs_diff(5_000) < 250 && won[2].abs_diff(5_000) < 250,
            "{won:?}"
        );
        assert!(won[3].abs_diff(10_000) < 350, "{won:?}");
    }
}
