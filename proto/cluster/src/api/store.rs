//! The shard's API for its store: writing changes, and loading records (PROTOCOL.md rule 31).

use crate::dispatch::Cluster;
use crate::owner::OwnedCall;
use crate::records::StoreTracker;
use crate::recovery::{AssessedRecord, ProbeEvent, RecoveryCounts};
use crate::wire::{Address, Frame, Ping, Record};
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};

impl<H> Cluster<H> {
    /// Returns the frames that show other members that this shard runs while its outputs wait for
    /// the store (rule 31h). They change no state, and may overtake other frames.
    pub fn keep_alives(&self) -> impl Iterator<Item = (MemberId, Address, Frame)> + '_ {
        // A keep-alive is a ping of another session, which its receiver counts as a sign of life
        // and otherwise ignores. An isolated member sends none.
        let linked = self.cx.streams.linked();
        let linked = linked.filter(|_| !self.cx.detector.is_isolated());
        linked.map(|(to, session)| {
            let (session, stamp) = (!session, 0);
            let ping = Frame::Ping(Ping { session, stamp });
            (to.member, self.cx.effects.address(to), ping)
        })
    }

    /// Schedules every record for writing to an empty store, and tracks changes from then on.
    pub fn store_all(&mut self) {
        self.resync_store(&[]);
    }

    /// The store holds entries of unknown content under `keys`. [`Cluster::take_unstored`] then
    /// returns every record, and a deletion for each key that is no longer in use.
    pub fn resync_store(&mut self, keys: &[CallId]) {
        let known = self.records.iter().map(|(key, _)| key);
        self.records.unstored = Some(Box::new(StoreTracker::new(known, keys)));
    }

    /// Returns whether [`Cluster::take_unstored`] has any keys to check.
    #[must_use]
    pub fn has_unstored(&self) -> bool {
        let unstored = self.records.unstored.as_ref();
        unstored.is_some_and(|one| one.has_dirty())
    }

    /// Checks up to `most` keys, and returns the records to write. `None` means that the key must
    /// be deleted.
    pub fn take_unstored(&mut self, most: usize, now: Instant) -> Vec<(CallId, Option<Record>)> {
        let Some(mut unstored) = self.records.unstored.take() else {
            return Vec::new();
        };
        let mut changes = Vec::new();
        for _ in 0..most {
            let Some(key) = unstored.pop() else { break };
            // After a restart, nothing would show that a first record needs a new verdict of the
            // arbiters (SIP.md S3.9).
            let owned = self.records.owned(key);
            let is_in_doubt = owned.is_some_and(OwnedCall::is_tentative);
            let entry = self.records.get(key).filter(|_| !is_in_doubt);
            let record = entry.and_then(|entry| entry.stored(now));
            if record.is_none() && self.pending.contains(key) {
                continue;
            }
            if unstored.update(key, record.as_ref()) {
                changes.push((key, record));
            }
        }
        self.records.unstored = Some(unstored);
        changes
    }

    /// Makes the record a replica whose owner is gone, unless the call is known here. Prefer
    /// [`Cluster::load`], which first finds out whether the call still exists.
    pub fn restore(&mut self, record: Record, now: Instant) {
        let key = record.key;
        if let Some(unstored) = &mut self.records.unstored {
            unstored.note_stored(key);
        }
        if self.records.get(key).is_none() && self.records.mark(key).is_none() {
            self.recovery().insert_orphan(record, &[], now);
        }
    }

    /// Takes a record from the store. For up to `max_wait` it waits for the nodes that it lists.
    pub fn load(&mut self, assessed: AssessedRecord, max_wait: Duration, now: Instant) {
        self.recovery().load(assessed, max_wait, now);
    }

    /// The recovery outcome of the loaded records.
    #[must_use]
    pub fn recovery_counts(&self) -> RecoveryCounts {
        self.pending.counts()
    }

    /// The next piece of work for probes.
    pub fn poll_probe(&mut self) -> Option<ProbeEvent> {
        self.pending.probes.pop_front()
    }

    /// Reports whether an endpoint has confirmed the call.
    pub fn end_probe(&mut self, key: CallId, confirmed: bool, now: Instant) {
        if self.recovery().end_probe(key, confirmed, now) {
            self.run_pending(now);
        }
    }
}
