//! Decides when the host of an audio stream signals its call, and when it drops the stream (SIP.md
//! S12).
//!
//! A stream's host need not be the call's owner. The host cannot rely on being notified when the
//! call ends, or when the call replaces the stream with one at another host. It therefore watches
//! for two kinds of evidence that the stream is still in use:
//!
//! - RTP arrives from the engine, which sends a leg's audio only to the current stream.
//! - The call accepts a *signal*, a message with the stream's token that is routed to the call's
//!   owner. The call rejects a token that it no longer uses.
//!
//! The host sends a signal when the stream's status changes, before it connects to a bot without
//! recent evidence, after 2 s without evidence, and otherwise every 10 s. The outcome of the signal
//! decides whether it keeps the stream.
//!
//! [`StreamReporter`] does no I/O. Its driver, the runtime or the simulator, sends what
//! [`StreamReporter::poll_signal`] returns, and passes the result to
//! [`StreamReporter::on_outcome`]. All times are in ms since the stream was opened.

use callring_app::{Signal, SignalError, SignalRejection};
use callring_base::ids::CallId;

use super::commands::{LineId, StreamPhase, StreamSignal};

/// A stream is *idle* after this long without RTP or an accepted signal.
const IDLE_AFTER_MS: u64 = 2_000;
/// After this long without either, any failed signal drops the stream.
const ABANDON_AFTER_MS: u64 = 60_000;
/// The interval between the signals of a stream that receives RTP.
const CHECK_INTERVAL_MS: u64 = 10_000;
/// The delay after a signal has failed.
const RETRY_DELAY_MS: u64 = 250;
/// A retry counts RTP as still arriving if the last packet is younger than this. It is shorter than
/// the retry delay, so that packet has arrived after the failure.
const RTP_ARRIVING_MS: u64 = RETRY_DELAY_MS / 2;
/// How long a change of status waits for the outcome of an earlier signal. That outcome never
/// arrives if the call's state is discarded at the end of a partition.
const OUTCOME_WAIT_MS: u64 = 1_000;
/// For how long RTP or an accepted signal shows that the call uses the stream.
const CONFIRMED_FOR_MS: u64 = 250;
/// After a gap of more than [`CONFIRMED_FOR_MS`], RTP is *steady* again once it has arrived for
/// this long. A host that resumes from a stall first reads old packets from its socket, and those
/// do not show that the engine still sends to it.
const STEADY_AFTER_MS: u64 = 100;

/// Why a host drops a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The call has ended the stream.
    Ended,
    /// The stream may continue at another host.
    Superseded,
}

/// Encodes the body of a signal. Unless it `is_urgent`, the body has a prefix that makes a member
/// without a majority fail the signal instead of sending it.
#[must_use]
pub fn signal_body(signal: StreamSignal, is_urgent: bool) -> Vec<u8> {
    let prefix = if is_urgent {
        &[]
    } else {
        Signal::WITH_MAJORITY
    };
    let json = serde_json::to_vec(&signal).expect("all keys are strings");
    [prefix, &json].concat()
}

/// A signal whose outcome is not known yet.
#[derive(Clone, Copy, Debug)]
struct PendingSignal {
    sent_at: u64,
    /// Whether it has `has_changed` set, which must then be repeated if it fails.
    reports_change: bool,
}

/// The signalling state of one stream at its host.
#[derive(Debug)]
pub struct StreamReporter {
    call: CallId,
    /// The ID of the stream in its call, and the token that identifies it at this host.
    stream: (LineId, u64),
    /// Whether the status has changed since the last signal.
    has_changed: bool,
    /// When RTP last arrived.
    rtp_at: u64,
    /// The time from which RTP counts as evidence again, after a gap.
    steady_from: u64,
    /// Whether [`Self::may_start`] has last returned false, so that a signal is needed at once.
    needs_confirmation: bool,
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
            needs_confirmation: false,
            accepted_at: 0,
            used_at: 0,
            failed_at: None,
            pending: None,
        }
    }

    /// Notes that the stream has entered `phase`. The call is signalled for every phase except
    /// `Connecting`.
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

    /// Returns whether a connection to a bot may start, which needs recent evidence that the call
    /// uses this stream. Without that, a signal becomes due, and the caller should try again later.
    ///
    /// A bot may close a call's older connection when a new one arrives. A replaced stream that
    /// connected would thereby end the stream that the call does use.
    pub fn may_start(&mut self, now: u64) -> bool {
        let is_rtp_steady = self.rtp_at >= self.steady_from;
        let is_rtp_recent = now <= self.rtp_at + CONFIRMED_FOR_MS;
        let was_just_accepted = now <= self.accepted_at + CONFIRMED_FOR_MS;

        let is_confirmed = (is_rtp_steady && is_rtp_recent) || was_just_accepted;
        self.needs_confirmation = !is_confirmed;
        is_confirmed
    }

    /// Returns the time since the last RTP packet, steady or not, or accepted signal.
    fn idle_for(&self, now: u64) -> u64 {
        now - self.rtp_at.max(self.accepted_at)
    }

    /// Returns whether there is a reason to signal the call.
    fn needs_signal(&self, now: u64) -> bool {
        let is_idle = self.idle_for(now) >= IDLE_AFTER_MS;
        let is_check_due = now >= self.accepted_at + CHECK_INTERVAL_MS;
        self.has_changed || self.needs_confirmation || is_idle || is_check_due
    }

    /// Returns whether an earlier signal delays the next, because it has just failed or has no
    /// outcome yet.
    fn must_wait(&self, now: u64) -> bool {
        if let Some(failed_at) = self.failed_at
            && now < failed_at + RETRY_DELAY_MS
        {
            return true;
        }

        match self.pending {
            None => false,
            // Only a change of status may overtake a signal in progress.
            Some(pending) if self.has_changed => now < pending.sent_at + OUTCOME_WAIT_MS,
            Some(_) => true,
        }
    }

    /// Returns the body of a signal to send, if one is due. The driver passes its outcome to
    /// [`Self::on_outcome`], and discards the outcome of any earlier signal.
    pub fn poll_signal(&mut self, now: u64) -> Option<Vec<u8>> {
        if !self.needs_signal(now) || self.must_wait(now) {
            return None;
        }

        let reports_change = std::mem::take(&mut self.has_changed);
        self.pending = Some(PendingSignal {
            sent_at: now,
            reports_change,
        });

        // A signal from the minority side of a partition can make that side take the call over.
        // That is justified only if the call must learn of a change, the previous signal has
        // failed, and the leg's audio still arrives here.
        let is_rtp_arriving = now < self.rtp_at + RTP_ARRIVING_MS;
        let is_urgent = reports_change && self.failed_at.is_some() && is_rtp_arriving;

        let signal = StreamSignal {
            media_stream: self.stream,
            has_changed: reports_change,
        };
        Some(signal_body(signal, is_urgent))
    }

    /// Handles the outcome of the signal in progress.
    ///
    /// # Errors
    /// If the host must drop the stream. That is so at once if the call has ended. If the call is
    /// not found or rejects the token, the stream must also be idle. After any other failure, it
    /// must have had no evidence for a minute.
    pub fn on_outcome(
        &mut self,
        outcome: &Result<(), SignalError>,
        now: u64,
    ) -> Result<(), Release> {
        let pending = self.pending.take();
        let idle_for = self.idle_for(now);
        let is_idle = idle_for >= IDLE_AFTER_MS;

        match outcome {
            Ok(()) => {
                self.accepted_at = now;
                self.failed_at = None;
                // The outcome may have waited during a stall of the host, so it shows only that the
                // stream was in use when the signal was sent.
                if let Some(pending) = pending {
                    self.used_at = self.used_at.max(pending.sent_at);
                }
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
                // The call has not learnt of the change, so the next signal must report it again.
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
