//! HTTP server code shared by the admin interface, the API of remote applications and the issuer.

pub mod access;
mod client_uid;
pub mod connection_slots;
mod error;
pub mod guard;
pub mod listen;
pub mod listeners;
mod params;
mod query_escaper;
pub mod sse;
pub mod tokens;
mod wrong_tokens;

pub use self::error::ErrorResponse;
pub use self::error::{
    ErrorReason, HttpError, bad_request, conflict, forbidden, not_found, with_fallbacks,
};
pub use self::params::{Params, PathParam, parse_path_key};

/// The result of a route that responds with JSON.
pub type JsonResult<T> = Result<axum::Json<T>, HttpError>;
