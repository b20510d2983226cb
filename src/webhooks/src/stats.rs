//! The delivery counters and gauges of one application on this member.

use std::collections::BTreeMap;
use std::time::Duration;

use callring_apps::remote::task_payloads::DeliveryOutcome;

use crate::health::{AttemptOutcome, FailureKind};

#[derive(Clone, Debug, Default)]
pub struct DeliveryCounters {
    /// The attempts, by outcome.
    pub tries: BTreeMap<&'static str, u64>,
    /// The results of the tasks that deliver events, by outcome. One task can make several
    /// attempts.
    pub events: BTreeMap<&'static str, u64>,
    /// The total duration of the successful attempts.
    pub(crate) response_time: Duration,
    pub speech: SpeechCounters,
}

/// The requests to the recogniser by outcome, and their total duration.
#[derive(Clone, Debug, Default)]
pub struct SpeechCounters {
    pub text: u64,
    pub(crate) blank: u64,
    pub failed: u64,
    pub time: Duration,
}

/// The WebSocket connections of audio streams to their bots, by cause.
#[derive(Clone, Debug, Default)]
pub struct ConnectionCounters {
    /// The first connections of streams.
    pub new: u64,
    /// The connections that were made after a bot's connection was lost.
    pub bot_lost: u64,
    /// The connections that were made after the member that hosted the stream was lost.
    pub node_lost: u64,
}

/// The metrics of one application's streams at this member.
#[derive(Clone, Debug, Default)]
pub struct StreamCounters {
    pub open: usize,
    pub connections: ConnectionCounters,
    pub failed: usize,
    /// The messages from bots that were invalid or exceeded the queue.
    pub ignored: usize,
    pub rooms: usize,
    /// The participants of rooms. Each also counts as an `open` stream.
    pub participants: usize,
    pub rejected_participants: usize,
}

/// The counters together with the current gauges.
#[derive(Clone, Debug, Default)]
pub struct AppStats {
    pub app: &'static str,
    pub counters: DeliveryCounters,
    pub(crate) in_flight: usize,
    pub waiting: usize,
    pub urls_down: usize,
    pub streams: StreamCounters,
    pub(crate) workers: usize,
    pub(crate) wrong_pins: usize,
    pub(crate) pin_refusals: usize,
}

impl DeliveryCounters {
    pub(crate) fn record_attempt(&mut self, attempt: &AttemptOutcome, duration: Duration) {
        let outcome = match attempt {
            AttemptOutcome::Answered(_) => {
                self.response_time += duration;
                "answered"
            }
            AttemptOutcome::PermanentFailure(_) => "bug",
            AttemptOutcome::Failed(FailureKind::NotRunning | FailureKind::Unavailable, _) => "away",
            AttemptOutcome::Failed(
                FailureKind::ConnectionBroken | FailureKind::ErrorResponse,
                _,
            ) => "failed",
            AttemptOutcome::Failed(FailureKind::Misdirected, _) => "misdirected",
            AttemptOutcome::Failed(FailureKind::Timeout, _) => "late",
        };
        *self.tries.entry(outcome).or_default() += 1;
    }

    pub(crate) fn record_outcome(&mut self, verdict: &DeliveryOutcome) {
        let outcome = match verdict {
            DeliveryOutcome::Answered(_) => "answered",
            DeliveryOutcome::Bug(_) => "bug",
            DeliveryOutcome::Later(_) => "postponed",
            DeliveryOutcome::Overloaded => "overloaded",
        };
        *self.events.entry(outcome).or_default() += 1;
    }
}
