//! Sends the signals that a stream's [`StreamReporter`] requests to its call (SIP.md S12).

use callring_apps::media_commands::{LineId, Release, StreamReport, StreamReporter};
use callring_proto::app::SignalError;
use callring_proto::base::ids::CallId;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::node::Node;
use crate::util::spawn;

/// The call probes its endpoint after each period of this many ms without RTP.
const RTP_TIMEOUT: u64 = 30_000;

pub(super) struct Reporter {
    node: Node,
    call: CallId,
    pub(super) state: StreamReporter,
    /// The outcome of the signal in progress.
    pending: Option<oneshot::Receiver<Result<(), SignalError>>>,
    /// When the call was last notified that no RTP arrives.
    rtp_timeout_at: u64,
}

impl Reporter {
    pub(super) const fn new(node: Node, call: CallId, stream: (LineId, u64)) -> Self {
        Self {
            node,
            call,
            state: StreamReporter::new(call, stream),
            pending: None,
            rtp_timeout_at: 0,
        }
    }

    /// Reports each period in which the endpoint has sent no RTP.
    pub(super) fn check_rtp(&mut self, report: &mut StreamReport, last_packet_at: u64, now: u64) {
        if now >= last_packet_at.max(self.rtp_timeout_at) + RTP_TIMEOUT {
            self.rtp_timeout_at = now;
            report.rtp_timeouts += 1;
            self.state.on_report();
        }
    }

    pub(super) fn on_tick(&mut self, now: u64) -> Result<(), Release> {
        let outcome = match self.pending.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Ok(outcome)) => outcome,
            Some(Err(TryRecvError::Closed)) => Err(SignalError::Mute),
            Some(Err(TryRecvError::Empty)) | None => {
                if let Some(body) = self.state.poll_signal(now) {
                    self.send(body);
                }
                return Ok(());
            }
        };
        self.pending = None;
        self.state.on_outcome(&outcome, now)
    }

    fn send(&mut self, body: Vec<u8>) {
        let (node, call, (sender, pending)) = (self.node.clone(), self.call, oneshot::channel());
        self.pending = Some(pending);
        spawn(async move {
            // The stream may have ended.
            let _ = sender.send(node.signal(call, body).await);
        });
    }
}
