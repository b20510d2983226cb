//! The login results that shards share, so that one limit on wrong passwords holds in the whole
//! cluster (FLOWS.md F8.6).

use callring_base::quota::Net;
use serde::{Deserialize, Serialize};

/// Login results of one shard. Releases before 0.2.0 cannot read this frame, and are not sent it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginReport {
    /// The results, oldest first.
    pub events: Vec<(LoginEndpoint, LoginEvent)>,
}

/// One account on one device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LoginEndpoint {
    /// The device's address, as returned by [`Net::source`].
    pub source: Net,
    /// The device's source port.
    pub port: u16,
    /// A keyed hash of the account's name.
    pub login: u64,
}

/// A login result of one endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoginEvent {
    /// Its credentials were rejected.
    Failed(LoginFailure),
    /// Its credentials were accepted.
    Accepted {
        /// See [`LoginFailure::request`].
        request: u64,
    },
    /// It has registered recently.
    Registered,
}

/// A request whose credentials were rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginFailure {
    /// A keyed hash of the transaction and its credentials. A retransmission has the same.
    pub attempt: u64,
    /// A keyed hash of the method, the Request-URI and To.
    pub request: u64,
    /// A keyed hash of the method, if the rejection is a 403 that may also mean a missing right.
    pub forbidden_method: Option<u64>,
    /// Whether the address may be a proxy's, so that each account has its own count.
    pub is_per_account: bool,
    /// The duration of any block that this failure causes.
    pub block_ms: u32,
}
