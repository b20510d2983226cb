//! The routes that search the histories of all members, and count their calls over time.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use callring_proto::base::sort::DynSort as _;
use callring_runtime::http::server::{JsonResult, Params, bad_request};
use callring_runtime::quality::Tenths;
use serde::Serialize;

use super::cluster::{TraceCluster, missing_members};
use super::entry::{Entry, now_us};
use super::history::Bucket;
use super::search::{CallSearch, Cursor};

const HOUR_US: u64 = 3_600_000_000;
const DEFAULT_HOURS: u64 = 6;
const HOURS_MAX: u64 = 168;
/// The number of intervals into which those hours are divided.
const BUCKETS: u64 = 60;

/// The response to `GET /v1/history`.
#[derive(Debug, Serialize)]
pub(super) struct HistoryResponse {
    /// The ends of the matching calls and requests, latest first.
    pub(super) calls: Vec<Entry>,
    /// The parameter `before` of the next page, if there is one.
    pub(super) next: Option<String>,
    /// The members whose calls are missing.
    pub(super) unreachable: Vec<String>,
}

/// The response to `GET /v1/activity`.
#[derive(Debug, Serialize)]
pub(super) struct ActivityResponse {
    interval_s: u64,
    /// Oldest first. The last one is still in progress.
    intervals: Vec<Interval>,
    unreachable: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Interval {
    at_us: u64,
    calls: u64,
    failures: u64,
    /// The mean over the calls that have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    mos: Option<Tenths>,
}

/// Returns one page of the merged histories.
pub(super) async fn search_members(
    cluster: &impl TraceCluster,
    search: CallSearch,
) -> HistoryResponse {
    // The further call shows whether there is another page.
    let limit = search.limit;
    let replies = cluster
        .search(CallSearch {
            limit: limit + 1,
            ..search
        })
        .await;

    let unreachable = missing_members(&replies);
    let (calls, next) = page(replies.by_node.into_values().flatten().collect(), limit);
    HistoryResponse {
        calls,
        next: next.map(|cursor| cursor.to_string()),
        unreachable,
    }
}

/// Keeps the latest `limit` ends, and returns the cursor for the rest.
fn page(mut ends: Vec<Entry>, limit: usize) -> (Vec<Entry>, Option<Cursor>) {
    ends.dyn_sort_by_key(|end| Reverse(Cursor::of(end)));
    let has_more = ends.len() > limit;
    ends.truncate(limit);

    let next = ends.last().filter(|_| has_more).map(Cursor::of);
    (ends, next)
}

/// `GET /v1/history`
pub(super) async fn history<C: TraceCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<HistoryResponse> {
    let search = CallSearch::take(&mut params)?;
    params.finish()?;
    Ok(Json(search_members(&cluster, search).await))
}

/// `GET /v1/activity`
pub(super) async fn activity<C: TraceCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<ActivityResponse> {
    let hours = params.take("hours");
    let hours = hours.map_or(Some(DEFAULT_HOURS), |text| text.parse().ok());
    let hours = hours
        .filter(|hours| (1..=HOURS_MAX).contains(hours))
        .ok_or_else(|| bad_request(format!("hours must be a number from 1 to {HOURS_MAX}")))?;
    params.finish()?;

    let bucket_us = hours * HOUR_US / BUCKETS;
    let since_us = (now_us() / bucket_us).saturating_sub(BUCKETS - 1) * bucket_us;
    let replies = cluster.activity(since_us, bucket_us).await;

    let starts = (0..BUCKETS).map(|index| since_us + index * bucket_us);
    let mut sums = BTreeMap::from_iter(starts.map(|at_us| (at_us, Bucket::default())));
    for bucket in replies.by_node.values().flatten() {
        if let Some(sum) = sums.get_mut(&bucket.at_us) {
            sum.calls += bucket.calls;
            sum.failures += bucket.failures;
            sum.scored += bucket.scored;
            sum.mos_tenths += bucket.mos_tenths;
        }
    }

    let interval = |(at_us, sum): (u64, Bucket)| Interval {
        at_us,
        calls: sum.calls,
        failures: sum.failures,
        mos: (sum.scored > 0).then(|| (sum.mos_tenths as f64 / sum.scored as f64 / 10.0).into()),
    };
    Ok(Json(ActivityResponse {
        interval_s: bucket_us / 1_000_000,
        intervals: sums.into_iter().map(interval).collect(),
        unreachable: missing_members(&replies),
    }))
}

#[cfg(test)]
mod tests {
    use callring_proto::base::ids::CallId;

    use super::*;
    use crate::trace::EntryKind;

    #[test]
    fn pages_list_each_call_once_even_if_calls_end_together() {
        let end = |serial: u64| Entry {
            at_us: serial / 4,
            member: "n1".into(),
            boot: 1,
            serial,
            key: CallId {
                position: serial.wrapping_mul(0x9e37_79b9_7f4a_7c15),
                nonce: 99,
            },
            what: EntryKind::End(Box::default()),
        };

        let mut listed = Vec::new();
        let mut before = None;
        for has_next in [true, true, false] {
            let is_earlier = |end: &Entry| before.is_none_or(|before| Cursor::of(end) < before);
            let (ends, next) = page((0..9).map(end).filter(is_earlier).collect(), 3);
            listed.extend(ends.iter().map(|end| end.serial));
            assert_eq!(next.is_some(), has_next);
            before = next.map(|cursor| cursor.to_string().parse().unwrap());
        }
        listed.sort_unstable();
        assert_eq!(listed, Vec::from_iter(0..9));
    }
}
