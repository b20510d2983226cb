//! The gauges of a shard's records, and what one record contributes to them. Named records are
//! counted apart from calls.

use callring_base::ids::{CallId, MemberId, SHARED, SUBSCRIPTION, USER};

use super::Role;
use crate::context::ClusterContext;
use crate::owner::OwnedCall;
use crate::wire::Record;

/// The current gauges of one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Owned calls that have not ended.
    pub owned: u64,
    /// Replicas of calls that have not ended.
    pub copies: u64,
    /// Owned calls with fewer live replicas than the policy requires.
    pub under_replicated: u64,
    /// Owned calls that are still being set up: they need no replicas yet, or have no committed
    /// version.
    pub in_setup: u64,
    /// Answered calls that would be lost if this member failed. These are owned calls whose
    /// committed version no other present member has acknowledged, and replicas of an absent
    /// owner's calls that list no other present member.
    pub uncovered: u64,
    /// Answered calls that are owned here, and that no other present member can read.
    pub without_reader: u64,
    /// Outputs, such as SIP messages, that wait until their call's state is replicated.
    pub held: u64,
    /// Owned user records (registrations).
    pub names: u64,
    /// User and subscription records, owned or replicated, that would be lost if this member
    /// failed.
    pub names_uncovered: u64,
    /// Owned shared records, which applications read and change (NAMES.md N23).
    pub shared: u64,
    /// Shared records, owned or replicated, that would be lost if this member failed.
    pub shared_uncovered: u64,
    /// Replicas that are being claimed, or whose owner is gone. No owner may be counting them.
    pub ownerless: u64,
    /// Records that have been claimed, and are not active yet (rule 14).
    pub activating: u64,
}

impl Gauges {
    /// Combines each gauge with its part of the contribution of the record `key`.
    pub(crate) fn apply(
        &mut self,
        key: CallId,
        record: Contribution,
        combine: fn(u64, u64) -> u64,
    ) {
        let count = |gauge: &mut u64, is_counted: bool| *gauge = combine(*gauge, is_counted.into());
        match key.kind() {
            _ if !key.is_name() => {
                count(&mut self.owned, record.is_owned);
                count(&mut self.copies, record.is_replica);
                count(&mut self.under_replicated, record.is_under_replicated);
                count(&mut self.in_setup, record.is_in_setup);
                count(&mut self.uncovered, record.is_uncovered);
                count(&mut self.without_reader, record.lacks_reader);
                self.held = combine(self.held, record.held.into());
            }
            Some(USER) => {
                count(&mut self.names, record.is_owned);
                count(&mut self.names_uncovered, record.is_uncovered);
            }
            Some(SUBSCRIPTION) => count(&mut self.names_uncovered, record.is_uncovered),
            Some(SHARED) => {
                count(&mut self.shared, record.is_owned);
                count(&mut self.shared_uncovered, record.is_uncovered);
            }
            _ => return,
        }
        count(&mut self.ownerless, record.is_ownerless);
        count(&mut self.activating, record.is_activating);
    }
}

/// What one record adds to the [`Gauges`].
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "one for each gauge")]
pub(crate) struct Contribution {
    is_owned: bool,
    is_replica: bool,
    is_under_replicated: bool,
    is_in_setup: bool,
    is_uncovered: bool,
    lacks_reader: bool,
    is_ownerless: bool,
    is_activating: bool,
    held: u16,
}

/// Returns whether every replica that `record` lists, other than this member, is absent.
pub(crate) fn has_no_other_replica<HeldOutput>(
    record: &Record,
    cx: &ClusterContext<HeldOutput>,
) -> bool {
    record
        .listed()
        .filter(|member| *member != cx.me())
        .all(|member| cx.is_absent(member, record.key))
}

impl Contribution {
    /// The result may depend on no more of `cx` than a [`Basis`](super::tally::Basis) has.
    pub(crate) fn of<HeldOutput>(role: &Role<HeldOutput>, cx: &ClusterContext<HeldOutput>) -> Self {
        match role {
            Role::Owned(owned) => Self::of_owned(owned, cx),
            Role::Replica(replica) if !replica.record.has_ended() => Self {
                is_ownerless: cx.view().is_gone(replica.record.ballot.owner),
                ..Self::of_replica(&replica.record, cx)
            },
            Role::Claiming(claim)
                if !claim.best().is_placeholder() && !claim.best().has_ended() =>
            {
                Self {
                    is_ownerless: true,
                    ..Self::of_replica(claim.best(), cx)
                }
            }
            _ => Self::default(),
        }
    }

    fn of_owned<HeldOutput>(
        owned: &OwnedCall<HeldOutput>,
        cx: &ClusterContext<HeldOutput>,
    ) -> Self {
        let record = owned.record();
        let mut counted = Self {
            held: u16::try_from(owned.held()).unwrap_or(u16::MAX),
            ..Self::default()
        };
        if record.has_ended() {
            return counted;
        }
        counted.is_owned = true;
        counted.is_activating = !owned.is_running();

        // An empty named record, or a call without a committed version, has sent no response that
        // its loss could contradict.
        let is_blank = record.key.is_name() && record.state.is_empty();
        let is_uncommitted = is_blank || (owned.is_active() && owned.committed() == 0);
        let needs_no_replicas_yet = owned.is_local_only() && !owned.awaits_replica_target();
        counted.is_in_setup = is_uncommitted || needs_no_replicas_yet;
        if needs_no_replicas_yet {
            return counted;
        }

        // Unlike `ClusterContext::is_present`, this needs no link. A member keeps its replica while
        // it reconnects.
        let is_present = |member: &&MemberId| !cx.is_absent(**member, record.key);
        let copies = record.members.iter().filter(is_present).count();
        counted.is_under_replicated = copies + 1 < cx.policy.copies;

        // The call survives this member if another present member has its committed version.
        let is_covered = record.listed().any(|member| {
            let has_committed = owned.acks.version(member) >= Some(owned.committed().max(1));
            member != cx.me() && has_committed && is_present(&&member)
        });
        counted.is_uncovered = !is_covered && !is_uncommitted;
        counted.lacks_reader = is_covered && owned.lacks_reader(cx);
        counted
    }

    fn of_replica<HeldOutput>(record: &Record, cx: &ClusterContext<HeldOutput>) -> Self {
        let is_orphaned = cx.is_absent(record.ballot.owner, record.key);
        Self {
            is_replica: true,
            is_uncovered: is_orphaned && has_no_other_replica(record, cx),
            ..Self::default()
        }
    }
}
