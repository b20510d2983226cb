//! The search for the connection with which a peer has replaced a lost one (FLOWS.md F5.5).

use callring_base::flow::{Flow, FlowId};
use callring_base::ids::{CallId, MemberId};
use serde::{Deserialize, Serialize};

/// A search or its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerConnection {
    /// From a call's owner to every shard of every member.
    Search(ConnectionSearch),
    /// From a shard that has a matching connection to the call's owner.
    Found {
        /// The call.
        key: CallId,
        /// The connection that is lost.
        lost: FlowId,
        /// The connection that replaces it.
        flow: Flow,
    },
}

/// Describes a request of a peer whose responses have no connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionSearch {
    /// The request's call.
    pub key: CallId,
    /// The call's owner.
    pub owner: MemberId,
    /// The connection on which the request arrived.
    pub lost: Flow,
    /// The sent-by of the request's top Via.
    pub sent_by: String,
}
