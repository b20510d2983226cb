//! Slow start and self-ejection. A member's *admission weight* is the percentage of its normal
//! share of new calls that it accepts. The gossiped metadata calls it `intake`.
//!
//! The weight rises in steps after a start. If more than half of the recent calls have failed with
//! a 5xx, it drops to [`BACK_OFF_PERCENT`] for a while, and then rises again.
//!
//! Each member evaluates itself and gossips the result, so all nodes that place calls agree without
//! keeping statistics.

use std::sync::Arc;

use callring_proto::base::time::{Duration, Instant};
use tokio::sync::mpsc;

use super::control::Command;
use crate::config::Placement;
use crate::stats::NodeCounters;
use crate::util::Clock;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The window over which responses are counted.
const WINDOW: Duration = Duration::from_secs(10);
/// The fewest calls in a window that are significant.
const SAMPLE_MIN: u64 = 20;
/// How long a failing member backs off.
const BACK_OFF_TIME: Duration = Duration::from_secs(30);
/// The percentage during back-off, which lets enough calls through to detect that the member is
/// still failing. It is below `STEP_PERCENT`, so other members can distinguish a back-off from a
/// ramp-up.
pub const BACK_OFF_PERCENT: u8 = 5;
/// The step of the ramp, in percent. It is coarse because each step creates a new membership view
/// on every member.
const STEP_PERCENT: u8 = 10;

/// Derives this member's admission weight from its uptime and its recent rate of 5xx responses.
#[derive(Debug)]
pub(crate) struct AdmissionWeight {
    placement: Placement,
    /// When the ramp-up starts. It is in the future during a back-off.
    ramp_start: Instant,
    window: Window,
}

/// The start of the current window, and the counts of offered and failed calls at that time.
#[derive(Debug)]
struct Window {
    start: Instant,
    offered: u64,
    failed: u64,
}

impl AdmissionWeight {
    pub(crate) fn new(placement: &Placement) -> Self {
        Self {
            placement: placement.clone(),
            ramp_start: Instant::START,
            window: Window {
                start: Instant::START,
                offered: 0,
                failed: 0,
            },
        }
    }

    /// Returns the admission weight at `now`, from 0 to 100.
    pub(crate) fn percent(&self, now: Instant) -> u8 {
        if self.placement.standby {
            return 0;
        }
        if now < self.ramp_start {
            return BACK_OFF_PERCENT;
        }

        let ramp_ms = self.placement.ramp_up.as_millis();
        let elapsed_ms = now.since(self.ramp_start).as_millis();
        if elapsed_ms >= ramp_ms {
            return 100;
        }

        // The ramp begins at one step, and the other steps are spread evenly over its time.
        let steps_max = 100 / STEP_PERCENT - 1;
        let steps = elapsed_ms * u128::from(steps_max) / ramp_ms;
        (1 + u8::try_from(steps).unwrap_or(steps_max)) * STEP_PERCENT
    }

    /// Evaluates the current counters. Returns true if a back-off has just started.
    fn observe(&mut self, offered: u64, failed: u64, now: Instant) -> bool {
        let recent_calls = offered.saturating_sub(self.window.offered);
        let recent_failures = failed.saturating_sub(self.window.failed);
        let is_failing = recent_calls >= SAMPLE_MIN && recent_failures * 2 > recent_calls;

        if is_failing || now.since(self.window.start) >= WINDOW {
            self.window = Window {
                start: now,
                offered,
                failed,
            };
        }
        if !is_failing || !self.placement.back_off {
            return false;
        }

        let was_backing_off = self.ramp_start > now;
        self.ramp_start = now + BACK_OFF_TIME;
        !was_backing_off
    }

    /// Publishes each change through the control task, until that task ends.
    pub(crate) async fn run(
        mut self,
        clock: Clock,
        counters: Arc<NodeCounters>,
        control: mpsc::WeakSender<Command>,
    ) {
        let mut published = self.percent(Instant::START);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(control) = control.upgrade().filter(|control| !control.is_closed()) else {
                return;
            };

            let offered = counters.calls_offered.get();
            let failed = counters.calls_failed.get();
            if self.observe(offered, failed, clock.now()) {
                tracing::info!(
                    "most new calls fail with 5xx on this node; edge nodes will send it fewer \
                     calls for a while"
                );
            }

            let percent = self.percent(clock.now());
            if percent != published {
                published = percent;
                let update =
                    Command::UpdateMetadata(Box::new(move |meta| meta.admission_weight = percent));
                // The next iteration detects a closed channel.
                let _ = control.send(update).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::START + Duration::from_secs(seconds)
    }

    #[test]
    fn weight_ramps_up_after_start_and_after_back_off() {
        let mut weight = AdmissionWeight::new(&Placement {
            ramp_up: Duration::from_secs(90),
            ..Placement::default()
        });
        let percents = [0, 10, 89, 90, 90_000].map(|seconds| weight.percent(at(seconds)));
        assert_eq!(percents, [10, 20, 90, 100, 100]);
        assert!(!weight.observe(19, 19, at(100)), "too few to tell");
        assert!(!weight.observe(119, 69, at(110)), "half are not most");
        assert!(weight.observe(219, 120, at(120)));
        assert!(!weight.observe(239, 140, at(130)), "it is spared already");
        let percents = [159, 160, 250].map(|seconds| weight.percent(at(seconds)));
        assert_eq!(percents, [5, 10, 100]);
    }

    #[test]
    fn weight_stays_full_without_ramp_up_or_back_off() {
        let mut weight = AdmissionWeight::new(&Placement {
            back_off: false,
            ..Placement::default()
        });
        assert!(!weight.observe(100, 100, at(0)));
        assert_eq!(weight.percent(at(0)), 100);
    }
}
