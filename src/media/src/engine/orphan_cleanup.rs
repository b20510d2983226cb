//! Deletes orphaned sessions from a media engine. One cluster member scans each engine.
//!
//! Calls delete their own sessions, so this covers calls that were lost with all their replicas.
//! Other clusters' sessions are left alone.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use callring_apps::media_commands::MediaEvent;
use callring_proto::base::ids::CallId;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_runtime::node::Node;
use callring_runtime::util::locked;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::Engine;
use super::health::{is_call_gone, list_calls, signal_call};

/// Deletes the sessions that two consecutive scans have found orphaned.
pub(crate) async fn sweep(engine: Arc<Engine>, node: Node) {
    let mut previous = HashSet::new();
    loop {
        sleep(engine.config().sweep).await;
        let orphans = find_orphans(&engine, &node).await.unwrap_or_default();

        for key in orphans.intersection(&previous) {
            let delete = json!({"command": "delete", "delete-delay": 0});
            if engine.request_uncached(*key, delete).await.is_ok() {
                engine.swept.fetch_add(1, Relaxed);
                tracing::info!(
                    ?key,
                    "deleted the media session of a call that no longer exists"
                );
            }
        }

        previous = orphans;
    }
}

/// Returns the engine's calls that no member knows. Returns `None` if another member is
/// responsible, or if the result would be unreliable.
async fn find_orphans(engine: &Engine, node: &Node) -> Option<HashSet<CallId>> {
    let view = node.view();
    // The engine's ID is mapped to a point on the cluster's hash ring. The first member for that
    // point is responsible.
    let responsible = view
        .places(u64::from(engine.id()) << 32, 1)
        .first()
        .copied();
    let is_for_other_member = responsible.is_some_and(|member| member != view.me);
    if is_for_other_member || !reaches_all_members(node).await {
        return None;
    }

    let Ok(Some(listed)) = timeout(engine.config().sweep, list_calls(engine)).await else {
        return None;
    };

    let mut orphans = HashSet::new();
    for key in listed {
        let is_tracked = locked(&engine.tracked_calls).contains(&key);
        // The cluster is asked whether the call exists by sending it the event `Lost`. That is
        // harmless to a live call, which checks its session and stays on the engine.
        if !is_tracked && is_call_gone(&signal_call(node, key, &MediaEvent::Lost {}).await) {
            orphans.insert(key);
        }
    }

    reaches_all_members(node).await.then_some(orphans)
}

/// Returns whether all members are reachable, so that no call can be on an unreachable one.
async fn reaches_all_members(node: &Node) -> bool {
    let view = node.view();
    let others = view
        .live()
        .map(|member| member.id)
        .filter(|id| *id != view.me);
    let others: Vec<_> = others.collect();
    for other in &others {
        let response = node
            .query_member(other.node, Bytes::from_static(b"{}"))
            .await;
        if response.is_err() {
            return false;
        }
    }

    let shards = node.query_shards(ControlRequest::Summary).await;
    let in_majority = |response: &ControlResponse| match response {
        ControlResponse::Summary(shard) => shard.in_minority == 0,
        _ => false,
    };

    // A member that started isolated regards itself as the whole cluster.
    let is_alone = others.is_empty() && node.cluster_addr().is_some();
    !is_alone && !shards.is_empty() && shards.iter().all(in_majority)
}
