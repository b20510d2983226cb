//! The events that a node's shards report to its tracer, and the setting that selects them.

use std::net::SocketAddr;
use std::time::SystemTime;

use bytes::Bytes;
use callring_proto::base::flow::Transport;
use callring_proto::base::ids::CallId;
use callring_proto::io::{CallEnd, Step, TraceRules};
use tokio::sync::mpsc;

/// A traced message or step of a call.
#[derive(Clone, Debug)]
pub struct TraceEvent {
    /// The wall-clock time of the event.
    pub at: SystemTime,
    /// The call's key, which consists of a `position` (a hash of the first leg's Call-ID) and a
    /// `nonce`. If the message does not carry the encrypted key in a tag or URI, the nonce is 0 and
    /// only the position identifies the call.
    pub key: CallId,
    /// What happened.
    pub seen: TraceEventKind,
}

impl TraceEvent {
    /// Creates an event that happens now.
    #[must_use]
    pub fn now(key: CallId, seen: TraceEventKind) -> Self {
        let at = SystemTime::now();
        Self { at, key, seen }
    }
}

/// The content of a [`TraceEvent`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum TraceEventKind {
    /// A message was received or sent on one of this node's sockets.
    Message {
        /// True if it was sent, false if received.
        sent: bool,
        /// The transport protocol.
        transport: Transport,
        /// The listener's address.
        local: SocketAddr,
        /// The remote address.
        remote: SocketAddr,
        /// The message as on the wire, after TLS decryption.
        bytes: Bytes,
    },
    /// A step of a call that this node owns.
    Step(Box<Step>),
    /// A call ended.
    End(Box<CallEnd>),
}

/// Which calls a node traces, and where it sends the events.
#[derive(Clone, Debug)]
pub struct Tracing {
    /// Selects the calls of which all steps and messages are sent. Of any other call, only the end
    /// and the unusual steps are.
    pub rules: TraceRules,
    /// If the channel is full, events are dropped and counted.
    pub events: mpsc::Sender<TraceEvent>,
}
