//! The call table of a shard, with its indexes and counters: INVITE transactions, ring positions,
//! sources, setups and deadlines.
//!
//! A hibernated call keeps only its index data here, and still counts towards every limit. Scans of
//! the table proceed by *segment*, which is one of `RING_SEGMENTS` equal parts of the hash ring, so
//! that they can be done in batches.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use callring_app::PeerTable;
use callring_base::ids::CallId;
use callring_base::limits::{SETUPS_MAX, SETUPS_PER_SOURCE_MAX};
use callring_base::map::{KeyedState, Map, RING_SEGMENTS, hash_untrusted};
use callring_base::quota::Net;
use callring_base::time::Instant;
use callring_cluster::wire::InviteOutcome;
use callring_sip::dialog::{Dialog, DialogRole, DialogState};
use callring_sip::effect::LegId;
use callring_sip::locator::Sealer;
use callring_sip::transaction::key::TransactionKey;

use super::counts::{Counts, NodeCounts};
use super::ended::EndedCalls;
use super::server_loss::GivenUpDialogs;
use super::server_monitor::ServerMonitor;
use crate::io::{CallCounts, Output};
use crate::shard::admission::CallLoad;
use crate::shard::call_state::{ActiveCall, SourceHash};
use crate::shard::common::earliest;

/// The index data of a hibernated call.
#[derive(Debug, Default)]
pub(super) struct HibernatedCall {
    /// The call's entry in the deadline index.
    pub(super) deadline: Option<Instant>,
    /// See [`ActiveCall::cseq_floor`].
    pub(super) cseq_floor: u32,
    /// See [`crate::shard::call_state::IndexEntry::invite`].
    pub(super) invite: Option<Box<TransactionKey>>,
    /// See [`crate::shard::call_state::IndexEntry::reported_outcome`].
    pub(super) reported_outcome: Option<InviteOutcome>,
    /// Whether the per-position and per-peer counts include the call, which they do until it ends.
    pub(super) is_counted: bool,
    /// See [`crate::shard::call_state::IndexEntry::is_legless`].
    pub(super) is_legless: bool,
    /// See [`crate::shard::call_state::IndexEntry::source_hash`].
    pub(super) source_hash: u32,
    /// Whether the call's UAs use only addresses and connections that last as long as this member.
    pub(super) is_local: bool,
    /// See [`ActiveCall::peers`].
    #[expect(clippy::box_collection, reason = "most have none, and there are many")]
    pub(super) peers: Option<Box<Vec<(LegId, String)>>>,
}

/// The numbers of entries in a [`CallTable`].
pub(crate) struct CallTableSizes {
    pub(crate) calls: usize,
    /// The indexed INVITE transactions.
    pub(crate) invites: usize,
    pub(crate) deadlines: usize,
    /// The calls in setup.
    pub(crate) setups: usize,
}

/// The calls of one shard. Every method keeps the indexes and counters consistent with them.
pub(crate) struct CallTable {
    /// The decoded calls.
    active: Map<CallId, Box<ActiveCall>>,
    /// The idle calls, whose state only the cluster layer has.
    hibernated: Map<CallId, HibernatedCall>,
    pub(crate) ended: EndedCalls,
    pub(crate) server_monitor: ServerMonitor,
    pub(crate) given_up_dialogs: GivenUpDialogs,
    /// Finds the call of a retransmitted INVITE or a CANCEL, which have no To tag.
    invites: Map<TransactionKey, CallId>,
    /// The INVITEs whose Via does not name their source, by their key without sent-by.
    invites_behind_nat: Map<TransactionKey, CallId>,
    /// The number of live calls at each ring position.
    calls_by_position: Counts,
    /// The number of live calls without a leg.
    legless: u32,
    /// Ended originated calls, each with the time until which its last record (its tombstone) is
    /// retained to recognise a repeated originate request. Roughly oldest first.
    pub(super) tombstones: VecDeque<(CallId, Instant)>,
    /// The ended calls that are kept for their tasks: see [`super::final_tasks`].
    pub(super) with_final_tasks: BTreeSet<CallId>,
    /// The number of live calls per source: see `IndexEntry::source_hash`.
    calls_by_source: Counts,
    /// The hasher for a [`SourceHash`], keyed alike on all shards.
    source_hasher: KeyedState,
    node_counts: Option<Box<NodeCounts>>,
    /// The calls in setup per source, to limit INVITE floods. A call counts until its 2xx is
    /// acknowledged or it ends, so a flood only causes new calls to be rejected.
    setups: Counts,
    deadlines: BTreeSet<(Instant, CallId)>,
    /// When deadlines were last processed. An earlier deadline that is still pending is reported as
    /// due at this time. The runtime would otherwise mistake the backlog for a stall.
    last_poll: Instant,
}

/// Returns whether the sent-by of a request's Via has another address than its source.
fn is_behind_nat(key: &TransactionKey, source: SocketAddr) -> bool {
    let TransactionKey::Rfc3261 { sent_by, .. } = key else {
        return false;
    };
    let address = sent_by
        .parse::<SocketAddr>()
        .map(|socket| socket.ip())
        .or_else(|_| sent_by.trim_matches(['[', ']']).parse());
    address != Ok(source.ip().to_canonical())
}

fn without_sent_by(key: &TransactionKey) -> Option<TransactionKey> {
    let TransactionKey::Rfc3261 { branch, method, .. } = key else {
        return None;
    };
    Some(TransactionKey::Rfc3261 {
        branch: branch.clone(),
        sent_by: Box::default(),
        method: method.clone(),
    })
}

impl CallTable {
    /// Enables or disables node-wide counting after the limits have changed.
    pub(crate) fn set_node_counts(&mut self, node_counts: Option<Box<NodeCounts>>) {
        if node_counts.is_some() != self.node_counts.is_some() {
            self.node_counts = node_counts;
        }
    }

    pub(crate) fn new(
        hasher: KeyedState,
        sealer: &Sealer,
        node_counts: Option<Box<NodeCounts>>,
    ) -> Self {
        let secret = |name: &[u8]| u64::try_from(sealer.fingerprint(&[name]) >> 64).unwrap_or(0);
        Self {
            active: Map::with_hasher(hasher),
            hibernated: Map::with_hasher(hasher),
            ended: EndedCalls::new(hasher),
            server_monitor: ServerMonitor::default(),
            given_up_dialogs: GivenUpDialogs::default(),
            invites: Map::with_hasher(hasher),
            invites_behind_nat: Map::with_hasher(hasher),
            calls_by_position: Counts::new(hasher),
            legless: 0,
            tombstones: VecDeque::new(),
            with_final_tasks: BTreeSet::new(),
            calls_by_source: Counts::new(hasher),
            source_hasher: KeyedState::new(secret(b"caller 1"), secret(b"caller 2")),
            node_counts,
            setups: Counts::new(hasher),
            deadlines: BTreeSet::new(),
            last_poll: Instant::START,
        }
    }

    // ---- queries ----

    /// Returns whether the call is active or hibernated here.
    pub(crate) fn contains(&self, key: CallId) -> bool {
        self.active.contains_key(&key) || self.is_hibernated(key)
    }

    pub(super) fn is_hibernated(&self, key: CallId) -> bool {
        self.hibernated.contains_key(&key)
    }

    /// Returns an active call.
    pub(crate) fn get(&self, key: CallId) -> Option<&ActiveCall> {
        self.active.get(&key).map(Box::as_ref)
    }

    /// Returns an active call to run. Afterwards, update the indexes with [`CallTable::recount`]
    /// and [`CallTable::schedule`].
    pub(super) fn get_mut(&mut self, key: CallId) -> Option<&mut ActiveCall> {
        self.active.get_mut(&key).map(Box::as_mut)
    }

    /// Records that a dialog has ended, if its call is a lingering one.
    pub(crate) fn note_ended_dialog(&mut self, key: CallId, dialog: &Dialog) {
        if let Some(lingering) = self.get_mut(key).and_then(|call| call.lingering.as_mut()) {
            lingering.note_ended_dialog(dialog);
        }
    }

    /// Returns the active calls in one segment of the ring.
    pub(crate) fn active_in(&self, segment: u8) -> impl Iterator<Item = &ActiveCall> {
        let active = self.active.segment(segment, RING_SEGMENTS);
        active.map(|(_, call)| &**call)
    }

    /// Returns the calls in one segment of the ring that must be checked when another member's
    /// address is lost. These are all active calls, and the hibernated ones that are not known to
    /// use only this member's addresses.
    pub(super) fn address_check_candidates_in(&self, segment: u8) -> impl Iterator<Item = CallId> {
        let active = self
            .active
            .segment(segment, RING_SEGMENTS)
            .map(|(key, _)| *key);
        let hibernated = self.hibernated.segment(segment, RING_SEGMENTS);
        let foreign = hibernated.filter(|(_, call)| !call.is_local);
        active.chain(foreign.map(|(key, _)| *key))
    }

    /// Returns the call that an INVITE transaction belongs to.
    pub(crate) fn of_invite(&self, transaction: &TransactionKey) -> Option<CallId> {
        self.invites.get(transaction).copied()
    }

    /// Returns the call of an INVITE from behind NAT, for a CANCEL from the same source that
    /// differs from it only in the sent-by of its Via.
    pub(crate) fn of_invite_behind_nat(
        &self,
        transaction: &TransactionKey,
        call_id: &str,
        source: SocketAddr,
    ) -> Option<CallId> {
        let key = *self
            .invites_behind_nat
            .get(&without_sent_by(transaction)?)?;
        let dialog = self.active.get(&key)?.sip.first().dialog();
        (dialog.call_id == call_id && dialog.flow.remote == source).then_some(key)
    }

    /// Returns the number of live calls at a ring position.
    pub(crate) fn at_position(&self, position: u64) -> u32 {
        self.calls_by_position.get(position)
    }

    /// Returns the number of calls that have not ended.
    pub(crate) fn live(&self) -> u32 {
        self.calls_by_position.total()
    }

    /// Returns the number of live calls without a leg.
    pub(crate) fn legless(&self) -> u32 {
        self.legless
    }

    /// Returns the number of live calls that a source started.
    pub(crate) fn of_source(&self, source: Net) -> u32 {
        let SourceHash(source_hash) = self.net_hash(source);
        self.calls_by_source.get(count_key(source_hash))
    }

    /// Returns the counts to compare with the limits, for a new call from `source`.
    pub(crate) fn load(&self, source: SourceHash) -> CallLoad {
        let source_hash = count_key(source.0);
        let mut load = CallLoad {
            of_source: self.calls_by_source.get(source_hash),
            total: self.live(),
            is_node_wide: self.node_counts.is_some(),
        };

        if let Some(others) = &self.node_counts {
            load.of_source = load.of_source.saturating_add(others.of_source(source_hash));
            load.total = load.total.saturating_add(others.total());
        }
        load
    }

    /// Stores another shard's counts.
    pub(crate) fn on_counts(&mut self, counts: &CallCounts) {
        if let Some(node_counts) = &mut self.node_counts {
            node_counts.on_report(counts);
        }
    }

    /// Returns the next count report for another shard.
    pub(crate) fn poll_counts(&mut self, now: Instant) -> Option<Output> {
        let live = self.live();
        self.node_counts
            .as_mut()?
            .poll_report(&self.calls_by_source, live, now)
    }

    pub(crate) fn source_hash(&self, address: IpAddr) -> SourceHash {
        self.net_hash(Net::source(address))
    }

    fn net_hash(&self, source: Net) -> SourceHash {
        let hash = hash_untrusted(&source.bits(), &self.source_hasher);
        SourceHash(u32::try_from(hash >> 32).unwrap_or(0).max(1))
    }

    /// Returns the counter label of the setup limit that prevents another call from this source, if
    /// any.
    pub(crate) fn exceeded_setup_limit(&self, source: SourceHash) -> Option<&'static str> {
        if self.setups.get(count_key(source.0)) >= SETUPS_PER_SOURCE_MAX {
            return Some("setups_per_source");
        }
        (self.setups.total() >= SETUPS_MAX).then_some("setups")
    }

    pub(crate) fn sizes(&self) -> CallTableSizes {
        CallTableSizes {
            calls: self.active.len().saturating_add(self.hibernated.len()),
            invites: self.invites.len() + self.invites_behind_nat.len(),
            deadlines: self.deadlines.len(),
            setups: usize::try_from(self.setups.total()).unwrap_or(usize::MAX),
        }
    }

    // ---- insertion and removal ----

    /// Adds an active call and indexes it.
    pub(super) fn insert(&mut self, key: CallId, mut call: Box<ActiveCall>) {
        if let Some(invite) = &call.index.invite {
            self.invites.insert(invite.clone(), key);
            if is_behind_nat(invite, call.sip.first().dialog().flow.remote)
                && let Some(alias) = without_sent_by(invite)
            {
                self.invites_behind_nat.insert(alias, key);
            }
        }

        let dialog = call.sip.first().dialog();
        let source = call.index.setup_source;
        let SourceHash(source_hash) =
            source.unwrap_or_else(|| self.source_hash(dialog.flow.remote.ip()));
        if source.is_some() {
            self.setups.increment(count_key(source_hash));
        }

        if call.sip.ended().is_none() {
            call.index.is_counted = true;
            self.calls_by_position.increment(key.position);
            // Only a call that a caller has started counts for a source. A lingering call, which
            // may outlive its legs, may have lost its first leg, so it records that address itself.
            let started_by = match &call.lingering {
                Some(lingering) => lingering.source.map(|address| self.source_hash(address).0),
                None => (dialog.orientation == DialogRole::Uas).then_some(source_hash),
            };
            self.mark_changed(started_by.unwrap_or(0));
            if let Some(source_hash) = started_by {
                call.index.source_hash = source_hash;
                self.calls_by_source.increment(count_key(source_hash));
            }
        }

        self.active.insert(key, call);
    }

    /// Removes an active call and its index entries.
    pub(super) fn remove(&mut self, key: CallId) -> Option<Box<ActiveCall>> {
        let mut call = self.active.remove(&key)?;

        if let Some(at) = call.index.deadline {
            self.deadlines.remove(&(at, key));
        }

        self.with_final_tasks.remove(&key);
        self.legless = self.legless.saturating_sub(call.index.is_legless.into());
        if call.index.is_counted {
            self.uncount(key, call.index.source_hash);
        }
        if let Some(SourceHash(source)) = call.index.setup_source {
            self.setups.decrement(count_key(source));
        }
        self.drop_invite(key, call.index.invite.take());
        Some(call)
    }

    /// Updates the counters to the call's current state. Returns whether it has just ended.
    pub(super) fn recount(&mut self, peers: &mut PeerTable, key: CallId, now: Instant) -> bool {
        let Some(call) = self.active.get_mut(&key) else {
            return false;
        };
        self.server_monitor.update(peers, key, call, now);

        let first = call.sip.first();
        let established = first.dialog().stage != DialogState::Early && !first.is_unacked();
        if established && let Some(SourceHash(source)) = call.index.setup_source.take() {
            self.setups.decrement(count_key(source));
        }

        if call.index.is_legless != call.sip.is_legless() {
            call.index.is_legless = !call.index.is_legless;
            let step = if call.index.is_legless { 1 } else { -1 };
            self.legless = self.legless.saturating_add_signed(step);
        }

        let has_just_ended = call.index.is_counted && call.sip.ended().is_some();
        if has_just_ended {
            call.index.is_counted = false;
            let source_hash = call.index.source_hash;
            self.uncount(key, source_hash);
        }
        has_just_ended
    }

    /// Notes that the call count of this source hash must be reported to the other shards.
    fn mark_changed(&mut self, source_hash: u32) {
        if let Some(node_counts) = &mut self.node_counts {
            node_counts.mark_changed(count_key(source_hash));
        }
    }

    /// Subtracts a call from the counts of its position and of its source.
    fn uncount(&mut self, key: CallId, source_hash: u32) {
        self.mark_changed(source_hash);
        self.calls_by_position.decrement(key.position);
        self.calls_by_source.decrement(count_key(source_hash));
    }

    /// Removes a terminated INVITE transaction from the index.
    pub(super) fn close_invite(&mut self, key: CallId) {
        let call = self.active.get_mut(&key);
        let invite = call.and_then(|call| call.index.invite.take());
        self.drop_invite(key, invite);
    }

    fn drop_invite(&mut self, key: CallId, invite: Option<TransactionKey>) {
        let Some(transaction) = invite else {
            return;
        };

        // Another call may have replaced this one.
        if self.invites.get(&transaction) == Some(&key) {
            self.invites.remove(&transaction);
        }

        if !self.invites_behind_nat.is_empty()
            && let Some(alias) = without_sent_by(&transaction)
            && self.invites_behind_nat.get(&alias) == Some(&key)
        {
            self.invites_behind_nat.remove(&alias);
        }
    }

    // ---- hibernation ----

    /// Hibernates a call whose state has been stored in the cluster layer.
    pub(super) fn hibernate(&mut self, key: CallId, is_local: bool) {
        let Some(call) = self.active.get_mut(&key) else {
            return;
        };

        let next = call.next_deadline();
        let before = std::mem::replace(&mut call.index.deadline, next);
        let hibernated = HibernatedCall {
            deadline: next,
            cseq_floor: call.cseq_floor,
            invite: call.index.invite.take().map(Box::new),
            reported_outcome: call.index.reported_outcome,
            is_counted: call.index.is_counted,
            is_legless: call.index.is_legless,
            source_hash: call.index.source_hash,
            is_local,
            peers: match std::mem::take(&mut call.peers) {
                none if none.is_empty() => None,
                peers => Some(Box::new(peers)),
            },
        };

        self.move_deadline(key, before, next);
        self.active.remove(&key);
        self.hibernated.insert(key, hibernated);
    }

    /// Takes out a hibernated call. Pass it to [`CallTable::reactivate`] or
    /// [`CallTable::drop_hibernated`].
    pub(super) fn take_hibernated(&mut self, key: CallId) -> Option<HibernatedCall> {
        if self.hibernated.is_empty() {
            return None;
        }
        self.hibernated.remove(&key)
    }

    /// Makes a hibernated call active again, as decoded from its state.
    pub(super) fn reactivate(
        &mut self,
        key: CallId,
        hibernated: HibernatedCall,
        mut call: Box<ActiveCall>,
    ) {
        call.index.invite = hibernated.invite.map(|invite| *invite);
        call.index.deadline = hibernated.deadline;
        call.cseq_floor = hibernated.cseq_floor;
        call.index.reported_outcome = hibernated.reported_outcome;
        call.index.is_counted = hibernated.is_counted;
        call.index.is_legless = hibernated.is_legless;
        call.index.source_hash = hibernated.source_hash;
        self.active.insert(key, call);
    }

    /// Removes the index entries of a hibernated call.
    pub(super) fn drop_hibernated(&mut self, key: CallId, hibernated: HibernatedCall) {
        self.move_deadline(key, hibernated.deadline, None);
        self.legless = self.legless.saturating_sub(hibernated.is_legless.into());
        if hibernated.is_counted {
            self.uncount(key, hibernated.source_hash);
        }
        self.drop_invite(key, hibernated.invite.map(|invite| *invite));
    }

    // ---- deadlines ----

    /// Sets a call's deadline to the result of `next`.
    pub(super) fn schedule(
        &mut self,
        key: CallId,
        next: impl FnOnce(&ActiveCall) -> Option<Instant>,
    ) {
        if let Some(call) = self.active.get_mut(&key) {
            let next = next(call);
            let before = std::mem::replace(&mut call.index.deadline, next);
            self.move_deadline(key, before, next);
        }
    }

    fn move_deadline(&mut self, key: CallId, before: Option<Instant>, next: Option<Instant>) {
        if before == next {
            return;
        }

        if let Some(old) = before {
            self.deadlines.remove(&(old, key));
        }
        if let Some(next) = next {
            self.deadlines.insert((next, key));
        }
    }

    /// Records that deadlines are being processed.
    pub(crate) fn begin_poll(&mut self, now: Instant) {
        self.last_poll = now;
    }

    /// Removes and returns the next call whose deadline has passed.
    pub(crate) fn next_due(&mut self, now: Instant) -> Option<CallId> {
        let (at, _) = self.deadlines.first()?;
        if *at > now {
            return None;
        }
        self.deadlines.pop_first().map(|(_, key)| key)
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let call = self
            .deadlines
            .first()
            .map(|(at, _)| self.last_poll.max(*at));
        let report = self
            .node_counts
            .as_deref()
            .and_then(NodeCounts::next_deadline);
        let server_monitor = self.server_monitor.next_deadline();
        let given_up_dialogs = self.given_up_dialogs.next_deadline();
        earliest([
            call,
            self.ended.next_deadline(),
            report,
            server_monitor,
            given_up_dialogs,
        ])
    }
}

/// Spreads a source hash over 64 bits, because the maps use their key as the hash.
fn count_key(source_hash: u32) -> u64 {
    u64::from(source_hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
