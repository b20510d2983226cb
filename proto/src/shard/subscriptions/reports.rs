//! Reports the start, the refreshes and the end of a subscription to its record (NAMES.md N26).
//!
//! A report is sent to the member that owns the record, and gets no reply. A shard therefore keeps
//! its reports of accepted subscriptions for a few seconds, and repeats them if a member has failed
//! or the network may have been split meanwhile.

use bytes::Bytes;
use callring_base::ids::CallId;
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::RelayPayload;
use serde::{Deserialize, Serialize};

use super::record::SubscriptionDialog;
use crate::shard::common::{SentReport, codec};
use crate::shard::context::ShardContext;

/// The longest time for which a shard repeats a report.
const REPEAT_MAX: Duration = Duration::from_mins(10);

/// A change that the member which has proxied a response reports to the record's owner.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// The server has accepted the SUBSCRIBE with this CSeq for this many seconds.
    Accepted(Box<SubscriptionDialog>, u32, u32),
    Ended,
}

fn send(cx: &mut ShardContext, key: CallId, body: Bytes, until: Instant, now: Instant) {
    cx.send_signal(key, body.clone(), now);
    cx.sent_reports.push(SentReport {
        key,
        body,
        sent_at: now,
        until,
    });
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
    let body = codec::encode_signal(
        RelayPayload::CREATE,
        &Report::Accepted(dialog.into(), cseq, seconds),
    );
    let until = now + Duration::from_secs(seconds.into()).min(REPEAT_MAX);
    send(cx, key, body, until, now);
}

pub(crate) fn report_end(cx: &mut ShardContext, key: CallId, now: Instant) {
    cx.send_signal(key, codec::encode_signal(b"", &Report::Ended), now);
}

/// Repeats the reports that a fault may have lost. A repetition has no effect if the record has
/// already received the report.
pub(super) fn repeat_if_in_doubt(cx: &mut ShardContext, now: Instant) {
    while let Some(report) = cx.sent_reports.pop_due(now) {
        let is_in_doubt = cx.cluster.connectivity().may_be_split()
            || cx.cluster.connectivity().has_returned_since(report.sent_at)
            || cx.node.member_failed_at >= Some(report.sent_at);
        if is_in_doubt && now < report.until {
            send(cx, report.key, report.body, report.until, now);
        }
    }
}
