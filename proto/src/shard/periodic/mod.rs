//! Periodic tasks (NAMES.md N21, N22). Each has a replicated record, whose key is derived from the
//! task's name. The member that owns the record runs the task.
//!
//! A run is written to the record and then waits at the gate until that record is replicated and
//! its owner has the majority. After a takeover, the new owner repeats a run whose end is not
//! recorded, and keeps the schedule.

mod progress;

use callring_base::ids::{CallId, TASK};
use callring_base::task::{Periodic, PeriodicRun, TaskError, TaskOrigin, TaskRun};
use callring_base::time::{Duration, Instant, millis};
use callring_cluster::named_record::AgedState;
use callring_cluster::wire::Ending;

use self::progress::Progress;
pub(crate) use self::progress::ProgressMerge;
use super::common::{GatedOutput, RunId, Trigger};
use super::context::ShardContext;
use crate::io::{DutyKind, DutyState, DutySummary, Output};

/// The interval for checking that a task has an owner, or that the majority is back.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks without a record after which the first member at its position on the hash
/// ring creates it and becomes its owner. By then a newly started member has met the others and
/// received its records.
const CHECKS_WITHOUT_RECORD_MAX: u8 = 5;
/// The maximum number of characters of an error that are stored in the record.
const ERROR_CHARS_MAX: usize = 200;

/// The state of a task on this shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunState {
    /// No run is in progress here.
    Idle,
    /// A run waits at the gate.
    Held(RunId),
    /// The runtime is executing the run, which times out at this instant.
    Running(RunId, Instant),
}

/// A periodic task whose record hashes to this shard, whichever member owns it.
#[derive(Debug)]
pub(crate) struct Schedule {
    rules: Periodic,
    key: CallId,
    state: RunState,
    /// Consecutive checks at which the record was missing here.
    checks_without_record: u8,
    /// When the next check is due.
    due: Instant,
}

/// The periodic tasks of one shard.
#[derive(Debug)]
pub(crate) struct Schedules(Vec<Schedule>);

impl Schedules {
    pub(crate) fn new(cx: &ShardContext) -> Self {
        let all = cx.apps.periodic_tasks().iter().map(|rules| {
            let named = [b"task", rules.name.as_bytes()].concat();
            Schedule {
                rules: rules.clone(),
                key: CallId {
                    position: cx.ids.sealer.position(&named),
                    nonce: TASK.into(),
                },
                state: RunState::Idle,
                checks_without_record: 0,
                due: Instant::START,
            }
        });
        let is_local = |schedule: &Schedule| cx.node.other_shard(schedule.key.position).is_none();
        Self(all.filter(is_local).collect())
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.0.iter().map(|schedule| schedule.due).min()
    }

    /// Checks the tasks that are due.
    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) {
        for schedule in self.0.iter_mut().filter(|schedule| schedule.due <= now) {
            schedule.check(cx, now);
        }
    }

    /// Returns the task with this record key.
    pub(crate) fn find(&mut self, key: CallId) -> Option<&mut Schedule> {
        self.0.iter_mut().find(|schedule| schedule.key == key)
    }

    /// Returns the status of each task, as this shard knows it.
    pub(crate) fn describe(&self, cx: &ShardContext, now: Instant) -> Vec<DutySummary> {
        self.0
            .iter()
            .map(|schedule| schedule.describe(cx, now))
            .collect()
    }
}

impl Schedule {
    /// Returns the task's progress and epoch, if this member is its active owner.
    fn progress_if_owned(&self, cx: &ShardContext, now: Instant) -> Option<(Progress, u32)> {
        let cluster = &cx.cluster;
        let (state, age) = cluster.owned(self.key).state(now)?;
        let state = &*state;
        let age_ms = millis(age);
        let progress = Progress::read(AgedState { state, age_ms });
        let epoch = cluster.owned(self.key).epoch()?;
        cluster
            .owned(self.key)
            .is_active()
            .then_some((progress, epoch))
    }

    /// Returns the time until the next run.
    fn time_to_next_run(&self, progress: &Progress) -> Duration {
        let since = Duration::from_millis(progress.since_ms.into());
        self.rules.every.saturating_sub(since)
    }

    /// Claims the task's record if no member has it and, on its owner, starts or times out a run.
    fn check(&mut self, cx: &mut ShardContext, now: Instant) {
        self.due = now + CHECK_INTERVAL;

        let has_majority = cx.cluster.connectivity().holds_majority(self.key);
        let is_missing = has_majority && cx.cluster.records().lacks_record(self.key);
        self.checks_without_record = if is_missing {
            self.checks_without_record + 1
        } else {
            0
        };
        if self.checks_without_record == CHECKS_WITHOUT_RECORD_MAX {
            self.checks_without_record = 0;
            cx.cluster.routing().claim_name(self.key, now);
        }

        let Some((progress, epoch)) = self.progress_if_owned(cx, now) else {
            return;
        };

        let time_to_next_run = self.time_to_next_run(&progress);
        match self.state {
            RunState::Running(run, until) if until <= now => {
                self.on_end(cx, run, Some(&TaskError::TimedOut), now);
            }
            RunState::Running(..) => {}
            // A minority starts no run, because the majority may have another owner.
            _ if !has_majority => {}
            // The gate checks a held run again only when a replica responds. The majority may
            // return through other members, so `publish` triggers that check here.
            RunState::Held(run) if run.epoch == epoch => {
                cx.cluster.owned_mut(self.key).publish(now);
            }
            _ if progress.ended && !time_to_next_run.is_zero() => {
                self.due = now + time_to_next_run.min(CHECK_INTERVAL);
            }
            _ => self.begin(cx, progress, epoch, now),
        }
    }

    /// Records the next run, or the latest one again if its end was not recorded.
    fn begin(&mut self, cx: &mut ShardContext, mut progress: Progress, epoch: u32, now: Instant) {
        if progress.number == 0 {
            progress.series = u32::try_from(cx.ids.random() >> 32).expect("32 bits are left");
        }
        if progress.ended || progress.number == 0 {
            progress.number = progress.number.saturating_add(1);
        }
        progress.ended = false;
        progress.since_ms = 0;

        self.state = RunState::Held(RunId {
            number: progress.number,
            epoch,
        });
        let cluster = &mut cx.cluster;
        cluster
            .owned_mut(self.key)
            .replicate(progress.write(), Ending::No, now);
        GatedOutput::Task(progress.number).hold(cluster, self.key, Trigger::Timer, now);
    }

    /// Starts a run that the gate has released.
    pub(crate) fn on_release(&mut self, cx: &mut ShardContext, number: u32, now: Instant) {
        let Some((progress, epoch)) = self.progress_if_owned(cx, now) else {
            return;
        };
        if self.state != RunState::Held(RunId { number, epoch }) {
            return;
        }
        if progress.number != number || progress.ended {
            self.state = RunState::Idle; // a former owner has since reported later progress
            return;
        }

        let run = PeriodicRun::new(&self.rules.name, progress.series, epoch, number);
        let task = (self.rules.task)(run);
        self.state = RunState::Running(RunId { number, epoch }, now + task.timeout);
        let key = self.key;
        cx.outbox.push(Output::Task(TaskRun {
            key,
            number,
            epoch,
            task,
            origin: TaskOrigin::Periodic {
                series: progress.series,
            },
        }));
    }

    /// Records the end of a run, which failed if there is an `error`.
    pub(crate) fn on_end(
        &mut self,
        cx: &mut ShardContext,
        run: RunId,
        error: Option<&TaskError>,
        now: Instant,
    ) {
        if !matches!(self.state, RunState::Running(own, _) if own == run) {
            return;
        }

        self.state = RunState::Idle;
        self.due = now;
        cx.stats.count_duty(DutyKind::Task, error.is_none());

        let owned = self.progress_if_owned(cx, now);
        let Some((mut progress, _)) =
            owned.filter(|(progress, _)| progress.number == run.number && !progress.ended)
        else {
            return;
        };

        let error = error.map(|error| {
            error
                .to_string()
                .chars()
                .take(ERROR_CHARS_MAX)
                .collect::<String>()
        });
        if error != progress.error
            && let Some(error) = &error
        {
            let task = &self.rules.name;
            tracing::warn!(
                task,
                why = error,
                "a periodic task failed; it will run again at its next interval"
            );
        }

        progress.ended = true;
        progress.error = error;
        cx.cluster
            .owned_mut(self.key)
            .replicate(progress.write(), Ending::No, now);
    }

    fn describe(&self, cx: &ShardContext, now: Instant) -> DutySummary {
        let summary = DutySummary::new(DutyKind::Task, &self.rules.name);
        let Some((progress, epoch)) = self.progress_if_owned(cx, now) else {
            return summary
                .unscheduled(DutyState::Unowned, "no member is running it at the moment");
        };

        let has_run = progress.ended || progress.number > 1;
        let summary = DutySummary {
            state: DutyState::of(has_run, progress.error.is_some()),
            epoch: Some(epoch),
            number: Some(progress.number),
            last_s: (progress.number > 0).then(|| u64::from(progress.since_ms / 1_000)),
            next_s: Some(self.time_to_next_run(&progress).as_secs()),
            error: progress.error,
            ..summary
        };

        if cx.cluster.connectivity().holds_majority(self.key) {
            return summary;
        }
        let reason = "its owner cannot reach a majority of the members";
        summary.unscheduled(DutyState::Waiting, reason)
    }
}
