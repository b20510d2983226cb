//! `/v1/sources`: the SIP traffic per source across the cluster, and the bans.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use callring_proto::base::quota::{Ban, BanStatus, Net, Quotas};
use callring_proto::base::sort::DynSort as _;
use callring_proto::io::{ControlRequest, ControlResponse, SourcesSummary};
use callring_runtime::http::server::{HttpError, JsonResult, Params, bad_request};
use serde_json::{Value, json};

use super::api::{Source, SourcesResponse};
use super::fan_out::{MemberQuery, MemberReply, content_of};
use super::service::AdminHandler;

/// The maximum number of rows in one list.
const SOURCES_MAX: usize = 2_000;

/// Merges the shards' counts and bans. Banned sources come first, then the busiest.
fn source_rows(shards: impl Iterator<Item = SourcesSummary>) -> Vec<Source> {
    let mut by_network: BTreeMap<Net, Source> = BTreeMap::new();
    let mut bans: Vec<Ban> = Vec::new();
    for shard in shards {
        for traffic in shard.sources {
            let row = by_network.entry(traffic.source).or_default();
            row.peer = row.peer.take().or(traffic.peer);
            row.rate += u64::from(traffic.rate);
            row.refused_rate += u64::from(traffic.refused_rate);
            row.messages = row.messages.saturating_add(traffic.messages);
            row.refused = row.refused.saturating_add(traffic.refused);
            row.calls += u64::from(traffic.calls);
        }
        bans.extend(shard.bans);
    }

    // While a change of a ban spreads, shards report different versions of it. The highest version
    // wins, as it does in the shards. The status breaks a tie.
    bans.dyn_sort_by_key(|ban| (ban.net, Reverse((ban.version, ban.status))));
    bans.dedup_by_key(|ban| ban.net);

    // A ban has a row even without traffic, and also marks every source within its network. The ban
    // that ends last is applied last, so that `banned_s` and `banned_by` both describe that ban.
    bans.dyn_sort_by_key(|ban| (ban.left_ms, ban.status));
    for ban in &bans {
        by_network.entry(ban.net).or_default();
    }
    for ban in bans {
        for (_, row) in by_network
            .iter_mut()
            .filter(|(net, _)| ban.net.contains(**net))
        {
            row.banned_s = Some(ban.left_ms.div_ceil(1_000));
            let banned_by = if ban.status == BanStatus::Flood {
                "flood"
            } else {
                "operator"
            };
            row.banned_by = Some(banned_by.to_owned());
        }
    }

    let named = by_network.into_iter().map(|(net, row)| Source {
        source: net.to_string(),
        ..row
    });
    let mut rows: Vec<Source> = named.collect();
    rows.dyn_sort_by_key(|row| {
        Reverse((row.banned_s.is_some(), row.rate, row.calls, row.messages))
    });
    rows
}

pub(super) async fn list(
    State(handler): State<AdminHandler>,
    mut params: Params,
) -> JsonResult<SourcesResponse> {
    let limit = params.limit(SOURCES_MAX)?;
    params.finish()?;

    // One extra row is requested, to detect whether the list is truncated.
    let query = MemberQuery::Sources(limit + 1);
    let replies = handler.fan_out.query_all(query).await;
    let replies = replies.select(content_of!(MemberReply::Sources));
    let mut sources = source_rows(replies.by_node.into_values().flatten());

    let more = sources.len() > limit;
    sources.truncate(limit);
    Ok(Json(SourcesResponse {
        sources,
        more,
        unreachable: replies.unreachable,
    }))
}

pub(super) async fn ban(handler: State<AdminHandler>, mut params: Params) -> JsonResult<Value> {
    let max = Quotas::BAN_MAX.as_secs();
    let text = params.require("seconds", "the duration of the ban")?;
    let seconds = text
        .parse::<u32>()
        .ok()
        .filter(|seconds| (1..=max).contains(&u64::from(*seconds)));

    match seconds {
        Some(seconds) => ban_for(&handler, params, seconds).await,
        None => Err(bad_request(format!(
            "seconds must be a number from 1 to {max}"
        ))),
    }
}

pub(super) async fn unban(handler: State<AdminHandler>, params: Params) -> JsonResult<Value> {
    ban_for(&handler, params, 0).await
}

/// Bans the source in `params` for `seconds`, or lifts its ban if that is 0.
async fn ban_for(handler: &AdminHandler, mut params: Params, seconds: u32) -> JsonResult<Value> {
    let source = params.require("source", "an IP address or network")?;
    let net: Net = source.parse().map_err(bad_request)?;
    params.finish()?;

    let request = ControlRequest::Ban { net, seconds };
    let pick = content_of!(ControlResponse::Banned);
    let (status, text) = match handler.fan_out.query_shards(request, pick).await.next() {
        Some(true) => {
            let done = json!({ "source": net.to_string(), "banned_s": seconds });
            return Ok(Json(done));
        }
        Some(false) if seconds == 0 => (
            StatusCode::NOT_FOUND,
            "matches no ban exactly; `callring sources` lists the bans",
        ),
        Some(false) => (
            StatusCode::CONFLICT,
            "was not banned: there are too many bans; ban whole networks instead",
        ),
        None => (
            StatusCode::SERVICE_UNAVAILABLE,
            "may be unchanged: a shard of this node did not respond",
        ),
    };
    Err(HttpError(status, format!("{net} {text}")))
}

#[cfg(test)]
mod tests {
    use super::BanStatus::{Flood, Operator};
    use super::*;

    fn shard(net: &str, version: u32, status: BanStatus, left_ms: u32) -> SourcesSummary {
        let ban = Ban {
            net: net.parse().unwrap(),
            version,
            status,
            left_ms,
        };
        SourcesSummary {
            sources: Vec::new(),
            bans: vec![ban],
        }
    }

    #[track_caller]
    fn assert_banned_by_operator(shards: [SourcesSummary; 2], left_s: u32) {
        let rows = source_rows(shards.into_iter());
        let row = rows.iter().find(|row| row.source == "192.0.2.9").unwrap();
        assert_eq!(row.banned_by.as_deref(), Some("operator"));
        assert_eq!(row.banned_s, Some(left_s));
    }

    #[test]
    fn source_under_two_bans_shows_the_longer_one() {
        let network = shard("192.0.2.0/24", 1, Operator, 3_600_000);
        let address = shard("192.0.2.9", 1, Flood, 60_000);
        assert_banned_by_operator([network, address], 3_600);
    }

    #[test]
    fn latest_version_of_a_ban_is_shown() {
        let latest = shard("192.0.2.9", 2, Operator, 10_000);
        let outdated = shard("192.0.2.9", 1, Flood, 60_000);
        assert_banned_by_operator([latest, outdated], 10);
    }
}
