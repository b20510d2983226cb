//! Keeps a call with the members that can read its state (PROTOCOL.md rule 40).
//!
//! A *reader* is a member that advertises the call's application in the version of its state, or in
//! a later one, and has not declined the call. The owner lists a reader first, and hands the call
//! over only to a member that may be one.
//!
//! The state is opaque here, so only the shard finds out that this member cannot read a call that
//! it has won. This member is then its *interim owner*: it does not run the call, and hands it over
//! as soon as it can. If no member takes the call in time, the shard hangs it up.

use std::cmp::Reverse;

use callring_base::ids::MemberId;
use callring_base::time::{Duration, Instant};

use super::OwnedCall;
use crate::context::{AppId, ClusterContext};
use crate::effect::Effect;
use crate::message_queue::MessageQueue;
use crate::view::{AppSupport, MemberInfo};
use crate::wire::Members;

/// How long an interim owner waits for a reader. That is enough for a node to restart, and well
/// below the 32 s after which an endpoint gives up a request.
const READER_WAIT: Duration = Duration::from_secs(10);
/// How long an interim owner waits for the claim of an invited member before it invites again.
const INVITATION_INTERVAL: Duration = Duration::from_millis(200);

impl<HeldOutput> OwnedCall<HeldOutput> {
    pub(crate) fn set_app(&mut self, app: Option<AppId>) {
        self.app = app;
    }

    /// Returns whether `member` can read the call, as far as this member knows.
    pub(crate) fn support(&self, cx: &ClusterContext<HeldOutput>, member: MemberId) -> AppSupport {
        if self.transient.declined_by.contains(&member) {
            return AppSupport::Unsupported;
        }

        match (self.app, cx.view().member(member)) {
            (Some(app), Some(info)) => info.support(cx.apps.get(app)),
            _ => AppSupport::Unknown,
        }
    }

    /// Returns whether some members may read the call and others not. Otherwise the choice of
    /// replicas and successors need not consider its application.
    pub(crate) fn is_selective(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        (cx.view().has_mixed_builds() && self.app.is_some()) || self.transient.has_unable_member()
    }

    /// Returns whether `member` is present, takes calls and may be able to read this one.
    fn may_take(&self, cx: &ClusterContext<HeldOutput>, member: MemberId) -> bool {
        let info = cx.view().member(member);
        info.is_some_and(MemberInfo::takes_calls)
            && !cx.is_absent(member, self.record.key)
            && self.support(cx, member) != AppSupport::Unsupported
    }

    /// Returns the first member on the ring that [may take](Self::may_take) the call.
    fn taker_on_ring(&self, cx: &ClusterContext<HeldOutput>) -> Option<MemberId> {
        let avoid = |member| !self.may_take(cx, member);
        let takers = cx.topology.ring_candidates(self.record.key, 1, avoid);
        takers.first().copied()
    }

    /// Returns whether other members could take the call over, but none of them could read it.
    pub(crate) fn lacks_reader(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        if !self.is_selective(cx) {
            return false;
        }

        // A replica takes the call over even while it drains.
        let may_read = |member| {
            !cx.is_absent(member, self.record.key)
                && self.support(cx, member) != AppSupport::Unsupported
        };
        !self.record.members.iter().copied().any(may_read) && self.taker_on_ring(cx).is_none()
    }

    // ---- replicas (rule 40a) ----

    /// Sorts proposed replicas so that readers come first, and brings one in if there is none.
    pub(super) fn with_reader_first(
        &self,
        cx: &ClusterContext<HeldOutput>,
        mut members: Members,
    ) -> Members {
        if !self.is_selective(cx) {
            return members;
        }

        let is_reader = |member| self.support(cx, member) == AppSupport::Supported;
        if !members.is_empty() && !members.iter().copied().any(is_reader) {
            let avoid = |member| !is_reader(member) || cx.is_absent(member, self.record.key);
            if let Some(&reader) = cx
                .topology
                .ring_candidates(self.record.key, 1, avoid)
                .first()
            {
                members.insert(0, reader);
                remove_last_expendable(cx, &mut members);
            }
        }

        members.sort_by_key(|member| Reverse(self.support(cx, *member)));
        members
    }

    /// Returns whether the replica list must change so that it begins with a reader.
    pub(super) fn needs_reader_first(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        let listed = &self.record.members;
        self.is_selective(cx) && self.with_reader_first(cx, listed.clone()) != *listed
    }

    // ---- handover (rule 40b) ----

    /// Invites the best replica that may take the call. If there is none, changes the replicas so
    /// that a later attempt finds one.
    pub(crate) fn invite_successor(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        let listed = self.record.members.iter().copied();
        let successor = listed
            .filter(|member| self.may_take(cx, *member))
            .min_by_key(|member| Reverse(self.support(cx, *member)));
        if let Some(successor) = successor {
            return self.request_handover(cx, successor, now);
        }

        let version = self.record.version;
        self.move_replicas(cx, now);

        // The ring's proposal may have no room for a member that could take the call.
        let wants_replicas = cx.policy.copies > 1 || self.transient.is_interim();
        if self.record.version == version
            && wants_replicas
            && self.is_selective(cx)
            && let Some(taker) = self.taker_on_ring(cx)
        {
            let mut members = self.record.members.clone();
            members.insert(0, taker);
            self.change_members(cx, members, now);
            self.advance(cx, now);
        }
    }

    /// Notes that `member` has failed to read the call.
    pub(crate) fn on_declined(&mut self, member: MemberId) {
        if !self.transient.declined_by.contains(&member) {
            self.transient.declined_by.push(member);
        }
        self.transient
            .handover
            .take_if(|handover| handover.successor == member);
    }

    // ---- the interim owner (rules 40c and 40d) ----

    /// Stops running the call. `undelivered` has the messages that the shard has not handled.
    pub(crate) fn become_interim(&mut self, undelivered: MessageQueue, now: Instant) {
        self.transient.interim_until = Some(now + READER_WAIT);
        self.transient.queue = undelivered;
    }

    /// Lets an interim owner invite a reader, or give up. Does nothing on any other owner.
    pub(crate) fn seek_reader(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        if !self.transient.is_interim() {
            return;
        }

        let key = self.record.key;
        if !cx.may_act(key, now) {
            // A reader may be running the call on the other side of a partition.
            self.transient.interim_until = Some(now + READER_WAIT);
        }
        if self.transient.interim_until <= Some(now) {
            return self.give_up_on_readers(cx, now);
        }

        let awaits_claim = self
            .transient
            .handover
            .is_some_and(|handover| now.since(handover.requested_at) < INVITATION_INTERVAL);
        if self.is_quiescent() && !awaits_claim {
            self.invite_successor(cx, now);
        }
        cx.recheck_call_later(key, now);
    }

    /// Returns the call to the shard, which hangs it up.
    fn give_up_on_readers(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        self.transient.interim_until = None;
        self.cancel_handover();

        let key = self.record.key;
        let mut record = Box::new(self.record.clone());
        record.age_ms = self.age_ms(now);
        cx.effects.push(Effect::NoReader {
            record,
            cseq_floor: self.cseq_floor(cx),
        });
        for routed in self.transient.queue.take() {
            cx.effects.deliver(key, routed);
        }
    }
}

/// Removes the last of `members` that is not the only one in another site (rule 32).
fn remove_last_expendable<HeldOutput>(cx: &ClusterContext<HeldOutput>, members: &mut Members) {
    let is_off_site = |member: &MemberId| cx.view().is_off_site(*member);
    let off_site = members.iter().filter(|member| is_off_site(member)).count();
    let last = members
        .iter()
        .rposition(|member| off_site > 1 || !is_off_site(member));
    members.remove(last.expect("of two or more members, at most one is kept for its site"));
}
