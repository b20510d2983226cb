//! The API route that returns the current state of one call, from whichever member has it.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use callring_apps::remote::CallSnapshot;
use callring_proto::base::ids::CallId;
use callring_proto::io::CallState;
use callring_runtime::http::server::tokens::Right;
use callring_runtime::http::server::{HttpError, PathParam, not_found, parse_path_key};
use callring_runtime::node::{Node, coverage};
use callring_webhooks::RemoteApp;
use serde::Serialize;

use super::Api;
use super::auth::ApiClient;
use super::calls::error_response;
use crate::admin::api::{Call, CallResponse};
use crate::admin::{AdminHandler, NodeInfo, no_such_call};

#[derive(Serialize)]
pub(super) struct CallStatus {
    call: String,
    app: String,
    status: CallState,
    from: String,
    to: String,
    age_s: u64,
    /// `None` in a list, and if the application's state is not a snapshot.
    #[serde(flatten)]
    snapshot: Option<CallSnapshot>,
}

impl CallStatus {
    pub(super) fn new(call: Call, snapshot: Option<CallSnapshot>) -> Self {
        Self {
            call: call.key,
            app: call.app,
            status: call.state,
            from: call.from,
            to: call.to,
            age_s: call.age_s,
            snapshot,
        }
    }
}

/// Returns an admin handler that is used only to look up calls. A lookup needs only the number of
/// shards, so the other fields of its `NodeInfo` are empty.
pub(super) fn call_finder(node: &Node) -> AdminHandler {
    let info = NodeInfo {
        cluster: String::new(),
        copies: 0,
        shards: coverage::shard_count(node),
        version: String::new(),
        stop_timeout: Duration::ZERO,
        settings: Vec::new(),
    };
    AdminHandler::with_node_api(Arc::new(node.clone()), info)
}

/// Finds a call of one of `apps`. That of another application is reported like an unknown one.
pub(super) async fn find_call(
    api: &Api,
    apps: &[Arc<RemoteApp>],
    key: CallId,
) -> Result<CallResponse, HttpError> {
    let is_allowed = |name: &str| apps.iter().any(|app| app.config.settings.name == name);
    match api.call_finder.find_record(key, &[]).await {
        Ok(found) if is_allowed(&found.call.app) => Ok(found),
        // A member that did not respond may have the call.
        Err(unreachable) if !unreachable.is_empty() => Err(HttpError(
            StatusCode::SERVICE_UNAVAILABLE,
            no_such_call(key, &unreachable),
        )),
        _ => Err(not_found("the application has no call with this key")),
    }
}

pub(super) async fn get(
    State(api): State<Api>,
    Extension(client): Extension<ApiClient>,
    key: PathParam,
) -> Result<Response, HttpError> {
    let apps = client.allowed_apps(&api.apps, None, Right::Read)?;
    let key = parse_path_key(key)?;

    let found = match find_call(&api, &apps, key).await {
        Ok(found) => found,
        Err(error) => return Ok(error_response(error)),
    };

    let mut snapshot = serde_json::from_str::<CallSnapshot>(&found.app_state).ok();
    // Only a token with the right `work` may read the application's state. The event stream does
    // not show the state to a dashboard's token either.
    if let Some(snapshot) = &mut snapshot
        && !client.has_right(Right::Work)
    {
        snapshot.state = None;
    }

    let status = CallStatus::new(found.call, snapshot);
    Ok(Json(status).into_response())
}
