//! Retries our requests with credentials after a 401 or 407 (RFC 3261 22.2, 22.3).
//!
//! [`DigestClient`] computes the credentials from a user name and password. [`AuthRetries`] queues
//! the retries. Like nonces, the queue is not replicated to other cluster members (SIP.md S4). A
//! retry is decided in the same step as the challenge, and is then replicated like any other
//! request.

use callring_base::time::Instant;

use super::client_transaction::{ClientTx, RequestPurpose};
use super::dialler::DialState;
use super::uac::PendingRequest;
use crate::digest::DigestClient;
use crate::message::Message;
use crate::method::Method;
use crate::write::ResponseBuilder;

/// A request that waits to be retried.
#[derive(Clone, Debug)]
struct QueuedRetry {
    request: PendingRequest,
    /// The earliest send time.
    at: Instant,
}

/// Challenged requests to be retried, in order. Retries after a 422 share the queue. An initial
/// INVITE is kept in [`DialState`] instead.
#[derive(Clone, Debug, Default)]
pub(super) struct AuthRetries {
    queue: Vec<QueuedRetry>,
}

impl AuthRetries {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// When the next retry may be sent.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.queue.first().map(|retry| retry.at)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next_deadline().is_some_and(|at| at <= now)
    }

    /// Queues a challenged request for retry. Returns true if it did, in which case the challenge
    /// is not the request's outcome. The initial INVITE is stored in `dialing` instead of the
    /// queue.
    pub(super) fn try_schedule(
        &mut self,
        client: &ClientTx,
        leg_ended: bool,
        dialing: Option<&mut DialState>,
    ) -> bool {
        let may_retry = match client.method {
            Method::Cancel => false, // cannot be challenged (RFC 3261 22.1)
            Method::Bye => true,     // the peer must still get it
            _ => !leg_ended,
        };
        let digest = client.digest.as_deref();
        if !may_retry || !digest.is_some_and(DigestClient::needs_retry) {
            return false;
        }

        let Some(request) = PendingRequest::from_transaction(client) else {
            return false;
        };
        if client.is_initial_invite() {
            return dialing.is_some_and(|dialing| dialing.try_schedule_retry(request));
        }

        self.push(request);
        true
    }

    /// Queues a request whose session interval was raised after a 422. Returns whether it did.
    pub(super) fn try_schedule_after_422(
        &mut self,
        purpose: RequestPurpose,
        request: PendingRequest,
        dialing: Option<&mut DialState>,
    ) -> bool {
        match purpose {
            RequestPurpose::Dial => {
                dialing.is_some_and(|dialing| dialing.try_schedule_after_422(request))
            }
            RequestPurpose::App | RequestPurpose::Refresh => {
                self.push(request);
                true
            }
            RequestPurpose::Prack | RequestPurpose::Notify | RequestPurpose::Cancel => false,
        }
    }

    fn push(&mut self, request: PendingRequest) {
        self.queue.push(QueuedRetry {
            request,
            at: Instant::START,
        });
    }

    /// Postpones the next retry.
    pub(super) fn delay(&mut self, until: Instant) {
        if let Some(retry) = self.queue.first_mut() {
            retry.at = until;
        }
    }

    /// Removes and returns the next request to retry.
    pub(super) fn take(&mut self) -> Option<PendingRequest> {
        if self.queue.is_empty() {
            return None;
        }

        let retry = self.queue.remove(0);
        if self.queue.is_empty() {
            self.queue = Vec::new(); // free the allocation; this is rarely used
        }
        Some(retry.request)
    }
}

/// Replaces a 401 or 407 with a 500 for the application, if we have credentials for the request.
/// The challenge is meant for us. If the application forwarded it, the caller would respond with
/// its own credentials.
pub(super) fn without_challenge(client: &ClientTx, rejection: Message) -> Message {
    let Some(status @ (401 | 407)) = rejection.status() else {
        return rejection;
    };
    if client.digest.is_none() {
        return rejection;
    }
    let Some(request) = client.message() else {
        return rejection;
    };

    let built = ResponseBuilder::new(&request, 500)
        .to_tag(rejection.to_tag().unwrap_or("none"))
        .header("Reason", format!("SIP;cause={status}")) // RFC 3326
        .build();
    let response = built.ok().and_then(|bytes| Message::parse(bytes).ok());
    response.unwrap_or(rejection)
}
