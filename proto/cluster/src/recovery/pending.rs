//! Records that were loaded from a store and are neither restored nor dropped yet.
//!
//! A pending record is not a replica: it displaces no owner, and no takeover starts from it. All
//! members are queried about it first, so that a restart does not disturb running calls.
//!
//! The record is dropped if the call has an owner or has ended, and stays pending while a running
//! member has a replica. Otherwise it is restored as a replica of a placeholder owner
//! ([`PLACEHOLDER_OWNER`]), which counts as gone, so that the ordinary takeover follows. An
//! outdated record is restored only if an endpoint confirms the call in a probe. Messages for the
//! call wait here until the decision (PROTOCOL.md rule 31, c to f).
//!
//! The table in `context/mod.rs` defines `is_absent` and `may_act`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use callring_base::ids::{Ballot, CallId, MemberId};
use callring_base::limits::{CSEQ_LEASE, T1_X64};
use callring_base::sort::DynSort as _;
use callring_base::time::{Duration, Instant};

use super::evidence::{AssessedRecord, holders};
use crate::context::{ClusterContext, ClusterTimer, MemberShard};
use crate::lineage::Lineage;
use crate::message_queue::{MessageQueue, RoutedMessage};
use crate::named_record::fingerprint;
use crate::records::{RecordTable, Replica, Role};
use crate::wire::{
    Batch, Frame, Keys, LocateResult, Members, MergeAck, PLACEHOLDER_OWNER, Record, RelayPayload,
};
use crate::work_queue::Work;

/// The first key of a `LocateAll` that asks about pending records. The frame has no flag for
/// that, so this key, which no call has, takes its place.
pub(crate) const QUERY_MARKER: CallId = CallId {
    position: 0,
    nonce: 0,
};
/// The maximum number of records handled per round: 12,800 a second.
const RECORDS_PER_ROUND: usize = 256;
const ROUND_INTERVAL: Duration = Duration::from_millis(20);
/// The retransmission interval of a query, for members that have not replied.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);
/// The delay before a record that cannot be decided yet is queried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// An owner reserves its local CSeq numbers in blocks, and the record's `lease` is the highest
/// reserved. Later owners may have reserved this many blocks since an outdated record was written.
const LEASES_SKIPPED: u32 = 256;

/// How far the decision about a pending record has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The members are being asked.
    Querying,
    /// A running member holds the record, so messages for it take the usual route.
    HeldElsewhere,
    /// The shard is probing the endpoints.
    Probing,
}

/// A record from the store that is not decided yet.
#[derive(Debug)]
struct PendingRecord {
    replica: Replica,
    /// The call may have changed or ended since the record was written.
    outdated: bool,
    stage: Stage,
    /// Until then, listed nodes that are down and members that are silent are waited for.
    wait_until: Instant,
    /// When it is next handled.
    due: Instant,
    /// The members that have answered in this round, without being its owner.
    answered: Members,
    /// The members among `answered` that do not have the record.
    lacking: Members,
    /// Messages that wait for the decision.
    parked: MessageQueue,
}

/// A member's reply about a pending record.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RecoveryReply {
    /// The member knows nothing of the call.
    Unknown,
    /// The member has dropped its record of the call at this ballot (epoch and owner), for example
    /// because the call has ended.
    Ended(Ballot),
    /// The member owns the call under this ballot.
    Owner(Ballot),
    /// The member holds a replica that did not come from a store.
    Replica,
    /// The member has loaded the record from its store too.
    Stored { outdated: bool },
}

impl From<&LocateResult> for RecoveryReply {
    fn from(result: &LocateResult) -> Self {
        match *result {
            LocateResult::Unknown { released } => released.map_or(Self::Unknown, Self::Ended),
            LocateResult::Owner { ballot } => Self::Owner(ballot),
            // This is the encoding that `pending_locate_result` writes.
            LocateResult::Copy {
                ballot,
                owner_silent,
                ..
            } if ballot.owner == PLACEHOLDER_OWNER => Self::Stored {
                outdated: !owner_silent,
            },
            LocateResult::Copy { .. } => Self::Replica,
        }
    }
}

/// Encodes [`RecoveryReply::Stored`] for the wire, where [`LocateResult`] has no variant for it.
///
/// It is sent as a replica of the placeholder owner, in epoch 0 so that a real ballot takes
/// precedence. `owner_silent` then means that the record is not outdated.
fn pending_locate_result(me: MemberId, outdated: bool) -> LocateResult {
    LocateResult::Copy {
        ballot: Ballot {
            epoch: 0,
            owner: PLACEHOLDER_OWNER,
        },
        members: Members::from_iter([me]),
        owner_silent: !outdated,
    }
}

/// Work for the shard, which knows SIP. It ends with
/// [`Persistence::end_probe`](crate::Persistence::end_probe).
#[derive(Debug)]
pub enum ProbeEvent {
    /// Ask the endpoints of this call whether they still have it.
    Start(Box<Record>),
    /// A SIP message has arrived for a call that is being probed.
    Message(CallId, RelayPayload),
}

/// The recovery outcome of the records that a shard loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryCounts {
    /// Not decided yet.
    pub pending: usize,
    /// Restored as replicas.
    pub restored: u64,
    /// Dropped, because they have an owner, have ended or have expired.
    pub superseded: u64,
    /// Dropped, because they were outdated and no endpoint confirmed them.
    pub unconfirmed: u64,
}

/// The pending records of one shard.
#[derive(Debug, Default)]
pub(crate) struct PendingRecords {
    records: BTreeMap<CallId, PendingRecord>,
    /// The records by the time at which they are next handled.
    due: BTreeSet<(Instant, CallId)>,
    /// The work for the shard's probes.
    pub(crate) probes: VecDeque<ProbeEvent>,
    counts: RecoveryCounts,
}

impl PendingRecords {
    pub(crate) fn counts(&self) -> RecoveryCounts {
        RecoveryCounts {
            pending: self.records.len(),
            ..self.counts
        }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.values().map(|pending| &pending.replica.record)
    }

    pub(crate) fn contains(&self, key: CallId) -> bool {
        self.records.contains_key(&key)
    }

    /// Returns the calls of a batch that are pending.
    pub(crate) fn calls_in(&self, batch: &Batch) -> Vec<CallId> {
        batch
            .records
            .iter()
            .map(|record| record.key)
            .filter(|key| self.contains(*key) && !key.is_name())
            .collect()
    }

    /// Whether messages for `key` wait here.
    pub(crate) fn holds_messages_for(&self, key: CallId) -> bool {
        self.records
            .get(&key)
            .is_some_and(|pending| pending.stage != Stage::HeldElsewhere)
    }

    /// Queues a message until the record is decided. Returns `false` if the queue is full.
    pub(crate) fn park(&mut self, key: CallId, routed: RoutedMessage) -> bool {
        let Some(pending) = self.records.get_mut(&key) else {
            return false;
        };

        if pending.stage == Stage::Probing && matches!(routed.message, RelayPayload::Sip { .. }) {
            let event = ProbeEvent::Message(key, routed.message);
            self.probes.push_back(event);
            return true;
        }

        let is_first = pending.parked.is_empty() && pending.stage == Stage::Querying;
        let has_room = pending.parked.push(routed);
        // An endpoint is waiting, so this record is handled first.
        if is_first {
            self.schedule(key, Instant::START);
        }
        has_room
    }

    /// Returns the reply to a `Locate`, if messages for `key` wait here.
    pub(crate) fn locate_result(&self, key: CallId, me: MemberId) -> Option<LocateResult> {
        if !self.holds_messages_for(key) {
            return None;
        }

        let pending = self.records.get(&key)?;
        Some(pending_locate_result(me, pending.outdated))
    }

    /// Returns the record to send to a member that wants to take the call over, because it may be
    /// newer than that member's.
    pub(crate) fn promised<HeldOutput>(
        &self,
        key: CallId,
        cx: &ClusterContext<HeldOutput>,
        now: Instant,
    ) -> Option<Record> {
        let pending = self.records.get(&key)?;
        Some(with_placeholder_owner(
            pending.replica.record_with_age(now),
            cx,
        ))
    }

    /// The epoch of the record, or 0.
    pub(crate) fn epoch(&self, key: CallId) -> u32 {
        self.records
            .get(&key)
            .map_or(0, |pending| pending.replica.record.ballot.epoch)
    }

    /// Sets when a record is next handled.
    fn schedule(&mut self, key: CallId, at: Instant) {
        if let Some(pending) = self.records.get_mut(&key) {
            self.due.remove(&(pending.due, key));
            pending.due = at;
            self.due.insert((at, key));
        }
    }

    /// Begins a new round of queries at `at`.
    fn restart(&mut self, key: CallId, stage: Stage, at: Instant) {
        if let Some(pending) = self.records.get_mut(&key) {
            pending.stage = stage;
            pending.answered.clear();
            pending.lacking.clear();
        }
        self.schedule(key, at);
    }
}

/// The decision about a pending record; see [`RecoveryCounts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// It becomes a replica.
    Restored,
    /// It is dropped, because it has an owner, has ended or has expired.
    Superseded,
    /// It is dropped, because it is outdated and no endpoint confirmed it.
    Unconfirmed,
}

/// Decides pending records, with access to the context and the record table.
#[derive(Debug)]
pub(crate) struct RecoveryHandler<'a, HeldOutput> {
    pub(crate) cx: &'a mut ClusterContext<HeldOutput>,
    pub(crate) records: &'a mut RecordTable<HeldOutput>,
    pub(crate) recovering: &'a mut PendingRecords,
}

impl<HeldOutput> RecoveryHandler<'_, HeldOutput> {
    /// Adds a record from the store, and schedules the first query about it.
    pub(crate) fn load(&mut self, assessed: AssessedRecord, max_wait: Duration, now: Instant) {
        let AssessedRecord {
            mut record,
            outdated,
        } = assessed;
        // Endpoints reject a CSeq number below one that they have seen.
        if outdated {
            record.lease = record.lease.saturating_add(LEASES_SKIPPED * CSEQ_LEASE);
        }

        let key = record.key;
        // A record that names other nodes shows that this node is part of a larger cluster. If it
        // has started alone, it then counts as one of two, and needs contact with endpoints before
        // it acts for the call (rule 36).
        if holders(&record).any(|holder| holder.node != self.cx.me().node) {
            self.cx.majority.expect_others(&self.cx.topology);
            self.cx.recount_majority(now);
        }

        let pending = PendingRecord {
            replica: Replica { record, at: now },
            outdated,
            stage: Stage::Querying,
            wait_until: now + max_wait,
            due: now,
            answered: Members::new(),
            lacking: Members::new(),
            parked: MessageQueue::default(),
        };
        self.recovering.records.insert(key, pending);
        self.recovering.schedule(key, now);
        self.cx
            .timers
            .set_unless_pending(now, ClusterTimer::Recovery);
    }

    /// Handles the result of a probe. Returns whether the record was dropped.
    pub(crate) fn end_probe(&mut self, key: CallId, confirmed: bool, now: Instant) -> bool {
        let pending = self.recovering.records.get_mut(&key);
        let Some(pending) = pending.filter(|pending| pending.stage == Stage::Probing) else {
            return false;
        };

        if confirmed {
            pending.outdated = false;
            self.recovering.restart(key, Stage::Querying, now);
            self.cx
                .timers
                .set_unless_pending(now, ClusterTimer::Recovery);
        } else {
            self.resolve(key, Outcome::Unconfirmed, now);
        }
        !confirmed
    }

    /// Queries the members about the records that are due.
    pub(crate) fn recover_some(&mut self, now: Instant) {
        let mut queries: BTreeMap<MemberShard, Vec<CallId>> = BTreeMap::new();
        for _ in 0..RECORDS_PER_ROUND {
            let due = self.recovering.due.first();
            let Some(&(_, key)) = due.filter(|(at, _)| *at <= now) else {
                break;
            };
            self.recovering.schedule(key, now + RETRANSMIT_INTERVAL);
            if self.try_supersede_locally(key, now) {
                self.resolve(key, Outcome::Superseded, now);
                continue;
            }

            let awaited = self.awaited_members(key, now);
            if awaited.is_empty() {
                self.decide(key, now);
            }
            for member in awaited {
                let shard = self.cx.topology.shard_of(member, key);
                queries
                    .entry(shard)
                    .or_insert_with(|| vec![QUERY_MARKER])
                    .push(key);
            }
        }

        for (shard, keys) in queries {
            self.cx.links().ping(shard, now);
            self.cx.send_shard(shard, Frame::LocateAll(Keys { keys }));
        }

        if !self.recovering.due.is_empty() {
            self.cx
                .timers
                .set_unless_pending(now + ROUND_INTERVAL, ClusterTimer::Recovery);
        }
    }

    /// Decides a pending call whose owner has sent its record. The stored record may have versions
    /// that the owner lacks. It is then reported to the owner, and that report must precede the
    /// messages that are relayed from now on.
    pub(crate) fn on_replicated(&mut self, key: CallId, now: Instant) {
        if self.try_supersede_locally(key, now) {
            self.resolve(key, Outcome::Superseded, now);
        }
    }

    /// Compares a pending record with this member's record table, and returns whether the pending
    /// one is no longer needed.
    ///
    /// For a call, it is enough that the table has a record, or a *release mark*, which remains of
    /// a dropped replica. A named record (`is_name`), such as a user's registrations, is needed
    /// until it expires or the table has all of its state. If this member owns it, the state is
    /// merged in.
    fn try_supersede_locally(&mut self, key: CallId, now: Instant) -> bool {
        let Some(pending) = self.recovering.records.get(&key) else {
            return true;
        };

        if !key.is_name() {
            return self.records.record(key).is_some() || self.records.release_mark(key).is_some();
        }
        if pending.replica.is_expired(self.cx.kinds, now) {
            return true;
        }

        let request = pending.replica.merge_request(now);
        if let Some(replica) = self.records.replica(key) {
            return replica.has_all(&pending.replica, self.cx.kinds, now);
        }

        let me = self.cx.me();
        self.records
            .owned_mut(key)
            .is_some_and(|owned| owned.merge_from(self.cx, me, &request, now).is_some())
    }

    /// Returns the members whose answer about a record is still needed.
    fn awaited_members(&self, key: CallId, now: Instant) -> Members {
        let Some(pending) = self.recovering.records.get(&key) else {
            return Members::new();
        };

        // An absent member may own the call or have a later version. It is waited for only until
        // the deadline, so that a failed member cannot block the recovery.
        let awaits_absent = now < pending.wait_until;
        self.cx
            .topology
            .live_others()
            .filter(|member| !pending.answered.contains(member))
            .filter(|member| awaits_absent || !self.cx.is_absent(*member, key))
            .collect()
    }

    /// Takes the next step for a record, once all awaited members have answered and none owns it.
    fn decide(&mut self, key: CallId, now: Instant) {
        let Some(pending) = self.recovering.records.get(&key) else {
            return;
        };

        let view = self.cx.view();
        let awaits_absent = now < pending.wait_until;
        let is_down = |holder: MemberId| {
            !view
                .node(holder.node)
                .is_some_and(|info| info.state.is_live())
        };

        let record = &pending.replica.record;
        if self.records.has_role(key) {
            self.defer(key, now);
        } else if awaits_absent && !key.is_name() && holders(record).any(is_down) {
            // A node that is still down may have a later version in its store.
            self.recovering
                .restart(key, Stage::Querying, now + RETRY_DELAY);
        } else if !pending.outdated {
            self.resolve(key, Outcome::Restored, now);
        } else if record.has_ended() {
            // An outdated tombstone has no call that an endpoint could confirm.
            self.resolve(key, Outcome::Superseded, now);
        } else if self.cx.may_act(key, now) {
            self.start_probe(key);
        } else {
            // The probe uses a CSeq number of a call that may be running on the other side of a
            // partition, so it waits until `may_act` holds (rule 36).
            self.recovering
                .restart(key, Stage::Querying, now + RETRY_DELAY);
        }
    }

    /// Asks the shard to probe the endpoints of an outdated record.
    fn start_probe(&mut self, key: CallId) {
        let Some(pending) = self.recovering.records.get_mut(&key) else {
            return;
        };
        pending.stage = Stage::Probing;
        self.recovering.due.remove(&(pending.due, key));

        let record = Box::new(pending.replica.record.clone());
        self.recovering.probes.push_back(ProbeEvent::Start(record));
        self.cx.work.route_all(key, pending.parked.take());
    }

    /// Handles a record that a running member holds. It stays pending until it has an owner.
    fn defer(&mut self, key: CallId, now: Instant) {
        self.recovering
            .restart(key, Stage::HeldElsewhere, now + RETRY_DELAY);
        if let Some(pending) = self.recovering.records.get_mut(&key) {
            self.cx.work.route_all(key, pending.parked.take());
        }
    }

    /// Handles a member's reply to a query.
    pub(crate) fn on_reply(
        &mut self,
        from: MemberId,
        key: CallId,
        reply: RecoveryReply,
        now: Instant,
    ) {
        let pending = self.recovering.records.get_mut(&key);
        let Some(pending) = pending.filter(|pending| pending.stage != Stage::Probing) else {
            return;
        };

        let record = &pending.replica.record;
        // While a running member has a replica, the replies to ordinary lookups arrive here too.
        // Their release marks are less conclusive, and do not drop the record.
        let trusts_release_mark = pending.stage == Stage::Querying && !key.is_name();

        match reply {
            RecoveryReply::Owner(_) if key.is_name() => {
                // The owner merges the stored state. Its ack resolves the record in `on_merge_ack`.
                let request = pending.replica.merge_request(now);
                self.cx.send(from, key, Frame::MergeRequest(request));
                return self.defer(key, now);
            }
            RecoveryReply::Owner(ballot) => {
                self.cx.report_ended(record, ballot);
                return self.resolve(key, Outcome::Superseded, now);
            }
            RecoveryReply::Ended(ballot)
                if trusts_release_mark && ballot.epoch >= record.ballot.epoch =>
            {
                return self.resolve(key, Outcome::Superseded, now);
            }
            RecoveryReply::Replica => return self.defer(key, now),
            // If the other member's record is not outdated, the call is restored anyway. This one
            // then needs no probe either, and its version may be the newest.
            RecoveryReply::Stored { outdated } => pending.outdated &= outdated,
            RecoveryReply::Ended(_) | RecoveryReply::Unknown => {
                if !pending.lacking.contains(&from) {
                    pending.lacking.push(from);
                }
            }
        }

        if !pending.answered.contains(&from) {
            pending.answered.push(from);
        }
        if self.awaited_members(key, now).is_empty() {
            self.decide(key, now);
        }
    }

    /// Handles the ack that the owner of a named record has merged the pending state.
    pub(crate) fn on_merge_ack(&mut self, ack: &MergeAck, now: Instant) {
        let pending = self.recovering.records.get(&ack.key);
        if pending
            .is_some_and(|pending| fingerprint(&pending.replica.record.state) == ack.fingerprint)
        {
            self.resolve(ack.key, Outcome::Superseded, now);
        }
    }

    /// Restores or drops a pending record, and routes the messages that have waited for it.
    fn resolve(&mut self, key: CallId, outcome: Outcome, now: Instant) {
        let Some(mut pending) = self.recovering.records.remove(&key) else {
            return;
        };
        self.recovering.due.remove(&(pending.due, key));

        tracing::debug!(?key, ?outcome, "stored record resolved");
        let counts = &mut self.recovering.counts;
        match outcome {
            Outcome::Restored => counts.restored += 1,
            Outcome::Superseded => counts.superseded += 1,
            Outcome::Unconfirmed => counts.unconfirmed += 1,
        }

        if self.recovering.records.is_empty() {
            tracing::info!(
                restored = counts.restored,
                superseded = counts.superseded,
                unconfirmed = counts.unconfirmed,
                "a shard has recovered its stored records"
            );
        }

        // The owner may be a member that was cut off when the record was written. It then lacks the
        // changes that were made here, and must be sent the record (rule 22).
        let must_report = outcome == Outcome::Superseded
            && self.cx.reports_discarded
            && !pending.outdated
            && !key.is_name()
            && !Lineage::of(&pending.replica.record).absent.is_empty();

        if outcome == Outcome::Restored {
            self.insert_orphan(pending.replica.record_with_age(now), &pending.lacking, now);
        }
        self.records.touch(key);

        let mut parked = pending.parked.take();
        parked.retain(|routed| now.since(routed.since) < T1_X64);
        if must_report {
            // The owner's ballot is unknown. The messages are delayed, so that the report precedes
            // them.
            let ballot = Ballot::default();
            self.cx
                .report_discarded(pending.replica.record_with_age(now), ballot);
            self.cx.work.add(Work::RouteLater {
                key,
                queue: parked,
                ballot,
            });
        } else {
            self.cx.work.route_all(key, parked);
        }
    }

    /// Inserts a stored record as a replica, from which the call will be claimed. The members in
    /// `lacking` have no replica, so they are listed last and are not waited for.
    pub(crate) fn insert_orphan(&mut self, record: Record, lacking: &[MemberId], now: Instant) {
        let mut record = with_placeholder_owner(record, self.cx);
        record
            .members
            .dyn_sort_by_key(|member| lacking.contains(member));

        let entry = self.records.entry(record.key, now);
        entry.promise(record.ballot);
        entry.role = Role::Replica(Box::new(Replica { record, at: now }));
        self.cx.scan_if_orphaned(PLACEHOLDER_OWNER, now);
    }
}

/// Rewrites a stored record for the present members. Its former owner is listed first, so that the
/// endpoints find the call at the address that they know.
fn with_placeholder_owner<HeldOutput>(
    mut record: Record,
    cx: &ClusterContext<HeldOutput>,
) -> Record {
    let view = cx.view();
    let former_holders = || std::iter::once(record.ballot.owner).chain(record.listed());

    let returned = former_holders()
        .filter_map(|holder| view.node(holder.node).map(|info| info.id))
        .filter(|member| view.is_live(*member));
    let mut members = Members::new();
    for member in returned.chain([cx.me()]) {
        if !members.contains(&member) {
            members.push(member);
        }
    }

    // Rule 22: the nodes that are not back may be running the call across a partition.
    let mut lineage = Lineage::of(&record);
    for holder in former_holders() {
        let is_back = members.iter().any(|member| member.node == holder.node);
        if !is_back && holder != PLACEHOLDER_OWNER {
            lineage.add_absent(holder);
        }
    }
    lineage.write(&mut record);

    record.members = members;
    record.old = Members::new();
    record.ballot.owner = PLACEHOLDER_OWNER;
    // The next block of CSeq numbers may have been in use before its lease reached any store (rule
    // 23).
    record.lease = record.lease.saturating_add(CSEQ_LEASE);
    record
}
