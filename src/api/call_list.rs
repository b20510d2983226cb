//! The API route that lists the calls of an application in the whole cluster.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use callring_proto::io::CallFilter;
use callring_runtime::http::server::HttpError;
use callring_runtime::http::server::tokens::Right;
use callring_runtime::node::coverage;
use serde_json::json;

use super::Api;
use super::auth::ApiClient;
use super::call_status::CallStatus;
use super::calls::retry_later;
use crate::admin::api::CallsResponse;

/// Returns the calls of an application, newest first. Fails if the list may be incomplete, because
/// unreachable members may have the only copies of some calls.
pub(super) async fn calls_of(
    api: &Api,
    app: &str,
    older_s: Option<u64>,
) -> Result<CallsResponse, String> {
    let filter = CallFilter {
        limit: usize::MAX,
        older_s,
        ..CallFilter::default()
    };
    let found = api
        .call_finder
        .calls_where(filter, |call| call.app == app)
        .await;
    coverage::check(&api.node, &found.unreachable)
        .await
        .map_err(|error| error.to_string())?;

    Ok(found)
}

pub(super) async fn get(
    State(api): State<Api>,
    Extension(client): Extension<ApiClient>,
) -> Result<Response, HttpError> {
    let app = client.allowed_app(&api.apps, None, Right::Read)?;
    let found = match calls_of(&api, app.config.settings.name, None).await {
        Ok(found) => found,
        Err(reason) => return Ok(retry_later(StatusCode::SERVICE_UNAVAILABLE, reason)),
    };

    let calls: Vec<_> = found
        .calls
        .into_iter()
        .rev()
        .map(|call| CallStatus::new(call, None))
        .collect();
    Ok(Json(json!({"calls": calls, "more": found.more})).into_response())
}
