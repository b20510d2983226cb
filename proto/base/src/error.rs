//! Errors from originating a call and from sending a signal to a call.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The error type of application-supplied functions. Its message is returned to the requester.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a call could not be originated. No INVITE was sent, except possibly after
/// [`OriginateError::NotReplicated`] and [`OriginateError::Unresponsive`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum OriginateError {
    /// The application rejected the request with this message.
    #[error("{0}")]
    Rejected(String),
    /// The application panicked while handling the request.
    #[error("the application panicked (a bug in the application)")]
    Panicked,
    /// The node is draining, or is an edge node, which only relays SIP and owns no calls. Another
    /// member may accept the request.
    #[error("this node takes no calls: it drains, or is an edge")]
    NotAcceptingCalls,
    /// The node is overloaded.
    #[error("this node is overloaded; another one may take it")]
    Overloaded,
    /// The target or first Route is unusable, for this reason. DNS failures are reported only after
    /// the call has been created.
    #[error("{0}")]
    NoAddress(String),
    /// The node has no listener of the target's address family.
    #[error("no SIP listener can reach {0}")]
    Unreachable(SocketAddr),
    /// The limit on calls in setup to the target, or its call rate limit, has been reached.
    #[error("too many calls in setup ({0})")]
    TooMany(String),
    /// No other member could take over the call, and the policy requires one (`alone = "refuse"`).
    #[error("no other member could go on with the call")]
    Alone,
    /// The INVITE could not be built, for this reason.
    #[error("{0}")]
    Invite(String),
    /// No replica acknowledged the call's record in time. The call may still start.
    #[error("no replica has confirmed the call yet; it may still start")]
    NotReplicated,
    /// The shard did not respond because it is overloaded or has stopped. The call may still start.
    #[error("this node did not respond in time; check `callring status`")]
    Unresponsive,
    /// Too many calls wait for the trunk with this name.
    #[error("too many calls are waiting for the trunk {0}")]
    Backlog(String),
}

/// Why a call rejected a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SignalRejection {
    /// The call cannot accept more signals at the moment.
    #[error("the call has no room for the signal; try again")]
    Full,
    /// The sender is not allowed to send this signal to the call.
    #[error("the call takes no such signal")]
    Forbidden,
}

/// Why a signal was not delivered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum SignalError {
    /// No member has such a call.
    #[error("no such call")]
    NoCall,
    /// The call has ended.
    #[error("the call has ended")]
    Ended,
    /// An unrecognised error from an owner that runs a different release.
    #[error("{0}")]
    Other(String),
    /// The call rejected the signal.
    #[error("{0}")]
    Refused(SignalRejection),
    /// No member responded as the call's owner. An owner that has since failed may have accepted
    /// the signal.
    #[error("the call's owner did not respond in time; try again")]
    NoOwner,
    /// The shard did not respond because it is overloaded or has stopped.
    #[error("this node did not respond in time; check `callring status`")]
    Unresponsive,
}

impl SignalError {
    /// Parses an error received from another member. Errors travel between members as text.
    #[must_use]
    pub fn from_text(text: String) -> Self {
        let known = [
            Self::NoCall,
            Self::Ended,
            Self::Refused(SignalRejection::Full),
            Self::Refused(SignalRejection::Forbidden),
        ];
        known
            .into_iter()
            .find(|error| error.to_string() == text)
            .unwrap_or(Self::Other(text))
    }
}
