//! Placement: chooses the member that serves a new call.
//!
//! A call is placed if it arrives at a node that accepts none (an edge node, which only relays SIP,
//! or a draining or standby member) or if it has a placement constraint. Placement is weighted
//! rendezvous hashing with bounded load. It depends only on the *position*, a hash of the Call-ID,
//! and the membership view, so two edges agree without coordination, and a retransmission or CANCEL
//! reaches the same member through either. If their views differ for a while, the arbitration in
//! `reserve.rs` lets only one member answer.
//!
//! Three numbers in a member's metadata count. Its `weight` is its configured share. Its `load` is
//! the number of calls that it owns. Its *admission weight* is the percentage of its share that it
//! accepts now, which is lower after a start or while it is failing.

use std::hash::Hasher as _;

use callring_base::ids::{MemberId, NodeId};
use siphasher::sip::SipHasher13;

use super::transaction_lookup::placeholder_key;
use crate::context::ClusterContext;
use crate::view::MemberInfo;

/// The percentage by which a member may exceed its share of all calls.
const SLACK_PERCENT: u64 = 25;
/// Additional slack in calls, because advertised loads are slightly out of date.
const SLACK_CALLS: u64 = 32;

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
pub(crate) fn place<HeldOutput>(
    cx: &ClusterContext<HeldOutput>,
    position: u64,
    constraint: PlacementConstraint<'_>,
) -> Option<MemberId> {
    let is_available =
        |member| member == cx.me() || cx.is_present(member, placeholder_key(position));
    let candidates = cx
        .view()
        .live()
        // A member that has yet to load its stored records does not know the calls and bindings in
        // them (rule 31).
        .filter(|info| !info.meta.recovery.is_waiting())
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
    // A standby member has admission weight 0, and gets calls only if no other accepts them.
    if candidates.iter().any(|info| info.meta.admission_weight > 0) {
        candidates.retain(|info| info.meta.admission_weight > 0);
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
    let admission_weight = |info: &MemberInfo| info.meta.admission_weight;
    let bounds_load = candidates
        .iter()
        .all(|info| admission_weight(info) == admission_weight(candidates[0]));
    let score = |info: &MemberInfo| match affinity {
        // Ignore the admission weight, so that related calls do not move while it ramps up.
        Some(group) => rendezvous_score(group, info.id.node, info.meta.weight),
        None if bounds_load && !has_room(info) => 0.0,
        None => {
            let admitted = f64::from(admission_weight(info).max(1));
            rendezvous_score(position, info.id.node, info.meta.weight) * admitted
        }
    };

    candidates
        .iter()
        .map(|info| (score(info), info.id))
        .max_by(|(left, _), (right, _)| left.total_cmp(right))
        .map(|(_, member)| member)
}

/// Returns the weighted rendezvous hash. The highest wins, and each node wins in proportion to its
/// weight.
fn rendezvous_score(position: u64, node: NodeId, weight: u16) -> f64 {
    let mut hash = SipHasher13::new_with_keys(0x706c_6163_6520_6120, 0x6e65_7720_6361_6c6c);
    hash.write_u64(position);
    hash.write_u64(node.0);

    // Map the hash to the open interval (0, 1), with few enough bits for an exact `f64`.
    let high = u32::try_from(hash.finish() >> 32).unwrap_or(u32::MAX);
    let unit = (f64::from(high) + 0.5) / 4_294_967_296.0; // 2^32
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
                admission_weight: intake,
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
            let rendezvous_score =
                |(node, weight): &(u64, u16)| rendezvous_score(position, NodeId(*node), *weight);
            let best = among
                .iter()
                .max_by(|one, other| rendezvous_score(one).total_cmp(&rendezvous_score(other)));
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
