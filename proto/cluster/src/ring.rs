//! The consistent hash ring: members' virtual nodes on a 64-bit circle.
//!
//! The ring is a pure function of node IDs and weights, so a restart moves nothing. Zones, states
//! and replica selection belong to the view.

use std::hash::Hasher as _;

use siphasher::sip::SipHasher24;
use smallvec::SmallVec;

use callring_base::ids::NodeId;

/// The default weight of a member.
pub const WEIGHT_DEFAULT: u16 = 100;
/// The virtual nodes of a member of weight [`WEIGHT_DEFAULT`]. Shares then deviate by about 9 %.
const POINTS_AT_DEFAULT: u32 = 128;
/// The maximum number of virtual nodes of one member. Weights above ten times the default are
/// capped.
const POINTS_MAX: u32 = 10 * POINTS_AT_DEFAULT;

/// The members' virtual nodes, sorted by position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ring {
    /// The position and member index of each virtual node.
    points: Vec<(u64, u16)>,
    /// The number of members with at least one virtual node.
    placed: usize,
    /// One more than the highest index.
    indexes: usize,
}

impl Ring {
    /// Builds the ring from each member's node ID and weight. A member of weight 0 is not placed.
    ///
    /// [`Ring::walk`] yields indexes into `members`, whose order has no other effect.
    #[must_use]
    pub fn new(members: &[(NodeId, u16)]) -> Self {
        let mut points = Vec::new();
        for (&(node, weight), index) in members.iter().zip(0_u16..) {
            points.extend((0..points_of(weight)).map(|nth| (point(node, nth), node, index)));
        }

        // The node ID breaks ties, so that the order of `members` does not matter.
        points.sort_unstable();
        Self {
            placed: members.iter().filter(|(_, weight)| *weight > 0).count(),
            indexes: members.len(),
            points: points
                .into_iter()
                .map(|(at, _, index)| (at, index))
                .collect(),
        }
    }

    /// Yields each member once, clockwise from `position`.
    #[must_use]
    pub fn walk(&self, position: u64) -> Walk<'_> {
        Walk {
            ring: self,
            next: self.points.partition_point(|&(at, _)| at < position),
            steps: self.points.len(),
            unseen: self.placed,
            seen: std::iter::repeat_n(0, self.indexes.div_ceil(64)).collect(),
        }
    }

    /// Returns the number of members on the ring.
    #[must_use]
    pub fn len(&self) -> usize {
        self.placed
    }

    /// Returns whether the ring has no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.placed == 0
    }
}

/// An iterator over member indexes in ring order, from [`Ring::walk`].
#[derive(Clone, Debug)]
pub struct Walk<'a> {
    ring: &'a Ring,
    /// The index of the next virtual node.
    next: usize,
    /// The number of virtual nodes that have not been visited.
    steps: usize,
    /// The number of members that have not been yielded.
    unseen: usize,
    /// One bit per index.
    seen: SmallVec<u64, 4>,
}

impl Iterator for Walk<'_> {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        while self.unseen > 0 && self.steps > 0 {
            let at = self.next % self.ring.points.len();
            let (_, index) = self.ring.points[at];
            let index = usize::from(index);
            self.next = at + 1;
            self.steps -= 1;

            let word = index / 64;
            let bit = 1_u64 << (index % 64);
            if self.seen[word] & bit == 0 {
                self.seen[word] |= bit;
                self.unseen -= 1;
                return Some(index);
            }
        }
        None
    }
}

/// Returns the number of virtual nodes for `weight`.
fn points_of(weight: u16) -> u32 {
    let points = u32::from(weight) * POINTS_AT_DEFAULT;
    points.div_ceil(u32::from(WEIGHT_DEFAULT)).min(POINTS_MAX)
}

/// Returns the position of a node's `nth` virtual node. This is part of the wire protocol: all
/// members must compute the same value.
fn point(node: NodeId, nth: u32) -> u64 {
    let mut hash = SipHasher24::new_with_keys(0x6361_6c6c_7269_6e67, 0x7269_6e67_2070_6f69);
    hash.write(&node.0.to_le_bytes());
    hash.write(&nth.to_le_bytes());
    hash.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: u64 = 100_000;

    fn members(count: u64) -> Vec<(NodeId, u16)> {
        (1..=count)
            .map(|nth| (NodeId::of(&format!("node{nth}")), WEIGHT_DEFAULT))
            .collect()
    }

    /// Returns a uniformly distributed position for `key`.
    fn position(key: u64) -> u64 {
        point(NodeId(key), u32::MAX)
    }

    fn first(ring: &Ring, key: u64) -> usize {
        ring.walk(position(key)).next().unwrap()
    }

    #[test]
    fn a_walk_yields_every_placed_member_once() {
        for (weights, expected) in [
            (vec![], vec![]),
            (vec![0], vec![]),
            (vec![100], vec![0]),
            (vec![100, 0, 100], vec![0, 2]),
            (vec![1, 100, u16::MAX], vec![0, 1, 2]),
            (vec![50; 130], (0..130).collect()),
        ] {
            let members: Vec<_> = weights
                .iter()
                .zip(1..)
                .map(|(&w, id)| (NodeId(id), w))
                .collect();
            let ring = Ring::new(&members);
            assert_eq!(
                (ring.len(), ring.is_empty()),
                (expected.len(), expected.is_empty())
            );
            for start in [0, 1, u64::MAX / 3, u64::MAX] {
                let mut walked: Vec<usize> = ring.walk(start).collect();
                walked.sort_unstable();
                assert_eq!(walked, expected, "{weights:?} from {start}");
            }
        }
    }

    /// Each member is first for its weighted share of the keys, within 25 %.
    #[test]
    fn shares_follow_weights() {
        let mut weighted = members(10);
        weighted.push((NodeId::of("half"), 50));
        let ring = Ring::new(&weighted);
        let mut shares = vec![0_u64; 11];
        for key in 0..KEYS {
            shares[first(&ring, key)] += 1;
        }
        for (share, (_, weight)) in shares.iter().zip(&weighted) {
            let fair = KEYS * u64::from(*weight) / 1_050;
            assert!(share.abs_diff(fair) <= fair / 4, "{shares:?}, fair {fair}");
        }
    }

    /// The Nth member takes at most 1.2 / N of the keys, and no other key moves.
    #[test]
    fn a_new_member_takes_its_share_and_moves_nothing_else() {
        for count in [2, 3, 5, 10, 20] {
            let all = members(count);
            let before = Ring::new(&all[1..]);
            let after = Ring::new(&all);
            let mut moved = 0;
            for key in 0..KEYS {
                let now = first(&after, key);
                if now == 0 {
                    moved += 1;
                } else {
                    assert_eq!(now, first(&before, key) + 1);
                }
            }
            assert!(
                moved * 10 * count <= 12 * KEYS,
                "{moved} of {KEYS} moved at {count}"
            );
        }
    }

    /// The order of the members affects only their indexes.
    #[test]
    fn a_pure_function_of_nodes_and_weights() {
        let forward = members(7);
        let backward: Vec<_> = forward.iter().rev().copied().collect();
        let (one, other) = (Ring::new(&forward), Ring::new(&backward));
        for key in 0..1_000 {
            let at = position(key);
            let left: Vec<NodeId> = one.walk(at).map(|index| forward[index].0).collect();
            let right: Vec<NodeId> = other.walk(at).map(|index| backward[index].0).collect();
            assert_eq!(left, right);
        }
        // All members and releases must agree on this value, so it must never change.
        assert_eq!(point(NodeId::of("node1"), 0), 2_599_443_504_287_482_925);
    }
}
