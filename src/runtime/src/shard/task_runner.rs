//! Runs durable tasks off the shards' threads, with a timeout and a concurrency limit. The outcome
//! is sent to the requesting shard, unless that shard has revoked the run's lease.
//!
//! A run starts only once its shard has granted a lease, which shows that this node may still act
//! for the call (see [`super::task_lease`]). A function that is registered with [`Tasks::fenced`]
//! is also paused whenever that lease is invalid. Other functions run to their end once they have
//! started.

use std::sync::Arc;

use callring_proto::base::ids::CallId;
use callring_proto::base::peer::{PORT_CHECK_TASK, TCP_PORT_CHECK_TASK};
use callring_proto::base::task::{TaskError, TaskOutcome, TaskRun};
use callring_proto::io::Input;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError};
use tokio::time::{Instant, timeout};

use super::task_lease::{Interruption, TaskLease};
use super::thread::catch_panic;
use super::{LocalInput, ShardInbox};
use crate::quic::port_check::{is_port_closed, is_tcp_port_closed};
use crate::service_errors::{Service, ServiceErrors, ServiceKind, call_of};
use crate::stats::NodeCounters;
use crate::tasks::Tasks;
use crate::util::HandleExt as _;

/// The maximum number of concurrent runs per node. Further runs fail with [`TaskError::Busy`].
const RUNS_MAX: usize = 4_096;

/// Runs a built-in port check. The payload is an address, which is returned if its port is closed.
/// Otherwise the result is empty. A SIP server ignores the keep-alive that the check sends.
async fn check_port(run: TaskRun, inbox: ShardInbox) {
    let mut payload = run.task.payload;
    let address = String::from_utf8_lossy(&payload).parse();
    let is_tcp = run.task.name == TCP_PORT_CHECK_TASK;
    let is_closed = match address {
        Ok(address) if is_tcp => is_tcp_port_closed(address).await,
        Ok(address) => is_port_closed(address, b"\r\n\r\n").await,
        Err(_) => false,
    };
    if !is_closed {
        payload.clear();
    }

    let input = Input::TaskDone {
        key: run.key,
        number: run.number,
        epoch: run.epoch,
        outcome: Ok(payload),
    };
    let _ = inbox.local.send(LocalInput::Input(input)).await; // The node may be stopping.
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

    /// Starts a run. Its outcome is sent to `inbox`.
    pub(crate) fn begin(&self, run: TaskRun, lease: TaskLease, inbox: &ShardInbox) {
        let is_port_check = [PORT_CHECK_TASK, TCP_PORT_CHECK_TASK].contains(&&*run.task.name);
        // The shard itself requests port checks of SIP servers, under a key whose nonce is 0, which
        // no call has. They bypass the leases and the concurrency limit.
        let has_no_call = run.key.nonce == 0;
        if is_port_check && has_no_call {
            self.runtime.spawn_boxed(check_port(run, inbox.clone()));
            return;
        }

        self.counters.tasks.increment();
        let permit = Arc::clone(&self.permits).try_acquire_owned();
        let runner = self.clone();
        let local = inbox.local.clone();
        self.runtime.spawn_boxed(async move {
            let TaskRun {
                key, number, epoch, ..
            } = run;
            let name = run.task.name.clone();
            let service = runner.tasks.service(&run);
            let began = Instant::now();
            let Some(outcome) = runner.execute(run, lease, permit).await else {
                tracing::debug!(?key, name, "task stopped: another run has replaced it");
                return;
            };

            if let Err(error) = &outcome {
                runner.counters.tasks_failed.increment();
                tracing::debug!(?key, name, %error, "task failed");
            }
            runner.report(key, &name, service, began, &outcome);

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
    pub(crate) const fn errors(&self) -> &ServiceErrors {
        self.tasks.errors()
    }

    /// Reports the outcome of a run of the function `name`, which started at `began`.
    fn report(
        &self,
        key: CallId,
        name: &str,
        service: Option<Service>,
        began: Instant,
        outcome: &TaskOutcome,
    ) {
        let errors = self.errors();
        match (service, outcome) {
            (Some(service), Ok(body)) => {
                errors.succeeded(&service, began);

                // The shard validates these responses later, and may then report them as invalid.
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
            // A function without a service reports its own successes and errors.
            (None, Ok(_) | Err(TaskError::Failed(_))) => {}
            // The function did not run to its end, so it has reported nothing.
            (None, Err(error)) => {
                errors.report(&Service::new(ServiceKind::Task, &name), call_of(key), error);
            }
        }
    }

    /// Runs the task's function under its lease. Returns `None` if the lease is revoked.
    async fn execute(
        &self,
        run: TaskRun,
        mut lease: TaskLease,
        permit: Result<OwnedSemaphorePermit, TryAcquireError>,
    ) -> Option<TaskOutcome> {
        let Ok(_permit) = permit else {
            return Some(Err(TaskError::Busy));
        };

        // A call rejects its invalid tasks itself, but a periodic task gets here.
        if let Some(reason) = run.task.error {
            return Some(Err(TaskError::Failed(reason.into())));
        }

        let limit = run.task.timeout;
        while lease.acquire().await {
            let Some(work) = self.tasks.begin(run.clone()) else {
                return Some(Err(TaskError::Unknown));
            };
            let work = catch_panic(work);
            let ended = if self.tasks.is_fenced(&run) {
                lease.run(limit, work).await
            } else {
                timeout(limit, work).await.or(Err(Interruption::TimedOut))
            };

            return Some(match ended {
                Ok(Some(result)) => result.map_err(TaskError::Failed),
                Ok(None) => Err(TaskError::Failed("the task's function panicked".into())),
                Err(Interruption::TimedOut) => Err(TaskError::TimedOut),
                // With a new lease, the task starts again as it would at a member that takes the
                // call over.
                Err(Interruption::LeaseLost) => continue,
            });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Duration;

    use bytes::Bytes;
    use callring_proto::app::Task;
    use callring_proto::base::task::TaskOrigin;
    use callring_proto::shard::TaskRight;
    use tokio::time::sleep;

    use super::super::task_lease::TaskLeases;
    use super::*;
    use crate::shard::new_inbox;
    use crate::tasks::TaskResult;
    use crate::util::{Clock, locked};

    fn run(name: &str) -> TaskRun {
        TaskRun {
            key: CallId {
                position: 1,
                nonce: 2,
            },
            number: 3,
            epoch: 4,
            task: Task::new(name, "asked").timeout(Duration::from_millis(50)),
            origin: TaskOrigin::Call { ticket: None },
        }
    }

    fn panics() -> TaskResult {
        panic!("as asked");
    }

    /// Runs a task that makes five attempts, a second apart, and returns the numbers of those that
    /// it has made. Each right lasts for a second, and `None` is a stall of the shard.
    async fn attempts(is_fenced: bool, rights: &[Option<TaskRight>]) -> Vec<u32> {
        let made = Arc::new(Mutex::new(Vec::new()));
        let shared = made.clone();
        let tasks = Tasks::new().with("retries", move |_| {
            let made = shared.clone();
            async move {
                for attempt in 0..5 {
                    sleep(Duration::from_millis(500)).await;
                    locked(&made).push(attempt);
                    sleep(Duration::from_millis(490)).await;
                }
                TaskResult::Ok(Bytes::new())
            }
        });
        let tasks = tasks.fenced(if is_fenced { &["retries"] } else { &[] });

        let (mut leases, clock) = (TaskLeases::default(), Clock::start());
        let mut run = run("retries");
        run.task.timeout = Duration::from_secs(3);
        let lease = leases.add(&run);
        TaskRunner::new(tasks, Arc::default()).begin(run, lease, &new_inbox().0);

        for right in rights.iter().flat_map(|right| [*right; 20]) {
            if let Some(right) = right {
                leases.renew(clock, clock.now(), |_| right);
            }
            sleep(Duration::from_millis(50)).await;
        }
        locked(&made).clone()
    }

    #[tokio::test(start_paused = true)]
    async fn fenced_run_acts_only_under_a_lease() {
        let [go, wait, stop] =
            [TaskRight::Granted, TaskRight::Suspended, TaskRight::Revoked].map(Some);
        assert_eq!(attempts(true, &[go, wait, wait]).await, [0]);
        assert_eq!(attempts(true, &[go, None, None]).await, [0]);
        assert_eq!(attempts(true, &[go, stop, go]).await, [0]);

        // A short pause continues the run beyond its timeout, and a long one restarts it.
        assert_eq!(attempts(true, &[go, wait, wait, go]).await, [0, 1, 2]);
        assert_eq!(
            attempts(true, &[go, wait, wait, wait, wait, go]).await,
            [0, 0]
        );

        // Any other function needs the lease only to start.
        assert!(attempts(false, &[wait, stop, go]).await.is_empty());
        assert_eq!(attempts(false, &[go, wait, stop]).await, [0, 1, 2]);
    }

    /// Covers functions that succeed, fail, panic, hang or do not exist.
    #[tokio::test(start_paused = true)]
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
        let (inbox, mut queues) = new_inbox();
        let mut check = async |name: &str, expected: TaskOutcome| {
            let (mut leases, clock) = (TaskLeases::default(), Clock::start());
            runner.begin(run(name), leases.add(&run(name)), &inbox);
            leases.renew(clock, clock.now(), |_| TaskRight::Granted);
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
        let stats = counters.snapshot();
        assert_eq!((stats.tasks, stats.tasks_failed), (6, 5));
        #[cfg(feature = "server")]
        assert!(runner.errors().totals().contains(&("task", 5)));
    }
}
