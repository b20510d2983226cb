//! `SipCall`: all legs of a call as one value.
//!
//! One cluster member runs the call, and replicates snapshots of the legs in the call's record.
//!
//! The call matches each message to a leg by transaction, tags and branch; the leg processes it. A
//! forked outgoing INVITE may create several dialogs, each a leg (RFC 3261 12.1.2), and the first
//! 2xx wins (13.2.2.4). The leg that sent the INVITE is the *root* of those forks.
//!
//! A call always stores at least one leg. Any other leg is removed once its transactions have
//! terminated and its effects have been drained. The call ends when all its legs have ended, unless
//! it is kept open. Most queries here combine the corresponding query of [`Leg`] over all legs.

mod forking;
mod takeover;

use std::sync::Arc;

use callring_base::flow::Flow;
use callring_base::limits::LEGS_PER_CALL_MAX;
use callring_base::time::Instant;
use serde::{Deserialize, Serialize};
pub use takeover::PendingLeg;

use super::dialog::{Dialog, DialogState};
use super::digest::{ChallengeOutcome, Login};
use super::effect::{Effect, EndCause, LegId};
use super::leg::{
    CallError, Dial, Egress, HangupOptions, Leg, LegSnapshot, LegSnapshotExt, branch_hash,
    server_key,
};
use super::message::Message;
use super::transaction::key::TransactionKey;

/// A leg with its ID.
#[derive(Clone, Debug)]
struct LegEntry {
    id: LegId,
    /// The leg that sent the initial INVITE. Equal to `id` unless this leg is a fork.
    root: LegId,
    leg: Leg,
}

impl LegEntry {
    fn dialog_hash(&self) -> u32 {
        let dialog = self.leg.dialog();
        dialog_hash(&dialog.call_id, &dialog.remote_tag)
    }
}

/// The SIP state of a call: its legs, each a dialog with its transactions.
#[derive(Clone, Debug)]
pub struct SipCall {
    /// The leg that started the call, or the oldest remaining one.
    first: LegEntry,
    others: Vec<LegEntry>,
    /// The ID of the next leg.
    next_id: u16,
    /// If true, the call outlives its last leg.
    kept_open: bool,
    removed: RemovedDialogs,
}

/// How many removed legs a call remembers.
const REMOVED_DIALOGS_MAX: usize = 4;

/// The [`dialog_hash`] of the latest legs that have been removed, newest first, except for outgoing
/// legs that had no 2xx. With these hashes, a late duplicate of a 2xx is not mistaken for a new
/// dialog. An unused element is 0, which no hash is. Snapshots omit the list.
#[derive(Clone, Copy, Debug, Default)]
struct RemovedDialogs([u32; REMOVED_DIALOGS_MAX]);

impl RemovedDialogs {
    /// Adds a hash, and drops the oldest if the list is full.
    fn push(&mut self, hash: u32) {
        self.0.rotate_right(1);
        self.0[0] = hash;
    }

    fn is_empty(self) -> bool {
        self.0[0] == 0
    }

    fn contains(self, hash: u32) -> bool {
        self.0.contains(&hash)
    }

    fn hashes(self) -> impl Iterator<Item = u32> {
        self.0.into_iter().filter(|hash| *hash != 0)
    }
}

/// Identifies a dialog within its call, after the leg has been removed. The hash is never 0.
#[doc(hidden)]
#[must_use]
pub fn dialog_hash(call_id: &str, remote_tag: &str) -> u32 {
    let hash = branch_hash(call_id).rotate_left(32) ^ branch_hash(remote_tag);
    u32::try_from(hash >> 32).unwrap_or(0).max(1)
}

/// How a call handled a response, and what remains for the caller to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseDisposition {
    /// A leg consumed the response, or it can be ignored.
    Taken,
    /// A 2xx that creates an unwanted dialog. Send ACK and BYE (RFC 3261 13.2.2.4).
    Unwanted,
    /// A response to an INVITE that was pending when its leg ended. Acknowledge it, or cancel the
    /// INVITE again.
    Late,
}

impl SipCall {
    fn with_first_leg(leg: Leg) -> Self {
        let id = LegId(0);
        Self {
            first: LegEntry { id, root: id, leg },
            others: Vec::new(),
            next_id: 1,
            kept_open: false,
            removed: RemovedDialogs::default(),
        }
    }

    fn all(&self) -> impl Iterator<Item = &LegEntry> {
        std::iter::once(&self.first).chain(&self.others)
    }

    fn all_mut(&mut self) -> impl Iterator<Item = &mut LegEntry> {
        std::iter::once(&mut self.first).chain(&mut self.others)
    }

    fn is_full(&self) -> bool {
        self.others.len().saturating_add(1) >= LEGS_PER_CALL_MAX
    }

    /// Creates a call from a received INVITE or SUBSCRIBE without a To tag. `local_tag` is our To
    /// tag: a [locator](crate::locator), from which any member can find the call.
    #[must_use]
    pub fn incoming(invite: Message, flow: &Flow, local_tag: &str, now: Instant) -> Self {
        Self::with_first_leg(Leg::incoming(invite, flow, local_tag, now))
    }

    /// Creates a call by sending an INVITE; see `Leg::outgoing`.
    ///
    /// # Errors
    /// [`CallError::Write`] if the INVITE cannot be built.
    pub fn outgoing(
        dial: &Dial,
        call_id_and_tag: [&str; 2],
        egress: Egress,
    ) -> Result<Self, CallError> {
        Ok(Self::with_first_leg(Leg::outgoing(
            dial,
            call_id_and_tag,
            egress,
        )?))
    }

    /// Creates an outgoing call whose next hop must first be resolved; see
    /// [`Leg::outgoing_unresolved`].
    ///
    /// # Errors
    /// [`CallError::Write`] if the target is invalid.
    pub fn outgoing_unresolved(
        dial: &Dial,
        call_id_and_tag: [&str; 2],
        flow: &Flow,
    ) -> Result<Self, CallError> {
        Ok(Self::with_first_leg(Leg::outgoing_unresolved(
            dial,
            call_id_and_tag,
            flow,
        )?))
    }

    /// Creates a call without legs. An ended placeholder leg stores `flow`, from which later legs
    /// can be sent.
    #[must_use]
    pub fn legless(flow: &Flow) -> Self {
        Self::with_first_leg(Leg::placeholder(flow))
    }

    /// Sets whether the call stays alive after all its legs have ended.
    pub fn keep_open(&mut self, open: bool) {
        self.kept_open = open;
    }

    /// Whether the call stays alive after all its legs have ended; see [`SipCall::keep_open`].
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.kept_open
    }

    /// Whether the call is kept open although all its legs have ended.
    #[must_use]
    pub fn is_legless(&self) -> bool {
        self.kept_open && self.all().all(|entry| entry.leg.ended().is_some())
    }

    /// Returns the oldest leg that matches the predicate.
    #[must_use]
    pub fn find(&self, predicate: impl Fn(&Leg) -> bool) -> Option<LegId> {
        self.all()
            .find(|entry| predicate(&entry.leg))
            .map(|entry| entry.id)
    }

    /// Adds an outgoing leg and queues its INVITE; see `Leg::outgoing`.
    ///
    /// # Errors
    /// [`CallError::TooMany`] if the leg limit is reached, [`CallError::Ended`] if the call has
    /// ended, [`CallError::Write`] if the INVITE cannot be built.
    pub fn dial(
        &mut self,
        id: LegId,
        dial: &Dial,
        call_id_and_tag: [&str; 2],
        egress: Egress,
    ) -> Result<(), CallError> {
        self.add(id, || Leg::outgoing(dial, call_id_and_tag, egress))
    }

    /// Adds an outgoing leg whose INVITE waits until DNS has resolved its next hop; see
    /// [`Leg::outgoing_unresolved`].
    ///
    /// # Errors
    /// As for [`SipCall::dial`].
    pub fn dial_unresolved(
        &mut self,
        id: LegId,
        dial: &Dial,
        call_id_and_tag: [&str; 2],
        flow: &Flow,
    ) -> Result<(), CallError> {
        self.add(id, || Leg::outgoing_unresolved(dial, call_id_and_tag, flow))
    }

    /// Adds the incoming leg of a further initial INVITE.
    ///
    /// # Errors
    /// As for [`SipCall::dial`].
    #[doc(hidden)]
    pub fn add_incoming(&mut self, leg: Leg) -> Result<(), CallError> {
        self.add(self.next_leg(), || Ok(leg))
    }

    /// Adds the leg that `create` returns, if the call can take another.
    fn add(
        &mut self,
        id: LegId,
        create: impl FnOnce() -> Result<Leg, CallError>,
    ) -> Result<(), CallError> {
        if self.ended().is_some() {
            return Err(CallError::Ended);
        }

        if self.is_full() {
            self.evict_ended_leg();
        }
        if self.is_full() || id == LegId::NONE {
            return Err(CallError::TooMany);
        }

        let leg = create()?;
        self.next_id = self.next_id.max(id.0.saturating_add(1));
        self.others.reserve_exact(1);
        self.others.push(LegEntry { id, root: id, leg });
        Ok(())
    }

    /// Removes a leg that has ended, other than the first leg, so that a ring group can go on
    /// dialling. Such a leg only handles retransmissions. The oldest one that was never answered is
    /// preferred, because any other may still be retransmitting its BYE.
    fn evict_ended_leg(&mut self) {
        let has_ended = |entry: &LegEntry| entry.leg.ended().is_some() && entry.leg.is_drained();
        let has_failed = |entry: &LegEntry| has_ended(entry) && entry.leg.has_dial_failed();

        if let Some(index) = self.others.iter().position(has_failed) {
            self.others.remove(index);
        } else if let Some(index) = self.others.iter().position(has_ended) {
            let entry = self.others.remove(index);
            self.removed.push(entry.dialog_hash());
        }
    }

    /// The ID that the next leg will get.
    #[must_use]
    pub fn next_leg(&self) -> LegId {
        LegId(self.next_id)
    }

    /// The ID of the first leg.
    #[must_use]
    pub fn first_id(&self) -> LegId {
        self.first.id
    }

    /// The leg that started the call, or the oldest remaining one.
    #[must_use]
    pub fn first(&self) -> &Leg {
        &self.first.leg
    }

    /// The legs with their IDs, in order of creation.
    pub fn legs(&self) -> impl Iterator<Item = (LegId, &Leg)> {
        self.all().map(|entry| (entry.id, &entry.leg))
    }

    /// The IDs of all legs.
    #[must_use]
    pub fn leg_ids(&self) -> Vec<LegId> {
        self.all().map(|entry| entry.id).collect()
    }

    /// All legs, mutably.
    pub fn legs_mut(&mut self) -> impl Iterator<Item = &mut Leg> {
        self.all_mut().map(|entry| &mut entry.leg)
    }

    /// Returns a leg, or `None` if it has terminated and been removed.
    #[must_use]
    pub fn leg(&self, id: LegId) -> Option<&Leg> {
        self.all()
            .find(|entry| entry.id == id)
            .map(|entry| &entry.leg)
    }

    /// As [`SipCall::leg`].
    pub fn leg_mut(&mut self, id: LegId) -> Option<&mut Leg> {
        self.all_mut()
            .find(|entry| entry.id == id)
            .map(|entry| &mut entry.leg)
    }

    /// Returns the leg that sent this leg's initial INVITE: the leg itself unless it is a fork.
    #[must_use]
    pub fn root(&self, id: LegId) -> Option<LegId> {
        self.all()
            .find(|entry| entry.id == id)
            .map(|entry| entry.root)
    }

    /// Handles a request that belongs to one of the call's dialogs or transactions.
    pub fn on_request(&mut self, request: Message, flow: &Flow, now: Instant) {
        let id = self.leg_of(&request);
        if let Some(leg) = self.leg_mut(id) {
            leg.on_request(request, flow, now);
        }
        self.sweep();
    }

    /// Selects the leg for a request: by transaction, then dialog, then Call-ID, else the first
    /// leg. That leg rejects a request that does not match it.
    #[must_use]
    pub fn leg_of(&self, request: &Message) -> LegId {
        if self.others.is_empty() {
            return self.first.id;
        }

        let key = server_key(request);
        let cancelled_invite = key.cancelled_invite();
        let has_transaction = |leg: &Leg| {
            leg.servers().has(&key)
                || cancelled_invite
                    .as_ref()
                    .is_some_and(|invite| leg.servers().has(invite))
        };

        self.find(has_transaction)
            .or_else(|| self.find(|leg| leg.dialog().matches(request)))
            .or_else(|| self.find(|leg| leg.dialog().call_id == request.call_id()))
            .unwrap_or(self.first.id)
    }

    /// Handles a 401 or 407. Call it before [`SipCall::on_response`]. `login` returns our
    /// credentials for the request's flow. Returns `None` if there are none or the request already
    /// has a final response.
    pub fn on_challenge(
        &mut self,
        rejection: &Message,
        login: &dyn Fn(&Flow) -> Option<Arc<Login>>,
    ) -> Option<ChallengeOutcome> {
        // Each fork has its own copy of the INVITE transaction, so every leg must see the
        // challenge. Unlike `next`, `last` visits them all.
        let challenge = |leg: &mut Leg| leg.clients_mut().on_challenge(rejection, login);
        self.legs_mut().filter_map(challenge).last()
    }

    /// Adopts the connection on which a callee has responded to our initial INVITE, in place of the
    /// lost one that carried the INVITE (RFC 3261 18.2.2).
    pub fn adopt_response_flow(&mut self, response: &Message, flow: &Flow) {
        let branch = response.branch().unwrap_or_default();
        for leg in self.legs_mut() {
            if leg.clients().has_initial_invite_with(branch) {
                leg.adopt_response_flow(flow);
            }
        }
    }

    /// Yields the next hops that callees have just given as host names. Resolve each, and pass the
    /// result to [`Leg::set_next_hop`].
    pub fn take_hops_to_resolve(&mut self) -> impl Iterator<Item = (LegId, String)> {
        self.all_mut()
            .filter_map(|entry| Some((entry.id, entry.leg.take_hop_to_resolve()?)))
    }

    /// Yields the next hops whose server has stopped responding to in-dialog requests. Resolve
    /// each, and pass another of its servers to [`Leg::try_server`].
    pub fn take_unresponsive_hops(&mut self) -> impl Iterator<Item = (LegId, String)> {
        self.all_mut()
            .filter_map(|entry| Some((entry.id, entry.leg.take_unresponsive_hop()?)))
    }

    /// Ends a leg; see `Leg::hang_up_with`. Cancelling an INVITE cancels all its forks.
    pub fn hang_up(&mut self, id: LegId, options: HangupOptions) {
        let root = self.root(id);
        let is_dialing = self.leg(id).is_some_and(Leg::is_dialing);

        // The oldest fork that is still dialling sends the CANCEL for all.
        let selected = self.all_mut().find(|entry| {
            if is_dialing {
                Some(entry.root) == root && entry.leg.is_dialing()
            } else {
                entry.id == id
            }
        });
        if let Some(entry) = selected {
            entry.leg.hang_up_with(options);
        }

        self.propagate_cancel();
    }

    /// Hangs up all legs.
    pub fn hang_up_all(&mut self) {
        for id in self.leg_ids() {
            self.hang_up(id, HangupOptions::default());
        }
    }

    /// Ends the call because a peer has hung up at another member that was also running the call,
    /// as during a network partition (PROTOCOL.md rule 22).
    ///
    /// That member's notification does not identify the leg. A call with a single leg ends without
    /// a message. With several legs, all are hung up: the other peers are still in the call, and a
    /// redundant BYE is harmless.
    pub fn ended_elsewhere(&mut self) {
        // This applies even if only one leg is still up, because the BYE may have been for a leg
        // that has already ended here.
        if !self.others.is_empty() {
            self.hang_up_all();
        } else {
            self.legs_mut().for_each(Leg::ended_elsewhere);
        }
    }

    /// Ends all legs without any message or event; see `Leg::abandon`.
    pub fn abandon(&mut self) {
        self.legs_mut().for_each(Leg::abandon);
    }

    /// Returns and clears the flag that marks the call's record as out of date.
    pub fn take_changed(&mut self) -> bool {
        let mut changed = false;
        for leg in self.legs_mut() {
            changed |= leg.take_changed();
        }
        changed
    }

    /// Drains the effects of all legs, in order.
    pub fn take_effects(&mut self) -> Vec<(LegId, Effect)> {
        let mut effects = Vec::new();
        for entry in self.all_mut().filter(|entry| !entry.leg.is_drained()) {
            let drained = entry.leg.take_effects();
            effects.extend(drained.into_iter().map(|effect| (entry.id, effect)));
        }
        effects
    }

    /// The first leg's end cause, once all legs have ended and the call is not kept open.
    #[must_use]
    pub fn ended(&self) -> Option<EndCause> {
        if self.kept_open || self.all().any(|entry| entry.leg.ended().is_none()) {
            return None;
        }
        self.first().ended()
    }

    /// Whether the leg `root` or any of its forks has not ended.
    #[must_use]
    pub fn has_live_leg_of(&self, root: LegId) -> bool {
        self.all()
            .any(|entry| entry.root == root && entry.leg.ended().is_none())
    }

    /// Whether a peer has ended its leg or responded to our BYE.
    #[must_use]
    pub fn is_end_confirmed(&self) -> bool {
        self.all().any(|entry| entry.leg.is_end_confirmed())
    }

    /// Whether a 2xx that we have queued or sent is waiting for its ACK.
    #[must_use]
    pub fn is_unacked(&self) -> bool {
        self.all().any(|entry| entry.leg.is_unacked())
    }

    /// Whether one of its dialogs is confirmed.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.all()
            .any(|entry| entry.leg.dialog().stage == DialogState::Confirmed)
    }

    /// Whether all its dialogs are early.
    #[must_use]
    pub fn is_early(&self) -> bool {
        self.all()
            .all(|entry| entry.leg.dialog().stage == DialogState::Early)
    }

    /// Whether the call has ended and all its transactions have terminated.
    #[must_use]
    pub fn is_terminated(&self) -> bool {
        !self.kept_open && self.all().all(|entry| entry.leg.is_terminated())
    }

    /// Whether the call's snapshots capture all its state; see [`Leg::is_quiescent`].
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        self.all().all(|entry| entry.leg.is_quiescent())
    }

    /// Whether the call has ended and can be dropped, because all further retransmissions can be
    /// answered without it; see `Leg::can_be_dropped`.
    #[must_use]
    pub fn can_be_dropped(&self) -> bool {
        !self.kept_open && self.all().all(|entry| entry.leg.can_be_dropped())
    }

    /// Drops the SDP and the client transactions once each leg has completed a BYE. A
    /// retransmitted 2xx is then acknowledged statelessly.
    pub fn compact(&mut self) {
        if !self.kept_open && self.all().all(|entry| entry.leg.has_completed_bye()) {
            self.legs_mut().for_each(Leg::compact);
        }
    }

    /// The latest time at which the next REFER subscription of a leg expires.
    #[must_use]
    pub fn refer_expiry(&self) -> Option<Instant> {
        self.all()
            .filter_map(|entry| entry.leg.subscriptions().refer_expiry())
            .max()
    }

    /// Whether a leg's BYE is ready to be sent; see [`Leg::owes_bye`].
    #[must_use]
    pub fn owes_bye(&self) -> bool {
        self.all().any(|entry| entry.leg.owes_bye())
    }

    /// Whether a request matches one of the call's server transactions.
    #[must_use]
    pub fn has_transaction(&self, request: &Message) -> bool {
        let key = server_key(request);
        self.all().any(|entry| entry.leg.servers().has(&key))
    }

    /// The number of live transactions.
    #[must_use]
    pub fn transactions(&self) -> usize {
        self.all().map(|entry| entry.leg.transactions()).sum()
    }

    /// Whether a 2xx has been sent in a leg's initial transaction `key`, or `None` if no leg has
    /// that transaction; see `Leg::outcome_of`.
    #[must_use]
    pub fn outcome_of(&self, key: &TransactionKey) -> Option<bool> {
        self.all().find_map(|entry| entry.leg.outcome_of(key))
    }

    /// Whether a final response, 2xx or not, has been sent in the server transaction `key`.
    #[must_use]
    pub fn is_invite_answered(&self, key: &TransactionKey) -> bool {
        self.all().any(|entry| entry.leg.servers().is_answered(key))
    }

    /// The key of the first leg's initial INVITE or SUBSCRIBE server transaction, while it lives.
    #[must_use]
    pub fn invite_key(&self) -> Option<&TransactionKey> {
        self.first().invite_key()
    }

    /// When [`SipCall::on_timeout`] must next be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.all()
            .filter_map(|entry| entry.leg.next_deadline())
            .min()
    }

    /// Fires all timers that are due.
    pub fn on_timeout(&mut self, now: Instant) {
        for leg in self.legs_mut() {
            leg.on_timeout(now);
        }

        if !self.others.is_empty() {
            self.propagate_cancel();
            // A timeout of the INVITE ends only the fork whose timer fired, as `Rejected`. The
            // other forks of that INVITE must end too.
            let is_rejected = |entry: &&LegEntry| entry.leg.ended() == Some(EndCause::Rejected);
            let roots: Vec<_> = self
                .all()
                .filter(is_rejected)
                .map(|entry| entry.root)
                .collect();
            for root in roots {
                self.end_other_forks(root, None, EndCause::Rejected);
            }
        }

        self.sweep();
    }

    /// Removes terminated legs whose effects have been drained. One leg always remains.
    fn sweep(&mut self) {
        if self.others.is_empty() {
            return;
        }

        self.transfer_dial_timers();

        let is_finished = |entry: &LegEntry| entry.leg.is_terminated() && entry.leg.is_drained();
        let mut keep_hash = |entry: LegEntry| {
            if !entry.leg.has_dial_failed() {
                self.removed.push(entry.dialog_hash());
            }
        };

        for entry in self.others.extract_if(.., |entry| is_finished(entry)) {
            keep_hash(entry);
        }
        if is_finished(&self.first) && !self.others.is_empty() {
            let oldest = self.others.remove(0);
            keep_hash(std::mem::replace(&mut self.first, oldest));
        }
    }

    /// Returns the [`dialog_hash`] of each leg, and of the latest answered legs that have been
    /// removed.
    #[doc(hidden)]
    pub fn dialog_hashes(&self) -> impl Iterator<Item = u32> {
        self.all()
            .map(LegEntry::dialog_hash)
            .chain(self.removed.hashes())
    }

    /// Whether the call consists only of its original incoming leg.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.others.is_empty() && self.first.id == LegId(0) && !self.first.leg.is_outgoing()
    }

    /// Whether the call is a standalone subscription (RFC 6665).
    #[must_use]
    pub fn is_subscription(&self) -> bool {
        self.first.leg.is_subscription()
    }

    /// Takes a snapshot of all legs but the first.
    #[must_use]
    pub fn snapshot_other_legs(&self, now: Instant) -> OtherLegsSnapshot {
        let snapshot = |entry: &LegEntry| LegEntrySnapshot {
            id: entry.id,
            root: entry.root,
            core: entry.leg.snapshot(now),
            extra: entry.leg.extra_snapshot(now),
        };

        OtherLegsSnapshot {
            first: FirstLegIds {
                id: self.first.id,
                root: self.first.root,
            },
            others: self.others.iter().map(snapshot).collect(),
            next: self.next_id,
        }
    }

    /// Restores a call. `snapshot_at` is the time of the snapshots on this node's clock.
    #[must_use]
    pub fn restore(
        snapshot: LegSnapshot,
        extra: LegSnapshotExt,
        legs: OtherLegsSnapshot,
        snapshot_at: Instant,
    ) -> Self {
        let first = LegEntry {
            id: legs.first.id,
            root: legs.first.root,
            leg: Leg::restore(snapshot, extra, snapshot_at),
        };
        let others = legs.others.into_iter().map(|other| LegEntry {
            id: other.id,
            root: other.root,
            leg: Leg::restore(other.core, other.extra, snapshot_at),
        });

        Self {
            first,
            others: others.collect(),
            next_id: legs.next.max(1),
            kept_open: false,
            removed: RemovedDialogs::default(),
        }
    }
}

/// The snapshots of all legs but the first, and the leg IDs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OtherLegsSnapshot {
    first: FirstLegIds,
    others: Vec<LegEntrySnapshot>,
    next: u16,
}

/// The IDs of the first [`LegEntry`] in a record.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct FirstLegIds {
    id: LegId,
    root: LegId,
}

/// A further [`LegEntry`] in a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct LegEntrySnapshot {
    id: LegId,
    root: LegId,
    core: LegSnapshot,
    extra: LegSnapshotExt,
}

impl OtherLegsSnapshot {
    /// The number of legs besides the first.
    #[must_use]
    pub fn len(&self) -> usize {
        self.others.len()
    }

    /// Whether the leg IDs are unique and within the leg limit. A decoded record is not trusted.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let others = self.others.iter().map(|other| other.id);
        let mut ids: Vec<LegId> = std::iter::once(self.first.id).chain(others).collect();
        let count = ids.len();

        ids.sort_unstable();
        ids.dedup();
        ids.len() == count && count <= LEGS_PER_CALL_MAX
    }

    /// The dialogs of these legs, for inspection.
    pub fn dialogs(&self) -> impl Iterator<Item = &Dialog> {
        self.others.iter().map(|other| other.core.dialog())
    }

    /// Whether the call has only its first leg.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.others.is_empty()
    }
}
