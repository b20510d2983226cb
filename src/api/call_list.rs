//! The API route that lists the calls of an application in the whole cluster.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use callring_proto::io::CallFilter;
use serde_json::json;

use super::Api;
use super::auth::ApiClient;
use super::call_status::CallStatus;
use super::calls::retry_later;
use crate::http::server::HttpError;
use crate::http::server::tokens::Right;

pub(super) async fn get(
    State(api): State<Api>,
    Extension(client): Extension<ApiClient>,
) -> Result<Response, HttpError> {
    let app = client.app(&api.apps, None, Right::Read)?;
    let filter = CallFilter {
        limit: usize::MAX,
        ..CallFilter::default()
    };
    let found = api.calls.calls(filter).await;
    // The calls of one member that does not respond are listed by their replicas.
    if found.unreachable.len() > 1 {
        let reason = format!("no response from: {}", found.unreachable.join(", "));
        return Ok(retry_later(StatusCode::SERVICE_UNAVAILABLE, reason));
    }
    let calls = found.calls.into_iter().rev();
    let calls = calls.filter(|call| call.app == app.config.settings.name);
    let calls = Vec::from_iter(calls.map(|call| CallStatus::new(call, None)));
    Ok(Json(json!({"calls": calls, "more": found.more})).into_response())
}
