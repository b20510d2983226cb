//! The admin routes of media servers and conference rooms.
//!
//! Each cluster member monitors the media servers (*engines*) itself, so the status of an engine is
//! combined from the [`EngineReport`]s of all members. A report also carries the operator's drain
//! setting with a version number. Every exchange of reports merges those, so a member that missed a
//! change catches up at the next query or gossip round.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::extract::State;
use axum::routing::{get, post};
use axum::{Json, Router};
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::view::View;
use callring_runtime::http::server::{JsonResult, Params, bad_request, not_found};
use callring_runtime::node::replies::Replies;
use serde::{Deserialize, Serialize};

use crate::conference::control::{self, ConferencesResponse, Control, RoomQuery};
use crate::engine::{Capacity, EngineReport};
use crate::stream::Streams;

/// The interval between gossip exchanges, which go to the other members in turn.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(1);

/// The response to `GET /v1/media`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MediaEnginesResponse {
    /// The media servers, in the order in which they were configured.
    pub engines: Vec<MediaEngine>,
    /// Members that did not respond.
    pub unreachable: Vec<String>,
}

/// The status of one `[[media]]` server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MediaEngine {
    /// Its `ng` address.
    pub engine: String,
    /// `up`, `draining`, `full`, `dead` if it responds to no member, or `removed` if a reload has
    /// removed it and it still has calls.
    pub state: String,
    /// Whether it is set to drain, even if it is dead.
    pub draining: bool,
    /// This cluster's calls on the server.
    pub calls: u64,
    /// Members that get no response from it on `ng` or `ng_tcp`.
    pub unreachable_from: Vec<String>,
}

/// The cluster operations that the routes and the gossip need.
#[async_trait]
pub trait MediaCluster: Clone + Send + Sync + 'static {
    fn view(&self) -> Arc<View>;
    /// Returns `None` on a node whose application is embedded.
    fn streams(&self) -> Option<&Arc<Streams>>;
    /// Merges the drain flags of `remote`, and returns this node's report on each media server.
    /// `merge(&[])` thus only reads those reports.
    fn merge(&self, remote: &[EngineReport]) -> Vec<EngineReport>;
    /// Sends this node's reports to all members, and returns theirs.
    async fn exchange_all(&self) -> Replies<Vec<EngineReport>>;
    /// Sends this node's reports to one other member, and returns that member's reports.
    async fn exchange(&self, member: NodeId, time_limit: Duration) -> Option<Vec<EngineReport>>;
}

pub fn routes<C: MediaCluster>() -> Router<C> {
    let list_engines = async |State(cluster): State<C>| Json(list(&cluster).await);
    Router::new()
        .route("/v1/media", get(list_engines))
        .route("/v1/media/drain", post(drain::<C, true>))
        .route("/v1/media/undrain", post(drain::<C, false>))
        .route("/v1/conferences", get(conferences::<C>))
        .route("/v1/conferences/control", post(control_room::<C>))
}

async fn conferences<C: MediaCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<ConferencesResponse> {
    let [app, name] = ["app", "name"].map(|key| params.take(key));
    params.finish()?;

    Ok(Json(match cluster.streams() {
        Some(streams) => control::list(streams, &RoomQuery::new(app, name)).await,
        None => ConferencesResponse::default(),
    }))
}

async fn control_room<C: MediaCluster>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<serde_json::Value> {
    let name = params.require("name", "the name of a room")?;
    let action = params.require(
        "action",
        "mute, unmute, hold, unhold, remove, end, start_recording, pause_recording, \
         resume_recording or stop_recording",
    )?;
    let [app, call, leg] = ["app", "call", "leg"].map(|key| params.take(key));
    params.finish()?;

    let streams = cluster
        .streams()
        .ok_or_else(|| not_found("this node has no rooms"))?;

    Control {
        action,
        call,
        leg,
        prompts: None,
    }
    .apply(streams, app, name.clone())
    .await?;

    Ok(Json(serde_json::json!({"conference": name})))
}

/// Exchanges reports with the other members whenever there are media servers.
pub async fn gossip(cluster: impl MediaCluster) {
    for round in 0..usize::MAX {
        let has_engines = !cluster.merge(&[]).is_empty();
        let view = cluster.view();
        let others: Vec<_> = view.live().filter(|member| member.id != view.me).collect();
        if has_engines
            && let Some(other) = round
                .checked_rem(others.len())
                .map(|index| others[index].id.node)
            && let Some(remote) = cluster.exchange(other, GOSSIP_INTERVAL).await
        {
            cluster.merge(&remote);
        }

        tokio::time::sleep(GOSSIP_INTERVAL).await;
    }
}

/// Returns the status of each media server, over all members.
pub async fn list(cluster: &impl MediaCluster) -> MediaEnginesResponse {
    let replies = cluster.exchange_all().await;
    let mut reports = Vec::new();
    for (node, remote) in replies.by_node {
        cluster.merge(&remote);
        reports.extend(
            remote
                .into_iter()
                .map(|report| (replies.view.name(node), report)),
        );
    }

    let to_row = |local: EngineReport| {
        let all = || {
            reports
                .iter()
                .filter(|(_, report)| report.engine == local.engine)
        };
        let has = |capacity| all().any(|(_, report)| report.capacity == capacity);
        let state = if !all().any(|(_, report)| report.up) {
            "dead"
        } else if local.drain.draining || has(Capacity::Zero) {
            "draining"
        } else if local.removed {
            "removed"
        } else if has(Capacity::Full) {
            "full"
        } else {
            "up"
        };

        let failing = all().filter(|(_, report)| !(report.up && report.connected));
        MediaEngine {
            engine: local.engine.clone(),
            state: state.to_owned(),
            draining: local.drain.draining,
            calls: all()
                .map(|(_, report)| report.calls)
                .fold(0, u64::saturating_add),
            unreachable_from: failing.map(|(name, _)| name.to_string()).collect(),
        }
    };

    MediaEnginesResponse {
        engines: cluster.merge(&[]).into_iter().map(to_row).collect(),
        unreachable: replies.unreachable,
    }
}

/// Starts or cancels the drain of a media server on all members.
async fn drain<C: MediaCluster, const DRAINS: bool>(
    State(cluster): State<C>,
    mut params: Params,
) -> JsonResult<MediaEnginesResponse> {
    let engine = params.take("engine").unwrap_or_default();
    params.finish()?;

    // Catch up with the other members, so that the new number exceeds all earlier ones.
    list(&cluster).await;
    let mut report = cluster
        .merge(&[])
        .into_iter()
        .find(|report| report.engine.eq_ignore_ascii_case(&engine))
        .ok_or_else(|| {
            bad_request("unknown media engine; expected the `ng` address of a [[media]] entry")
        })?;

    report.drain.number = report.drain.number.saturating_add(1);
    report.drain.draining = DRAINS;
    cluster.merge(&[report]);
    Ok(Json(list(&cluster).await))
}
