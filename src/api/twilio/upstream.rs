//! Forwards the requests for resources that callring does not implement, such as `Messages`, to the
//! application's `upstream_url`. An SDK can then use callring as its only base URL. The recordings
//! that Twilio made before the application moved are forwarded too.
//!
//! A request is sent once and never retried. The error text states whether it may have arrived.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::header::VIA;
use axum::http::request::Parts;
use axum::http::{HeaderName, StatusCode};
use axum::response::Response;
use callring_runtime::http::server::HttpError;
use callring_runtime::http::{self, Content, Url};
use callring_runtime::service_errors::{Service, ServiceKind};
use callring_webhooks::RemoteApp;
use callring_webhooks::twiml::Twiml;
use tokio::time::{Instant, sleep, timeout};

use super::{RestResult, none_if_not_found, not_found};

const BODY_BYTES_MAX: usize = 1 << 20;
/// The time for the request's body, and for the head of the response.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A recording that the storage has not found within this time is looked for upstream too. The
/// storage waits longer, because the recording may be about to be stored.
const HEAD_START: Duration = Duration::from_secs(1);
/// Marks a request that has been passed on (RFC 9110 7.6.3).
const OWN_VIA: &str = "1.1 callring";
/// The hop-by-hop header fields (RFC 9110 7.6.1), and those that the HTTP client sets itself.
const UNFORWARDED_HEADERS: &str = "connection content-length expect host keep-alive \
    proxy-authenticate proxy-authorization te trailer transfer-encoding upgrade user-agent";

/// Returns whether callring lacks the resource with this path below the account.
pub(super) fn is_unimplemented(twiml: &Twiml, path: &[&str]) -> bool {
    let kind = path.first().and_then(|first| first.split('.').next());
    match kind.unwrap_or_default().to_ascii_lowercase().as_str() {
        "calls" | "conferences" | "queues" | "recordings" | "transcriptions" => false,
        "incomingphonenumbers" => twiml.config.settings.numbers.is_empty(),
        _ => true,
    }
}

/// Returns whether a request with this path is for recordings or transcriptions that exist already.
pub(super) fn is_for_recordings(head: &Parts, path: &[&str]) -> bool {
    matches!(head.method.as_str(), "GET" | "HEAD" | "DELETE")
        && matches!(
            path,
            ["Recordings" | "Transcriptions", ..] | ["Calls" | "Conferences", _, "Recordings", ..]
        )
}

/// Returns the `local` response to a request for recordings, or the upstream's if that is 404.
pub(super) async fn unless_found(
    local: impl Future<Output = RestResult>,
    app: &RemoteApp,
    origin: &str,
    head: &Parts,
) -> RestResult {
    let mut local = Box::pin(local);
    let mut remote = Box::pin(forward(app, origin, head, Body::empty()));
    let early = async {
        sleep(HEAD_START).await;
        (&mut remote).await
    };

    tokio::select! {
        biased;
        result = &mut local => match none_if_not_found(result)? {
            Some(response) => Ok(response),
            None => remote.await,
        },
        // Twilio lists no recordings for a call that it does not have, so a list waits.
        result = early, if !is_list(head) => match result {
            Ok(response) if response.status().as_u16() < 400 => Ok(response),
            result => none_if_not_found(local.await)?.map_or(result, Ok),
        },
    }
}

fn is_list(head: &Parts) -> bool {
    let path = head.uri.path().trim_end_matches(".json");
    path.ends_with("/Recordings") || path.ends_with("/Transcriptions")
}

/// Returns whether a header field is forwarded. CORS fields are not, because `cors_origins` alone
/// decides what a web page may read.
fn is_forwarded(name: &HeaderName) -> bool {
    let name = name.as_str();
    !name.starts_with("access-control-")
        && UNFORWARDED_HEADERS
            .split_whitespace()
            .all(|excluded| excluded != name)
}

/// Sends a request to the server at `origin` once, and returns its response.
pub(super) async fn forward(app: &RemoteApp, origin: &str, head: &Parts, body: Body) -> RestResult {
    let is_loop = head
        .headers
        .get_all(VIA)
        .iter()
        .any(|via| via.to_str().is_ok_and(|via| via.contains(OWN_VIA)));
    if is_loop {
        let message = "`upstream_url` leads to callring itself; check the node's hosts file";
        return Err(HttpError(StatusCode::LOOP_DETECTED, message.to_owned()).into());
    }

    // The server could normalise a path with dot segments or empty segments to a resource that
    // callring implements itself, and which must not be forwarded.
    let path = head.uri.path().to_ascii_lowercase().replace("%2e", ".");
    if path.contains("/.") || path.contains("//") {
        return Err(not_found(&head.uri));
    }

    let target = head
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str());
    let url: Url = format!("{origin}{target}")
        .parse()
        .map_err(|_| not_found(&head.uri))?;
    let body = timeout(TIMEOUT, to_bytes(body, BODY_BYTES_MAX))
        .await
        .ok()
        .and_then(Result::ok);
    let incomplete = "the request is incomplete, or larger than 1 MiB".to_owned();
    let body = body.ok_or(HttpError(StatusCode::PAYLOAD_TOO_LARGE, incomplete))?;

    let mut fields: Vec<_> = head
        .headers
        .iter()
        .filter(|(name, _)| is_forwarded(name))
        .filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)))
        .collect();
    fields.push((VIA.as_str(), OWN_VIA));
    if body.is_empty() && head.method == "POST" {
        fields.push(("content-length", "0"));
    }
    let content = Content::new(&fields, body);

    let service = Service::new(ServiceKind::Application, &origin);
    let began = Instant::now();
    let sent = app
        .outlet
        .client
        .stream(head.method.clone(), &url, content, None);
    let limited = async {
        app.upstream
            .run(sent)
            .await
            .map_err(http::HttpError::from)?
    };
    let (status, reason) = match timeout(TIMEOUT, limited).await {
        Ok(Ok(response)) => {
            app.errors().succeeded(&service, began);
            return Ok(relay(response.map(Body::from_stream)));
        }
        Ok(Err(error)) if error.is_unsent() => (
            StatusCode::BAD_GATEWAY,
            format!("the request has not been sent: {error}"),
        ),
        Ok(Err(error)) => (
            StatusCode::BAD_GATEWAY,
            format!("the outcome is unknown: {error}"),
        ),
        Err(_) => (
            StatusCode::GATEWAY_TIMEOUT,
            "the outcome is unknown: no response within 30 s".to_owned(),
        ),
    };

    app.errors().report(&service, None, &reason);
    Err(HttpError(status, format!("`upstream_url`: {reason}")).into())
}

/// Copies the upstream's response, without the header fields that are not forwarded.
fn relay(response: Response) -> Response {
    let (head, body) = response.into_parts();
    let mut relayed = Response::new(body);
    *relayed.status_mut() = head.status;
    for (name, value) in &head.headers {
        if is_forwarded(name) || name == "content-length" {
            relayed.headers_mut().append(name, value.clone());
        }
    }
    relayed
}
