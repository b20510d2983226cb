//! Signals a stream's changes to its call, and finds out when the call no longer uses the stream
//! (SIP.md S12).

use callring_apps::media_commands::{LineId, StreamSignal};
use callring_proto::app::{Signal, SignalError, SignalRejection};
use callring_proto::base::ids::CallId;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::node::Node;
use crate::util::spawn;

/// The call is signalled after this many ms without RTP or an accepted signal.
const CHECK_AFTER: u64 = 2_000;
/// The stream is dropped after this many ms without either.
const ABANDON_AFTER: u64 = 60_000;
/// The interval between the signals of a stream that receives RTP.
const CHECK_INTERVAL: u64 = 10_000;
const RETRY_DELAY: u64 = 250;

/// Why a host drops a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// The call has ended the stream.
    Ended,
    /// The stream may continue at another host.
    Superseded,
}

/// Signals a call. Unless that `is_urgent`, it fails at a member without a majority.
pub(super) async fn signal(
    node: &Node,
    call: CallId,
    signal: StreamSignal,
    is_urgent: bool,
) -> Result<(), SignalError> {
    let prefix = if is_urgent {
        &[]
    } else {
        Signal::WITH_MAJORITY
    };
    let body = serde_json::to_vec(&signal).unwrap_or_default();
    node.signal(call, [prefix, &body].concat()).await
}

pub(super) struct Reporter {
    node: Node,
    call: CallId,
    stream: (LineId, u64),
    /// Whether the status has changed since the last signal.
    pub(super) has_changed: bool,
    /// When RTP last arrived.
    pub(super) rtp_at: u64,
    /// When the call last accepted a signal.
    accepted_at: u64,
    /// When the last signal failed, unless one has been accepted since.
    failed_at: Option<u64>,
    /// The outcome of the signal in progress, and whether that signal reports a change.
    pending: Option<(oneshot::Receiver<Result<(), SignalError>>, bool)>,
}

impl Reporter {
    pub(super) const fn new(node: Node, call: CallId, stream: (LineId, u64)) -> Self {
        Self {
            node,
            call,
            stream,
            has_changed: false,
            rtp_at: 0,
            accepted_at: 0,
            failed_at: None,
            pending: None,
        }
    }

    pub(super) fn on_tick(&mut self, now: u64) -> Result<(), Release> {
        let idle_for = now - self.rtp_at.max(self.accepted_at);
        let is_idle = idle_for >= CHECK_AFTER;
        let Some((pending, reports_change)) = &mut self.pending else {
            let is_due = self.has_changed || is_idle || now >= self.accepted_at + CHECK_INTERVAL;
            if is_due && self.failed_at.is_none_or(|at| now >= at + RETRY_DELAY) {
                self.send(now);
            }
            return Ok(());
        };
        match pending.try_recv() {
            Err(TryRecvError::Empty) => return Ok(()),
            Ok(Ok(())) => (self.accepted_at, self.failed_at) = (now, None),
            Ok(Err(SignalError::Ended)) => return Err(Release::Ended),
            Ok(Err(SignalError::NoCall)) if is_idle => return Err(Release::Ended),
            Ok(Err(SignalError::Refused(SignalRejection::Forbidden))) if is_idle => {
                return Err(Release::Superseded);
            }
            _ if idle_for >= ABANDON_AFTER => {
                tracing::warn!(key = %self.call, "dropping a stream that has no RTP and cannot reach its call");
                return Err(Release::Superseded);
            }
            _ => {
                self.has_changed |= *reports_change;
                self.failed_at = Some(now);
            }
        }
        self.pending = None;
        Ok(())
    }

    fn send(&mut self, now: u64) {
        let (node, call, (sender, pending)) = (self.node.clone(), self.call, oneshot::channel());
        let body = StreamSignal {
            media_stream: self.stream,
            has_changed: std::mem::take(&mut self.has_changed),
        };
        // A signal can make a minority take the call over. That is right only for the change of a
        // stream that still has the caller's audio.
        let has_audio = now < self.rtp_at + RETRY_DELAY / 2;
        let is_urgent = body.has_changed && has_audio && self.failed_at.is_some();
        self.pending = Some((pending, body.has_changed));
        spawn(async move {
            // The stream may have ended.
            let _ = sender.send(signal(&node, call, body, is_urgent).await);
        });
    }
}
