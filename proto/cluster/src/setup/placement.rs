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

/// Where a new call is submitted to.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(crate) member: MemberId,
    /// The ring position of the call.
    pub(crate) position: u64,
    /// The label that the serving member must have.
    pub(crate) label: Option<Box<str>>,
}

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
}

/// Requests that were forwarded to other members, by transaction.
#[derive(Debug)]
pub(crate) struct KeptRequests {
    /// The requests, each with its key in `order`.
    all: Map<u128, (u64, KeptRequest)>,
    /// The transactions that were forwarded to each member shard.
    members: BTreeMap<MemberShard, BTreeSet<u128>>,
    /// The transactions by sequence number, and so oldest first.
    order: BTreeMap<u64, u128>,
    next_sequence: u64,
    /// The transactions whose member is silent or gone.
    to_resubmit: BTreeSet<u128>,
}

impl KeptRequests {
    pub(super) fn new(hasher: KeyedState) -> Self {
        Self {
            all: Map::with_hasher(hasher),
            members: BTreeMap::new(),
            order: BTreeMap::new(),
            next_sequence: 0,
            to_resubmit: BTreeSet::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.to_resubmit.is_empty()
    }

    fn get(&self, transaction: u128) -> Option<&KeptRequest> {
        self.all.get(&transaction).map(|(_, kept)| kept)
    }

    /// Keeps a request, replacing any other of its transaction. Evicts the oldest if there are too
    /// many.
    fn insert(&mut self, transaction: u128, kept: KeptRequest) {
        self.remove(transaction);
        if self.all.len() >= RESUBMITTABLE_MAX
            && let Some((_, oldest)) = self.order.first_key_value()
        {
            self.remove(*oldest);
        }

        let sequence = self.next_sequence;
        self.next_sequence = sequence.wrapping_add(1);
        self.order.insert(sequence, transaction);
        self.members.entry(kept.to).or_default().insert(transaction);
        self.all.insert(transaction, (sequence, kept));
    }

    /// Drops the requests that are older than [`KEEP`].
    fn expire(&mut self, now: Instant) {
        while let Some((_, &oldest)) = self.order.first_key_value()
            && self
                .get(oldest)
                .is_some_and(|kept| now.since(kept.since) >= KEEP)
        {
            self.remove(oldest);
        }
    }

    /// Returns the call that a request was routed to, and its owner at that time.
    pub(super) fn call(&self, transaction: u128) -> Option<(CallId, MemberId)> {
        let kept = self.get(transaction)?;
        Some((kept.key?, kept.to.member))
    }

    /// Returns the member that this transaction was submitted to, if it is still present.
    pub(crate) fn submitted_to<H>(
        &self,
        transaction: u128,
        position: u64,
        cx: &ClusterContext<H>,
    ) -> Option<MemberId> {
        let kept = self.get(transaction)?;
        let member = kept.to.member;
        (kept.key.is_none() && cx.is_present(member, key_at(position))).then_some(member)
    }

    /// Returns whether a new call was submitted to a member that is not gone, and no other member
    /// accepts it. A 503 is unsafe then: the member may recover and send a second final response.
    pub(crate) fn may_still_answer<H>(&self, transaction: u128, cx: &ClusterContext<H>) -> bool {
        self.get(transaction).is_some_and(|kept| {
            let is_live = !cx.view().is_gone(kept.to.member);
            let constraint = PlacementConstraint {
                label: kept.label.as_deref(),
                affinity: None,
            };
            kept.key.is_none() && is_live && place(cx, kept.position, constraint).is_none()
        })
    }

    pub(crate) fn remove(&mut self, transaction: u128) -> Option<KeptRequest> {
        let (sequence, kept) = self.all.remove(&transaction)?;
        self.order.remove(&sequence);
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
        destination: Destination,
        submit: Submit,
        now: Instant,
    ) {
        let Destination {
            member,
            position,
            label,
        } = destination;
        let placeholder = key_at(position);
        let kept = KeptRequest {
            to: self.cx.topology.shard_of(member, placeholder),
            key: None,
            position,
            label,
            flow: submit.flow.clone(),
            bytes: submit.bytes.clone(),
            since: now,
        };
        self.keep(transaction, kept, now);

        self.cx.stats.submitted += 1;
        self.cx.send(member, placeholder, Frame::Submit(submit));
    }

    /// Routes an INVITE to the owner of its transaction, and keeps it for resubmission.
    pub(crate) fn route_invite(
        &mut self,
        transaction: u128,
        key: CallId,
        owner: MemberId,
        flow: Flow,
        bytes: Bytes,
        now: Instant,
    ) {
        if owner != self.cx.me() && !self.cx.is_unreachable(owner, key) {
            let kept = KeptRequest {
                to: self.cx.topology.shard_of(owner, key),
                key: Some(key),
                position: key.position,
                label: None,
                flow: flow.clone(),
                bytes: bytes.clone(),
                since: now,
            };
            self.keep(transaction, kept, now);
        }

        self.route_to_owner(key, owner, RelayPayload::Sip { flow, bytes }, now);
    }

    fn keep(&mut self, transaction: u128, kept: KeptRequest, now: Instant) {
        self.setup.kept.insert(transaction, kept);
        self.start_ticking(now);
    }

    /// Resubmits requests whose member is silent or gone (SIP.md S3.6), and drops expired ones.
    pub(crate) fn resubmit_requests(&mut self, now: Instant) {
        let kept = &mut self.setup.kept;
        for (shard, transactions) in &kept.members {
            if self.cx.view().is_gone(shard.member) || self.cx.detector.is_silent(*shard) {
                kept.to_resubmit.extend(transactions);
            }
        }

        let due: Vec<u128> = kept
            .to_resubmit
            .iter()
            .take(RESUBMITS_PER_TICK)
            .copied()
            .collect();
        for transaction in due {
            self.resubmit(transaction, now);
        }

        self.setup.kept.expire(now);
    }

    /// Resubmits one request, unless it is too old or its member may yet serve it.
    fn resubmit(&mut self, transaction: u128, now: Instant) {
        if self.setup.kept.may_still_answer(transaction, self.cx) {
            self.setup.kept.to_resubmit.remove(&transaction);
            return;
        }
        let Some(kept) = self.setup.kept.remove(transaction) else {
            return;
        };
        if now.since(kept.since) >= RESUBMIT_WITHIN {
            return;
        }

        let was_held = self.is_kept_in_isolation(&kept);
        let KeptRequest {
            key,
            flow,
            bytes,
            since,
            ..
        } = kept;
        if was_held {
            self.cx.stats.dropped += 1;
            let message = RelayPayload::Sip { flow, bytes };
            return self.cx.effects.push(Effect::Nowhere { message });
        }

        self.cx.stats.resubmitted += 1;
        match key {
            // The lookup finds the successor if there is a record, and reports failure otherwise.
            Some(key) => {
                let routed =
                    RoutedMessage::for_call_setup(RelayPayload::Sip { flow, bytes }, since);
                self.cx.work.route_all(key, vec![routed]);
            }
            None => self.cx.effects.push(Effect::Again { flow, bytes }),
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
        let has_label = |label: &str| info.meta.labels.iter().any(|own| **own == *label);
        self.label.is_none_or(has_label)
    }
}

/// Chooses the member that serves a new call at `position`. Returns `None` if no member accepts it.
pub(crate) fn place<H>(
    cx: &ClusterContext<H>,
    position: u64,
    constraint: PlacementConstraint<'_>,
) -> Option<MemberId> {
    let is_available = |member| member == cx.me() || cx.is_present(member, key_at(position));
    let candidates = cx
        .view()
        .live()
        // A member that waits for stores does not know the calls and bindings in them yet (rule
        // 31).
        .filter(|info| !info.meta.cold_start().waits())
        .filter(|info| info.meta.weight > 0 && info.takes_calls())
        .filter(|info| constraint.fits(info) && is_available(info.id))
        .collect();

    choose(candidates, position, constraint.affinity)
}

/// Chooses among the members that may serve the call, by rendezvous hashing with bounded load.
fn choose(
    mut candidates: Vec<&MemberInfo>,
    position: u64,
    affinity: Option<u64>,
) -> Option<MemberId> {
    // A standby member gets calls only if no other accepts them.
    if candidates.iter().any(|info| info.meta.intake > 0) {
        candidates.retain(|info| info.meta.intake > 0);
    }

    let total_weight: u64 = candidates
        .iter()
        .map(|info| u64::from(info.meta.weight))
        .sum();
    let total_load: u64 = candidates
        .iter()
        .map(|info| u64::from(info.meta.load))
        .sum();
    let has_room = |info: &MemberInfo| {
        let share = total_load.saturating_mul(u64::from(info.meta.weight)) / total_weight.max(1);
        u64::from(info.meta.load) < share.saturating_mul(100 + SLACK_PERCENT) / 100 + SLACK_CALLS
    };

    // Bound the load only if admission weights are equal. A throttled member has few calls and
    // would receive all the overflow.
    let is_even = candidates
        .iter()
        .all(|info| info.meta.intake == candidates[0].meta.intake);
    let score = |info: &MemberInfo| match affinity {
        // Ignore the admission weight, so that related calls do not move while it ramps up.
        Some(number) => rank(number, info.id.node, info.meta.weight),
        None if is_even && !has_room(info) => 0.0,
        None => rank(position, info.id.node, info.meta.weight) * f64::from(info.meta.intake.max(1)),
    };

    candidates
        .iter()
        .map(|info| (score(info), info.id))
        .max_by(|(one, _), (other, _)| one.total_cmp(other))
        .map(|(_, member)| member)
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
