//! Sends the signals by which a stream's host keeps in touch with the stream's call (SIP.md S12).
//!
//! A signal makes the call fetch a changed status. Its outcome also shows the host whether the call
//! still uses the stream. If not, the host *releases* (drops) the stream.
//!
//! [`StreamReporter`] decides when to signal and when to release, and does no IO. [`Reporter`]
//! sends its signals in the background, so that the audio never waits. A host that can reach no
//! owner asks the media engines instead: if they no longer send to the stream, the signal counts as
//! rejected.
//!
//! All times are in milliseconds on the stream's clock.

use std::sync::Arc;

use callring_apps::media_commands::{Release, StreamReport, StreamReporter};
use callring_proto::app::{SignalError, SignalRejection};
use callring_runtime::util::spawn;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::host::HostedStream;

/// The period without RTP, in ms, that counts towards [`StreamReport::rtp_timeouts`].
const RTP_TIMEOUT_MS: u64 = 30_000;
/// While signals fail, the engines are queried after each period of this many ms without RTP.
const ENGINE_CHECK_AFTER_MS: u64 = 2_000;

/// Connects the [`StreamReporter`] of one stream to the node.
pub(crate) struct Reporter {
    stream: Arc<HostedStream>,
    /// Decides on the signals. The stream's task notes RTP and changes of status in it.
    pub(crate) state: StreamReporter,
    /// Receives the outcome of the latest signal.
    pending: Option<oneshot::Receiver<Result<(), SignalError>>>,
    /// When the last RTP timeout was counted.
    rtp_timeout_at: u64,
    /// The time of the last RTP packet, or of the last signal with an engine check if that is
    /// later.
    unchecked_since: u64,
}

impl Reporter {
    /// Creates a reporter whose signals name the stream by `token`.
    pub(crate) fn new(stream: Arc<HostedStream>, token: u64) -> Self {
        Self {
            state: StreamReporter::new(stream.params.call, (stream.params.line, token)),
            stream,
            unchecked_since: 0,
            pending: None,
            rtp_timeout_at: 0,
        }
    }

    /// Counts a timeout in `report` after each [`RTP_TIMEOUT_MS`] without RTP, and makes a signal
    /// due.
    pub(crate) fn check_rtp(&mut self, report: &mut StreamReport, last_packet_at: u64, now: u64) {
        self.unchecked_since = self.unchecked_since.max(last_packet_at);

        let period_start = last_packet_at.max(self.rtp_timeout_at);
        if now >= period_start + RTP_TIMEOUT_MS {
            self.rtp_timeout_at = now;
            report.rtp_timeouts += 1;
            self.state.on_report();
        }
    }

    /// Handles the outcome of the last signal, or sends the next. An error means that the stream
    /// must be released.
    pub(crate) fn on_tick(&mut self, now: u64) -> Result<(), Release> {
        let outcome = match self.pending.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Ok(outcome)) => outcome,
            // The task has ended without an outcome, which counts as a node that does not respond.
            Some(Err(TryRecvError::Closed)) => Err(SignalError::Unresponsive),
            Some(Err(TryRecvError::Empty)) | None => {
                if let Some(body) = self.state.poll_signal(now) {
                    self.send(body, now);
                }
                return Ok(());
            }
        };

        self.pending = None;
        self.state.on_outcome(&outcome, now)
    }

    /// Sends a signal in the background. The outcome of an earlier one is no longer awaited.
    fn send(&mut self, body: Vec<u8>, now: u64) {
        let node = self.stream.node.clone();
        let call = self.stream.params.call;
        let (sender, pending) = oneshot::channel();
        self.pending = Some(pending);

        // The check is a future, which queries the engines only if it is awaited below.
        let mut replacement_check = None;
        if now >= self.unchecked_since + ENGINE_CHECK_AFTER_MS {
            self.unchecked_since = now;
            replacement_check = Some(self.stream.is_replaced());
        }

        spawn(async move {
            let mut outcome = node.signal(call, body).await;

            // During a partition, the call may have replaced this stream with one at another host.
            // If the signal could reach the call, the call would reject this stream's token.
            let is_unreachable = matches!(
                outcome,
                Err(SignalError::NoOwner | SignalError::Unresponsive)
            );
            if is_unreachable
                && let Some(is_replaced) = replacement_check
                && is_replaced.await
            {
                outcome = Err(SignalError::Refused(SignalRejection::Forbidden));
            }

            // The stream may have ended.
            let _ = sender.send(outcome);
        });
    }
}
