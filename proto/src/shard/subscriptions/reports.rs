//! Reports the start, the refreshes and the end of a subscription to its record (NAMES.md N26).
//!
//! A report is sent to the member that owns the record, and gets no reply. A shard therefore keeps
//! its reports of accepted subscriptions for a few seconds, and repeats them if a member has failed
//! or the network may have been split meanwhile.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::record::SubscriptionDialog;
use crate::shard::context::ShardContext;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::RelayPayload;

/// The time after which a shard knows whether a fault may have lost a report.
const CHECK_AFTER: Duration = Duration::from_secs(3);
/// How many reports a shard keeps, and the longest time for which it repeats one.
const KEPT_MAX: usize = 50_000;
const REPEAT_MAX: Duration = Duration::from_mins(10);

/// A change that the member which has proxied a response reports to the record's owner.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// The server has accepted the SUBSCRIBE with this CSeq for this many seconds.
    Accepted(Box<SubscriptionDialog>, u32, u32),
    Ended,
}

struct SentReport {
    key: CallId,
    body: Bytes,
    sent_at: Instant,
    until: Instant,
}

/// A shard's recent reports of accepted subscriptions, oldest first. Each endpoint has already
/// received its 2xx, so no retransmitted SUBSCRIBE would repeat a lost report.
#[derive(Default)]
pub(crate) struct SentReports(VecDeque<SentReport>);

impl SentReports {
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.0.front().map(|report| report.sent_at + CHECK_AFTER)
    }
}

fn encode(prefix: &[u8], report: &Report) -> Bytes {
    let body = postcard::to_extend(report, prefix.to_vec());
    body.unwrap_or_default().into()
}

fn send(cx: &mut ShardContext, key: CallId, body: Bytes, until: Instant, now: Instant) {
    cx.send_signal(key, body.clone(), now);
    if cx.sent_reports.0.len() < KEPT_MAX {
        cx.sent_reports.0.push_back(SentReport {
            key,
            body,
            sent_at: now,
            until,
        });
    }
}

/// Reports a SUBSCRIBE that a server has accepted for `seconds`.
pub(crate) fn report_accepted(
    cx: &mut ShardContext,
    key: CallId,
    dialog: SubscriptionDialog,
    cseq: u32,
    seconds: u32,
    now: Instant,
) {
    let body = encode(
        RelayPayload::CREATE,
        &Report::Accepted(dialog.into(), cseq, seconds),
    );
    let until = now + Duration::from_secs(seconds.into()).min(REPEAT_MAX);
    send(cx, key, body, until, now);
}

pub(crate) fn report_end(cx: &mut ShardContext, key: CallId, now: Instant) {
    cx.send_signal(key, encode(b"", &Report::Ended), now);
}

/// Repeats the reports that a fault may have lost. A repetition has no effect if the record has
/// already received the report.
pub(super) fn repeat_if_in_doubt(cx: &mut ShardContext, now: Instant) {
    let is_due = |report: &mut SentReport| report.sent_at + CHECK_AFTER <= now;
    while let Some(report) = cx.sent_reports.0.pop_front_if(is_due) {
        let is_in_doubt = cx.cluster.may_be_split()
            || cx.cluster.has_returned_since(report.sent_at)
            || cx.node.member_failed_at >= Some(report.sent_at);
        if is_in_doubt && now < report.until {
            send(cx, report.key, report.body, report.until, now);
        }
    }
}
