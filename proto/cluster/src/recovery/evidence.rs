//! Decides for each stored record how old it is, and whether its call may have changed since.
//!
//! A stored call may have continued or ended on other members while this node was down. Each member
//! therefore tracks when it last saw each node *serve* ([`Activity`]), and reports that to a
//! restarted node ([`Evidence`]). A node serves if it is alive, is no edge node, and has no store
//! that it has yet to load. A record is *outdated* if a node that it lists has served well after
//! the store was written. It is then restored only if an endpoint confirms the call (PROTOCOL.md
//! rule 31b).
//!
//! All times here are wall-clock times since 1970. A clock may be wrong after a power cut, so a
//! long downtime counts only if two clocks agree on it.

use std::collections::BTreeMap;

use callring_base::ids::{MemberId, NodeId};
use callring_base::time::{Duration, Instant, millis};
use serde::{Deserialize, Serialize};

use super::startup::LATE_JOIN;
use crate::recovery::{LastMembership, RecoveryState};
use crate::stored::{EXPIRY, StoredRecord};
use crate::view::{MemberInfo, MemberState, Role, View};
use crate::wire::{PLACEHOLDER_OWNER, Record};

/// A member counts as serving after this long.
const SERVING_AFTER: Duration = Duration::from_secs(10);
/// A record is outdated if a node that it lists has served this long after the store was last
/// complete. The store's *head*, the entry that records that time, is up to 5 s old. These times
/// and [`SERVING_AFTER`] together stay below the 32 s for which the record of an ended call is
/// kept. A call that ended within the margin is therefore still known to have ended.
const MARGIN: Duration = Duration::from_secs(15);
/// Two clocks agree if they differ by at most this.
const CLOCK_TOLERANCE: Duration = Duration::from_mins(1);
/// A longer downtime advances a call's timers only if two clocks agree on it.
const PLAUSIBLE_DOWNTIME: Duration = Duration::from_mins(5);
/// The number of nodes whose last service is remembered. The oldest entry is dropped first.
const NODES_MAX: usize = 1_024;

/// Tracks when each node was last seen to serve. Call [`Activity::observe`] every second.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// Since when each member has been able to serve, on the monotonic clock.
    serving_since: BTreeMap<MemberId, Instant>,
    /// When each node was last seen to serve, on the wall clock.
    served: BTreeMap<NodeId, Duration>,
}

impl Activity {
    /// Adds the entries of a store's head.
    pub fn extend(&mut self, served: &BTreeMap<NodeId, Duration>) {
        for (node, at) in served {
            self.served.entry(*node).or_insert(*at);
        }
    }

    /// Adds what members with an agreeing clock have reported. This node is about to drop records
    /// on that evidence, and must be able to pass it on if those members restart.
    pub fn merge(&mut self, evidence: &Evidence) {
        let trusted = evidence
            .reports
            .values()
            .filter(|received| received.has_remote_clock && received.clocks_agree());
        for ReceivedReport { report, .. } in trusted {
            for (node, at) in report.served.iter().filter(|(_, at)| **at <= report.wall) {
                let known = self.served.entry(*node).or_default();
                *known = (*known).max(*at);
            }
        }
    }

    /// Records the members that serve in `view`.
    pub fn observe(&mut self, view: &View, now: Instant, wall: Duration) {
        self.serving_since.retain(|member, _| view.is_live(*member));

        for member in view.live().filter(|member| serves(member)) {
            let since = *self.serving_since.entry(member.id).or_insert(now);
            if now.since(since) >= SERVING_AFTER {
                self.served.insert(member.id.node, wall);
            }
        }

        while self.served.len() > NODES_MAX
            && let Some((&oldest, _)) = self.served.iter().min_by_key(|(_, at)| **at)
        {
            self.served.remove(&oldest);
        }
    }

    /// The report for another member, and for the store's head.
    #[must_use]
    pub fn report(&self, wall: Duration) -> ActivityReport {
        let served = self.served.clone();
        ActivityReport { wall, served }
    }
}

/// Whether a member can advance calls that were stored before it started.
fn serves(member: &MemberInfo) -> bool {
    let recovery = &member.meta.recovery;
    let has_records = !recovery.is_waiting() && !recovery.is_store_unread();
    member.state == MemberState::Alive
        && member.known
        && member.meta.role == Role::Member
        && has_records
}

/// What a member sends to a node that recovers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityReport {
    /// The member's wall clock.
    pub wall: Duration,
    /// When it last saw each node serve, by that clock.
    pub served: BTreeMap<NodeId, Duration>,
}

/// A report, as the recovering node holds it.
#[derive(Clone, Debug)]
struct ReceivedReport {
    report: ActivityReport,
    /// This node's wall clock on receipt.
    at: Duration,
    /// The report carries another node's clock.
    has_remote_clock: bool,
}

impl ReceivedReport {
    fn clocks_agree(&self) -> bool {
        self.report.wall.abs_diff(self.at) <= CLOCK_TOLERANCE
    }

    /// Returns how long after a record's time `current_at` a node served. The first time is on this
    /// node's clock, whereas `served` is on the reporter's.
    ///
    /// The clocks may have agreed then, or may always have differed as they do now. Each assumption
    /// gives an estimate, and the smaller of the plausible ones is returned.
    fn served_after(&self, served: Duration, current_at: Duration) -> Duration {
        let if_clocks_agreed = served.saturating_sub(current_at);

        // Each of these durations is measured on a single clock, so an offset does not affect it.
        let Some(since_written) = self.at.checked_sub(current_at) else {
            return if_clocks_agreed;
        };
        let Some(since_served) = self.report.wall.checked_sub(served) else {
            return if_clocks_agreed;
        };
        let if_clocks_differed = since_written.saturating_sub(since_served);

        // The reporter's clock has not reached the record's time yet, so it cannot have agreed.
        if current_at > self.report.wall {
            return if_clocks_differed;
        }

        if_clocks_differed.min(if_clocks_agreed)
    }
}

/// A record to pass to [`Persistence::load`](crate::Persistence::load).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssessedRecord {
    /// The record, with its present age.
    pub record: Record,
    /// The call may have changed or ended since, so it must not run before an endpoint confirms it.
    pub outdated: bool,
}

/// The time for which a stored record has not been written.
#[derive(Clone, Copy, Debug)]
struct Downtime {
    duration: Duration,
    /// Two clocks agree on it.
    is_confirmed: bool,
}

/// The reports that a recovering node has collected.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    reports: BTreeMap<NodeId, ReceivedReport>,
}

impl Evidence {
    /// Adds another member's report, which arrived at `wall`.
    pub fn add(&mut self, from: NodeId, report: ActivityReport, wall: Duration) {
        let received = ReceivedReport {
            report,
            at: wall,
            has_remote_clock: true,
        };
        self.reports.insert(from, received);
    }

    /// Adds this node's own report.
    pub fn add_own(&mut self, me: NodeId, report: ActivityReport) {
        let received = ReceivedReport {
            at: report.wall,
            report,
            has_remote_clock: false,
        };
        self.reports.insert(me, received);
    }

    /// Adds a member that sends no report, because it has no store or does not respond. It is
    /// assumed to serve unless it is known to have just started.
    pub fn add_silent(&mut self, member: &MemberInfo, last: &LastMembership, wall: Duration) {
        let is_running = matches!(
            &member.meta.recovery,
            RecoveryState::NoStore | RecoveryState::Established
        ) || last.incarnations.contains(&member.id);
        let mut served = BTreeMap::new();
        if is_running && member.meta.role == Role::Member {
            served.insert(member.id.node, wall);
        }

        let received = ReceivedReport {
            report: ActivityReport { wall, served },
            at: wall,
            has_remote_clock: false,
        };
        self.reports.insert(member.id.node, received);
    }

    /// Whether the node's report has been added.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node)
    }

    /// The members whose clocks disagree with this node's, and by how many seconds they are ahead.
    pub fn clock_offsets(&self) -> impl Iterator<Item = (NodeId, f64)> {
        self.reports
            .iter()
            .filter(|(_, received)| !received.clocks_agree())
            .map(|(node, received)| {
                let offset_s = received.report.wall.as_secs_f64() - received.at.as_secs_f64();
                (*node, offset_s)
            })
    }

    /// Estimates the time since `current_at`. The shortest reading is taken, because a timer that
    /// fires late ends no call.
    fn downtime(&self, current_at: Duration, wall: Duration) -> Downtime {
        // One reading per clock. A reporter's clock is advanced by the time since its report.
        let readings = || {
            self.reports
                .values()
                .filter(|received| received.has_remote_clock)
                .map(|received| received.report.wall + wall.saturating_sub(received.at))
                .chain([wall])
                .filter_map(|clock| clock.checked_sub(current_at))
        };

        let shortest = readings().min().unwrap_or_default();
        let agreeing = readings()
            .filter(|reading| *reading <= shortest + CLOCK_TOLERANCE)
            .count();
        Downtime {
            duration: shortest,
            is_confirmed: agreeing >= 2,
        }
    }

    /// Returns how long after `current_at` the node was seen to serve, or `None` if it has neither
    /// sent a report nor is mentioned in one.
    fn served_after(&self, node: NodeId, current_at: Duration) -> Option<Duration> {
        let seen = self.reports.values().filter_map(|received| {
            let served = received.report.served.get(&node)?;
            Some(received.served_after(*served, current_at))
        });
        seen.max().or(self.has(node).then_some(Duration::ZERO))
    }

    /// Whether a node that the record lists has served since, or may have.
    fn is_outdated(&self, stored: &StoredRecord, me: NodeId) -> bool {
        if stored.outdated {
            return true;
        }

        let has_served = |node| {
            self.served_after(node, stored.current_at)
                .is_some_and(|after| after > MARGIN)
        };
        for holder in holders(&stored.record) {
            // A pinned record was loaded at an earlier start and never restored. This node may have
            // served since, but did not run this call.
            if stored.pinned && holder.node == me {
                continue;
            }

            let may_have_served = match self.served_after(holder.node, stored.current_at) {
                Some(after) => after > MARGIN,
                // No report mentions the node, so the service of any reporter counts instead.
                None => self.reports.keys().copied().any(has_served),
            };
            if may_have_served {
                return true;
            }
        }

        false
    }

    /// Assesses one record. Returns `None` if it has expired, or if a replica that it lists has
    /// been running ever since and would have passed the call on.
    #[must_use]
    pub fn assess(
        &self,
        stored: &StoredRecord,
        view: &View,
        wall: Duration,
    ) -> Option<AssessedRecord> {
        let mut record = stored.record.clone();
        let Downtime {
            duration: downtime,
            is_confirmed,
        } = self.downtime(stored.current_at, wall);
        let expired = downtime >= EXPIRY;
        let mut outdated = self.is_outdated(stored, view.me.node);

        if record.key.is_name() {
            // Merging an old state of a named record is always safe (NAMES.md N3).
            record.age_ms = record.age_ms.saturating_add(millis(downtime));
            return (!expired).then_some(AssessedRecord {
                record,
                outdated: false,
            });
        }

        let survived = |member: MemberId| {
            let after = self.served_after(member.node, stored.current_at);
            view.is_live(member) && after.is_some_and(|after| after > LATE_JOIN)
        };
        if (expired && is_confirmed) || holders(&record).any(survived) {
            return None;
        }

        outdated |= expired;
        // The session timer of an outdated record may have been refreshed many times since.
        if !outdated && (is_confirmed || downtime <= PLAUSIBLE_DOWNTIME) {
            record.age_ms = record.age_ms.saturating_add(millis(downtime));
        }
        Some(AssessedRecord { record, outdated })
    }
}

/// The owner and the replicas that a record names.
pub(super) fn holders(record: &Record) -> impl Iterator<Item = MemberId> + '_ {
    std::iter::once(record.ballot.owner)
        .chain(record.listed())
        .filter(|member| *member != PLACEHOLDER_OWNER)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use callring_base::ids::{Ballot, CallId, Incarnation, USER};

    use super::*;
    use crate::recovery::{Contents, Head, encode_change};
    use crate::test_fixtures::alive;
    use crate::view::Metadata;
    use crate::wire::{Ending, Members};

    /// When the records were written.
    const WRITTEN: Duration = Duration::from_secs(1_800_000_000);
    const SECOND: Duration = Duration::from_secs(1);
    const HOUR: Duration = Duration::from_hours(1);

    fn id(node: u8, number: u32) -> MemberId {
        MemberId {
            node: NodeId::of(&node.to_string()),
            incarnation: Incarnation { number, boot: 0 },
        }
    }

    /// Node 1 has restarted, and node 2 runs in this incarnation.
    fn view(incarnation: u32) -> View {
        let info = |id| alive(id, Metadata::default());
        View::new(1, id(1, 2), vec![info(id(1, 2)), info(id(2, incarnation))])
    }

    /// A call of node 1 with a replica on node 2.
    fn stored() -> StoredRecord {
        let record = Record {
            key: CallId {
                position: 1,
                nonce: 1 << 40,
            },
            ballot: Ballot {
                epoch: 1,
                owner: id(1, 1),
            },
            version: 1,
            members: Members::from_iter([id(2, 1)]),
            old: Members::new(),
            lease: 0,
            end: Ending::No,
            degraded: false,
            age_ms: 0,
            state: Bytes::from_static(b"state"),
        };
        StoredRecord {
            record,
            current_at: WRITTEN,
            pinned: false,
            outdated: false,
        }
    }

    /// The evidence at node 1, whose clock shows `own`. Node 2 reports its clock and when it
    /// served.
    fn evidence(own: Duration, other: Option<(Duration, Duration)>) -> Evidence {
        let mut evidence = Evidence::default();
        evidence.add_own(id(1, 2).node, Activity::default().report(own));
        if let Some((wall, served)) = other {
            let served = BTreeMap::from([(id(2, 1).node, served)]);
            evidence.add(id(2, 1).node, ActivityReport { wall, served }, own);
        }
        evidence
    }

    /// The age in seconds and whether the call is outdated, after node 2 has restarted too.
    fn assess(own: Duration, other: Option<(Duration, Duration)>) -> Option<(u32, bool)> {
        let assessed = evidence(own, other).assess(&stored(), &view(2), own)?;
        Some((assessed.record.age_ms / 1_000, assessed.outdated))
    }

    #[test]
    fn downtime_advances_a_call_if_it_is_short_or_two_clocks_agree() {
        let (soon, late) = (WRITTEN + 60 * SECOND, WRITTEN + 3 * HOUR);
        assert_eq!(assess(soon, None), Some((60, false)));
        assert_eq!(assess(late, None), Some((0, false)));
        assert_eq!(assess(late, Some((late, WRITTEN))), Some((10_800, false)));
    }

    #[test]
    fn one_wrong_clock_is_ignored() {
        let right = WRITTEN + 10 * SECOND;
        for wrong in [WRITTEN + 3 * HOUR, WRITTEN + 9_000 * HOUR, SECOND] {
            assert_eq!(assess(wrong, Some((right, WRITTEN))), Some((10, false)));
            assert_eq!(assess(right, Some((wrong, WRITTEN))), Some((10, false)));
        }
    }

    #[test]
    fn expired_call_is_dropped_only_if_two_clocks_agree() {
        let late = WRITTEN + EXPIRY;
        assert_eq!(assess(late, None), Some((0, true)));
        assert_eq!(assess(late, Some((late, WRITTEN))), None);
    }

    #[test]
    fn call_is_outdated_if_its_replica_has_served_beyond_the_margin() {
        let (now, margin) = (WRITTEN + 60 * SECOND, WRITTEN + MARGIN);
        assert_eq!(assess(now, Some((now, margin))), Some((60, false)));
        assert_eq!(assess(now, Some((now, margin + SECOND))), Some((0, true)));
    }

    #[test]
    fn call_is_dropped_if_its_replica_has_survived_for_long() {
        let after = |span| {
            let now = WRITTEN + span;
            evidence(now, Some((now, now))).assess(&stored(), &view(1), now)
        };
        assert!(after(LATE_JOIN).is_some_and(|assessed| assessed.outdated));
        assert_eq!(after(LATE_JOIN + SECOND), None);
    }

    #[test]
    fn registration_is_never_outdated() {
        let (mut stored, now) = (stored(), WRITTEN + HOUR);
        stored.record.key.nonce = USER.into();
        let assessed = evidence(now, Some((now, now))).assess(&stored, &view(1), now);
        let assessed = assessed.map(|assessed| (assessed.record.age_ms, assessed.outdated));
        assert_eq!(assessed, Some((3_600_000, false)));
    }

    #[test]
    fn pinned_record_keeps_its_time_under_a_later_head() {
        let head = Head {
            current_at: WRITTEN + HOUR,
            ..Head::default()
        };
        let parse = |record| {
            let entries = [head.encode(), record].map(|(key, value)| (key, value.unwrap()));
            let parsed = Contents::parse(&entries).records.remove(0);
            (parsed.current_at, parsed.outdated)
        };
        let record = stored().record;
        let plain = encode_change(&(record.key, Some(record)), WRITTEN);
        assert_eq!(parse(plain), (WRITTEN + HOUR, false));
        assert_eq!(parse(stored().pin(true)), (WRITTEN, true));
    }

    #[test]
    fn activity_takes_over_reports_with_an_agreeing_clock() {
        let merged = |own| {
            let mut activity = Activity::default();
            activity.merge(&evidence(own, Some((WRITTEN, WRITTEN))));
            activity.report(own).served.len()
        };
        assert_eq!((merged(WRITTEN), merged(WRITTEN + HOUR)), (1, 0));
    }
}
