//! HTTP server code shared by the admin interface, the API of remote applications and the issuer.

pub(crate) mod access;
pub(crate) mod connection_slots;
mod error;
pub(crate) mod guard;
pub(crate) mod listen;
pub(crate) mod listeners;
mod params;
pub(crate) mod sse;
pub(crate) mod tokens;

pub use self::error::ErrorResponse;
pub(crate) use self::error::{
    ErrorReason, HttpError, bad_request, conflict, forbidden, not_found, with_fallbacks,
};
pub(crate) use self::params::{NoParams, Params, PathParam, parse_path_key};

/// The result of a route that responds with JSON.
pub(crate) type JsonResult<T> = Result<axum::Json<T>, HttpError>;
