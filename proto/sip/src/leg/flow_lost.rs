//! Flow failure and recovery: a leg whose peer has lost its connection (FLOWS.md F4.4, F5).
//!
//! The call stays up and our requests wait for a new connection. A timeout caused by the missing
//! connection does not end the call; only the session timer does. The shard reports lost
//! connections. This state is not replicated: a cluster member that takes the call over detects the
//! loss itself.
//!
//! An *outbound* connection is one that we open to the peer in place of the lost one.

use callring_base::flow::{Flow, FlowId};
use callring_base::time::{Duration, Instant};

use crate::dialog::Dialog;
use crate::transaction::timer::after;

/// How long a call keeps ringing after the caller's connection is lost. Two of five UAs have given
/// up by then; the others reconnect within this time.
const CALLER_WAIT: Duration = Duration::from_secs(10);

/// The maximum number of attempts to find a flow to the peer. The delay doubles up to 32 s, three
/// minutes in total. After that, an attempt is made only when there is something to send.
const RECONNECTS_MAX: u32 = 10;

/// How much longer an unanswered caller is waited for; see [`FlowRecovery::extend_wait`].
const WAIT_EXTENSION: Duration = Duration::from_secs(1);

/// The delay between attempts starts at 1 s and doubles at most this many times.
const RECONNECT_DOUBLINGS_MAX: u32 = 5;

/// The state of a leg whose peer's most recent connection is gone.
#[derive(Clone, Debug)]
struct FlowLost {
    /// When to stop waiting for an unanswered caller to reconnect.
    caller_deadline: Instant,
    /// When the loss became known.
    since: Instant,
    /// An outbound connection that reaches the peer.
    outbound: Option<Flow>,
    /// The outbound connection for our responses (RFC 3261 18.2.2), unless it has failed.
    response_flow: Option<Flow>,
    /// When to make the next attempt to find a flow.
    retry_at: Instant,
    /// The number of attempts so far.
    attempts: u32,
    /// The session has already been extended once; see [`FlowRecovery::take_grace`].
    grace_used: bool,
    /// The connection was not reported as closed. It only counts as lost because the cluster member
    /// that holds it seems to have failed, and that member may yet return.
    is_presumed: bool,
    /// The peer is a caller, and its INVITE had no final response at the loss.
    is_before_answer: bool,
}

/// Tracks the loss of the peer's connection. `lost` is `None` while no connection is lost.
#[derive(Clone, Debug, Default)]
pub struct FlowRecovery {
    lost: Option<Box<FlowLost>>,
}

impl FlowRecovery {
    pub(super) fn is_lost(&self) -> bool {
        self.lost.is_some()
    }

    /// The ID of the connection of `dialog`, if it is lost.
    pub(super) fn lost_connection(&self, dialog: &Dialog) -> Option<FlowId> {
        if self.is_lost() {
            dialog.flow.id()
        } else {
            None
        }
    }

    /// Enters the flow-lost state, unless the leg is already in it.
    pub(super) fn on_lost(&mut self, now: Instant) {
        self.lost.get_or_insert_with(|| {
            Box::new(FlowLost {
                caller_deadline: after(now, CALLER_WAIT),
                since: now,
                outbound: None,
                response_flow: None,
                retry_at: now,
                attempts: 0,
                grace_used: false,
                is_presumed: false,
                is_before_answer: false,
            })
        });
    }

    pub(super) fn on_recovered(&mut self) {
        self.lost = None;
    }

    pub(super) fn set_presumed(&mut self, is_presumed: bool) {
        if let Some(lost) = &mut self.lost {
            lost.is_presumed = is_presumed;
        }
    }

    pub(super) fn is_presumed(&self) -> bool {
        self.lost.as_ref().is_some_and(|lost| lost.is_presumed)
    }

    pub(super) fn set_before_answer(&mut self) {
        if let Some(lost) = &mut self.lost {
            lost.is_before_answer = true;
        }
    }

    /// Whether a caller has been disconnected since before its answer.
    pub(super) fn is_before_answer(&self) -> bool {
        self.lost.as_ref().is_some_and(|lost| lost.is_before_answer)
    }

    /// Waits another second for an unanswered caller whose time to reconnect has run out. Otherwise
    /// the loss of its connection would now count as a CANCEL.
    pub fn extend_wait(&mut self, now: Instant) {
        if let Some(lost) = self
            .lost
            .as_mut()
            .filter(|lost| lost.caller_deadline <= now)
        {
            lost.caller_deadline = after(now, WAIT_EXTENSION);
        }
    }

    /// How long the connection has been known to be lost; zero if it is not.
    #[must_use]
    pub fn lost_for(&self, now: Instant) -> Duration {
        self.lost
            .as_ref()
            .map_or(Duration::ZERO, |lost| now.since(lost.since))
    }

    /// When an unanswered caller that has not reconnected counts as having cancelled. `None` while
    /// responses can reach it over a new connection.
    pub(super) fn caller_deadline(&self) -> Option<Instant> {
        let lost = self.lost.as_ref()?;
        lost.response_flow.is_none().then_some(lost.caller_deadline)
    }

    /// Grants an expiring session one grace period, because the peer may be reconnecting. Returns
    /// whether it was granted.
    pub(super) fn take_grace(&mut self) -> bool {
        match &mut self.lost {
            Some(lost) => !std::mem::replace(&mut lost.grace_used, true),
            None => false,
        }
    }

    /// When to make the next attempt to find a flow, unless the attempts are exhausted.
    pub(super) fn next_attempt(&self) -> Option<Instant> {
        let lost = self.lost.as_ref()?;
        (lost.attempts < RECONNECTS_MAX).then_some(lost.retry_at)
    }

    /// Records the result of an attempt to find a flow.
    pub(super) fn on_attempt(&mut self, outbound: Option<Flow>, now: Instant) {
        if let Some(lost) = &mut self.lost {
            let delay_s = 1 << lost.attempts.min(RECONNECT_DOUBLINGS_MAX);
            lost.retry_at = after(now, Duration::from_secs(delay_s));
            lost.attempts = lost.attempts.saturating_add(1);
            lost.outbound = outbound;
        }
    }

    /// Sets the connection for responses. Returns whether that is a change.
    pub(super) fn set_response_flow(&mut self, flow: &Flow) -> bool {
        let Some(lost) = &mut self.lost else {
            return false;
        };

        let previous = lost.response_flow.replace(flow.clone());
        previous.as_ref() != Some(flow)
    }

    pub(super) fn response_flow(&self) -> Option<&Flow> {
        self.lost.as_ref()?.response_flow.as_ref()
    }

    /// Records that an outbound connection could not be opened.
    pub(super) fn on_connect_failed(&mut self, failed: FlowId) {
        if let Some(lost) = &mut self.lost {
            lost.response_flow.take_if(|flow| flow.id() == Some(failed));
        }
    }

    /// The outbound connection that replaces the lost one, if any.
    #[must_use]
    pub fn outbound(&self) -> Option<&Flow> {
        self.lost.as_ref()?.outbound.as_ref()
    }
}
