//! The API route that lists the calls of an application in the whole cluster.

use std::collections::BTreeSet;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use callring_proto::base::ids::CallId;
use callring_proto::io::{CallFilter, CallState};
use callring_runtime::http::server::HttpError;
use callring_runtime::http::server::tokens::Right;
use callring_runtime::node::coverage;
use serde_json::json;

use super::Api;
use super::auth::ApiClient;
use super::call_status::{CallStatus, is_queued};
use super::calls::retry_later;
use crate::admin::api::CallsResponse;

/// The number of calls whose states are fetched from their owners in one query.
const STATES_PER_QUERY: usize = 64;

/// Returns the filter for as many calls of an application as one list can have.
pub(super) fn calls_of(app: &str) -> CallFilter {
    CallFilter {
        limit: usize::MAX,
        app: Some(app.to_owned()),
        ..CallFilter::default()
    }
}

/// Returns the keys of the listed calls that wait for their trunk. Only a call's state shows that.
async fn queued_calls(api: &Api, app: &str, found: &CallsResponse) -> BTreeSet<String> {
    let candidates: Vec<CallId> = found
        .calls
        .iter()
        .filter(|call| call.state == CallState::Legless)
        .filter_map(|call| call.key.parse().ok())
        .collect();

    let mut queued = BTreeSet::new();
    let mut skipped = found.unreachable.clone();
    for keys in candidates.chunks(STATES_PER_QUERY) {
        let states = api.call_finder.app_states(app, keys.to_vec(), &mut skipped);
        let waiting = states
            .await
            .into_iter()
            .filter(|(_, state)| is_queued(state));
        queued.extend(waiting.map(|(key, _)| key.to_string()));
    }
    queued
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

    let queued = queued_calls(&api, app.config.settings.name, &found).await;
    let calls: Vec<_> = found
        .calls
        .into_iter()
        .rev()
        .map(|call| {
            let is_queued = queued.contains(&call.key);
            CallStatus::new(call, is_queued, None)
        })
        .collect();
    Ok(Json(json!({"calls": calls, "more": found.more})).into_response())
}
