//! A shard's counters and histograms for SIP traffic and takeovers.

use std::collections::BTreeMap;

use callring_base::reason::Outcome;
use callring_base::time::{Duration, Instant, micros};
use callring_cluster::stats::{Buckets, MICROS};

use crate::io::{DutyKind, FlowSummary, Histogram, UnreadableCalls};

/// Histogram bounds for how long UAs stay disconnected, in microseconds: 0.1 s to 3 minutes.
const DISCONNECT_BOUNDS: &[u64] = &[
    100_000,
    500_000,
    1_000_000,
    2_000_000,
    5_000_000,
    10_000_000,
    30_000_000,
    180_000_000,
];

/// Counters by label. The labels are static, so their number is bounded.
#[derive(Clone, Debug, Default)]
pub(crate) struct LabelledCounter(Vec<(&'static str, u64)>);

impl LabelledCounter {
    pub(crate) fn count(&mut self, name: &'static str) {
        if let Some(count) = self.find(name) {
            *count += 1;
        } else {
            let at = self.0.partition_point(|(other, _)| *other < name);
            self.0.insert(at, (name, 1));
        }
    }

    /// A counter has few labels, so a linear search is faster than a map.
    fn find(&mut self, name: &str) -> Option<&mut u64> {
        let found = self.0.iter_mut().find(|(other, _)| *other == name);
        found.map(|(_, count)| count)
    }

    /// Undoes a count that another shard will make instead.
    pub(crate) fn uncount(&mut self, name: &'static str) {
        if let Some(count) = self.find(name) {
            *count = count.saturating_sub(1);
        }
    }

    pub(crate) fn list(&self) -> Vec<(String, u64)> {
        let owned = |(name, count): &(&str, u64)| ((*name).to_owned(), *count);
        self.0.iter().map(owned).collect()
    }
}

/// Counters of one shard.
#[derive(Clone, Debug)]
pub(crate) struct ShardStats {
    /// Received messages, by [`label`].
    pub(crate) sip_in: LabelledCounter,
    /// Sent messages, by [`label`].
    pub(crate) sip_out: LabelledCounter,
    /// Messages that were dropped or rejected, by a label that names the cause.
    pub(crate) rejected: LabelledCounter,
    /// Requests that were rejected without starting a call, by reason code.
    pub(crate) rejected_requests: LabelledCounter,
    /// Redials, by the stage that they have reached.
    pub(crate) redials: LabelledCounter,
    /// Ended calls, by outcome.
    ended: BTreeMap<Outcome, u64>,
    /// The calls that were hung up because no member could read them, and when the last was.
    unreadable: Option<(UnreadableCalls, Instant)>,
    /// REGISTER responses, by status.
    pub(crate) registers: LabelledCounter,
    /// Digest challenges and authentication results.
    pub(crate) auth: LabelledCounter,
    /// Attempts at duties, by kind and outcome.
    pub(crate) duties: LabelledCounter,
    /// Frames from other members that could not be decoded.
    pub(crate) frames_bad: u64,
    /// New calls offered to this member.
    pub(crate) calls_offered: u64,
    /// The offered calls that got a 5xx which did not come from a callee.
    pub(crate) calls_failed: u64,
    /// The time from the first message for a call whose owner has failed to the call's first output
    /// here, in microseconds.
    pub(crate) takeover: Buckets,
    /// Legs that continued on a new connection, by how that connection was found.
    reconnects: LabelledCounter,
    /// The time that those legs were without a connection, in microseconds.
    reconnect_time: Buckets,
    /// UAs that turned out, when probed, to have hung up while disconnected.
    pub(crate) missed_hangups: u64,
}

impl ShardStats {
    pub(crate) fn count_ended(&mut self, outcome: Outcome) {
        *self.ended.entry(outcome).or_insert(0) += 1;
    }

    /// Counts a call that no member could read.
    pub(crate) fn count_unreadable(&mut self, problem: String, now: Instant) {
        let (calls, last_at) = self
            .unreadable
            .get_or_insert_with(|| (UnreadableCalls::default(), now));
        calls.count += 1;
        calls.problem = problem;
        *last_at = now;
    }

    pub(crate) fn unreadable(&self, now: Instant) -> Option<UnreadableCalls> {
        let (calls, last_at) = self.unreadable.as_ref()?;
        Some(UnreadableCalls {
            ago_s: now.since(*last_at).as_secs(),
            ..calls.clone()
        })
    }

    /// Returns the numbers of ended calls, in the format of
    /// [`crate::io::OutcomeSummary::calls_ended`].
    pub(crate) fn ended(&self) -> Vec<(String, u64)> {
        let label =
            |outcome: &Outcome| format!("{} {}", outcome.reason.code(), outcome.ended_by.code());
        self.ended
            .iter()
            .map(|(outcome, count)| (label(outcome), *count))
            .collect()
    }

    /// Counts a leg that has a connection again after `downtime`. `method` labels how it was found.
    pub(crate) fn count_reconnect(&mut self, method: &'static str, downtime: Duration) {
        self.reconnects.count(method);
        self.reconnect_time.record(micros(downtime));
    }

    /// Returns the statistics of lost connections, given the number of legs that wait for one.
    pub(crate) fn flows(&self, legs_unreachable: u64) -> FlowSummary {
        FlowSummary {
            legs_unreachable,
            repaired: self.reconnects.list(),
            repair: histogram(&self.reconnect_time),
            disconnected_hangups_total: self.missed_hangups,
        }
    }

    /// Counts an attempt at a duty that has had no response.
    pub(crate) fn duty_timed_out(&mut self, kind: DutyKind) {
        let succeeded = false;
        self.count_duty(kind, succeeded);
    }

    /// Counts a finished attempt at a duty.
    pub(crate) fn count_duty(&mut self, kind: DutyKind, succeeded: bool) {
        let (succeeded_label, failed_label) = match kind {
            DutyKind::Options => ("options done", "options failed"),
            DutyKind::Register => ("register done", "register failed"),
            DutyKind::Task => ("task done", "task failed"),
        };
        self.duties.count(if succeeded {
            succeeded_label
        } else {
            failed_label
        });
    }
}

impl Default for ShardStats {
    fn default() -> Self {
        Self {
            sip_in: LabelledCounter::default(),
            sip_out: LabelledCounter::default(),
            rejected: LabelledCounter::default(),
            rejected_requests: LabelledCounter::default(),
            redials: LabelledCounter::default(),
            ended: BTreeMap::new(),
            unreadable: None,
            registers: LabelledCounter::default(),
            auth: LabelledCounter::default(),
            duties: LabelledCounter::default(),
            frames_bad: 0,
            calls_offered: 0,
            calls_failed: 0,
            takeover: Buckets::new(MICROS),
            reconnects: LabelledCounter::default(),
            reconnect_time: Buckets::new(DISCONNECT_BOUNDS),
            missed_hangups: 0,
        }
    }
}

pub(crate) fn histogram(buckets: &Buckets) -> Histogram {
    Histogram {
        bounds: buckets.bounds().to_vec(),
        counts: buckets.counts().to_vec(),
        sum: buckets.sum(),
    }
}

/// Returns a message's counter label: its method, status code or status class.
pub(crate) fn label(first_line: &[u8]) -> &'static str {
    const METHODS: [&str; 14] = [
        "INVITE",
        "ACK",
        "BYE",
        "CANCEL",
        "OPTIONS",
        "INFO",
        "UPDATE",
        "PRACK",
        "REGISTER",
        "SUBSCRIBE",
        "NOTIFY",
        "REFER",
        "MESSAGE",
        "PUBLISH",
    ];
    const CODES: [&str; 16] = [
        "100", "180", "183", "200", "400", "401", "405", "407", "408", "480", "481", "486", "487",
        "491", "500", "503",
    ];

    if let Some(rest) = first_line.strip_prefix(b"SIP/2.0 ") {
        let digits = rest.first_chunk::<3>();
        let is_exact = |code: &&&str| code.as_bytes().first_chunk() == digits;
        let exact = CODES.iter().find(is_exact);
        return match (exact, rest.first()) {
            (Some(code), _) => code,
            (None, Some(b'1')) => "1xx",
            (None, Some(b'2')) => "2xx",
            (None, Some(b'3')) => "3xx",
            (None, Some(b'4')) => "4xx",
            (None, Some(b'5')) => "5xx",
            (None, Some(b'6')) => "6xx",
            (None, _) => "other",
        };
    }

    let method = METHODS.iter().find(|method| {
        let rest = first_line.strip_prefix(method.as_bytes());
        rest.is_some_and(|rest| rest.starts_with(b" "))
    });
    method.copied().unwrap_or("other")
}
