//! The commit condition: which replicas must acknowledge a version before its outputs are released
//! (PROTOCOL.md rules 5, 6 and 7).
//!
//! An output, such as a SIP response, waits in the call's *gate* until the version of the record
//! that caused it is committed. A successor then has all the state that an endpoint has seen. Time
//! alone never releases an output. A timeout only makes a replica *absent*, and absent replicas are
//! not waited for.
//!
//! [`OwnedCall::commit`] takes these steps:
//!
//! 1. It finds the highest version that one, or all, of the other replicas have acknowledged,
//!    depending on the policy. During a change of replicas, that must hold in both the new list
//!    (`members`) and the previous one (`old`). An ack counts only if contact with its sender has
//!    been unbroken since. Otherwise it is *stale*, because the sender may have agreed to a
//!    takeover meanwhile.
//! 2. It withholds the commit if this member may be cut off from both the other members and the
//!    endpoints (rule 36).
//! 3. Under `ack = disk`, it limits the commit to what the local store has written.
//! 4. It requests new acks in place of stale ones, and releases the committed outputs.
//!
//! The table in `context/mod.rs` defines `is_absent`, `may_act`, `is_connected` and
//! `seems_disconnected`.
//!
//! `cx.breaks(..)` is fault injection by tests, and is always false in a release.

use smallvec::SmallVec;

use super::{OwnedCall, Stage};
use crate::context::ClusterContext;
use crate::effect::Effect;
use crate::policy::AckPolicy;
use crate::sabotage::Break;
use crate::wire::{Members, Record};
use callring_base::ids::{Ballot, CallId, MemberId, Version};
use callring_base::time::{Instant, micros};

/// Replaces the timestamp of a stale ack once the record has been sent again. It is the earliest
/// instant, so the member's next ack of the same version replaces the stale ack.
const RESENT: Instant = Instant::from_nanos(0);

/// The acks that a version needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitCondition {
    /// One live member of each list.
    One,
    /// One live member of each list, in another site if the list has one (rule 32).
    OffSite,
    /// Every live member of both lists.
    All,
    /// No acks.
    Immediate,
}

fn commit_condition<HeldOutput>(stage: Stage, cx: &ClusterContext<HeldOutput>) -> CommitCondition {
    // Every live replica must have the first record of a new owner, whatever the policy, so that
    // each has the new ballot before an output depends on it (rule 14).
    if stage == Stage::Activating {
        return if cx.breaks(Break::ActivateWithoutAcks) {
            CommitCondition::Immediate
        } else {
            CommitCondition::All
        };
    }

    match cx.policy.ack {
        AckPolicy::All => CommitCondition::All,
        AckPolicy::One => CommitCondition::One,
        AckPolicy::Site => CommitCondition::OffSite,
        AckPolicy::None => CommitCondition::Immediate,
    }
}

/// Returns whether a member of `list` is present in another site.
fn has_off_site<HeldOutput>(cx: &ClusterContext<HeldOutput>, key: CallId, list: &Members) -> bool {
    list.iter()
        .any(|member| cx.view().is_off_site(*member) && !cx.is_absent(*member, key))
}

/// The version that meets the commit condition.
#[derive(Clone, Copy, Debug)]
struct CommitPoint {
    version: Version,
    /// The version meets the condition only because no replica is present.
    is_alone: bool,
}

/// The latest version that a member has acknowledged under the current ballot (epoch and owner).
#[derive(Clone, Copy, Debug)]
struct MemberAck {
    member: MemberId,
    version: Version,
    /// The timestamp that the ack echoed.
    stamp: Instant,
}

/// The latest ack of each member.
#[derive(Debug, Default)]
pub(crate) struct Acks(SmallVec<MemberAck, 2>);

impl Acks {
    fn get(&self, member: MemberId) -> Option<&MemberAck> {
        self.0.iter().find(|ack| ack.member == member)
    }

    fn get_mut(&mut self, member: MemberId) -> Option<&mut MemberAck> {
        self.0.iter_mut().find(|ack| ack.member == member)
    }

    /// Returns the latest version that `member` has acknowledged.
    pub(crate) fn version(&self, member: MemberId) -> Option<Version> {
        self.get(member).map(|ack| ack.version)
    }

    /// Stores an ack, unless a later one of the same member is known.
    fn insert(&mut self, ack: MemberAck) {
        let Some(existing) = self.get_mut(ack.member) else {
            return self.0.push(ack);
        };

        if (ack.version, ack.stamp) > (existing.version, existing.stamp) {
            *existing = ack;
        }
    }

    /// Notes that the record is sent to `member` again. Returns whether that is the first time
    /// since its ack.
    fn mark_resent(&mut self, member: MemberId) -> bool {
        let Some(ack) = self.get_mut(member) else {
            return true;
        };

        let is_first = ack.stamp != RESENT;
        ack.stamp = RESENT;
        is_first
    }

    pub(crate) fn forget(&mut self, member: MemberId) {
        self.0.retain(|ack| ack.member != member);
    }

    /// Returns the highest version for which the members in `list` meet the condition, or `None` if
    /// none of them is present. Adds members whose ack is too old to `stale`.
    fn acked_version<HeldOutput>(
        &self,
        cx: &ClusterContext<HeldOutput>,
        key: CallId,
        list: &Members,
        condition: CommitCondition,
        now: Instant,
        stale: &mut Members,
    ) -> Option<Version> {
        let off_site_only = condition == CommitCondition::OffSite && has_off_site(cx, key, list);

        let mut acked_version: Option<Version> = None;
        for member in list.iter().copied().filter(|member| *member != cx.me()) {
            if cx.is_absent(member, key) || (off_site_only && !cx.view().is_off_site(member)) {
                continue;
            }

            let version = match self.get(member) {
                Some(ack) if ack.version > 0 => {
                    let is_valid = cx.is_ack_valid(member, key, ack.stamp, now);
                    if is_valid || cx.breaks(Break::StaleAckCounts) {
                        ack.version
                    } else {
                        // The member may have promised the call to a claimant since that ack.
                        if !stale.contains(&member) {
                            stale.push(member);
                        }
                        0
                    }
                }
                _ => 0,
            };

            // The slowest member decides if all must acknowledge, and otherwise the fastest.
            acked_version = Some(match acked_version {
                None => version,
                Some(other) if condition == CommitCondition::All => other.min(version),
                Some(other) => other.max(version),
            });
        }

        acked_version
    }
}

impl<HeldOutput> OwnedCall<HeldOutput> {
    /// Records an ack. Returns whether it counts: it must be for the current ballot and from a
    /// listed incarnation (rule 5).
    pub(crate) fn note_ack(
        &mut self,
        cx: &ClusterContext<HeldOutput>,
        member: MemberId,
        ballot: Ballot,
        version: Version,
        stamp: Instant,
    ) -> bool {
        let is_current = ballot == self.record.ballot || cx.breaks(Break::AckOfAnyBallot);
        if !is_current || !self.record.lists(member) {
            return false;
        }

        self.acks.insert(MemberAck {
            member,
            version,
            stamp,
        });
        true
    }

    /// Notes that the store has the record at this ballot and version.
    pub(crate) fn on_stored(&mut self, ballot: Ballot, version: Version) {
        if ballot == self.record.ballot {
            self.stored = self.stored.max(version);
        }
    }

    /// Returns whether the current version must yet become durable (rule 31h).
    pub(crate) fn awaits_write(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        cx.writes.is_enabled && !self.is_local_only() && self.stored < self.record.version
    }

    /// Returns the version that meets the commit condition now. Adds members whose ack is too old
    /// to `stale`.
    fn commit_point(
        &self,
        cx: &ClusterContext<HeldOutput>,
        now: Instant,
        stale: &mut Members,
    ) -> CommitPoint {
        let condition = commit_condition(self.stage, cx);
        let latest = self.record.version;
        if condition == CommitCondition::Immediate {
            return CommitPoint {
                version: latest,
                is_alone: false,
            };
        }

        let Record {
            key, members, old, ..
        } = &self.record;
        let by_members = self
            .acks
            .acked_version(cx, *key, members, condition, now, stale);
        let by_old = self
            .acks
            .acked_version(cx, *key, old, condition, now, stale);

        CommitPoint {
            // A list whose members are all absent does not hold the version up, because the
            // protocol favours availability (rule 7). That holds even if they respond through a
            // third member, since records travel only on direct links.
            version: by_members.unwrap_or(latest).min(by_old.unwrap_or(latest)),
            is_alone: by_members.is_none() && by_old.is_none(),
        }
    }

    /// Refreshes an ack that is too old. A ping is enough, unless contact was broken for so long
    /// that the member may have promised the call. Then the record itself must be acknowledged
    /// again.
    ///
    /// Every reply wakes all calls that wait for the member. If each call then sent another
    /// request, the replies would queue up until all were stale. While a reply is due, this
    /// therefore sends no ping, and repeats the record only once per ack.
    fn refresh_ack(&mut self, cx: &mut ClusterContext<HeldOutput>, member: MemberId, now: Instant) {
        let key = self.record.key;
        let shard = cx.topology.shard_of(member, key);
        let owes_reply = cx.detector.owes_reply(shard);

        if !cx.detector.has_recent_echo(shard, now) {
            if !owes_reply {
                cx.ping_and_watch(member, key, now);
            }
        } else if self.acks.mark_resent(member) || !owes_reply {
            cx.streams.to(shard).enqueue(key);
        }
    }

    /// Returns whether commits are suspended, because this member may be cut off from the other
    /// members and the endpoints (rule 36).
    pub(crate) fn is_withheld(&self) -> bool {
        self.is_withheld
    }

    /// Returns whether the held outputs must wait until the call gets a further message here (rule
    /// 39).
    ///
    /// This member received a message, and was then cut off and stopped serving SIP. It has resumed
    /// since, but another member may have served a retransmission of that message meanwhile.
    fn awaits_retransmission(&self, cx: &ClusterContext<HeldOutput>) -> bool {
        let returned_at = cx.readiness.returned_at();
        let is_unserved_since_return = returned_at.is_some_and(|at| self.served_at < at);
        let holds_outputs_of_input = self.last_input > self.committed && !self.gate.is_empty();
        is_unserved_since_return && holds_outputs_of_input
    }

    /// Decides whether commits are withheld. A member that reaches neither members nor endpoints
    /// would commit steps that no endpoint sees (rule 36).
    fn update_withheld(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        is_alone: bool,
        now: Instant,
    ) {
        let key = self.record.key;
        let may_be_cut_off = is_alone || cx.readiness.is_aside();
        let is_disconnected = may_be_cut_off && !key.is_name() && cx.seems_disconnected(now);

        // Once withheld, commits stay so until contact returns. An ack is not enough: after the
        // heal, a new replica may acknowledge before this member learns that the call has a new
        // owner.
        self.is_withheld = is_disconnected
            || (self.is_withheld && !cx.is_connected(key, now))
            || self.awaits_retransmission(cx);
    }

    /// Approves or refuses the commit of a version that meets the commit condition, and returns
    /// whether it is approved. `is_alone` means that no replica is present to acknowledge it.
    ///
    /// The commit is refused while commits are withheld, in which case a retry is scheduled, and
    /// while it is in doubt whether another member has started a call for the same INVITE; see
    /// `first_record.rs`.
    fn approve_commit(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        is_alone: bool,
        now: Instant,
    ) -> bool {
        self.update_withheld(cx, is_alone, now);
        if self.is_withheld {
            cx.recheck_call_later(self.record.key, now);
            return false;
        }

        let is_approved = !self.is_tentative() || self.try_confirm_first_record(cx, is_alone, now);
        self.has_committed_alone |= is_approved && is_alone;
        is_approved
    }

    /// Advances the committed version, and releases the outputs that it covers. A claimed call is
    /// activated instead, once its current version is committed (rule 14).
    pub(super) fn commit(&mut self, cx: &mut ClusterContext<HeldOutput>, now: Instant) {
        let mut stale = Members::new();
        let CommitPoint {
            version: mut committable,
            is_alone,
        } = self.commit_point(cx, now, &mut stale);
        if committable > self.committed && !self.approve_commit(cx, is_alone, now) {
            committable = self.committed;
        }

        if self.awaits_write(cx) {
            committable = committable.min(self.stored);
            // Until a new call's first record is committed (`is_tentative`), another member may
            // start a call for the same INVITE and replace this one. A restart would forget that,
            // so the record is not stored yet (SIP.md S3.9).
            if !self.is_tentative() {
                cx.writes.request(self.record.key);
            }
        }

        // `self.committed` never falls, whereas `committable` does when acks become stale. A call's
        // outputs need only the former. Replies about a named record (`is_name`), such as a user's
        // registrations, need the latter, because the reader may also query other members (NAMES.md
        // N9).
        self.committed = self.committed.max(committable);
        let has_held_reply = self.record.key.is_name() && !self.gate.is_empty();
        let releasable = if has_held_reply {
            committable
        } else {
            self.committed
        };

        let is_waiting = releasable < self.record.version;
        // Evaluate the call again when a replica responds or becomes silent.
        if is_waiting || self.transient.reconfiguration.is_some() || !self.gate.is_empty() {
            for member in self.record.listed() {
                cx.watch(member, self.record.key);
            }
        }
        if is_waiting {
            for member in stale {
                self.refresh_ack(cx, member, now);
            }
        }

        if self.stage == Stage::Activating {
            if !is_waiting {
                self.finish_activation(cx, now);
            }
            return;
        }

        let is_degraded = self.lacks_redundancy(cx, is_alone);
        self.release_outputs(cx, releasable, is_degraded, now);
    }

    /// Returns whether outputs leave with less redundancy than the policy requires (rule 25).
    fn lacks_redundancy(&self, cx: &ClusterContext<HeldOutput>, is_alone: bool) -> bool {
        let wants_off_site = cx.policy.ack == AckPolicy::Site;
        let lacks_off_site =
            wants_off_site && !has_off_site(cx, self.record.key, &self.record.members);
        (is_alone || lacks_off_site) && cx.policy.copies > 1
    }

    /// Holds `output` until the current version is committed, which may be at once. An output that
    /// a timer caused (`by_timer`) also waits until this member may act on its own (rule 36).
    pub(crate) fn hold(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        output: HeldOutput,
        by_timer: bool,
        now: Instant,
    ) {
        let version = if cx.breaks(Break::ReleaseBeforeAck) {
            0
        } else {
            self.record.version
        };
        self.gate.hold(version, output, by_timer, now);
        cx.held_outputs = cx.held_outputs.saturating_add(1);

        self.advance(cx, now);
        if !self.gate.is_empty() {
            self.expedite(cx);
        }
    }

    /// Sends the current version at once, because an output depends on it.
    pub(crate) fn expedite(&self, cx: &mut ClusterContext<HeldOutput>) {
        for member in self.record.listed() {
            cx.expedite(member, self.record.key);
        }
    }

    /// Releases the outputs up to `committed`. `is_degraded` means that they are counted as sent
    /// with less redundancy than the policy requires (rule 25).
    pub(super) fn release_outputs(
        &mut self,
        cx: &mut ClusterContext<HeldOutput>,
        committed: Version,
        is_degraded: bool,
        now: Instant,
    ) {
        let key = self.record.key;
        let holds_timer_outputs = self.gate.has_by_timer() && !cx.may_act(key, now);
        if holds_timer_outputs {
            cx.recheck_call_later(key, now);
        }

        while let Some((output, since)) = self.gate.release(committed, holds_timer_outputs) {
            self.released_at = now;
            let held = now.since(since);
            cx.held_outputs = cx.held_outputs.saturating_sub(1);
            cx.stats.released += 1;
            cx.stats.degraded += u64::from(is_degraded);
            cx.stats.gate_hold.record(micros(held));
            cx.effects.push(Effect::Release { key, output, held });
        }
    }
}
