//! Replays a file from `callring capture` in the simulator. The members run as node cores with
//! their captured settings, crash and stall at the captured times, and receive the captured input.
//! Their output is compared with the capture.
//!
//! The replay uses the simulator's keys, and a seed determines the cores' random numbers and the
//! frame delays. A capture can therefore be replayed on a later release to verify a fix, but a race
//! between members appears only with some seeds.

mod comparison;
mod external;
mod id_map;
mod members;
mod nodes;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use callring::capture::Capture;
use callring_proto::base::time::{Duration, Instant};

pub use self::comparison::CallComparison;
use self::external::ExternalWorld;
use self::members::MemberEvent;
use self::nodes::ReplayCluster;
use callring_sim::{describe_panic, log};

/// How long the cluster runs before the captured period starts.
const WARM_UP: Duration = Duration::from_secs(10);
/// How long the replay continues after the captured period, so that late messages can still match.
const DRAIN_PERIOD: Duration = Duration::from_secs(2);

/// Converts a capture timestamp to replay time.
fn time(at_us: u64) -> Instant {
    Instant::START + WARM_UP + Duration::from_micros(at_us)
}

/// The result of a replay.
#[derive(Debug, Default)]
pub struct ReplayReport {
    /// The calls and other transactions that began during the capture.
    pub calls: Vec<CallComparison>,
    /// The number of calls skipped: those that began before the capture, and the members' own
    /// OPTIONS and REGISTER requests.
    pub skipped: usize,
    /// Member events and gaps in the capture.
    pub notes: Vec<String>,
    /// Panics, and ERRORs in logs.
    pub errors: Vec<String>,
}

impl ReplayReport {
    /// Returns the calls that differ from the capture.
    pub fn differing(&self) -> impl Iterator<Item = &CallComparison> {
        self.calls.iter().filter(|call| call.differs.is_some())
    }
}

impl fmt::Display for ReplayReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.calls.len();
        let different = self.differing().count();
        let same = all - different;
        let skipped = self.skipped;
        let errors = self.errors.len();
        write!(
            f,
            "{all} calls replayed, {same} as captured, {different} different; {skipped} left out; \
             {errors} errors"
        )
    }
}

/// Replays a capture. Only one replay may run per thread at a time. With `verbose`, prints the
/// members' logs.
///
/// # Errors
/// If the members cannot be reconstructed from the capture, or no call or registration begins in
/// it.
pub fn run(capture: &Capture, seed: u64, verbose: bool) -> Result<ReplayReport, String> {
    let mut world = ExternalWorld::new(capture);
    let (members, events) = members::read(capture, &|domains| world.users(domains))?;
    let mut nodes = ReplayCluster::new(members, seed);
    let mut notes = members::notes(capture, &events);

    let play = AssertUnwindSafe(|| play(capture, events, &mut nodes, &mut world));
    let (played, mut errors) = log::capture(verbose, || catch_unwind(play));
    if let Err(panic) = played {
        let at = comparison::seconds(nodes.now());
        errors.push(format!("at {at} {}", describe_panic(&*panic)));
    }

    let (calls, skipped) = world.compare(time(capture.lasted_us));
    if calls.is_empty() && errors.is_empty() {
        return Err("no call or registration begins in the capture".into());
    }
    if skipped > 0 {
        notes.push(
            "left out: calls begun before the capture, and the nodes' OPTIONS and REGISTERs".into(),
        );
    }

    Ok(ReplayReport {
        calls,
        skipped,
        notes,
        errors,
    })
}

fn play(
    capture: &Capture,
    events: Vec<MemberEvent>,
    nodes: &mut ReplayCluster,
    world: &mut ExternalWorld,
) {
    let end = time(capture.lasted_us) + DRAIN_PERIOD;
    let mut lines = capture.lines.iter().peekable();
    let mut events = events.into_iter().peekable();

    while nodes.now() < end {
        let line = lines.peek().map(|line| time(line.at_us));
        let due = [line, events.peek().map(|event| event.at), world.next_due()];
        let until = due.into_iter().flatten().fold(end, Instant::min);
        if let Some((member, output)) = nodes.run_until(until) {
            world.on_output(nodes, member, output);
            continue;
        }

        while let Some(event) = events.next_if(|event| event.at <= until) {
            nodes.apply(event);
        }
        if let Some(line) = lines.next_if(|line| time(line.at_us) <= until) {
            world.on_line(nodes, line);
        }
        world.deliver_due(nodes);
    }
}
