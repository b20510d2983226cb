//! Periodic tasks run on one member at a time, at their interval, at least once per run, and only
//! in the majority partition (NAMES.md N21, N22). The test executes the tasks and checks the
//! history of runs.

use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{Task, TaskError, TaskOutcome};
use callring_proto::base::rng;
use callring_proto::base::task::Periodic;
use callring_proto::base::time::Instant;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::io::DutyState;
use callring_testkit::{MS, SECOND, World, replication};
use rand::RngExt as _;

use super::duties::idle;

const EVERY: Duration = Duration::from_secs(4);

#[derive(Clone, Debug)]
struct ObservedRun {
    node: usize,
    series: Bytes,
    epoch: u32,
    number: u32,
    at: Instant,
}

struct Fixture {
    world: World,
    runs: Vec<ObservedRun>,
    /// The outcome for each run. With `None`, runs never complete.
    outcome: Option<TaskOutcome>,
}

impl Fixture {
    /// Starts a cluster and completes the first run. The task's name determines its ring position.
    fn new(count: usize, name: &str) -> Self {
        let policy = replication(count.min(3), ReplicateFrom::Confirmed);
        let task = Periodic::new(name, EVERY, |tick| {
            Task::new("f", tick.series.to_string()).timeout(10 * SECOND)
        });
        let mut world = World::with_policy(count, &policy);
        world.start_with(&idle(Vec::new()).periodic(task), &policy);
        let mut fixture = Self {
            world,
            runs: Vec::new(),
            outcome: Some(Ok(Bytes::new())),
        };
        assert_eq!(fixture.advance(6 * SECOND), [1]);
        fixture
    }

    /// Advances time and returns the numbers of the runs that start.
    fn advance(&mut self, span: Duration) -> Vec<u32> {
        let (before, until) = (self.runs.len(), self.world.now + span);
        while self.world.now < until {
            self.world.advance(until.since(self.world.now).min(20 * MS));
            for begun in std::mem::take(&mut self.world.tasks) {
                let (node, run) = &begun;
                self.runs.push(ObservedRun {
                    node: *node,
                    series: run.task.payload.clone(),
                    epoch: run.epoch,
                    number: run.number,
                    at: self.world.now,
                });
                if let Some(outcome) = self.outcome.clone() {
                    self.world.task_done(&begun, outcome);
                }
            }
        }
        self.runs[before..].iter().map(|run| run.number).collect()
    }

    fn last(&self) -> ObservedRun {
        self.runs.last().expect("there was a run").clone()
    }

    /// Checks for one series, one member per epoch, no duplicate number within an epoch and no
    /// gaps.
    fn check(&self, context: &str) {
        for (place, one) in self.runs.iter().enumerate() {
            let before = &self.runs[..place];
            let mut same = before.iter().filter(|other| other.epoch == one.epoch);
            let alone = same.all(|other| other.node == one.node && other.number < one.number);
            let follows =
                one.number == 1 || before.iter().any(|other| other.number + 1 == one.number);
            let series = one.series == self.runs[0].series;
            assert!(
                alone && follows && series,
                "{context}: {one:?} after {before:?}"
            );
        }
    }
}

#[test]
fn one_member_runs_task_at_its_interval() {
    for count in [1, 2, 3] {
        let mut fixture = Fixture::new(count, "bill");
        assert_eq!(fixture.advance(20 * EVERY), Vec::from_iter(2..=21));
        fixture.check("no faults");
        let last = fixture.last();
        let summary = fixture.world.summary(last.node);
        assert_eq!((last.epoch, summary.duties[0].state), (1, DutyState::Done));
        assert_eq!(summary.duty_runs, [("task done".to_owned(), 21)]);
        assert_eq!((summary.registrations, summary.calls_owned), (0, 0));
    }
}

#[test]
fn a_failure_is_shown_and_runs_do_not_overlap() {
    let mut fixture = Fixture::new(3, "bill");
    let owner = fixture.last().node;
    let error = |fixture: &mut Fixture| fixture.world.summary(owner).duties.remove(0).error;
    fixture.outcome = Some(Err(TaskError::Failed("ä".repeat(1_000))));
    assert_eq!(fixture.advance(EVERY), [2]);
    assert_eq!(error(&mut fixture), Some("ä".repeat(200)));
    fixture.outcome = None;
    assert_eq!(fixture.advance(3 * EVERY), [3]);
    assert_eq!(fixture.advance(EVERY), [4]);
    assert_eq!(error(&mut fixture).as_deref(), Some("timed out"));
}

#[test]
fn successor_keeps_schedule_and_repeats_only_unfinished_runs() {
    for (drains, answered) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut fixture = Fixture::new(3, "bill");
        fixture.outcome.take_if(|_| !answered);
        assert_eq!(fixture.advance(EVERY), [2]);
        let before = fixture.last();
        if drains {
            fixture.world.set_draining(before.node, true);
        } else {
            fixture.world.remove(before.node);
        }
        assert_eq!(fixture.advance(EVERY), [2 + u32::from(answered)]);
        let after = fixture.last();
        assert!(after.node != before.node && after.epoch > before.epoch);
        assert!(!answered || after.at.since(before.at).abs_diff(EVERY) < 50 * MS);
    }
}

// The owner is partitioned just before a run is due, without any membership change.
#[test]
fn partitioned_owner_starts_no_run() {
    let mut fixture = Fixture::new(3, "bill");
    let last = fixture.last();
    fixture.advance((last.at + EVERY).since(fixture.world.now) - 30 * MS);
    for other in 0..3 {
        fixture.world.cut(last.node, other);
        fixture.world.cut(other, last.node);
    }
    assert!(fixture.advance(30 * SECOND).is_empty());
    assert_eq!(
        fixture.world.summary(last.node).duties[0].state,
        DutyState::Waiting
    );
    fixture.world.heal();
    assert_eq!(fixture.advance(2 * SECOND).first(), Some(&2));
}

/// Injects a series of faults, each close to a run or at a random time between two.
fn run_with_faults(seed: u16) {
    let mut bytes = [0; 32];
    bytes[..2].copy_from_slice(&seed.to_be_bytes());
    let mut rng = rng::from_seed(bytes);
    let count = [3, 5][usize::from(seed % 2)];
    let mut fixture = Fixture::new(count, &format!("task{seed}"));
    let mut context = format!("seed {seed}");
    for round in 0..4 {
        let last = fixture.last();
        let spread = if rng.random() { 50 } else { 4_000 };
        let due = (last.at + EVERY)
            .since(fixture.world.now)
            .saturating_sub(25 * MS);
        fixture.advance(due + rng.random_range(0..spread) * MS);
        let hit = (last.node + usize::from(rng.random_ratio(1, 4))) % count;
        let mut out = vec![hit];
        let fault = ["split", "pause", "drain", "death"][if round == 3 {
            3
        } else {
            rng.random_range(0..3)
        }];
        context += &format!(", {fault} of {hit}");
        match fault {
            "split" => {
                out.extend((count == 5).then(|| (hit + rng.random_range(1..5)) % 5));
                fixture.world.split(&out);
            }
            "pause" => {
                fixture.world.freeze(hit);
                fixture.world.split(&out);
            }
            "drain" => fixture.world.set_draining(hit, true),
            _ => {
                fixture.world.kill(hit);
                fixture.world.lose(hit);
                fixture.advance(SECOND);
                fixture.world.declare_down(hit);
            }
        }
        fixture.advance(SECOND);
        let runs = fixture.advance(4 * EVERY).len();
        let mut latest = fixture.runs.iter().rev().take(runs);
        assert!(
            runs >= 2 && latest.all(|run| !out.contains(&run.node)),
            "{context}: {:?}",
            fixture.runs
        );
        if fault == "pause" {
            fixture.world.thaw(hit, (0, 1), |_| {});
        }
        fixture.world.set_draining(hit, false);
        if matches!(fault, "split" | "pause") {
            fixture.world.heal();
        }
        fixture.advance(4 * EVERY);
        let most = fixture.runs.iter().map(|run| run.number).max().unwrap_or(0);
        let runs = fixture.advance(EVERY * 5 / 2);
        assert!(
            runs.len() < 4 && runs.starts_with(&[most + 1, most + 2]),
            "{context}: {:?}",
            fixture.runs
        );
    }
    fixture.check(&context);
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn task_survives_partitions_pauses_drains_and_crashes() {
    (0..8).for_each(run_with_faults);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long suite: ./test.sh --long"]
    fn task_survives_faults_with_many_seeds() {
        (8..200).for_each(run_with_faults);
    }
}
