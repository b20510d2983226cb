//! The shard's API for its store: writing changes, and loading records (PROTOCOL.md rule 31).
//!
//! The cluster layer does no IO. It tracks which records have changed, and the shard takes them
//! with [`Persistence::take_unstored`] and writes them in the background. Under `ack = disk`,
//! commits and acks also wait for a *durable write*, whose start and end the shard reports (rule
//! 31h).

use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};

use crate::dispatch::Cluster;
use crate::owner::OwnedCall;
use crate::records::StoreTracker;
use crate::recovery::{AssessedRecord, ProbeEvent};
use crate::wire::Record;
use crate::work_queue::Work;

/// Takes the changes that a shard's store needs, and loads records from it.
#[derive(Debug)]
pub struct Persistence<'a, HeldOutput> {
    pub(super) cluster: &'a mut Cluster<HeldOutput>,
}

impl<HeldOutput> Persistence<'_, HeldOutput> {
    /// Schedules every record for writing to an empty store, and tracks changes from then on.
    pub fn store_all(&mut self) {
        self.resync_store(&[]);
    }

    /// Resynchronises a store that holds entries of unknown content under `keys`.
    /// [`Persistence::take_unstored`] then returns every record, and a deletion for each key that
    /// is no longer in use.
    pub fn resync_store(&mut self, keys: &[CallId]) {
        let in_memory = self.cluster.records.iter().map(|(key, _)| key);
        self.cluster.records.store_tracker = Some(Box::new(StoreTracker::new(in_memory, keys)));
        self.cluster.cx.writes.has_store = true;
    }

    /// Checks up to `limit` keys, and returns the records to write. `None` means that the key must
    /// be deleted.
    pub fn take_unstored(&mut self, limit: usize, now: Instant) -> Vec<(CallId, Option<Record>)> {
        let keys: Vec<CallId> =
            std::iter::from_fn(|| self.cluster.records.store_tracker.as_mut()?.pop())
                .take(limit)
                .collect();
        keys.into_iter()
            .filter_map(|key| self.take_change(key, now))
            .collect()
    }

    /// Returns the key with the record to write, or with no record if the key must be deleted.
    /// Returns `None` if the store needs no change. A change counts as written from now on.
    fn take_change(&mut self, key: CallId, now: Instant) -> Option<(CallId, Option<Record>)> {
        // Until a new call's first record is committed, another member may start a call for the
        // same INVITE and replace it. A restart would forget that, so the record is not stored yet
        // (SIP.md S3.9).
        let is_tentative = self
            .cluster
            .records
            .owned(key)
            .is_some_and(OwnedCall::is_tentative);
        let record = match self.cluster.records.get(key) {
            Some(entry) if !is_tentative => entry.record_to_persist(now),
            _ => None,
        };
        // A record that was loaded and is not decided yet must stay in the store.
        if record.is_none() && self.cluster.recovering.contains(key) {
            return None;
        }

        let store_tracker = self.cluster.records.store_tracker.as_mut()?;
        let is_change = store_tracker.update(key, record.as_ref());
        is_change.then_some((key, record))
    }

    /// Sets whether commits and acks wait for durable writes (rule 31h). If not, all that have
    /// waited proceed.
    pub fn wait_for_store(&mut self, waits: bool, now: Instant) {
        let was_enabled = std::mem::replace(&mut self.cluster.cx.writes.is_enabled, waits);
        if was_enabled && !waits {
            // End both the write under way and the next one.
            self.end_durable_write(now);
            self.cluster.cx.writes.current = Some(std::mem::take(&mut self.cluster.cx.writes.next));
            self.end_durable_write(now);
        }
    }

    /// Returns the changes that commits or acks wait for, unless a write is under way. Call
    /// [`Persistence::end_durable_write`] once they and all earlier changes are durable.
    pub fn begin_durable_write(&mut self, now: Instant) -> Option<Vec<(CallId, Option<Record>)>> {
        if !self.cluster.cx.writes.is_due() {
            return None;
        }

        let mut write = std::mem::take(&mut self.cluster.cx.writes.next);
        let mut changes = Vec::new();
        for &key in &write.keys {
            changes.extend(self.take_change(key, now));
            if let Some(owned) = self.cluster.records.owned(key)
                && !owned.is_tentative()
            {
                write.owned.push((key, owned.record().rank()));
            }
        }

        self.cluster.cx.writes.current = Some(write);
        Some(changes)
    }

    /// Continues the commits and acks that have waited for the write under way.
    pub fn end_durable_write(&mut self, now: Instant) {
        let write = self.cluster.cx.writes.current.take().unwrap_or_default();
        for (to, ack) in write.acks {
            self.cluster.cx.send_ack(to, ack);
        }

        for (key, (ballot, version)) in write.owned {
            if let Some(owned) = self.cluster.records.owned_mut(key) {
                owned.on_stored(ballot, version);
            }
        }

        for key in write.keys {
            if self.cluster.records.owned(key).is_some() {
                self.cluster.cx.work.add(Work::Advance(key));
            }
        }

        self.cluster.run_pending(now);
    }

    /// Makes the record a replica whose owner is gone, unless the call is known here. Prefer
    /// [`Persistence::load`], which first finds out whether the call still exists.
    pub fn restore(&mut self, record: Record, now: Instant) {
        let key = record.key;
        if let Some(store_tracker) = &mut self.cluster.records.store_tracker {
            store_tracker.note_stored(key);
        }

        if self.cluster.records.get(key).is_none()
            && self.cluster.records.release_mark(key).is_none()
        {
            self.cluster.recovery().insert_orphan(record, &[], now);
        }
    }

    /// Takes a record from the store, and queries the members before it restores or drops it. For
    /// up to `max_wait`, that decision waits for the nodes that the record lists.
    pub fn load(&mut self, assessed: AssessedRecord, max_wait: Duration, now: Instant) {
        self.cluster.recovery().load(assessed, max_wait, now);
    }

    /// Returns the next task for the shard's probes, which ask endpoints whether a stored call
    /// still exists.
    pub fn poll_probe(&mut self) -> Option<ProbeEvent> {
        self.cluster.recovering.probes.pop_front()
    }

    /// Reports whether an endpoint has confirmed the call.
    pub fn end_probe(&mut self, key: CallId, confirmed: bool, now: Instant) {
        let is_dropped = self.cluster.recovery().end_probe(key, confirmed, now);
        if is_dropped {
            self.cluster.run_pending(now);
        }
    }
}
