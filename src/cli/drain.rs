//! `callring drain`, `undrain` and `leave`: hand a node's calls over, cancel that, or make the node
//! exit. They affect only the queried node.
//!
//! The request only starts the operation. `drain` then polls the node until it has nothing left to
//! hand over, and `leave` until it stops responding.

use std::time::{Duration, Instant};

use crate::admin::api::{Draining, SafeToStop};
use crate::admin::{Client, ClientError};
use crate::config::{Env, STREAM_TIMEOUT};
use bytes::Bytes;

use super::{Failure, Outcome, Query, output};

/// How often a draining node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often progress is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces [`REPORT_INTERVAL`] while only audio streams are left, which can take minutes.
const STREAM_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The longest time that a node needs after its last call to announce its leave and exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const EMPTY_BODY: Bytes = Bytes::from_static(b"{}");

/// `callring drain`
#[derive(Debug, clap::Args)]
pub(super) struct DrainArgs {
    /// Stop waiting after this many seconds; the node continues to drain
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
    #[command(flatten)]
    query: Query,
}

pub(super) fn drain(args: &DrainArgs, env: &Env) -> Outcome {
    let client = args.query.client(env)?;
    let limit = Duration::from_secs(args.timeout);
    let mut progress = Progress::new();
    let mut state: Draining = client.post("/v1/drain", EMPTY_BODY)?;

    loop {
        if !state.draining {
            let name = state.name;
            return Err(Failure(format!("{name}: the drain was cancelled")));
        }
        progress.report(&state);
        if is_done(&state) {
            break;
        }

        if progress.since.elapsed() >= limit {
            if args.query.json {
                output::json(&state)?;
            }
            return Err(Failure(format!(
                "{}: {} after {} s; it is still draining (cancel with `callring undrain`)",
                state.name,
                describe_remaining(&state),
                args.timeout
            )));
        }

        std::thread::sleep(POLL_INTERVAL);
        state = client.get("/v1/drain")?;
    }

    if args.query.json {
        return output::json(&state);
    }
    output::result(&format!("{} drained: it owns no calls", state.name))
}

pub(super) fn undrain(query: &Query, env: &Env) -> Outcome {
    let state: Draining = query.client(env)?.post("/v1/undrain", EMPTY_BODY)?;
    if query.json {
        return output::json(&state);
    }
    output::result(&format!("{} accepts calls again", state.name))
}

/// `callring leave`
#[derive(Debug, clap::Args)]
pub(super) struct LeaveArgs {
    /// Hang up the calls that no member can take over, instead of keeping them in the store
    #[arg(long)]
    hang_up: bool,
    #[command(flatten)]
    query: Query,
}

pub(super) fn leave(LeaveArgs { hang_up, query }: &LeaveArgs, env: &Env) -> Outcome {
    let client = query.client(env)?;
    let mut progress = Progress::new();
    let path = if *hang_up {
        "/v1/leave?hang_up=true"
    } else {
        "/v1/leave"
    };

    // After its exit, the node can no longer report which calls were at risk, so that is fetched
    // first.
    let before: SafeToStop = client.get("/v1/safe-to-stop")?;
    let mut state: Draining = client.post(path, EMPTY_BODY)?;
    let handover = Duration::from_secs(state.stop_timeout_s);
    let mut limit = handover + EXIT_TIMEOUT;

    // The node has left once it stops responding.
    while let Some(next) = poll(&client)? {
        progress.report(&next);
        state = next;
        if state.streams_left > 0 {
            limit = handover.max(STREAM_TIMEOUT) + EXIT_TIMEOUT;
        }
        if progress.since.elapsed() >= limit {
            return Err(Failure(format!(
                "{}: still running {} s after the request to leave",
                state.name,
                limit.as_secs()
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    let may_have_lost_calls = state.calls_owned > 0 && !before.safe && !hang_up;
    if may_have_lost_calls {
        output::note(&format!("{}: {}", state.name, before.reason));
    }

    if query.json {
        return output::json(&state);
    }
    output::result(&format!("{} has left the cluster", state.name))
}

/// Returns the node's drain state, or `None` if the node no longer responds.
fn poll(client: &Client) -> Result<Option<Draining>, ClientError> {
    match client.get("/v1/drain") {
        Ok(state) => Ok(Some(state)),
        Err(ClientError::NoResponse { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether the node has no calls, registrations or connections left.
fn is_handed_over(state: &Draining) -> bool {
    let owned = state.calls_owned + state.registrations_left;
    // A shard that did not respond may own calls that are not counted.
    let are_counts_complete = state.shards_unresponsive == 0;
    owned == 0 && state.connections_left == 0 && are_counts_complete
}

fn is_done(state: &Draining) -> bool {
    is_handed_over(state) && state.streams_left == 0
}

/// Describes what a draining node still has to hand over or close.
fn describe_remaining(state: &Draining) -> String {
    let mut text = match state.calls_owned {
        1 => "1 call left".to_owned(),
        calls => format!("{calls} calls left"),
    };
    if state.in_setup > 0 {
        text.push_str(&format!(", {} of them in setup", state.in_setup));
    }
    if state.registrations_left > 0 {
        text.push_str(&format!(
            ", {} registered users or shared records",
            state.registrations_left
        ));
    }
    if state.connections_left > 0 {
        text.push_str(&format!(", {} connections", state.connections_left));
    }
    if state.streams_left > 0 {
        let plural = if state.streams_left == 1 { "" } else { "s" };
        text.push_str(&format!(
            ", {} audio stream{plural} to bots or rooms",
            state.streams_left
        ));
    }
    if state.shards_unresponsive > 0 {
        text.push_str(&format!(
            ", {} unresponsive shards",
            state.shards_unresponsive
        ));
    }
    text
}

/// Prints a drain's progress to stderr until it is complete.
struct Progress {
    since: Instant,
    last_report: Option<Report>,
}

/// The state of a drain when its progress was last printed.
#[derive(Clone, Copy)]
struct Report {
    at: Instant,
    calls_owned: u64,
}

impl Progress {
    fn new() -> Self {
        Self {
            since: Instant::now(),
            last_report: None,
        }
    }

    fn report(&mut self, state: &Draining) {
        let now = Instant::now();
        if is_done(state) {
            return;
        }

        let mut line = format!("{}: {}", state.name, describe_remaining(state));
        if let Some(previous) = self.last_report {
            let span = now - previous.at;
            let is_waiting_for_streams = is_handed_over(state) && previous.calls_owned == 0;
            let interval = if is_waiting_for_streams {
                STREAM_REPORT_INTERVAL
            } else {
                REPORT_INTERVAL
            };
            if span < interval {
                return;
            }

            if !is_waiting_for_streams {
                let handed = previous.calls_owned.saturating_sub(state.calls_owned);
                let per_second = u128::from(handed) * 1_000 / span.as_millis().max(1);
                line.push_str(&format!(", {per_second} calls per second"));
            }
        }

        output::note(&line);
        self.last_report = Some(Report {
            at: now,
            calls_owned: state.calls_owned,
        });
    }
}
