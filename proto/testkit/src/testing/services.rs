//! The external services of a test cluster: they hold each task until the test completes it, and
//! collect the CDRs.

use std::collections::VecDeque;

use callring_proto::app::{CdrSink, TaskOutcome, TaskRun};
use callring_proto::base::cdr::{AgedCdr, Cdr, CdrReceipt};
use callring_proto::base::task::{FINAL_NUMBERS, TaskOrigin};
use callring_proto::cluster::RecordStatus;

/// A run of a task, with the node that has started it.
pub(super) type Run = (usize, TaskRun);

/// The runs that have one idempotency key.
pub(super) struct TaskEntry {
    pub(super) first: TaskRun,
    pub(super) runs: usize,
    /// Whether `Cluster::expect_task` has returned it.
    is_taken: bool,
    pending: Vec<Run>,
    outcome: Option<TaskOutcome>,
}

impl TaskEntry {
    /// Returns whether the function's name or the request's URL contains `text`.
    pub(super) fn matches(&self, text: &str) -> bool {
        let request = self.first.http_request();
        self.first.task.name.contains(text) || request.is_some_and(|http| http.url.contains(text))
    }
}

#[derive(Default)]
pub(super) struct Services {
    pub(super) tasks: Vec<TaskEntry>,
    /// The CDRs in the order of their arrival. A takeover may repeat one.
    pub(super) cdrs: Vec<Cdr>,
    /// The outcomes that have yet to reach their nodes.
    pub(super) finished: VecDeque<(Run, TaskOutcome)>,
}

impl Services {
    /// Accepts a run. Like a service that honours idempotency keys, it gives the repetition of a
    /// completed task the earlier outcome. `call` is the status of the call's record at `node`.
    pub(super) fn start(&mut self, node: usize, run: TaskRun, call: Option<&RecordStatus>) {
        if is_cdr_delivery(&run) {
            return self.collect_cdrs(node, run);
        }

        // The shard's own tasks have no idempotency key.
        let is_repeated = |task: &TaskEntry| {
            run.origin != TaskOrigin::Shard && task.first.idempotency_key() == run.idempotency_key()
        };
        let index = self.tasks.iter().position(is_repeated).unwrap_or_else(|| {
            self.tasks.push(TaskEntry {
                first: run.clone(),
                runs: 0,
                is_taken: false,
                pending: Vec::new(),
                outcome: None,
            });
            self.tasks.len() - 1
        });

        let task = &mut self.tasks[index];
        task.runs += 1;

        // A failure that no application receives causes a retry, which is a new attempt.
        let outlives_call = run.number >= FINAL_NUMBERS || call.is_some_and(|call| call.ended);
        if outlives_call && matches!(task.outcome, Some(Err(_))) {
            task.outcome = None;
            task.is_taken = false;
        }

        match &task.outcome {
            Some(outcome) => self.finished.push_back(((node, run), outcome.clone())),
            None => task.pending.push((node, run)),
        }
    }

    fn collect_cdrs(&mut self, node: usize, run: TaskRun) {
        let cdrs: Vec<AgedCdr> =
            serde_json::from_slice(&run.task.payload).expect("the payload is a list of CDRs");
        self.cdrs.extend(cdrs.into_iter().map(|aged| aged.cdr));

        let receipt = serde_json::to_vec(&CdrReceipt::default()).expect("a receipt is JSON");
        self.finished.push_back(((node, run), Ok(receipt.into())));
    }

    /// Returns the index of the oldest matching task that this has not returned before.
    pub(super) fn take(&mut self, text: &str) -> Option<usize> {
        let is_next = |task: &TaskEntry| !task.is_taken && task.matches(text);
        let index = self.tasks.iter().position(is_next)?;
        self.tasks[index].is_taken = true;
        Some(index)
    }

    /// Sets the outcome of a task's pending and later runs.
    pub(super) fn finish(&mut self, index: usize, outcome: &TaskOutcome) {
        let task = &mut self.tasks[index];
        let ended = task.pending.drain(..).map(|run| (run, outcome.clone()));
        self.finished.extend(ended);
        task.outcome = Some(outcome.clone());
    }

    /// Forgets the runs of a node that has died.
    pub(super) fn abandon(&mut self, dead: usize) {
        self.finished.retain(|((node, _), _)| *node != dead);
        for task in &mut self.tasks {
            task.pending.retain(|(node, _)| *node != dead);
        }
    }
}

fn is_cdr_delivery(run: &TaskRun) -> bool {
    CdrSink::ALL
        .iter()
        .any(|sink| sink.function() == run.task.name)
}

/// Describes a task, as `task lookup` or `POST http://billing/charge`.
pub(super) fn describe(run: &TaskRun) -> String {
    match run.http_request() {
        Some(request) => format!("task {} {}", request.method, request.url),
        None if is_cdr_delivery(run) => "the delivery of a CDR".to_owned(),
        None => format!("task {}", run.task.name),
    }
}
