//! Feeds the endpoint checker with the messages, CDRs and faults of a combined run, and collects
//! its report.

use bytes::Bytes;
use callring_observer::{self as observer, Cdr, Observer, Report, Settings, Tap};
use callring_proto::base::time::{Duration, Instant};
use callring_proto::io::{CallState, CallSummary};
use serde_json::Value;

use crate::cluster::env::{Env, Event};
use crate::invariants::Invariant;
use crate::plan::{Fault, FaultBudget};

/// The time from the last start after a power cut until the records are loaded.
const LOAD_TIME: Duration = Duration::from_secs(1);

/// The endpoint checker and its input. It ignores everything until [`Observation::begin`].
#[derive(Default)]
pub(crate) struct Observation {
    observer: Option<Observer>,
    /// The number of faults so far.
    faults: u64,
    /// The Call-IDs that the nodes have listed since the last report.
    listed: Vec<String>,
}

impl Observation {
    pub(crate) fn begin(&mut self, settings: Settings) {
        self.observer = Some(Observer::new(Settings {
            cdrs: true,
            ..settings
        }));
    }

    pub(crate) fn record(&mut self, now: Instant, event: observer::Event) {
        if let Some(observer) = &mut self.observer {
            observer.record(now.since(Instant::START), event);
        }
    }

    pub(crate) fn on_sip(&mut self, now: Instant, tap: Tap, bytes: &Bytes) {
        let bytes = bytes.clone();
        self.record(now, observer::Event::Sip { tap, bytes });
    }

    /// Records the CDRs in the payload of a delivery task, and returns their number.
    pub(crate) fn on_cdrs(&mut self, now: Instant, payload: &[u8]) -> u64 {
        let cdrs: Vec<Value> = serde_json::from_slice(payload).expect("an array of CDRs");
        for cdr in &cdrs {
            let text = |value: &Value| value.as_str().map(str::to_owned);
            let call_id = text(&cdr["incoming"]["call_id"]).or(text(&cdr["outgoing"]["call_id"]));
            let times = cdr["answered_ms"].as_u64().zip(cdr["ended_ms"].as_u64());
            let billable = times.map_or(0, |(answered, ended)| ended.saturating_sub(answered));
            let cdr = Cdr {
                id: text(&cdr["id"]).expect("a CDR has an id"),
                call_id: call_id.unwrap_or_default(),
                billable: Duration::from_millis(billable),
                revision: cdr["revision"].as_u64().unwrap_or(0),
                outcome: format!("{} {}", cdr["status"], cdr["outcome"]),
            };
            self.record(now, observer::Event::Cdr(cdr));
        }

        cdrs.len() as u64
    }

    pub(crate) fn on_listed(&mut self, calls: Vec<CallSummary>) {
        let calls = calls.into_iter();
        let open =
            calls.filter(|call| !matches!(call.state, CallState::Ending | CallState::Legless));
        self.listed.extend(open.map(|call| call.call_id));
    }

    /// Runs the checks against the calls that the nodes have just listed.
    pub(crate) fn report(&mut self, now: Instant) -> Report {
        let listed = std::mem::take(&mut self.listed);
        let finish = |observer: &Observer| observer.finish(now.since(Instant::START), &listed);
        self.observer.as_ref().map(finish).unwrap_or_default()
    }
}

/// Records a fault that has just been injected.
pub(crate) fn on_fault(env: &mut Env, fault: Fault) {
    let sides = env.net.sides(env.plan.nodes, env.now);
    let kind = match fault {
        Fault::Crash { .. } | Fault::PowerCut { .. } => observer::Fault::Kill,
        // `ack = "disk"` tolerates one fault or a power cut, not both.
        Fault::Store { .. } if env.plan.budget == FaultBudget::Beyond => observer::Fault::Excessive,
        Fault::Store { .. } => observer::Fault::Other,
        Fault::Pause { .. } => observer::Fault::Pause,
        // Each of two members then finds the other silent at times, and continues alone.
        Fault::Loss {
            permille: 200.., ..
        } if env.plan.nodes == 2 => observer::Fault::Split(vec![vec![0], vec![1]]),
        _ if sides.len() > 1 => observer::Fault::Split(sides),
        _ => observer::Fault::Other,
    };

    record_fault(env, kind, fault.span());
    if matches!(fault, Fault::PowerCut { .. })
        && env.nodes.live().all(|(node, _)| env.plan.is_edge(node))
    {
        let last_start = env
            .nodes
            .all
            .iter()
            .filter_map(|node| node.restarts_at)
            .max();
        let span = last_start.unwrap_or(env.now).since(env.now) + LOAD_TIME;
        record_fault(env, observer::Fault::PowerCut, span);
    }
}

/// Records a fault that begins now and lasts for `span`.
pub(crate) fn record_fault(env: &mut Env, fault: observer::Fault, span: Duration) {
    if env.observation.observer.is_some() {
        env.observation.faults += 1;
        let id = env.observation.faults;
        let event = observer::Event::FaultBegan { id, fault };
        env.observation.record(env.now, event);
        env.push(env.now + span, Event::FaultEnded(id));
    }
}

/// Adds the violations and the exemptions of a report to those of the run.
pub(crate) fn apply(env: &mut Env, report: Report) {
    for violation in report.violations {
        env.log(|| format!("{violation}\n{}", violation.history));
        let description = format!("{}: {}", violation.call, violation.text);
        let invariant = Invariant::Observed(violation.check);
        env.checker
            .report(Instant::START + violation.at, invariant, description);
    }

    for (exemption, count) in report.exemptions {
        *env.checker.exemptions.entry(exemption).or_default() += count as u64;
    }
}
