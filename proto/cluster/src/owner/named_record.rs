//! The owner's side of named records: merges other members' states, follows the ring, and expires
//! them (NAMES.md N4, N5, N7, N8).
//!
//! Members look for a named record only at the members that follow its key on the hash ring, so its
//! replicas and its owner must move when the ring changes.

use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant, millis};

use super::{OwnedCall, Stage};
use crate::context::ClusterContext;
use crate::effect::Effect;
use crate::named_record::{AgedState, fingerprint};
use crate::wire::{Ending, Members, MergeAck, MergeRequest};

/// How long an expired record is kept, so that it has expired on all replicas too.
const EXPIRED_RETENTION: Duration = Duration::from_secs(5);

impl<HeldOutput> OwnedCall<HeldOutput> {
    fn state_with_age(&self, now: Instant) -> AgedState<'_> {
        AgedState {
            state: &self.record.state,
            age_ms: self.age_ms(now),
        }
    }

    /// Returns whether all versions are committed and no reconfiguration is in progress.
    fn is_settled(&self) -> bool {
        let is_reconfiguring =
            !self.record.old.is_empty() || self.transient.reconfiguration.is_some();
        self.stage == Stage::Active && !is_reconfiguring && self.committed >= self.record.version
    }

    /// Merges a replica's state into the record. Returns the ack once the state is contained and
    /// replicated. The sender retransmits until then.
    pub(crate) fn merge_from(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        from: MemberId,
        request: &MergeRequest,
        now: Instant,
    ) -> Option<MergeAck> {
        if self.stage != Stage::Active {
            return None;
        }

        let key = self.record.key;
        // If the request adds anything, the merged state must be replicated first. The ack is then
        // sent in reply to a retransmission of the request.
        if !cx
            .kinds
            .has_all(key, self.state_with_age(now), request.into())
        {
            let merged = cx
                .kinds
                .merge(key, self.state_with_age(now), request.into());
            cx.stats.names_merged += 1;
            self.change_state(cx, merged, Ending::No, now);
            cx.effects.push(Effect::RecordMerged { key });
            return None;
        }

        let remains_replica = self.record.lists(from);
        if !remains_replica && !self.is_settled() {
            // The sender drops its replica on the ack, so the state must be committed first.
            return None;
        }

        Some(MergeAck {
            key,
            ballot: self.record.ballot,
            version: self.record.version,
            remains_replica,
            fingerprint: fingerprint(&request.state),
        })
    }

    /// Moves the replicas to the first members at the ring position, and then ownership to the very
    /// first (N8). It takes at most one of those steps at a time. Returns whether both were already
    /// in place.
    pub(crate) fn follow_ring(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        now: Instant,
    ) -> bool {
        let key = self.record.key;
        let me = cx.me();
        let wanted: Members = self.ring_replicas(cx);
        let listed = &self.record.members;
        let in_place =
            wanted.len() == listed.len() && wanted.iter().all(|member| listed.contains(member));
        let first = cx.view().places(key.position, 1).first().copied();

        if in_place && (first == Some(me) || first.is_none()) {
            return true;
        }
        if !self.is_quiescent() {
            return false;
        }

        if !in_place {
            self.move_replicas(cx, now);
        } else if let Some(first) = first
            && !cx.is_absent(first, key)
        {
            self.request_handover(cx, first, now);
        }

        false
    }

    /// Returns whether the state has expired on all replicas, and nothing is in progress (N7).
    pub(crate) fn may_expire(&self, cx: &ClusterContext<HeldOutput>, now: Instant) -> bool {
        let key = self.record.key;
        let has_expired =
            cx.kinds
                .has_expired_for(key, self.state_with_age(now), millis(EXPIRED_RETENTION));
        has_expired && self.is_settled() && self.gate.is_empty()
    }
}
