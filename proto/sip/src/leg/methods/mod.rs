//! The methods of [`Leg`](super::Leg) by responsibility. Each borrows the parts that it needs.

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
