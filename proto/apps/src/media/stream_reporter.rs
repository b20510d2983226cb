//! Decides when the host of a stream signals its call, and when it drops the stream (SIP.md S12).
//! The runtime and the simulator both drive it. Times are in ms since the stream was opened.
//!
//! The host, the member that has a stream's sockets, may outlive the call, or be replaced without
//! noticing. It has two kinds of evidence that the call still uses the stream: RTP from the engine,
//! and a signal that the call accepts. It signals when the status changes, when RTP stops, and
//! periodically. It drops the stream when it is idle and the call has ended or rejects the signal.

use callring_app::{Signal, SignalError, SignalRejection};
use callring_base::ids::CallId;

use super::commands::{LineId, StreamPhase, StreamSignal};

/// The call is signalled after this many ms without RTP or an accepted signal.
const CHECK_AFTER_MS: u64 = 2_000;
/// The stream is dropped after this many ms without either.
const ABANDON_AFTER_MS: u64 = 60_000;
/// The interval between the signals of a stream that receives RTP.
const CHECK_INTERVAL_MS: u64 = 10_000;
/// The delay after a signal has failed.
const RETRY_DELAY_MS: u64 = 250;
/// How long a change of status waits for the outcome of an earlier signal. That outcome never
/// arrives if the call's state is discarded at the end of a partition.
const OUTCOME_WAIT_MS: u64 = 1_000;
/// For how long RTP or an accepted signal shows that the call uses the stream.
const CONFIRMED_FOR_MS: u64 = 250;
/// After a longer gap, RTP counts once it has arrived for this long. A host that resumes from a
/// stall first reads the packets from before the stall.
const STEADY_AFTER_MS: u64 = 100;

/// Why a host drops a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The call has ended the stream.
    Ended,
    /// The stream may continue at another host.
    Superseded,
}

/// Returns the body of a signal. Unless it `is_urgent`, it fails at a member without a majority.
#[must_use]
pub fn signal_body(signal: StreamSignal, is_urgent: bool) -> Vec<u8> {
    let prefix = if is_urgent {
        &[]
    } else {
        Signal::WITH_MAJORITY
    };
    [prefix, &serde_json::to_vec(&signal).unwrap_or_default()].concat()
}

/// A signal whose outcome is not known yet.
#[derive(Clone, Copy, Debug)]
struct PendingSignal {
    sent_at: u64,
    reports_change: bool,
}

/// The signalling state of one stream at its host.
#[derive(Debug)]
pub struct StreamReporter {
    call: CallId,
    /// The stream's line and token.
    stream: (LineId, u64),
    /// Whether the status has changed since the last signal.
    has_changed: bool,
    /// When RTP last arrived.
    rtp_at: u64,
    /// The time from which RTP counts as evidence again, after a gap.
    steady_from: u64,
    /// Whether a connection to a bot waits for an accepted signal.
    is_unconfirmed: bool,
    /// When the call last accepted a signal.
    accepted_at: u64,
    /// The latest time at which the call is known to have used the stream.
    used_at: u64,
    /// When the last signal failed, unless one has been accepted since.
    failed_at: Option<u64>,
    /// The signal in progress.
    pending: Option<PendingSignal>,
}

impl StreamReporter {
    /// Creates the state of the stream with this line and token.
    #[must_use]
    pub const fn new(call: CallId, stream: (LineId, u64)) -> Self {
        Self {
            call,
            stream,
            has_changed: false,
            rtp_at: 0,
            steady_from: 0,
            is_unconfirmed: false,
            accepted_at: 0,
            used_at: 0,
            failed_at: None,
            pending: None,
        }
    }

    /// Notes that the stream has entered `phase`.
    pub fn on_phase(&mut self, phase: &StreamPhase) {
        self.has_changed |= *phase != StreamPhase::Connecting;
    }

    /// Notes that the stream's [`StreamReport`](super::commands::StreamReport) has changed.
    pub const fn on_report(&mut self) {
        self.has_changed = true;
    }

    /// Notes an RTP packet from the engine.
    pub const fn on_rtp(&mut self, now: u64) {
        if now > self.rtp_at + CONFIRMED_FOR_MS {
            self.steady_from = now + STEADY_AFTER_MS;
        }

        self.rtp_at = now;
        if now >= self.steady_from {
            self.used_at = now;
        }
    }

    /// Returns the time since the stream was opened, had steady RTP or sent an accepted signal.
    #[must_use]
    pub const fn unused_for(&self, now: u64) -> u64 {
        now.saturating_sub(self.used_at)
    }

    /// Returns whether a connection to a bot may start. If not, the call is signalled. A bot may
    /// close a call's older connection, so a replaced stream that started one would end the call.
    pub fn may_start(&mut self, now: u64) -> bool {
        let has_rtp = self.rtp_at >= self.steady_from && now <= self.rtp_at + CONFIRMED_FOR_MS;
        self.is_unconfirmed = !has_rtp && now > self.accepted_at + CONFIRMED_FOR_MS;
        !self.is_unconfirmed
    }

    /// Returns the time since the last RTP packet or accepted signal.
    fn idle_for(&self, now: u64) -> u64 {
        now - self.rtp_at.max(self.accepted_at)
    }

    /// Returns the body of the signal that is due. Its outcome goes to [`Self::on_outcome`], in
    /// place of that of a signal in progress.
    pub fn poll_signal(&mut self, now: u64) -> Option<Vec<u8>> {
        let is_due = self.has_changed
            || self.is_unconfirmed
            || self.idle_for(now) >= CHECK_AFTER_MS
            || now >= self.accepted_at + CHECK_INTERVAL_MS;
        let may_retry = self
            .failed_at
            .is_none_or(|failed_at| now >= failed_at + RETRY_DELAY_MS);
        let awaits_outcome = self
            .pending
            .is_some_and(|pending| !self.has_changed || now < pending.sent_at + OUTCOME_WAIT_MS);
        if !is_due || !may_retry || awaits_outcome {
            return None;
        }

        let signal = StreamSignal {
            media_stream: self.stream,
            has_changed: std::mem::take(&mut self.has_changed),
        };

        // A signal can make a minority take the call over. That is right only for the change of a
        // stream that still has the caller's audio.
        let has_audio = now < self.rtp_at + RETRY_DELAY_MS / 2;
        let is_urgent = signal.has_changed && has_audio && self.failed_at.is_some();

        self.pending = Some(PendingSignal {
            sent_at: now,
            reports_change: signal.has_changed,
        });
        Some(signal_body(signal, is_urgent))
    }

    /// Handles the outcome of the signal in progress.
    ///
    /// # Errors
    /// If the host must drop the stream.
    pub fn on_outcome(
        &mut self,
        outcome: &Result<(), SignalError>,
        now: u64,
    ) -> Result<(), Release> {
        let pending = self.pending.take();
        let idle_for = self.idle_for(now);
        let is_idle = idle_for >= CHECK_AFTER_MS;

        match outcome {
            Ok(()) => {
                self.accepted_at = now;
                self.failed_at = None;
                // The outcome may have waited during a stall of the host.
                self.used_at = self
                    .used_at
                    .max(pending.map_or(0, |pending| pending.sent_at));
            }
            Err(SignalError::Ended) => return Err(Release::Ended),
            Err(SignalError::NoCall) if is_idle => return Err(Release::Ended),
            Err(SignalError::Refused(SignalRejection::Forbidden)) if is_idle => {
                return Err(Release::Superseded);
            }
            Err(_) if idle_for >= ABANDON_AFTER_MS => {
                tracing::warn!(key = %self.call, "dropping a stream that has no RTP and cannot reach its call");
                return Err(Release::Superseded);
            }
            Err(_) => {
                self.has_changed |= pending.is_some_and(|pending| pending.reports_change);
                self.failed_at = Some(now);
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a stream that has received RTP for its first second.
    fn streaming() -> StreamReporter {
        let mut reporter = StreamReporter::new(CallId::from_bytes([1; 16]), (1, 7));
        assert!(reporter.may_start(0));
        (0..=50).for_each(|packet| reporter.on_rtp(packet * 20));
        assert!(reporter.may_start(1_010));
        reporter
    }

    #[test]
    fn replaced_stream_starts_no_connection() {
        let mut reporter = streaming();
        // These packets have waited in the socket during a stall.
        (0..10).for_each(|_| reporter.on_rtp(5_000));
        assert!(!reporter.may_start(5_001));
        assert!(reporter.poll_signal(5_001).is_some());
        let forbidden = Err(SignalError::Refused(SignalRejection::Forbidden));
        assert_eq!(reporter.on_outcome(&forbidden, 5_020), Ok(()));
        assert!(!reporter.may_start(5_020));
        assert!(reporter.poll_signal(7_000).is_some());
        let release = reporter.on_outcome(&forbidden, 7_020);
        assert_eq!(release, Err(Release::Superseded));
    }

    #[test]
    fn what_has_waited_during_a_stall_is_no_recent_use() {
        let mut reporter = streaming();
        assert_eq!(reporter.unused_for(1_010), 10);
        assert!(reporter.poll_signal(3_000).is_some());

        reporter.on_rtp(9_000);
        assert_eq!(reporter.on_outcome(&Ok(()), 9_000), Ok(()));
        assert_eq!(reporter.unused_for(9_000), 6_000);
    }

    #[test]
    fn change_overtakes_a_signal_without_an_outcome() {
        let mut reporter = streaming();
        reporter.on_report();
        assert!(reporter.poll_signal(1_000).is_some());
        assert_eq!(reporter.poll_signal(4_000), None);
        reporter.on_report();
        assert!(reporter.poll_signal(4_000).is_some());
        reporter.on_report();
        assert_eq!(reporter.poll_signal(4_500), None);
    }

    #[test]
    fn connection_starts_once_rtp_has_resumed() {
        let mut reporter = streaming();
        (0..=5).for_each(|packet| reporter.on_rtp(5_000 + packet * 20));
        assert!(reporter.may_start(5_100));
    }

    #[test]
    fn connection_of_a_silent_leg_starts_once_the_call_accepts_a_signal() {
        let mut reporter = streaming();
        assert!(!reporter.may_start(1_500));
        assert!(reporter.poll_signal(1_500).is_some());
        assert_eq!(reporter.on_outcome(&Ok(()), 1_520), Ok(()));
        assert!(reporter.may_start(1_520));
        assert_eq!(reporter.poll_signal(1_540), None);
    }
}
