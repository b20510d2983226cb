//! The IO of media and remote applications: rtpengine, prompts, recordings, audio streams,
//! conference rooms, webhooks and WebSocket workers. A *remote application* is an external program
//! that receives a call's events and responds with commands.
//!
//! This crate is an internal part of `callring`. Its items may change in any release, unless
//! `callring` re-exports them.

#![allow(
    missing_docs,
    reason = "no item of this crate is in the documented API"
)]

pub mod audio;
pub mod http_client_config;
pub mod media;
pub mod remote;

use callring_runtime::{config_reader, http, node, pki, runtime, service_errors, tasks, util};
