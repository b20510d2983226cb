//! The members that a node lists in its store's head (PROTOCOL.md rule 31).
//!
//! The *head* is the entry that describes a store. It lists the members that had a store when it
//! was written, and a restarted node waits for those before it decides about its own records.

use callring_base::ids::MemberId;
use callring_base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

use crate::view::{MemberInfo, RecoveryState, View};

/// The members with a store that were live at this member's last write. After a restart, comparing
/// these lists distinguishes a whole-cluster outage from a local one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastMembership {
    /// The member that wrote the list.
    pub me: MemberId,
    /// The incarnations of all members that had a store, including `me`.
    pub incarnations: Vec<MemberId>,
}

/// Returns whether the member's metadata has arrived, and shows that it has a store.
fn has_store(info: &&MemberInfo) -> bool {
    info.known && info.meta.recovery != RecoveryState::NoStore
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
        let missed: Vec<MemberId> = self
            .incarnations
            .iter()
            .filter(is_missed)
            .copied()
            .collect();
        members.extend(missed);

        if let Some(RecoveryState::Waiting(last) | RecoveryState::Recovered(last)) =
            own_meta.map(|meta| &meta.recovery)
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
            incarnations: members,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use callring_base::ids::{Incarnation, NodeId};

    use super::*;
    use crate::test_fixtures::alive;
    use crate::view::Metadata;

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
    fn view(all: &[(u32, RecoveryState)], draining: bool) -> View {
        let info = |(number, recovery): &(u32, RecoveryState)| {
            let meta = Metadata {
                recovery: recovery.clone(),
                draining,
                ..Metadata::default()
            };
            alive(member_id(*number), meta)
        };
        View::new(1, member_id(all[0].0), all.iter().map(info).collect())
    }

    fn last_membership() -> LastMembership {
        let (me, members) = (member_id(11), member_ids(&[11, 21, 31]).to_vec());
        LastMembership {
            me,
            incarnations: members,
        }
    }

    #[test]
    fn a_node_that_is_not_back_stays_in_the_head_while_it_is_expected() {
        let next = |state| {
            let members = [(12, state), (22, RecoveryState::Established)];
            LastMembership::default()
                .next(&view(&members, false))
                .incarnations
        };
        assert_eq!(
            next(RecoveryState::Recovered(member_ids(&[11, 21, 31]))),
            *member_ids(&[12, 22, 31])
        );
        assert_eq!(next(RecoveryState::store_unread()), *member_ids(&[12, 22]));
        assert_eq!(next(RecoveryState::Established), *member_ids(&[12, 22]));
    }

    #[test]
    fn draining_member_drops_no_entry() {
        let there = [
            (11, RecoveryState::Established),
            (22, RecoveryState::Established),
            (41, RecoveryState::NoStore),
        ];
        let next = |draining| last_membership().next(&view(&there, draining)).incarnations;
        assert_eq!(next(false), *member_ids(&[11, 22]));
        assert_eq!(next(true), *member_ids(&[11, 22, 31]));
    }
}
