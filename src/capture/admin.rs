//! `POST /v1/capture`: polls all members for the events recorded since the previous poll. The
//! client acknowledges the batches that it has received, and replaces personal data with
//! pseudonyms.

use async_trait::async_trait;
use axum::body::Bytes;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use callring_runtime::http::server::guard::SkipAudit;
use callring_runtime::http::server::{HttpError, bad_request, conflict};

use super::session::{Batch, Poll};

pub(crate) const BUSY: &str =
    "another capture is running or was active in the last 3 s; only one can run at a time";

/// The cluster operation that the route needs.
#[async_trait]
pub(crate) trait CaptureCluster: Clone + Send + Sync + 'static {
    /// Returns the batches of all members, or the reason why this node has none.
    async fn poll(&self, poll: Poll) -> Result<Vec<Batch>, String>;
}

pub(crate) fn routes<C: CaptureCluster>() -> Router<C> {
    Router::new().route("/v1/capture", post(poll::<C>))
}

async fn poll<C: CaptureCluster>(cluster: State<C>, body: Bytes) -> Result<Response, HttpError> {
    let poll = serde_json::from_slice(&body).map_err(bad_request)?;
    let batches = cluster.poll(poll).await.map_err(conflict)?;

    // Clients poll many times a second, so only a poll that starts a recording is logged.
    let is_continuation = batches.iter().all(|batch| batch.number > 1);
    let skip_audit = is_continuation.then_some(Extension(SkipAudit));
    Ok((skip_audit, Json(batches)).into_response())
}
