//! Shows queues and changes their logins, for operators and for the applications' API.

pub(crate) mod json;
pub(super) mod metrics;
pub(crate) mod requests;
mod routes;

pub(super) use self::routes::routes;
