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

/// Returns the filter for as many calls of an application as one list can have.
pub(super) fn calls_of(app: &str) -> CallFilter {
    CallFilter {
        limit: usize::MAX,
        app: Some(app.to_owned()),
        ..CallFilter::default()
    }
}

pub(super) async fn get(
    State(api): State<Api>,
    Extension(client): Extension<ApiClient>,
) -> Result<Response, HttpError> {
    let app = client.allowed_app(&api.apps, None, Right::Read)?;
    let filter = calls_of(app.config.settings.name);
    let found = api.call_finder.calls(filter).await;
    // Unreachable members may have the only copies of some calls.
    if let Err(error) = coverage::check(&api.node, &found.unreachable).await {
        let reason = error.to_string();
        return Ok(retry_later(StatusCode::SERVICE_UNAVAILABLE, reason));
    }

    let calls: Vec<_> = found
        .calls
        .into_iter()
        .rev()
        .map(|call| CallStatus::new(call, None))
        .collect();
    Ok(Json(json!({"calls": calls, "more": found.more})).into_response())
}
