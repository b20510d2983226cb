//! The API routes that show an application's queues, and change their logins.

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use callring_proto::queues::{CallerSelection, Login, QueueName};
use callring_runtime::http::server::tokens::Right;
use callring_runtime::http::server::{HttpError, PathParam, bad_request, not_found};
use callring_webhooks::RemoteApp;
use serde::Deserialize;
use serde_json::json;

use super::Api;
use super::auth::ApiClient;
use super::calls::{Body, check_dial_to, error_response, parse_body};
use crate::admin::queues::requests::{self, PAGE_MAX, parse_skip, queue_name};

type Client = Extension<ApiClient>;

#[derive(Deserialize)]
pub(super) struct Paging {
    skip: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LoginBody {
    agent: String,
    state: Login,
}

fn queue_of(app: &RemoteApp, name: PathParam) -> Result<QueueName, HttpError> {
    let Path(name) = name.map_err(|error| bad_request(error.body_text()))?;
    // No caller could enter another queue of an application without code.
    if let Some(only) = app.config.listed_agents()
        && only.is_only_queue
        && only.queue.name != name
    {
        let reason = format!("the application has only the queue {:?}", only.queue.name);
        return Err(not_found(reason));
    }
    queue_name(app.config.settings.name, name)
}

/// Returns the response for the result of a request to the host.
fn respond(result: Result<impl IntoResponse, HttpError>) -> Response {
    result.map_or_else(error_response, IntoResponse::into_response)
}

pub(super) async fn list(
    State(api): State<Api>,
    Extension(client): Client,
) -> Result<Response, HttpError> {
    let app = client.allowed_app(&api.apps, None, Right::Read)?;
    let found = requests::list(&api.node, Some(app.config.settings.name.to_owned())).await;
    // The trunks are left out, because other applications share them.
    Ok(respond(
        found.map(|found| Json(json!({"queues": found.queues}))),
    ))
}

pub(super) async fn get(
    State(api): State<Api>,
    Extension(client): Client,
    name: PathParam,
    paging: Result<Query<Paging>, QueryRejection>,
) -> Result<Response, HttpError> {
    let app = client.allowed_app(&api.apps, None, Right::Read)?;
    let queue = queue_of(&app, name)?;
    let Query(Paging { skip }) = paging.map_err(|error| bad_request(error.body_text()))?;
    let callers = CallerSelection::Range {
        skip: parse_skip(skip.as_deref())?,
        limit: PAGE_MAX,
    };

    let found = requests::show(&api.node, queue, callers).await;
    Ok(respond(found.map(Json)))
}

pub(super) async fn set_login(
    State(api): State<Api>,
    Extension(client): Client,
    name: PathParam,
    body: Body,
) -> Result<Response, HttpError> {
    let app = client.allowed_app(&api.apps, None, Right::Call)?;
    let queue = queue_of(&app, name)?;
    let (LoginBody { agent, state }, _) = parse_body(body)?;
    if state == Login::Available {
        check_dial_to(&api, &app)?;
    }

    let result = requests::set_login(&api.node, queue, agent, state).await;
    if let Ok(changed) = &result {
        tracing::info!(
            target: "callring::audit",
            remote = %client.remote, by = client.name(), app = changed.app, queue = changed.name,
            agent = changed.agent, ?state,
            "queue login changed"
        );
    }
    Ok(respond(result.map(Json)))
}

pub(super) async fn remove(
    State(api): State<Api>,
    Extension(client): Client,
    name: PathParam,
) -> Result<Response, HttpError> {
    let app = client.allowed_app(&api.apps, None, Right::Call)?;
    let queue = queue_of(&app, name)?;

    let result = requests::remove(&api.node, queue.clone()).await;
    if result.is_ok() {
        tracing::info!(
            target: "callring::audit",
            remote = %client.remote, by = client.name(), app = queue.app, queue = queue.name,
            "queue removed"
        );
    }
    Ok(respond(result.map(|()| Json(queue))))
}
