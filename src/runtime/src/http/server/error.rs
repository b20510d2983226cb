//! Error responses, with a JSON body that gives the reason.

use std::fmt::Display;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};

/// The body of the response to a rejected or failed request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorResponse {
    /// A human-readable message.
    pub error: String,
}

/// An HTTP error: its status and message.
pub struct HttpError(pub StatusCode, pub String);

/// A response extension that carries the error message to the audit log.
#[derive(Clone, Debug)]
pub struct ErrorReason(pub String);

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let Self(status, error) = self;
        let reason = ErrorReason(error.clone());
        let mut response = (status, Json(ErrorResponse { error })).into_response();
        response.extensions_mut().insert(reason);
        response
    }
}

pub fn bad_request(text: impl Display) -> HttpError {
    HttpError(StatusCode::BAD_REQUEST, text.to_string())
}

pub fn conflict(text: impl Display) -> HttpError {
    HttpError(StatusCode::CONFLICT, text.to_string())
}

pub fn forbidden(text: impl Display) -> HttpError {
    HttpError(StatusCode::FORBIDDEN, text.to_string())
}

pub fn not_found(text: impl Display) -> HttpError {
    HttpError(StatusCode::NOT_FOUND, text.to_string())
}

/// Adds JSON 404 and 405 responses for everything that the router does not match.
pub fn with_fallbacks<S: Clone + Send + Sync + 'static>(router: Router<S>) -> Router<S> {
    router
        .fallback(async || not_found("no such path"))
        .method_not_allowed_fallback(async || {
            let text = "this HTTP method is not allowed for this path";
            HttpError(StatusCode::METHOD_NOT_ALLOWED, text.into())
        })
}
