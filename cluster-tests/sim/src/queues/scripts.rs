//! Draws what the phones of the queues workload do.

use std::net::SocketAddr;

use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant};
use rand::RngExt as _;

use super::PATIENCE;
use super::application::{self, AGENTS, REGISTERED_AGENT, RING_TIME, SALES, SUPPORT, TAKER_WAIT};
use super::history::{Caller, History, Purpose};
use crate::cluster::env::Env;
use crate::combined::phone::Phone;
use crate::combined::script::{CallScript, Script, fault_time};
use crate::plan::CALLS_START;
use crate::random::random_ms;
use crate::ua::Host;

const WAITING_CALLERS: usize = 24;
const TAKERS: usize = 3;
/// The number of calls that dial an agent without a queue.
const DIRECT_CALLS: usize = 3;
/// The calls that arrive over the trunk. They do not overlap, so one free channel is enough.
const INCOMING_CALLS: u32 = 5;
const INCOMING_INTERVAL: Duration = Duration::from_secs(7);
const INCOMING_LENGTH: Duration = Duration::from_secs(2);
/// How long a caller waits for an answer.
const CANCEL_DELAY: Duration = Duration::from_secs(40);

pub(super) fn talk_time(rng: &mut Rng) -> Duration {
    random_ms(rng, 3_000..14_000)
}

fn draw_queue(rng: &mut Rng) -> &'static str {
    [SALES, SUPPORT][rng.random_range(0..2)]
}

/// Draws a time before the first fault, near a fault, or soon after the last one.
pub(super) fn draw_time(env: &mut Env) -> Instant {
    match env.rng.random_range(0..5) {
        0 | 1 => CALLS_START + random_ms(&mut env.rng, 0..4_000),
        2 | 3 => fault_time(&env.plan, &mut env.rng),
        _ => CALLS_START + env.plan.faults_end_at + random_ms(&mut env.rng, 0..10_000),
    }
}

/// Draws how an agent or the carrier responds to a call that has just arrived.
pub(super) fn draw_callee(env: &mut Env, callee: SocketAddr) -> CallScript {
    let ring = random_ms(&mut env.rng, 0..2_500);
    let (ring, status) = match env.rng.random_range(0..10) {
        0 => (ring, 486),
        // The phone gives up by itself if no CANCEL arrives.
        1 if Host::Callees.has(callee) => (RING_TIME * 4, 480),
        _ => (ring, 200),
    };
    CallScript {
        response: (ring, status),
        hangs_up_at: env.now + ring + talk_time(&mut env.rng),
    }
}

/// Draws a call to the application: the dialled user, its purpose, and its start and end.
fn draw_call(env: &mut Env, index: usize) -> (String, Purpose, [Instant; 2]) {
    let start = draw_time(env);
    let rng = &mut env.rng;
    if index < TAKERS {
        let end = start + TAKER_WAIT + talk_time(rng);
        return (
            format!("take-{}", draw_queue(rng)),
            Purpose::Other,
            [start, end],
        );
    }
    if index < TAKERS + DIRECT_CALLS {
        let user = format!("dial-{}", rng.random_range(0..AGENTS));
        return (
            user,
            Purpose::Other,
            [start, start + RING_TIME + talk_time(rng)],
        );
    }

    let queue = draw_queue(rng);
    let priority = [0, 0, 0, 5][rng.random_range(0..4)];
    let strategy = match queue == SUPPORT && env.plan.seed.is_multiple_of(3) {
        true => "all",
        false => "longest_idle",
    };
    let is_patient = rng.random_range(0..5) > 0;
    let end = match is_patient {
        true => env.plan.audit_time() + PATIENCE,
        false => fault_time(&env.plan, rng).max(start + random_ms(rng, 200..15_000)),
    };

    let purpose = Purpose::Waits {
        queue,
        priority,
        is_patient,
    };
    (
        format!("wait-{queue}-{priority}-{strategy}"),
        purpose,
        [start, end],
    )
}

/// Draws all phones, and adds those that place a call to `history`.
pub(super) fn draw_phones(env: &mut Env, history: &mut History) -> Vec<Phone> {
    let address = Host::Carrier.address(0);
    let mut carrier = Phone::new(address, "carrier", String::new(), Script::default());
    carrier.agent.retransmit_rejections();

    let mut phones = vec![carrier];
    for agent in 0..AGENTS {
        let user = application::user(agent);
        let script = Script {
            registers_at: (agent == REGISTERED_AGENT).then_some(CALLS_START),
            ..Script::default()
        };
        let address = Host::Callees.address(agent);
        phones.push(Phone::new(address, &user, user.clone(), script));
    }

    let mut add_caller = |address, (user, purpose, [start, end]): (_, _, [Instant; 2])| {
        let script = Script {
            calls_at: Some(start),
            cancels_at: Some(start + CANCEL_DELAY),
            hangs_up_at: Some(end),
            ..Script::default()
        };
        let label = format!("caller{}", history.callers.len());
        phones.push(Phone::new(address, &label, user, script));
        history
            .callers
            .push(Caller::new(label, address, purpose, start));
    };

    for index in 0..TAKERS + DIRECT_CALLS + WAITING_CALLERS {
        add_caller(Host::Callers.address(index), draw_call(env, index));
    }
    for number in 0..INCOMING_CALLS {
        let start = CALLS_START + INCOMING_INTERVAL * number + random_ms(&mut env.rng, 0..2_000);
        let times = [start, start + INCOMING_LENGTH];
        let address = Host::Carrier.address(1 + number as usize);
        add_caller(address, ("line".to_owned(), Purpose::Other, times));
    }
    phones
}
