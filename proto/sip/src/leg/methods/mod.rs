//! The commands and queries of [`Leg`](super::Leg), by topic. They are those that span several of
//! its parts, and those that applications use. For the rest, the shard borrows one of the `parts`.

mod connections;
mod ending;
mod initial_invite;
mod owed;
mod own_requests;
mod parts;
mod peer_requests;
mod refreshes;
mod resolution;
mod state;
mod subscriptions;
mod takeover;

pub use owed::OwedRequest;
