//! The recovery state that a member publishes, and the members that it writes to its store's head
//! (PROTOCOL.md rule 31).
//!
//! The *head* is the entry that describes a store. It lists the members that had a store when it
//! was written, and a restarted node waits for those before it decides about its own records.

use callring_base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

pub use crate::view::ColdStartState;
use crate::view::{MemberInfo, Metadata, View};
use callring_base::ids::MemberId;

/// The members with a store that were live at this member's last write. After a restart, comparing
/// these lists distinguishes a whole-cluster outage from a local one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastMembership {
    /// The member that wrote the list.
    pub me: MemberId,
    /// The incarnations of all members that had a store, including `me`.
    pub lives: Vec<MemberId>,
}

/// The result of [`LastMembership::judge`].
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryDecision {
    /// Wait for the nodes of these incarnations, up to a timeout.
    Wait(Vec<MemberId>),
    /// Restore the records.
    Restore,
    /// Drop the records, because the cluster was never down.
    LivedOn,
    /// Drop the records, because the cluster went down later than this member.
    Outlived,
}

/// Returns whether the member's metadata has arrived, and shows that it has a store.
fn has_store(info: &&MemberInfo) -> bool {
    info.known && *info.meta.cold_start() != ColdStartState::None
}

impl LastMembership {
    /// Returns the list to write to the head for this view, given that `self` is the previous one.
    ///
    /// A draining member drops no entry, because the others may be stopping with it. A member that
    /// has just started keeps the nodes that are not back yet, in case the power fails again.
    #[must_use]
    pub fn next(&self, view: &View) -> Self {
        let own_meta = view.member(view.me).map(|info| &info.meta);
        let mut members: Vec<MemberId> =
            view.live().filter(has_store).map(|info| info.id).collect();

        let is_draining = own_meta.is_some_and(|meta| meta.draining);
        let is_missed =
            |old: &&MemberId| is_draining && members.iter().all(|member| member.node != old.node);
        let missed: Vec<MemberId> = self.lives.iter().filter(is_missed).copied().collect();
        members.extend(missed);

        if let Some(ColdStartState::Waits(last) | ColdStartState::Woke(last)) =
            own_meta.map(Metadata::cold_start)
        {
            let is_expected = |old: &&MemberId| {
                let is_back = view.node(old.node).is_some_and(|info| info.id != **old);
                **old != MemberId::DARK && !is_back
            };
            members.extend(last.iter().filter(is_expected));
        }

        members.push(view.me);
        members.dyn_sort();
        members.dedup();
        Self {
            me: view.me,
            lives: members,
        }
    }

    /// Decides whether to restore or drop a whole store, as releases without per-record recovery
    /// do.
    #[doc(hidden)]
    #[deprecated(note = "use `recovery::Evidence`, which decides per record")]
    #[must_use]
    pub fn judge(&self, view: &View) -> RecoveryDecision {
        let others: Vec<&MemberInfo> = view
            .live()
            .filter(has_store)
            .filter(|other| other.id != view.me)
            .collect();
        let has_survived = |other: &&MemberInfo| {
            *other.meta.cold_start() == ColdStartState::Over || self.lives.contains(&other.id)
        };
        if others.iter().any(has_survived) {
            return RecoveryDecision::LivedOn;
        }

        let mut has_begun = false;
        for other in &others {
            let (ColdStartState::Waits(members) | ColdStartState::Woke(members)) =
                other.meta.cold_start()
            else {
                continue;
            };

            // Two members that each dropped the other were partitioned, and both have served.
            let was_there = self.lives.iter().any(|former| former.node == other.id.node);
            if was_there && !members.is_empty() && !members.contains(&self.me) {
                return RecoveryDecision::Outlived;
            }
            has_begun |= !other.meta.cold_start().waits() && members.contains(&self.me);
        }

        let is_back = |incarnation: &MemberId| {
            incarnation.node == view.me.node
                || view
                    .live()
                    .any(|info| info.known && info.id.node == incarnation.node)
        };
        let missing: Vec<MemberId> = self
            .lives
            .iter()
            .filter(|incarnation| !is_back(incarnation))
            .copied()
            .collect();
        if missing.is_empty() || has_begun {
            RecoveryDecision::Restore
        } else {
            RecoveryDecision::Wait(missing)
        }
    }
}

// The names of earlier releases.
#[doc(hidden)]
pub use self::{ColdStartState as Night, LastMembership as Evening, RecoveryDecision as Verdict};

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::test_fixtures::alive;
    use callring_base::ids::{Incarnation, NodeId};

    /// For example, 21 is the first incarnation of node 2.
    fn member_id(number: u32) -> MemberId {
        MemberId {
            node: NodeId(u64::from(number / 10) << 8),
            incarnation: Incarnation { number, boot: 0 },
        }
    }

    fn member_ids(numbers: &[u32]) -> Arc<[MemberId]> {
        numbers.iter().copied().map(member_id).collect()
    }

    /// Returns the view of the first member in `all`.
    fn view(all: &[(u32, ColdStartState)], draining: bool) -> View {
        let info = |(number, cold_start): &(u32, ColdStartState)| {
            let meta = Metadata {
                night: cold_start.clone(),
                draining,
                ..Metadata::default()
            };
            alive(member_id(*number), meta)
        };
        View::new(1, member_id(all[0].0), all.iter().map(info).collect())
    }

    fn last_membership() -> LastMembership {
        let (me, members) = (member_id(11), member_ids(&[11, 21, 31]).to_vec());
        LastMembership { me, lives: members }
    }

    #[test]
    #[expect(deprecated, reason = "members of release 3bb3eee still judge this way")]
    fn store_is_restored_only_after_a_full_outage() {
        let waits = |all: &[u32]| ColdStartState::Waits(member_ids(all));
        let (all, wait) = ([11, 21, 31], |all| {
            RecoveryDecision::Wait(member_ids(all).to_vec())
        });
        for (others, expected) in [
            (vec![], wait(&[21, 31][..])),
            (vec![(22, waits(&all))], wait(&[31])),
            (
                vec![(22, waits(&all)), (32, waits(&all))],
                RecoveryDecision::Restore,
            ),
            (
                vec![(22, ColdStartState::Woke(member_ids(&all)))],
                RecoveryDecision::Restore,
            ),
            // One member has lost its store, and another is an edge.
            (
                vec![
                    (22, ColdStartState::Woke(member_ids(&[]))),
                    (41, ColdStartState::None),
                ],
                wait(&[31]),
            ),
            (
                vec![(21, ColdStartState::Woke(member_ids(&[])))],
                RecoveryDecision::LivedOn,
            ),
            (vec![(51, ColdStartState::Over)], RecoveryDecision::LivedOn),
            (vec![(22, waits(&[21, 31]))], RecoveryDecision::Outlived),
            // That node is not in this member's list, and never knew this incarnation.
            (vec![(42, waits(&[10, 41]))], wait(&[21, 31])),
        ] {
            let all = [vec![(12, waits(&all))], others].concat();
            assert_eq!(
                last_membership().judge(&view(&all, false)),
                expected,
                "{all:?}"
            );
        }
    }

    #[test]
    fn a_node_that_is_not_back_stays_in_the_head_while_it_is_expected() {
        let next = |state| {
            let members = [(12, state), (22, ColdStartState::Over)];
            LastMembership::default().next(&view(&members, false)).lives
        };
        assert_eq!(
            next(ColdStartState::Woke(member_ids(&[11, 21, 31]))),
            *member_ids(&[12, 22, 31])
        );
        assert_eq!(next(ColdStartState::store_unread()), *member_ids(&[12, 22]));
        assert_eq!(next(ColdStartState::Over), *member_ids(&[12, 22]));
    }

    #[test]
    fn draining_member_drops_no_entry() {
        let there = [
            (11, ColdStartState::Over),
            (22, ColdStartState::Over),
            (41, ColdStartState::None),
        ];
        let next = |draining| last_membership().next(&view(&there, draining)).lives;
        assert_eq!(next(false), *member_ids(&[11, 22]));
        assert_eq!(next(true), *member_ids(&[11, 22, 31]));
    }
}
