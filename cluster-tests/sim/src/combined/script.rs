//! Draws what the two parties of a call do, and when. Many of the times are close to the start or
//! the end of a fault.

use std::collections::BTreeMap;

use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant};
use callring_test_ua::CallNo;
use rand::RngExt as _;

use super::FaultKind;
use crate::plan::{CALLS_START, Plan};
use crate::random::random_ms;

/// How long after the last heal calls begin and end, and busy parties send requests.
const AFTERMATH: Duration = Duration::from_secs(15);
/// How long a caller waits for an answer. It is longer than the route's ring timeout.
const PATIENCE: Duration = Duration::from_secs(40);

/// The actions of one party.
#[derive(Clone, Debug, Default)]
pub(crate) struct Script {
    /// When the caller sends its INVITE.
    pub(crate) calls_at: Option<Instant>,
    /// When the caller cancels the call, unless it is answered.
    pub(crate) cancels_at: Option<Instant>,
    /// When the callee registers.
    pub(crate) registers_at: Option<Instant>,
    /// How long the callee rings, and its final status.
    pub(crate) response: Option<(Duration, u16)>,
    /// When the party sends an INFO or a re-INVITE, latest first.
    pub(crate) requests: Vec<Instant>,
    pub(crate) hangs_up_at: Option<Instant>,
    /// What a callee does instead in single calls.
    pub(crate) by_call: BTreeMap<CallNo, CallScript>,
}

/// The actions of a callee in one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallScript {
    /// See [`Script::response`].
    pub(crate) response: (Duration, u16),
    pub(crate) hangs_up_at: Instant,
}

impl Script {
    pub(super) fn response_to(&self, no: CallNo) -> Option<(Duration, u16)> {
        let own = self.by_call.get(&no);
        own.map(|call| call.response).or(self.response)
    }

    pub(super) fn end_of(&self, no: CallNo) -> Option<Instant> {
        let own = self.by_call.get(&no);
        own.map(|call| call.hangs_up_at).or(self.hangs_up_at)
    }
}

/// Draws the scripts of the caller and the callee.
pub(crate) fn draw(plan: &Plan, rng: &mut Rng) -> [Script; 2] {
    let first_fault = plan.faults.iter().map(|(at, _)| *at).min();
    let first_fault = CALLS_START + first_fault.unwrap_or_default();
    let last = CALLS_START + plan.faults_end_at + AFTERMATH;
    let is_kill = plan
        .combination
        .is_some_and(|combination| combination.fault == FaultKind::Kill);
    let calls_at = match rng.random_range(0..10) {
        // The INVITE is reserved, but has neither a record nor a response when its node dies.
        4 | 7 | 9 if is_kill => {
            let setup = Duration::from_micros(3 * plan.delay_us);
            between(first_fault - setup, first_fault, rng)
        }
        0..=4 => between(CALLS_START, first_fault, rng),
        5..=7 => near_transition(plan, rng),
        _ => between(first_fault, last, rng),
    };

    let ring_ms = [100, 2_000, 2_000, 12_000][rng.random_range(0..4)];
    let ring = random_ms(rng, 0..ring_ms);
    let answer = calls_at + ring;
    let cancels_at = match rng.random_range(0..12) {
        0 => between(calls_at, answer + Duration::from_millis(10), rng),
        _ => calls_at + PATIENCE,
    };
    let status = if rng.random_range(0..16) == 0 {
        486
    } else {
        200
    };

    let hangs_up_at = match rng.random_range(0..10) {
        0..=4 => plan.audit_time() + random_ms(rng, 1_500..3_000),
        5 => near_transition(plan, rng),
        _ => between(answer.max(first_fault), last, rng),
    };
    let mut scripts = [
        Script {
            calls_at: Some(calls_at),
            cancels_at: Some(cancels_at),
            ..Script::default()
        },
        Script {
            registers_at: Some(between(CALLS_START, calls_at, rng)),
            response: Some((ring, status)),
            ..Script::default()
        },
    ];

    let party = usize::from(plan.b2bua && rng.random());
    scripts[party].hangs_up_at = Some(hangs_up_at.max(answer + Duration::from_millis(200)));
    for script in &mut scripts {
        script.requests = draw_requests(plan, answer, rng);
    }
    scripts
}

/// Draws the requests of a busy or an idle party. Each party sends one after the audit.
fn draw_requests(plan: &Plan, answer: Instant, rng: &mut Rng) -> Vec<Instant> {
    let heal = CALLS_START + plan.faults_end_at;
    let mut requests = vec![plan.audit_time() + random_ms(rng, 100..1_000)];
    match rng.random_range(0..6) {
        0 | 1 => {
            let mut at = answer;
            while at < heal + AFTERMATH {
                at += random_ms(rng, 100..8_000);
                requests.push(at);
            }
        }
        2 => requests.push(near_transition(plan, rng)),
        3 => requests.push(between(heal, plan.audit_time(), rng)),
        _ => {}
    }
    requests.sort_by(|one, other| other.cmp(one));

    requests
}

/// Draws the time at which a service outside the cluster fails, during or around the faults.
pub(crate) fn fault_time(plan: &Plan, rng: &mut Rng) -> Instant {
    match rng.random() {
        true => near_transition(plan, rng),
        false => between(CALLS_START, CALLS_START + plan.faults_end_at, rng),
    }
}

fn between(from: Instant, to: Instant, rng: &mut Rng) -> Instant {
    from + to.since(from).mul_f64(rng.random())
}

/// Draws a time just before or after the start or the end of a fault.
fn near_transition(plan: &Plan, rng: &mut Rng) -> Instant {
    let (start, fault) = plan.faults[rng.random_range(0..plan.faults.len())];
    let at = start + fault.span() * u32::from(rng.random_range(0..3) == 0);
    let width = Duration::from_millis([10, 300, 3_000][rng.random_range(0..3)]);
    let from = CALLS_START + at.saturating_sub(width);
    between(from, CALLS_START + at + width / 2, rng)
}
