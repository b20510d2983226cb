//! A test's handle on a task that the application has started.

use bytes::Bytes;
use callring_proto::app::{TaskError, TaskOutcome, TaskRun};
use callring_proto::base::task::HttpRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::handle::Handle;

/// A task, for which the test acts as the external service. No task function runs.
///
/// It stands for all runs with one idempotency key. A run that starts after the test has ended the
/// task, as it may after a takeover, gets the same outcome at once.
#[derive(Debug)]
pub struct StartedTask {
    handle: Handle,
    index: usize,
    first: TaskRun,
}

impl StartedTask {
    pub(super) fn new(handle: &Handle, index: usize) -> Self {
        Self {
            handle: handle.clone(),
            index,
            first: handle.read(|simulation| simulation.services.tasks[index].first.clone()),
        }
    }

    /// Returns the name of the task's function.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.first.task.name
    }

    /// Returns the input of the task's function.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        &self.first.task.payload
    }

    /// Returns the key that all runs of the task have.
    #[must_use]
    pub fn idempotency_key(&self) -> String {
        self.first.idempotency_key()
    }

    /// Returns how often the task has been started so far.
    #[must_use]
    pub fn runs(&self) -> usize {
        self.handle
            .read(|simulation| simulation.services.tasks[self.index].runs)
    }

    /// Returns the method, URL, header fields and body of an HTTP task.
    #[must_use]
    #[track_caller]
    pub fn http(&self) -> HttpRequest {
        self.handle.query("http", |_| {
            let request = self.first.http_request();
            request.ok_or_else(|| format!("task {} is not an HTTP request", self.name()))
        })
    }

    /// Parses the body of an HTTP task, or the payload of any other, as JSON.
    #[must_use]
    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        let request = self.first.http_request();
        let json = request.as_ref().map_or(self.payload(), |http| &http.body);
        self.handle.query("json", |_| {
            serde_json::from_slice(json)
                .map_err(|error| format!("{error} in {}", String::from_utf8_lossy(json)))
        })
    }

    /// Completes the task with this result, which for an HTTP task is the body of a 2xx response.
    #[track_caller]
    pub fn complete(&self, result: impl Into<Bytes>) {
        self.finish("complete", &Ok(result.into()));
    }

    /// Completes the task with `result` as JSON.
    #[track_caller]
    pub fn complete_json(&self, result: &impl Serialize) {
        let json = self.handle.query("complete_json", |_| {
            serde_json::to_vec(result).map_err(|error| error.to_string())
        });
        self.finish("complete_json", &Ok(json.into()));
    }

    /// Fails the task with `TaskError::Failed`. If its call has ended, callring retries it, and
    /// [`Cluster::expect_task`](super::Cluster::expect_task) returns it again.
    #[track_caller]
    pub fn fail(&self, reason: &str) {
        self.finish("fail", &Err(TaskError::Failed(reason.to_owned())));
    }

    #[track_caller]
    fn finish(&self, action: &'static str, outcome: &TaskOutcome) {
        self.handle.act(action, |simulation| {
            simulation.services.finish(self.index, outcome);
            Ok(())
        });
    }
}
