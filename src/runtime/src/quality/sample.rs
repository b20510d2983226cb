//! One reading of an endpoint's counters at a media engine, and the sums over several readings.

use std::time::{Duration, Instant};

use callring_proto::app::inactivity::MediaEndpoint;

/// A packet rate is measured over at least this time.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// No codec sends packets at a shorter interval. A larger step of the sequence number is no loss.
const PACKET_TIME_MIN: Duration = Duration::from_millis(10);

/// The counters of an endpoint's audio stream since its creation on one engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    pub endpoint: MediaEndpoint,
    /// Identifies the stream within its call. It changes whenever the counters start again.
    pub stream: String,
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

/// The progress of the RTP source with which an endpoint currently sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SequenceState {
    pub ssrc: u64,
    /// The latest sequence number.
    pub number: u16,
    pub packets: u64,
}

/// The means over an endpoint's RTCP receiver reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiverReports {
    /// The number of reports, which is not 0.
    pub count: u64,
    pub loss_percent: u64,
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

    pub(super) fn missing_percent(self) -> Option<f64> {
        let missing = self.expected.saturating_sub(self.arrived);
        (self.expected > 0).then(|| 100.0 * missing as f64 / self.expected as f64)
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
    /// The packets that the elapsed time implies. Silence suppression also lowers their arrivals.
    pub(super) by_time: Arrivals,
}

#[derive(Clone, Copy, Debug)]
struct Baseline {
    at: Instant,
    packets: u64,
    sequence: Option<SequenceState>,
}

impl Baseline {
    const fn of(sample: &Sample, at: Instant) -> Self {
        Self {
            at,
            packets: sample.packets_in,
            sequence: sample.sequence,
        }
    }
}

impl StreamTally {
    pub(super) fn new(sample: Sample, now: Instant) -> Self {
        Self {
            baseline: Baseline::of(&sample, now),
            latest: sample,
            by_sequence: Arrivals::default(),
            by_time: Arrivals::default(),
        }
    }

    pub(super) fn update(&mut self, mut sample: Sample, now: Instant) {
        // The responses to two queries may be processed in either order.
        if sample.packets_in < self.latest.packets_in {
            return;
        }

        let elapsed = now.saturating_duration_since(self.baseline.at);
        let has_started = self.baseline.packets > 0;
        if has_started && elapsed >= INTERVAL_MIN {
            self.count_by_sequence(&sample, elapsed);
            self.count_by_time(&sample, elapsed);
        }
        if !has_started || elapsed >= INTERVAL_MIN {
            self.baseline = Baseline::of(&sample, now);
        }

        sample.reports = sample.reports.or(self.latest.reports);
        self.latest = sample;
    }

    fn count_by_sequence(&mut self, sample: &Sample, elapsed: Duration) {
        let Some((before, after)) = self.baseline.sequence.zip(sample.sequence) else {
            return;
        };

        let expected = u64::from(after.number.wrapping_sub(before.number));
        let arrived = after.packets.saturating_sub(before.packets);
        let is_plausible = expected as f64 <= elapsed.div_duration_f64(PACKET_TIME_MIN) * 1.2;
        if before.ssrc == after.ssrc && is_plausible {
            self.by_sequence.add(Arrivals { expected, arrived });
        }
    }

    fn count_by_time(&mut self, sample: &Sample, elapsed: Duration) {
        let expected = elapsed.div_duration_f64(sample.packet_time).round() as u64;
        let arrived = sample.packets_in.saturating_sub(self.baseline.packets);
        // With fewer packets, the endpoint has paused, as on hold.
        if arrived >= expected / 2 {
            self.by_time.add(Arrivals { expected, arrived });
        }
    }
}
