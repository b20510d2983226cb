//! Conference rooms (SIP.md S15). Each participant has an audio stream to the room's *host*, which
//! is the cluster member that mixes the room.
//!
//! The module `host` has the rooms of this member, and runs one `task` for each. `client` finds a
//! room's host for a call, and `control` serves the API and the admin interface.

pub(crate) mod client;
pub mod control;
pub(crate) mod host;
mod recording;
mod roster;
mod seat_io;
mod task;
