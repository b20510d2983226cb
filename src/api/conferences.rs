//! The API routes that list and control an application's conference rooms.
//!
//! Each member reports the part of a room that it hosts. A room that is moving to another member
//! has two parts, which are merged for the response.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use callring_media::conference::control::{self, Control, RoomQuery};
use callring_runtime::http::server::tokens::Right;
use callring_runtime::http::server::{HttpError, PathParam, bad_request};
use serde_json::json;

use super::Api;
use super::auth::ApiClient;
use super::calls::{Body, error_response, parse_body};

type Client = Extension<ApiClient>;

/// Returns the name of the application whose rooms the client addresses, as a room query takes it.
fn app_of(api: &Api, client: &ApiClient, right: Right) -> Result<Option<String>, HttpError> {
    let app = client.allowed_app(&api.apps, None, right)?;
    Ok(Some(app.config.settings.name.to_owned()))
}

fn name_of(name: PathParam) -> Result<String, HttpError> {
    let Path(name) = name.map_err(|error| bad_request(error.body_text()))?;
    Ok(name)
}

/// Adds Retry-After to a 503.
fn with_retry_after(result: Result<Response, HttpError>) -> Result<Response, HttpError> {
    result.or_else(|error| Ok(error_response(error)))
}

pub(super) async fn list(
    State(api): State<Api>,
    Extension(client): Client,
) -> Result<Response, HttpError> {
    let app = app_of(&api, &client, Right::Read)?;
    let rooms = control::list(&api.streams, &RoomQuery::new(app, None)).await;
    Ok(Json(rooms).into_response())
}

pub(super) async fn get(
    State(api): State<Api>,
    Extension(client): Client,
    name: PathParam,
) -> Result<Response, HttpError> {
    let app = app_of(&api, &client, Right::Read)?;
    let name = name_of(name)?;

    let found = control::find(&api.streams, app, &name).await;
    with_retry_after(found.map(|parts| Json(control::merge(parts)).into_response()))
}

pub(super) async fn control(
    State(api): State<Api>,
    Extension(client): Client,
    name: PathParam,
    body: Body,
) -> Result<Response, HttpError> {
    let app = app_of(&api, &client, Right::Signal)?;
    let name = name_of(name)?;
    let (control, _) = parse_body::<Control>(body)?;

    let accepted = (StatusCode::ACCEPTED, Json(json!({"conference": name})));
    let result = control.apply(&api.streams, app, name).await;
    with_retry_after(result.map(|()| accepted.into_response()))
}
