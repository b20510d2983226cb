//! Authentication, cross-site request protection and the audit log of the admin interface.
//!
//! Browsers are not trusted, even on loopback. The `Host` must be one of the node's names (DNS
//! rebinding), and cross-origin requests are rejected. A mutating request needs a JSON content type
//! or an `X-Callring` header, neither of which a foreign page can send without a CORS preflight.
//! Everything except the health probes and the web UI's files requires a token, unless it comes
//! from a trusted local user. The metrics require one only if a token file is configured.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_TYPE, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use callring_proto::base::escape::Escaped;
use callring_runtime::http::server::access::Access;
use callring_runtime::http::server::guard::{
    ANONYMOUS, ClientAddr, SkipAudit, bearer, check_origin, no_token, run_with_timeout,
    single_header,
};
use callring_runtime::http::server::listeners::LocalUser;
use callring_runtime::http::server::{ErrorReason, HttpError, forbidden};

/// Middleware that authorises a request, or responds with the reason for rejecting it.
pub(super) async fn guard(
    State(access): State<Arc<Access>>,
    Extension(ClientAddr(remote)): Extension<ClientAddr>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match authorize(&access, &request) {
        Ok(client) => run_audited(&client, remote, request, next).await,
        Err(failure) => {
            let HttpError(status, reason) = &failure;
            let status = status.as_u16();
            let path = Escaped(request.uri().path());
            tracing::warn!(%remote, status, %path, why = reason, "admin request refused");
            failure.into_response()
        }
    };

    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if response.status() == StatusCode::UNAUTHORIZED {
        let bearer = HeaderValue::from_static("Bearer");
        response.headers_mut().insert(WWW_AUTHENTICATE, bearer);
    }

    response
}

/// Runs a request, and writes it to the audit log if it may change something.
async fn run_audited(client: &str, remote: SocketAddr, request: Request, next: Next) -> Response {
    if is_read_only(request.method()) {
        return run_with_timeout(request, next).await;
    }

    let path = request.uri().path().to_owned();
    let response = run_with_timeout(request, next).await;
    if response.extensions().get::<SkipAudit>().is_some() {
        return response;
    }

    let status = response.status().as_u16();
    let outcome = match response.extensions().get::<ErrorReason>() {
        Some(ErrorReason(text)) => text.as_str(),
        None => "done",
    };
    let path = Escaped(&path);
    let outcome = Escaped(outcome);
    tracing::info!(
        target: "callring::audit",
        %remote, by = client, %path, status, %outcome,
        "admin change request"
    );

    response
}

fn is_read_only(method: &Method) -> bool {
    method == Method::GET || method == Method::HEAD
}

/// Returns the client's name for the audit log, or the reason for rejecting the request.
fn authorize(access: &Access, request: &Request) -> Result<String, HttpError> {
    // The web UI's files are the same on every node, and any alert may link to it.
    if is_read_only(request.method()) && super::web_ui::is_asset(request.uri().path()) {
        return Ok(ANONYMOUS.to_owned());
    }

    let headers = request.headers();
    check_origin(access, headers)?;
    let client = authenticate(access, request)?;

    let is_json = |content_type: String| {
        content_type.split(';').next().map(str::trim) == Some("application/json")
    };
    // A page of another site can send neither of these without a CORS preflight.
    let needs_preflight = headers.contains_key("x-callring")
        || single_header(headers, &CONTENT_TYPE).is_some_and(is_json);
    if !is_read_only(request.method()) && !needs_preflight {
        return Err(forbidden(
            "this request needs Content-Type: application/json or an X-Callring header",
        ));
    }

    Ok(client)
}

/// Checks the client's token if it needs one, and returns the client's name for the audit log.
pub(super) fn authenticate(access: &Access, request: &Request) -> Result<String, HttpError> {
    // Health probes carry no credentials, and reveal only whether the node is healthy or ready.
    let is_open = match request.uri().path() {
        "/healthz" | "/readyz" => true,
        "/metrics" => !access.has_token_file(),
        _ => false,
    };
    let user = request.extensions().get::<LocalUser>();
    if access.trusts(user) || (is_open && is_read_only(request.method())) {
        return Ok(ANONYMOUS.to_owned());
    }

    let token = bearer(request.headers())
        .zip(request.extensions().get::<ClientAddr>())
        .and_then(|(presented, ClientAddr(remote))| access.find_token(remote.ip(), presented));
    let token = token.ok_or_else(|| token_required(access, user))?;

    if token.read_only && !is_read_only(request.method()) {
        return Err(forbidden("this token is read-only"));
    }
    if token.read_only && request.uri().path() == crate::trace::admin::MESSAGES {
        let text = "a read-only token cannot fetch SIP messages, which contain credentials";
        return Err(forbidden(text));
    }

    Ok(token.name)
}

/// Returns the 401 for a client without a valid token, with the way to get one.
fn token_required(access: &Access, user: Option<&LocalUser>) -> HttpError {
    let source = match access.generated_token_file() {
        Some(file) => format!(
            ". For a read-only token, run this on the node: sudo cat {}",
            file.display()
        ),
        None if access.has_token_file() => String::new(),
        None => ". This node has no tokens; set [admin] `token_file`, or set CALLRING_STATE to a \
                 directory into which it can write a read-only token"
            .to_owned(),
    };

    let how_to_send =
        format!("send a token (--token-file FILE, or Authorization: Bearer TOKEN){source}");
    no_token(access, user, &how_to_send)
}
