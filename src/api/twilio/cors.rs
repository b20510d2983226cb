//! Lets the web pages in an application's `cors_origins` use its REST API.
//!
//! No response allows credentials, so a page must set Authorization itself, and cannot use a
//! password that the browser has stored.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, ORIGIN,
    VARY,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use callring_runtime::http::server::forbidden;

use super::RestResult;

/// Returns the request's origin, if it is among the `allowed`.
pub(super) fn allowed_origin(allowed: &[String], headers: &HeaderMap) -> Option<HeaderValue> {
    let origin = headers.get(ORIGIN)?;
    let is_allowed = allowed
        .iter()
        .any(|listed| listed == "*" || origin == listed);
    is_allowed.then(|| origin.clone())
}

/// Responds to a preflight request, which has no credentials.
pub(super) fn preflight(is_allowed: bool, request: &HeaderMap) -> RestResult {
    if !is_allowed {
        return Err(forbidden("the origin is not in the application's `cors_origins`").into());
    }

    let fields = [
        (ACCESS_CONTROL_ALLOW_METHODS, "GET, HEAD, POST, DELETE"),
        (ACCESS_CONTROL_MAX_AGE, "600"),
    ];
    let requested = request.get(ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let requested = requested.map(|names| [(ACCESS_CONTROL_ALLOW_HEADERS, names)]);
    Ok((StatusCode::NO_CONTENT, fields, requested, ()).into_response())
}

/// Lets a page of this origin read the response.
pub(super) fn allow(mut response: Response, origin: Option<HeaderValue>) -> Response {
    let headers = response.headers_mut();
    headers.append(VARY, HeaderValue::from_static("origin"));
    if let Some(origin) = origin {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    }
    response
}
