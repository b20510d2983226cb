//! Confirms with other members that an owner is silent, like SWIM's indirect probe (SIP.md S3.3).
//!
//! This member is an arbiter for some calls of other owners: it holds the reservations of their
//! INVITEs, and responds to the callers if an owner fails. One bad link can make an owner silent,
//! and must not end the owner's ringing calls. Before the arbiter sends their callers a failure
//! response (the *fallback response*), it therefore asks other members, the *witnesses*. They reply
//! from their own failure detectors, and one that still receives from the owner prevents the
//! fallback response.
//!
//! The table in `context/mod.rs` defines `may_act_for`, `is_cut_off` and `is_present`.

use callring_base::ids::{CallId, MemberId};
use callring_base::sort::DynSort as _;
use callring_base::time::{Duration, Instant};
use smallvec::SmallVec;

use super::pending::Arbiters;
use super::{SetupHandler, TransactionKey};
use crate::context::MemberShard;
use crate::wire::{Frame, SilenceQuery, SilenceReply};

/// How long an owner must be continuously absent, unless membership reports it gone.
pub(super) const MIN_ABSENCE: Duration = Duration::from_secs(2);
/// How long an owner is absent before witnesses are queried.
const QUERY_DELAY: Duration = Duration::from_secs(1);
/// The interval between queries. A reply is valid for `REPLY_LIFETIME`.
const QUERY_INTERVAL: Duration = Duration::from_millis(200);
const REPLY_LIFETIME: Duration = Duration::from_secs(1);
/// The maximum number of witnesses queried.
const WITNESSES: usize = 5;

/// A witness's reply about an absent owner.
#[derive(Clone, Copy, Debug)]
struct WitnessReply {
    witness: MemberId,
    owner_responds: bool,
    at: Instant,
}

/// The reservations of an absent owner that needed attention at the last complete scan.
#[derive(Debug)]
pub(super) struct UnsettledScan {
    pub(super) transactions: Vec<TransactionKey>,
    pub(super) at: Instant,
}

/// Tracks an absent owner of reservations.
#[derive(Debug)]
pub(super) struct Absence {
    pub(super) since: Instant,
    pub(super) unsettled: Option<UnsettledScan>,
    /// When the witnesses were last queried.
    asked_at: Option<Instant>,
    /// The latest reply of each witness.
    replies: SmallVec<WitnessReply, WITNESSES>,
}

impl Absence {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            unsettled: None,
            asked_at: None,
            replies: SmallVec::new(),
        }
    }

    /// Returns whether the witness has recently reported the owner silent.
    fn is_confirmed_by(&self, witness: MemberId, now: Instant) -> bool {
        self.replies
            .iter()
            .find(|reply| reply.witness == witness)
            .is_some_and(|reply| !reply.owner_responds && now.since(reply.at) < REPLY_LIFETIME)
    }
}

impl<HeldOutput> SetupHandler<'_, HeldOutput> {
    /// Returns whether membership, or this member and all witnesses, consider the owner absent.
    /// Queries the witnesses when due. `key` is any call of the owner.
    pub(super) fn confirm_absence(
        &mut self,
        owner: MemberShard,
        key: CallId,
        now: Instant,
    ) -> bool {
        let Some(absence) = self.setup.absent.get(&owner) else {
            return false;
        };
        let absent_for = now.since(absence.since);

        // On the minority side of a partition, all witnesses find the owner silent although it may
        // be answering the call on the other side.
        if !self.cx.may_act_for(owner.member, key) {
            return false;
        }
        if self.cx.is_gone_or_forgotten(owner) {
            return true;
        }

        let is_query_due = absent_for >= QUERY_DELAY
            && absence
                .asked_at
                .is_none_or(|at| now.since(at) >= QUERY_INTERVAL);
        let witnesses = self.witnesses(owner, key);
        if is_query_due {
            let query = SilenceQuery {
                member: owner.member,
                shard: owner.shard,
            };
            for witness in &witnesses {
                self.cx.send(*witness, key, Frame::SilenceQuery(query));
            }
        }

        let Some(absence) = self.setup.absent.get_mut(&owner) else {
            return false;
        };
        if is_query_due {
            absence.asked_at = Some(now);
        }

        // Without witnesses, give membership time to detect the failure.
        let min_absence = if witnesses.is_empty() {
            MIN_ABSENCE * 2
        } else {
            MIN_ABSENCE
        };
        absent_for >= min_absence
            && witnesses
                .iter()
                .all(|witness| absence.is_confirmed_by(*witness, now))
    }

    /// Returns the witnesses for `owner`: the present members that follow it in ID order, which
    /// spreads the queries.
    fn witnesses(&self, owner: MemberShard, key: CallId) -> Arbiters {
        let mut present: Vec<_> = self
            .cx
            .topology
            .live_others()
            .filter(|member| self.cx.is_present(*member, key))
            .collect();
        present.dyn_sort_by_key(|member| (*member < owner.member, *member));
        present.into_iter().take(WITNESSES).collect()
    }

    /// Replies whether this member also finds `query.member` silent.
    pub(super) fn on_silence_query(
        &mut self,
        from: MemberShard,
        query: SilenceQuery,
        now: Instant,
    ) {
        let SilenceQuery { member, shard } = query;
        let subject = MemberShard { member, shard };

        // An owner that this member reaches on an indirect path is running and may yet answer, so
        // it is not reported as silent.
        let is_silent = self.cx.view().is_gone(member) || self.cx.is_cut_off(subject);
        let is_me = member == self.cx.me();

        if !is_me && !is_silent {
            // The last contact may be old, or there may be none. Ping now; the query will be
            // repeated.
            self.cx.links().ping(subject, now);

            // After a start or a stall, this member does not know yet, and does not reply.
            let detector = &self.cx.detector;
            if !detector.has_responded(subject) || detector.is_unconfirmed(subject) {
                return;
            }
        }

        let reply = SilenceReply {
            member,
            shard,
            is_responsive: is_me || !is_silent,
        };
        self.cx.send_shard(from, Frame::SilenceReply(reply));
    }

    /// Stores a witness's reply, in place of its previous one.
    pub(super) fn on_silence_reply(&mut self, from: MemberId, reply: SilenceReply, now: Instant) {
        let SilenceReply { member, shard, .. } = reply;
        let subject = MemberShard { member, shard };
        if let Some(absence) = self.setup.absent.get_mut(&subject) {
            absence.replies.retain(|existing| existing.witness != from);
            absence.replies.push(WitnessReply {
                witness: from,
                owner_responds: reply.is_responsive,
                at: now,
            });
        }
    }
}
