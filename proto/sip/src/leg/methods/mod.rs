//! The public commands and queries of [`Leg`](super::Leg), by topic. Each passes its input to the
//! part that owns the state, and applies the result to the other parts.

mod connections;
mod ending;
mod initial_invite;
mod own_requests;
mod peer_requests;
mod refreshes;
mod resolution;
mod state;
mod subscriptions;
mod takeover;
