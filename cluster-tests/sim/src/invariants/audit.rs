//! The audit after recovery: checks on a snapshot of every shard's records and gauges.

use std::collections::BTreeSet;

use callring_proto::base::ids::{CallId, MemberId, SUBSCRIPTION};
use callring_proto::cluster::RecordStatus;
use callring_proto::io::Summary;

/// The records and gauges of one shard of a live node.
pub(crate) struct ShardAudit {
    pub(crate) member: MemberId,
    pub(crate) holdings: Vec<(CallId, RecordStatus)>,
    pub(crate) gauges: Summary,
}

/// A snapshot of the cluster, with the calls that it should hold.
pub(crate) struct Audit {
    pub(crate) shards: Vec<ShardAudit>,
    /// The calls that a UA considers established.
    pub(crate) expected: BTreeSet<CallId>,
    /// The calls whose end was sent to a UA.
    pub(crate) ended: BTreeSet<CallId>,
    pub(crate) copies: usize,
    /// The number of live nodes.
    pub(crate) nodes: usize,
}

impl Audit {
    /// Checks that each established call has one owner and a full, up-to-date set of replicas.
    pub(crate) fn check_restored(&self) -> Vec<String> {
        let check = |key: &CallId| Some(format!("{key:?} {}", self.check_call(*key)?));
        let mut violations: Vec<String> = self.expected.iter().filter_map(check).collect();
        let lacking = self.total(|gauges| gauges.under_replicated);
        if lacking > 0 && self.nodes >= self.copies {
            violations.push(format!("gauges report {lacking} calls lack copies"));
        }
        violations
    }

    fn check_call(&self, key: CallId) -> Option<String> {
        let mut owners = self.holders(key).filter(|(_, holding)| holding.owned);
        let Some((_, owner)) = owners.next() else {
            let holders = self.holders(key);
            let holders: Vec<_> = holders
                .map(|(holder, holding)| (holder, holding.ballot, holding.promised))
                .collect();
            return Some(format!("has no owner; records at {holders:?}"));
        };
        if let Some((other, _)) = owners.next() {
            let first = owner.ballot.owner;
            return Some(format!("has two owners, {first:?} and {other:?}"));
        }

        if !owner.old.is_empty() {
            let old = &owner.old;
            return Some(format!("is still changing its replicas from {old:?}"));
        }
        // The owner's own copy counts as one.
        if self.live_members(owner).count() + 1 < self.copies.min(self.nodes) {
            return Some(format!("has only {:?} listed", owner.members));
        }

        let missing = self.live_members(owner).find(|member| {
            !self.holders(key).any(|(holder, holding)| {
                // Compare with the committed version, since later ones may be in flight.
                let there = (holding.ballot, holding.version);
                holder == *member && there >= (owner.ballot, owner.committed)
            })
        });
        missing.map(|member| format!("lacks its copy at {member:?}"))
    }

    /// Checks that the gauges match a recount of the live calls and their replicas.
    pub(crate) fn check_gauges(&self) -> Vec<String> {
        let mut violations = Vec::new();
        // The record of a subscription outlasts it, so its workload checks that gauge.
        let live = self.live().filter(|key| key.kind() != Some(SUBSCRIPTION));
        let live = BTreeSet::from_iter(live);
        let owned =
            self.total(|gauges| gauges.calls_owned + gauges.registrations + gauges.shared_records);

        if owned != live.len() as u64 {
            let live = live.len();
            violations.push(format!(
                "gauges report {owned} calls and users are owned, {live} are alive"
            ));
        }

        let copies = self.total(|gauges| gauges.calls_replica);
        // Anti-entropy removes stale replicas of ended calls within about a minute. The check
        // for leaked state verifies that it does.
        let stale = self.records().filter(|(.., holding)| !holding.ended);
        let stale = stale.filter(|(key, ..)| !key.is_name() && !live.contains(key));
        let due = self.expected_replicas() + stale.count() as u64;

        if copies != due {
            let strays: Vec<_> = self.strays().collect();
            violations.push(format!(
                "gauges report {copies} copies, {due} are due; no record lists {strays:?}"
            ));
        }

        violations
    }

    /// Sums a gauge over all shards.
    fn total(&self, gauge: impl Fn(&Summary) -> u64) -> u64 {
        self.shards.iter().map(|shard| gauge(&shard.gauges)).sum()
    }

    fn records(&self) -> impl Iterator<Item = (CallId, MemberId, &RecordStatus)> {
        self.shards.iter().flat_map(|shard| {
            let holdings = shard.holdings.iter();
            holdings.map(|(key, holding)| (*key, shard.member, holding))
        })
    }

    /// Returns the members that have a record of the call.
    fn holders(&self, key: CallId) -> impl Iterator<Item = (MemberId, &RecordStatus)> {
        let records = self.records().filter(move |(other, ..)| *other == key);
        records.map(|(_, member, holding)| (member, holding))
    }

    /// Returns the calls whose highest record has not ended. It excludes ownerless calls whose end
    /// was sent: their record outlived the purged tombstone (PROTOCOL.md rules 20, 21).
    fn live(&self) -> impl Iterator<Item = CallId> {
        let keys = BTreeSet::from_iter(self.records().map(|(key, ..)| key));
        keys.into_iter().filter(|key| {
            let highest = self
                .holders(*key)
                .max_by_key(|(_, holding)| (holding.ballot, holding.version));
            let owned = self.holders(*key).any(|(_, holding)| holding.owned);
            highest.is_some_and(|(_, holding)| !holding.ended)
                && (owned || !self.ended.contains(key))
        })
    }

    /// Returns the listed members that are alive. A dead member stays listed until it is replaced.
    fn live_members<'a>(&'a self, owner: &'a RecordStatus) -> impl Iterator<Item = MemberId> + 'a {
        let is_alive = |member: &MemberId| self.shards.iter().any(|shard| shard.member == *member);
        owner.members.iter().copied().filter(is_alive)
    }

    /// Returns the replicas that no owner lists.
    fn strays(&self) -> impl Iterator<Item = (CallId, MemberId)> {
        self.live().flat_map(|key| {
            let owner = self.holders(key).find(|(_, holding)| holding.owned);
            let holders = self.holders(key).filter(|(_, holding)| !holding.owned);
            let listed = move |member: MemberId| {
                owner.is_some_and(|(_, holding)| holding.members.contains(&member))
            };
            let strays = holders.filter(move |(member, _)| !listed(*member));
            strays.map(move |(member, _)| (key, member))
        })
    }

    /// Returns the expected number of replicas, summed over the live calls that have an owner.
    fn expected_replicas(&self) -> u64 {
        let calls = self.live().filter(|key| !key.is_name());
        let listed = calls.filter_map(|key| {
            let mut owners = self.holders(key).filter(|(_, holding)| holding.owned);
            owners
                .next()
                .map(|(_, owner)| self.live_members(owner).count())
        });
        listed.sum::<usize>() as u64
    }
}
