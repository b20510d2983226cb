//! A client transaction of the test user agent (RFC 3261 17.1), kept after it ends for inspection.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::call::CallNo;
use callring_sip::{Message, Method};

/// The round-trip estimate, which is the first retransmission interval (RFC 3261 17.1.1.1).
pub const T1: Duration = Duration::from_millis(500);
/// The maximum retransmission interval (RFC 3261 17.1.2.2).
pub const T2: Duration = Duration::from_secs(4);
/// Timers B and F, and how long a 2xx is retransmitted.
pub const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(32);

/// Identifies a client transaction within one agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionNo(pub usize);

/// Identifies the transaction of a response. A CANCEL shares its INVITE's branch (RFC 3261 17.1.3).
pub(super) fn client_key<'a>(branch: &'a str, method: &Method) -> Cow<'a, str> {
    match method {
        Method::Cancel => format!("{branch} CANCEL").into(),
        _ => branch.into(),
    }
}

/// A final response.
#[derive(Clone, Debug)]
pub struct FinalResponse {
    /// When it arrived.
    pub at: Duration,
    /// Its source address.
    pub source: SocketAddr,
    /// Its status.
    pub status: u16,
    /// The whole response.
    pub message: Message,
}

/// How a request ended.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The first final response.
    Answered(Box<FinalResponse>),
    /// The time at which it timed out.
    TimedOut(Duration),
}

/// An ACK that is kept, to be sent again for each retransmitted final response.
#[derive(Clone, Debug)]
pub(super) struct SentAck {
    pub(super) to: SocketAddr,
    pub(super) bytes: Bytes,
}

/// A sent request and its outcome.
#[derive(Clone, Debug)]
pub struct ClientTransaction {
    /// The call that it belongs to.
    pub call: CallNo,
    /// The method.
    pub method: Method,
    /// The CSeq number.
    pub cseq: u32,
    /// Where it was sent.
    pub to: SocketAddr,
    /// When it was first sent.
    pub sent_at: Duration,
    /// The number of transmissions, including the first.
    pub transmissions: u32,
    /// The time and status of each provisional response.
    pub provisional: Vec<(Duration, u16)>,
    /// The outcome, or `None` while it is pending.
    pub outcome: Option<Outcome>,
    pub(super) request: Bytes,
    /// The current retransmission interval.
    pub(super) interval: Duration,
    /// The latest ACK sent for it.
    pub(super) ack: Option<SentAck>,
    /// The retry with credentials, if the request was challenged.
    pub(super) retry: Option<TransactionNo>,
}

impl ClientTransaction {
    pub(super) const fn new(
        call: CallNo,
        method: Method,
        cseq: u32,
        to: SocketAddr,
        sent_at: Duration,
        request: Bytes,
    ) -> Self {
        Self {
            call,
            method,
            cseq,
            to,
            sent_at,
            transmissions: 1,
            provisional: Vec::new(),
            outcome: None,
            request,
            interval: T1,
            ack: None,
            retry: None,
        }
    }

    /// The final status, or `None` if it is pending or timed out.
    #[must_use]
    pub const fn status(&self) -> Option<u16> {
        match &self.outcome {
            Some(Outcome::Answered(response)) => Some(response.status),
            Some(Outcome::TimedOut(_)) | None => None,
        }
    }

    /// The time from the first transmission to the final response.
    #[must_use]
    pub fn took(&self) -> Option<Duration> {
        match &self.outcome {
            Some(Outcome::Answered(response)) => Some(response.at.saturating_sub(self.sent_at)),
            Some(Outcome::TimedOut(_)) | None => None,
        }
    }

    /// Whether it is pending, and is an INVITE or an UPDATE with a body.
    pub(super) fn is_open_offer(&self) -> bool {
        let has_body = !self.request.ends_with(b"\r\n\r\n");
        let is_offer = self.method == Method::Invite || (self.method == Method::Update && has_body);
        self.outcome.is_none() && is_offer
    }

    /// Whether retransmission has stopped, because the transaction ended or a provisional response
    /// stopped Timer A (RFC 3261 17.1.1.2).
    pub(super) fn has_stopped_retransmitting(&self) -> bool {
        self.outcome.is_some() || (self.method == Method::Invite && !self.provisional.is_empty())
    }

    /// The next retransmission interval. Timer A doubles (RFC 3261 17.1.1.2). Timer E doubles up to
    /// T2, and is T2 after a provisional response (17.1.2.2).
    pub(super) fn next_interval(&self) -> Duration {
        if self.method == Method::Invite {
            return self.interval.saturating_mul(2);
        }

        if self.provisional.is_empty() {
            self.interval.saturating_mul(2).min(T2)
        } else {
            T2
        }
    }
}
