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

mod addresses;
mod agent;
mod call;
mod client;
mod messages;
mod scripted;
mod server;
#[cfg(test)]
mod tests;
mod transaction;

pub use addresses::UaAddresses;
pub use agent::{Agent, Outgoing};
pub use call::{AckRule, AdoptedDialog, Call, CallNo, CallState, End, Incoming, Invitation};
#[cfg_attr(not(feature = "scripted"), doc(hidden))]
pub use scripted::Content;
pub use transaction::{
    ClientTransaction, FinalResponse, Outcome, T1, T2, TRANSACTION_TIMEOUT, TransactionNo,
};
