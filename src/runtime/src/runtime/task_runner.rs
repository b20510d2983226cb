//! Runs durable tasks off the shards' threads, with a timeout and a concurrency limit. The outcome
//! is always sent to the requesting shard.

use std::sync::Arc;

use callring_proto::base::ids::CallId;
use callring_proto::base::peer::PORT_CHECK_TASK;
use callring_proto::base::task::{TaskError, TaskOutcome, TaskRun};
use callring_proto::io::Input;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError};
use tokio::time::{Instant, timeout};

use super::quic::port_check::is_port_closed;
use super::shard_loop::{LocalInput, ShardPort};
use super::stats::NodeCounters;
use super::thread::catch_panic;
use crate::log;
use crate::service_errors::{Service, ServiceErrors, ServiceKind, call_of};
use crate::tasks::Tasks;
use crate::util::HandleExt as _;

/// The maximum number of concurrent runs per node. Further runs fail with [`TaskError::Busy`].
const RUNS_MAX: usize = 4_096;

/// Runs the built-in [`PORT_CHECK_TASK`]. A SIP server ignores the keep-alive that it sends.
async fn check_port(run: TaskRun, port: ShardPort) {
    let mut payload = run.task.payload;
    let address = String::from_utf8_lossy(&payload).parse();
    match address {
        Ok(address) if is_port_closed(address, b"\r\n\r\n").await => {}
        _ => payload.clear(),
    }
    let input = Input::TaskDone {
        key: run.key,
        number: run.number,
        epoch: run.epoch,
        outcome: Ok(payload),
    };
    let _ = port.local.send(LocalInput::Input(input)).await; // The node may be stopping.
}

/// Executes a node's durable tasks.
#[derive(Clone, Debug)]
pub(crate) struct TaskRunner {
    tasks: Tasks,
    runtime: Handle,
    permits: Arc<Semaphore>,
    counters: Arc<NodeCounters>,
}

impl TaskRunner {
    /// Creates a runner that uses the current tokio runtime.
    pub(crate) fn new(tasks: Tasks, counters: Arc<NodeCounters>) -> Self {
        Self {
            tasks,
            runtime: Handle::current(),
            permits: Arc::new(Semaphore::new(RUNS_MAX)),
            counters,
        }
    }

    /// Starts a run. Its outcome is sent to `port`.
    pub(crate) fn begin(&self, run: TaskRun, port: &ShardPort) {
        if run.task.name == PORT_CHECK_TASK && run.key.nonce == 0 {
            self.runtime.spawn_boxed(check_port(run, port.clone()));
            return;
        }
        self.counters.tasks.one();
        let permit = Arc::clone(&self.permits).try_acquire_owned();
        let (runner, local) = (self.clone(), port.local.clone());
        self.runtime.spawn_boxed(async move {
            let (key, number, epoch) = (run.key, run.number, run.epoch);
            let (name, service) = (run.task.name.clone(), runner.tasks.service(&run));
            let began = Instant::now();
            let outcome = runner.outcome(run, permit).await;
            if let Err(error) = &outcome {
                runner.counters.tasks_failed.one();
                log::debug!(?key, name, %error, "task failed");
            }
            runner.report((key, &name), service, began, &outcome);
            let input = Input::TaskDone {
                key,
                number,
                epoch,
                outcome,
            };
            // The node may be stopping.
            let _ = local.send(LocalInput::Input(input)).await;
        });
    }

    /// Returns the node's record of service errors.
    pub(super) const fn errors(&self) -> &ServiceErrors {
        self.tasks.errors()
    }

    /// Reports the outcome of a run of the function `name`, which started at `began`.
    fn report(
        &self,
        (key, name): (CallId, &str),
        service: Option<Service>,
        began: Instant,
        outcome: &TaskOutcome,
    ) {
        let errors = self.errors();
        match (service, outcome) {
            (Some(service), Ok(body)) => {
                errors.succeeded(&service, began);
                match service.kind {
                    ServiceKind::Routing => {
                        let settings = self.tasks.http_settings().current();
                        errors.keep_response(&service, key, &settings.redact(body));
                    }
                    // The body has a password hash.
                    ServiceKind::Users => errors.keep_response(&service, key, b""),
                    _ => {}
                }
            }
            (Some(service), Err(error)) => errors.report(&service, call_of(key), error),
            (None, Ok(_) | Err(TaskError::Failed(_))) => {}
            // The function did not run to its end, so it has reported nothing.
            (None, Err(error)) => {
                errors.report(&Service::new(ServiceKind::Task, &name), call_of(key), error);
            }
        }
    }

    async fn outcome(
        &self,
        run: TaskRun,
        permit: Result<OwnedSemaphorePermit, TryAcquireError>,
    ) -> TaskOutcome {
        let _permit = permit.map_err(|_| TaskError::Busy)?;
        let span = run.task.timeout;
        let future = self.tasks.begin(run).ok_or(TaskError::Unknown)?;
        let ended = timeout(span, catch_panic(future)).await;
        let result = ended.map_err(|_| TaskError::TimedOut)?;
        let result =
            result.ok_or_else(|| TaskError::Failed("the task's function panicked".into()))?;
        result.map_err(TaskError::Failed)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use callring_proto::app::Task;

    use super::super::shard_loop::port;
    use super::*;
    use crate::tasks::TaskResult;

    fn run(name: &str) -> TaskRun {
        TaskRun {
            key: CallId {
                position: 1,
                nonce: 2,
            },
            number: 3,
            epoch: 4,
            task: Task::new(name, "asked").timeout(Duration::from_millis(50)),
        }
    }

    fn panics() -> TaskResult {
        panic!("as asked");
    }

    /// Covers functions that succeed, fail, panic, hang or do not exist.
    #[tokio::test]
    async fn every_run_reports_one_outcome() {
        let tasks = Tasks::new()
            .with(
                "echo",
                |run| async move { TaskResult::Ok(run.task.payload) },
            )
            .with("fails", |_| async { TaskResult::Err("why".to_owned()) })
            .with("panics", |_| async { panics() })
            .with("hangs", |_| std::future::pending::<TaskResult>());
        let counters = Arc::new(NodeCounters::default());
        let runner = TaskRunner::new(tasks, Arc::clone(&counters));
        let (port, mut queues) = port();
        let mut check = async |name: &str, expected: TaskOutcome| {
            runner.begin(run(name), &port);
            let (ids, outcome) = queues.next_task().await;
            assert_eq!((ids, outcome), ((3, 4), expected), "{name}");
        };
        check("echo", Ok(Bytes::from_static(b"asked"))).await;
        check("fails", Err(TaskError::Failed("why".into()))).await;
        let panicked = TaskError::Failed("the task's function panicked".into());
        check("panics", Err(panicked)).await;
        check("hangs", Err(TaskError::TimedOut)).await;
        check("unheard of", Err(TaskError::Unknown)).await;
        let full = Arc::clone(&runner.permits)
            .acquire_many_owned(4_096)
            .await
            .expect("the state is restored");
        check("echo", Err(TaskError::Busy)).await;
        drop(full);
        let stats = counters.show();
        assert_eq!((stats.tasks, stats.tasks_failed), (6, 5));
        #[cfg(feature = "server")]
        assert!(runner.errors().totals().contains(&("task", 5)));
    }
}
