//! Adoption: takes over the calls of a member that is gone, at a limited rate and normally only
//! with the majority (PROTOCOL.md rules 9 and 19, section 4).
//!
//! An *orphan* is a replica whose owner is gone or has been confirmed as failed (rule 34). Its
//! *successor* is the first member of its replica list that is reachable, and *claims* the call to
//! become its owner. The ring is scanned in steps, and is scanned again until a whole scan finds no
//! orphan.
//!
//! This covers calls that receive no message. A message for a call triggers its takeover as soon as
//! the owner stops responding. An idle call waits until membership or other evidence confirms the
//! failure (`early_takeover`).

use std::collections::{BTreeMap, VecDeque};

use rand::RngExt as _;

use super::MaintenanceHandler;
use super::ring_cursor::{RingCursor, STEP_INTERVAL};
use crate::context::{ClusterTimer, RESCAN_INTERVAL};
use crate::records::Role;
use crate::wire::Record;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};

/// The calls claimed per round. With `ROUND_INTERVAL` that is at most 48,000 a second.
/// Below that, the replies set the pace.
const CLAIMS_PER_ROUND: usize = 96;
const ROUND_INTERVAL: Duration = Duration::from_millis(2);
/// Undecided claims may fill one part in this many of the *work window*, the number of calls that
/// may wait for other members at a time. Each causes further waits once it is won, and is
/// retransmitted until then.
const UNDECIDED_SHARE: usize = 4;
/// For each place in the replica list, a member lets this many scans pass before it claims an
/// orphan in place of the successor.
const SCANS_PER_PLACE: usize = 3;
/// The longest random delay, in milliseconds, added to `RESCAN_INTERVAL`.
const RESCAN_JITTER_MS: u64 = 200;

/// The progress of adoption.
#[derive(Debug, Default)]
pub(super) struct Adoption {
    /// The scan for orphans. Each step of it queues the orphans that it finds, and `claim_orphans`
    /// pops them. Once it is over, `resume` starts the next scan.
    cursor: RingCursor,
    /// The current scan has found an orphan.
    found_any: bool,
    /// Calls of this node's previous incarnation, which it claims first.
    own_calls: VecDeque<CallId>,
    /// Calls whose claims may still be undecided.
    claimed: Vec<CallId>,
    /// For each orphan that another member should adopt, the number of scans that it has survived.
    scans_survived: BTreeMap<CallId, u32>,
}

impl<HeldOutput> MaintenanceHandler<'_, HeldOutput> {
    /// Starts a scan for the calls of members that are gone.
    pub(crate) fn scan_for_orphans(&mut self, now: Instant) {
        self.jobs.adoption.cursor.begin();
        self.cx.timers.set_unless_pending(now, ClusterTimer::Adopt);
    }

    /// Schedules a claim for a call that this node's previous incarnation owned.
    pub(crate) fn schedule_reclaim(&mut self, key: CallId) {
        self.jobs.adoption.own_calls.push_back(key);
    }

    /// Claims up to `limit` calls of the previous incarnation that no other member has taken over.
    /// Returns how many.
    fn claim_own(&mut self, limit: usize) -> usize {
        let mut claims = 0;
        while claims < limit
            && let Some(key) = self.jobs.adoption.own_calls.pop_front()
        {
            let replica = self.records.replica(key);
            if replica.is_some_and(|replica| replica.record.ballot.owner.node == self.cx.me().node)
            {
                self.cx.work.claim_without_messages(key, None);
                self.jobs.adoption.claimed.push(key);
                claims += 1;
            }
        }
        claims
    }

    /// Claims a bounded number of the orphans whose successor is this member.
    pub(crate) fn adopt_some(&mut self, now: Instant) {
        let found = self.continue_scan();
        self.claim_orphans(now);

        let pause = if !self.jobs.adoption.own_calls.is_empty() {
            ROUND_INTERVAL
        } else if self.jobs.adoption.cursor.is_over() {
            let needs_rescan = std::mem::take(&mut self.jobs.adoption.found_any);
            if !needs_rescan {
                self.jobs.adoption.scans_survived.clear();
                return;
            }

            // Two members that both act as successor reject each other. Jitter prevents another
            // collision.
            let jitter = self.cx.rng.random_range(0..=RESCAN_JITTER_MS);
            RESCAN_INTERVAL + Duration::from_millis(jitter)
        } else if found {
            ROUND_INTERVAL
        } else {
            STEP_INTERVAL
        };
        self.cx
            .timers
            .set_unless_pending(now + pause, ClusterTimer::Adopt);
    }

    /// Continues the scan. Returns whether orphans await handling.
    fn continue_scan(&mut self) -> bool {
        let failures = &self.jobs.failures;
        let is_orphan =
            |record: &Record| failures.is_orphaned(self.cx, record.ballot.owner, record.key);

        let adoption = &mut self.jobs.adoption;
        adoption.cursor.resume();
        adoption
            .cursor
            .scan(self.records, CLAIMS_PER_ROUND, |entry| {
                entry
                    .replica()
                    .is_some_and(|replica| is_orphan(&replica.record))
            });

        let found = adoption.cursor.found() > 0;
        adoption.found_any |= found;
        found
    }

    /// Starts as many claims as the work window allows, first for this node's own calls.
    fn claim_orphans(&mut self, now: Instant) {
        let undecided = &mut self.jobs.adoption.claimed;
        undecided.retain(|key| matches!(self.records.role(*key), Some(Role::Claiming(_))));
        let undecided_max = self.cx.work_window() / UNDECIDED_SHARE;
        let room = undecided_max.saturating_sub(undecided.len());
        let limit = self.cx.work_budget(CLAIMS_PER_ROUND).min(room);

        let mut claims = self.claim_own(limit);
        while claims < limit
            && let Some(key) = self.jobs.adoption.cursor.pop()
        {
            if self.consider_adoption(key, now) {
                self.jobs.adoption.scans_survived.remove(&key);
                self.cx.work.claim_without_messages(key, None);
                self.jobs.adoption.claimed.push(key);
                claims += 1;
                self.cx.stats.adopted += 1;
            }
        }
    }

    /// Returns whether this member should claim an orphan now. It must be the successor (rule 9),
    /// or have waited long enough for the successor. Each check counts towards that wait.
    ///
    /// It must also be allowed to claim a call for which it has no SIP message, which `may_claim`
    /// decides. A leave or a restart proves that the owner is gone. If the owner has only been
    /// declared down, this member may be the one that is cut off.
    fn consider_adoption(&mut self, key: CallId, now: Instant) -> bool {
        let Some(replica) = self.records.replica(key) else {
            return false;
        };

        let owner = replica.record.ballot.owner;
        if !self.jobs.failures.is_orphaned(self.cx, owner, key) {
            return false;
        }

        let should_claim = self.records.is_successor(key, self.cx) || self.count_survived_scan(key);
        should_claim && self.cx.may_claim(owner, key, now)
    }

    /// Counts a scan that an orphan has survived. Returns whether its successor is so overdue that
    /// it probably has no replica. Each member further down the replica list waits a little longer
    /// before it claims. Any replica may safely claim; the order only avoids competing claims (rule
    /// 9).
    fn count_survived_scan(&mut self, key: CallId) -> bool {
        let listed = self.records.members_of(key, self.cx);
        let place = listed
            .iter()
            .position(|member| *member == self.cx.me())
            .unwrap_or(listed.len());

        let scans = self.jobs.adoption.scans_survived.entry(key).or_insert(0);
        *scans = scans.saturating_add(1);
        usize::try_from(*scans).is_ok_and(|scans| scans > SCANS_PER_PLACE * (place + 1))
    }
}
