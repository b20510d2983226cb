//! Keeps the [`Gauges`] between counts, so that a count visits only the records that have changed.
//!
//! A counted entry remembers its [`Contribution`]. The next mutable access takes that back and
//! queues the key. All records are visited only by a *sweep*: the first count, and one after the
//! members have changed or the queue has outgrown the table.

use callring_base::ids::{CallId, MemberId};
use callring_base::map::{BoxMap, RING_SEGMENTS};

use super::RecordEntry;
use super::gauges::{Contribution, Gauges};
use crate::context::{ClusterContext, MemberShard};
use crate::view::MemberInfo;

/// The queue may always grow to this length.
const QUEUE_MIN: usize = 1_024;

/// What a contribution depends on, apart from its record.
#[derive(Debug, PartialEq)]
pub(super) struct Basis {
    me: MemberId,
    members: Vec<MemberInfo>,
    silent: Vec<MemberShard>,
}

impl Basis {
    fn of<HeldOutput>(cx: &ClusterContext<HeldOutput>) -> Self {
        let mut members = cx.view().members().to_vec();
        for member in &mut members {
            member.meta.load = 0; // It changes with every few calls, and affects no gauge.
        }
        Self {
            me: cx.me(),
            members,
            silent: cx.detector.silent().collect(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The sum of the contributions that the entries remember.
    gauges: Gauges,
    /// The keys to count. It may have a key twice, and keys that have been removed.
    queue: Vec<CallId>,
    /// The segments of the ring that the last sweep has queued.
    swept_segments: u8,
    /// The basis of every remembered contribution, or `None` if it has changed during a count.
    basis: Option<Basis>,
    /// Whether a count has used up its budget, and will be continued.
    is_counting: bool,
}

impl Tally {
    /// Takes back the contribution of an entry that is about to change or to be removed.
    #[inline]
    pub(super) fn on_change<HeldOutput>(
        &mut self,
        key: CallId,
        entry: &mut RecordEntry<HeldOutput>,
    ) {
        if entry.counted.is_some() {
            self.retract(key, entry);
        }
    }

    #[cold]
    fn retract<HeldOutput>(&mut self, key: CallId, entry: &mut RecordEntry<HeldOutput>) {
        if let Some(counted) = entry.counted.take() {
            self.gauges.apply(key, counted, u64::wrapping_sub);
            self.enqueue(key);
        }
    }

    fn enqueue(&mut self, key: CallId) {
        // Otherwise the next count begins a sweep, which finds the key.
        if self.swept_segments > 0 {
            self.queue.push(key);
        }
    }

    /// Queues a key that is added to a table of `table_len` entries.
    pub(super) fn on_insert(&mut self, key: CallId, table_len: usize) {
        self.enqueue(key);
        if self.queue.len() > table_len.max(QUEUE_MIN) && !self.is_counting {
            self.begin_sweep();
        }
    }

    fn begin_sweep(&mut self) {
        self.queue = Vec::new();
        self.swept_segments = 0;
    }

    /// Visits up to `budget` entries. Returns the gauges, unless the count must be continued.
    pub(super) fn count<HeldOutput>(
        &mut self,
        entries: &mut BoxMap<CallId, RecordEntry<HeldOutput>>,
        cx: &ClusterContext<HeldOutput>,
        budget: usize,
    ) -> Option<Gauges> {
        let basis = Some(Basis::of(cx));
        if self.basis != basis {
            // A count is not begun again, because it might never end while a link flaps.
            if self.is_counting {
                self.basis = None;
            } else {
                self.basis = basis;
                self.begin_sweep();
            }
        }

        for _ in 0..budget {
            while self.queue.is_empty() && self.swept_segments < RING_SEGMENTS {
                let segment = entries.segment(self.swept_segments, RING_SEGMENTS);
                self.queue.extend(segment.map(|(key, _)| *key));
                self.swept_segments += 1;
            }
            let Some(key) = self.queue.pop() else {
                self.is_counting = false;
                return Some(self.gauges);
            };

            if let Some(entry) = entries.get_mut(&key) {
                let counted = Contribution::of(&entry.role, cx);
                let former = entry.counted.replace(counted).unwrap_or_default();
                self.gauges.apply(key, former, u64::wrapping_sub);
                self.gauges.apply(key, counted, u64::wrapping_add);
            }
        }

        self.is_counting = true;
        None
    }
}
