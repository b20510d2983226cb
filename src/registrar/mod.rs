//! The registrar's settings, admin routes and metrics. The registrar itself runs in the shards.

pub(crate) mod admin;
pub(crate) mod config;
mod listing;
pub(crate) mod metrics;
pub(crate) mod subscriptions;
