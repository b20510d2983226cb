//! The API routes that originate, signal and end calls.
//!
//! After a 503 the outcome of a request is unknown, and the client may retry it on any member. A
//! retry with the same `Idempotency-Key` neither starts a second call nor repeats a signal. A
//! request without that header gets a random key, and so is never taken for a retry.

use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use callring_apps::remote::task_payloads::RemoteSignal;
use callring_proto::app::{OriginateError, Signal, SignalError, SignalRejection};
use callring_proto::base::ids::CallId;
use callring_runtime::http::server::tokens::Right;
use callring_runtime::http::server::{
    HttpError, PathParam, bad_request, forbidden, not_found, parse_path_key,
};
use callring_twiml::Update;
use callring_webhooks::RemoteApp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::Api;
use super::auth::ApiClient;
use super::call_status::find_call;

/// The longest idempotency key, which must fit in a [`RemoteSignal`].
const KEY_BYTES_MAX: usize = 128;
pub(super) const SIGNAL_BYTES_MAX: usize = 4 * 1024;

pub(super) type Body = Result<Bytes, BytesRejection>;

/// Rejects outgoing calls if the API is reachable from other machines, unless the application
/// restricts their targets with `dial_to`.
pub(super) fn check_dial_to(api: &Api, app: &RemoteApp) -> Result<(), HttpError> {
    let settings = &app.config.settings;
    if api.is_exposed && settings.dial_to.is_empty() {
        return Err(forbidden(format!(
            "[app.{}] needs `dial_to`: without it, a stolen token could call any number",
            settings.name
        )));
    }
    Ok(())
}

/// Returns the body of the signal for a client's update of a TwiML call. It states how the client
/// has connected, because that determines what the update's documents may dial.
pub(super) fn update_signal(api: &Api, mut update: Update) -> Value {
    update.is_from_network = api.is_exposed;
    update.to_signal()
}

pub(super) async fn originate(
    State(api): State<Api>,
    Extension(client): Extension<ApiClient>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    #[derive(Deserialize)]
    struct OriginateBody {
        app: Option<String>,
    }

    // Only `app` is read here. The application itself interprets the whole body.
    let (OriginateBody { app }, payload) = parse_body(body)?;
    let app = client.allowed_app(&api.apps, app.as_deref(), Right::Call)?;
    check_dial_to(&api, &app)?;

    let app = app.config.settings.name;
    let id = idempotency_key(&headers)?;
    match api.node.originate_once(app, &id, payload).await {
        Ok((key, is_new)) => {
            tracing::info!(
                target: "callring::audit",
                remote = %client.remote, by = client.name(), app, ?key, new = is_new,
                "call placed"
            );
            Ok(accepted(key))
        }
        Err(error) => Ok(originate_failure(error)),
    }
}

fn originate_failure(error: OriginateError) -> Response {
    match error {
        // The application has rejected the request's body.
        OriginateError::Rejected(reason) => bad_request(reason).into_response(),
        OriginateError::Backlog(_) => retry_later(StatusCode::TOO_MANY_REQUESTS, error),
        _ => retry_later(StatusCode::SERVICE_UNAVAILABLE, error),
    }
}

/// Cancels a call that waits or rings, and hangs up one that is answered.
pub(super) async fn end(
    State(api): State<Api>,
    Extension(client): Extension<ApiClient>,
    key: PathParam,
) -> Result<Response, HttpError> {
    let apps = client.allowed_apps(&api.apps, None, Right::Call)?;
    let key = parse_path_key(key)?;
    // The core executes a hang-up for a call of any application, so the owner is checked here.
    let app = match find_call(&api, &apps, key).await {
        Ok(found) => found.call.app,
        Err(error) => return Ok(error_response(error)),
    };

    match api.node.signal(key, Signal::HANG_UP).await {
        Ok(()) => {
            tracing::info!(
                target: "callring::audit",
                remote = %client.remote, by = client.name(), app, ?key,
                "call ended"
            );
            Ok(accepted(key))
        }
        Err(error @ (SignalError::NoCall | SignalError::Ended)) => {
            Err(not_found(error.to_string()))
        }
        Err(error) => Ok(retry_later(StatusCode::SERVICE_UNAVAILABLE, error)),
    }
}

pub(super) async fn signal(
    State(api): State<Api>,
    Extension(client): Extension<ApiClient>,
    key: PathParam,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    const FORBIDDEN: SignalError = SignalError::Refused(SignalRejection::Forbidden);

    let apps = client.allowed_apps(&api.apps, None, Right::Signal)?;
    let key = parse_path_key(key)?;
    let (mut body, _) = parse_body::<Value>(body)?;
    if body.to_string().len() > SIGNAL_BYTES_MAX {
        let reason = format!("a signal must not exceed {SIGNAL_BYTES_MAX} bytes");
        return Err(HttpError(StatusCode::PAYLOAD_TOO_LARGE, reason));
    }

    let is_twiml = apps.iter().any(|app| app.twiml.is_some());
    if is_twiml && let Some(update) = Update::of_signal(&body) {
        // A signal that changes a TwiML call can make it dial, so it also needs the right to
        // originate calls.
        if update.changes_call() {
            client.allowed_apps(&api.apps, None, Right::Call)?;
        }
        // On loopback, the signal may be meant for another kind of application.
        if api.is_exposed {
            body = update_signal(&api, update);
        }
    }

    let mut envelope = RemoteSignal {
        app: String::new(),
        signal_id: idempotency_key(&headers)?,
        body,
    };
    let mut error = SignalError::NoCall;
    // A client without a token may address all applications. The call rejects the signal as
    // forbidden unless it names the call's own application, so each is tried in turn.
    for app in apps {
        envelope.app = app.config.settings.name.to_owned();
        error = match api.node.signal(key, json!(envelope).to_string()).await {
            Ok(()) => return Ok(accepted(key)),
            Err(error) => error,
        };
        if error != FORBIDDEN {
            break;
        }
    }

    let text = error.to_string();
    match error {
        SignalError::NoCall | SignalError::Ended => Err(not_found(text)),
        FORBIDDEN => Err(forbidden(text)),
        SignalError::Refused(SignalRejection::Full) => {
            Ok(retry_later(StatusCode::TOO_MANY_REQUESTS, text))
        }
        _ => Ok(retry_later(StatusCode::SERVICE_UNAVAILABLE, text)),
    }
}

/// Parses a JSON body, and returns the value together with the bytes.
pub(super) fn parse_body<T: DeserializeOwned>(body: Body) -> Result<(T, Bytes), HttpError> {
    let body = body.map_err(|error| HttpError(error.status(), error.body_text()))?;
    match serde_json::from_slice(&body) {
        Ok(value) => Ok((value, body)),
        Err(error) => Err(bad_request(format!("invalid JSON body: {error}"))),
    }
}

/// Returns the `Idempotency-Key` header, or a random key if there is none.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<String, HttpError> {
    let Some(given) = headers.get("idempotency-key") else {
        let mut random = [0; 16];
        getrandom::fill(&mut random)
            .map_err(|reason| HttpError(StatusCode::SERVICE_UNAVAILABLE, reason.to_string()))?;
        return Ok(format!("{:032x}", u128::from_be_bytes(random)));
    };

    match given.to_str() {
        Ok(key) if (1..=KEY_BYTES_MAX).contains(&key.len()) => Ok(key.to_owned()),
        _ => Err(bad_request(format!(
            "Idempotency-Key must be 1 to {KEY_BYTES_MAX} ASCII characters"
        ))),
    }
}

/// Returns a 202 with the call's key.
fn accepted(key: CallId) -> Response {
    let body = Json(json!({ "call": key.to_string() }));
    (StatusCode::ACCEPTED, body).into_response()
}

/// Returns an error response with `Retry-After: 1`.
pub(super) fn retry_later(status: StatusCode, reason: impl ToString) -> Response {
    ([(RETRY_AFTER, "1")], HttpError(status, reason.to_string())).into_response()
}

/// Returns the response for an error. A 503 gets `Retry-After`.
pub(super) fn error_response(error: HttpError) -> Response {
    match error {
        HttpError(status @ StatusCode::SERVICE_UNAVAILABLE, reason) => retry_later(status, reason),
        error => error.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_backlog_is_429_with_retry_after() {
        let response = originate_failure(OriginateError::Backlog("carrier".into()));
        assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(response.headers()[RETRY_AFTER], "1");
    }
}
