//! The long-lived API requests: worker WebSockets and event streams. Each ends when its token is
//! revoked.
//!
//! A worker receives events and returns commands over a WebSocket. An event stream is read-only,
//! and uses server-sent events (SSE).

use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Request, State};
use axum::http::header::SEC_WEBSOCKET_PROTOCOL;
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use callring_runtime::http::server::tokens::Right;
use callring_runtime::http::server::{HttpError, PathParam, bad_request, conflict, sse};
use callring_runtime::util::spawn;
use callring_webhooks::worker::WorkerConnection;
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tungstenite::handshake::server::create_response_with_body;

use super::Api;
use super::auth::ApiClient;

const PROTOCOL: &str = "callring.1";
/// The interval between SSE comments, which keep proxies from closing an idle stream and detect
/// disconnected clients.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

pub(super) async fn worker(
    State(api): State<Api>,
    Extension(client): Extension<ApiClient>,
    name: PathParam,
    request: Request,
) -> Result<Response, HttpError> {
    let Path(name) = name.map_err(|error| bad_request(error.body_text()))?;
    let app = client.allowed_app(&api.apps, Some(&name), Right::Work)?;
    if !app.config.urls.is_empty() || app.twiml.is_some() {
        let reason = format!("[app.{name}] has a `url`, so it does not use workers");
        return Err(conflict(reason));
    }

    let mut response = create_response_with_body(&request, Body::empty).map_err(bad_request)?;
    let offers_protocol = request
        .headers()
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|list| list.to_str().ok())
        .flat_map(|list| list.split(','))
        .any(|protocol| protocol.trim() == PROTOCOL);
    if !offers_protocol {
        return Err(bad_request(format!(
            "the WebSocket subprotocol {PROTOCOL} is required"
        )));
    }
    response
        .headers_mut()
        .insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(PROTOCOL));

    let worker = WorkerConnection::join(api.apps, app).ok_or_else(|| too_many("workers"))?;
    spawn(async move {
        let Ok(stream) = hyper::upgrade::on(request).await else {
            return;
        };

        let remote = client.remote;
        tracing::info!(app = name, %remote, by = client.name(), "worker connected");
        let reason = worker
            .serve(TokioIo::new(stream), client.until_revoked(Right::Work))
            .await;
        tracing::info!(app = name, %remote, why = reason, "worker disconnected");
    });

    Ok(response)
}

pub(super) async fn events(
    State(api): State<Api>,
    Extension(client): Extension<ApiClient>,
) -> Result<Response, HttpError> {
    let app = client.allowed_app(&api.apps, None, Right::Read)?;
    let (sender, events) = api.apps.watch(&app).ok_or_else(|| too_many("watchers"))?;

    spawn(async move {
        let keepalives = async {
            while sender.send(Bytes::from_static(b":\n\n")).await.is_ok() {
                let _ = timeout(KEEPALIVE_INTERVAL, sender.closed()).await;
            }
        };
        tokio::select! {
            () = keepalives => {}
            () = client.until_revoked(Right::Read) => {}
        }
    });

    Ok(sse::response(events))
}

fn too_many(clients: &str) -> HttpError {
    let reason = format!("this node has reached its limit of {clients} for that application");
    HttpError(StatusCode::TOO_MANY_REQUESTS, reason)
}
