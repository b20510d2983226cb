//! The public commands and queries of [`Leg`](super::Leg), by topic. Each passes its input to the
//! field of the leg that holds the relevant state, and applies the result to the other fields.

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
