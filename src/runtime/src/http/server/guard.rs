//! The checks and request extensions that the admin interface and the API share.

use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, ORIGIN};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use tokio::time::timeout;

use super::access::Access;
use super::error::{HttpError, forbidden};
use super::listeners::LocalUser;

/// The header in which a browser reports whether a request is cross-site.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
/// The limit for handling a request. Queries already stop waiting for shards and members after six
/// seconds.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The name logged for a client that needs no token.
pub const ANONYMOUS: &str = "-";

/// The client's address, as a request extension.
#[derive(Clone, Copy, Debug)]
pub struct ClientAddr(pub SocketAddr);

pub async fn run_with_timeout(request: Request, next: Next) -> Response {
    match timeout(REQUEST_TIMEOUT, next.run(request)).await {
        Ok(response) => response,
        Err(_) => {
            HttpError(StatusCode::REQUEST_TIMEOUT, "the request timed out".into()).into_response()
        }
    }
}

/// A response extension that suppresses the audit entry, because the request continues an operation
/// that is already logged.
#[derive(Clone, Copy, Debug)]
pub struct SkipAudit;

/// Rejects DNS rebinding and cross-origin browser requests.
pub fn check_origin(access: &Access, headers: &HeaderMap) -> Result<(), HttpError> {
    let reject = |text: &str| Err(forbidden(text));
    let host = match single_header(headers, &HOST) {
        Some(host) if access.is_own_host(&host) => host,
        _ => {
            return reject(
                "the Host header must be an IP address, localhost or a name of this node",
            );
        }
    };

    if !is_same_origin(headers, &host) {
        return reject("cross-origin requests are not allowed");
    }
    Ok(())
}

/// Whether the request is same-origin, or does not come from a web page at all.
fn is_same_origin(headers: &HeaderMap, host: &str) -> bool {
    let same_origin = !headers.contains_key(ORIGIN)
        || single_header(headers, &ORIGIN)
            .and_then(|origin| Some(origin.split_once("://")?.1 == host))
            .unwrap_or_default();
    let same_site = !headers.contains_key(SEC_FETCH_SITE)
        || single_header(headers, &SEC_FETCH_SITE)
            .is_some_and(|site| site == "same-origin" || site == "none");
    same_origin && same_site
}

pub fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    headers.get(AUTHORIZATION).and_then(|value| {
        let (scheme, token) = value.as_bytes().split_at_checked(b"Bearer ".len())?;
        scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token)
    })
}

/// Returns the 401 for a client without a valid token. For a local client, the text explains why
/// its user is not trusted, and ends with `how_to_send`.
pub fn no_token(access: &Access, user: Option<&LocalUser>, how_to_send: &str) -> HttpError {
    let text = match access.distrust_reason(user) {
        Some(reason) => format!("missing or invalid token, and {reason}, or {how_to_send}"),
        None => "missing or invalid token; send Authorization: Bearer TOKEN".to_owned(),
    };
    HttpError(StatusCode::UNAUTHORIZED, text)
}

/// Returns a header's value in lower case, if the header occurs exactly once.
pub fn single_header(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?.to_str().ok()?.to_ascii_lowercase();
    values.next().is_none().then_some(value)
}
