//! Draws a run's faults for its fault pattern.

use std::time::Duration;

use callring_proto::base::rng::Rng;
use callring_proto::cluster::policy::AckPolicy;
use rand::RngExt as _;

use super::{CrashTrigger, Fault, FaultBudget, Kind, Plan, TriggerFrame};
use crate::random::random_us;

/// The earliest time at which a crash trigger may fire in a healthy cluster.
const TRIGGER_FROM: Duration = Duration::from_secs(1);

impl Plan {
    /// Draws the faults and sets the fault budget.
    pub(super) fn draw_faults(&mut self, rng: &mut Rng) {
        let node = rng.random_range(0..self.nodes);
        let other = (node + rng.random_range(1..self.nodes)) % self.nodes;
        let at = ms(rng, 1_000, 6_000);

        match self.kind {
            Kind::Calm => {}
            Kind::Crash | Kind::TwoCrashes | Kind::TooMany | Kind::Rolling => {
                self.draw_crashes(node, other, at, rng);
            }
            Kind::Pause | Kind::PauseThenCrash | Kind::Slumber => {
                self.draw_pauses(node, other, at, rng);
            }
            Kind::Storm => self.draw_storm(rng),
            _ => self.draw_degradations(node, other, at, rng),
        }
    }

    /// Draws crashes.
    fn draw_crashes(&mut self, node: usize, other: usize, at: Duration, rng: &mut Rng) {
        match self.kind {
            Kind::Crash if rng.random_range(0..2) == 0 => {
                self.trigger = Some(first_trigger(TRIGGER_FROM, rng));
            }
            Kind::Crash => self.faults.push((at, crash(node, rng))),
            Kind::TwoCrashes => {
                self.faults.push((at, Fault::crash(node, None)));
                if rng.random_range(0..2) == 0 {
                    self.trigger = Some(later_trigger(at, rng));
                } else {
                    self.faults
                        .push((at + ms(rng, 0, 3_000), crash(other, rng)));
                }
            }
            Kind::TooMany => {
                self.faults.push((at, Fault::crash(node, None)));
                self.trigger = Some(later_trigger(at, rng));
                self.budget = FaultBudget::Beyond;
            }
            Kind::Rolling => self.draw_rolling_restart(rng),
            _ => {}
        }
    }

    /// Draws stalls.
    fn draw_pauses(&mut self, node: usize, other: usize, at: Duration, rng: &mut Rng) {
        match self.kind {
            Kind::Pause => {
                let long = rng.random_range(0..4) == 0;
                let (low, high) = if long { (2_500, 12_000) } else { (30, 2_500) };
                let span = ms(rng, low, high);
                self.faults.push((at, Fault::Pause { node, span }));
            }
            Kind::PauseThenCrash => {
                let span = ms(rng, 1_500, 7_500);
                self.faults.push((at, Fault::Pause { node, span }));
                // Often the paused node resumes before the crashed node's successor has taken over.
                let close = rng.random_range(0..2) == 0;
                let before = ms(rng, 0, if close { 1_000 } else { 7_000 });

                // Wait until the paused node has been declared down and its calls taken over.
                // Otherwise two faults would overlap.
                let after = span
                    .saturating_sub(before)
                    .max(Duration::from_millis(3_500));

                if rng.random_range(0..2) == 0 {
                    // The paused node's replacement is not among the ring's replicas.
                    self.trigger = Some(first_trigger(at + after, rng));
                    self.copies = 3;
                    self.ack = AckPolicy::One;
                } else {
                    self.faults.push((at + after, crash(other, rng)));
                }
            }
            Kind::Slumber => {
                let span = ms(rng, 33_000, 42_000);
                let at = at + ms(rng, 0, 4_000);
                self.faults.push((at, Fault::Pause { node, span }));
            }
            _ => {}
        }
    }

    /// Draws cuts, slow nodes and links, and drains.
    fn draw_degradations(&mut self, node: usize, other: usize, at: Duration, rng: &mut Rng) {
        let all = self.all_nodes();
        match self.kind {
            Kind::OneWay => {
                let span = ms(rng, 30, 4_000);
                self.faults.push((at, cut(1 << node, 1 << other, span)));
            }
            Kind::NoInbound => {
                let span = ms(rng, 30, 9_000);
                self.faults.push((at, Fault::Isolate { node, span }));
            }
            Kind::Pair => {
                let span = ms(rng, 30, 3_000);
                self.faults.push((at, cut(1 << node, 1 << other, span)));
                self.faults.push((at, cut(1 << other, 1 << node, span)));
            }
            Kind::SlowNode => {
                let delay = ms(rng, 2, 12);
                let span = ms(rng, 500, 5_000);
                self.faults
                    .push((at, Fault::SlowNode { node, delay, span }));
            }
            Kind::SlowLink => {
                self.faults.push((at, slow_link(all, all, 12, rng)));
            }
            Kind::Drain => {
                let span = ms(rng, 500, 6_000);
                self.faults.push((at, Fault::Drain { node, span }));
                if rng.random_range(0..2) == 0 {
                    let at = at + ms(rng, 0, 2_000);
                    self.faults.push((at, crash(other, rng)));
                }
            }
            Kind::Partition => {
                let near = 1 << node;
                let span = ms(rng, 20, 6_000);
                self.faults.push((at, cut(near, all & !near, span)));
                self.faults.push((at, cut(all & !near, near, span)));
                self.budget = FaultBudget::Split;
            }
            Kind::Sluggish => {
                let delay = ms(rng, 20, 200);
                let span = ms(rng, 500, 5_000);
                self.faults
                    .push((at, Fault::SlowNode { node, delay, span }));
                let at = ms(rng, 1_000, 6_000);
                self.faults.push((at, slow_link(1 << other, all, 300, rng)));
                self.budget = FaultBudget::Split;
            }
            _ => {}
        }
    }

    /// Draws a rolling restart, with time for repair between the nodes.
    fn draw_rolling_restart(&mut self, rng: &mut Rng) {
        let mut at = ms(rng, 500, 1_500);
        for node in 0..self.nodes.min(4) {
            let restart_after = Some(ms(rng, 100, 2_000));
            self.faults.push((at, Fault::crash(node, restart_after)));
            at += ms(rng, 4_500, 6_000);
        }
    }

    fn draw_storm(&mut self, rng: &mut Rng) {
        for _ in 0..rng.random_range(3..7) {
            let at = ms(rng, 500, 8_000);
            let node = rng.random_range(0..self.nodes);
            let some = rng.random_range(1..=self.all_nodes());
            let others = rng.random_range(1..=self.all_nodes());
            let fault = match rng.random_range(0..7) {
                0 => Fault::crash(node, Some(ms(rng, 100, 3_000))),
                1 => Fault::Pause {
                    node,
                    span: ms(rng, 30, 4_000),
                },
                2 | 3 => cut(some, others, ms(rng, 30, 10_000)),
                4 => slow_link(some, others, 400, rng),
                5 => Fault::Drain {
                    node,
                    span: ms(rng, 100, 3_000),
                },
                _ => Fault::SlowNode {
                    node,
                    delay: ms(rng, 5, 200),
                    span: ms(rng, 100, 4_000),
                },
            };
            self.faults.push((at, fault));
        }
        self.budget = FaultBudget::Split;
    }
}

fn ms(rng: &mut Rng, low: u64, high: u64) -> Duration {
    random_us(rng, low * 1_000..high * 1_000)
}

fn crash(node: usize, rng: &mut Rng) -> Fault {
    let restarts = rng.random_range(0..2) == 0;
    let restart_after = restarts.then(|| ms(rng, 100, 5_000));
    Fault::crash(node, restart_after)
}

fn cut(from: u32, to: u32, span: Duration) -> Fault {
    Fault::Cut { from, to, span }
}

fn slow_link(from: u32, to: u32, at_most_ms: u64, rng: &mut Rng) -> Fault {
    Fault::SlowLink {
        from,
        to,
        delay: ms(rng, 1, at_most_ms),
        span: ms(rng, 200, 5_000),
    }
}

/// Draws a crash trigger for a healthy cluster.
fn first_trigger(from: Duration, rng: &mut Rng) -> CrashTrigger {
    let frame = match rng.random_range(0..8) {
        0 | 1 => TriggerFrame::Batch,
        2 => TriggerFrame::End,
        3..=5 => TriggerFrame::Ack,
        6 => TriggerFrame::Relay,
        _ => TriggerFrame::Egress,
    };
    let trigger = draw_trigger(frame, 200, from, rng);
    if frame == TriggerFrame::Ack {
        // Mostly crash the owner, just before or after it can release an output.
        let sender = rng.random_range(0..4) == 0;
        return CrashTrigger { sender, ..trigger };
    }

    trigger
}

/// Draws a crash trigger for a cluster that has just lost a member.
fn later_trigger(from: Duration, rng: &mut Rng) -> CrashTrigger {
    let (frame, within) = match rng.random_range(0..6) {
        0 => (TriggerFrame::Claim, 40),
        1 => (TriggerFrame::Promise, 40),
        2 => (TriggerFrame::Activation, 40),
        3 => (TriggerFrame::Change, 60),
        4 => (TriggerFrame::Release, 40),
        _ => (TriggerFrame::Batch, 200),
    };
    draw_trigger(frame, within, from, rng)
}

fn draw_trigger(frame: TriggerFrame, within: u32, from: Duration, rng: &mut Rng) -> CrashTrigger {
    let restarts = rng.random_range(0..2) == 0;
    let delay_max_us = if rng.random_range(0..2) == 0 {
        3_000
    } else {
        300
    };

    CrashTrigger {
        from,
        frame,
        nth: rng.random_range(1..within),
        sender: rng.random_range(0..3) > 0,
        after: random_us(rng, 0..delay_max_us),
        restart_after: restarts.then(|| ms(rng, 100, 5_000)),
    }
}
