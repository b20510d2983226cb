//! The IO of a call's media. An `engine` (rtpengine) exchanges RTP with the endpoints, and this
//! crate controls it.
//!
//! - `task` executes one media operation of a call, or relays its SDP through an engine.
//! - `line` manages the audio connection to each UA of a call that plays or collects audio.
//! - `prompt` loads prompts and plays them.
//! - `inactivity` detects endpoints that have stopped sending media.
//! - In `stream` and `conference`, a node itself exchanges RTP with an engine.
//! - `spool` stores recordings. `engine_files` does so while a member runs release 0.1.
//!
//! This crate is an internal part of `callring`. Its items may change in any release, unless
//! `callring` re-exports them.

#![allow(
    missing_docs,
    reason = "no item of this crate is in the documented API"
)]

mod address_change;
pub mod admin;
pub mod conference;
pub mod engine;
mod engine_files;
pub mod inactivity;
mod line;
pub mod preflight;
pub mod prompt;
mod spool;
pub mod stream;
pub mod task;
