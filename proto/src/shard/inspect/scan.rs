//! Incremental scans over all calls or registered users, for statistics and listings.
//!
//! A scan visits the hash ring one segment at a time. It pauses after each batch, so a shard with a
//! million calls keeps serving SIP. The totals visit only the calls that are not hibernated and the
//! records that have changed, and are cached in proportion to their cost.
//!
//! A listing of calls has the newest ones. A call is at least as old as its record, whose age is
//! known without decoding. The records are thus decoded from the newest on, until no further one
//! can be listed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use callring_base::ids::CallId;
use callring_base::map::RING_SEGMENTS;
use callring_base::time::Instant;
use callring_cluster::Gauges;

use super::calls::Inspector;
use crate::io::{
    CallFilter, CallSummary, ControlResponse, NumberSearch, SEARCH_TIMEOUT, UserFilter, UserSummary,
};
use crate::shard::calls::CallTable;
use crate::shard::common::is_user;
use crate::shard::context::ShardContext;
use crate::shard::registrar;
use crate::shard::subscriptions::{self, is_subscription};

/// The records or calls counted per batch. Calls are rounded up to the end of a ring segment.
const COUNT_BATCH: usize = 4_096;
/// Totals are cached for this multiple of the time that the count took, so constant polling costs
/// at most a fifth of a shard's time. A few thousand calls fit in one batch and are never cached.
const CACHE_FACTOR: u32 = 4;
/// The calls per batch that are decoded, and that are checked without decoding. The latter are
/// rounded up to the end of a ring segment.
const DECODE_BATCH: usize = 64;
const CHECK_BATCH: usize = 4_096;

/// The totals over all calls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) gauges: Gauges,
    pub(crate) transactions: u64,
    /// The live legs that wait for a connection.
    pub(crate) unreachable: u64,
}

/// A finished scan, with the ids of the requests that wait for it.
pub(crate) enum ScanResult {
    Totals(Vec<u64>, Totals),
    Listing(u64, ControlResponse),
}

/// A filter that a scan can apply.
trait ScanFilter {
    /// The listing's entry type.
    type Entry;
    /// Whether the scan covers named records, such as users' bindings, instead of calls.
    const IS_NAMED: bool;
    fn limit(&self) -> usize;
    fn rank(_entry: &Self::Entry) -> u64 {
        0
    }
    /// Returns a lower bound of the rank of a record's entry, without decoding it.
    fn least_rank(_inspector: &Inspector<'_>, _key: CallId, _now: Instant) -> u64 {
        0
    }
    /// Returns whether the record may match, without decoding it.
    fn may_match(&self, inspector: &Inspector<'_>, key: CallId) -> bool;
    fn read(&self, inspector: &Inspector<'_>, key: CallId, now: Instant) -> Option<Self::Entry>;
}

impl ScanFilter for CallFilter {
    type Entry = CallSummary;
    const IS_NAMED: bool = false;

    fn limit(&self) -> usize {
        self.limit
    }

    fn rank(call: &CallSummary) -> u64 {
        call.age_s
    }

    fn least_rank(inspector: &Inspector<'_>, key: CallId, now: Instant) -> u64 {
        u64::from(inspector.cx.cluster.records().state_age_ms(key, now) / 1_000)
    }

    fn may_match(&self, inspector: &Inspector<'_>, key: CallId) -> bool {
        if self.running && inspector.has_tombstone(key) {
            return false;
        }
        let owner = inspector.owner_if_listed(key, self.listing_owners.as_deref());
        owner.is_some_and(|owner| self.owner.is_none_or(|wanted| wanted == owner))
    }

    fn read(&self, inspector: &Inspector<'_>, key: CallId, now: Instant) -> Option<CallSummary> {
        let text = [&self.to, &self.from, &self.peer, &self.app]
            .into_iter()
            .flatten()
            .next();
        if text.is_some_and(|text| !inspector.may_contain(key, text)) {
            return None;
        }

        if let Some(search) = self.number.as_deref().map(NumberSearch::new) {
            // A URI may have separators between the groups of digits, so only the last group is
            // certain to be in the record.
            let text = search.required_text();
            let last_group = &text[text.floor_char_boundary(text.len().saturating_sub(4))..];
            if !inspector.may_contain(key, last_group) {
                return None;
            }
        }

        // The call has ended, and is remembered only because an unreachable member may still run
        // it.
        if inspector.cx.cluster.owned(key).is_kept_for_absent(now) {
            return None;
        }
        if inspector.is_kept_for_tasks(key, now) {
            return None;
        }
        inspector
            .summary(key, now)
            .filter(|summary| self.matches(summary))
    }
}

impl ScanFilter for UserFilter {
    type Entry = UserSummary;
    const IS_NAMED: bool = true;

    fn limit(&self) -> usize {
        self.limit
    }

    fn may_match(&self, inspector: &Inspector<'_>, key: CallId) -> bool {
        let is_kind = if self.subscriptions {
            is_subscription(key)
        } else {
            is_user(key)
        };
        is_kind
            && inspector
                .owner_if_listed(key, self.listing_owners.as_deref())
                .is_some()
    }

    fn read(&self, inspector: &Inspector<'_>, key: CallId, now: Instant) -> Option<UserSummary> {
        if self.subscriptions {
            return subscriptions::describe(inspector.cx, key, now)
                .filter(|summary| self.matches(&summary.user));
        }
        let mut summary = registrar::describe(inspector.cx, key, now)?;

        let is_wanted = |node| self.member.is_none_or(|wanted| wanted == node);
        summary.bindings.retain(|binding| is_wanted(binding.member));
        (self.matches(&summary.user) && !summary.bindings.is_empty()).then_some(summary)
    }
}

/// A scan that computes the totals.
#[derive(Debug)]
struct TotalsScan {
    requesters: Vec<u64>,
    since: Instant,
    next_segment: u8,
    totals: Totals,
}

/// A scan that lists the records that match a filter.
#[derive(Debug)]
struct ListScan<F: ScanFilter> {
    requester: u64,
    until: Instant,
    filter: F,
    /// The only ring position at which a match can be.
    position: Option<u64>,
    next_segment: u8,
    /// The unread records that may match, each with the lowest rank that it can have.
    candidates: BinaryHeap<Reverse<(u64, CallId)>>,
    /// The entries by their rank.
    found: BTreeMap<(u64, CallId), F::Entry>,
}

type ListScans<F> = VecDeque<ListScan<F>>;

/// The running scans of one shard.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    /// Requests that arrived after the current count began. They need a new one, since counted
    /// calls may have changed.
    waiting_for_count: Vec<u64>,
    count: Option<TotalsScan>,
    /// The latest totals, and when they expire.
    cached: Option<(Totals, Instant)>,
    calls: ListScans<CallFilter>,
    users: ListScans<UserFilter>,
    /// Set while a scan is unfinished. It resumes after the inputs that have arrived meanwhile.
    resume_at: Option<Instant>,
}

impl Scans {
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.resume_at
    }

    /// Queues a request for the totals.
    pub(crate) fn queue_totals(&mut self, id: u64) {
        self.waiting_for_count.push(id);
    }

    /// Queues a call listing.
    pub(crate) fn queue_call_listing(
        &mut self,
        id: u64,
        filter: CallFilter,
        position: Option<u64>,
        now: Instant,
    ) {
        self.calls
            .push_back(ListScan::new(id, filter, position, now));
    }

    /// Queues a user listing.
    pub(crate) fn queue_user_listing(
        &mut self,
        id: u64,
        filter: UserFilter,
        position: Option<u64>,
        now: Instant,
    ) {
        self.users
            .push_back(ListScan::new(id, filter, position, now));
    }

    /// Runs one batch of each kind of scan. Returns the scans that have finished.
    pub(crate) fn advance(
        &mut self,
        cx: &mut ShardContext,
        calls: &CallTable,
        now: Instant,
    ) -> Vec<ScanResult> {
        let mut found = Vec::new();
        if self.count.is_none() && !self.waiting_for_count.is_empty() {
            let requesters = std::mem::take(&mut self.waiting_for_count);
            match self.cached {
                Some((totals, until)) if now < until => {
                    found.push(ScanResult::Totals(requesters, totals));
                }
                _ => self.count = Some(TotalsScan::new(requesters, now)),
            }
        }

        if let Some(mut count) = self.count.take() {
            if count.advance(cx, calls) {
                let until = now + now.since(count.since) * CACHE_FACTOR;
                self.cached = Some((count.totals, until));
                found.push(ScanResult::Totals(count.requesters, count.totals));
            } else {
                self.count = Some(count);
            }
        }

        let inspector = &Inspector { cx, calls };
        if let Some((id, lines)) = advance_first(&mut self.calls, inspector, now) {
            found.push(ScanResult::Listing(id, ControlResponse::Calls(lines)));
        }
        if let Some((id, lines)) = advance_first(&mut self.users, inspector, now) {
            found.push(ScanResult::Listing(id, ControlResponse::Users(lines)));
        }

        let searches = self.calls.len().saturating_add(self.users.len());
        let is_idle = self.count.is_none() && self.waiting_for_count.is_empty() && searches == 0;
        self.resume_at = (!is_idle).then_some(now);
        found
    }
}

/// Advances the first listing. Once it has finished, returns its request id and entries.
fn advance_first<F: ScanFilter>(
    searches: &mut ListScans<F>,
    inspector: &Inspector<'_>,
    now: Instant,
) -> Option<(u64, Vec<F::Entry>)> {
    searches.retain(|search| now < search.until);
    if !searches.front_mut()?.advance(inspector, now) {
        return None;
    }

    let search = searches.pop_front()?;
    Some((search.requester, search.found.into_values().collect()))
}

impl TotalsScan {
    fn new(requesters: Vec<u64>, now: Instant) -> Self {
        Self {
            requesters,
            since: now,
            next_segment: 0,
            totals: Totals::default(),
        }
    }

    /// Counts one batch. Returns whether the count is complete.
    fn advance(&mut self, cx: &mut ShardContext, calls: &CallTable) -> bool {
        let mut counted = 0;
        while self.next_segment < RING_SEGMENTS && counted < COUNT_BATCH {
            for call in calls.active_in(self.next_segment) {
                counted += 1;
                self.totals.transactions += call.sip.transactions() as u64;
                let legs = call
                    .sip
                    .legs()
                    .filter(|(_, leg)| leg.is_disconnected() && leg.ended().is_none());
                self.totals.unreachable += legs.count() as u64;
            }
            self.next_segment += 1;
        }

        if self.next_segment == RING_SEGMENTS
            && let Some(gauges) = cx.cluster.count_gauges(COUNT_BATCH)
        {
            self.totals.gauges = gauges;
            return true;
        }
        false
    }
}

impl<F: ScanFilter> ListScan<F> {
    fn new(requester: u64, filter: F, position: Option<u64>, now: Instant) -> Self {
        Self {
            requester,
            until: now + SEARCH_TIMEOUT,
            filter,
            position,
            next_segment: 0,
            candidates: BinaryHeap::new(),
            found: BTreeMap::new(),
        }
    }

    /// Checks one batch. Returns whether the listing is complete.
    fn advance(&mut self, inspector: &Inspector<'_>, now: Instant) -> bool {
        let mut reads = 0;
        let mut checks = 0;
        while reads < DECODE_BATCH && checks < CHECK_BATCH {
            let has_segments = self.next_segment < RING_SEGMENTS;
            let best = self.candidates.peek().map(|Reverse(candidate)| *candidate);
            match best {
                // Any segment may have the newest call, whereas any users may be listed.
                Some((least_rank, key)) if !has_segments || F::IS_NAMED => {
                    if !self.has_room_for(least_rank) {
                        return true;
                    }
                    self.candidates.pop();
                    self.read(inspector, key, now);
                    reads += 1;
                }
                _ if has_segments => checks += self.check_segment(inspector, now),
                _ => return true,
            }
        }
        false
    }

    /// Adds the next segment's possible matches to the candidates. Returns the number of checks.
    fn check_segment(&mut self, inspector: &Inspector<'_>, now: Instant) -> usize {
        let place = (self.next_segment, RING_SEGMENTS);
        self.next_segment += 1;

        let mut checks = 0;
        let keys = inspector.cx.cluster.records().keys_in(place, F::IS_NAMED);
        for key in keys.filter(|key| self.position.is_none_or(|at| at == key.position)) {
            checks += 1;
            if self.filter.may_match(inspector, key) {
                let least_rank = F::least_rank(inspector, key, now);
                self.candidates.push(Reverse((least_rank, key)));
            }
        }
        checks
    }

    /// Returns whether an entry of this rank would be among those that are listed.
    fn has_room_for(&self, rank: u64) -> bool {
        let last = self.found.last_key_value();
        self.found.len() < self.filter.limit() || last.is_some_and(|((last, _), _)| rank < *last)
    }

    fn read(&mut self, inspector: &Inspector<'_>, key: CallId, now: Instant) {
        if let Some(entry) = self.filter.read(inspector, key, now) {
            self.found.insert((F::rank(&entry), key), entry);
        }
        if self.found.len() > self.filter.limit() {
            self.found.pop_last();
        }
    }
}
