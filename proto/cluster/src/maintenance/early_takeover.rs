//! Starts takeovers seconds before membership reports a failed member as Down (PROTOCOL.md rule 34,
//! FLOWS.md F4.6).
//!
//! Silence alone moves no idle call. It also takes a *hint* that the member has failed: its host
//! refuses connections, it is silent to a majority, or its clients or address have moved elsewhere.
//!
//! This module decides only when the replicas try to take over. As in any takeover, each of the
//! other replicas checks the owner for itself before it agrees.
//!
//! The hint alone proves nothing, so the member is pinged, and its calls are taken over only if it
//! then becomes silent.

use std::collections::BTreeMap;

use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

use super::MaintenanceHandler;
use crate::context::{ClusterContext, MemberShard};
use crate::effect::Effect;
use crate::view::MemberInfo;
use crate::wire::{FailureHint, Frame};

/// Silence that begins later than this after a hint is unrelated to it.
const HINT_LIFETIME: Duration = Duration::from_secs(2);

/// The evidence that a live member has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FailureEvidence {
    /// A hint has arrived.
    Hinted {
        at: Instant,
        /// The member that sent it, or `None` if it arose on this one.
        reporter: Option<MemberId>,
    },
    /// The member has also become silent.
    Confirmed,
}

/// The live members that appear to have failed.
#[derive(Debug, Default)]
pub(super) struct MemberFailures(BTreeMap<MemberId, FailureEvidence>);

impl MemberFailures {
    pub(super) fn is_confirmed(&self, member: MemberId) -> bool {
        self.0.get(&member) == Some(&FailureEvidence::Confirmed)
    }

    /// Returns whether this call of `owner` is taken over without waiting for a message for it.
    pub(super) fn is_orphaned<HeldOutput>(
        &self,
        cx: &ClusterContext<HeldOutput>,
        owner: MemberId,
        key: CallId,
    ) -> bool {
        let has_failed = !key.is_name() && self.is_confirmed(owner);
        cx.view().is_gone(owner) || (has_failed && cx.is_unreachable(owner, key))
    }
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Handles a hint that `member` has failed, from `reporter` or, if `None`, from this member.
    /// Pings all its shards, because only their silence confirms the hint.
    pub(crate) fn on_failure_hint(
        &mut self,
        member: MemberId,
        reporter: Option<MemberId>,
        now: Instant,
    ) {
        let is_live_other = member != self.cx.me() && self.cx.view().is_live(member);
        if !is_live_other || self.jobs.failures.is_confirmed(member) {
            return;
        }
        self.jobs
            .failures
            .0
            .insert(member, FailureEvidence::Hinted { at: now, reporter });

        // The first shard is pinged even without a link, so that its timeout starts.
        let first = MemberShard::first(member);
        let further: Vec<_> = self
            .cx
            .streams
            .linked()
            .map(|(to, _)| to)
            .filter(|to| to.member == member && *to != first)
            .collect();
        for to in [first].into_iter().chain(further) {
            self.cx.links().ping(to, now);
        }

        self.confirm_failure_if_silent(member, now);
    }

    /// Confirms a hint if a shard of `member` is silent. Each call still depends on the silence of
    /// its own shard.
    pub(crate) fn confirm_failure_if_silent(&mut self, member: MemberId, now: Instant) {
        let failures = &mut self.jobs.failures.0;
        let (hinted_at, reporter) = match failures.get(&member) {
            Some(&FailureEvidence::Hinted { at, reporter }) => (at, reporter),
            Some(FailureEvidence::Confirmed) => return self.on_failure_confirmed(now),
            None => return,
        };

        let is_silent = || {
            self.cx
                .detector
                .silent()
                .any(|shard| shard.member == member)
        };
        if now.since(hinted_at) > HINT_LIFETIME || !is_silent() {
            return;
        }

        failures.insert(member, FailureEvidence::Confirmed);
        // If the hint came from a reporter, that has notified all other members already. Only its
        // own other shards are left.
        self.send_failure_hint(member, reporter);
        self.on_failure_confirmed(now);
    }

    /// Asks the shards of all other members, or `only` of one, to check whether `member` is silent.
    pub(crate) fn send_failure_hint(&mut self, member: MemberId, only: Option<MemberId>) {
        let receivers: Vec<MemberShard> = self
            .cx
            .streams
            .linked()
            .map(|(to, _)| to)
            .filter(|to| to.member != member && only.is_none_or(|only| only == to.member))
            .collect();
        for to in receivers {
            self.cx
                .send_shard(to, Frame::FailureHint(FailureHint { member }));
        }
    }

    /// Starts a scan for the calls of failed members, and notifies the shard, whose calls may have
    /// had connections on those members.
    fn on_failure_confirmed(&mut self, now: Instant) {
        self.scan_for_orphans(now);
        self.cx.effects.push(Effect::MemberFailed);
    }

    /// See [`crate::Cluster::failed_members`].
    pub(crate) fn failed_members(&self) -> Vec<MemberId> {
        let has_failed = |info: &&MemberInfo| {
            let member = info.id;
            let mut shards =
                (0..info.meta.shards.max(1)).map(|shard| MemberShard { member, shard });
            self.jobs.failures.is_confirmed(member) && shards.all(|shard| self.cx.is_cut_off(shard))
        };
        let failed = self.cx.view().live().filter(has_failed);
        failed.map(|info| info.id).collect()
    }

    /// Clears the hint for a member that is responding again or is gone.
    pub(crate) fn clear_failure_hint(&mut self, member: MemberId) {
        self.jobs.failures.0.remove(&member);
    }
}
