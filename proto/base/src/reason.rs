//! Reason codes: why a call ended or a request was rejected, and which party caused that.
//!
//! The log, `callring why`, CDRs, metrics and the web page all use these codes. A code is never
//! renamed. Records and JSON hold it as text, so that a member can read the codes of a later
//! version.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

macro_rules! reasons {
    ($($variant:ident = $code:literal, $text:literal;)+) => {
        /// Why a call ended, or why a request was rejected without starting a call.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Reason {
            $(#[doc = $text] $variant,)+
        }

        impl Reason {
            /// Every reason.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// Returns the stable code, such as `no_route`.
            #[must_use]
            pub const fn code(self) -> &'static str {
                match self { $(Self::$variant => $code,)+ }
            }

            /// Returns a description for an operator.
            #[must_use]
            pub const fn text(self) -> &'static str {
                match self { $(Self::$variant => $text,)+ }
            }
        }
    };
}

reasons! {
    Hangup = "hangup", "the call was hung up";
    Cancelled = "cancelled", "the call was cancelled before it was answered";
    Busy = "busy", "the callee is busy";
    Declined = "declined", "the callee declined the call";
    Rejected = "rejected", "the call was rejected";
    NoAnswer = "no_answer", "the callee rang until the ring timeout";
    DurationLimit = "duration_limit", "the call reached the limit on its duration";
    NoResponse = "no_response", "the callee did not respond to the INVITE in time";
    Unreachable = "unreachable",
        "the INVITE could not be sent, because of DNS, a failed connection or a Retry-After period";
    TlsFailed = "tls_failed", "the TLS handshake with the target failed";
    NoRoute = "no_route", "no route matches";
    IncompleteAddress = "incomplete_address",
        "the matching route gives no valid target, From or To for this call";
    RouteWebhookFailed = "route_webhook_failed",
        "the route's `url` failed, and the route has no target of its own";
    UnknownUser = "unknown_user", "the called user does not exist";
    NotRegistered = "not_registered", "the called user has no reachable registration";
    PeerDown = "peer_down",
        "the target does not respond to OPTIONS pings, is drained, or is in a Retry-After period";
    PeerLimit = "peer_limit", "a peer has reached its `max_calls` or `max_cps`";
    PeerAuthFailed = "peer_auth_failed",
        "the callee requires credentials; check `login` and `password_file` of its peer";
    Loop = "loop", "the request is in a routing loop";
    NoAck = "no_ack",
        "no ACK arrived; check that the endpoint can reach the address in callring's Contact";
    SessionExpired = "session_expired", "the session was not refreshed in time";
    DialogLost = "dialog_lost",
        "an endpoint responded to an in-dialog request with 481 or 408, or not at all";
    ConnectionLost = "connection_lost", "the caller's connection was lost before the answer";
    EndedElsewhere = "ended_elsewhere",
        "an endpoint hung up at another member during a network partition";
    OwnerFailed = "owner_failed", "the call's node failed before it had replicated the call";
    MediaFailed = "media_failed", "no media engine was available, or it rejected the SDP";
    ApplicationFailed = "application_failed",
        "the application failed, did not respond or was overloaded";
    UnreadableState = "unreadable_state",
        "the call lost its node, and no other member could read its application's state";
    WrongPassword = "wrong_password", "the password is wrong";
    UnknownLogin = "unknown_login", "the credentials name a user that does not exist";
    DirectoryFailed = "directory_failed",
        "the credentials could not be checked, because `users_url` failed";
    UnknownSource = "unknown_source", "the source is neither a known peer nor a user";
    Forbidden = "forbidden", "the sender may not use this address, dialog or digest response";
    UnknownDomain = "unknown_domain", "the registrar does not serve this domain";
    UnknownDialog = "unknown_dialog", "the request matches no call or transaction";
    Duplicate = "duplicate", "the same request already arrived by another path";
    InvalidRequest = "invalid_request", "the request is malformed or not supported";
    Limit = "limit", "a limit on calls, memory or message size was reached";
    Overloaded = "overloaded", "the node is overloaded";
    NoMember = "no_member", "no member can serve or replicate the call";
    Challenged = "challenged", "the server asked the caller for credentials";
    Other = "other", "the reason was recorded by another version of callring";
}

impl Reason {
    /// Returns the reason with this code, or [`Reason::Other`] if there is none.
    #[must_use]
    pub fn from_code(code: &str) -> Self {
        Self::ALL
            .iter()
            .copied()
            .find(|reason| reason.code() == code)
            .unwrap_or(Self::Other)
    }

    /// Returns whether an operator may have to act on it. Hanging up, cancelling, being busy,
    /// declining and not answering are what people normally do, and a challenge precedes a call.
    #[must_use]
    pub const fn is_failure(self) -> bool {
        !matches!(
            self,
            Self::Hangup
                | Self::Cancelled
                | Self::Busy
                | Self::Declined
                | Self::NoAnswer
                | Self::DurationLimit
                | Self::Challenged
        )
    }
}

impl Serialize for Reason {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.code())
    }
}

impl<'de> Deserialize<'de> for Reason {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::from_code(&String::deserialize(deserializer)?))
    }
}

/// The party that ended a call or rejected a request.
// Records store the index of the variant, so append new ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum EndedBy {
    /// The endpoint that sent callring the INVITE.
    Caller,
    /// An endpoint that callring called.
    Callee,
    /// callring itself, because of its configuration, a timer or a failure.
    Callring,
    /// The application, or a route's webhook.
    Application,
    /// An operator, with `callring hangup` or by stopping the last node.
    Operator,
}

impl EndedBy {
    /// Returns the stable code, such as `caller`.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::Caller => "caller",
            Self::Callee => "callee",
            Self::Callring => "callring",
            Self::Application => "application",
            Self::Operator => "operator",
        }
    }
}

/// Why a call ended, and which party ended it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Outcome {
    /// The reason code.
    pub reason: Reason,
    /// The party that ended it.
    pub ended_by: EndedBy,
}

impl Reason {
    /// Combines this reason with the party that caused it.
    #[must_use]
    pub const fn by(self, ended_by: EndedBy) -> Outcome {
        Outcome {
            reason: self,
            ended_by,
        }
    }
}
