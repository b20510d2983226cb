//! One reading of an endpoint's counters at a media engine, and the sums over several readings.

use std::time::{Duration, Instant};

use callring_proto::app::inactivity::MediaEndpoint;

/// No codec sends packets at a shorter interval. A larger step of the sequence number is no loss.
const PACKET_TIME_MIN: Duration = Duration::from_millis(10);

/// The counters of an endpoint's audio stream since its creation on one engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    pub endpoint: MediaEndpoint,
    /// Identifies the stream within its call. It changes whenever the counters start again.
    pub stream: String,
    /// The time from the stream's creation to its latest packet.
    pub age: Duration,
    /// How long the call has had packets since the endpoint's latest RTP or RTCP packet.
    pub silence: Duration,
    pub codec: Option<String>,
    /// The audio in one packet.
    pub packet_time: Duration,
    /// Whether the SDP lets the endpoint both send and receive.
    pub is_two_way: bool,
    /// The RTP packets from the endpoint.
    pub packets_in: u64,
    /// The RTP packets to the endpoint. rtpengine 10 does not report them.
    pub packets_out: Option<u64>,
    /// rtpengine 10 does not report this either.
    pub sequence: Option<SequenceState>,
    pub reports: Option<ReceiverReports>,
}

impl Sample {
    /// Returns the duration of the audio that has arrived from the endpoint.
    pub(super) fn audio_time(&self) -> Duration {
        self.packet_time.mul_f64(self.packets_in as f64)
    }

    fn packets_within(&self, time: Duration) -> u64 {
        time.div_duration_f64(self.packet_time).round() as u64
    }
}

/// The progress of the RTP source with which an endpoint currently sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SequenceState {
    pub ssrc: u64,
    /// The latest sequence number.
    pub number: u16,
    pub packets: u64,
}

/// The summary of an endpoint's RTCP receiver reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiverReports {
    /// The number of reports in the means, which is not 0.
    pub count: u64,
    /// The mean, which is inexact for a burst of loss.
    pub loss_percent: u64,
    /// The lost packets in the latest report. The engine adds those that it has missed from the
    /// endpoint since then.
    pub cumulative_loss: u64,
    /// The age of the latest report.
    pub lag: Duration,
    pub jitter_ms: u64,
    /// Between the engine and the endpoint.
    pub round_trip_us: Option<u64>,
}

/// How many of the expected packets have arrived.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Arrivals {
    pub(super) expected: u64,
    pub(super) arrived: u64,
}

impl Arrivals {
    pub(super) const fn add(&mut self, other: Self) {
        self.expected += other.expected;
        self.arrived += other.arrived;
    }

    pub(super) const fn missing(self) -> u64 {
        self.expected.saturating_sub(self.arrived)
    }

    pub(super) fn missing_percent(self) -> Option<f64> {
        (self.expected > 0).then(|| 100.0 * self.missing() as f64 / self.expected as f64)
    }
}

/// What is known of one stream.
#[derive(Debug)]
pub(super) struct StreamTally {
    pub(super) latest: Sample,
    /// The start of the interval that is being measured.
    baseline: Baseline,
    /// The packets that the sequence numbers imply.
    pub(super) by_sequence: Arrivals,
    /// The packets that the elapsed time implies, in the intervals without sequence numbers.
    /// Silence suppression also lowers their arrivals.
    pub(super) by_time: Arrivals,
}

#[derive(Clone, Copy, Debug)]
struct Baseline {
    at: Instant,
    packets: u64,
    sequence: Option<SequenceState>,
    is_two_way: bool,
    /// The time before `at` in which the stream may have had no packet.
    pause: Duration,
}

impl Baseline {
    const fn of(sample: &Sample, at: Instant) -> Self {
        Self {
            at,
            packets: sample.packets_in,
            sequence: sample.sequence,
            is_two_way: sample.is_two_way,
            pause: Duration::ZERO,
        }
    }
}

impl StreamTally {
    /// Creates the tally of a stream whose first sample follows.
    pub(super) fn new(sample: &Sample, now: Instant) -> Self {
        let empty = Sample {
            packets_in: 0,
            ..sample.clone()
        };
        Self {
            baseline: Baseline::of(&empty, now),
            latest: empty,
            by_sequence: Arrivals::default(),
            by_time: Arrivals::default(),
        }
    }

    /// Returns whether a sample has had packets.
    pub(super) const fn has_started(&self) -> bool {
        self.baseline.packets > 0
    }

    /// Adds a sample. `first_audio` is the most audio of any stream of the call that has its first
    /// packets in this query. It shows how much such a stream should have had.
    pub(super) fn update(&mut self, mut sample: Sample, first_audio: Duration, now: Instant) {
        // The responses to two queries may be processed in either order.
        if sample.packets_in < self.latest.packets_in {
            return;
        }

        let elapsed = now.saturating_duration_since(self.baseline.at);
        if !self.has_started() {
            if sample.packets_in > 0 {
                self.count_by_time(&sample, first_audio.min(sample.age));
            }
            self.baseline = Baseline::of(&sample, now);
        } else {
            match self.arrivals_by_sequence(&sample, elapsed) {
                Some(arrivals) => self.by_sequence.add(arrivals),
                None => self.count_by_time(&sample, elapsed),
            }

            let is_paused = sample.packets_in == self.baseline.packets;
            let earlier_pause = is_paused.then_some(self.baseline.pause);
            self.baseline = Baseline {
                pause: earlier_pause.unwrap_or_default() + elapsed,
                ..Baseline::of(&sample, now)
            };
        }

        sample.reports = sample.reports.or(self.latest.reports);
        self.latest = sample;
    }

    fn arrivals_by_sequence(&self, sample: &Sample, elapsed: Duration) -> Option<Arrivals> {
        let (before, after) = self.baseline.sequence.zip(sample.sequence)?;
        let expected = u64::from(after.number.wrapping_sub(before.number));
        let arrived = after.packets.saturating_sub(before.packets);

        // The step also includes an outage that began in an earlier interval.
        let time = elapsed + self.baseline.pause;
        let is_plausible = expected as f64 <= time.div_duration_f64(PACKET_TIME_MIN) * 1.2;
        (before.ssrc == after.ssrc && is_plausible).then_some(Arrivals { expected, arrived })
    }

    fn count_by_time(&mut self, sample: &Sample, time: Duration) {
        if self.baseline.is_two_way && sample.is_two_way {
            self.by_time.add(Arrivals {
                expected: sample.packets_within(time),
                arrived: sample.packets_in.saturating_sub(self.baseline.packets),
            });
        }
    }

    /// Returns what the endpoint has reported of the audio for it, and the packets that were due
    /// since its latest report. Its own stream is the measure of the elapsed time.
    pub(super) fn reported(&self) -> Option<(Arrivals, u64)> {
        let reports = self.latest.reports?;
        let own_missing = self.by_sequence.missing() + self.by_time.missing();
        let due = self.latest.packets_in + own_missing;
        let unreported = self.latest.packets_within(reports.lag).min(due / 2);
        let expected = due - unreported;

        let by_mean = expected * reports.loss_percent / 100;
        let at_least = reports.cumulative_loss.saturating_sub(own_missing);
        // For a transcoded stream, the engine counts only the endpoint's own missing packets.
        let lost = match at_least {
            0 => by_mean,
            _ => by_mean.clamp(at_least, reports.cumulative_loss),
        };
        let arrived = expected.saturating_sub(lost);
        Some((Arrivals { expected, arrived }, unreported))
    }
}
