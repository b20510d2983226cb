//! The frames that merge the states of a named record (NAMES.md). States are opaque here.

use bytes::Bytes;
use callring_base::ids::{Ballot, CallId, Version};
use serde::{Deserialize, Serialize};

/// A replica's state, which the owner may lack in part and is asked to merge (N4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeRequest {
    /// The named record.
    pub key: CallId,
    /// Milliseconds since `state` was written.
    pub age_ms: u32,
    /// The replica's state.
    pub state: Bytes,
}

/// Confirms that the owner's record contains the state of a merge request (N5).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeAck {
    /// The named record.
    pub key: CallId,
    /// The owner's epoch and ID.
    pub ballot: Ballot,
    /// The owner's version.
    pub version: Version,
    /// Whether the receiver remains a replica. If not, it may drop its state.
    pub remains_replica: bool,
    /// The fingerprint of the state in the request. A replica that has changed since must send
    /// another request.
    pub fingerprint: u64,
}
