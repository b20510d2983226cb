//! Measures the recent packet loss of a link from QUIC's counters, and decides whether it is heavy.
//!
//! The loss is the share of lost packets in a sliding window of samples. Two thresholds give the
//! result hysteresis.

use std::collections::VecDeque;

/// The number of samples in the window. One is taken per second.
const SAMPLES: usize = 20;
/// Loss becomes heavy at this many packets per million.
const HEAVY_PPM: u64 = 100_000;
/// Loss stays heavy until it is below this, so that the verdict does not flap.
const LIGHT_PPM: u64 = 50_000;
/// Fewer lost packets can be chance on a link that sends little.
const LOST_MIN: u64 = 12;

/// The loss on the link to one member. Members exchange it as JSON.
#[cfg(feature = "server")]
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LinkLoss {
    /// The name of the member to which the packets were sent.
    pub member: String,
    /// Lost packets per million.
    pub ppm: u64,
    /// Whether the loss is high enough to report as a problem.
    pub is_heavy: bool,
}

/// Numbers of packets.
#[derive(Clone, Copy, Debug, Default)]
struct Packets {
    sent: u64,
    lost: u64,
}

/// The latest samples of one connection.
#[derive(Debug, Default)]
pub(super) struct LossWindow {
    /// The connection's counters at the latest sample.
    total: Packets,
    samples: VecDeque<Packets>,
    /// The loss in the window, in packets per million.
    ppm: u64,
    is_heavy: bool,
}

impl LossWindow {
    /// Adds a sample, given the connection's counters.
    pub(super) fn sample(&mut self, sent: u64, lost: u64) {
        let before = std::mem::replace(&mut self.total, Packets { sent, lost });
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Packets {
            sent: sent.saturating_sub(before.sent),
            lost: lost.saturating_sub(before.lost),
        });

        // QUIC declares all packets of an outage lost at its end. One outage is not a lossy link,
        // so the worst sample is left out.
        let samples = || self.samples.iter();
        let worst = samples()
            .max_by_key(|sample| sample.lost)
            .copied()
            .unwrap_or_default();
        let sent = samples().map(|sample| sample.sent).sum::<u64>() - worst.sent;
        let lost = samples().map(|sample| sample.lost).sum::<u64>() - worst.lost;

        self.ppm = lost.min(sent).saturating_mul(1_000_000) / sent.max(1);
        self.is_heavy = match self.is_heavy {
            true => self.ppm >= LIGHT_PPM,
            false => self.ppm >= HEAVY_PPM && lost >= LOST_MIN,
        };
    }

    #[cfg(feature = "server")]
    pub(super) fn report(&self, member: &str) -> LinkLoss {
        LinkLoss {
            member: member.to_owned(),
            ppm: self.ppm,
            is_heavy: self.is_heavy,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds `count` equal samples, and returns the verdict after each.
    fn run(window: &mut LossWindow, count: usize, sent: u64, lost: u64) -> Vec<bool> {
        let sample = |_| {
            window.sample(window.total.sent + sent, window.total.lost + lost);
            window.is_heavy
        };
        (0..count).map(sample).collect()
    }

    #[test]
    fn heavy_loss_is_reported_until_it_is_light() {
        let mut window = LossWindow::default();
        run(&mut window, 30, 100, 0);
        assert_eq!(run(&mut window, 12, 100, 20).last(), Some(&true));
        assert!(!run(&mut window, 60, 100, 7).contains(&false));
        assert_eq!(window.ppm, 70_000);
        assert_eq!(run(&mut window, 10, 100, 0).last(), Some(&false));
        assert!(!run(&mut window, 60, 100, 7).contains(&true));
    }

    #[test]
    fn idle_link_needs_enough_lost_packets() {
        let mut window = LossWindow::default();
        assert!(!run(&mut window, 30, 0, 0).contains(&true));
        assert!(!run(&mut window, 5, 2, 1).contains(&true));
        assert_eq!(run(&mut window, 20, 5, 1).last(), Some(&true));
        assert_eq!(run(&mut window, 20, 0, 0).last(), Some(&false));
    }

    #[test]
    fn one_outage_is_not_heavy_loss() {
        let mut window = LossWindow::default();
        run(&mut window, 10, 20, 0);
        assert_eq!(run(&mut window, 1, 20, 150), [false]);
        assert!(!run(&mut window, 30, 20, 0).contains(&true));
    }
}
