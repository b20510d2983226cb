//! Congestion control for links: Cubic with a minimum window.
//!
//! Cubic treats every loss as congestion. With a few percent of random loss, its window shrinks to
//! a few packets, and records, responses and pings wait for seconds on an idle link. Signalling
//! needs a few hundred kilobytes per second. The minimum window lets a lossy link carry that, and
//! adds at most a short burst to a congested one.
//!
//! The window also grows slowly while nothing is acknowledged. With a full window, QUIC sends only
//! probes, whose interval doubles, so a link would stay idle for as long again after an outage.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};

/// The minimum window. At an RTT of 40 ms, it allows 3 MB/s.
const MIN_WINDOW_BYTES: u64 = 128 << 10;
/// The time without an acknowledgement after which the window grows, and its growth per second.
const OUTAGE_AFTER: Duration = Duration::from_millis(250);
const OUTAGE_BYTES_PER_SECOND: u64 = 64 << 10;

/// Creates a [`MinWindow`] controller for each link.
#[derive(Debug, Default)]
pub(super) struct MinWindowConfig(Arc<CubicConfig>);

impl ControllerFactory for MinWindowConfig {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(MinWindow {
            inner: self.0.clone().build(now, current_mtu),
            unacknowledged_since: None,
            in_flight: 0,
        })
    }
}

/// Wraps a congestion controller and enforces the minimum window.
struct MinWindow {
    inner: Box<dyn Controller>,
    /// Since when packets have been in flight without any acknowledgement.
    unacknowledged_since: Option<Instant>,
    /// The bytes in flight after the latest acknowledgement, which can exceed the window.
    in_flight: u64,
}

impl Controller for MinWindow {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.unacknowledged_since.get_or_insert(now);
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &quinn_proto::RttEstimator,
    ) {
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        // The first acknowledgement after an outage can be that of a packet from before it. The
        // window is then still full, and the RTT sample postpones the next probe by seconds. No
        // packet is sent, not even an ACK, unless the window keeps growing.
        self.unacknowledged_since = (in_flight > 0).then_some(now);
        self.in_flight = in_flight;
        self.inner
            .on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        self.inner
            .on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        let window = self.inner.window().max(MIN_WINDOW_BYTES);
        match self.unacknowledged_since.map(|since| since.elapsed()) {
            Some(outage) if outage >= OUTAGE_AFTER => {
                let millis = u64::try_from(outage.as_millis()).unwrap_or(u64::MAX);
                window.max(self.in_flight) + millis.saturating_mul(OUTAGE_BYTES_PER_SECOND) / 1_000
            }
            _ => window,
        }
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.inner.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            ..*self
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window().max(MIN_WINDOW_BYTES)
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_window_opens_during_an_outage() {
        let now = Instant::now();
        let began = now.checked_sub(Duration::from_secs(3)).unwrap();
        let mut link = Arc::new(MinWindowConfig::default()).build(began, 1_232);
        link.on_sent(began, MIN_WINDOW_BYTES, 1);
        assert!(link.window() >= MIN_WINDOW_BYTES + 3 * OUTAGE_BYTES_PER_SECOND);
        link.on_end_acks(now, 0, true, Some(1));
        assert_eq!(link.window(), MIN_WINDOW_BYTES);
    }

    #[test]
    fn window_that_is_still_full_after_an_ack_opens_without_a_packet() {
        let acked_at = Instant::now().checked_sub(OUTAGE_AFTER).unwrap();
        let mut link = Arc::new(MinWindowConfig::default()).build(acked_at, 1_232);
        link.on_end_acks(acked_at, 4 * MIN_WINDOW_BYTES, false, Some(1));
        assert!(link.window() > 4 * MIN_WINDOW_BYTES + 1_232);
    }

    #[test]
    fn losses_do_not_close_the_window() {
        let now = Instant::now();
        let mut link = Arc::new(MinWindowConfig::default()).build(now, 1_232);
        for n in 1..100 {
            let at = now + Duration::from_millis(100 * n);
            link.on_congestion_event(at, at, n % 10 == 0, 1_232);
            assert!(link.window() >= MIN_WINDOW_BYTES);
        }
        assert_eq!(link.clone_box().window(), MIN_WINDOW_BYTES);
    }
}
