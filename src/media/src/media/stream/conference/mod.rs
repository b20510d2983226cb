//! Conference rooms (SIP.md S15). A participant is an audio stream whose host mixes it with others.
//!
//! `host` has the rooms of this member, and runs one `task` for each. `client` finds a room's host
//! for a call, and `control` serves the API and the admin interface.

pub(super) mod client;
pub mod control;
pub(super) mod host;
pub(in crate::media) mod recording;
mod roster;
mod seat_io;
mod task;
