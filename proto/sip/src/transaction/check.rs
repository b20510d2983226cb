//! The test harness of all state machines: the transition tables of `tables.md`, virtual time and
//! takeovers.

use std::fmt::Debug;

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{Action, Failure};
use callring_base::limits::T1_X64;
use callring_base::time::{Duration, Instant};

/// An instant far from zero, to expose confusion between instants and durations.
pub(super) const NOW: Instant = Instant::from_nanos(1_000_000_000_000);

/// When a timer that doubles from T1 fires within 64*T1, in milliseconds.
pub(super) const DOUBLING: &[u128] = &[500, 1_500, 3_500, 7_500, 15_500, 31_500];

/// As [`DOUBLING`], for a timer that is capped at T2.
pub(super) const DOUBLING_TO_T2: &[u128] = &[
    500, 1_500, 3_500, 7_500, 11_500, 15_500, 19_500, 23_500, 27_500, 31_500,
];

/// The timers that fired: milliseconds since [`NOW`], and the actions as [`text`] formats them.
type Firings = Vec<(u128, String)>;

/// Drives the machine `M`, whose snapshot is `S`.
pub(super) struct Harness<M, S> {
    /// The states, named like their variants in lower case.
    pub(super) states: &'static [&'static str],
    /// Builds a machine in the named state, for a reliable transport or not.
    pub(super) machine: fn(bool, &str) -> M,
    pub(super) next_deadline: fn(&M) -> Option<Instant>,
    pub(super) on_timeout: fn(&mut M, Instant, &mut Vec<Action>),
    pub(super) snapshot: fn(&M, Instant) -> S,
    pub(super) restore: fn(&S, Instant) -> M,
}

impl<M: Debug + PartialEq, S: Debug + PartialEq + Serialize + DeserializeOwned> Harness<M, S> {
    /// Asserts that the table `title` has exactly one row per state, event and transport, and that
    /// the machine agrees with it. `apply` handles the events other than "timeout" and "end".
    pub(super) fn check_table(
        &self,
        title: &str,
        events: &[&str],
        apply: impl Fn(&mut M, &str, &mut Vec<Action>),
    ) {
        for (reliable, transport) in [(false, "UDP"), (true, "stream")] {
            let mut rows = table(title);
            rows.retain(|row| row[2] == "both" || row[2] == transport);
            let cells = self.states.len() * events.len();
            assert_eq!(rows.len(), cells, "rows over {transport}");
            for state in self.states {
                for event in events {
                    let row = rows.iter().find(|row| row[..2] == [*state, *event]);
                    let row = row.unwrap_or_else(|| panic!("no row for ({state}, {event})"));
                    let (mut machine, mut actions) = ((self.machine)(reliable, state), Vec::new());
                    let due = (self.next_deadline)(&machine).unwrap_or(NOW);
                    match *event {
                        "timeout" => (self.on_timeout)(&mut machine, due, &mut actions),
                        "end" => (self.on_timeout)(&mut machine, NOW + T1_X64, &mut actions),
                        _ => apply(&mut machine, event, &mut actions),
                    }
                    assert_eq!(state_name(&machine), row[3], "{row:?}");
                    assert_eq!(text(&actions), row[4].trim_start_matches('-'), "{row:?}");
                }
            }
        }
    }

    /// Runs all timers in virtual time.
    pub(super) fn run_timers(&self, machine: &mut M) -> Firings {
        let mut log = Vec::new();
        while let Some(at) = (self.next_deadline)(machine) {
            let mut actions = Vec::new();
            (self.on_timeout)(machine, at - Duration::from_nanos(1), &mut actions);
            assert_eq!(actions, [], "a timer fired before its time");
            (self.on_timeout)(machine, at, &mut actions);
            log.push((at.since(NOW).as_millis(), text(&actions)));
            assert!(log.len() < 100, "timers never end");
        }
        log
    }

    /// Asserts that every state survives a takeover by another node: it is serialised, and restored
    /// on another clock. Timers fire `fired_ms` after [`NOW`], and the snapshot is taken after
    /// `taken_ms`.
    pub(super) fn check_takeovers(&self, fired_ms: u64, taken_ms: u64) {
        let [fired, taken] = [fired_ms, taken_ms].map(|ms| NOW + Duration::from_millis(ms));
        let elsewhere = Instant::from_nanos(7);
        let left = |machine: &M, now| (self.next_deadline)(machine).map(|at| at.since(now));
        for state in self.states {
            for reliable in [false, true] {
                let mut machine = (self.machine)(reliable, state);
                (self.on_timeout)(&mut machine, fired, &mut Vec::new());
                let record = postcard::to_vec(&(self.snapshot)(&machine, taken)).unwrap();
                let snapshot = postcard::from_bytes(&record).unwrap();
                let successor = (self.restore)(&snapshot, elsewhere);
                assert_eq!(left(&successor, elsewhere), left(&machine, taken));
                assert_eq!((self.snapshot)(&successor, elsewhere), snapshot);
                let mut restored = (self.restore)(&snapshot, taken);
                assert_eq!(restored, machine);
                assert_eq!(
                    self.run_timers(&mut restored),
                    self.run_timers(&mut machine)
                );
            }
        }
    }
}

/// The rows of a documented table: state, event, transport, next state and actions.
fn table(title: &str) -> Vec<Vec<&'static str>> {
    let mut tables = include_str!("tables.md").split("\n### ");
    let table = tables.find_map(|table| table.strip_prefix(title)).unwrap();
    let lines = table.lines().filter(|line| line.starts_with("| ")).skip(1);
    let cells = |line: &'static str| line.trim_matches('|').split('|').map(str::trim).collect();
    lines.map(cells).collect()
}

/// The name of a machine's state variant in lower case, taken from its `Debug` output.
pub(super) fn state_name(machine: &impl Debug) -> String {
    let debug = format!("{machine:?}").to_lowercase();
    let state = debug.rsplit("state: ").next().unwrap();
    state
        .chars()
        .take_while(char::is_ascii_alphabetic)
        .collect()
}

pub(super) fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// Formats actions as, for example, `send 180; failed timeout; terminated`.
pub(super) fn text(actions: &[Action]) -> String {
    let describe = |action: &Action| match action {
        Action::Send(bytes) => format!("send {}", String::from_utf8_lossy(bytes)),
        Action::Deliver => "deliver".to_owned(),
        Action::Failed(Failure::Timeout) => "failed timeout".to_owned(),
        Action::Failed(Failure::Transport) => "failed transport".to_owned(),
        Action::Terminated => "terminated".to_owned(),
    };
    actions.iter().map(describe).collect::<Vec<_>>().join("; ")
}

/// The firings of a machine that retransmits `message` at these times and fails at 64*T1.
pub(super) fn times_out(message: &str, at: &[u128]) -> Firings {
    let sends = at.iter().map(|at| (*at, format!("send {message}")));
    let failure = (32_000, "failed timeout; terminated".to_owned());
    sends.chain([failure]).collect()
}

/// The firings of a machine that terminates without a failure.
pub(super) fn terminates(at: u128) -> Firings {
    vec![(at, "terminated".to_owned())]
}
