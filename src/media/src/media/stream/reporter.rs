//! Sends the signals that a stream's [`StreamReporter`] requests to its call (SIP.md S12).
//!
//! The [`StreamReporter`] does no IO. It decides when to signal the call, and concludes from each
//! outcome whether the stream must be released. This file sends one signal at a time in the
//! background, so that the audio never waits. All times are in milliseconds on the stream's clock.

use std::sync::Arc;

use callring_apps::media_commands::{Release, StreamReport, StreamReporter};
use callring_proto::app::{SignalError, SignalRejection};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::host::HostedStream;
use crate::util::spawn;

/// The call probes its endpoint after each period of this many ms without RTP.
const RTP_TIMEOUT_MS: u64 = 30_000;
/// While signals fail, the engines are queried after each period of this many ms without RTP.
const ENGINE_CHECK_AFTER_MS: u64 = 2_000;

pub(super) struct Reporter {
    stream: Arc<HostedStream>,
    pub(super) state: StreamReporter,
    /// The outcome of the signal in progress.
    pending: Option<oneshot::Receiver<Result<(), SignalError>>>,
    /// When the call was last notified that no RTP arrives.
    rtp_timeout_at: u64,
    /// When the current period of `ENGINE_CHECK_AFTER_MS` began.
    unchecked_since: u64,
}

impl Reporter {
    pub(super) fn new(stream: Arc<HostedStream>, token: u64) -> Self {
        Self {
            state: StreamReporter::new(stream.new.call, (stream.new.line, token)),
            stream,
            unchecked_since: 0,
            pending: None,
            rtp_timeout_at: 0,
        }
    }

    /// Reports each period in which the endpoint has sent no RTP.
    pub(super) fn check_rtp(&mut self, report: &mut StreamReport, last_packet_at: u64, now: u64) {
        self.unchecked_since = self.unchecked_since.max(last_packet_at);
        if now >= last_packet_at.max(self.rtp_timeout_at) + RTP_TIMEOUT_MS {
            self.rtp_timeout_at = now;
            report.rtp_timeouts += 1;
            self.state.on_report();
        }
    }

    /// Handles the outcome of the last signal, or sends the next. An error means that the stream
    /// must be released.
    pub(super) fn on_tick(&mut self, now: u64) -> Result<(), Release> {
        let outcome = match self.pending.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Ok(outcome)) => outcome,
            Some(Err(TryRecvError::Closed)) => Err(SignalError::Mute),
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

    fn send(&mut self, body: Vec<u8>, now: u64) {
        let node = self.stream.node.clone();
        let call = self.stream.new.call;
        let (sender, pending) = oneshot::channel();
        self.pending = Some(pending);

        let mut check = None;
        if now >= self.unchecked_since + ENGINE_CHECK_AFTER_MS {
            self.unchecked_since = now;
            check = Some(self.stream.is_replaced());
        }

        spawn(async move {
            let mut outcome = node.signal(call, body).await;
            // The call would reject the token of a replaced stream, if the signal reached it.
            if let (Err(SignalError::NoOwner | SignalError::Mute), Some(check)) = (&outcome, check)
                && check.await
            {
                outcome = Err(SignalError::Refused(SignalRejection::Forbidden));
            }

            // The stream may have ended.
            let _ = sender.send(outcome);
        });
    }
}
