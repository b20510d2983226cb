//! Signals a stream's changes to its call, and finds out when the call no longer uses the stream.
//!
//! The engine sends RTP only to the stream that the call uses. A stream that receives RTP thus
//! needs no other confirmation.

use callring_apps::media_commands::{LineId, StreamSignal};
use callring_proto::app::{SignalError, SignalRejection};
use callring_proto::base::ids::CallId;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::node::Node;
use crate::util::spawn;

/// The call is signalled after this many ms without a confirmation.
const CHECK_AFTER: u64 = 2_000;
/// The stream is dropped after this many ms without one.
const ABANDON_AFTER: u64 = 60_000;
const RETRY_DELAY: u64 = 250;

/// Why a host drops a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// The call has ended the stream.
    Ended,
    /// The stream may continue at another host.
    Superseded,
}

pub(super) async fn signal(
    node: &Node,
    call: CallId,
    signal: StreamSignal,
) -> Result<(), SignalError> {
    node.signal(call, serde_json::to_vec(&signal).unwrap_or_default())
        .await
}

pub(super) struct Reporter {
    node: Node,
    call: CallId,
    stream: (LineId, u64),
    /// Whether the status has changed since the last signal.
    pub(super) has_changed: bool,
    /// When RTP last arrived, or the call last accepted a signal.
    pub(super) confirmed_at: u64,
    not_before: u64,
    pending: Option<oneshot::Receiver<Result<(), SignalError>>>,
}

impl Reporter {
    pub(super) const fn new(node: Node, call: CallId, stream: (LineId, u64)) -> Self {
        Self {
            node,
            call,
            stream,
            has_changed: false,
            confirmed_at: 0,
            not_before: 0,
            pending: None,
        }
    }

    pub(super) fn on_tick(&mut self, now: u64) -> Result<(), Release> {
        let is_idle = now >= self.confirmed_at + CHECK_AFTER;
        let Some(pending) = &mut self.pending else {
            if (self.has_changed || is_idle) && now >= self.not_before {
                self.send();
            }
            return Ok(());
        };
        match pending.try_recv() {
            Err(TryRecvError::Empty) => return Ok(()),
            Ok(Ok(())) => self.confirmed_at = now,
            Ok(Err(SignalError::NoCall | SignalError::Ended)) if is_idle => {
                return Err(Release::Ended);
            }
            Ok(Err(SignalError::Refused(SignalRejection::Forbidden))) if is_idle => {
                return Err(Release::Superseded);
            }
            _ if now >= self.confirmed_at + ABANDON_AFTER => {
                tracing::warn!(key = %self.call, "dropping a stream that has no RTP and cannot reach its call");
                return Err(Release::Superseded);
            }
            _ => (self.has_changed, self.not_before) = (true, now + RETRY_DELAY),
        }
        self.pending = None;
        Ok(())
    }

    fn send(&mut self) {
        let (node, call, (sender, pending)) = (self.node.clone(), self.call, oneshot::channel());
        let body = StreamSignal {
            media_stream: self.stream,
            has_changed: std::mem::take(&mut self.has_changed),
        };
        self.pending = Some(pending);
        spawn(async move {
            let _ = sender.send(signal(&node, call, body).await); // The stream may have ended.
        });
    }
}
