//! SIP transaction state machines (RFC 3261 17, RFC 6026, RFC 4320), and the UAS core's
//! retransmission of 2xx and reliable provisional responses.
//!
//! Each machine takes events and message bytes, and pushes [`Action`]s. It does not parse or build
//! messages, and has no access to tables, flows or a clock. These rules apply to all of them:
//!
//! - After [`Action::Terminated`], all events are ignored, so the machine need not be dropped at
//!   once.
//! - [`Action::Failed`] is pushed at most once per machine (RFC 3261 17.1.4, 17.2.4).
//! - `on_timeout` fires exactly the timers that are due, so a stale or early call is harmless. A
//!   late call retransmits once, not once per missed interval.
//! - `snapshot` converts deadlines to remaining milliseconds, and `restore` converts them back on
//!   the successor's clock. An overdue timer is due immediately.
//!
//! The *TU* (transaction user) is the layer above a transaction, such as a leg.
//!
//! # Tables
#![doc = include_str!("tables.md")]

#[cfg(test)]
mod check;
pub mod client_invite;
pub mod client_non_invite;
pub mod key;
mod retransmit;
pub mod retransmit_1xx;
pub mod retransmit_2xx;
pub mod server_invite;
pub mod server_non_invite;
pub mod timer;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Whether a call's transactions treat the transport as reliable. They never do. The cluster member
/// that holds the peer's connection need not be the one that runs the call, and messages can be
/// lost between the two. The machines therefore run as over UDP, and the member with the connection
/// suppresses retransmissions (FLOWS.md F1.2).
pub const RELIABLE: bool = false;

/// An action that a machine requests from the code that drives it. Actions must be performed in
/// order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send these bytes on the transaction's flow.
    Send(Bytes),
    /// Pass the message just received to the TU: a response, or an ACK that reached a server
    /// transaction in state Accepted.
    Deliver,
    /// Inform the TU that the transaction failed. A client's TU treats this as 408 or 503 (RFC 3261
    /// 8.1.3.1). For a server it means a missing ACK or a send failure.
    Failed(Failure),
    /// The machine has terminated and can be dropped.
    Terminated,
}

/// Why a transaction failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Failure {
    /// No response (Timers B, F) or ACK (Timer H, or 64*T1 after a 2xx) arrived in time.
    Timeout,
    /// The transport reported a send failure.
    Transport,
}
