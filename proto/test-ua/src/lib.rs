//! A sans-IO SIP user agent for the demo, the simulator and the tests.
//!
//! [`Agent`] takes commands, received messages and the time, and returns messages to send. It has
//! transactions of its own, so that a fault in callring's transactions cannot hide in both ends of
//! a test. It sends each request to the node that the caller names, not to the Contact, and it
//! sends no media.

#![expect(
    clippy::disallowed_types,
    reason = "the hash maps are used for lookups, so their order has no effect"
)]

mod agent;
mod call;
mod client;
mod exchange;
mod place;
mod server;
#[cfg(test)]
mod tests;
mod text;

pub use agent::{Agent, Outgoing};
pub use call::{AckRule, Adopted, Call, CallNo, CallState, End, Incoming};
pub use exchange::{Exchange, ExchangeNo, Final, GIVE_UP, Outcome, T1, T2};
pub use place::Place;
